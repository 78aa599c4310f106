//! Derives a deployment and a fault schedule from a seed.
//!
//! Invariant: a plan is a function of its seed, and a run is a function of its plan. Faults can be removed
//! ([`crate::shrink`]) without changing the rest of the plan.

mod exchanges;
mod half_broken;
mod strategy;

pub use strategy::StrategyKind;
mod spares;
mod startup;
mod two_backups;

use crate::fault::{Direction, DiskFault, Fault, FaultKind, HostId, MAX_HOSTS, OperatorCommand, TimeBase};
use crate::machines::MachineKind;
use crate::random::Rng;
use pollux_protocol::Strategy;
use std::fmt;

pub(crate) const US: u64 = 1_000;
pub(crate) const MS: u64 = 1_000_000;

/// Time at which all temporary faults have ended, measured from when the VM first runs.
pub(crate) const FAULTS_END_NS: u64 = 1_800 * MS;
/// No fault starts in this final period before [`FAULTS_END_NS`].
const QUIET_TAIL_NS: u64 = 600 * MS;
/// Share of seeds with a rare fault.
const RARE_PERMILLE: u64 = 150;
/// Share of seeds with pauses just below the failure timeout, and the number of pauses.
const NEAR_TIMEOUT_PERMILLE: u64 = 150;
const NEAR_TIMEOUT_PAUSES: u64 = 6;
/// Share of seeds with back-to-back pauses, and the number of such pairs.
const DOUBLE_PAUSE_PERMILLE: u64 = 150;
const DOUBLE_PAUSES: u64 = 6;
/// Share of seeds with a handover.
const HANDOVERS_PERMILLE: u64 = 200;
/// Share of seeds with a throttled link and large log records, and the number of records.
const THROTTLED_PERMILLE: u64 = 100;
const LARGE_FRAMES: u64 = 4;
/// Bandwidth range of a throttled link.
const THROTTLED_BYTES_PER_S: (u64, u64) = (100_000, 1_000_000);
/// Share of shared-disk seeds in which the link is reset while the primary has queued disk requests.
const SHARED_RESET_PERMILLE: u64 = 250;
/// Share of seeds with a permanent fault.
const PERMANENT_PERMILLE: u64 = 60;
const BUSY_PERMILLE: u64 = 200;
/// Longer than any run.
const FOREVER_NS: u64 = 100_000 * MS;
/// Number of hosts without spares.
const PAIR_HOSTS: usize = 2;
/// Every nth seed uses the RISC-V emulator instead of the model machine.
pub const GUEST_SEED_INTERVAL: u64 = 8;
/// The share of the seeds whose machines have a pipeline.
const PIPELINE_PERMILLE: u64 = 400;
/// Every nth seed has spare hosts. The even ones among them have two backups.
pub const SPARE_SEED_INTERVAL: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pair {
    pub(crate) primary: HostId,
    pub(crate) backup: HostId,
}

impl Pair {
    /// Returns one of the two hosts at random.
    fn random_host(self, random: &mut Rng) -> HostId {
        if random.below(2) == 0 { self.primary } else { self.backup }
    }

    /// Returns the link direction from `host` to its peer.
    fn direction_from(self, host: HostId) -> Direction {
        let outbound = Direction { from: self.primary, to: self.backup };
        if host == self.primary { outbound } else { outbound.reverse() }
    }
}

