//! Global state of the protocol model: hosts, links, the arbiter (the store's primary-election interface), released
//! outputs and the remaining fault budget.
//!
//! A replica submits a *claim* to the arbiter to become the primary (the *holder*) for a *generation* (failover
//! number).
//!
//! The protocol and the arbiter are the unmodified production types. The other fields model the bookkeeping of
//! `pollux-replication` (unconfirmed outputs, holder names) and the environment (links, faults).

use super::backups::{KeptBackups, Lease};
use super::bounds::{Bounds, protocol_config};
use super::joining::MachineCopy;
use super::stub_machine::{StubMachine, StubOutput};
use crate::fault::host_of;
use pollux_arbiter::{Arbiter, Claim, Decision, MemoryArbiter, Secret};
use pollux_protocol::{Backup, ClaimResult, HaltReason, HostTime, Message, PeerId, Primary, Role};
use pollux_types::{CheckpointPart, Generation, Lsn};
use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// Name of the VM.
pub const VM_NAME: &str = "castor";

/// One direction of the link between two hosts.
#[derive(Clone, Hash, Debug)]
pub struct Wire {
    /// Sending host.
    pub from: usize,
    /// Receiving host.
    pub to: usize,
    /// Messages in flight, oldest first.
    pub messages: Vec<Arc<Message>>,
    /// The wire drops all messages.
    pub cut: bool,
    /// A message was lost or reordered, so the log may have gaps.
    pub has_gap: bool,
    /// The receiver's end is closed, or there never was a link.
    pub closed: bool,
    /// The sender's process has exited.
    pub sender_exited: bool,
}

impl Wire {
    /// Creates an open, empty wire.
    #[must_use]
    pub fn new(from: usize, to: usize) -> Self {
        Self { from, to, messages: Vec::new(), cut: false, has_gap: false, closed: false, sender_exited: false }
    }

    /// Returns whether the receiver is due to learn that the sender has exited.
    #[must_use]
    pub fn has_pending_close(&self, bounds: &Bounds) -> bool {
        bounds.exit_closes_links && self.sender_exited && !self.closed && self.messages.is_empty()
    }

    /// Closes the receiver's end and drops the messages in flight.
    pub fn close(&mut self) {
        self.messages.clear();
        self.closed = true;
        self.cut = false;
    }
}

/// Identity of a claimant: one process on one host.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Holder {
    /// Host index.
    pub host: u8,
    /// Number of the process on that host.
    pub incarnation: u8,
}

/// A claim in flight to the arbiter.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ClaimRequest {
    /// The claimed generation.
    pub generation: Generation,
    /// The claimant.
    pub holder: Holder,
    /// Holder of the previous generation, if it is not the claimant.
    pub primary: Option<Holder>,
}

/// An output of the backup's machine that the primary may not have released.
#[derive(Clone, Hash, Debug)]
pub struct UnconfirmedOutput {
    /// Log sequence number of the output barrier record that follows the output, once that record has been replayed.
    pub barrier_lsn: Option<Lsn>,
    pub output: StubOutput,
}

/// Reason that a host has no process.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum DownReason {
    /// No process was ever started.
    NotStarted,
    /// The process crashed.
    Crashed,
    /// According to the arbiter, the VM runs elsewhere.
    AlreadyRunning,
    /// The protocol halted the process.
    Halted(HaltReason),
}

/// Current activity of a host.
#[derive(Clone, Hash, Debug)]
pub enum ProcessState {
    /// Runs the VM.
    Primary(Arc<Primary>),
    /// Replays the VM.
    Backup(Arc<Backup>),
    /// A new process that tries to boot the VM from reset.
    Starting {
        /// Whether a backup is waiting on the other host.
        has_backup: bool,
        /// The free generation that the process has claimed.
        claimed_generation: Option<Generation>,
    },
    /// No process runs.
    Down(DownReason),
}

