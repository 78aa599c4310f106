//! The primary's side of [`crate::replay_bound`].

use super::Primary;
use crate::lag::LAST_SHARE_PERMILLE;
use crate::peer::PeerId;
use crate::replay_bound::BackupPace;
use crate::types::HostTime;
use core::time::Duration;
use pollux_types::VirtTime;

impl Primary {
    /// Returns the part of a takeover's replay that the strategy causes: the execution since the last checkpoint.
    fn replay_allowance(&self) -> Duration {
        match self.config.strategy.checkpoint_interval() {
            Some(interval) if !self.config.strategy.is_speculative() => interval.saturating_mul(2),
            _ => Duration::ZERO,
        }
    }

    /// Returns the disk backlog beyond which the guest waits. It has no part of [`Self::replay_allowance`], because a
    /// takeover needs the time for the execution in addition to the time for the disk requests.
    fn disk_budget(&self) -> Duration {
        self.config.max_replay / 2
    }

    /// Returns whether the guest may see another request to a replicated disk complete.
    #[must_use]
    pub fn admits_disk_completion(&self) -> bool {
        let budget = self.disk_budget();
        self.peers.iter().all(|peer| peer.replay.admits_completion(budget))
    }

    /// Returns whether the guest may see `count` more of them complete, before any of those is logged.
    #[must_use]
    pub fn admits_unlogged_completions(&self, count: usize) -> bool {
        let budget = self.disk_budget();
        self.peers.iter().all(|peer| peer.replay.has_budget_for(count, budget))
    }

    /// Returns whether a backup has lacked disk requests for so long that the speed of its disks must be measured again.
    /// Checkpoints follow the guest's execution time, of which a guest that waits for its disk has little.
    #[must_use]
    pub fn has_old_disk_requests(&self, now: HostTime) -> bool {
        let max_wait = self.replay_allowance().saturating_add(self.disk_budget());
        self.peers.iter().any(|peer| peer.replay.waiting_time(now) > max_wait)
    }

    /// Returns whether a backup's disk backlog has used half of its budget. A checkpoint that begins now keeps a guest
    /// with a long checkpoint interval from waiting for a disk that is fast enough.
    #[must_use]
    pub fn has_large_disk_backlog(&self) -> bool {
        let threshold = self.disk_budget() / 2;
        self.peers.iter().any(|peer| peer.replay.disk_time() > threshold)
    }

    /// Records that the guest sees a request to a replicated disk complete. Call this before the completion is logged.
    pub fn handle_disk_completion(&mut self) {
        for peer in &mut self.peers {
            peer.replay.handle_completion(self.lsn.next());
        }
    }

    /// Measures the lag of each backup, and feeds the largest one to the lag controller.
    pub(super) fn measure_lag(&mut self, now: HostTime, time: VirtTime) {
        self.lag_steps = self.peers.iter().map(|peer| peer.lag_steps(self.icount)).max().unwrap_or(0);
        let checkpoint_lag = match self.config.strategy.checkpoint_interval() {
            // A takeover replays nothing, so there is no lag. The caller pauses the guest for a late checkpoint.
            Some(_) if self.is_speculating() => Some(Duration::ZERO),
            Some(interval) => Some(self.checkpoint_lag(interval)),
            None => None,
        };
        let allowance = self.replay_allowance();
        let budget = self.disk_budget();
        let mut largest_lag = Duration::ZERO;
        let least_executed = self.peers.iter().map(|peer| peer.executed_lsn).min();
        for peer in &mut self.peers {
            if checkpoint_lag.is_some() {
                peer.replay.estimate_progress(now);
            }
            let lag = match checkpoint_lag {
                None => peer.lag(now, time),
                Some(lag) if Some(peer.executed_lsn) == least_executed => lag,
                // It has installed the checkpoint, and waits for the other backup.
                Some(_) => Duration::ZERO,
            };
            let disk_time = peer.replay.disk_time();
            let excess = lag.max(disk_time.saturating_sub(allowance));
            peer.replay.observe(now, excess, disk_time > budget, self.config.max_replay);
            largest_lag = largest_lag.max(lag);
        }
        self.lag.handle_measurement(now, largest_lag);
    }

    /// Returns the guest's CPU share in permille, without the limit of a join.
    pub(super) fn share_permille(&self) -> u16 {
        let lag = self.lag.lag();
        // Less CPU time would not help a backup that waits for its disk.
        let lacks_cpu = self.peers.iter().all(|peer| peer.replay.disk_time() < lag / 4);
        if lag > self.config.max_replay / 2 && lacks_cpu { LAST_SHARE_PERMILLE } else { self.lag.share_permille() }
    }

    /// Returns the backups that do not keep up.
    pub fn slow_backups(&self) -> impl Iterator<Item = (PeerId, BackupPace)> {
        self.peers.iter().filter_map(|peer| Some((peer.id, peer.replay.pace(self.config.max_replay)?)))
    }
}
