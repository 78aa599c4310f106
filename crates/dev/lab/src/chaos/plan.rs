//! The faults of one round, derived from a seed. The seed determines the faults, but their exact timing
//! depends on the real processes.

use super::hosts::{BACKUP, PRIMARY};
use super::store::OutageKind;
use super::strategy::Strategy;
use pollux_sim::Rng;
use serde::Serialize;
use std::fmt;

/// Protocol phase in which the main fault occurs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// The clients are paused.
    Idle,
    /// In the middle of writes.
    Writes,
    /// When the next state digest is due.
    Digest,
    /// A second fault occurs during the failover: detection, claim, replay or takeover.
    GoLive,
}

/// The main fault of a round, which may split the pair.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// SIGKILL of the primary. Its sockets close, so the backup notices immediately.
    KillPrimary,
    /// The primary's host crashes: a link cut and then SIGKILL, so the backup must time out.
    CrashPrimary,
    /// SIGSTOP of the primary, and SIGCONT.
    StopPrimary,
    /// SIGKILL of the backup.
    KillBackup,
    /// SIGSTOP of the backup, and SIGCONT.
    StopBackup,
    /// The link drops all frames.
    CutBoth,
    /// The link drops frames from the primary to the backup.
    CutToBackup,
    /// The link drops frames from the backup to the primary.
    CutToPrimary,
    /// The primary's disk hangs permanently.
    HangPrimaryDisk,
    /// The primary's disk is full.
    FullPrimaryDisk,
    /// The backup's disk hangs permanently.
    HangBackupDisk,
    /// The backup's disk is full.
    FullBackupDisk,
    /// The primary's host loses the client network but keeps the link to the backup.
    CutService,
    /// An operator requests a switchover.
    Switchover,
}

/// A minor fault that the pair should tolerate.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackgroundFault {
    /// The replication link delays every frame.
    Delay {
        /// Minimum delay.
        ms: u64,
        /// Maximum additional delay.
        jitter_ms: u64,
    },
    /// Frames on the replication link are lost.
    Loss {
        /// Frames lost per 1000.
        permille: u64,
    },
    /// The link is cut for less than the failure timeout.
    ShortCut { ms: u64 },
    /// SIGSTOP of the primary for less than the failure timeout.
    ShortStopPrimary { ms: u64 },
    /// SIGSTOP of the backup for less than the failure timeout.
    ShortStopBackup { ms: u64 },
    /// The primary's disk hangs for less than the disk timeout.
    HangPrimaryDisk { ms: u64 },
    /// The backup's disk hangs for less than the disk timeout.
    HangBackupDisk { ms: u64 },
    /// The backup's disk has 20 ms of extra latency per request.
    SlowBackupDisk { ms: u64 },
    /// A replica's standard error pipe fills up and stays full.
    StalledLog {
        /// Role index; 0 is the primary.
        side: usize,
    },
    /// The link between the hosts is slow.
    SlowLink {
        /// Bandwidth in each direction.
        kib_per_s: u64,
    },
}

/// A temporary outage of the arbiter's store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct ArbiterLoss {
    /// Duration of the outage.
    pub ms: u64,
    /// The affected role, or `None` for all hosts.
    pub side: Option<usize>,
}

impl ArbiterLoss {
    /// Returns the name used on the scoreboard.
    pub fn name(self) -> &'static str {
        match self.side {
            None => "without the arbiter",
            Some(PRIMARY) => "the primary without the arbiter",
            Some(_) => "the backup without the arbiter",
        }
    }
}

/// A fault of the joining backup. It must not affect the unprotected VM.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum JoinFault {
    /// SIGKILL.
    Kill,
    /// SIGSTOP, and SIGCONT.
    Stop { ms: u64 },
    /// The link drops all frames from and to the joining backup.
    Cut { ms: u64 },
}