#[derive(Clone, Hash, Debug)]
pub struct Host {
    pub process: ProcessState,
    /// Current or most recent peer.
    pub peer: Option<usize>,
    /// The primary that this process was started to back up.
    pub primary_holder: Option<Holder>,
    /// The process is a backup that was added to a running VM.
    pub joined: bool,
    /// The process was a backup, and its primary told it that it is no longer needed.
    pub was_dismissed: bool,
    /// Snapshot from which a new backup has yet to restore its machine.
    pub machine_copy: Option<Arc<MachineCopy>>,
    /// Number of processes started on this host.
    pub incarnation: u8,
    /// Local clock in model time units.
    pub clock: u64,
    /// The process was paused and must read its clock before it receives anything.
    pub paused: bool,
    /// The disk hangs, so replay has stopped.
    pub disk_hangs: bool,
    /// The host can reach the client network.
    pub has_network: bool,
    /// The process received a handover.
    pub handover_received: bool,
    /// Local time at which the process started trying to become primary.
    pub claiming_since: Option<u64>,
    /// The host lacks the client network and must not submit a claim yet.
    pub must_delay_claim: bool,
    /// The process has handed over and has not won a generation since.
    pub handed_over: bool,
    /// The lease from each backup.
    pub leases: Vec<Lease>,
    /// The backups that remain during this primary's claim.
    pub kept: Option<KeptBackups>,
    /// The primary has received this backup's report that it lost the client network.
    pub is_reported_isolated: bool,
    /// Checkpoint parts that are not queued yet, in reverse order.
    pub checkpoint_parts: Vec<CheckpointPart>,
    /// The machine was restored from a checkpoint.
    pub from_checkpoint: bool,
    pub machine: StubMachine,
    /// Outputs that are not yet known to be released.
    pub unconfirmed: Vec<UnconfirmedOutput>,
    /// Claim in flight to the arbiter.
    pub pending_claim: Option<ClaimRequest>,
    /// Claim result in flight from the arbiter.
    pub pending_claim_result: Option<(Generation, ClaimResult)>,
}

const FIRST_GENERATION: Generation = Generation(1);

/// Initial roles of the hosts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InitialRoles {
    /// A newly formed pair.
    Pair,
    /// A backup, and a primary that has not won its first generation yet.
    Unclaimed,
    /// An unprotected primary.
    Unprotected,
    /// A pair that a second backup has joined.
    TwoBackups,
}

/// Global state of the model.
#[expect(clippy::derived_hash_with_manual_eq, reason = "the checker treats states with equal hashes as equal")]
#[derive(Clone, Hash, Debug)]
pub struct ModelState {
    /// The initial hosts and an optional spare.
    pub hosts: Vec<Host>,
    /// Both directions between all hosts that can form a pair.
    pub wires: Vec<Wire>,
    /// The production arbiter.
    pub arbiter: Arc<MemoryArbiter>,
    /// The newest generation in the arbiter, and its holder.
    pub newest: Option<(Generation, Holder)>,
    /// The wrong store (an empty one, or another pair's) that a host may reach instead of the real one, such as after a
    /// lost mount.
    pub foreign_store: Arc<MemoryArbiter>,
    /// Outputs that clients have seen, without duplicates.
    pub released_outputs: Vec<StubOutput>,
    /// The process that released outputs in each generation.
    pub releasers: Vec<(Generation, Holder)>,
    /// Backups that the holder of the newest generation has admitted.
    pub backups: Vec<Holder>,
    /// Remaining event budget.
    pub budget: Bounds,
    /// The violation found, if any.
    pub failure: Option<Failure>,
}

