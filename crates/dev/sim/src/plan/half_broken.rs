//! Adds faults of a host that still runs: a slow, hung or read-only disk, and a link that loses large frames or carries
//! data in one direction only.

use super::{FOREVER_NS, MS, Plan};
use crate::fault::{BACKUP_HOST, Direction, DiskFault, FaultKind, PRIMARY_HOST};
use crate::random::Rng;
use pollux_types::nanos;

/// Share of seeds with such a fault.
const HALF_BROKEN_PERMILLE: u64 = 200;
/// Share of those in which the backup's disk is slow for good, and the primary then crashes.
const SLOW_BACKUP_PERMILLE: u64 = 250;
/// By then the primary has had the time to judge its backup.
const SLOW_BACKUP_CRASH_NS: u64 = 3_000 * MS;

impl Plan {
    pub(super) fn add_half_broken_host(&mut self) {
        let mut random = Rng::new(self.seed, "half-broken hosts");
        if !random.chance(HALF_BROKEN_PERMILLE) || self.has_only_double_crashes() {
            return;
        }
        if !self.has_spares() && random.chance(SLOW_BACKUP_PERMILLE) {
            return self.add_slow_backup(&mut random);
        }
        let at_ns = self.random_fault_time(&mut random);
        let for_ns =
            random.between(self.failure_timeout_ns, self.failure_timeout_ns * 6).min(self.faults_end_ns - at_ns);
        let [host, peer] = random.pick(&[[PRIMARY_HOST, BACKUP_HOST], [BACKUP_HOST, PRIMARY_HOST]]);
        let kind = match random.below(5) {
            0 => FaultKind::Disk { host, for_ns, fault: DiskFault::ReadOnly },
            1 => FaultKind::Disk { host, for_ns, fault: DiskFault::Hangs },
            2 => FaultKind::Cut { direction: Direction { from: host, to: peer }, for_ns },
            _ => {
                let max_bytes = random.pick(&[60, 150, 1_400]);
                FaultKind::LoseLargeFrames { host, is_inbound: random.chance(500), max_bytes, for_ns }
            }
        };
        self.add(at_ns, kind);
    }

    /// Replaces the schedule: the clients outrun the backup's disk, and then the primary crashes.
    fn add_slow_backup(&mut self, random: &mut Rng) {
        self.faults.clear();
        self.shared_disk = false;
        self.think_time_ns = 5 * MS;
        self.faults_end_ns = SLOW_BACKUP_CRASH_NS + 300 * MS;
        self.send_window_bytes = 64 << 20;
        let fault = DiskFault::Slow(random.between(2 * MS, self.failure_timeout_ns / 10));
        self.add(random.between(MS, 100 * MS), FaultKind::Disk { host: self.pair.backup, for_ns: FOREVER_NS, fault });
        let crash = FaultKind::Crash { host: self.pair.primary, effects: 0, power_loss: true, restart_ns: None };
        self.add(SLOW_BACKUP_CRASH_NS, crash);
    }

    /// Returns whether one host of two is broken for good, and another fault may then cause an election. The broken host can
    /// win it if nothing has shown its fault yet, such as a disk that hangs while it has no request.
    pub(crate) fn has_no_sound_host(&self) -> bool {
        let is_permanent = |kind: &&FaultKind| {
            matches!(
                kind,
                FaultKind::ClientNetworkCut { for_ns: FOREVER_NS, .. }
                    | FaultKind::Disk { for_ns: FOREVER_NS, fault: DiskFault::Hangs, .. }
            )
        };
        let is_half_broken = |kind: &FaultKind| {
            matches!(kind, FaultKind::Disk { .. } | FaultKind::Cut { .. } | FaultKind::LoseLargeFrames { .. })
        };
        let (permanent, others): (Vec<_>, Vec<_>) = self.real_faults().partition(is_permanent);
        !self.has_spares() && !permanent.is_empty() && others.into_iter().any(is_half_broken)
    }

    /// Returns the setting [`pollux_protocol::ProtocolConfig::max_replay`].
    pub(crate) fn max_replay_ns(&self) -> u64 {
        3 * self.failure_timeout_ns
    }

    /// Returns the longest replay that a takeover may need, if the only faults are a slow disk and a later crash.
    pub(crate) fn replay_bound_ns(&self) -> Option<u64> {
        let [slow_disk, crash] = &self.faults[..] else { return None };
        let is_slow = matches!(slow_disk.kind, FaultKind::Disk { for_ns: FOREVER_NS, fault: DiskFault::Slow(_), .. });
        let intervals_ns = self.strategy.checkpoint_interval().map_or(0, |interval| 2 * nanos(interval));
        (is_slow && crash.at_ns == SLOW_BACKUP_CRASH_NS).then_some(self.max_replay_ns() + intervals_ns)
    }
}
