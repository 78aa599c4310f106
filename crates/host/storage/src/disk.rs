//! The threads that serve disk requests.
//!
//! One thread per disk performs requests in submission order, so both hosts serialize overlapping requests identically,
//! whatever the kernel does. A flush completes only after `fdatasync` has returned. A small checked read may overtake
//! other requests, because its checksum shows that they do not matter to it.
//!
//! A *shared* image is on storage that both hosts access, and only the primary may write to it. Its thread waits at a
//! [`Fence`], and a replica that loses the primary election drops the requests that it has not started. A *replicated*
//! image is private to this host. All its requests are performed and flushed before the replica exits, so two replicas
//! that exit together leave identical images.
//!
//! A short transfer or host error is logged, and reported to the guest as an I/O error. A request that does not return
//! is reported as a hang and does not delay shutdown.

use crate::commit::DiskFormat;
#[cfg(any(test, debug_assertions))]
use crate::fault::DiskFaults;
use crate::image::written_range;
pub use crate::image::{DiskError, DiskImage};
use crate::resync::WriteTracker;
use crate::resync::checksum::ChecksumCallback;
use pollux_io::clock;
use pollux_io::events::EventSender;
use pollux_io::fence::Fence;
use pollux_io::rate::RateLimiter;
use pollux_replication::{DiskCompletion, Event, HostTime};
use pollux_types::{DiskOp, DiskRange, DiskRequest, DiskStatus, RequestId, SlotId};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, TryRecvError, channel, sync_channel};
use std::time::Duration;

/// Default time after which an unfinished request counts as a hang.
pub const DEFAULT_HANG_TIMEOUT: Duration = Duration::from_secs(5);
/// Up to this size, copying cached data takes less time than waking the thread.
const SMALL_REQUEST_BYTES: u32 = 64 << 10;
/// About the most data that the requests of a busy volume have in flight.
const BUFFERED_BYTES: usize = 3 << 20;
/// How often shutdown checks whether the disk that it waits for has hung.
const HANG_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Tracks the duration of the disk thread's current operation.
#[derive(Debug, Default)]
struct HangMonitor {
    /// Start of the current operation, in host nanoseconds; 0 if idle.
    started_ns: AtomicU64,
    /// Start of the last operation that was reported as hung.
    reported_ns: AtomicU64,
}

impl HangMonitor {
    /// Runs `operation` with hang detection.
    fn timed<T>(&self, operation: impl FnOnce() -> T) -> T {
        let started = clock::now().0.max(1);
        self.started_ns.store(started, Ordering::Release);
        let result = operation();
        self.started_ns.store(0, Ordering::Release);
        if self.reported_ns.load(Ordering::Acquire) == started {
            let ms = (clock::now().0 - started) / 1_000_000;
            tracing::warn!(ms, "hung disk request has completed");
        }
        result
    }

    /// Returns the start of the current operation if it has run for at least `hang_timeout`.
    fn hung_since(&self, now: HostTime, hang_timeout: Duration) -> Option<u64> {
        let started = self.started_ns.load(Ordering::Acquire);
        let is_hung = started > 0 && u128::from(now.0.saturating_sub(started)) >= hang_timeout.as_nanos();
        is_hung.then_some(started)
    }
}

impl DiskImage {
    /// Starts the thread that serves the image in `slot`. Completions go to `events`.
    ///
    /// Fails if the thread cannot be started.
    pub fn serve(self, slot: SlotId, events: EventSender) -> io::Result<DiskServer> {
        self.serve_with(slot, events, |_| {})
    }

    fn serve_with(
        self,
        slot: SlotId,
        events: EventSender,
        configure: impl FnOnce(&mut Worker),
    ) -> io::Result<DiskServer> {
        let (requests, inbox) = channel();
        let (exit_guard, exited) = sync_channel(0);
        let fence = self.is_shared().then(|| Arc::new(Fence::default()));
        let monitor = Arc::<HangMonitor>::default();
        let path = self.path().display().to_string();
        let image = Arc::new(self);
        let tracker = WriteTracker::new(slot, &image);
        let worker_fence = fence.clone();
        let worker_monitor = monitor.clone();
        let mut worker = Worker {
            image,
            tracker: tracker.clone(),
            fence: worker_fence,
            monitor: worker_monitor,
            events,
            #[cfg(any(test, debug_assertions))]
            faults: DiskFaults::from_env(),
            _exit_guard: exit_guard,
        };
        configure(&mut worker);
        let immediate = Some(worker.events.clone());
        #[cfg(any(test, debug_assertions))]
        let immediate = if worker.faults.is_none() { immediate } else { None };
        let thread = std::thread::Builder::new().name(format!("disk{slot}")).spawn(move || worker.serve(&inbox))?;
        Ok(DiskServer {
            requests: Some(requests),
            thread: thread.thread().clone(),
            has_queued: AtomicBool::new(false),
            immediate,
            tracker,
            fence,
            monitor,
            exited,
            hang_timeout: DEFAULT_HANG_TIMEOUT,
            path,
        })
    }
}