/// A deployment and its fault schedule.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Seed of all random choices.
    pub seed: u64,
    /// The machine under test.
    pub machine: MachineKind,
    /// Whether it runs beside the loop, as a native workload does.
    pub has_pipeline: bool,
    /// The initial pair. All other hosts are spares.
    pub(crate) pair: Pair,
    /// Number of backups that the operator maintains, if there are spares.
    pub backups: usize,
    /// Replication strategy.
    pub strategy: Strategy,
    /// Whether all hosts share one disk image instead of having their own.
    pub shared_disk: bool,
    /// Protocol settings.
    pub failure_timeout_ns: u64,
    pub(crate) heartbeat_ns: u64,
    pub(crate) max_claim_retry_ns: u64,
    pub(crate) send_window_bytes: u64,
    pub(crate) join_log_budget_bytes: u64,
    pub(crate) digest_interval_ns: u64,
    /// Duration of 1000 machine steps on each host.
    pub(crate) ns_per_kstep: Vec<u64>,
    /// Clock drift of each host in parts per million. Positive is fast.
    pub(crate) drift_ppm: Vec<i64>,
    /// Minimum and maximum one-way link delay.
    pub(crate) link_delay_ns: (u64, u64),
    /// Minimum and maximum disk latency.
    pub(crate) disk_latency_ns: (u64, u64),
    pub(crate) clients: u64,
    pub(crate) keys: u64,
    /// Maximum client pause between two requests.
    pub(crate) think_time_ns: u64,
    /// Time after which the operator cancels a start.
    pub(crate) start_timeout_ns: u64,
    /// Time at which all temporary faults have ended, measured from when the VM first runs.
    pub(crate) faults_end_ns: u64,
    /// The schedule, in order of time.
    pub faults: Vec<Fault>,
}

impl Plan {
    /// Returns whether the schedule contains a clock jump.
    pub(crate) fn has_clock_jumps(&self) -> bool {
        self.faults.iter().any(|fault| matches!(fault.kind, FaultKind::ClockJump { .. }))
    }

    /// Derives the plan for `seed`. `machine` and `hosts` override the seed's choices.
    #[must_use]
    pub fn from_seed(seed: u64, machine: Option<MachineKind>, hosts: Option<usize>) -> Self {
        let wants_two_backups = seed.is_multiple_of(2);
        let spares = if seed.is_multiple_of(SPARE_SEED_INTERVAL) { 1 + usize::from(wants_two_backups) } else { 0 };
        let mut plan = Self::generate_pair(seed, machine);
        let hosts = hosts.unwrap_or(PAIR_HOSTS + spares).min(MAX_HOSTS);
        if hosts > PAIR_HOSTS {
            plan.add_spares(hosts);
        }
        plan.add_startup_faults();
        if wants_two_backups && hosts > PAIR_HOSTS + 1 {
            plan.add_second_backup();
        }
        plan.add_half_broken_host();
        if matches!(seed % 10, 7 | 8) {
            plan.add_exchanges();
        }
        plan.faults.sort_by_key(|fault| (fault.time_base, fault.at_ns));
        plan
    }

    /// Returns the plan with a different replication strategy.
    #[must_use]
    pub fn with_strategy(self, kind: StrategyKind) -> Self {
        Self { strategy: strategy::for_kind(kind, self.seed), ..self }
    }

    /// Generates a two-host deployment and the faults during its run.
    fn generate_pair(seed: u64, machine: Option<MachineKind>) -> Self {
        let mut random = Rng::new(seed, "plan");
        let default = if seed.is_multiple_of(GUEST_SEED_INTERVAL) { MachineKind::Guest } else { MachineKind::Model };
        let failure_timeout_ns = random.pick(&[60, 100, 200, 300]) * MS;
        let pair = Pair { primary: 0, backup: 1 };
        let hosts = 0..PAIR_HOSTS;
        let mut plan = Self {
            seed,
            machine: machine.unwrap_or(default),
            has_pipeline: Rng::new(seed, "has pipeline").chance(PIPELINE_PERMILLE),
            pair,
            backups: 1,
            strategy: strategy::for_seed(seed),
            shared_disk: random.chance(250),
            failure_timeout_ns,
            heartbeat_ns: failure_timeout_ns / 6,
            max_claim_retry_ns: random.pick(&[100, 200, 400]) * MS,
            send_window_bytes: random.pick(&[8 << 10, 256 << 10, 64 << 20]),
            join_log_budget_bytes: Rng::new(seed, "join log").pick(&[1 << 10, 16 << 10, 512 << 20]),
            digest_interval_ns: random.pick(&[20, 60, 150]) * MS,
            ns_per_kstep: hosts.clone().map(|_| random_speed(&mut random)).collect(),
            drift_ppm: hosts.map(|_| random_drift(&mut random)).collect(),
            link_delay_ns: random.pick(&[(20 * US, 60 * US), (100 * US, 2 * MS), (5 * MS, 12 * MS)]),
            disk_latency_ns: random.pick(&[(50 * US, 200 * US), (500 * US, 8 * MS)]),
            clients: random.between(2, 4),
            keys: random.between(1, 4),
            think_time_ns: random.pick(&[5, 20, 60]) * MS,
            start_timeout_ns: 0,
            faults_end_ns: FAULTS_END_NS,
            faults: Vec::new(),
        };
        for _ in 0..random.between(1, 6) {
            plan.add_random_fault(&mut random);
        }
        plan.add_scenarios();
        plan
    }

