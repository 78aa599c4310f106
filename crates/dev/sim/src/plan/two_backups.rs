//! Generates plans with two backups. In some, the only faults are crashes of two hosts, which the VM must survive.

use super::{MS, Plan, US};
use crate::fault::{DoubleCrash, FaultKind, OperatorCommand, PRIMARY_HOST};
use crate::random::Rng;

/// Share of plans that have no other faults.
const ONLY_DOUBLE_CRASHES_PERMILLE: u64 = 400;
/// When the double crashes occur. The interval exceeds their length, so that they never overlap.
const DOUBLE_CRASH_TIMES_NS: [u64; 3] = [700 * MS, 1_800 * MS, 2_900 * MS];

impl Plan {
    pub(super) fn add_second_backup(&mut self) {
        let mut random = Rng::new(self.seed, "two backups");
        self.backups = 2;
        if random.chance(ONLY_DOUBLE_CRASHES_PERMILLE) {
            self.faults.clear();
        } else {
            let at_ns = self.random_fault_time(&mut random);
            self.add(at_ns, FaultKind::Operator { host: PRIMARY_HOST, command: OperatorCommand::RemoveBackup });
        }
        for at_ns in DOUBLE_CRASH_TIMES_NS {
            let crash = self.random_double_crash(&mut random);
            self.add(at_ns + random.below(50 * MS), FaultKind::DoubleCrash(crash));
        }
    }

    /// Often places the second crash within the claim that the first one causes.
    fn random_double_crash(&self, random: &mut Rng) -> DoubleCrash {
        let power_loss = [random.chance(300), random.chance(600)];
        let detection_ns = if power_loss[0] { self.failure_timeout_ns } else { 0 };
        let gap_ns = match random.below(4) {
            0 => 0,
            1 => detection_ns + random.log_between(10 * US, 50 * MS),
            _ => detection_ns + random.between(self.link_delay_ns.0, 4 * self.link_delay_ns.1 + 2 * MS),
        };
        DoubleCrash { first_backup: random.below(2) as usize, includes_primary: random.chance(750), gap_ns, power_loss }
    }

    /// Returns whether the VM has two backups, and the only faults are crashes of two hosts and switchovers.
    pub(crate) fn has_only_double_crashes(&self) -> bool {
        self.backups == 2 && self.real_faults().all(|kind| matches!(kind, FaultKind::DoubleCrash(_)))
    }
}
