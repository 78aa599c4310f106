//! Copies the machine of a running workload for a new backup or a snapshot. This code runs on the guest's thread,
//! between iterations of the replication loop.
//!
//! ```text
//!  sender thread                                 guest's thread
//!     CopyRequest::Start ─────────────────────►  begins a snapshot of the machine and its disks
//!     ◄── SnapshotStarted, Size, Bytes, End      reads a few pages per iteration
//!     CopyRequest::SnapshotDisks ─────────────►  only now begins that of the disks, for a backup with `remus`
//!     CopyRequest::AttachPeer ────────────────►  sends the log since the snapshot to the new replica
//! ```
//!
//! A guest in a process of its own can make an iteration last many milliseconds, so a few pages per iteration would take
//! minutes. The sender thread therefore reads such a snapshot itself. Only the guest's thread sends `End`, which
//! confirms that the machine has kept the snapshot for that long.
//!
//! Invariants: the workload never waits for the consumer, the queue is bounded, and a cancelled copy releases all its
//! resources.
//!
//! [`crate::join::sender`] transmits the copy, and the machine implements the copy-on-write snapshot.

use crate::host_io::SystemIo;
use crate::host_io::join_state::NewBackup;
use crate::machine::{AnyMachine, SnapshotReader};
use crate::memory;
use pollux_api::{CopyStats, Latency};
use pollux_io::clock;
use pollux_io::events::EventSender;
use pollux_io::link::{LinkReader, LinkSender};
use pollux_protocol::{HoldStats, JOIN_LOG_BUDGET_BYTES, JoinFailure};
use pollux_replication::{Event, HostTime, JoinSnapshot, JoinStart, Replicator};
use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, TrySendError, channel, sync_channel};
use std::time::Duration;

/// Minimum and maximum time spent on the copy per iteration. The minimum is a quarter of a time slice. If
/// iterations take longer, because the host is busy, the budget is a quarter of the last iteration.
const TIME_BUDGET: Duration = Duration::from_micros(50);
const MAX_TIME_BUDGET: Duration = Duration::from_millis(1);
/// Pages processed between two reads of the clock.
const PAGES_PER_BATCH: usize = 8;
/// Approximate size of one chunk.
const CHUNK_BYTES: usize = 256 << 10;
const PAGES_PER_CHUNK: usize = CHUNK_BYTES / pollux_types::PAGE_BYTES as usize;
const MAX_QUEUED_CHUNKS: usize = 16;
/// Delay before retrying when the queue is full.
const RETRY_DELAY: Duration = Duration::from_millis(1);
/// How often the host's available memory is checked.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Shorter pauses are left out of the statistics.
const MIN_PAUSE: Duration = Duration::from_micros(10);

/// A part of a copy.
#[derive(Debug)]
pub(crate) enum CopyMessage {
    /// The snapshot has begun. Carries the generation, log position and state hash at that moment.
    SnapshotStarted(JoinSnapshot),
    /// The total size of the snapshot, in bytes.
    Size(u64),
    /// The next chunk of the snapshot.
    Bytes(Vec<u8>),
    /// The snapshot is complete.
    End,
}

/// What the guest's thread sends to the consumer of a copy.
enum Delivery {
    Message(CopyMessage),
    /// The consumer reads the size and the bytes itself, and then sends [`CopyRequest::Finish`].
    Reader(Box<dyn SnapshotReader>),
}

/// The consumer's side of one copy.
pub(crate) struct CopyStream {
    deliveries: Receiver<Delivery>,
    handle: CopyHandle,
    reader: Option<Box<dyn SnapshotReader>>,
    has_size: bool,
}

