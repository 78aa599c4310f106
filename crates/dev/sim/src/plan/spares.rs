//! Generates plans with spare hosts, in which the running VM gets a new backup after each failure. Faults target roles
//! instead of fixed hosts, so crashes can recur and can interrupt a new backup's join.

use super::{MS, Pair, Plan, US, random_drift, random_speed};
use crate::fault::{BACKUP_HOST, Fault, FaultKind, OperatorCommand, PRIMARY_HOST, TimeBase};
use crate::random::Rng;

/// Time at which all faults have ended.
const FAULTS_END_NS: u64 = 3_600 * MS;
/// Minimum and maximum number of ordinary faults.
const FAULT_COUNT_RANGE: (u64, u64) = (2, 9);
/// Share of seeds with each operator command.
const COMMAND_PERMILLE: u64 = 250;
/// Share of seeds with faults just after a join, and the maximum number of such faults.
const POST_JOIN_PERMILLE: u64 = 500;
const MAX_POST_JOIN_FAULTS: u64 = 2;
/// Maximum delay between the join and such a fault.
const MAX_AFTER_JOIN_NS: u64 = 20 * MS;

impl Plan {
    pub(super) fn add_spares(&mut self, hosts: usize) {
        let mut random = Rng::new(self.seed, "spare hosts");
        while self.hosts() < hosts {
            self.ns_per_kstep.push(random_speed(&mut random));
            self.drift_ppm.push(random_drift(&mut random));
        }
        self.faults.clear();
        self.faults_end_ns = FAULTS_END_NS;
        let pair = std::mem::replace(&mut self.pair, Pair { primary: PRIMARY_HOST, backup: BACKUP_HOST });
        for _ in 0..random.between(FAULT_COUNT_RANGE.0, FAULT_COUNT_RANGE.1) {
            self.add_random_fault(&mut random);
        }
        self.add_operator_commands(&mut random);
        if random.chance(POST_JOIN_PERMILLE) {
            for _ in 0..random.between(1, MAX_POST_JOIN_FAULTS) {
                let at_ns = random.log_between(US, MAX_AFTER_JOIN_NS);
                let kind = self.random_post_join_fault(&mut random);
                self.faults.push(Fault { time_base: TimeBase::Joined, at_ns, kind });
            }
        }
        if random.chance(COMMAND_PERMILLE) {
            self.add_near_timeout_pauses(&mut random);
        }
        if random.chance(COMMAND_PERMILLE) {
            self.add_double_pauses(&mut random);
        }
        if self.shared_disk && random.chance(COMMAND_PERMILLE) {
            self.add_shared_disk_reset(&mut random);
        }
        self.pair = pair;
    }

    fn add_operator_commands(&mut self, random: &mut Rng) {
        for command in [OperatorCommand::HandOver, OperatorCommand::Unprotect, OperatorCommand::Stop] {
            if random.chance(COMMAND_PERMILLE) {
                let at_ns = self.random_fault_time(random);
                self.add(at_ns, FaultKind::Operator { host: PRIMARY_HOST, command });
            }
        }
        if random.chance(COMMAND_PERMILLE) {
            let at_ns = self.random_fault_time(random);
            let host = self.pair.random_host(random);
            self.add(at_ns, FaultKind::Drain { host, for_ns: random.between(20 * MS, 600 * MS) });
        }
    }

    fn random_post_join_fault(&self, random: &mut Rng) -> FaultKind {
        let host = self.pair.random_host(random);
        let for_ns = random.between(self.failure_timeout_ns / 2, self.failure_timeout_ns * 3);
        match random.below(10) {
            0..6 => {
                let effects = random.below(12);
                let power_loss = random.chance(500);
                FaultKind::Crash { host, effects, power_loss, restart_ns: None }
            }
            6 => FaultKind::Pause { host, for_ns },
            7 | 8 => FaultKind::Cut { direction: self.pair.direction_from(host), for_ns },
            _ => FaultKind::ArbiterCut { host, for_ns, silent: random.chance(500) },
        }
    }
}