/// A property violation.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Failure {
    /// Two processes released outputs in one generation.
    TwoPrimariesReleased(Generation),
    /// Two primaries run unprotected, or one does so in a generation that is not the newest.
    SplitBrain,
    /// Clients saw two different outputs for the same machine step.
    InconsistentOutput(StubOutput),
    /// The running machine has not produced an output that was released.
    MissingFromMachine(StubOutput),
    /// An output of the running machine is neither released nor held.
    Gap(StubOutput),
    /// A primary released an output although its backup may have taken over and it had not won a claim.
    ReleasedWithoutLease,
    /// A replica without the client network submitted a claim without waiting for its peer.
    ClaimedWithoutNetwork,
    /// A process restarted the VM while another one was its primary.
    StartedTwice,
    /// The winner was neither the previous holder nor its backup.
    IneligibleWinner(Holder),
    /// A primary without a backup held back an output or made a claim.
    UnprotectedPrimaryWaited,
    /// A second backup started its join while another one was in progress.
    ConcurrentJoins,
    /// A dismissed backup submitted a claim.
    ClaimedAfterDismissal,
    /// With a shared disk, a replica released an output after another one took over.
    ReleasedAfterTakeover,
    /// A replica reported a peer fault although no message was lost or reordered.
    FalsePeerFault,
    /// A primary handed over to two backups, or to one that clients cannot reach although another can be reached.
    WrongSuccessor,
    /// A primary released an output that one of its backups cannot reproduce.
    MissingFromBackup(StubOutput),
    /// An assertion in the production code failed.
    Panicked(String),
    /// The system did not recover after the faults stopped.
    Stuck(&'static str),
}

impl PartialEq for ModelState {
    /// Compares hashes, as the model checker does.
    fn eq(&self, other: &Self) -> bool {
        let hash = |state: &Self| {
            let mut hasher = DefaultHasher::new();
            state.hash(&mut hasher);
            hasher.finish()
        };
        hash(self) == hash(other)
    }
}

impl Host {
    /// Creates a host in the given state.
    #[must_use]
    pub fn new(process: ProcessState) -> Self {
        Self {
            process,
            peer: None,
            primary_holder: None,
            joined: false,
            was_dismissed: false,
            machine_copy: None,
            incarnation: 1,
            clock: 0,
            paused: false,
            disk_hangs: false,
            has_network: true,
            handover_received: false,
            claiming_since: None,
            must_delay_claim: false,
            handed_over: false,
            leases: Vec::new(),
            kept: None,
            is_reported_isolated: false,
            checkpoint_parts: Vec::new(),
            from_checkpoint: false,
            machine: StubMachine::default(),
            unconfirmed: Vec::new(),
            pending_claim: None,
            pending_claim_result: None,
        }
    }

    /// Returns the local clock as a protocol time.
    #[must_use]
    pub fn now(&self) -> HostTime {
        HostTime(self.clock)
    }

    /// Returns whether the primary wants to hand over because it lost the client network.
    #[must_use]
    pub fn wants_handover(&self) -> bool {
        matches!(&self.process, ProcessState::Primary(primary) if !self.paused && primary.wants_handover(self.now()))
    }

    /// Returns the role and generation, if the host has a replica.
    #[must_use]
    pub fn role(&self) -> Option<(Role, Generation)> {
        let status = match &self.process {
            ProcessState::Primary(primary) => primary.status(),
            ProcessState::Backup(backup) => backup.status(),
            ProcessState::Starting { .. } | ProcessState::Down(_) => return None,
        };
        Some((status.role, status.generation))
    }

    /// Returns whether the host is an unprotected primary.
    #[must_use]
    pub fn runs_unprotected(&self) -> bool {
        matches!(self.process, ProcessState::Primary(_)) && matches!(self.role(), Some((Role::Unprotected, _)))
    }

    #[must_use]
    pub fn has_role(&self, role: Role) -> bool {
        self.role().is_some_and(|(own_role, _)| own_role == role)
    }

    /// Returns whether the host is the primary in a generation after `older`.
    #[must_use]
    pub fn is_active_after(&self, older: Generation) -> bool {
        matches!(self.process, ProcessState::Primary(_))
            && self.role().is_some_and(|(_, generation)| generation > older)
    }

    /// Returns whether the host has a process.
    #[must_use]
    pub fn is_up(&self) -> bool {
        !matches!(self.process, ProcessState::Down(_))
    }
}