    /// Adds the targeted scenarios that only some seeds have.
    fn add_scenarios(&mut self) {
        let seed = self.seed;
        let mut rare = Rng::new(seed, "rare faults");
        if rare.chance(RARE_PERMILLE) {
            self.add_rare_fault(&mut rare);
        }
        let mut near_timeout = Rng::new(seed, "close calls");
        if near_timeout.chance(NEAR_TIMEOUT_PERMILLE) {
            self.add_near_timeout_pauses(&mut near_timeout);
        }
        let mut double_pauses = Rng::new(seed, "naps");
        if double_pauses.chance(DOUBLE_PAUSE_PERMILLE) {
            self.add_double_pauses(&mut double_pauses);
        }
        let mut handovers = Rng::new(seed, "handovers");
        if handovers.chance(HANDOVERS_PERMILLE) {
            self.add_handover(&mut handovers);
        }
        let mut throttled = Rng::new(seed, "thin links");
        if throttled.chance(THROTTLED_PERMILLE) {
            self.add_throttled_link(&mut throttled);
        }
        let mut reset = Rng::new(seed, "broken links");
        if self.shared_disk && reset.chance(SHARED_RESET_PERMILLE) {
            self.add_shared_disk_reset(&mut reset);
        }
        let mut permanent = Rng::new(seed, "lasting faults");
        if permanent.chance(PERMANENT_PERMILLE) {
            self.add_permanent_fault(&mut permanent);
        }
        let mut busy = Rng::new(seed, "busy loops");
        // A busy replica could claim later than its isolated peer, which no client would then reach (rule 21).
        let is_partitioned =
            self.faults.iter().any(|fault| matches!(fault.kind, FaultKind::Partition { for_ns: FOREVER_NS }));
        if busy.chance(BUSY_PERMILLE) && !is_partitioned {
            self.add_busy_loop(&mut busy);
        }
    }

    /// Delays one replication loop for longer than the failure timeout, but not for the stall timeout.
    fn add_busy_loop(&mut self, random: &mut Rng) {
        let host = self.pair.random_host(random);
        let at_ns = self.random_fault_time(random);
        let for_ns = random.between(self.failure_timeout_ns, self.failure_timeout_ns * 3);
        self.add(at_ns, FaultKind::Busy { host, for_ns: for_ns.min(self.faults_end_ns - at_ns) });
    }

    /// Returns the number of hosts.
    pub(crate) fn hosts(&self) -> usize {
        self.ns_per_kstep.len()
    }

    /// Returns whether there are spare hosts, in which case the operator adds new backups and restarts the VM.
    pub(crate) fn has_spares(&self) -> bool {
        self.hosts() > PAIR_HOSTS
    }

    /// Returns a random start time for a fault.
    fn random_fault_time(&self, random: &mut Rng) -> u64 {
        random.between(2 * MS, self.faults_end_ns - QUIET_TAIL_NS)
    }