impl CopyStream {
    /// Returns the next message, or `None` if there is none yet after at most `wait` or one chunk's work. Fails if the
    /// replica cannot accept a backup now, or has ended the copy.
    pub(crate) fn next(&mut self, wait: Duration) -> io::Result<Option<CopyMessage>> {
        let wait = if self.reader.is_some() { Duration::ZERO } else { wait };
        match self.deliveries.recv_timeout(wait) {
            Ok(Delivery::Message(message)) => return Ok(Some(message)),
            Ok(Delivery::Reader(reader)) => self.reader = Some(reader),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                return Err(io::Error::other("the workload cannot accept a backup now"));
            }
        }
        let Some(reader) = &mut self.reader else { return Ok(None) };
        if !self.has_size {
            let size = reader.compute_size(PAGES_PER_CHUNK)?;
            self.has_size = size.is_some();
            return Ok(size.map(CopyMessage::Size));
        }
        let mut bytes = Vec::new();
        let mut has_more = true;
        while has_more && bytes.len() < CHUNK_BYTES {
            has_more = reader.read(PAGES_PER_BATCH, &mut bytes)?;
        }
        if !has_more {
            self.reader = None;
            self.handle.send(CopyRequest::Finish);
        }
        if bytes.is_empty() { Ok(None) } else { Ok(Some(CopyMessage::Bytes(bytes))) }
    }
}

/// Describes the receiver of a copy.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CopyReceiver {
    /// It becomes a backup, and does not only want a snapshot.
    pub(crate) is_backup: bool,
    pub(crate) has_boot_files: bool,
}

impl CopyReceiver {
    /// Returns whether the disks' snapshot begins only with [`CopyHandle::snapshot_disks`].
    pub(crate) fn gets_later_disks(self, snapshot: &JoinSnapshot) -> bool {
        self.is_backup && snapshot.allows_later_disks
    }
}

/// A request to the guest's thread.
#[derive(Debug)]
enum CopyRequest {
    Start {
        messages: SyncSender<Delivery>,
        receiver: CopyReceiver,
    },
    SnapshotDisks,
    /// The consumer has read the whole snapshot.
    Finish,
    AttachPeer(NewBackup, LinkSender, Box<LinkReader>),
    Cancel,
}

/// Sends requests to the [`MachineCopier`]. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct CopyHandle {
    requests: Sender<CopyRequest>,
    events: EventSender,
}

impl CopyHandle {
    fn send(&self, request: CopyRequest) {
        // If the workload has exited, the caller notices through the disconnected message channel.
        let _ = self.requests.send(request);
        let _ = self.events.send(Event::Wakeup);
    }

    /// Starts a copy.
    #[must_use]
    pub(crate) fn start_copy(&self, receiver: CopyReceiver) -> CopyStream {
        let (messages, deliveries) = sync_channel(MAX_QUEUED_CHUNKS);
        self.send(CopyRequest::Start { messages, receiver });
        CopyStream { deliveries, handle: self.clone(), reader: None, has_size: false }
    }

    /// Begins the snapshot of the disks. See [`CopyReceiver::gets_later_disks`].
    pub(crate) fn snapshot_disks(&self) {
        self.send(CopyRequest::SnapshotDisks);
    }

    /// Hands over the link to a new replica that has restored the copy.
    pub(crate) fn attach_peer(&self, backup: NewBackup, link: LinkSender, reader: LinkReader) {
        self.send(CopyRequest::AttachPeer(backup, link, Box::new(reader)));
    }

    /// Cancels the copy and drops the joining replica.
    pub(crate) fn cancel(&self) {
        self.send(CopyRequest::Cancel);
    }

    /// Returns the replication loop's event sender.
    #[must_use]
    pub(crate) fn events(&self) -> &EventSender {
        &self.events
    }
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    /// A snapshot has been requested. The number is this thread's CPU time at the request.
    Requested(u64, SyncSender<Delivery>),
    /// The snapshot's size is being computed. The next stage reads its content.
    Sizing(SyncSender<Delivery>),
    Reading(SyncSender<Delivery>),
    /// The consumer reads the snapshot on its own thread.
    ReadByConsumer(SyncSender<Delivery>),
}

