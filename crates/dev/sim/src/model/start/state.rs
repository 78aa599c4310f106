//! State of the startup model: processes, messages in flight and the arbiter (the store's primary-election interface).
//!
//! A process submits a *claim* to the arbiter to become the primary (the *holder*) for a *generation* (failover
//! number). When the VM stops, the holder *retires* the generation by writing a tombstone after it.

use pollux_arbiter::{Claim, MemoryArbiter, Secret, first_generation};
use pollux_protocol::pairing::{
    BackupPairing, BackupRequirements, HandshakeMessage, PairingFailure, PeerIdentity, PrimaryPairing, WorkloadOffer,
};
use pollux_protocol::{Backup, HaltReason, HostTime, Message, Primary, ProtocolConfig};
use pollux_types::{Digest, Generation};
use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};
use std::time::Duration;

/// Name of the VM.
pub(super) const VM_NAME: &str = "castor";
/// ID of the VM's arbiter.
pub(super) const ARBITER_ID: [u8; 16] = [1; 16];
/// Process index of the intruder, which connects to the first backup and has no arbiter access.
pub(super) const INTRUDER: usize = 9;
/// Snapshot size. Each byte is sent as one chunk.
pub(super) const SNAPSHOT_BYTES: u64 = 2;

/// Remaining budget for each kind of event.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Bounds {
    /// Processes that crash.
    pub crashes: u8,
    /// Link failures that drop messages in flight.
    pub cuts: u8,
    /// Stop requests during startup.
    pub stops: u8,
    /// Failed host operations.
    pub host_failures: u8,
    /// Arbiter requests that fail or whose response is lost.
    pub arbiter_failures: u8,
    /// Timeouts and heartbeats.
    pub ticks: u8,
    /// Backup machines that are restored with a flipped bit.
    pub bit_flips: u8,
    /// Messages from an intruder.
    pub intruder_messages: u8,
    /// VMs that power off.
    pub power_offs: u8,
    /// Primaries that are started again.
    pub starts: u8,
}

/// An item in flight between two processes.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum InFlight {
    /// A message sent before pairing completes.
    Handshake(HandshakeMessage),
    /// A message sent after pairing.
    Message(Message),
    /// End of the stream.
    Close,
}

/// A backup's handshake with one client.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Session {
    /// The production state machine.
    pub pairing: BackupPairing,
    /// The client's first message.
    pub identity: Option<PeerIdentity>,
    /// Secret of the claim that was looked up, or a random one.
    pub secret: u8,
    /// The client is waiting to be accepted as this backup's only primary.
    pub awaits_admission: bool,
    /// The client has been accepted as this backup's only primary.
    pub admitted: bool,
    /// All devices are attached.
    pub attached: bool,
    /// Whether the backup's machine equals the primary's.
    pub machine_matches: bool,
}

/// Reason that a process has exited.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum ExitReason {
    /// The process crashed.
    Crashed,
    /// The start failed.
    StartFailed(PairingFailure),
    /// The protocol halted the process.
    Halted(HaltReason),
    /// The VM shut down in this process.
    VmExited,
    /// The VM already has a holder, so the process did not start it.
    AlreadyRunning,
}

/// Current activity of a process.
#[expect(clippy::large_enum_variant, reason = "states are short-lived and contain few processes")]
#[derive(Clone, Hash, Debug)]
pub enum ProcessState {
    /// Starts the VM.
    Starting(PrimaryPairing),
    /// Waits for a primary. Sessions are keyed by client.
    Listening(BTreeMap<usize, Session>),
    /// Runs the VM.
    Running(Primary),
    /// Backs up the given process.
    BackingUp(Backup, usize),
    /// Reports to the arbiter that the VM exited in the given generation.
    Retiring(Generation),
    /// Has exited.
    Exited(ExitReason),
}

