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
//! `pollux-observer` interprets the memory, and `pollux-riscv` implements the snapshot. The observer of a native
//! workload sends `queries` instead.

mod age;
mod client;
mod queries;
mod session;

pub use client::InspectClient;
pub(crate) use session::Purpose;

use crate::machine::AnyMachine;
use crate::memory;
use age::{Age, BackupProgress};
use pollux_api::server::HandlerResult;
use pollux_api::{Error, ErrorCode, InspectSnapshotInfo, StreamRequest, wire};
use pollux_io::clock;
use pollux_io::events::EventSender;
use pollux_machine::{CowSnapshot, Inspect};
use pollux_replication::{Event, HostTime, Replicator};
use pollux_types::{GuestAddr, Icount, PAGE_BYTES};
use queries::QuerySessions;
use session::{EndCause, InspectSession, Reply};
use std::collections::VecDeque;
use std::io::BufReader;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel, sync_channel};
use std::time::Duration;

/// How long an observer may hold a snapshot, and how long a client that copies it may take for each chunk.
pub const MAX_SESSION_DURATION: Duration = Duration::from_secs(10);
/// A session ends after this time without a request.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of one read.
pub const MAX_READ_BYTES: u32 = 256 << 10;
/// Bytes read at each address of a gather request.
pub const GATHER_BYTES: usize = 256;
/// Maximum number of addresses in a gather request, chosen so that they fit into one message.
pub const MAX_GATHER_ADDRESSES: usize = 160;
/// Bytes hashed at each address of a hash request, and its maximum number of addresses.
pub const HASHED_BYTES: usize = 32 << 10;
pub const MAX_HASHED_ADDRESSES: usize = 64;
/// Time spent on a search per iteration of the replication loop.
const TIME_BUDGET: Duration = Duration::from_micros(50);
/// Pages processed between two reads of the clock.
const PAGES_PER_BATCH: u64 = 64;
/// How long a snapshot waits for an instant at which no CPU is in the middle of kernel work.
const QUIESCE_TIMEOUT: Duration = Duration::from_millis(20);
/// How often the host's available memory is checked.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How often an observer that waits for the guest's exit is told that the replica still runs.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often requests are polled after the replication loop has finished.
const EXIT_POLL_INTERVAL: Duration = Duration::from_micros(50);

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
    /// Returns the request that is waiting, if any. An observer with such a request is not idle, however long an
    /// iteration of the replication loop has taken.
    fn next_request(&self, now: HostTime) -> Result<Option<StreamRequest>, EndCause> {
        match self.session.requests.try_recv() {
            Ok(request) => Ok(Some(request)),
            Err(TryRecvError::Disconnected) => Err(EndCause::Closed),
            Err(TryRecvError::Empty) if now > self.last_request_at.after(IDLE_TIMEOUT) => Err(EndCause::Idle),
            Err(TryRecvError::Empty) => Ok(None),
        }
    }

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
            StreamRequest::Hash { seed, addresses } => {
                machine.inspector().and_then(|snapshot| hash_all(snapshot, seed, &addresses))
            }
            StreamRequest::Snapshot => match next_snapshot_chunk(machine) {
                // A copy is finite, so each chunk renews the session for its whole duration.
                chunk @ Some(_) => {
                    let busy_until = now.after(MAX_SESSION_DURATION);
                    return (Self { started: now, ..self }.reply(Reply::Bytes(chunk), busy_until), false);
                }
                None => None,
            },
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
        self.started.after(MAX_SESSION_DURATION).min(self.last_request_at.after(IDLE_TIMEOUT))
    }
}

/// The guest thread's side of inspection.
#[derive(Debug)]
pub(crate) struct Inspector {
    sessions: Receiver<InspectSession>,
    /// The sessions that wait for a snapshot of their own.
    queued: VecDeque<InspectSession>,
    awaiting_exit: Vec<InspectSession>,
    /// The sessions that get the current snapshot next, which shows a boot that has ended.
    sharing: Vec<InspectSession>,
    queries: QuerySessions,
    age: Age,
    stage: Stage,
    next_memory_check: HostTime,
}

impl Inspector {
    pub(crate) fn new(events: EventSender) -> (Self, InspectSessions) {
        let (sender, sessions) = channel();
        let inspector = Self {
            sessions,
            queued: Default::default(),
            awaiting_exit: Default::default(),
            sharing: Default::default(),
            queries: Default::default(),
            age: Default::default(),
            stage: Default::default(),
            next_memory_check: Default::default(),
        };
        (inspector, InspectSessions { sessions: sender, events })
    }