/// The guest thread's side of a machine copy.
#[derive(Debug)]
pub(crate) struct MachineCopier {
    requests: Receiver<CopyRequest>,
    stage: Stage,
    receiver: CopyReceiver,
    /// Bytes that do not fill a chunk yet, or that did not fit into the queue.
    bytes: Vec<u8>,
    /// The durations for which the copy has paused the guest.
    pauses: HoldStats,
    next_memory_check: HostTime,
    /// The most CPU time that one call has spent on the copy.
    max_cpu_ns: u64,
    /// When the last call returned to the guest.
    last_run_at: HostTime,
}

impl MachineCopier {
    /// Creates the copier, and the handle for the thread that sends the copy.
    pub(crate) fn new(events: EventSender) -> (Self, CopyHandle) {
        let (sender, requests) = channel();
        (
            Self {
                requests,
                stage: Default::default(),
                receiver: Default::default(),
                bytes: Default::default(),
                pauses: Default::default(),
                next_memory_check: Default::default(),
                max_cpu_ns: Default::default(),
                last_run_at: Default::default(),
            },
            CopyHandle { requests: sender, events },
        )
    }

    /// Advances the copy. Call this between iterations. Returns the time of the next call, if work remains.
    pub(crate) fn poll(&mut self, replicator: &mut Replicator<AnyMachine>, io: &mut SystemIo) -> Option<HostTime> {
        self.handle_requests(replicator, io);
        // Even the slowest workload makes progress, so its log can exceed the budget.
        if replicator.join_backlog_bytes() > Some(JOIN_LOG_BUDGET_BYTES) && self.is_short_of_memory() {
            replicator.abort_join(JoinFailure::NoMemory);
        }
        if !self.is_active() {
            return None;
        }
        let started = clock::now();
        let cpu_before_ns = clock::thread_cpu_time_ns();
        let next_poll = self.step(replicator, io);
        self.last_run_at = clock::now();
        let paused = self.last_run_at.since(started);
        // Most iterations have nothing to do, and would dominate the percentiles.
        if paused >= MIN_PAUSE {
            self.pauses.add_sample(paused);
        }
        self.max_cpu_ns = self.max_cpu_ns.max(clock::thread_cpu_time_ns() - cpu_before_ns);
        let pauses = self.pauses.summary();
        let pause = Latency { p50_ns: pauses.p50_ns, p99_ns: pauses.p99_ns, max_ns: pauses.max_ns };
        io.status.lock().copy = CopyStats { pause, work_max_ns: self.max_cpu_ns };
        next_poll
    }

    /// Returns whether a copy holds or has requested the machine's copy-on-write snapshot.
    pub(crate) fn is_active(&self) -> bool {
        !matches!(self.stage, Stage::Idle)
    }

    fn handle_requests(&mut self, replicator: &mut Replicator<AnyMachine>, io: &mut SystemIo) {
        while let Ok(request) = self.requests.try_recv() {
            match request {
                CopyRequest::Start { messages, receiver } => {
                    self.abandon(replicator);
                    self.receiver = receiver;
                    self.stage = Stage::Requested(clock::thread_cpu_time_ns(), messages);
                }
                CopyRequest::SnapshotDisks => {
                    replicator.mark_join_disks(io);
                    io.begin_disk_snapshots();
                }
                CopyRequest::AttachPeer(NewBackup { id: peer, address }, link, reader) => {
                    io.set_link(peer, address, link, &replicator.backups());
                    replicator.handle_joining_backup_ready(clock::now(), peer);
                    // Start reading only now, because the protocol must know the peer before its first
                    // message.
                    if let Err(error) = io.add_link_reader(peer, *reader) {
                        tracing::warn!(%error, "cannot poll the link to the new backup");
                        replicator.abort_join(JoinFailure::LinkLost);
                    }
                }
                CopyRequest::Finish => {
                    if let Stage::ReadByConsumer(messages) = &self.stage {
                        // The queue is empty. A consumer that is gone cancels the copy.
                        let _ = messages.try_send(Delivery::Message(CopyMessage::End));
                        self.finish(replicator);
                    }
                }
                CopyRequest::Cancel => {
                    replicator.cancel_join();
                    self.abandon(replicator);
                }
            }
        }
    }

