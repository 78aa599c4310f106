//! Adds switchovers to a plan. In some plans, the only other fault is one crash during a switchover.

use super::{FOREVER_NS, MS, Plan, US};
use crate::fault::{BACKUP_HOST, DiskFault, FaultKind, OperatorCommand, PRIMARY_HOST, TimeBase};
use crate::random::Rng;

/// Share of the plans with switchovers that have no other fault than one crash.
const ONLY_EXCHANGES_PERMILLE: u64 = 250;
/// Share of the other plans without spares in which the backup's disk breaks for good before a switchover.
const BROKEN_SUCCESSOR_PERMILLE: u64 = 150;

const EXCHANGE: FaultKind = FaultKind::Operator { host: PRIMARY_HOST, command: OperatorCommand::Exchange };

impl Plan {
    /// Adds switchovers at random times, and one shortly before each fault.
    pub(super) fn add_exchanges(&mut self) {
        let mut random = Rng::new(self.seed, "exchanges");
        let mut times = Vec::from_iter((0..4).map(|_| self.random_fault_time(&mut random)));
        let mut variant = Rng::new(self.seed, "only exchanges");
        if variant.chance(ONLY_EXCHANGES_PERMILLE) {
            self.faults.clear();
            let host = variant.pick(&[PRIMARY_HOST, BACKUP_HOST]);
            let crash = FaultKind::Crash {
                host,
                effects: variant.below(12),
                power_loss: variant.chance(700),
                restart_ns: None,
            };
            self.add(self.random_fault_time(&mut variant).max(200 * MS), crash);
        } else if !self.has_spares() && variant.chance(BROKEN_SUCCESSOR_PERMILLE) {
            return self.add_broken_successor(&mut variant);
        }
        for fault in self.faults.iter().filter(|fault| fault.time_base == TimeBase::Run) {
            times.push(fault.at_ns.saturating_sub(random.log_between(100 * US, 50 * MS)));
        }
        for at_ns in times {
            self.add(at_ns, EXCHANGE);
        }
    }

    /// Replaces the schedule.
    fn add_broken_successor(&mut self, random: &mut Rng) {
        self.faults.clear();
        self.shared_disk = false;
        self.send_window_bytes = 8 << 10;
        let at_ns = random.between(20 * MS, 400 * MS);
        let fault = random.pick(&[DiskFault::Hangs, DiskFault::Hangs, DiskFault::ReadOnly]);
        self.add(at_ns, FaultKind::Disk { host: self.pair.backup, for_ns: FOREVER_NS, fault });
        self.add(at_ns + random.log_between(US, 50 * MS), EXCHANGE);
    }

    /// Returns whether the plan has only a disk of the backup that breaks for good, and then a switchover.
    pub(crate) fn has_broken_successor(&self) -> bool {
        let [disk, exchange] = &self.faults[..] else { return false };
        let FaultKind::Disk { host, for_ns: FOREVER_NS, fault } = disk.kind else { return false };
        let is_broken = matches!(fault, DiskFault::Hangs | DiskFault::ReadOnly);
        host == self.pair.backup && is_broken && exchange.kind == EXCHANGE
    }

    /// Returns the faults other than switchovers.
    pub(super) fn real_faults(&self) -> impl Iterator<Item = &FaultKind> {
        self.faults.iter().map(|fault| &fault.kind).filter(|kind| **kind != EXCHANGE)
    }

    /// Returns whether the plan has switchovers, and apart from them at most one crash of a running VM's host.
    pub(crate) fn has_only_exchanges(&self) -> bool {
        let has_exchanges = self.real_faults().count() < self.faults.len();
        let is_during_run = self.faults.iter().all(|fault| fault.time_base == TimeBase::Run && fault.at_ns > 0);
        let has_only_a_crash = matches!(Vec::from_iter(self.real_faults())[..], [] | [FaultKind::Crash { .. }]);
        has_exchanges && is_during_run && has_only_a_crash
    }
}