/// A process.
#[derive(Clone, Hash, Debug)]
pub struct Process {
    /// Whether the process was started as a backup.
    pub is_backup: bool,
    /// Start count, from 1.
    pub incarnation: u8,
    /// Local clock.
    pub now: HostTime,
    /// Index of the configured backup.
    pub backup: Option<usize>,
    /// The previous holder, to which the first claim refers.
    pub predecessor: Option<String>,
    /// Holder of the generation that the process starts or backs up.
    pub holder: String,
    /// Generation that the replica is claiming.
    pub pending_claim: Option<Generation>,
    /// The process could not report its exit to the arbiter.
    pub retire_failed: bool,
    /// Current activity.
    pub state: ProcessState,
}

/// A property violation.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Failure {
    /// A process runs in a generation that it has not won.
    RunsWithoutWin(usize),
    /// A process runs unprotected although a newer generation exists.
    SplitBrain(usize),
    /// A tombstone retired a generation in which the VM still runs.
    RetiredForeignGeneration(Generation),
    /// A primary started the handshake for a generation that it has not won.
    HandshakeBeforeWin(usize),
    /// An unauthenticated peer received this message.
    LeakedToIntruder(String),
    /// The VM runs with a backup whose machine differs.
    MachineMismatch,
    /// A backup reported ready before all devices were attached.
    ReadyTooEarly,
    /// A backup claims a VM that never ran.
    ClaimedUnstartedVm(usize),
    /// A process waits for its peer without a deadline.
    WaitsWithoutDeadline(usize),
    /// A start never completes.
    Stuck(usize),
    /// The store still names an exited process as the primary, so the VM cannot be started again.
    NotRestartable(String),
    /// An assertion failed.
    Panicked(String),
}

/// Global state of the model.
#[expect(clippy::derived_hash_with_manual_eq, reason = "the checker treats states with equal hashes as equal")]
#[derive(Clone, Hash, Debug)]
pub struct StartupState {
    /// All processes, primaries first.
    pub processes: Vec<Process>,
    /// Messages in flight, keyed by sender and receiver. A missing key means no link.
    pub pipes: BTreeMap<(usize, usize), VecDeque<InFlight>>,
    /// The arbiter.
    pub arbiter: MemoryArbiter,
    /// The first backup uses a different arbiter with the same claims.
    pub foreign_arbiter: bool,
    /// Generations in which the VM ran.
    pub ran_generations: BTreeSet<Generation>,
    /// Generations in which the VM exited.
    pub ended_generations: BTreeSet<Generation>,
    /// Primaries whose backup sent `Ready` with a different machine.
    pub mismatched_primaries: BTreeSet<usize>,
    /// A backup has disconnected an intruder.
    pub intruder_disconnected: bool,
    /// Remaining event budget.
    pub budget: Bounds,
    /// The violation found, if any.
    pub failure: Option<Failure>,
}

impl PartialEq for StartupState {
    fn eq(&self, other: &Self) -> bool {
        let [own_hash, other_hash] = [self, other].map(|state| {
            let mut hasher = DefaultHasher::new();
            state.hash(&mut hasher);
            hasher.finish()
        });
        own_hash == other_hash
    }
}

impl StartupState {
    /// Creates the initial state. `primaries` start concurrently, each with the zero-based index of its
    /// backup.
    #[must_use]
    pub fn new(primaries: &[Option<usize>], backups: usize, budget: Bounds, foreign_arbiter: bool) -> Self {
        let new_process = |is_backup, backup, state| Process {
            is_backup,
            incarnation: 1,
            now: HostTime(0),
            backup,
            predecessor: None,
            holder: String::new(),
            pending_claim: None,
            retire_failed: false,
            state,
        };
        let mut processes: Vec<_> = primaries
            .iter()
            .map(|backup| {
                let backup = backup.map(|backup| primaries.len() + backup);
                new_process(false, backup, ProcessState::Exited(ExitReason::AlreadyRunning))
            })
            .collect();
        processes.extend((0..backups).map(|_| new_process(true, None, ProcessState::Listening(BTreeMap::new()))));
        let mut state = Self {
            processes,
            pipes: BTreeMap::new(),
            arbiter: MemoryArbiter::default(),
            foreign_arbiter,
            ran_generations: BTreeSet::new(),
            ended_generations: BTreeSet::new(),
            mismatched_primaries: BTreeSet::new(),
            intruder_disconnected: false,
            budget,
            failure: None,
        };
        for process in 0..primaries.len() {
            state.spawn_primary(process);
        }
        state
    }