    /// Follows the machine after each iteration: accepts new sessions, and keeps the memory of a guest that reboots.
    /// `heard_at` is when the last message of a peer arrived. `is_copied` means that a machine copy has the snapshot.
    pub(crate) fn track(&mut self, replicator: &mut Replicator<AnyMachine>, heard_at: HostTime, is_copied: bool) {
        let backup = matches!(replicator, Replicator::Backup(_)).then(|| {
            let status = replicator.status();
            let is_log_complete = replicator.strategy().backup_executes();
            BackupProgress { received: status.lsn, executed: status.acked, heard_at, is_log_complete }
        });
        let machine = replicator.machine();
        self.age.update(clock::now(), (machine.icount(), machine.time()), backup);
        // A session that arrives during a reboot waits for the next one.
        if machine.is_reboot_pending() {
            if !is_copied {
                self.show_last_state(machine);
            }
            return;
        }
        while let Ok(session) = self.sessions.try_recv() {
            self.awaiting_exit.retain(|session| session.requests.try_recv() == Err(TryRecvError::Empty));
            match session.purpose {
                Purpose::AwaitExit => self.awaiting_exit.push(session),
                Purpose::Observe if machine.guest_process().is_some() => self.start_queries(session, machine),
                _ => self.queued.push_back(session),
            }
        }
    }

    /// Starts the sessions that wait for the guest's exit, and ends any other that holds the snapshot.
    fn show_last_state(&mut self, machine: &mut AnyMachine) {
        let sessions = std::mem::take(&mut self.awaiting_exit);
        if machine.guest_process().is_some() {
            for session in sessions {
                self.start_queries(session, machine);
            }
        } else if !sessions.is_empty() {
            machine.begin_snapshot();
            self.sharing = sessions;
            self.stage = self.pass_snapshot_on(machine);
        }
    }

