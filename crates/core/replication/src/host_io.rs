//! The interface between the replication loop and its host, implemented by the real host and by the simulator.
//! Operations return no errors; failures arrive as an [`Event`], because the loop must continue either way.
//!
//! A *generation* is the workload's failover number, and a *claim* is a replica's attempt to become primary for it. A
//! *join* copies a running workload to a new backup. An *icount* is a value of the machine's logical clock.
//!
//! Invariant: every method that safety depends on has no default, so that no host can omit it. A [`ReplicaEvent`] is
//! informational, and a host can safely drop it.

use alloc::vec::Vec;
use core::fmt;
use pollux_machine::Difference;
use pollux_protocol::{ClaimResult, HostTime, JoinFailure, Message, PeerId, Strategy, Successor};
use pollux_types::{
    ConsoleId, Digest, DiskRange, DiskRequest, DiskStatus, Frames, Generation, Icount, LinkToken, Output,
    PrimaryIdentity, Record, RequestId, SlotId,
};

/// An input from the host to the replication loop. Events are delivered in the order in which they occurred,
/// as far as it is known.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// A frame arrived for the network device in `slot`.
    Packet {
        slot: SlotId,
        /// The frame, without FCS.
        frame: Vec<u8>,
    },
    /// Frames arrived for a native workload.
    Frames { slot: SlotId, frames: Frames },
    /// A local disk has completed a request.
    DiskDone(DiskCompletion),
    /// A local disk is faulty. A request that fails with an error is reported as `DiskDone` instead.
    DiskFault { slot: SlotId, fault: DiskFault },
    /// Console input.
    Console { console: ConsoleId, bytes: Vec<u8> },
    /// Random bytes that the guest requested.
    Entropy {
        slot: SlotId,
        /// ID of the entropy request.
        request: RequestId,
        bytes: Vec<u8>,
    },
    /// A message from another replica.
    Message(PeerId, Message),
    /// A keepalive or a part of a message arrived from another replica.
    SignOfLife(PeerId),
    /// The link to another replica is permanently lost.
    LinkLost(PeerId),
    /// The result of a claim.
    ClaimResult(Generation, ClaimResult),
    /// An operator wants to stop the workload now.
    Stop,
    /// This host should hand the workload over to a healthy backup.
    HandOver(HandoverCause),
    /// The result of the last [`HostIo::prepare_takeover`].
    TakeoverPrepared {
        is_ready: bool,
        /// The successor's link to the other backup, if it could open one.
        link: Option<LinkToken>,
    },
    /// Whether this host could serve clients: it reaches their network (the service network), and neither its link nor its
    /// disk is known to be faulty. That is initially assumed.
    Network { reachable: bool },
    /// This host has announced the guest's addresses on the network of the NIC in `slot`.
    LinkUp { slot: SlotId },
    /// An operator pauses (true) or resumes (false) the guest. This is not logged, so the guest runs after a
    /// takeover.
    Pause(bool),
    /// An observer needs the backup's state to be current. If that applies checkpoints, it gets one even from an idle guest.
    RequestCheckpoint,
    /// Keeps the guest from executing until its first backup has joined (`true`), or lets it start (`false`).
    /// Independent of [`Self::Pause`].
    AwaitBackup(bool),
    /// A backup leaves, unless it has started to take over. A primary only notes that it must not become a backup.
    Leave,
    /// The host has made a decision that the primary must log as an [`pollux_types::Input::ControlEvent`].
    Control { bytes: Vec<u8> },
    /// An operator pressed the power button.
    PowerButton,
    /// An operator wants the workload to continue without any backup.
    Unprotect,
    /// An operator wants the workload to continue without this backup.
    RemoveBackup(PeerId),
    /// Wakes the loop so that the host can do its own work between two iterations.
    Wakeup,
    /// An operator wants to compare this range of a replicated disk.
    ChecksumDisk(DiskRange),
    /// An operator sets the replication strategy.
    Strategy(Strategy),
}