    /// Adds a fault that matters only at a specific moment or in combination with another.
    fn add_rare_fault(&mut self, random: &mut Rng) {
        let Pair { primary, backup } = self.pair;
        let at_ns = self.random_fault_time(random);
        match random.below(4) {
            // A host can have only one mid-iteration fault.
            0 => {
                let host = self.pair.random_host(random);
                let is_crash_of_host =
                    |fault: &Fault| matches!(fault.kind, FaultKind::Crash { host: target, .. } if target == host);
                self.faults.retain(|fault| !is_crash_of_host(fault));
                let for_ns = random.between(self.failure_timeout_ns * 3 / 4, self.failure_timeout_ns * 2);
                self.add(at_ns, FaultKind::Stall { host, clock_reads: random.below(12), for_ns });
            }
            1 => self.add(at_ns, FaultKind::LoseRecords { direction: self.pair.direction_from(primary) }),
            // The primary's first message is delayed, so the backup cannot know that the VM has run.
            2 => {
                let for_ns = random.between(self.failure_timeout_ns, self.failure_timeout_ns * 3);
                self.add(0, FaultKind::Cut { direction: self.pair.direction_from(primary), for_ns });
            }
            // A backup with a slow disk has a long replay after it wins the election, and a stop command arrives during
            // that replay.
            _ => {
                let fault = DiskFault::Slow(random.between(10 * MS, 60 * MS));
                let for_ns = (2 * self.failure_timeout_ns).min(self.faults_end_ns - at_ns);
                self.add(at_ns, FaultKind::Disk { host: backup, for_ns, fault });
                let effects = random.below(12);
                let power_loss = random.chance(500);
                let crash = FaultKind::Crash { host: primary, effects, power_loss, restart_ns: None };
                self.add(at_ns + random.between(20 * MS, 100 * MS), crash);
                let after_ns = random.log_between(US, 10 * MS);
                self.add(at_ns, FaultKind::StopWinner { host: backup, after_ns });
            }
        }
    }

    /// Pauses the primary several times for slightly less than the failure timeout. Depending on the last
    /// heartbeat, the backup may or may not time out.
    fn add_near_timeout_pauses(&mut self, random: &mut Rng) {
        for _ in 0..NEAR_TIMEOUT_PAUSES {
            let at_ns = self.random_fault_time(random);
            let for_ns = self.failure_timeout_ns - random.log_between(US, self.heartbeat_ns);
            self.add(at_ns, FaultKind::Pause { host: self.pair.primary, for_ns });
        }
    }

    /// Pauses the primary and then stalls it during its next iteration. Each delay is below the failure
    /// timeout, but their sum exceeds it.
    fn add_double_pauses(&mut self, random: &mut Rng) {
        for _ in 0..DOUBLE_PAUSES {
            let at_ns = self.random_fault_time(random);
            let first_ns = random.between(self.failure_timeout_ns / 8, self.failure_timeout_ns * 7 / 8);
            let second_ns = self.failure_timeout_ns - random.log_between(US, first_ns);
            let host = self.pair.primary;
            self.add(at_ns, FaultKind::Pause { host, for_ns: first_ns });
            let clock_reads = random.below(4);
            self.add(at_ns, FaultKind::Stall { host, clock_reads, for_ns: second_ns });
        }
    }

    /// Throttles the link so that some records take longer than the failure timeout. This must not trigger a
    /// failover.
    pub(crate) fn add_throttled_link(&mut self, random: &mut Rng) {
        let bytes_per_s = random.between(THROTTLED_BYTES_PER_S.0, THROTTLED_BYTES_PER_S.1);
        self.send_window_bytes = 64 << 20;
        let outbound = self.pair.direction_from(self.pair.primary);
        for direction in [outbound, outbound.reverse()] {
            self.add(0, FaultKind::ThrottleLink { direction, for_ns: self.faults_end_ns, bytes_per_s });
        }
        for _ in 0..LARGE_FRAMES {
            // Stay below the stall timeout of four failure timeouts.
            let transfer_ns = random.between(self.failure_timeout_ns / 2, self.failure_timeout_ns * 2);
            let bytes = bytes_per_s * (transfer_ns / MS) / 1000;
            self.add(self.random_fault_time(random), FaultKind::LargeFrame { bytes });
        }
    }

