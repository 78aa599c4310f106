//! What may go wrong while the VM is started for the first time. It begins within the time that a start takes, and ends: the
//! operator tries until the VM runs.

use super::{FOR_EVER_NS, MS, Plan, US};
use crate::fault::{Fault, FaultKind, Order, Since};
use crate::random::Random;

/// How many seeds in a thousand have such faults, and how many at most.
const FAULTS_PERMILLE: u64 = 400;
const FAULTS_MAX: u64 = 3;
/// How many of those with a spare host have somebody there who starts the VM at the same time.
const SECOND_PERMILLE: u64 = 300;
/// A start takes about so many times what a message takes, and so long besides.
const WORDS: u64 = 12;
const WORK_NS: u64 = 20 * MS;
/// How patient operators are: less than any deadline of a start, and more.
const PATIENCE_NS: [u64; 3] = [400 * MS, 1_000 * MS, 200_000 * MS];

impl Plan {
    pub(super) fn draw_start(&mut self) {
        let mut random = Random::new(self.seed, "start");
        self.patience_ns = random.pick(&PATIENCE_NS);
        // Where one thing stays broken, the rest of the deployment must be whole to go on without it.
        if !random.chance(FAULTS_PERMILLE) || self.faults.iter().any(lasts) {
            return;
        }
        if self.is_kept_up() && random.chance(SECOND_PERMILLE) {
            let (host, unheard) = (self.hosts() - 1, random.chance(500));
            let kind = FaultKind::SecondStart { host, unheard };
            self.faults.push(Fault { since: Since::Start, at_ns: random.below(self.link_ns.1), kind });
        }
        for _ in 0..random.between(1, FAULTS_MAX) {
            let at_ns = random.below(WORDS * self.link_ns.1 + WORK_NS);
            let kind = self.start_fault(&mut random);
            if let FaultKind::Stranger { host, .. } = kind {
                // Who is told to stop while a stranger is there tells him nothing of that.
                let stop = FaultKind::Operator { host, order: Order::Stop };
                let stop =
                    Fault { since: Since::Start, at_ns: at_ns + random.log_between(US, 20 * MS), kind: stop };
                self.faults.extend(random.chance(500).then_some(stop));
            }
            self.faults.push(Fault { since: Since::Start, at_ns, kind });
        }
    }

    fn start_fault(&self, random: &mut Random) -> FaultKind {
        let host = self.pair.either(random);
        let (way, backup) = (self.pair.way_from(host), self.pair.backup);
        let for_ns = random.log_between(MS, 300 * MS);
        match random.below(100) {
            0..20 => {
                let (effects, power) = (random.below(6), random.chance(500));
                FaultKind::Crash { host, effects, power, restart_ns: None }
            }
            20..28 => FaultKind::Pause { host, for_ns },
            28..38 => FaultKind::Cut { way, for_ns },
            38..42 => FaultKind::Partition { for_ns },
            42..47 => FaultKind::Reset { host, other_after_ns: random.log_between(US, 50 * MS) },
            47..50 => FaultKind::Corrupt { way },
            50..62 => FaultKind::ArbiterCut { host, for_ns, silent: random.chance(500) },
            62..68 => FaultKind::ArbiterDown { for_ns },
            68..76 => FaultKind::Work { host },
            76..84 => FaultKind::Flip { host: backup },
            84..95 => FaultKind::Stranger { host: backup, silent: random.chance(500) },
            _ => FaultKind::Operator { host, order: Order::Stop },
        }
    }
}

/// Whether it never ends.
fn lasts(fault: &Fault) -> bool {
    match fault.kind {
        FaultKind::NetCut { for_ns, .. }
        | FaultKind::Partition { for_ns }
        | FaultKind::Disk { for_ns, .. } => for_ns == FOR_EVER_NS,
        _ => false,
    }
}
