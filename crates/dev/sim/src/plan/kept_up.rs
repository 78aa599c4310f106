//! A deployment with spare hosts: whatever dies, the VM gets a new backup while it runs. Faults name no host here, but who
//! runs the VM when they begin and who is, or is about to be, its backup: so deaths repeat, and hit joins.

use super::{MS, Pair, Plan, US, drift, speed};
use crate::fault::{Fault, FaultKind, LIVE, Order, SECOND, Since};
use crate::random::Random;

/// From here on nothing is wrong.
const HEALED_NS: u64 = 3_600 * MS;
/// Most faults besides those that not every seed has.
const FAULTS: (u64, u64) = (2, 9);
/// How many seeds in a thousand have each order of an operator.
const ORDERS_PERMILLE: u64 = 250;
/// How many seeds in a thousand have faults right after a joiner counts, and how many of them.
const JOINED_PERMILLE: u64 = 500;
const JOINED_FAULTS: u64 = 2;
/// What is soon after a joiner counts.
const SOON_NS: u64 = 20 * MS;

impl Plan {
    pub(super) fn draw_kept_up(&mut self, hosts: usize) {
        let mut random = Random::new(self.seed, "spare hosts");
        while self.hosts() < hosts {
            self.ns_per_kstep.push(speed(&mut random));
            self.drift_ppm.push(drift(&mut random));
        }
        self.faults.clear();
        self.healed_ns = HEALED_NS;
        let pair = std::mem::replace(&mut self.pair, Pair { primary: LIVE, backup: SECOND });
        for _ in 0..random.between(FAULTS.0, FAULTS.1) {
            self.draw_fault(&mut random);
        }
        self.draw_orders(&mut random);
        if random.chance(JOINED_PERMILLE) {
            for _ in 0..random.between(1, JOINED_FAULTS) {
                let (at_ns, kind) = (random.log_between(US, SOON_NS), self.joined_fault(&mut random));
                self.faults.push(Fault { since: Since::Joined, at_ns, kind });
            }
        }
        if random.chance(ORDERS_PERMILLE) {
            self.draw_close(&mut random);
        }
        if random.chance(ORDERS_PERMILLE) {
            self.draw_naps(&mut random);
        }
        if self.shared_disk && random.chance(ORDERS_PERMILLE) {
            self.draw_broken(&mut random);
        }
        self.pair = pair;
    }

    fn draw_orders(&mut self, random: &mut Random) {
        for order in [Order::HandOver, Order::Unprotect, Order::Stop] {
            if random.chance(ORDERS_PERMILLE) {
                let at_ns = self.instant(random);
                self.add(at_ns, FaultKind::Operator { host: LIVE, order });
            }
        }
        if random.chance(ORDERS_PERMILLE) {
            let (at_ns, host) = (self.instant(random), self.pair.either(random));
            self.add(at_ns, FaultKind::Drain { host, for_ns: random.between(20 * MS, 600 * MS) });
        }
    }

    fn joined_fault(&self, random: &mut Random) -> FaultKind {
        let host = self.pair.either(random);
        let for_ns = random.between(self.failure_ns / 2, self.failure_ns * 3);
        match random.below(10) {
            0..6 => {
                let (effects, power) = (random.below(12), random.chance(500));
                FaultKind::Crash { host, effects, power, restart_ns: None }
            }
            6 => FaultKind::Pause { host, for_ns },
            7 | 8 => FaultKind::Cut { way: self.pair.way_from(host), for_ns },
            _ => FaultKind::ArbiterCut { host, for_ns, silent: random.chance(500) },
        }
    }
}
