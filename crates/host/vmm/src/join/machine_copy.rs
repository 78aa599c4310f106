//! Copies the machine of a running workload for a new backup or a snapshot. This code runs on the guest's thread,
//! between iterations of the replication loop.
//!
//! ```text
//!  reprotect thread                              guest's thread
//!     CopyRequest::Start ─────────────────────►  begins a snapshot of the machine and its disks
//!     ◄── SnapshotStarted, Size, Bytes, End      reads a few pages per iteration
//!     CopyRequest::AttachPeer ────────────────►  sends the log since the snapshot to the new replica
//! ```
//!
//! Invariants: the workload never waits for the consumer, the queue is bounded, and a cancelled copy releases all its
//! resources.
//!
//! [`crate::join::reprotect`] transmits the copy, and the machine implements the copy-on-write snapshot.

use crate::host_io::SystemIo;
use crate::host_io::join_state::NewBackup;
use crate::machine::AnyMachine;
use crate::memory;
use pollux_api::{CopyStats, Latency};
use pollux_io::clock;
use pollux_io::events::EventSender;
use pollux_io::link::{LinkReader, LinkSender};
use pollux_protocol::{HoldStats, JoinFailure};
use pollux_replica::{Event, HostTime, JoinSnapshot, JoinStart, Replicator};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, SyncSender, TrySendError, channel, sync_channel};

/// Minimum and maximum time spent on the copy per iteration. The minimum is a quarter of a time slice. If
/// iterations take longer, because the host is busy or the guest is a separate process, the budget is a
/// quarter of the last iteration.
const TIME_BUDGET_NS: u64 = 50_000;
const MAX_TIME_BUDGET_NS: u64 = 1_000_000;
/// Pages processed between two reads of the clock.
const PAGES_PER_BATCH: usize = 8;
/// Approximate size of one chunk.
const CHUNK_BYTES: usize = 256 << 10;
const MAX_QUEUED_CHUNKS: usize = 16;
/// Delay before retrying when the queue is full.
const RETRY_DELAY_NS: u64 = 1_000_000;
/// How often the host's available memory is checked.
const MEMORY_CHECK_INTERVAL_NS: u64 = 50_000_000;
/// Shorter pauses are left out of the statistics.
const MIN_PAUSE_NS: u64 = 10_000;

/// A message from the guest's thread to the consumer of a copy.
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

/// A request to the guest's thread.
#[derive(Debug)]
pub(crate) enum CopyRequest {
    Start { messages: SyncSender<CopyMessage>, omits_boot_files: bool },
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

    /// Starts a copy and returns its messages. The channel disconnects early if the replica cannot accept a
    /// backup now.
    #[must_use]
    pub(crate) fn start_copy(&self, omits_boot_files: bool) -> Receiver<CopyMessage> {
        let (messages, receiver) = sync_channel(MAX_QUEUED_CHUNKS);
        self.send(CopyRequest::Start { messages, omits_boot_files });
        receiver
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
    Requested(u64, SyncSender<CopyMessage>),
    /// The snapshot's size is being computed. The next stage reads its content.
    Sizing(SyncSender<CopyMessage>),
    Reading(SyncSender<CopyMessage>),
}

/// The guest thread's side of a machine copy.
#[derive(Debug)]
pub(crate) struct MachineCopier {
    requests: Receiver<CopyRequest>,
    stage: Stage,
    /// Whether the receiver of the current copy has the boot files.
    omits_boot_files: bool,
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
        let (stage, bytes, pauses, next_memory_check, max_cpu_ns, last_run_at) = Default::default();
        (
            Self {
                requests,
                stage,
                omits_boot_files: false,
                bytes,
                pauses,
                next_memory_check,
                max_cpu_ns,
                last_run_at,
            },
            CopyHandle { requests: sender, events },
        )
    }

    /// Advances the copy. Call this between iterations. Returns the time of the next call, if work remains.
    pub(crate) fn poll(&mut self, replicator: &mut Replicator<AnyMachine>, io: &mut SystemIo) -> Option<HostTime> {
        let started = (!matches!(self.stage, Stage::Idle)).then(|| (clock::now(), clock::thread_cpu_time_ns()));
        let next_poll = self.step(replicator, io);
        io.join.is_replacement_ready.store(replicator.is_replacement_ready(), Ordering::Release);
        if let Some((started, cpu_ns)) = started {
            self.last_run_at = clock::now();
            let (paused_ns, cpu_ns) = (clock::now().since(started), clock::thread_cpu_time_ns() - cpu_ns);
            // Most iterations have nothing to do, and would dominate the percentiles.
            if paused_ns >= MIN_PAUSE_NS {
                self.pauses.add_sample(paused_ns);
            }
            self.max_cpu_ns = self.max_cpu_ns.max(cpu_ns);
            let pauses = self.pauses.summary();
            let pause = Latency { p50_ns: pauses.p50_ns, p99_ns: pauses.p99_ns, max_ns: pauses.max_ns };
            io.status.lock().copy = CopyStats { pause, work_max_ns: self.max_cpu_ns };
        }
        next_poll
    }

    /// Returns whether a copy holds or has requested the machine's copy-on-write snapshot.
    pub(crate) fn is_active(&self) -> bool {
        !matches!(self.stage, Stage::Idle)
    }