    /// Serves the sessions that have waited for the exit of the guest, for at most [`MAX_SESSION_DURATION`].
    pub(crate) fn serve_last_state(&mut self, replicator: &mut Replicator<AnyMachine>) {
        if self.awaiting_exit.is_empty() {
            return;
        }
        // An observer must not wait for another of its sessions meanwhile.
        self.sessions = channel().1;
        self.queued = VecDeque::new();
        self.show_last_state(replicator.machine());
        let started = std::time::Instant::now();
        while (self.is_active() || !self.queries.sessions.is_empty()) && started.elapsed() < MAX_SESSION_DURATION {
            self.poll(replicator, false);
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
    }

    /// Tells the observer that its session has started. Returns the instant that it sees.
    fn announce(&self, session: &InspectSession, machine: &AnyMachine) -> Icount {
        let snapshot = machine.inspector();
        let (age_ns, idle_ns) = self.age.age_and_idle_ns();
        let icount = snapshot.and_then(Inspect::snapshot_icount).unwrap_or(machine.icount());
        let (memory, harts) = snapshot.map(|it| (it.inspect_range(), it.inspect_harts())).unwrap_or_default();
        let info = InspectSnapshotInfo { icount: icount.0, memory: (memory.start, memory.end), harts, age_ns, idle_ns };
        let _ = session.replies.try_send(Reply::SnapshotStarted(info));
        icount
    }

    fn start_queries(&mut self, session: InspectSession, machine: &AnyMachine) {
        self.announce(&session, machine);
        self.queries.add(session);
    }

    /// Gives the machine's current snapshot to `session`.
    fn activate(&self, session: InspectSession, machine: &AnyMachine) -> Stage {
        let icount = self.announce(&session, machine);
        let now = clock::now();
        Stage::Active(ActiveSession { session, icount, started: now, last_request_at: now })
    }

    /// Gives the snapshot to the next session that shares it, or else releases it.
    fn pass_snapshot_on(&mut self, machine: &mut AnyMachine) -> Stage {
        let Some(session) = self.sharing.pop() else {
            machine.discard_snapshot();
            return Stage::Idle;
        };
        self.activate(session, machine)
    }

    /// Advances the sessions between iterations. `is_preempted` means that another job holds or has requested
    /// the snapshot. Returns the time of the next call, if work remains.
    pub(crate) fn poll(&mut self, replicator: &mut Replicator<AnyMachine>, is_preempted: bool) -> Option<HostTime> {
        let has_queries = match replicator.machine().guest_process() {
            Some(process) => self.queries.poll(process),
            None => false,
        };
        let snapshot_at = self.poll_snapshot(replicator, is_preempted);
        has_queries.then(clock::now).or(snapshot_at)
    }

    fn poll_snapshot(&mut self, replicator: &mut Replicator<AnyMachine>, is_preempted: bool) -> Option<HostTime> {
        if matches!(self.stage, Stage::Idle) && self.queued.is_empty() {
            return None;
        }
        let now = clock::now();
        if let Some(cause) = self.end_cause(replicator.machine(), is_preempted, now) {
            self.end_sessions(cause);
            if !is_preempted {
                replicator.machine().discard_snapshot();
            }
            return Some(now);
        }
        let (stage, has_more) = match std::mem::take(&mut self.stage) {
            Stage::Idle => (Stage::Requested(self.queued.pop_front()?, now), true),
            Stage::Requested(session, _) if is_preempted => {
                session.end(EndCause::Preempted);
                (Stage::Idle, true)
            }
            Stage::Requested(session, requested_at) if is_consistent(replicator, now.since(requested_at)) => {
                replicator.machine().begin_snapshot();
                (self.activate(session, replicator.machine()), true)
            }
            stage @ Stage::Requested(..) => (stage, true),
            Stage::Active(active) => match active.next_request(now) {
                Ok(Some(request)) => active.handle_request(request, replicator.machine(), now),
                Ok(None) => (Stage::Active(active), false),
                Err(cause) => {
                    active.session.end(cause);
                    (self.pass_snapshot_on(replicator.machine()), true)
                }
            },
            Stage::Searching(active, from, text) => {
                let find = |snapshot| search(snapshot, from, text.as_bytes(), now.after(TIME_BUDGET));
                match replicator.machine().inspector().map_or(Ok(None), find) {
                    Ok(found) => (active.reply(Reply::Page(found), now), false),
                    Err(next) => (Stage::Searching(active, next, text), true),
                }
            }
        };
        self.stage = stage;
        // A request wakes this thread, but a hung observer does not, so schedule a call at the deadline.
        match &self.stage {
            Stage::Active(active) if !has_more => Some(active.deadline().after(Duration::from_nanos(1))),
            _ => Some(now),
        }
    }

    /// Returns why the session that holds the snapshot must end, whatever its observer does.
    fn end_cause(&mut self, machine: &AnyMachine, is_preempted: bool, now: HostTime) -> Option<EndCause> {
        let (Stage::Active(active) | Stage::Searching(active, ..)) = &self.stage else { return None };
        if is_preempted {
            return Some(EndCause::Preempted);
        }
        if now > active.started.after(MAX_SESSION_DURATION) {
            return Some(EndCause::TooLong);
        }
        if machine.inspector().is_some_and(|snapshot| snapshot.snapshot_icount() != Some(active.icount)) {
            return Some(EndCause::Closed);
        }
        self.is_short_of_memory(now).then_some(EndCause::LowMemory)
    }

    /// Ends the session that holds the snapshot, and those that would get it next.
    fn end_sessions(&mut self, cause: EndCause) {
        if let Stage::Active(active) | Stage::Searching(active, ..) = std::mem::take(&mut self.stage) {
            active.session.end(cause);
        }
        for session in self.sharing.drain(..) {
            session.end(cause);
        }
    }

    /// Returns whether an observer holds the machine's snapshot.
    pub(crate) fn is_active(&self) -> bool {
        matches!(self.stage, Stage::Active(_) | Stage::Searching(..))
    }

    fn is_short_of_memory(&mut self, now: HostTime) -> bool {
        let is_due = now >= self.next_memory_check;
        if is_due {
            self.next_memory_check = now.after(MEMORY_CHECK_INTERVAL);
        }
        is_due && memory::is_low()
    }
}

/// Returns whether a snapshot for which a session has waited `waited` should be taken now.
fn is_consistent(replicator: &mut Replicator<AnyMachine>, waited: Duration) -> bool {
    match replicator.machine().inspector() {
        // A backup in the middle of applying a checkpoint has no consistent state.
        Some(machine) => !machine.is_mid_step() && (machine.is_quiescent() || waited > QUIESCE_TIMEOUT),
        None => replicator.request_step_boundary(),
    }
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

/// Returns the hash by which an observer finds that its copy of `bytes` is current. The guest must not know `seed`.
#[must_use]
pub fn hash_memory(bytes: &[u8], seed: u64) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(bytes, seed)
}

/// Returns `None` if any range is not RAM.
fn hash_all(machine: &dyn Inspect, seed: u64, addresses: &[u64]) -> Option<Vec<u8>> {
    let mut hashes = Vec::new();
    let mut bytes = vec![0; HASHED_BYTES];
    for address in addresses.iter().take(MAX_HASHED_ADDRESSES) {
        machine.inspect_memory(GuestAddr(*address), &mut bytes).then_some(())?;
        hashes.extend(hash_memory(&bytes, seed).to_le_bytes());
    }
    Some(hashes)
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

/// Returns the error for an observer whose session has ended.
fn end_error(cause: EndCause) -> Error {
    let text = match cause {
        EndCause::Preempted => "it is being copied for a backup, a snapshot or the history".to_owned(),
        EndCause::TooLong => format!("a live inspection ends after {MAX_SESSION_DURATION:?}"),
        EndCause::Idle => format!("the observer has sent no request for {IDLE_TIMEOUT:?}"),
        EndCause::LowMemory => "the host is short of memory".to_owned(),
        EndCause::Busy => "timed out waiting for the replica or for other observers".to_owned(),
        EndCause::Closed => "the snapshot has been released".to_owned(),
    };
    let error = Error::new(ErrorCode::WrongState, format!("cannot inspect the machine: {text}"));
    error.hint("try again, or observe a saved snapshot")
}

/// Opens sessions with the guest's thread.
#[derive(Clone, Debug)]
pub(crate) struct InspectSessions {
    sessions: Sender<InspectSession>,
    events: EventSender,
}

impl InspectSessions {
    /// Serves an observer until it disconnects or its snapshot is released.
    pub(crate) fn serve(&self, purpose: Purpose, connection: &mut BufReader<&UnixStream>) -> HandlerResult {
        let (request_sender, requests) = sync_channel(1);
        // The session can end before this thread has read the last reply.
        let (replies, responses) = sync_channel(2);
        let _ = self.sessions.send(InspectSession { purpose, requests, replies });
        let stream = *connection.get_ref();
        let _ = stream.set_read_timeout(Some(MAX_SESSION_DURATION));
        if wire::send(stream, &(), &[]).is_err() {
            return Ok(None);
        }
        let mut is_waiting = purpose == Purpose::AwaitExit;
        while self.events.send(Event::Wakeup).is_ok() {
            if is_waiting && wire::send(stream, &None::<InspectSnapshotInfo>, &[]).is_err() {
                break;
            }
            // Another observer may hold the snapshot for a full session first.
            let timeout = if is_waiting { KEEPALIVE_INTERVAL } else { MAX_SESSION_DURATION * 2 };
            let sent = match responses.recv_timeout(timeout) {
                Err(RecvTimeoutError::Timeout) if is_waiting => continue,
                Ok(Reply::SnapshotStarted(state)) => wire::send(stream, &state, &[]),
                Ok(Reply::Bytes(bytes)) => wire::send(stream, &bytes.is_some(), &bytes.unwrap_or_default()),
                Ok(Reply::Page(page)) => wire::send(stream, &page, &[]),
                Ok(Reply::Ended(cause)) => return Err(end_error(cause)),
                Err(RecvTimeoutError::Timeout) => return Err(end_error(EndCause::Busy)),
                Err(RecvTimeoutError::Disconnected) => return Err(end_error(EndCause::Closed)),
            };
            let Ok((request, _)) = sent.and_then(|()| wire::receive(connection)) else {
                break;
            };
            is_waiting = false;
            let _ = request_sender.send(request);
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observer_that_waits_for_a_slow_iteration_is_not_idle() {
        let (observer, requests) = sync_channel(1);
        let (replies, _responses) = sync_channel(1);
        let session = InspectSession { purpose: Purpose::Observe, requests, replies };
        let started = HostTime(0);
        let active = ActiveSession { session, icount: Icount(0), started, last_request_at: started };
        assert!(matches!(active.next_request(started.after(IDLE_TIMEOUT)), Ok(None)));

        let late = started.after(2 * IDLE_TIMEOUT);
        observer.send(StreamRequest::Snapshot).expect("the session is open");
        assert!(matches!(active.next_request(late), Ok(Some(StreamRequest::Snapshot))));
        assert!(matches!(active.next_request(late), Err(EndCause::Idle)));
    }
}