/// A command for the disk thread. Commands are executed in order.
enum Command {
    Request(DiskRequest),
    /// Marks the snapshot point of a resync: the copy includes exactly the earlier requests.
    BeginSnapshot,
    /// Computes the checksums of a range after all earlier requests have completed.
    Checksum(DiskRange, ChecksumCallback),
}

fn is_small_write(op: &DiskOp) -> bool {
    matches!(op, DiskOp::Write { data, .. } if data.len() <= SMALL_REQUEST_BYTES as usize)
}

/// Waits for a command. The sender decides when to wake this thread, which a blocking receive would not allow.
fn next_command(inbox: &Receiver<Command>) -> Option<Command> {
    loop {
        match inbox.try_recv() {
            Ok(command) => return Some(command),
            Err(TryRecvError::Empty) => std::thread::park(),
            Err(TryRecvError::Disconnected) => return None,
        }
    }
}

/// The state of the disk thread.
struct Worker {
    image: Arc<DiskImage>,
    tracker: WriteTracker,
    fence: Option<Arc<Fence>>,
    monitor: Arc<HangMonitor>,
    events: EventSender,
    #[cfg(any(test, debug_assertions))]
    faults: Option<DiskFaults>,
    /// Disconnects when the thread exits. It must be the last field, so that the image is closed first.
    _exit_guard: SyncSender<()>,
}

impl Worker {
    fn serve(self, inbox: &Receiver<Command>) {
        // After this, glibc keeps twice as much freed memory (mallopt(3), `M_MMAP_THRESHOLD`). It would otherwise
        // return the buffers of large requests to the kernel, and take a fault for each page of the next ones.
        drop(std::hint::black_box(Vec::<u8>::with_capacity(BUFFERED_BYTES)));
        let mut limiter = RateLimiter::default();
        let mut next = None;
        while let Some(command) = next.take().or_else(|| next_command(inbox)) {
            let DiskRequest { slot, request, op } = match command {
                Command::Request(request) => request,
                Command::BeginSnapshot => {
                    self.tracker.begin_snapshot();
                    continue;
                }
                Command::Checksum(range, callback) => {
                    self.tracker.start_checksum(range, callback);
                    continue;
                }
            };
            if self.fence.as_deref().is_some_and(|fence| !fence.wait_until_open()) {
                return;
            }
            let result = self.monitor.timed(|| self.perform(request, &op));
            std::thread::sleep(self.tracker.take_write_delay());
            if self.tracker.format() == DiskFormat::Volume {
                match result {
                    Ok(_) => self.tracker.written_log().handle_success(&op),
                    Err(_) => self.tracker.written_log().handle_failure(),
                }
            }
            let (status, data) = match result {
                Ok(data) => (DiskStatus::Ok, data),
                Err(error) => {
                    if matches!(op, DiskOp::ReadChecked { .. }) {
                        self.tracker.request_scrub();
                    }
                    if let Some(suppressed) = limiter.try_acquire() {
                        self.log_error(&op, &error, suppressed);
                    }
                    (DiskStatus::IoError, Vec::new())
                }
            };
            next = inbox.try_recv().ok();
            // The writes and the flush of a small commit then wake the guest only once.
            let is_followed =
                matches!(&next, Some(Command::Request(next)) if next.op == DiskOp::Flush || is_small_write(&next.op));
            let is_deferred = is_followed && is_small_write(&op) && status == DiskStatus::Ok && self.fence.is_none();
            let completion = DiskCompletion { slot, request, status, data };
            // Keep performing the guest's requests even if the replication loop has exited.
            let _ = if is_deferred {
                self.events.send_deferred(completion)
            } else {
                self.events.send(Event::DiskDone(completion))
            };
        }
        if !self.image.is_shared()
            && let Err(error) = self.monitor.timed(|| self.image.close())
        {
            tracing::error!(path = %self.image.path().display(), %error, "final disk flush failed");
        }
    }