/// The plan of one round.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Plan {
    /// Round number. Together with the seed, it determines the plan.
    pub round: u64,
    /// Replication strategy.
    pub strategy: Strategy,
    /// Number of guest harts.
    pub harts: u32,
    /// Whether the guest boots instead of starting from a snapshot.
    pub boots: bool,
    /// Digest interval.
    pub digest_ms: u64,
    /// Duration of client traffic before the first fault.
    pub before_ms: u64,
    /// Faults injected before the main one.
    pub background_faults: Vec<BackgroundFault>,
    /// Phase in which the main fault occurs.
    pub phase: Phase,
    /// The main fault.
    pub fault: Fault,
    /// Time from the main fault until a stopped process or cut link is restored.
    pub back_ms: u64,
    /// With [`Phase::GoLive`] and a killed primary: the delay and duration, in milliseconds, of a SIGSTOP of
    /// the backup.
    pub second: Option<(u64, u64)>,
    /// An arbiter outage that starts just before the main fault.
    pub arbiter_loss: Option<ArbiterLoss>,
    /// With etcd: failure of one member, from just before the main fault until the end of the round.
    pub member: Option<OutageKind>,
    /// With three hosts: a fault of the next backup while it joins.
    pub join_fault: Option<JoinFault>,
}

/// Relative weights of the main faults, biased toward those that cause a failover.
const FAULT_WEIGHTS: [(Fault, u64); 13] = [
    (Fault::KillPrimary, 30),
    (Fault::CrashPrimary, 25),
    (Fault::StopPrimary, 20),
    (Fault::KillBackup, 3),
    (Fault::StopBackup, 4),
    (Fault::CutBoth, 6),
    (Fault::CutToBackup, 8),
    (Fault::CutToPrimary, 4),
    (Fault::HangPrimaryDisk, 8),
    (Fault::FullPrimaryDisk, 8),
    (Fault::HangBackupDisk, 4),
    (Fault::FullBackupDisk, 4),
    (Fault::CutService, 8),
];

/// Hart counts, chosen uniformly.
const HARTS: [u32; 4] = [1, 1, 1, 2];
/// Share of rounds in which the guest boots.
const BOOTS_PERMILLE: u64 = 60;
/// Share of rounds with an arbiter outage.
const ARBITER_OUTAGE_PERMILLE: u64 = 150;
/// Share of a long-lived VM's rounds with a switchover.
const SWITCHOVER_PERMILLE: u64 = 80;
/// Share of rounds with a fault of the joining backup.
const JOIN_FAULT_PERMILLE: u64 = 250;
/// Share of rounds in which an etcd member fails.
const MEMBER_PERMILLE: u64 = 400;
/// Maximum arbiter outage during a handover. The primary abandons a handover that does not complete within
/// two seconds.
const MAX_HANDOVER_OUTAGE_MS: u64 = 700;

impl Fault {
    /// Returns whether the fault requires network namespaces.
    pub fn needs_link(self) -> bool {
        matches!(self, Self::CrashPrimary | Self::CutBoth | Self::CutToBackup | Self::CutToPrimary | Self::CutService)
    }

    /// Returns the role and the fault mode (see `pollux_storage::fault`) if this is a disk fault.
    pub fn disk_fault(self) -> Option<(usize, &'static str)> {
        match self {
            Self::HangPrimaryDisk => Some((0, "hang")),
            Self::FullPrimaryDisk => Some((0, "full")),
            Self::HangBackupDisk => Some((1, "hang")),
            Self::FullBackupDisk => Some((1, "full")),
            _ => None,
        }
    }

    /// Returns whether the primary survives and hands the VM over.
    pub fn causes_handover(self) -> bool {
        matches!(self, Self::HangPrimaryDisk | Self::FullPrimaryDisk | Self::CutService | Self::Switchover)
    }

    /// Returns the name used on the scoreboard.
    pub fn name(self) -> &'static str {
        match self {
            Self::KillPrimary => "SIGKILL of the primary",
            Self::CrashPrimary => "host crash of the primary",
            Self::StopPrimary => "SIGSTOP of the primary",
            Self::KillBackup => "SIGKILL of the backup",
            Self::StopBackup => "SIGSTOP of the backup",
            Self::CutBoth => "link cut in both directions",
            Self::CutToBackup => "link cut towards the backup",
            Self::CutToPrimary => "link cut towards the primary",
            Self::HangPrimaryDisk => "primary's disk hangs permanently",
            Self::FullPrimaryDisk => "primary's disk full",
            Self::HangBackupDisk => "backup's disk hangs permanently",
            Self::FullBackupDisk => "backup's disk full",
            Self::CutService => "service network of the primary lost",
            Self::Switchover => "requested switchover",
        }
    }
}

impl JoinFault {
    /// Returns the name used on the scoreboard.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "SIGKILL of the next backup",
            Self::Stop { .. } => "SIGSTOP of the next backup",
            Self::Cut { .. } => "link cut to the next backup",
        }
    }
}

