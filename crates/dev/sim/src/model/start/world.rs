//! State of the startup model: processes, messages in flight and the arbiter.

use pollux_arbiter::{Claim, MemoryArbiter, Secret, first_generation};
use pollux_protocol::pairing::{
    BackupPairing, BackupRequirements, HandshakeMessage, PairingFailure, PeerIdentity, PrimaryPairing, WorkloadOffer,
};
use pollux_protocol::{Backup, HaltReason, HostTime, Message, Primary, ProtocolConfig};
use pollux_types::{Digest, Generation};
use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};

/// Name of the VM.
pub(super) const VM: &str = "castor";
/// ID of the VM's arbiter.
pub(super) const ARBITER: [u8; 16] = [1; 16];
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
    pub faults: u8,
    /// Arbiter requests that fail or whose verdict is lost.
    pub unreachable: u8,
    /// Timeouts and heartbeats.
    pub ticks: u8,
    /// Machines built with a flipped bit.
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
pub enum Sent {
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
    pub start: BackupPairing,
    /// The client's first message.
    pub handshake: Option<PeerIdentity>,
    /// Secret of the claim that was looked up, or a random one.
    pub secret: u8,
    /// The client is waiting for the backup slot.
    pub awaits_admission: bool,
    /// The client has the backup slot.
    pub admitted: bool,
    /// All devices are attached.
    pub attached: bool,
    /// Whether the backup's machine equals the primary's.
    pub equal: bool,
}

/// Reason that a process has exited.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum ExitReason {
    /// The process crashed.
    Crashed,
    /// The start failed.
    GaveUp(PairingFailure),
    /// The protocol halted it.
    Halted(HaltReason),
    /// The VM shut down in this process.
    Ended,
    /// The VM already has a holder, so the process did not start it.
    Held,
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
    ExitReason(ExitReason),
}

/// A process.
#[derive(Clone, Hash, Debug)]
pub struct Proc {
    /// Whether the process was started as a backup.
    pub is_backup: bool,
    /// Start count, from 1.
    pub boot: u8,
    /// Local clock.
    pub now: HostTime,
    /// Index of the configured backup.
    pub backup: Option<usize>,
    /// The previous holder, to which the first claim refers.
    pub after: Option<String>,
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
    /// An end marker retired a generation in which the VM still runs.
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
    /// An exited process still holds the VM.
    NotFree(String),
    /// An assertion failed.
    Panicked(String),
}

/// Global state of the model.
#[expect(clippy::derived_hash_with_manual_eq, reason = "the checker treats states with equal hashes as equal")]
#[derive(Clone, Hash, Debug)]
pub struct World {
    /// All processes, primaries first.
    pub procs: Vec<Proc>,
    /// Messages in flight, keyed by sender and receiver. A missing key means no link.
    pub pipes: BTreeMap<(usize, usize), VecDeque<Sent>>,
    /// The arbiter.
    pub ledger: MemoryArbiter,
    /// The first backup uses a different arbiter with the same claims.
    pub foreign_arbiter: bool,
    /// Generations in which the VM ran.
    pub ran: BTreeSet<Generation>,
    /// Generations in which it ended.
    pub ended: BTreeSet<Generation>,
    /// Primaries whose backup sent `Ready` with a different machine.
    pub mismatched: BTreeSet<usize>,
    /// A backup has disconnected an intruder.
    pub intruder_disconnected: bool,
    /// Remaining event budget.
    pub budget: Bounds,
    /// The violation found, if any.
    pub failure: Option<Failure>,
}

impl PartialEq for World {
    fn eq(&self, other: &Self) -> bool {
        let [one, another] = [self, other].map(|world| {
            let mut hasher = DefaultHasher::new();
            world.hash(&mut hasher);
            hasher.finish()
        });
        one == another
    }
}