impl ModelState {
    /// Creates the initial state.
    #[must_use]
    pub fn new(roles: InitialRoles, bounds: Bounds) -> Self {
        if roles == InitialRoles::TwoBackups {
            return Self::with_two_backups(bounds);
        }
        let backup = Backup::new(protocol_config(&bounds), FIRST_GENERATION, HostTime(0), PeerId(0));
        let spare = || Host { incarnation: 0, ..Host::new(ProcessState::Down(DownReason::NotStarted)) };
        let mut hosts = vec![
            Host::new(ProcessState::Starting {
                has_backup: roles != InitialRoles::Unprotected,
                claimed_generation: None,
            }),
            spare(),
        ];
        if roles != InitialRoles::Unprotected {
            hosts[0].peer = Some(1);
            hosts[1] = Host { peer: Some(0), ..Host::new(ProcessState::Backup(Arc::new(backup))) };
            hosts[1].primary_holder = Some(Holder { host: 0, incarnation: hosts[0].incarnation });
        }
        hosts.extend((bounds.starts + bounds.joins > 0 && roles != InitialRoles::Unprotected).then(spare));
        hosts.extend((bounds.allow_second_backup && bounds.joins > 1).then(spare));
        let mut wires = vec![Wire::new(1, 0), Wire::new(0, 1)];
        if bounds.joins > 0 {
            let others = (2..hosts.len()).flat_map(|spare| (0..spare).map(move |other| (spare, other)));
            wires.extend(others.flat_map(|(one, other)| [Wire::new(one, other), Wire::new(other, one)]));
        }
        for wire in &mut wires {
            wire.closed = ![wire.from, wire.to].iter().all(|host| hosts[*host].is_up());
        }
        let mut state = Self {
            hosts,
            wires,
            arbiter: Arc::default(),
            newest: None,
            foreign_store: Arc::new(foreign_store(&bounds)),
            released_outputs: Vec::new(),
            releasers: Vec::new(),
            backups: Vec::new(),
            budget: bounds,
            failure: None,
        };
        if roles != InitialRoles::Unclaimed {
            state.submit_to_arbiter(&state.claim_request(0, FIRST_GENERATION));
            state.finish_start(0, FIRST_GENERATION, ClaimResult::Won, roles != InitialRoles::Unprotected);
        }
        state
    }

    /// Returns the identity of the process on `host`.
    #[must_use]
    pub fn holder(&self, host: usize) -> Holder {
        Holder { host: host as u8, incarnation: self.hosts[host].incarnation }
    }

    /// Builds a claim for the process on `host`.
    #[must_use]
    pub fn claim_request(&self, host: usize, generation: Generation) -> ClaimRequest {
        // For a primary, the previous holder is the primary itself.
        let primary = if matches!(self.hosts[host].process, ProcessState::Primary(_)) {
            None
        } else {
            self.hosts[host].primary_holder
        };
        ClaimRequest { generation, holder: self.holder(host), primary }
    }

    /// Performs the arbiter's test-and-set.
    pub fn submit_to_arbiter(&mut self, request: &ClaimRequest) -> ClaimResult {
        let claim_result = decide(Arc::make_mut(&mut self.arbiter), &to_claim(request));
        let before = self.newest;
        if let Some(newest_claim) = self.arbiter.latest_claim(VM_NAME) {
            let holder = before.map(|(_, holder)| holder).filter(|holder| holder_name(*holder) == newest_claim.holder);
            self.newest = Some((newest_claim.generation, holder.unwrap_or(request.holder)));
        }
        if let Some((_, holder)) = before
            && before.map(generation_of) < self.newest.map(generation_of)
        {
            self.check_winner(request.holder, holder == request.holder);
        }
        claim_result
    }

    /// Submits a claim to the wrong store: an empty one (a lost mount or an old copy) or another pair's. A first claim
    /// never gets this far, because opening a store with a missing or different store ID fails.
    pub fn submit_to_foreign_store(&mut self, request: &ClaimRequest) -> ClaimResult {
        let store_claim = to_claim(request);
        match store_claim.predecessor {
            Some(_) => decide(Arc::make_mut(&mut self.foreign_store), &store_claim),
            None => ClaimResult::Unreachable,
        }
    }

    /// Returns the host of the newest generation's holder, if that process is still running.
    #[must_use]
    pub fn holder_host(&self) -> Option<usize> {
        let (_, holder) = self.newest?;
        let host = usize::from(holder.host);
        self.hosts
            .get(host)
            .filter(|host_state| host_state.is_up() && host_state.incarnation == holder.incarnation)
            .map(|_| host)
    }

