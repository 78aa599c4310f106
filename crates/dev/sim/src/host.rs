//! State of one simulated host: its clock, disk, current process and pending faults.
//!
//! Pairs can change during a run, so each host records its current peer.

use crate::check::lease::LeaseChecker;
use crate::check::termination::ProcessState;
use crate::clock::HostClock;
use crate::disk::Disk;
use crate::fault::HostId;
use crate::machines::{MachineTrace, TracedMachine};
use crate::pairing::{Listener, PrimarySession};
use crate::random::Rng;
use crate::storage::Process;
use pollux_protocol::Role;
use pollux_replica::{Event, Replicator};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// The messages and commands that one process has received.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProcessHistory {
    /// Global iteration number at which it received its first message.
    pub(crate) first_message_at: Option<u64>,
    /// It received a stop command.
    pub(crate) stop_requested: bool,
    /// It received a handover command.
    pub(crate) handover_requested: bool,
    /// It learned that it had won before it received the stop command.
    pub(crate) won_before_stop: bool,
    /// It was created from a running VM.
    pub(crate) is_joining: bool,
    /// Global iteration number at which it received `Joined`.
    pub(crate) joined_at: Option<u64>,
    /// The primary released it.
    pub(crate) released: bool,
}

pub(crate) struct Host {
    pub(crate) replicator: Option<Replicator<TracedMachine>>,
    /// Pairing in progress as the primary, at VM start or with a joining backup.
    pub(crate) outgoing: Option<PrimarySession>,
    /// Present while the process waits for a primary.
    pub(crate) listener: Option<Listener>,
    /// Current or most recent peer.
    pub(crate) peer: Option<HostId>,
    /// Number of processes started on this host.
    pub(crate) boot: u64,
    pub(crate) state: ProcessState,
    pub(crate) history: ProcessHistory,
    /// Holder of each generation, as known to the process.
    pub(crate) known_holders: BTreeMap<u64, String>,
    pub(crate) trace: Rc<RefCell<MachineTrace>>,
    pub(crate) inbox: VecDeque<Event>,
    pub(crate) clock: HostClock,
    pub(crate) disk: Disk,
    pub(crate) random: Rng,
    pub(crate) is_backup: bool,
    /// Generation of the process as of its last iteration.
    pub(crate) generation: u64,
    pub(crate) stop_after_win_ns: Option<u64>,
    pub(crate) lease_checker: LeaseChecker,
    /// Clock reads until the stall, and its duration in nanoseconds.
    pub(crate) pending_stall: Option<(u64, u64)>,
    pub(crate) paused_until_ns: u64,
    pub(crate) slow_until_ns: u64,
    pub(crate) slow_factor: u64,
    /// Effects until the process is killed.
    pub(crate) effects_left: Option<u64>,
    pub(crate) power_loss: bool,
    /// No process can start before this time.
    pub(crate) down_until_ns: u64,
    pub(crate) fail_next_setup: bool,
    pub(crate) flip_next_machine: bool,
    /// End time of the last iteration.
    pub(crate) busy_until_ns: u64,
    /// Time and sequence number of the next iteration. Events with an older number are stale.
    pub(crate) next_iteration: (u64, u64),
    /// Machine steps executed by earlier processes.
    earlier_steps: u64,
}

impl Host {
    /// Creates a host without a process.
    pub(crate) fn new(clock: HostClock, random: Rng, lease_checker: LeaseChecker) -> Self {
        Self {
            replicator: None,
            outgoing: None,
            listener: None,
            peer: None,
            boot: 0,
            state: ProcessState::Idle,
            history: ProcessHistory::default(),
            known_holders: BTreeMap::new(),
            trace: Rc::default(),
            inbox: VecDeque::new(),
            clock,
            disk: Disk::new(),
            random,
            is_backup: false,
            generation: 0,
            stop_after_win_ns: None,
            lease_checker,
            pending_stall: None,
            paused_until_ns: 0,
            slow_until_ns: 0,
            slow_factor: 1,
            effects_left: None,
            power_loss: false,
            down_until_ns: 0,
            fail_next_setup: false,
            flip_next_machine: false,
            busy_until_ns: 0,
            next_iteration: (u64::MAX, 0),
            earlier_steps: 0,
        }
    }

    /// Resets the per-process state for a new process.
    pub(crate) fn start_process(&mut self) {
        self.boot += 1;
        (self.replicator, self.outgoing, self.listener, self.peer) = (None, None, None, None);
        self.state = ProcessState::Idle;
        self.history = ProcessHistory::default();
        self.known_holders.clear();
        self.inbox.clear();
        self.disk.restart();
        (self.stop_after_win_ns, self.pending_stall, self.effects_left) = (None, None, None);
        (self.paused_until_ns, self.busy_until_ns, self.power_loss) = (0, 0, false);
        (self.fail_next_setup, self.flip_next_machine) = (false, false);
        self.next_iteration.0 = u64::MAX;
    }

    /// Switches to the trace of a new machine, preserving the step total.
    pub(crate) fn set_trace(&mut self, trace: Rc<RefCell<MachineTrace>>) {
        self.earlier_steps = self.steps();
        self.trace = trace;
    }

    /// Turns the process into a replica.
    pub(crate) fn start_replica(
        &mut self,
        replicator: Replicator<TracedMachine>,
        peer: HostId,
        lease_checker: LeaseChecker,
    ) {
        self.is_backup = matches!(replicator, Replicator::Standby(_));
        self.state = ProcessState::Running(replicator.status().role);
        self.replicator = Some(replicator);
        self.peer = Some(peer);
        self.lease_checker = lease_checker;
    }

    /// Returns the identity of the current process.
    pub(crate) fn process(&self, host: HostId) -> Process {
        Process { host, boot: self.boot }
    }

    /// Returns whether the process can receive events.
    pub(crate) fn accepts_events(&self) -> bool {
        self.replicator.is_some() || self.listener.as_ref().is_some_and(Listener::is_attached)
    }

    pub(crate) fn has_process(&self) -> bool {
        self.replicator.is_some() || self.outgoing.is_some() || self.listener.is_some()
    }

    /// Returns whether the process is an unprotected primary.
    pub(crate) fn is_unprotected(&self) -> bool {
        self.state == ProcessState::Running(Role::Unprotected) && matches!(self.replicator, Some(Replicator::Active(_)))
    }

    /// Returns whether the process is a primary with a backup.
    pub(crate) fn is_protected(&self) -> bool {
        self.state == ProcessState::Running(Role::Primary) && matches!(self.replicator, Some(Replicator::Active(_)))
    }

    /// Returns the total number of machine steps executed on this host.
    pub(crate) fn steps(&self) -> u64 {
        self.earlier_steps + self.trace.borrow().steps
    }
}
