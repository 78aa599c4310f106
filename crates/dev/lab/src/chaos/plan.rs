//! Derives the faults of one round from a seed. The seed determines the faults, but their exact timing depends on the
//! real processes.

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
    /// When the replicas are about to compare their next state digest.
    Digest,
    /// A second fault occurs during the failover: failure detection, primary election, log replay or takeover.
    Takeover,
}

/// The main fault of a round, after which only one replica may remain.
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

/// A temporary outage of the store that elects the primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct StoreOutage {
    /// Duration of the outage.
    pub ms: u64,
    /// The affected role, or `None` for all hosts.
    pub role: Option<usize>,
}

impl StoreOutage {
    /// Returns the name used on the scoreboard.
    pub fn name(self) -> &'static str {
        match self.role {
            None => "store outage for all hosts",
            Some(PRIMARY) => "store outage for the primary",
            Some(_) => "store outage for the backup",
        }
    }
}

/// A fault of a new backup during its initial sync (join). It must not affect the VM, which has no other backup at that
/// time.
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
    pub digest_interval_ms: u64,
    /// Duration of client traffic before the first fault.
    pub warm_up_ms: u64,
    /// Faults injected before the main one.
    pub background_faults: Vec<BackgroundFault>,
    /// Phase in which the main fault occurs.
    pub phase: Phase,
    /// The main fault.
    pub fault: Fault,
    /// Time from the main fault until a stopped process or cut link is restored.
    pub restore_after_ms: u64,
    /// With [`Phase::Takeover`] and a killed primary: the delay and duration, in milliseconds, of a SIGSTOP of
    /// the backup.
    pub second_fault: Option<(u64, u64)>,
    /// A store outage that starts just before the main fault.
    pub store_outage: Option<StoreOutage>,
    /// With etcd: failure of one member, from just before the main fault until the end of the round.
    pub etcd_member_outage: Option<OutageKind>,
    /// With three hosts: a fault of the new backup during its initial sync.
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
const BOOT_PERMILLE: u64 = 60;
/// Share of rounds with an arbiter outage.
const STORE_OUTAGE_PERMILLE: u64 = 150;
/// Share of a long-lived VM's rounds with a switchover.
const SWITCHOVER_PERMILLE: u64 = 80;
/// Share of rounds with a fault of the new backup during its initial sync.
const JOIN_FAULT_PERMILLE: u64 = 250;
/// Share of rounds in which an etcd member fails.
const ETCD_MEMBER_OUTAGE_PERMILLE: u64 = 400;
/// Maximum store outage during a handover. The primary abandons a handover that does not complete within two seconds.
const MAX_HANDOVER_OUTAGE_MS: u64 = 700;

impl Fault {
    /// Returns whether the fault requires network namespaces.
    pub fn needs_netns(self) -> bool {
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
            Self::CutService => "primary loses the client network",
            Self::Switchover => "requested switchover",
        }
    }
}

impl JoinFault {
    /// Returns the name used on the scoreboard.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "SIGKILL of the new backup",
            Self::Stop { .. } => "SIGSTOP of the new backup",
            Self::Cut { .. } => "link cut to the new backup",
        }
    }
}

