//! Plans with spare hosts, in which the running VM gets a new backup after each failure. Faults target roles
//! instead of fixed hosts, so crashes can recur and can interrupt joins.

use super::{MS, Pair, Plan, US, drift, speed};
use crate::fault::{ACTIVE_HOST, BACKUP_HOST, Fault, FaultKind, OperatorCommand, TimeBase};
use crate::random::Rng;

/// Time at which all faults have ended.
const HEALED_NS: u64 = 3_600 * MS;
/// Minimum and maximum number of ordinary faults.
const FAULT_COUNT_RANGE: (u64, u64) = (2, 9);
/// Share of seeds with each operator command.
const COMMAND_PERMILLE: u64 = 250;
/// Share of seeds with faults just after a join, and the maximum number of such faults.
const JOINED_PERMILLE: u64 = 500;
const JOINED_FAULTS: u64 = 2;
/// Maximum delay between the join and such a fault.
const MAX_AFTER_JOIN_NS: u64 = 20 * MS;

impl Plan {
    pub(super) fn draw_with_spares(&mut self, hosts: usize) {
        let mut random = Rng::new(self.seed, "spare hosts");
        while self.hosts() < hosts {
            self.ns_per_kstep.push(speed(&mut random));
            self.drift_ppm.push(drift(&mut random));
        }
        self.faults.clear();
        self.healed_ns = HEALED_NS;
        let pair = std::mem::replace(&mut self.pair, Pair { primary: ACTIVE_HOST, backup: BACKUP_HOST });
        for _ in 0..random.between(FAULT_COUNT_RANGE.0, FAULT_COUNT_RANGE.1) {
            self.draw_fault(&mut random);
        }
        self.draw_commands(&mut random);
        if random.chance(JOINED_PERMILLE) {
            for _ in 0..random.between(1, JOINED_FAULTS) {
                let (at_ns, kind) = (random.log_between(US, MAX_AFTER_JOIN_NS), self.joined_fault(&mut random));
                self.faults.push(Fault { since: TimeBase::Joined, at_ns, kind });
            }
        }
        if random.chance(COMMAND_PERMILLE) {
            self.draw_near_timeout_pauses(&mut random);
        }
        if random.chance(COMMAND_PERMILLE) {
            self.draw_double_pauses(&mut random);
        }
        if self.shared_disk && random.chance(COMMAND_PERMILLE) {
            self.draw_shared_disk_reset(&mut random);
        }
        self.pair = pair;
    }

    fn draw_commands(&mut self, random: &mut Rng) {
        for command in [OperatorCommand::HandOver, OperatorCommand::Unprotect, OperatorCommand::Stop] {
            if random.chance(COMMAND_PERMILLE) {
                let at_ns = self.random_fault_time(random);
                self.add(at_ns, FaultKind::Operator { host: ACTIVE_HOST, command });
            }
        }
        if random.chance(COMMAND_PERMILLE) {
            let (at_ns, host) = (self.random_fault_time(random), self.pair.random_host(random));
            self.add(at_ns, FaultKind::Drain { host, for_ns: random.between(20 * MS, 600 * MS) });
        }
    }

    fn joined_fault(&self, random: &mut Rng) -> FaultKind {
        let host = self.pair.random_host(random);
        let for_ns = random.between(self.failure_ns / 2, self.failure_ns * 3);
        match random.below(10) {
            0..6 => {
                let (effects, power) = (random.below(12), random.chance(500));
                FaultKind::Crash { host, effects, power_loss: power, restart_ns: None }
            }
            6 => FaultKind::Pause { host, for_ns },
            7 | 8 => FaultKind::Cut { direction: self.pair.direction_from(host), for_ns },
            _ => FaultKind::ArbiterCut { host, for_ns, silent: random.chance(500) },
        }
    }
}