/// Why a host hands its workload over. The cause determines what happens if the handover fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HandoverCause {
    /// This process must exit. If the handover fails, the workload stops.
    Terminate,
    /// An operator requested it, possibly to a given backup. If the handover fails, the workload keeps running here.
    Operator(Option<PeerId>),
    /// The machine makes no progress, although it has work. If the handover fails, the workload stays here. A backup leaves.
    Stalled,
    /// This host could not serve clients ([`Event::Network`]). If the handover fails, the workload keeps running here.
    Network,
    /// A local disk has failed or hung. If the handover fails, the workload keeps running here.
    Disk(SlotId),
}

impl HandoverCause {
    /// Returns whether a primary that hands over for this cause may continue as a backup.
    pub(crate) const fn allows_exchange(self) -> bool {
        matches!(self, Self::Operator(_) | Self::Network)
    }
}

impl fmt::Display for HandoverCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Terminate => f.write_str("this process is terminating"),
            Self::Operator(_) => f.write_str("an operator requested a switchover"),
            Self::Stalled => f.write_str("the guest process makes no progress"),
            Self::Network => f.write_str("this host has lost its service network, or its link or its disk is faulty"),
            Self::Disk(slot) => write!(f, "disk {slot} of this host has failed or hung"),
        }
    }
}

/// A fault of a local disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskFault {
    /// A request has exceeded its timeout. It may still complete.
    Hung,
    /// After a takeover, the disk has not taken the label of a primary.
    Unlabeled,
}

/// The result of a request to a local disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskCompletion {
    pub slot: SlotId,
    pub request: RequestId,
    /// The result on this host.
    pub status: DiskStatus,
    /// The data of a successful read.
    pub data: Vec<u8>,
}

/// An informational event. The host uses it only for logs and status reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReplicaEvent {
    /// A backup timed out or its link broke. The primary claims the right to continue without it.
    BackupSuspected,
    /// The primary has dismissed its backup on request, and claims the right to continue without it.
    BackupReleased,
    /// The backup is alive, but has made no progress or kept the window full for too long.
    BackupStalled,
    /// The primary continues without a backup in this generation.
    BecameUnprotected(Generation),
    /// The primary continues with its remaining backup in this generation.
    KeptBackups(Generation),
    /// The primary has stopped executing and releasing outputs, and has asked its backup to take over.
    HandingOver(HandoverCause),
    /// No backup took over. The workload keeps running or stops on this host.
    HandoverFailed(HandoverCause),
    /// The primary has asked this replica to take over.
    TakeoverRequested,
    /// This replica has completed its join and is now the backup.
    Joined,
    /// The primary timed out or the link broke.
    PrimarySuspected,
    /// This replica has won the election for this generation.
    ClaimWon(Generation),
    /// The entire log has been replayed.
    Replayed(Icount),
    /// This replica is now the primary. After an exchange of roles, it has backups already.
    TookOver(Generation),
    /// The guest has rebooted in place. Contains the total number of reboots.
    Rebooted(u64),
    /// This kind of machine does not support the strategy, and uses lockstep instead.
    StrategyUnsupported(Strategy),
    /// The replicas have diverged.
    Diverged(Divergence),
    /// A backup has reported that it has diverged, and leaves.
    BackupDiverged,
    /// The state digests of both replicas matched.
    DigestMatched(Icount),
}

/// A detected difference between two replicas, or between a recording and its replay.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Divergence {
    /// Icount at which the difference was detected.
    pub icount: Icount,
    /// The first difference.
    pub difference: Difference,
}

/// The host services that the replication loop uses.
pub trait HostIo {
    /// Returns the monotonic host time.
    fn now(&mut self) -> HostTime;
    /// Returns the host's wall clock in nanoseconds since 1970, if it has one.
    fn wall_clock_ns(&mut self) -> Option<u64> {
        None
    }
    /// Returns the next pending event, if any.
    fn poll_event(&mut self) -> Option<Event>;
    /// Sends a message to another replica without blocking for long. A failure is reported as
    /// [`Event::LinkLost`].
    fn send_message(&mut self, to: PeerId, message: Message);
    /// Emits an output. The caller has already waited for the backup's acknowledgement.
    fn emit_output(&mut self, output: Output);
    /// Sends the outputs that [`HostIo::emit_output`] has collected for one write.
    fn flush_outputs(&mut self) {}