    /// Starts the VM in a process, unless the arbiter shows that the VM already has a primary.
    pub fn spawn_primary(&mut self, process: usize) {
        self.mismatched_primaries.remove(&process);
        let newest = self.arbiter.latest_claim(VM_NAME);
        let predecessor = newest.map(|claim| claim.holder.clone());
        let Ok(generation) = first_generation(newest) else {
            self.processes[process].state = ProcessState::Exited(ExitReason::AlreadyRunning);
            return;
        };
        let holder = self.holder_name(process);
        let vm: String = VM_NAME.into();
        let nonce = [0; 32];
        let identity = PeerIdentity { vm: vm.clone(), generation, arbiter: ARBITER_ID, holder: holder.clone(), nonce };
        let disks = Vec::new();
        let snapshot_bytes = SNAPSHOT_BYTES;
        let offer = WorkloadOffer {
            vm,
            generation,
            ram_bytes: 1,
            disks,
            heartbeat_ns: 1,
            failure_ns: 2,
            snapshot_bytes,
            running: false,
        };
        let process_state = &mut self.processes[process];
        let offer = process_state.backup.map(|_| offer);
        process_state.predecessor = predecessor;
        process_state.holder = holder;
        process_state.state = ProcessState::Starting(PrimaryPairing::new(identity, offer, process_state.now));
    }

    /// Returns the holder name of a process.
    #[must_use]
    pub fn holder_name(&self, process: usize) -> String {
        format!("p{process}-{}", self.processes[process].incarnation)
    }

    /// Returns the secret in the claims of a process.
    #[must_use]
    pub fn secret(&self, process: usize) -> u8 {
        process as u8 * 16 + self.processes[process].incarnation
    }

    /// Builds a claim. `predecessor` is the previous holder as known to the process.
    #[must_use]
    pub fn make_claim(&self, process: usize, generation: Generation, predecessor: Option<String>) -> Claim {
        let secret = Secret([self.secret(process); 32]);
        Claim { vm: VM_NAME.into(), generation, holder: self.holder_name(process), predecessor, secret }
    }

    /// Returns the state of each process.
    pub fn process_states(&self) -> impl Iterator<Item = &ProcessState> {
        self.processes.iter().map(|process| &process.state)
    }

    /// Returns whether the VM may be started.
    #[must_use]
    pub fn may_start(&self) -> bool {
        first_generation(self.arbiter.latest_claim(VM_NAME)).is_ok()
    }

    /// Returns whether any start has failed.
    #[must_use]
    pub fn has_failed_start(&self) -> bool {
        self.process_states().any(|state| matches!(state, ProcessState::Exited(ExitReason::StartFailed(_))))
    }

    /// Creates a session for a new client.
    #[must_use]
    pub fn new_session(now: HostTime) -> Session {
        let pairing = BackupPairing::new(BackupRequirements::default(), now);
        Session {
            pairing,
            identity: None,
            secret: 0,
            awaits_admission: false,
            admitted: false,
            attached: false,
            machine_matches: true,
        }
    }

    /// Returns the settings of a running pair. One time unit is one heartbeat, and only link loss triggers
    /// failover.
    #[must_use]
    pub fn protocol_config() -> ProtocolConfig {
        ProtocolConfig {
            heartbeat_interval: Duration::from_nanos(1),
            failure_timeout: Duration::from_nanos(u64::MAX / 8),
            claim_retry: Duration::from_nanos(1),
            max_claim_retry: Duration::from_nanos(1),
            stall_timeout: Duration::from_nanos(u64::MAX / 4),
            progress_interval: Duration::from_nanos(u64::MAX),
            ..ProtocolConfig::default()
        }
    }

    /// Returns the digest of the VM's machine, or a different one if `matches` is false.
    #[must_use]
    pub fn digest(matches: bool) -> Digest {
        Digest { ram: 7 + u64::from(!matches), ..Digest::default() }
    }
}
