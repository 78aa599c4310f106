//! Inspection sessions: an observer (a process that analyzes guest memory) reads a copy-on-write snapshot of the
//! machine while the guest continues.
//!
//! ```text
//!  observer (another process)          API server thread                    guest's thread, between iterations
//!     Inspect ────────────────────────► InspectSession ───────────────────► begins a snapshot
//!     ◄── the snapshot's CPU state
//!     Read { address, length } ───────► request ──────────────────────────► copies from the snapshot
//!     ◄── Memory, and the bytes
//! ```
//!
//! Invariants: the VM never waits for an observer, and spends bounded time on it per iteration. An observer that hangs,
//! crashes or misbehaves holds the snapshot for at most [`MAX_SESSION_DURATION`]. The session ends earlier if the host
//! is short of memory or a new backup needs the machine's single snapshot.
//!
//! `pollux-observer` interprets the memory, and `pollux-riscv` implements the snapshot.

use crate::memory;
use pollux_api::server::HandlerResult;
use pollux_api::{
    Connection, Error, ErrorCode, InspectSnapshotInfo, ReplicaRequest, Response, StreamRequest, WorkloadClient, wire,
};
use pollux_io::clock;
use pollux_io::events::EventSender;
use pollux_machine::{CowSnapshot, Inspect};
use pollux_replica::{Event, HostTime, Replicator};
use pollux_types::{GuestAddr, Icount, PAGE_BYTES};
use std::io::BufReader;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Receiver, Sender, SyncSender, TryRecvError, channel, sync_channel};
use std::time::Duration;

/// How long an observer may hold a snapshot.
pub const MAX_SESSION_DURATION: Duration = Duration::from_secs(10);
/// A session ends after this time without a request.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of one read.
pub const MAX_READ_BYTES: u32 = 256 << 10;
/// Bytes read at each address of a gather request.
pub const GATHER_BYTES: usize = 256;
/// Maximum number of addresses in a gather request, chosen so that they fit into one message.
pub const MAX_GATHER_ADDRESSES: usize = 160;
/// Time spent on a search per iteration of the replication loop.
const TIME_BUDGET_NS: u64 = 50_000;
/// Pages processed between two reads of the clock.
const PAGES_PER_BATCH: u64 = 64;
/// How long a snapshot waits for an instant at which no CPU is in the middle of kernel work.
const QUIESCE_TIMEOUT_NS: u64 = 20_000_000;
/// How often the host's available memory is checked.
const MEMORY_CHECK_INTERVAL_NS: u64 = 50_000_000;

/// A reply from the VM's thread.
#[derive(Debug)]
enum Reply {
    SnapshotStarted(InspectSnapshotInfo),
    /// `None` if part of the range is not RAM.
    Bytes(Option<Vec<u8>>),
    Page(Option<u64>),
    Rejected(ErrorCode, &'static str),
}

/// The VM thread's channels to one observer. One request is outstanding at a time.
#[derive(Debug)]
pub(crate) struct InspectSession {
    requests: Receiver<StreamRequest>,
    replies: SyncSender<Reply>,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    /// A session has been waiting for its snapshot since this time.
    Requested(InspectSession, HostTime),
    Active(ActiveSession),
    /// The session is searching, from this address on, for a page that starts with this text.
    Searching(ActiveSession, u64, String),
}

/// A session that holds the snapshot.
#[derive(Debug)]
struct ActiveSession {
    session: InspectSession,
    /// The instruction count at which the snapshot was taken.
    icount: Icount,
    started: HostTime,
    last_request_at: HostTime,
}

impl ActiveSession {
    /// Handles a request. Returns the next stage, and whether more work is ready.
    fn handle_request<M: CowSnapshot>(self, request: StreamRequest, machine: &mut M, now: HostTime) -> (Stage, bool) {
        let bytes = match request {
            StreamRequest::Find { from, text } if text.len() <= PAGE_BYTES as usize => {
                return (Stage::Searching(self, from, text), true);
            }
            StreamRequest::Read { address: addr, length: len } => {
                machine.inspector().and_then(|snapshot| gather(snapshot, &[addr], len.min(MAX_READ_BYTES) as usize))
            }
            StreamRequest::Gather(addrs) => {
                machine.inspector().and_then(|snapshot| gather(snapshot, &addrs, GATHER_BYTES))
            }
            StreamRequest::Snapshot => next_snapshot_chunk(machine),
            _ => None,
        };
        (self.reply(Reply::Bytes(bytes), now), false)
    }