    /// Resets the link at the backup. The primary notices late and still has requests queued for the slow
    /// shared disk.
    fn add_shared_disk_reset(&mut self, random: &mut Rng) {
        let Pair { primary, backup } = self.pair;
        let at_ns = self.random_fault_time(random);
        let fault = DiskFault::Slow(random.between(5 * MS, self.failure_timeout_ns / 3));
        self.add(at_ns, FaultKind::Disk { host: primary, for_ns: 2 * self.failure_timeout_ns, fault });
        let other_after_ns = random.between(self.failure_timeout_ns / 2, self.failure_timeout_ns * 2);
        let reset_ns = at_ns + random.between(5 * MS, self.failure_timeout_ns);
        self.add(reset_ns, FaultKind::ConnectionReset { host: backup, other_after_ns });
    }

    /// Replaces the schedule with a permanent fault that the deployment must survive.
    fn add_permanent_fault(&mut self, random: &mut Rng) {
        let at_ns = random.between(20 * MS, 400 * MS);
        self.faults.clear();
        let Pair { primary, backup } = self.pair;
        match random.below(3) {
            // The backup stays alive but blocks on its disk.
            0 => {
                self.shared_disk = false;
                self.send_window_bytes = 8 << 10;
                let fault = DiskFault::Hangs;
                self.add(at_ns, FaultKind::Disk { host: backup, for_ns: FOREVER_NS, fault });
            }
            // The host can reach only the store.
            1 => {
                let host = self.pair.random_host(random);
                self.add(at_ns, FaultKind::ClientNetworkCut { host, for_ns: FOREVER_NS });
                let cut_ns = at_ns + random.between(10 * MS, self.failure_timeout_ns);
                self.add(cut_ns, FaultKind::Partition { for_ns: FOREVER_NS });
            }
            // The primary loses only the client network.
            _ => self.add(at_ns, FaultKind::ClientNetworkCut { host: primary, for_ns: FOREVER_NS }),
        }
    }

    /// Adds a handover, often with a host or link fault at about the same time.
    fn add_handover(&mut self, random: &mut Rng) {
        let at_ns = self.random_fault_time(random);
        self.faults.retain(|fault| fault.at_ns > at_ns || random.chance(300));
        self.add(at_ns, FaultKind::Operator { host: self.pair.primary, command: OperatorCommand::HandOver });
        let near_ns = at_ns.saturating_sub(40 * MS) + random.log_between(100 * US, 80 * MS);
        let for_ns =
            random.between(self.failure_timeout_ns / 2, self.failure_timeout_ns * 3).min(self.faults_end_ns - near_ns);
        let host = self.pair.random_host(random);
        let effects = random.below(12);
        let power_loss = random.chance(700);
        match random.below(10) {
            0..3 => self.add(near_ns, FaultKind::Crash { host, effects, power_loss, restart_ns: None }),
            3 => self.add(near_ns, FaultKind::Cut { direction: self.pair.direction_from(host), for_ns }),
            4 => self.add(near_ns, FaultKind::ArbiterCut { host, for_ns, silent: random.chance(500) }),
            5 => self.add(near_ns, FaultKind::Pause { host, for_ns }),
            _ => {}
        }
    }