    fn perform(&self, request: RequestId, op: &DiskOp) -> io::Result<Vec<u8>> {
        #[cfg(any(test, debug_assertions))]
        if let Some(faults) = &self.faults
            && !faults.inject(op, &self.image)?
        {
            return Ok(Vec::new());
        }
        if *op == DiskOp::Flush {
            self.image.count_flush(request)?;
        }
        let Some(written) = written_range(op) else { return self.image.perform(op) };
        self.tracker.damage().before_write(&written);
        self.tracker.before_write(&written);
        let result = self.image.perform(op);
        self.tracker.after_write(&written);
        result
    }

    fn log_error(&self, op: &DiskOp, error: &io::Error, suppressed: u64) {
        let (operation, offset) = match op {
            DiskOp::Read { offset, .. } | DiskOp::ReadChecked { offset, .. } => ("read", *offset),
            DiskOp::Write { offset, .. } => ("write", *offset),
            DiskOp::Zero { offset, .. } => ("discard", *offset),
            DiskOp::Flush => ("flush", 0),
        };
        tracing::error!(path = %self.image.path().display(), offset, %error, suppressed, "disk {operation} failed");
    }
}

/// A handle to a disk thread.
///
/// Dropping it completes and flushes all submitted requests of a replicated disk. For a shared disk it
/// completes only the current request, because the peer may already be writing. It does not wait for a hung
/// disk.
#[derive(Debug)]
pub struct DiskServer {
    requests: Option<Sender<Command>>,
    thread: std::thread::Thread,
    /// The thread has not been woken for the last command.
    has_queued: AtomicBool,
    /// Receives the reads that need no thread.
    immediate: Option<EventSender>,
    tracker: WriteTracker,
    fence: Option<Arc<Fence>>,
    monitor: Arc<HangMonitor>,
    exited: Receiver<()>,
    hang_timeout: Duration,
    path: String,
}

impl DiskServer {
    /// Queues a request, and starts it.
    pub fn submit(&self, request: DiskRequest) {
        self.enqueue(request);
        self.start_queued();
    }

    /// Starts the requests that [`DiskServer::enqueue`] has left waiting.
    pub fn start_queued(&self) {
        if self.has_queued.swap(false, Ordering::Relaxed) {
            self.thread.unpark();
        }
    }

    /// Queues a request. A small write may wait for any other request or for [`DiskServer::start_queued`], so that the
    /// thread gets a whole commit at once.
    pub fn enqueue(&self, request: DiskRequest) {
        if let DiskOp::ReadChecked { offset, len: len @ ..=SMALL_REQUEST_BYTES, checksum } = request.op
            && let (Some(events), Ok(image)) = (&self.immediate, self.tracker.image())
            && let Some(data) = image.read_cached(offset, len as usize, checksum)
        {
            let DiskRequest { slot, request, .. } = request;
            // The caller is the replication loop, so the channel is open.
            let _ = events.send(Event::DiskDone(DiskCompletion { slot, request, status: DiskStatus::Ok, data }));
            return;
        }
        self.send(Command::Request(request));
    }

    /// Sets the snapshot point of the running resync: the copy includes all requests submitted so far, and no later
    /// ones.
    pub fn begin_snapshot(&self) {
        self.send(Command::BeginSnapshot);
    }

    /// Computes the checksums of `range` as of the requests submitted so far, and passes them to `callback`.
    pub fn checksum(&self, range: DiskRange, callback: ChecksumCallback) {
        self.send(Command::Checksum(range, callback));
    }

    fn send(&self, command: Command) {
        let may_wait = matches!(&command, Command::Request(request) if is_small_write(&request.op));
        if let Some(requests) = &self.requests {
            // The thread runs until this sender is dropped.
            let _ = requests.send(command);
        }
        self.has_queued.store(true, Ordering::Relaxed);
        if !may_wait {
            self.start_queued();
        }
    }

    /// Returns the write tracker for a resync, or `None` for a shared disk, which is never copied.
    #[must_use]
    pub fn tracker(&self) -> Option<&WriteTracker> {
        self.fence.is_none().then_some(&self.tracker)
    }