    fn reply(self, reply: Reply, now: HostTime) -> Stage {
        let _ = self.session.replies.try_send(reply);
        Stage::Active(Self { last_request_at: now, ..self })
    }

    /// Returns when the session expires, by total duration or by idle time.
    fn deadline(&self) -> HostTime {
        let after = |time: HostTime, duration: Duration| time.after(duration.as_nanos() as u64);
        after(self.started, MAX_SESSION_DURATION).min(after(self.last_request_at, IDLE_TIMEOUT))
    }
}

/// The guest thread's side of inspection.
#[derive(Debug)]
pub(crate) struct Inspector {
    sessions: Receiver<InspectSession>,
    stage: Stage,
    next_memory_check: HostTime,
}

impl Inspector {
    pub(crate) fn new(events: EventSender) -> (Self, InspectSessions) {
        let (sender, sessions) = channel();
        (
            Self { sessions, stage: Stage::Idle, next_memory_check: HostTime(0) },
            InspectSessions { sessions: sender, events },
        )
    }

    /// Advances the session between iterations. `is_preempted` means that another job holds or has requested
    /// the snapshot. Returns the time of the next call, if work remains.
    pub(crate) fn poll<M: CowSnapshot>(
        &mut self,
        replicator: &mut Replicator<M>,
        is_preempted: bool,
    ) -> Option<HostTime> {
        let now = clock::now();
        let (stage, has_more) = match std::mem::take(&mut self.stage) {
            Stage::Idle => match self.sessions.try_recv().ok() {
                Some(session) => (Stage::Requested(session, now), true),
                None => return None,
            },
            Stage::Requested(session, _) if is_preempted => {
                let _ = session.replies.try_send(Reply::Rejected(
                    ErrorCode::WrongState,
                    "it is being copied for a backup, a snapshot or the history; try again",
                ));
                (Stage::Idle, true)
            }
            Stage::Requested(session, requested_at) => {
                let machine = replicator.machine();
                // A backup in the middle of applying a checkpoint has no consistent state. A machine without
                // inspection support is rejected at once.
                let is_ready = machine.inspector().is_none_or(|snapshot| {
                    !machine.is_mid_step() && (snapshot.is_quiescent() || now.since(requested_at) > QUIESCE_TIMEOUT_NS)
                });
                (
                    if is_ready {
                        start_session(session, machine, now)
                    } else {
                        Stage::Requested(session, requested_at)
                    },
                    true,
                )
            }
            Stage::Active(active) | Stage::Searching(active, ..)
                if is_preempted
                    || now > active.deadline()
                    || replicator.machine().inspector().and_then(|snapshot| snapshot.snapshot_icount())
                        != Some(active.icount)
                    || self.is_short_of_memory(now) =>
            {
                if !is_preempted {
                    replicator.machine().discard_snapshot();
                }
                (Stage::Idle, true)
            }
            Stage::Active(active) => match active.session.requests.try_recv() {
                Ok(request) => active.handle_request(request, replicator.machine(), now),
                Err(TryRecvError::Empty) => (Stage::Active(active), false),
                Err(TryRecvError::Disconnected) => {
                    replicator.machine().discard_snapshot();
                    (Stage::Idle, true)
                }
            },
            Stage::Searching(active, from, text) => {
                let find = |snapshot| search(snapshot, from, text.as_bytes(), now.after(TIME_BUDGET_NS));
                match replicator.machine().inspector().map_or(Ok(None), find) {
                    Ok(found) => (active.reply(Reply::Page(found), now), false),
                    // An observer that waits for a reply is not idle.
                    Err(next) => (Stage::Searching(ActiveSession { last_request_at: now, ..active }, next, text), true),
                }
            }
        };
        self.stage = stage;
        // A request wakes this thread, but a hung observer does not, so schedule a call at the deadline.
        match &self.stage {
            Stage::Active(active) if !has_more => Some(active.deadline().after(1)),
            _ => Some(now),
        }
    }