    fn step(&mut self, replicator: &mut Replicator<AnyMachine>, io: &mut SystemIo) -> Option<HostTime> {
        match core::mem::take(&mut self.stage) {
            Stage::Idle => None,
            Stage::Requested(requested_cpu_ns, messages) => {
                self.try_begin_snapshot(replicator, io, requested_cpu_ns, messages)
            }
            // The protocol has dropped the joining backup.
            Stage::Sizing(_) | Stage::Reading(_) | Stage::ReadByConsumer(_)
                if replicator.join_backlog_bytes().is_none() =>
            {
                self.finish(replicator);
                None
            }
            // The snapshot can grow as large as the machine's RAM. Abort the copy before the host runs out of memory
            // and kills the workload.
            Stage::Sizing(_) | Stage::Reading(_) | Stage::ReadByConsumer(_) if self.is_short_of_memory() => {
                replicator.abort_join(JoinFailure::NoMemory);
                self.finish(replicator);
                None
            }
            Stage::Sizing(messages) => {
                let deadline = self.budget_deadline();
                let mut snapshot_size = None;
                while snapshot_size.is_none() && clock::now() < deadline {
                    snapshot_size = replicator.machine().compute_snapshot_size(PAGES_PER_BATCH);
                }
                if let Some(bytes) = snapshot_size {
                    // The queue has space, because it holds at most the `SnapshotStarted` message.
                    let _ = messages.try_send(Delivery::Message(CopyMessage::Size(bytes)));
                    self.stage = Stage::Reading(messages);
                } else {
                    self.stage = Stage::Sizing(messages);
                }
                Some(clock::now())
            }
            Stage::Reading(messages) => self.read(replicator, messages),
            stage @ Stage::ReadByConsumer(_) => {
                self.stage = stage;
                Some(self.next_memory_check)
            }
        }
    }

    fn try_begin_snapshot(
        &mut self,
        replicator: &mut Replicator<AnyMachine>,
        io: &mut SystemIo,
        requested_cpu_ns: u64,
        messages: SyncSender<Delivery>,
    ) -> Option<HostTime> {
        // Measure the wait since the request in CPU time, so that time during which this thread was descheduled does
        // not count.
        let cpu_ns = clock::thread_cpu_time_ns() - requested_cpu_ns;
        let requested_at = HostTime(clock::now().0.saturating_sub(cpu_ns));
        match replicator.begin_join(io, requested_at) {
            JoinStart::Ready(snapshot) => {
                if !self.receiver.is_backup {
                    replicator.discard_join_log();
                }
                // The history or an observer may have a snapshot. They give it up because the copy is active.
                replicator.machine().discard_snapshot();
                if self.receiver.has_boot_files
                    && let Some(process) = replicator.machine().guest_process()
                {
                    process.omit_boot_files_from_next_snapshot();
                }
                replicator.machine().begin_snapshot();
                // Within one iteration, the machine and its disks are consistent.
                if !self.receiver.gets_later_disks(&snapshot) {
                    io.begin_disk_snapshots();
                }
                // The queue is empty. A consumer that is gone cancels the copy.
                let _ = messages.try_send(Delivery::Message(CopyMessage::SnapshotStarted(snapshot)));
                if let Some(reader) = replicator.machine().guest_process().and_then(|process| process.snapshot_reader())
                {
                    let _ = messages.try_send(Delivery::Reader(reader));
                    self.stage = Stage::ReadByConsumer(messages);
                } else {
                    self.stage = Stage::Sizing(messages);
                }
                Some(clock::now())
            }
            JoinStart::Retry => {
                replicator.machine().discard_snapshot();
                self.stage = Stage::Requested(requested_cpu_ns, messages);
                Some(clock::now())
            }
            JoinStart::Unavailable => None,
        }
    }

