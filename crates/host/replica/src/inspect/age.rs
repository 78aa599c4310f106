//! Estimates how old the state of a replica's machine is. It uses only this host's monotonic clock.

use pollux_replication::HostTime;
use pollux_types::{Icount, Lsn, VirtTime, nanos};
use std::collections::VecDeque;
use std::time::Duration;

/// Records that arrive within this time count as having arrived with the first of them.
const RESOLUTION: Duration = Duration::from_millis(50);
const MAX_ARRIVALS: usize = 1 << 16;

/// What a backup knows about its primary.
#[derive(Clone, Copy)]
pub(super) struct BackupProgress {
    pub(super) received: Lsn,
    pub(super) executed: Lsn,
    /// When the last message arrived.
    pub(super) heard_at: HostTime,
    /// The primary logs all its progress. With checkpoints, it does not.
    pub(super) is_log_complete: bool,
}

#[derive(Debug, Default)]
pub(super) struct Age {
    /// The newest record of each group that is not fully executed, and when the group began to arrive.
    arrivals: VecDeque<(Lsn, HostTime)>,
    position: (Icount, VirtTime),
    moved_at: HostTime,
    /// A backup's last executed record, and when it got there. Each checkpoint ends with a record of its own.
    executed: Lsn,
    executed_at: HostTime,
    /// The last time at which the primary is known to have been in this state.
    current_at: HostTime,
    updated_at: HostTime,
}

impl Age {
    /// Call it after each iteration of the replication loop. `backup` is `None` on a primary.
    pub(super) fn update(&mut self, now: HostTime, position: (Icount, VirtTime), backup: Option<BackupProgress>) {
        if std::mem::replace(&mut self.position, position) != position {
            self.moved_at = now;
        }
        self.current_at = now;
        self.updated_at = now;
        let Some(BackupProgress { received, executed, heard_at, is_log_complete }) = backup else { return };
        let is_full = self.arrivals.len() >= MAX_ARRIVALS;
        match self.arrivals.back_mut() {
            Some((lsn, at)) if is_full || *lsn == received || now.since(*at) < RESOLUTION => *lsn = received,
            _ => self.arrivals.push_back((received, now)),
        }
        while self.arrivals.front().is_some_and(|(lsn, _)| *lsn <= executed) {
            self.arrivals.pop_front();
        }
        if std::mem::replace(&mut self.executed, executed) != executed {
            self.executed_at = now;
        }
        let known_at = if is_log_complete { heard_at } else { self.moved_at.max(self.executed_at) };
        self.current_at = self.arrivals.front().map_or(known_at, |(_, at)| known_at.min(*at));
    }

    /// Returns the two durations of `InspectSnapshotInfo`.
    pub(super) fn age_and_idle_ns(&self) -> (u64, u64) {
        (nanos(self.updated_at.since(self.current_at)), nanos(self.current_at.since(self.moved_at)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_of_an_idle_guest_shows_that_it_is_idle() {
        let mut age = Age::default();
        for second in 1..=9 {
            let now = HostTime(second * 1_000_000_000);
            let progress =
                BackupProgress { received: Lsn(second), executed: Lsn(second), heard_at: now, is_log_complete: false };
            age.update(now, (Icount(7), VirtTime(0)), Some(progress));
        }
        assert_eq!(age.age_and_idle_ns(), (0, 8_000_000_000));
    }

    #[test]
    fn age_covers_backlog_silence_and_checkpoints() {
        const SECOND: u64 = 1_000_000_000;
        let mut age = Age::default();
        let mut update = |now_s, [received, executed]: [u64; 2], heard_s, is_log_complete| {
            let heard_at = HostTime(heard_s * SECOND);
            let progress =
                BackupProgress { received: Lsn(received), executed: Lsn(executed), heard_at, is_log_complete };
            age.update(HostTime(now_s * SECOND), (Icount(executed), VirtTime(0)), Some(progress));
            <[u64; 2]>::from(age.age_and_idle_ns()).map(|ns| ns / SECOND)
        };
        assert_eq!(update(1, [5, 1], 1, true), [0, 0]);
        assert_eq!(update(3, [9, 2], 3, true), [2, 0], "record 3 has waited since second 1");
        assert_eq!(update(4, [9, 5], 4, true), [1, 0]);
        assert_eq!(update(5, [9, 9], 5, true), [0, 0]);
        assert_eq!(update(9, [9, 9], 9, true), [0, 4], "the guest is idle");
        assert_eq!(update(12, [9, 9], 9, true), [3, 4], "the primary is silent");
        assert_eq!(update(20, [9, 9], 20, false), [15, 0], "no checkpoint has arrived");
    }
}