    /// Returns whether an observer holds the machine's snapshot.
    pub(crate) fn is_active(&self) -> bool {
        matches!(self.stage, Stage::Active(_) | Stage::Searching(..))
    }

    fn is_short_of_memory(&mut self, now: HostTime) -> bool {
        let is_due = now >= self.next_memory_check;
        if is_due {
            self.next_memory_check = now.after(MEMORY_CHECK_INTERVAL_NS);
        }
        is_due && memory::is_low()
    }
}

/// Begins a snapshot and sends its state to the session.
fn start_session<M: CowSnapshot>(session: InspectSession, machine: &mut M, now: HostTime) -> Stage {
    let Some(memory) = machine.inspector().map(|snapshot| snapshot.inspect_range()) else {
        let reason = "native workloads do not support this; use `pollux exec` or `pollux logs`";
        let _ = session.replies.try_send(Reply::Rejected(ErrorCode::Unsupported, reason));
        return Stage::Idle;
    };
    machine.begin_snapshot();
    let Some(snapshot) = machine.inspector() else { return Stage::Idle };
    let icount = snapshot.snapshot_icount().unwrap_or_default();
    let state =
        InspectSnapshotInfo { icount: icount.0, memory: (memory.start, memory.end), harts: snapshot.inspect_harts() };
    let _ = session.replies.try_send(Reply::SnapshotStarted(state));
    Stage::Active(ActiveSession { session, icount, started: now, last_request_at: now })
}

/// Reads `bytes_per_address` bytes at each address. Returns `None` if any range is not RAM.
fn gather(machine: &dyn Inspect, addrs: &[u64], bytes_per_address: usize) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    for addr in addrs.iter().take(MAX_GATHER_ADDRESSES) {
        let from = bytes.len();
        bytes.resize(from + bytes_per_address, 0);
        machine.inspect_memory(GuestAddr(*addr), &mut bytes[from..]).then_some(())?;
    }
    Some(bytes)
}

/// Returns the next chunk of the serialized snapshot: empty while its size is being measured, and `None`
/// after the last one.
fn next_snapshot_chunk<M: CowSnapshot>(machine: &mut M) -> Option<Vec<u8>> {
    let mut chunk = Vec::new();
    let is_measured = machine.compute_snapshot_size(8 * PAGES_PER_BATCH as usize).is_some();
    (!is_measured || machine.read_snapshot(PAGES_PER_BATCH as usize, &mut chunk)).then_some(chunk)
}

/// Searches for a page that starts with `prefix`. If `deadline` passes, returns `Err` with the address at
/// which to resume.
fn search(machine: &dyn Inspect, from: u64, prefix: &[u8], deadline: HostTime) -> Result<Option<u64>, u64> {
    let memory = machine.inspect_range();
    let mut buffer = vec![0; prefix.len()];
    let Some(mut page) = from.max(memory.start).checked_next_multiple_of(PAGE_BYTES) else { return Ok(None) };
    loop {
        for _ in 0..PAGES_PER_BATCH {
            if page >= memory.end {
                return Ok(None);
            }
            if machine.inspect_memory(GuestAddr(page), &mut buffer) && buffer == prefix {
                return Ok(Some(page));
            }
            page += PAGE_BYTES;
        }
        if clock::now() > deadline {
            return Err(page);
        }
    }
}

/// Opens sessions with the guest's thread.
#[derive(Clone, Debug)]
pub(crate) struct InspectSessions {
    sessions: Sender<InspectSession>,
    events: EventSender,
}