impl World {
    /// Creates the initial state. `primaries` start concurrently, each with the zero-based index of its
    /// backup.
    #[must_use]
    pub fn new(primaries: &[Option<usize>], backups: usize, budget: Bounds, foreign_arbiter: bool) -> Self {
        let proc = |is_backup, backup, state| Proc {
            is_backup,
            boot: 1,
            now: HostTime(0),
            backup,
            after: None,
            holder: String::new(),
            pending_claim: None,
            retire_failed: false,
            state,
        };
        let mut procs: Vec<_> = primaries
            .iter()
            .map(|backup| {
                let backup = backup.map(|backup| primaries.len() + backup);
                proc(false, backup, ProcessState::ExitReason(ExitReason::Held))
            })
            .collect();
        procs.extend((0..backups).map(|_| proc(true, None, ProcessState::Listening(BTreeMap::new()))));
        let mut world = Self {
            procs,
            pipes: BTreeMap::new(),
            ledger: MemoryArbiter::default(),
            foreign_arbiter,
            ran: BTreeSet::new(),
            ended: BTreeSet::new(),
            mismatched: BTreeSet::new(),
            intruder_disconnected: false,
            budget,
            failure: None,
        };
        for process in 0..primaries.len() {
            world.start(process);
        }
        world
    }

    /// Starts the VM in a process, unless the ledger shows a holder.
    pub fn start(&mut self, process: usize) {
        self.mismatched.remove(&process);
        let newest = self.ledger.latest_claim(VM);
        let after = newest.map(|claim| claim.holder.clone());
        let Ok(generation) = first_generation(newest) else {
            self.procs[process].state = ProcessState::ExitReason(ExitReason::Held);
            return;
        };
        let holder = self.name(process);
        let vm: String = VM.into();
        let nonce = [0; 32];
        let handshake = PeerIdentity { vm: vm.clone(), generation, arbiter: ARBITER, holder: holder.clone(), nonce };
        let (disks, snapshot_bytes) = (Vec::new(), SNAPSHOT_BYTES);
        let terms = WorkloadOffer {
            vm,
            generation,
            ram_bytes: 1,
            disks,
            heartbeat_ns: 1,
            failure_ns: 2,
            snapshot_bytes,
            running: false,
        };
        let at = &mut self.procs[process];
        let terms = at.backup.map(|_| terms);
        (at.after, at.holder) = (after, holder);
        at.state = ProcessState::Starting(PrimaryPairing::new(handshake, terms, at.now));
    }

    /// Returns the holder name of a process.
    #[must_use]
    pub fn name(&self, process: usize) -> String {
        format!("p{process}-{}", self.procs[process].boot)
    }

    /// Returns the secret in the claims of a process.
    #[must_use]
    pub fn secret(&self, process: usize) -> u8 {
        process as u8 * 16 + self.procs[process].boot
    }

    /// Builds a claim. `after` is the previous holder as known to the process.
    #[must_use]
    pub fn claim(&self, process: usize, generation: Generation, after: Option<String>) -> Claim {
        let secret = Secret([self.secret(process); 32]);
        Claim { vm: VM.into(), generation, holder: self.name(process), predecessor: after, secret }
    }

    /// Returns the state of each process.
    pub fn states(&self) -> impl Iterator<Item = &ProcessState> {
        self.procs.iter().map(|at| &at.state)
    }

    /// Returns whether the VM may be started.
    #[must_use]
    pub fn is_free(&self) -> bool {
        first_generation(self.ledger.latest_claim(VM)).is_ok()
    }

    /// Returns whether any start has failed.
    #[must_use]
    pub fn has_given_up(&self) -> bool {
        self.states().any(|state| matches!(state, ProcessState::ExitReason(ExitReason::GaveUp(_))))
    }

    /// Creates a session for a new client.
    #[must_use]
    pub fn new_session(now: HostTime) -> Session {
        let start = BackupPairing::new(BackupRequirements::default(), now);
        Session {
            start,
            handshake: None,
            secret: 0,
            awaits_admission: false,
            admitted: false,
            attached: false,
            equal: true,
        }
    }

    /// Returns the settings of a running pair. One time unit is one heartbeat, and only link loss triggers
    /// failover.
    #[must_use]
    pub fn settings() -> ProtocolConfig {
        ProtocolConfig {
            heartbeat_interval_ns: 1,
            failure_timeout_ns: u64::MAX / 8,
            claim_retry_ns: 1,
            max_claim_retry_ns: 1,
            stall_timeout_ns: u64::MAX / 4,
            progress_interval_ns: u64::MAX,
            ..ProtocolConfig::default()
        }
    }

    /// Returns the digest of the VM's machine, or a different one if `equal` is false.
    #[must_use]
    pub fn digest(equal: bool) -> Digest {
        Digest { ram: 7 + u64::from(!equal), ..Digest::default() }
    }
}