    /// Returns the fence of a shared disk, or `None` for a replicated disk.
    #[must_use]
    pub fn fence(&self) -> Option<&Fence> {
        self.fence.as_deref()
    }

    /// Sets the time after which an unfinished request counts as a hang.
    pub fn set_hang_timeout(&mut self, hang_timeout: Duration) {
        self.hang_timeout = hang_timeout;
    }

    /// Returns whether the current request has exceeded the hang timeout.
    #[must_use]
    pub fn is_hung(&self, now: HostTime) -> bool {
        self.monitor.hung_since(now, self.hang_timeout).is_some()
    }

    /// Logs a hang and returns its duration so far. Each hang is returned only once.
    #[must_use]
    pub fn take_hang(&self, now: HostTime) -> Option<Duration> {
        let started = self.monitor.hung_since(now, self.hang_timeout)?;
        let is_new = self.monitor.reported_ns.swap(started, Ordering::AcqRel) != started;
        let hang_duration = Duration::from_nanos(now.0.saturating_sub(started));
        if is_new {
            tracing::error!(path = self.path, ms = hang_duration.as_millis() as u64, "disk is not responding");
        }
        is_new.then_some(hang_duration)
    }
}

impl Drop for DiskServer {
    fn drop(&mut self) {
        self.requests = None;
        self.thread.unpark();
        if let Some(fence) = &self.fence {
            fence.close();
        }
        while self.exited.recv_timeout(HANG_POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if self.is_hung(clock::now()) {
                let path = &self.path;
                tracing::error!(path, "disk is hung; pending requests may be lost");
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::tests::image;
    use pollux_io::events::inbox;
    use pollux_types::DiskOp;
    use std::time::Duration;

    #[test]
    fn requests_are_served_in_order_and_failures_reported() {
        let file = image(8192);
        let (events, inbox) = inbox();
        let server = DiskImage::open(file.path(), false, true)
            .expect("open the image")
            .serve(3, events)
            .expect("start the disk thread");
        let ops = [
            DiskOp::Write { offset: 512, data: vec![7; 512] },
            DiskOp::Write { offset: 512, data: vec![8; 512] },
            DiskOp::Read { offset: 512, len: 512 },
            DiskOp::Flush,
            DiskOp::Read { offset: 8192, len: 512 },
        ];
        for (request, op) in ops.into_iter().enumerate() {
            server.submit(DiskRequest { slot: 3, request: request as u64, op });
        }
        drop(server);
        let completions: Vec<_> = std::iter::from_fn(|| inbox.try_next()).collect();
        let Event::DiskDone(read) = &completions[2] else { panic!("expected a disk completion") };
        assert_eq!((read.status, read.data.clone()), (DiskStatus::Ok, vec![8; 512]));
        let Event::DiskDone(past_end) = &completions[4] else { panic!("expected a disk completion") };
        assert_eq!(past_end.status, DiskStatus::IoError);
    }

    fn write(request: u64, fill: u8) -> DiskRequest {
        DiskRequest { slot: 0, request, op: DiskOp::Write { offset: 0, data: vec![fill; 512] } }
    }

    #[test]
    fn held_fence_blocks_writes_to_shared_disk() {
        let file = image(4096);
        let (events, inbox) = inbox();
        let server = DiskImage::open(file.path(), false, false)
            .expect("open the image")
            .serve(0, events)
            .expect("start the disk thread");
        server.submit(write(1, 1));
        inbox.wait(Duration::from_secs(60)).expect("the request completes");
        server.fence().expect("a shared disk has a fence").hold();
        for request in 2..100 {
            server.submit(write(request, 2));
        }
        drop(server);
        assert_eq!(inbox.try_next(), None, "no held request may be performed");
        assert_eq!(std::fs::read(file.path()).expect("read the file")[..512], [1; 512]);
    }

    #[test]
    fn opening_fence_performs_held_requests() {
        let file = image(4096);
        let (events, inbox) = inbox();
        let server = DiskImage::open(file.path(), false, false)
            .expect("open the image")
            .serve(0, events)
            .expect("start the disk thread");
        server.fence().expect("a shared disk has a fence").hold();
        server.submit(write(1, 3));
        server.submit(write(2, 4));
        server.fence().expect("a shared disk has a fence").open();
        for request in 1..=2 {
            let Event::DiskDone(completion) = inbox.wait(Duration::from_secs(60)).expect("the request completes")
            else {
                panic!("expected a disk completion")
            };
            assert_eq!((completion.request, completion.status), (request, DiskStatus::Ok));
        }
        assert_eq!(std::fs::read(file.path()).expect("read the file")[..512], [4; 512]);
    }

    fn fault_injector(file: &tempfile::NamedTempFile) -> (DiskFaults, std::path::PathBuf) {
        let control_file = file.path().with_extension("fault");
        (DiskFaults::new(control_file.clone()), control_file)
    }

    #[test]
    fn hang_is_reported_once() {
        let file = image(4096);
        let (faults, control_file) = fault_injector(&file);
        std::fs::write(&control_file, "hang").expect("write the test file");
        let (events, inbox) = inbox();
        let image = DiskImage::open(file.path(), false, true).expect("open the image");
        let mut server =
            image.serve_with(0, events, |server| server.faults = Some(faults)).expect("start the disk thread");
        server.set_hang_timeout(Duration::from_millis(50));
        assert_eq!(server.take_hang(clock::now()), None, "an idle disk must not count as hung");
        server.submit(write(1, 7));
        server.submit(write(2, 8));
        let mut reports = 0;
        for _ in 0..40 {
            std::thread::sleep(Duration::from_millis(10));
            reports += usize::from(server.take_hang(clock::now()).is_some());
        }
        assert_eq!((reports, inbox.try_next()), (1, None));
        assert!(server.is_hung(clock::now()));
        std::fs::remove_file(&control_file).expect("remove the file");
        for _ in 0..2 {
            assert!(matches!(inbox.wait(Duration::from_secs(60)), Some(Event::DiskDone(_))));
        }
        assert!(!server.is_hung(clock::now()));
    }

    #[test]
    fn drop_waits_for_slow_disk_but_not_hung_disk() {
        let file = image(4096);
        let (faults, control_file) = fault_injector(&file);
        let (events, _inbox) = inbox();
        let image = DiskImage::open(file.path(), false, true).expect("open the image");
        let mut server =
            image.serve_with(0, events, |server| server.faults = Some(faults)).expect("start the disk thread");
        server.set_hang_timeout(Duration::from_millis(500));
        std::fs::write(&control_file, "slow").expect("write the test file");
        for request in 1..=10 {
            server.submit(write(request, request as u8));
        }
        drop(server);
        assert_eq!(
            std::fs::read(file.path()).expect("read the file")[..512],
            [10; 512],
            "a slow disk must complete all requests"
        );

        let (faults, control_file) = fault_injector(&file);
        std::fs::write(&control_file, "hang").expect("write the test file");
        let (events, _inbox) = pollux_io::events::inbox();
        let image = DiskImage::open(file.path(), false, true).expect("reopen the unlocked image");
        let mut server =
            image.serve_with(0, events, |server| server.faults = Some(faults)).expect("start the disk thread");
        server.set_hang_timeout(Duration::from_millis(200));
        server.submit(write(1, 1));
        let started = std::time::Instant::now();
        drop(server);
        assert!(started.elapsed() < Duration::from_secs(10));
        std::fs::remove_file(&control_file).expect("remove the file");
    }

    #[test]
    fn injected_faults_cause_io_errors() {
        let file = image(4096);
        let (faults, control_file) = fault_injector(&file);
        let (events, inbox) = inbox();
        let image = DiskImage::open(file.path(), false, true).expect("open the image");
        let server = image.serve_with(0, events, |server| server.faults = Some(faults)).expect("start the disk thread");
        let read = || DiskRequest { slot: 0, request: 9, op: DiskOp::Read { offset: 0, len: 512 } };
        let submit = |state: &str, request: DiskRequest| {
            std::fs::write(&control_file, state).expect("write the test file");
            server.submit(request);
            match inbox.wait(Duration::from_secs(60)) {
                Some(Event::DiskDone(completion)) => completion.status,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(submit("full", write(1, 1)), DiskStatus::IoError);
        assert_eq!(submit("full", read()), DiskStatus::Ok);
        assert_eq!(submit("fail", read()), DiskStatus::IoError);
        assert_eq!(submit("", write(1, 1)), DiskStatus::Ok);
        std::fs::remove_file(&control_file).expect("remove the file");
    }
}
