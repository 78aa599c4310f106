//! State of one simulated host: its clock, disk, current process and pending faults.
//!
//! Primary/backup pairs can change during a run, so each host records its current peer.

use crate::check::lease::LeaseChecker;
use crate::check::termination::ProcessState;
use crate::clock::HostClock;
use crate::disk::Disk;
use crate::exchange::SpareLink;
use crate::fault::{HostId, host_of};
use crate::machines::{MachineTrace, TracedMachine};
use crate::pairing::{Listener, PrimarySession};
use crate::random::Rng;
use crate::store::ProcessId;
use pollux_protocol::Role;
use pollux_replication::{Event, Replicator};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// The messages and commands that one process has received.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProcessHistory {
    /// Global loop iteration number at which the process received its first message.
    pub(crate) first_message_at: Option<u64>,
    /// The process received a stop command.
    pub(crate) stop_requested: bool,
    /// The process received a handover command.
    pub(crate) handover_requested: bool,
    /// The process learned that it had won a primary election before it received the stop command.
    pub(crate) won_before_stop: bool,
    /// The process is a backup that was added to an already running VM.
    pub(crate) is_joining: bool,
    /// Global loop iteration number at which the process received `Joined`, which ends its join.
    pub(crate) joined_at: Option<u64>,
    /// The process has tried to become primary while it was a backup, with any result.
    pub(crate) claimed_as_backup: bool,
    /// The process was a backup, and its primary told it that it is no longer needed.
    pub(crate) was_dismissed: bool,
    /// The process was a backup, and a primary that an operator had stopped told it that the VM has ended. If that primary
    /// crashes before it has told its other backup, the VM continues there.
    pub(crate) was_told_of_stop: bool,
}

pub(crate) struct Host {
    pub(crate) replicator: Option<Replicator<TracedMachine>>,
    /// Handshake in progress as the primary, at VM start or with a new backup.
    pub(crate) primary_session: Option<PrimarySession>,
    /// Present while the process waits for a primary.
    pub(crate) listener: Option<Listener>,
    /// Current or most recent peer.
    pub(crate) peer: Option<HostId>,
    pub(crate) spare_links: Vec<SpareLink>,
    /// Number of processes started on this host.
    pub(crate) incarnation: u64,
    pub(crate) state: ProcessState,
    pub(crate) history: ProcessHistory,
    /// Name of the primary of each generation (failover number), as far as the process knows.
    pub(crate) known_holders: BTreeMap<u64, String>,
    pub(crate) trace: Rc<RefCell<MachineTrace>>,
    pub(crate) inbox: VecDeque<Event>,
    pub(crate) clock: HostClock,
    pub(crate) disk: Disk,
    pub(crate) random: Rng,
    pub(crate) is_backup: bool,
    /// The host's link loses large frames until this time.
    pub(crate) loses_frames_until_ns: u64,
    /// Generation of the process as of its last iteration.
    pub(crate) generation: u64,
    pub(crate) stop_after_win_ns: Option<u64>,
    pub(crate) lease_checker: LeaseChecker,
    /// Clock reads until the stall, and its duration in nanoseconds.
    pub(crate) pending_stall: Option<(u64, u64)>,
    pub(crate) paused_until_ns: u64,
    pub(crate) slow_until_ns: u64,
    pub(crate) slow_factor: u64,
    /// Number of side effects (messages, outputs, disk and store requests) until the process is killed.
    pub(crate) effects_until_crash: Option<u64>,
    pub(crate) power_loss: bool,
    /// No process can start before this time.
    pub(crate) down_until_ns: u64,
    pub(crate) fail_next_setup: bool,
    pub(crate) corrupt_next_machine: bool,
    /// End time of the last iteration.
    pub(crate) busy_until_ns: u64,
    /// Time and sequence number of the next iteration. Events with an older number are stale.
    pub(crate) next_iteration: (u64, u64),
    /// Machine steps (instructions) executed by earlier processes.
    earlier_steps: u64,
}

impl Host {
    /// Creates a host without a process.
    pub(crate) fn new(clock: HostClock, random: Rng, lease_checker: LeaseChecker) -> Self {
        Self {
            replicator: None,
            primary_session: None,
            listener: None,
            peer: None,
            spare_links: Vec::new(),
            incarnation: 0,
            state: ProcessState::Idle,
            history: ProcessHistory::default(),
            known_holders: BTreeMap::new(),
            trace: Rc::default(),
            inbox: VecDeque::new(),
            clock,
            disk: Disk::new(),
            random,
            is_backup: false,
            loses_frames_until_ns: 0,
            generation: 0,
            stop_after_win_ns: None,
            lease_checker,
            pending_stall: None,
            paused_until_ns: 0,
            slow_until_ns: 0,
            slow_factor: 1,
            effects_until_crash: None,
            power_loss: false,
            down_until_ns: 0,
            fail_next_setup: false,
            corrupt_next_machine: false,
            busy_until_ns: 0,
            next_iteration: (u64::MAX, 0),
            earlier_steps: 0,
        }
    }

    /// Resets the per-process state for a new process.
    pub(crate) fn start_process(&mut self) {
        self.incarnation += 1;
        self.replicator = None;
        self.primary_session = None;
        self.listener = None;
        self.peer = None;
        self.spare_links.clear();
        self.state = ProcessState::Idle;
        self.history = ProcessHistory::default();
        self.known_holders.clear();
        self.inbox.clear();
        self.disk.reset_for_new_process();
        self.stop_after_win_ns = None;
        self.pending_stall = None;
        self.effects_until_crash = None;
        self.paused_until_ns = 0;
        self.busy_until_ns = 0;
        self.power_loss = false;
        self.fail_next_setup = false;
        self.corrupt_next_machine = false;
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
        self.is_backup = matches!(replicator, Replicator::Backup(_));
        self.state = ProcessState::Running(replicator.status().role);
        self.replicator = Some(replicator);
        self.peer = Some(peer);
        self.lease_checker = lease_checker;
    }

    /// Returns the identity of the current process.
    pub(crate) fn process_id(&self, host: HostId) -> ProcessId {
        ProcessId { host, incarnation: self.incarnation }
    }

    /// Returns whether the process can receive events.
    pub(crate) fn accepts_events(&self) -> bool {
        self.replicator.is_some() || self.listener.as_ref().is_some_and(Listener::is_attached)
    }

    pub(crate) fn has_process(&self) -> bool {
        self.replicator.is_some() || self.primary_session.is_some() || self.listener.is_some()
    }

    /// Returns whether the process is a new backup that does not count yet.
    pub(crate) fn is_still_joining(&self) -> bool {
        self.history.is_joining && self.history.joined_at.is_none()
    }

    /// Returns whether the process is an unprotected primary.
    pub(crate) fn is_unprotected(&self) -> bool {
        self.state == ProcessState::Running(Role::Unprotected)
            && matches!(self.replicator, Some(Replicator::Primary(_)))
    }

    /// Returns whether the process is a primary with a backup.
    pub(crate) fn is_protected(&self) -> bool {
        self.state == ProcessState::Running(Role::Primary) && matches!(self.replicator, Some(Replicator::Primary(_)))
    }

    /// Returns the hosts of this primary's backups.
    pub(crate) fn backups(&self) -> Vec<HostId> {
        self.replicator.iter().flat_map(Replicator::backups).map(host_of).collect()
    }

    /// Returns the total number of machine steps executed on this host.
    pub(crate) fn steps(&self) -> u64 {
        self.earlier_steps + self.trace.borrow().steps
    }
}