impl BackgroundFault {
    /// Returns the name used on the scoreboard.
    pub fn name(self) -> &'static str {
        match self {
            Self::Delay { .. } => "delay on the link",
            Self::Loss { .. } => "loss on the link",
            Self::ShortCut { .. } => "short cut of the link",
            Self::ShortStopPrimary { .. } => "short SIGSTOP of the primary",
            Self::ShortStopBackup { .. } => "short SIGSTOP of the backup",
            Self::HangPrimaryDisk { .. } => "hang of the primary's disk",
            Self::HangBackupDisk { .. } => "hang of the backup's disk",
            Self::SlowBackupDisk { .. } => "slow disk of the backup",
            Self::StalledLog { side: 0 } => "stalled log of the primary",
            Self::StalledLog { .. } => "stalled log of the backup",
            Self::SlowLink { .. } => "slow link",
        }
    }

    fn draw(random: &mut Rng, has_link: bool) -> Self {
        // Stay below the failure timeout of 300 ms, with a margin for a slow host.
        let ms = random.between(10, 180);
        // Stay below the disk timeout.
        let disk_ms = random.between(10, 1500);
        match random.below(if has_link { 10 } else { 6 }) {
            0 => Self::ShortStopPrimary { ms },
            1 => Self::ShortStopBackup { ms },
            2 => Self::HangPrimaryDisk { ms: disk_ms },
            3 => Self::HangBackupDisk { ms: disk_ms },
            4 => Self::SlowBackupDisk { ms: disk_ms },
            5 => Self::StalledLog { side: random.below(2) as usize },
            6 => Self::ShortCut { ms },
            7 => Self::SlowLink { kib_per_s: random.between(256, 4096) },
            8 => Self::Delay { ms: random.between(1, 20), jitter_ms: random.below(15) },
            _ => Self::Loss { permille: random.between(2, 50) },
        }
    }
}

impl Plan {
    /// Derives the plan for `round` of `seed`.
    pub fn draw(seed: u64, round: u64, has_link: bool) -> Self {
        let mut random = Rng::new(seed, &format!("chaos round {round}"));
        let background_faults = (0..random.below(3)).map(|_| BackgroundFault::draw(&mut random, has_link)).collect();
        let candidates = FAULT_WEIGHTS.iter().filter(|(fault, _)| has_link || !fault.needs_link());
        let mut roll = random.below(candidates.clone().map(|(_, weight)| weight).sum());
        let mut select = Fault::KillPrimary;
        for (fault, weight) in candidates {
            if roll < *weight {
                select = *fault;
                break;
            }
            roll -= weight;
        }
        let phase = random.pick(&[Phase::Idle, Phase::Writes, Phase::Writes, Phase::Digest, Phase::GoLive]);
        // To hit the takeover, restore the process or link at about the failure timeout of 300 ms.
        let at_takeover = random.between(240, 420);
        let later = random.between(500, 1300);
        let back_ms = if phase == Phase::GoLive { at_takeover } else { later };
        let longest_ms = if select.causes_handover() { MAX_HANDOVER_OUTAGE_MS } else { 2000 };
        let arbiter_loss = random.chance(ARBITER_OUTAGE_PERMILLE).then(|| ArbiterLoss {
            ms: random.between(200, longest_ms),
            side: random.pick(&[None, Some(PRIMARY), Some(BACKUP)]),
        });
        let second = match (phase, select) {
            (Phase::GoLive, Fault::KillPrimary) => Some((random.below(40), random.between(10, 150))),
            (Phase::GoLive, Fault::CrashPrimary) => Some((random.between(250, 340), random.between(10, 150))),
            _ => None,
        };
        Self {
            round,
            strategy: Strategy::draw(seed, round),
            harts: random.pick(&HARTS),
            boots: random.chance(BOOTS_PERMILLE),
            digest_ms: random.pick(&[1000, 200, 50]),
            before_ms: random.between(200, 1500),
            background_faults,
            phase,
            fault: select,
            back_ms,
            second,
            arbiter_loss,
            member: None,
            join_fault: None,
        }
    }