    fn read(&mut self, replicator: &mut Replicator<AnyMachine>, messages: SyncSender<Delivery>) -> Option<HostTime> {
        let deadline = self.budget_deadline();
        let mut has_more = true;
        while has_more && self.bytes.len() < CHUNK_BYTES && clock::now() < deadline {
            has_more = replicator.machine().read_snapshot(PAGES_PER_BATCH, &mut self.bytes);
        }
        if has_more && self.bytes.len() < CHUNK_BYTES {
            self.stage = Stage::Reading(messages);
            return Some(clock::now());
        }
        if !self.bytes.is_empty() {
            let chunk = CopyMessage::Bytes(core::mem::take(&mut self.bytes));
            match messages.try_send(Delivery::Message(chunk)) {
                Ok(()) => {}
                Err(TrySendError::Full(Delivery::Message(CopyMessage::Bytes(bytes)))) => {
                    self.bytes = bytes;
                    self.stage = Stage::Reading(messages);
                    return Some(clock::now().after(RETRY_DELAY));
                }
                Err(_) => {
                    replicator.cancel_join();
                    self.finish(replicator);
                    return None;
                }
            }
        }
        if has_more {
            self.stage = Stage::Reading(messages);
            return Some(clock::now());
        }
        if messages.try_send(Delivery::Message(CopyMessage::End)).is_err() {
            self.stage = Stage::Reading(messages);
            return Some(clock::now().after(RETRY_DELAY));
        }
        self.finish(replicator);
        None
    }

    /// Returns when this iteration's time budget ends.
    fn budget_deadline(&self) -> HostTime {
        let now = clock::now();
        now.after((now.since(self.last_run_at) / 4).clamp(TIME_BUDGET, MAX_TIME_BUDGET))
    }

    fn is_short_of_memory(&mut self) -> bool {
        let now = clock::now();
        let is_due = now >= self.next_memory_check;
        if is_due {
            self.next_memory_check = now.after(MEMORY_CHECK_INTERVAL);
        }
        is_due && memory::is_low()
    }

    /// Ends the copy, if there is one. Without one that has begun, the machine's snapshot belongs to someone else.
    fn abandon(&mut self, replicator: &mut Replicator<AnyMachine>) {
        match self.stage {
            Stage::Idle | Stage::Requested(..) => self.stage = Stage::Idle,
            Stage::Sizing(_) | Stage::Reading(_) | Stage::ReadByConsumer(_) => self.finish(replicator),
        }
    }

    /// Ends the copy and releases the snapshot.
    fn finish(&mut self, replicator: &mut Replicator<AnyMachine>) {
        self.stage = Stage::Idle;
        self.bytes = Vec::new();
        replicator.machine().discard_snapshot();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_api::spec::{Machine, VmSpec};
    use pollux_api::{ByteSize, Spec};
    use pollux_protocol::Primary;
    use pollux_replication::PrimaryLoop;
    use pollux_types::{Generation, Lsn};

    const TINY_KERNEL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../guests/tiny/tiny.elf");

    /// A copy for a snapshot is cancelled after it has ended. The history may have begun its own snapshot by then.
    #[test]
    fn late_cancellation_keeps_the_snapshot_of_another_job() {
        let machine = Machine::Riscv(VmSpec { kernel: Some(TINY_KERNEL.into()), ..VmSpec::default() });
        let spec = Spec { machine, memory: Some(ByteSize(16 << 20)), ..Spec::default() };
        let machine = crate::machine::factory(&spec).boot(&spec, &[], None).expect("boot the machine");
        let settings = crate::settings::settings(&spec);
        let now = clock::now();
        let protocol = Primary::new_unprotected(settings.protocol.clone(), Generation(1), now, Lsn(1));
        let mut replicator =
            Replicator::Primary(Box::new(PrimaryLoop::new(machine, protocol, settings, now, Vec::new())));
        let mut io = SystemIo::new().expect("create the poller");
        let (mut copier, handle) = MachineCopier::new(io.sender());

        replicator.machine().begin_snapshot();
        let _stream = handle.start_copy(CopyReceiver::default());
        handle.cancel();
        handle.cancel();
        copier.poll(&mut replicator, &mut io);
        assert!(!copier.is_active());
        assert!(replicator.machine().inspector().expect("a VM has an inspector").snapshot_icount().is_some());
    }
}