impl BackgroundFault {
    /// Returns the name used on the scoreboard.
    pub fn name(self) -> &'static str {
        match self {
            Self::Delay { .. } => "delay on the link",
            Self::Loss { .. } => "loss on the link",
            Self::ShortCut { .. } => "brief link cut",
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

    fn generate(random: &mut Rng, has_netns: bool) -> Self {
        // Stay below the failure timeout of 300 ms, with a margin for a slow host.
        let ms = random.between(10, 180);
        // Stay below the disk timeout.
        let disk_ms = random.between(10, 1500);
        match random.below(if has_netns { 10 } else { 6 }) {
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
    pub fn generate(seed: u64, round: u64, has_netns: bool) -> Self {
        let mut random = Rng::new(seed, &format!("chaos round {round}"));
        let background_faults =
            (0..random.below(3)).map(|_| BackgroundFault::generate(&mut random, has_netns)).collect();
        let candidates = FAULT_WEIGHTS.iter().filter(|(fault, _)| has_netns || !fault.needs_netns());
        let mut roll = random.below(candidates.clone().map(|(_, weight)| weight).sum());
        let mut main_fault = Fault::KillPrimary;
        for (fault, weight) in candidates {
            if roll < *weight {
                main_fault = *fault;
                break;
            }
            roll -= weight;
        }
        let phase = random.pick(&[Phase::Idle, Phase::Writes, Phase::Writes, Phase::Digest, Phase::Takeover]);
        // To hit the takeover, restore the process or link at about the failure timeout of 300 ms.
        let at_takeover = random.between(240, 420);
        let after_takeover = random.between(500, 1300);
        let back_ms = if phase == Phase::Takeover { at_takeover } else { after_takeover };
        let max_outage_ms = if main_fault.causes_handover() { MAX_HANDOVER_OUTAGE_MS } else { 2000 };
        let arbiter_loss = random.chance(STORE_OUTAGE_PERMILLE).then(|| StoreOutage {
            ms: random.between(200, max_outage_ms),
            role: random.pick(&[None, Some(PRIMARY), Some(BACKUP)]),
        });
        let second = match (phase, main_fault) {
            (Phase::Takeover, Fault::KillPrimary) => Some((random.below(40), random.between(10, 150))),
            (Phase::Takeover, Fault::CrashPrimary) => Some((random.between(250, 340), random.between(10, 150))),
            _ => None,
        };
        Self {
            round,
            strategy: Strategy::generate(seed, round),
            harts: random.pick(&HARTS),
            boots: random.chance(BOOT_PERMILLE),
            digest_interval_ms: random.pick(&[1000, 200, 50]),
            warm_up_ms: random.between(200, 1500),
            background_faults,
            phase,
            fault: main_fault,
            restore_after_ms: back_ms,
            second_fault: second,
            store_outage: arbiter_loss,
            etcd_member_outage: None,
            join_fault: None,
        }
    }

    /// Derives a plan for a long-lived VM, which adds switchovers, etcd member failures and join faults.
    pub fn generate_long_lived(seed: u64, round: u64, has_netns: bool) -> Self {
        let mut random = Rng::new(seed, &format!("chaos round {round} of a life"));
        let mut plan = Self { boots: true, digest_interval_ms: 1000, ..Self::generate(seed, round, has_netns) };
        if random.chance(SWITCHOVER_PERMILLE) {
            (plan.fault, plan.second_fault) = (Fault::Switchover, None);
            if let Some(outage) = &mut plan.store_outage {
                outage.ms = outage.ms.min(MAX_HANDOVER_OUTAGE_MS);
            }
        }
        let kind = random.pick(&[OutageKind::Killed, OutageKind::Stopped]);
        plan.etcd_member_outage = random.chance(ETCD_MEMBER_OUTAGE_PERMILLE).then_some(kind);
        let ms = random.between(50, 1500);
        let fault = random.pick(&[JoinFault::Kill, JoinFault::Stop { ms }, JoinFault::Cut { ms }]);
        let is_possible = has_netns || !matches!(fault, JoinFault::Cut { .. });
        plan.join_fault = (is_possible && random.chance(JOIN_FAULT_PERMILLE)).then_some(fault);
        plan
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let phase = match self.phase {
            Phase::Idle => "while idle",
            Phase::Writes => "during writes",
            Phase::Digest => "at a state digest",
            Phase::Takeover => "with a second fault during the takeover",
        };
        write!(f, "{} {phase}", self.fault.name())?;
        if let Some(outage) = self.store_outage {
            write!(f, ", {}", outage.name())?;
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
        let plans: Vec<_> = (0..300).map(|round| Plan::generate(7, round, true)).collect();
        assert_eq!(plans[17], Plan::generate(7, 17, true));
        assert_ne!(plans[17].fault.name(), "");
        for (fault, _) in FAULT_WEIGHTS {
            assert!(plans.iter().any(|plan| plan.fault == fault), "{fault:?}");
        }
        let background_faults = [
            "delay",
            "loss",
            "brief link cut",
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
    fn store_outages_cover_all_roles_and_are_short_in_handover() {
        let plans: Vec<_> = (0..600).map(|round| Plan::generate(7, round, true)).collect();
        let outages = || plans.iter().filter_map(|plan| Some((plan, plan.store_outage?)));
        for side in [None, Some(PRIMARY), Some(BACKUP)] {
            assert!(outages().any(|(_, outage)| outage.role == side), "{side:?}");
        }
        assert!(outages().any(|(plan, _)| plan.fault.causes_handover()));
        assert!(outages().all(|(plan, outage)| outage.ms <= 700 || !plan.fault.causes_handover()));
    }

    #[test]
    fn long_lived_plans_include_switchover_and_join_faults() {
        let plans: Vec<_> = (0..300).map(|round| Plan::generate_long_lived(7, round, true)).collect();
        assert_eq!(plans[17], Plan::generate_long_lived(7, 17, true));
        assert!(plans.iter().any(|plan| plan.fault == Fault::Switchover));
        for name in ["SIGKILL", "SIGSTOP", "link cut"] {
            let has_join_fault = |plan: &Plan| plan.join_fault.is_some_and(|fault| fault.name().starts_with(name));
            assert!(plans.iter().any(has_join_fault), "{name}");
        }
        let outages = plans.iter().filter(|plan| plan.fault.causes_handover()).filter_map(|plan| plan.store_outage);
        assert!(outages.into_iter().all(|outage| outage.ms <= MAX_HANDOVER_OUTAGE_MS));
    }

    #[test]
    fn no_link_faults_on_loopback() {
        for round in 0..300 {
            let plan = Plan::generate_long_lived(3, round, false);
            assert!(!matches!(plan.join_fault, Some(JoinFault::Cut { .. })), "{plan:?}");
            assert!(!plan.fault.needs_netns(), "{plan:?}");
            assert!(plan.background_faults.iter().all(|t| !t.name().contains("link")), "{plan:?}");
        }
    }
}