    /// Derives a plan for a long-lived VM, which adds switchovers, etcd member failures and join faults.
    pub fn draw_long_lived(seed: u64, round: u64, has_link: bool) -> Self {
        let mut random = Rng::new(seed, &format!("chaos round {round} of a life"));
        let mut plan = Self { boots: true, digest_ms: 1000, ..Self::draw(seed, round, has_link) };
        if random.chance(SWITCHOVER_PERMILLE) {
            (plan.fault, plan.second) = (Fault::Switchover, None);
            if let Some(loss) = &mut plan.arbiter_loss {
                loss.ms = loss.ms.min(MAX_HANDOVER_OUTAGE_MS);
            }
        }
        let kind = random.pick(&[OutageKind::Killed, OutageKind::Stopped]);
        plan.member = random.chance(MEMBER_PERMILLE).then_some(kind);
        let ms = random.between(50, 1500);
        let fault = random.pick(&[JoinFault::Kill, JoinFault::Stop { ms }, JoinFault::Cut { ms }]);
        let is_possible = has_link || !matches!(fault, JoinFault::Cut { .. });
        plan.join_fault = (is_possible && random.chance(JOIN_FAULT_PERMILLE)).then_some(fault);
        plan
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let phase = match self.phase {
            Phase::Idle => "while idle",
            Phase::Writes => "during writes",
            Phase::Digest => "at a digest",
            Phase::GoLive => "and again at the takeover",
        };
        write!(f, "{} {phase}", self.fault.name())?;
        if let Some(loss) = self.arbiter_loss {
            write!(f, ", {}", loss.name())?;
        }
        for background in &self.background_faults {
            write!(f, ", {}", background.name())?;
        }
        if self.strategy != Strategy::Lockstep {
            write!(f, ", by {}", self.strategy.name())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plans_are_reproducible_and_cover_all_faults() {
        let plans: Vec<_> = (0..300).map(|round| Plan::draw(7, round, true)).collect();
        assert_eq!(plans[17], Plan::draw(7, 17, true));
        assert_ne!(plans[17].fault.name(), "");
        for (fault, _) in FAULT_WEIGHTS {
            assert!(plans.iter().any(|plan| plan.fault == fault), "{fault:?}");
        }
        let background_faults = [
            "delay",
            "loss",
            "short cut",
            "short SIGSTOP of the p",
            "short SIGSTOP of the b",
            "hang of the p",
            "hang of the b",
            "slow disk",
            "stalled log of the p",
            "stalled log of the b",
            "slow link",
        ];
        for name in background_faults {
            assert!(
                plans.iter().flat_map(|plan| &plan.background_faults).any(|t| t.name().starts_with(name)),
                "{name}"
            );
        }
    }

    #[test]
    fn arbiter_outages_cover_all_sides_and_are_short_in_handover() {
        let plans: Vec<_> = (0..600).map(|round| Plan::draw(7, round, true)).collect();
        let losses = || plans.iter().filter_map(|plan| Some((plan, plan.arbiter_loss?)));
        for side in [None, Some(PRIMARY), Some(BACKUP)] {
            assert!(losses().any(|(_, loss)| loss.side == side), "{side:?}");
        }
        assert!(losses().any(|(plan, _)| plan.fault.causes_handover()));
        assert!(losses().all(|(plan, loss)| loss.ms <= 700 || !plan.fault.causes_handover()));
    }

    #[test]
    fn long_lived_plans_include_switchover_and_join_faults() {
        let plans: Vec<_> = (0..300).map(|round| Plan::draw_long_lived(7, round, true)).collect();
        assert_eq!(plans[17], Plan::draw_long_lived(7, 17, true));
        assert!(plans.iter().any(|plan| plan.fault == Fault::Switchover));
        for name in ["SIGKILL", "SIGSTOP", "link cut"] {
            let hit = |plan: &Plan| plan.join_fault.is_some_and(|fault| fault.name().starts_with(name));
            assert!(plans.iter().any(hit), "{name}");
        }
        let losses = plans.iter().filter(|plan| plan.fault.causes_handover()).filter_map(|plan| plan.arbiter_loss);
        assert!(losses.into_iter().all(|loss| loss.ms <= MAX_HANDOVER_OUTAGE_MS));
    }

    #[test]
    fn no_link_faults_on_loopback() {
        for round in 0..300 {
            let plan = Plan::draw_long_lived(3, round, false);
            assert!(!matches!(plan.join_fault, Some(JoinFault::Cut { .. })), "{plan:?}");
            assert!(!plan.fault.needs_link(), "{plan:?}");
            assert!(plan.background_faults.iter().all(|t| !t.name().contains("link")), "{plan:?}");
        }
    }
}