    /// Returns whether the current or last process on `host` holds the newest generation.
    #[must_use]
    pub fn holds_newest(&self, host: usize) -> bool {
        self.newest.is_some_and(|(_, holder)| holder == self.holder(host))
    }

    /// Returns the primary and a backup, if there is such a pair. Prefers a backup that has the client network.
    #[must_use]
    pub fn protected_pair(&self) -> Option<(&Host, &Host)> {
        let primaries = self.hosts.iter().filter(|primary| primary.has_role(Role::Primary));
        let pairs = primaries
            .flat_map(|primary| primary.backup_hosts().into_iter().map(move |backup| (primary, &self.hosts[backup])));
        pairs.filter(|(_, backup)| backup.has_role(Role::Backup)).max_by_key(|(_, backup)| backup.has_network)
    }

    /// Sends a message if a link exists.
    pub fn send(&mut self, from: usize, to: usize, message: Message) {
        let Some(wire) = self.wires.iter_mut().find(|wire| wire.from == from && wire.to == to) else {
            return;
        };
        if wire.closed {
            // The receiver gets no later messages either, so there is no gap.
        } else if wire.cut {
            wire.has_gap = true;
        } else if wire.messages.last().is_none_or(|last| **last != message) {
            wire.messages.push(Arc::new(message));
        }
    }

    /// Returns whether the link has capacity for the host's next message.
    #[must_use]
    pub fn link_has_capacity(&self, from: usize) -> bool {
        let capacity = usize::from(self.budget.link_capacity);
        let is_full = |wire: &Wire| !wire.cut && !wire.closed && wire.messages.len() >= capacity;
        let mut full = self.wires.iter().filter(|wire| wire.from == from && is_full(wire)).peekable();
        full.peek().is_none() || {
            let next = match &self.hosts[from].process {
                ProcessState::Primary(primary) => Primary::clone(primary).poll_message(),
                ProcessState::Backup(backup) => Backup::clone(backup).poll_message(),
                ProcessState::Starting { .. } | ProcessState::Down(_) => None,
            };
            next.is_none_or(|(to, _)| full.all(|wire| wire.to != host_of(to)))
        }
    }

    /// Closes the links of an exited process and drops the messages addressed to it.
    pub fn close_links(&mut self, host: usize) {
        for wire in &mut self.wires {
            wire.sender_exited |= wire.from == host;
            if wire.to == host {
                wire.close();
            }
        }
    }
}

/// Creates the wrong store (an empty one, or another pair's) that a host may reach instead of the real one.
fn foreign_store(bounds: &Bounds) -> MemoryArbiter {
    let mut store = MemoryArbiter::default();
    if bounds.foreign_store {
        let other_holder = Holder { host: 9, incarnation: 1 };
        decide(&mut store, &to_claim(&ClaimRequest { generation: Generation(1), holder: other_holder, primary: None }));
    }
    store
}

/// Converts a request to the arbiter's `Claim`, which names the previous holder.
fn to_claim(request: &ClaimRequest) -> Claim {
    let ClaimRequest { generation, holder, primary } = *request;
    let predecessor = (generation > Generation(1)).then(|| holder_name(primary.unwrap_or(holder)));
    Claim { vm: VM_NAME.into(), generation, holder: holder_name(holder), predecessor, secret: Secret::default() }
}

fn decide(arbiter: &mut MemoryArbiter, claim: &Claim) -> ClaimResult {
    match arbiter.claim(claim) {
        Ok(Decision::Won) => ClaimResult::Won,
        Ok(Decision::Lost { holder }) => ClaimResult::lost_to(&holder, claim.predecessor.as_deref(), None),
        Ok(Decision::WrongStore) => ClaimResult::Unreachable,
        Err(never) => match never {},
    }
}

fn generation_of((generation, _): (Generation, Holder)) -> Generation {
    generation
}

/// Returns the holder's name in the arbiter.
fn holder_name(holder: Holder) -> String {
    format!("host-{}-{}", holder.host, holder.incarnation)
}