    /// Adds one random fault of a host, a link or a shared component.
    fn add_random_fault(&mut self, random: &mut Rng) {
        let pair = self.pair;
        let failure_timeout_ns = self.failure_timeout_ns;
        let at_ns = self.random_fault_time(random);
        let host = pair.random_host(random);
        let direction = pair.direction_from(host);
        // Cover durations both below and above the failure timeout.
        let for_ns = if random.chance(400) {
            random.log_between(MS, failure_timeout_ns)
        } else {
            random.between(failure_timeout_ns * 3 / 4, failure_timeout_ns * 3)
        };
        let for_ns = for_ns.min(self.faults_end_ns - at_ns);
        let kind = match random.below(100) {
            0..20 => FaultKind::Crash {
                host: if random.chance(750) { pair.primary } else { host },
                effects: random.below(12),
                power_loss: random.chance(500),
                restart_ns: random.chance(200).then(|| random.between(MS, 400 * MS)),
            },
            20..32 => FaultKind::Pause { host, for_ns },
            32..38 => FaultKind::SlowHost { host, for_ns, factor: random.pick(&[2, 5, 20]) },
            38..46 => FaultKind::Cut { direction, for_ns },
            46..53 => FaultKind::Partition { for_ns },
            53..58 => {
                FaultKind::SlowLink { direction, for_ns, extra_ns: random.log_between(MS, failure_timeout_ns / 2) }
            }
            58..61 => FaultKind::Corrupt { direction },
            61..64 => FaultKind::ConnectionReset { host, other_after_ns: random.log_between(US, 400 * MS) },
            64..67 => FaultKind::LoseHeartbeats { direction, for_ns },
            67..69 => FaultKind::Duplicate { direction, for_ns },
            69..73 => FaultKind::ClientNetworkCut { host, for_ns },
            73..77 => FaultKind::ClientNetworkLossy { for_ns, permille: random.pick(&[50, 200, 500]) },
            77..82 => FaultKind::ArbiterCut { host, for_ns, silent: random.chance(500) },
            82..86 => FaultKind::ArbiterDown { for_ns },
            86..93 => FaultKind::Disk { host, for_ns, fault: random_disk_fault(random) },
            93..98 => FaultKind::ClockJump { host, jump_ns: random.log_between(MS, 2_000 * MS) },
            _ => FaultKind::Operator {
                host,
                command: random.pick(&[OperatorCommand::Stop, OperatorCommand::PowerButton]),
            },
        };
        self.add(at_ns, kind);
    }

    fn add(&mut self, at_ns: u64, kind: FaultKind) {
        self.faults.push(Fault { time_base: TimeBase::Run, at_ns, kind });
    }

    /// Returns the plan with only the faults at the given zero-based indices. Ignores indices that are out of
    /// range.
    #[must_use]
    pub fn with_only_faults(&self, faults: &[usize]) -> Self {
        let kept = self.faults.iter().enumerate().filter(|(number, _)| faults.contains(number));
        Self { faults: kept.map(|(_, fault)| fault.clone()).collect(), ..self.clone() }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let machine = match self.machine {
            MachineKind::Model => "model machine",
            MachineKind::Guest => "RISC-V emulator",
        };
        let pipeline = if self.has_pipeline { " with a pipeline" } else { "" };
        let disk = if self.shared_disk { "shared disk" } else { "replicated disk" };
        writeln!(
            f,
            "seed {}: {} hosts, {} backups, {machine}{pipeline}, {disk}, {} clients, {} blocks, failure timeout {} ms, send \
             window {} KiB, digest every {} ms",
            self.seed,
            self.hosts(),
            self.backups,
            self.clients,
            self.keys,
            self.failure_timeout_ns / MS,
            self.send_window_bytes >> 10,
            self.digest_interval_ns / MS
        )?;
        for (number, fault) in self.faults.iter().enumerate() {
            writeln!(f, "  fault {number} {fault}")?;
        }
        Ok(())
    }
}

/// Returns a random duration for 1000 machine steps.
fn random_speed(random: &mut Rng) -> u64 {
    random.pick(&[5_000, 10_000, 20_000])
}

/// Returns a random clock drift in parts per million.
fn random_drift(random: &mut Rng) -> i64 {
    random.between(0, 400) as i64 - 200
}

fn random_disk_fault(random: &mut Rng) -> DiskFault {
    match random.below(5) {
        0 | 1 => DiskFault::Slow(random.log_between(MS, 60 * MS)),
        2 => DiskFault::Fails,
        3 => DiskFault::Full,
        _ => DiskFault::Torn,
    }
}
