//! Generates temporary faults for the first start of the VM. The simulated operator retries until the VM runs.

use super::{FOREVER_NS, MS, Plan, US};
use crate::fault::{Fault, FaultKind, OperatorCommand, TimeBase};
use crate::random::Rng;

/// Share of seeds with startup faults, and the maximum number of faults.
const FAULTS_PERMILLE: u64 = 400;
const MAX_FAULTS: u64 = 3;
/// Share of those seeds, given a spare host, in which the spare starts the VM concurrently.
const COMPETING_START_PERMILLE: u64 = 300;
/// A start takes about this many link delays, plus [`SETUP_NS`].
const HANDSHAKE_MESSAGES: u64 = 12;
const SETUP_NS: u64 = 20 * MS;
/// Operator timeouts, both shorter and longer than the protocol's startup deadlines.
const START_TIMEOUTS_NS: [u64; 3] = [400 * MS, 1_000 * MS, 200_000 * MS];

impl Plan {
    pub(super) fn add_startup_faults(&mut self) {
        let mut random = Rng::new(self.seed, "start");
        self.start_timeout_ns = random.pick(&START_TIMEOUTS_NS);
        // A plan with a permanent fault needs the rest of the deployment intact.
        if !random.chance(FAULTS_PERMILLE) || self.faults.iter().any(is_permanent) {
            return;
        }
        if self.has_spares() && random.chance(COMPETING_START_PERMILLE) {
            let host = self.hosts() - 1;
            let replies_lost = random.chance(500);
            let kind = FaultKind::ConcurrentStart { host, replies_lost };
            self.faults.push(Fault { time_base: TimeBase::Start, at_ns: random.below(self.link_delay_ns.1), kind });
        }
        for _ in 0..random.between(1, MAX_FAULTS) {
            let at_ns = random.below(HANDSHAKE_MESSAGES * self.link_delay_ns.1 + SETUP_NS);
            let kind = self.random_startup_fault(&mut random);
            if let FaultKind::Intruder { host, .. } = kind {
                // A backup that is stopped while an unauthenticated peer is connected must not tell that peer why.
                let stop = FaultKind::Operator { host, command: OperatorCommand::Stop };
                let stop =
                    Fault { time_base: TimeBase::Start, at_ns: at_ns + random.log_between(US, 20 * MS), kind: stop };
                self.faults.extend(random.chance(500).then_some(stop));
            }
            self.faults.push(Fault { time_base: TimeBase::Start, at_ns, kind });
        }
    }

    fn random_startup_fault(&self, random: &mut Rng) -> FaultKind {
        let host = self.pair.random_host(random);
        let direction = self.pair.direction_from(host);
        let backup = self.pair.backup;
        let for_ns = random.log_between(MS, 300 * MS);
        match random.below(100) {
            0..20 => {
                let effects = random.below(6);
                let power_loss = random.chance(500);
                FaultKind::Crash { host, effects, power_loss, restart_ns: None }
            }
            20..28 => FaultKind::Pause { host, for_ns },
            28..38 => FaultKind::Cut { direction, for_ns },
            38..42 => FaultKind::Partition { for_ns },
            42..47 => FaultKind::ConnectionReset { host, other_after_ns: random.log_between(US, 50 * MS) },
            47..50 => FaultKind::Corrupt { direction },
            50..62 => FaultKind::ArbiterCut { host, for_ns, silent: random.chance(500) },
            62..68 => FaultKind::ArbiterDown { for_ns },
            68..76 => FaultKind::SetupFailure { host },
            76..84 => FaultKind::BitFlip { host: backup },
            84..95 => FaultKind::Intruder { host: backup, silent: random.chance(500) },
            _ => FaultKind::Operator { host, command: OperatorCommand::Stop },
        }
    }
}

fn is_permanent(fault: &Fault) -> bool {
    match fault.kind {
        FaultKind::ClientNetworkCut { for_ns, .. }
        | FaultKind::Partition { for_ns }
        | FaultKind::Disk { for_ns, .. } => for_ns == FOREVER_NS,
        _ => false,
    }
}