    /// Submits a request to a local disk. The result arrives as [`Event::DiskDone`].
    fn submit_disk(&mut self, request: DiskRequest);
    /// Checksums a range of a local replicated disk after all earlier requests have completed. The host
    /// compares the checksums.
    fn checksum_disk(&mut self, _range: &DiskRange) {}
    /// Tries to become primary for a generation through the shared store. The result arrives as [`Event::ClaimResult`].
    /// Queued I/O is already blocked by [`HostIo::hold_fences`].
    fn claim(&mut self, generation: Generation);
    /// Blocks queued I/O to shared resources ([`crate::fence`]), because another replica may now become the primary.
    fn hold_fences(&mut self);
    /// Unblocks that I/O, because this replica exclusively owns the workload, its disks and its addresses in
    /// `generation`.
    fn open_fences(&mut self, generation: Generation);
    /// Records that the local replicated disks are a valid copy for `generation`, after this replica has become a
    /// backup in it.
    fn label_disks(&mut self, generation: Generation);
    /// Sets the lease expiry: the host time until which queued outputs may still leave. Called at the end of every
    /// iteration, and before a new backup learns that it may take over.
    fn set_lease(&mut self, until: HostTime);
    /// Reports the backups that count, oldest first. Called before [`HostIo::finish_join`] reports success, and before
    /// [`HostIo::open_fences`] on a primary.
    fn set_backups(&mut self, _backups: &[PeerId]) {}
    /// Reports that a join has completed or failed. The host's search for a backup waits for this call.
    fn finish_join(&mut self, result: Result<(), JoinFailure>);
    /// Returns false if this host's disk is known to be faulty, so that a primary must halt after a handover.
    fn can_become_backup(&self) -> bool;
    /// Asks the host of the backup `successor` to show that it could take over now, and to open a link to the backup
    /// `other`. The result arrives as [`Event::TakeoverPrepared`], unless the request or its response is lost.
    fn prepare_takeover(&mut self, successor: PeerId, other: Option<PeerId>);
    /// Starts to use the link between this backup and the primary's other one. Returns `None` if there is no such link.
    fn adopt_link(&mut self, link: LinkToken) -> Option<PeerId>;
    /// Returns what the backups of this replica must know of it once it has taken over.
    fn identity(&mut self) -> PrimaryIdentity;
    /// Makes a claim that `successor` wins result in [`ClaimResult::LostToSuccessor`].
    fn expect_successor(&mut self, successor: &PrimaryIdentity);
    /// Makes this host that of a backup of `successor`: discards the queued outputs, gives the guest's addresses up,
    /// labels the disks, and makes the next claim follow the successor's. Returns false if that has failed, after which the
    /// replica halts.
    fn follow_successor(&mut self, generation: Generation, successor: &Successor) -> bool;
    /// Announces on the network that the guest's addresses are now reachable through this host.
    fn announce_addresses(&mut self);
    /// Appends a record to the recording, if there is one. `read_data` is the data of a
    /// [`pollux_types::RecordBody::DiskDoneWithoutData`].
    fn append_to_recording(&mut self, record: &Record, read_data: Option<&[u8]>);
    /// Marks a gap in the recording, because records were skipped.
    fn mark_recording_gap(&mut self) {}
    /// Shows console output to the host before it is released. Return true to stop the machine at this point for the
    /// rest of the iteration.
    fn on_console_output(&mut self, _console: ConsoleId, _bytes: &[u8]) -> bool {
        false
    }
    /// Returns whether the guest can start Orbit tasks. They read a backup's images, which must not lag behind its machine.
    fn has_orbit_port(&self) -> bool {
        false
    }
    /// Reports an informational event. Correctness must not depend on it.
    fn report_event(&mut self, event: ReplicaEvent);
    /// Called with each state digest that this replica computes.
    fn on_digest(&mut self, _icount: Icount, _digest: &Digest) {}
}