impl InspectSessions {
    /// Serves an observer until it disconnects or its snapshot is released.
    pub(crate) fn serve(&self, connection: &mut BufReader<&UnixStream>) -> HandlerResult {
        let (request_sender, requests) = sync_channel(1);
        let (replies, responses) = sync_channel(1);
        let error = |code, cause: &str| Error::new(code, format!("cannot inspect the machine: {cause}"));
        let _ = self.sessions.send(InspectSession { requests, replies });
        let stream = *connection.get_ref();
        let _ = stream.set_read_timeout(Some(MAX_SESSION_DURATION));
        while self.events.send(Event::Wakeup).is_ok() {
            // Another observer may hold the snapshot for a full session first.
            let (response, payload) = match responses.recv_timeout(MAX_SESSION_DURATION * 2) {
                Ok(Reply::SnapshotStarted(state)) => (Response::Frozen(state), Vec::new()),
                Ok(Reply::Bytes(bytes)) => (Response::Memory { present: bytes.is_some() }, bytes.unwrap_or_default()),
                Ok(Reply::Page(page)) => (Response::Page(page), Vec::new()),
                Ok(Reply::Rejected(code, cause)) => return Err(error(code, cause)),
                Err(_) => return Err(error(ErrorCode::WrongState, "the snapshot has been released")),
            };
            let Ok((request, _)) = wire::send(stream, &response, &payload).and_then(|()| wire::receive(connection))
            else {
                break;
            };
            let _ = request_sender.send(request);
        }
        Ok(None)
    }
}

/// The observer's end of a session.
#[derive(Debug)]
pub struct InspectClient {
    connection: Connection,
    /// The machine's state when the snapshot began.
    pub state: InspectSnapshotInfo,
}

impl InspectClient {
    /// Opens a session on a new snapshot of `workload`. Fails with `Unsupported` for a native workload.
    pub fn open(workload: &WorkloadClient) -> Result<Self, Error> {
        match workload.open(ReplicaRequest::Inspect)? {
            (Response::Frozen(state), connection) => Ok(Self { connection, state }),
            (other, _) => Err(other.into_unexpected_error()),
        }
    }

    fn request_bytes(&mut self, request: &StreamRequest) -> Result<Option<Vec<u8>>, Error> {
        self.connection.send(request, &[])?;
        match self.connection.receive()? {
            (Response::Memory { present }, bytes) => Ok(present.then_some(bytes)),
            (other, _) => Err(other.into_unexpected_error()),
        }
    }

    fn read_into(&mut self, request: &StreamRequest, to: &mut [u8]) -> Result<bool, Error> {
        Ok(self
            .request_bytes(request)?
            .filter(|bytes| bytes.len() == to.len())
            .map(|bytes| to.copy_from_slice(&bytes))
            .is_some())
    }

    /// Copies at most [`MAX_READ_BYTES`] bytes of guest physical memory. Returns false if part of the range
    /// is not RAM.
    pub fn read(&mut self, address: u64, to: &mut [u8]) -> Result<bool, Error> {
        self.read_into(&StreamRequest::Read { address, length: to.len() as u32 }, to)
    }

    /// Like [`InspectClient::read`], for up to [`MAX_GATHER_ADDRESSES`] small ranges.
    pub fn gather(&mut self, addresses: &[u64], to: &mut [[u8; GATHER_BYTES]]) -> Result<bool, Error> {
        self.read_into(&StreamRequest::Gather(addresses.into()), to.as_flattened_mut())
    }

    /// Returns the next chunk of the serialized snapshot, which may be empty, or `None` after the last one.
    pub fn next_snapshot_chunk(&mut self) -> Result<Option<Vec<u8>>, Error> {
        self.request_bytes(&StreamRequest::Snapshot)
    }

    /// Returns the first page at or after `from` that starts with `text`.
    pub fn find(&mut self, from: u64, text: &str) -> Result<Option<u64>, Error> {
        self.connection.send(&StreamRequest::Find { from, text: text.into() }, &[])?;
        match self.connection.receive()?.0 {
            Response::Page(page) => Ok(page),
            other => Err(other.into_unexpected_error()),
        }
    }
}