    fn step(&mut self, replicator: &mut Replicator<AnyMachine>, io: &mut SystemIo) -> Option<HostTime> {
        while let Ok(request) = self.requests.try_recv() {
            match request {
                CopyRequest::Start { messages, omits_boot_files } => {
                    self.finish(replicator);
                    self.omits_boot_files = omits_boot_files;
                    self.stage = Stage::Requested(clock::thread_cpu_time_ns(), messages);
                }
                CopyRequest::AttachPeer(NewBackup { id: peer, address, replaces }, link, reader) => {
                    io.set_link(peer, address, link, &replicator.backups());
                    replicator.handle_joining_backup_ready(clock::now(), peer, replaces);
                    // Start reading only now, because the protocol must know the peer before its first
                    // message.
                    if let Err(error) = io.add_link_reader(peer, *reader) {
                        tracing::warn!(%error, "cannot poll the link to the new backup");
                        replicator.abort_join(JoinFailure::LinkLost);
                    }
                }
                CopyRequest::Cancel => {
                    replicator.cancel_join();
                    self.finish(replicator);
                }
            }
        }
        match core::mem::take(&mut self.stage) {
            Stage::Idle => None,
            Stage::Requested(requested_cpu_ns, messages) => {
                self.try_begin_snapshot(replicator, io, requested_cpu_ns, messages)
            }
            // The protocol has dropped the joining backup.
            Stage::Sizing(_) | Stage::Reading(_) if replicator.join_backlog_bytes().is_none() => {
                self.finish(replicator);
                None
            }
            // The snapshot can grow as large as the machine's RAM. Abort the copy before the host runs out of memory
            // and kills the workload.
            Stage::Sizing(_) | Stage::Reading(_) if self.is_short_of_memory() => {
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
                // The queue has space, because it holds at most the `SnapshotStarted` message.
                let _ = snapshot_size.map(|bytes| messages.try_send(CopyMessage::Size(bytes)));
                self.stage = if snapshot_size.is_some() { Stage::Reading(messages) } else { Stage::Sizing(messages) };
                Some(clock::now())
            }
            Stage::Reading(messages) => self.read(replicator, messages),
        }
    }

    fn try_begin_snapshot(
        &mut self,
        replicator: &mut Replicator<AnyMachine>,
        io: &mut SystemIo,
        requested_cpu_ns: u64,
        messages: SyncSender<CopyMessage>,
    ) -> Option<HostTime> {
        // Measure the wait since the request in CPU time, so that time during which this thread was descheduled does
        // not count.
        let cpu_ns = clock::thread_cpu_time_ns() - requested_cpu_ns;
        let requested_at = HostTime(clock::now().0.saturating_sub(cpu_ns));
        match replicator.begin_join(io, requested_at) {
            JoinStart::Ready(snapshot) => {
                if self.omits_boot_files
                    && let Some(process) = replicator.machine().guest_process()
                {
                    process.omit_boot_files_from_next_snapshot();
                }
                // Begin both snapshots within one iteration, so that the machine and its disks are consistent.
                replicator.machine().begin_snapshot();
                io.begin_disk_snapshots();
                let _ = messages.try_send(CopyMessage::SnapshotStarted(snapshot));
                self.stage = Stage::Sizing(messages);
                Some(clock::now())
            }
            JoinStart::Retry => {
                self.stage = Stage::Requested(requested_cpu_ns, messages);
                Some(clock::now())
            }
            JoinStart::Unavailable => None,
        }
    }

    fn read(&mut self, replicator: &mut Replicator<AnyMachine>, messages: SyncSender<CopyMessage>) -> Option<HostTime> {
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
            match messages.try_send(CopyMessage::Bytes(core::mem::take(&mut self.bytes))) {
                Ok(()) => {}
                Err(TrySendError::Full(CopyMessage::Bytes(bytes))) => {
                    self.bytes = bytes;
                    self.stage = Stage::Reading(messages);
                    return Some(clock::now().after(RETRY_DELAY_NS));
                }
                Err(_) => {
                    replicator.cancel_join();
                    self.finish(replicator);
                    return None;
                }
            }
        }
        if has_more || messages.try_send(CopyMessage::End).is_err() {
            self.stage = Stage::Reading(messages);
            return Some(clock::now().after(if has_more { 0 } else { RETRY_DELAY_NS }));
        }
        self.finish(replicator);
        None
    }

    /// Returns when this iteration's time budget ends.
    fn budget_deadline(&self) -> HostTime {
        let now = clock::now();
        now.after((now.since(self.last_run_at) / 4).clamp(TIME_BUDGET_NS, MAX_TIME_BUDGET_NS))
    }

    fn is_short_of_memory(&mut self) -> bool {
        let now = clock::now();
        let is_due = now >= self.next_memory_check;
        if is_due {
            self.next_memory_check = now.after(MEMORY_CHECK_INTERVAL_NS);
        }
        is_due && memory::is_low()
    }

    /// Ends the copy and releases the snapshot.
    fn finish(&mut self, replicator: &mut Replicator<AnyMachine>) {
        self.stage = Stage::Idle;
        self.bytes = Vec::new();
        replicator.machine().discard_snapshot();
    }
}
