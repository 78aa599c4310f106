//! Spawns, signals and terminates the workers of a machine.
//!
//! A *worker* is a sandboxed process that can run the machine. One worker holds the token: it runs guest code and the
//! library OS, and responds to the host process. Each worker keeps one address space mapped, so a switch between guest
//! processes passes the token and changes no mapping. Workers are a cache and no part of the machine's state. With
//! several CPUs, the first worker only responds, and one of the others runs for each CPU.
//!
//! A worker gets exactly three descriptors: a pipe on which it wakes the host process, the memory file, and a socket for
//! diagnostics and traces. It must not inherit the host's standard error, which may be a readable terminal or a file
//! that it could overwrite. Its launcher receives the runner and the root image through that socket.

use crate::changes::{self, HEAP_RANGE, Pages};
use crate::child::Child;
use crate::fork_server::ForkServer;
use crate::interrupter::{Interrupter, WorkerPids};
use crate::machine::BuildError;
use crate::mapped_pages::MappedPages;
use crate::original::Original;
use crate::placement::Placement;
use crate::progress::{Activity, ProgressProbe};
use crate::worker_memory::WorkerMemory;
use pollux_runner_interface::image::Image;
use pollux_runner_interface::ipc::{GuestRequest, GuestResponse, RunReport};
use pollux_runner_interface::launch::{GUEST_PROCESS_ARG, Role};
use pollux_runner_interface::mailbox::{MAX_WORKERS, Mailbox, Queue, StopCause, Word, WorkerState};
use pollux_runner_interface::memory_file::{self, CowBounds, END, MAILBOX, WRITE_LOG};
use pollux_runner_interface::runner::{Runner, TUNABLES};
use pollux_runner_interface::sys::{SchedulingHint, set_scheduling_hint};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::net::{
    AddressFamily, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketFlags, SocketType,
};
use rustix::process::{Signal, WaitId, WaitIdOptions};
use std::fs::File;
use std::io::{self, IoSlice, PipeReader, Read, Write};
use std::os::fd::AsFd;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How long to wait for a response before checking the workers, and returning to the caller's event loop.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_millis(10);
/// The library OS is considered hung after this many timeouts in a row.
const MAX_RESPONSE_TIMEOUTS: u32 = 6000;
pub(crate) const HANG_TIMEOUT: Duration = RESPONSE_TIMEOUT.saturating_mul(MAX_RESPONSE_TIMEOUTS);
/// With more workers, one syscall first checks whether any has exited.
const MAX_POLLED_WORKERS: usize = 8;
/// Further workers come from a fork server. A small pool saves its two processes.
const MAX_EXECUTED_WORKERS: usize = 16;
/// The environment variable that lowers the number of workers.
const WORKERS_VARIABLE: &str = "POLLUX_WORKERS";

/// The read-only files that the workers of a machine map.
#[derive(Clone, Debug)]
pub(crate) struct WorkerFiles {
    pub(crate) runner: Runner,
    pub(crate) root: Arc<Image>,
}

/// Returns the PID of the worker that holds the token, among those whose parent is `host_pid`.
#[must_use]
pub fn find_guest_process(host_pid: u64) -> Option<u32> {
    let contains = |pid, file, text: &str| {
        std::fs::read_to_string(format!("/proc/{pid}/{file}")).is_ok_and(|content| content.contains(text))
    };
    let is_worker = |&pid: &u32| {
        contains(pid, "status", &format!("PPid:\t{host_pid}\n")) && contains(pid, "cmdline", GUEST_PROCESS_ARG)
    };
    let mut pids = std::fs::read_dir("/proc").ok()?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let memory = File::options().read(true).write(true).open(format!("/proc/{}/fd/1", pids.find(is_worker)?));
    let mailbox = Mailbox::open(&memory.ok()?).ok()?;
    Some(mailbox.pid(mailbox.get(Word::Holder) as usize).load(Relaxed)).filter(is_worker)
}

/// Returns whether a child of this process may have exited. It reaps none.
fn has_exited_child() -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    !matches!(rustix::process::waitid(WaitId::All, options), Ok(None))
}

fn max_workers() -> Result<usize, BuildError> {
    let Some(value) = std::env::var_os(WORKERS_VARIABLE) else { return Ok(MAX_WORKERS) };
    let count = value.to_str().and_then(|text| text.parse().ok()).filter(|count| (1..=MAX_WORKERS).contains(count));
    count.ok_or_else(|| BuildError::Rejected(format!("{WORKERS_VARIABLE} must be a number from 1 to {MAX_WORKERS}")))
}

/// What a pool may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PoolKind {
    Full,
    /// In a forked child, starting a thread can deadlock, so nothing forwards diagnostics. It has one worker, because
    /// most tasks end before a second would have started. That worker stays in the child's process group, to be killed with it.
    Forked,
}

/// How a pool starts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PoolOptions {
    pub(crate) kind: PoolKind,
    /// The guest's number of CPUs.
    pub(crate) cpus: u32,
    /// The first worker starts in copy-on-write mode, so that its changes can be reverted.
    pub(crate) preserves_file: bool,
}

/// The workers of a machine, which are killed on drop.
pub(crate) struct WorkerPool {
    children: Vec<Child>,
    /// It has the current runner and memory file, because it ends whenever workers are killed.
    fork_server: Option<ForkServer>,
    pids: WorkerPids,
    /// Runs from the first run of a machine with several CPUs.
    interrupter: Option<Interrupter>,
    cpus: usize,
    max_workers: usize,
    kind: PoolKind,
    pub(crate) memory: Arc<File>,
    pub(crate) mailbox: Mailbox,
    pub(crate) files: WorkerFiles,
    /// The other end of the workers' standard error.
    socket: UnixStream,
    pub(crate) requests: u32,
    /// `Some` while the workers are in copy-on-write mode.
    pub(crate) cow: Option<CowBounds>,
    /// How often that mode has started.
    cow_count: u32,
    /// The pages of a checkpoint that the memory file still lacks. There are no workers meanwhile.
    pub(crate) unwritten: Pages,
    /// The source of the guest memory, if this machine is a copy.
    pub(crate) original: Option<Original>,
    mapped: MappedPages,
    doorbell: PipeReader,
    /// The standard input and standard error of new workers.
    pipes: Option<[OwnedFd; 2]>,
    /// Forwards the workers' standard error.
    stderr_relay: Option<JoinHandle<()>>,
    activity: Arc<Activity>,
    /// When the workers were last checked during the current request.
    checked_at: Instant,
    /// Timeouts of the current request. `None` while tracing, because a slow reader of the trace can stall a worker.
    pub(crate) timeouts: Option<u32>,
    placement: Placement,
    pub(crate) worker_memory: WorkerMemory,
}

impl WorkerPool {
    /// Spawns the first worker, which then waits for [`WorkerPool::send_first`]. No worker may have used the mailbox of
    /// `memory`.
    pub(crate) fn start(memory: File, files: WorkerFiles, options: PoolOptions) -> Result<Self, BuildError> {
        let PoolOptions { kind, cpus, preserves_file } = options;
        if !(1..=pollux_libos::MAX_CPUS).contains(&cpus) || (cpus > 1 && kind == PoolKind::Forked) {
            return Err(BuildError::Rejected(format!("cannot start a machine with {cpus} CPUs")));
        }
        let cpus = cpus as usize;
        let min_workers = if cpus > 1 { cpus + 1 } else { 1 };
        let (doorbell, doorbell_writer) = io::pipe()?;
        let (socket, stderr_writer) = UnixStream::pair()?;
        let mut stderr_reader = socket.try_clone()?;
        rustix::io::ioctl_fionbio(&doorbell, true).map_err(io::Error::from)?;
        let relay = move || {
            // Avoid `io::copy`, which holds the standard error lock while it waits.
            let mut bytes = [0; 16 << 10];
            while let Ok(len @ 1..) = stderr_reader.read(&mut bytes) {
                let _ = io::stderr().write_all(&bytes[..len]);
            }
        };
        let is_full = kind == PoolKind::Full;
        let mut pool = Self {
            children: Vec::new(),
            fork_server: None,
            pids: WorkerPids::default(),
            interrupter: None,
            cpus,
            kind,
            max_workers: if is_full { max_workers()?.max(min_workers) } else { 1 },
            mailbox: Mailbox::open(&memory)?,
            memory: Arc::new(memory),
            files,
            socket,
            requests: 0,
            cow: None,
            cow_count: 0,
            unwritten: Pages::default(),
            original: None,
            mapped: MappedPages::default(),
            doorbell,
            pipes: Some([doorbell_writer.into(), stderr_writer.into()]),
            stderr_relay: is_full.then(|| std::thread::Builder::new().name("guest".into()).spawn(relay)).transpose()?,
            activity: Arc::default(),
            checked_at: Instant::now(),
            timeouts: Some(0),
            placement: Placement::new(cpus > 1),
            worker_memory: WorkerMemory::default(),
        };
        if preserves_file {
            pool.protect_heap();
        }
        pool.spawn()?;
        Ok(pool)
    }

    /// Waits until the worker of [`WorkerPool::start`] has nothing left to do before its request, or for `timeout`.
    pub(crate) fn wait_until_idle(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        while !self.mailbox.is_waiting_for_token(0) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Sends the request that gives the worker of [`WorkerPool::start`] its machine.
    pub(crate) fn send_first(&mut self, request: &GuestRequest) -> io::Result<()> {
        assert_eq!(self.children.len(), 1, "only the first worker has been spawned");
        self.try_send(request, &[])
    }

    fn spawn_first(&mut self, request: &GuestRequest) -> Result<GuestResponse, BuildError> {
        // The worker must find its token without waiting. A killed worker that has not exited could take its wakeup.
        self.try_send(request, &[])?;
        self.spawn()?;
        self.receive_first(None)
    }

    /// Waits for the first worker's first response. Fails if it rejects the machine or exits, or after `timeout`.
    pub(crate) fn receive_first(&mut self, timeout: Option<Duration>) -> Result<GuestResponse, BuildError> {
        let started = Instant::now();
        loop {
            self.wait(&[], RESPONSE_TIMEOUT);
            // A worker that rejects the machine responds, and then exits.
            let exited = self.check_exits();
            match self.try_receive()? {
                Some(GuestResponse::Rejected { reason }) => return Err(BuildError::Rejected(reason)),
                Some(response) => return Ok(response),
                None => exited?,
            }
            if let Some(timeout) = timeout.filter(|timeout| started.elapsed() > *timeout) {
                return Err(BuildError::Rejected(format!("the runner has not responded within {timeout:?}")));
            }
        }
    }

    /// Kills and reaps the workers, so that this process may change the memory file. The next request wakes the machine.
    pub(crate) fn sleep(&mut self) {
        self.kill_workers(0);
        self.interrupter = None;
    }

    /// Kills and reaps the workers from `first` on, after the machine has stopped using them.
    pub(crate) fn remove_workers(&mut self, first: usize) {
        let count = self.children.len();
        self.kill_workers(first);
        for worker in first..count {
            self.mailbox.state(worker).store(WorkerState::Waiting as u32, SeqCst);
        }
        self.mailbox.set(Word::Workers, first as u32);
        self.measure_workers();
    }

    fn kill_workers(&mut self, first: usize) {
        self.activity.pid.store(0, Relaxed);
        self.pids.lock().truncate(first);
        let mut killed = self.children.split_off(first);
        // An observer's sandbox allows no signals. Its workers exit when the doorbell is closed.
        killed.retain(|child| child.kill().is_ok());
        for mut child in killed {
            _ = child.wait();
        }
        self.placement.forget_workers(first);
        self.stop_launchers();
    }

    /// Ends the fork server. No worker may be starting.
    fn stop_launchers(&mut self) {
        if let Some(server) = &mut self.fork_server {
            server.kill();
        }
        // A launcher that was still starting has left its descriptors in the socket.
        while let Some([_, stderr]) = &self.pipes
            && matches!(rustix::net::recv(stderr, &mut [0], RecvFlags::DONTWAIT), Ok((1, _)))
        {}
        self.fork_server = None;
    }

    /// Gives a sleeping machine another memory file.
    pub(crate) fn replace_memory(&mut self, memory: File) -> io::Result<()> {
        let mailbox = std::mem::replace(&mut self.mailbox, Mailbox::open(&memory)?);
        let old = (mailbox, std::mem::take(&mut self.mapped), std::mem::replace(&mut self.memory, Arc::new(memory)));
        // Freeing gigabytes would delay the heartbeats.
        self.free_in_background(old);
        Ok(())
    }

    fn free_in_background(&self, memory: impl Send + 'static) {
        if self.kind == PoolKind::Full {
            // After an error, this thread frees it.
            let _ = std::thread::Builder::new().name("old-memory".into()).spawn(move || drop(memory));
        }
    }

    /// Lets this thread and the workers run on all CPUs for a while, for work that several of them do at once.
    pub(crate) fn unpin(&mut self) {
        self.placement.unpin(&self.children);
    }

    /// See [`Placement::set_replaying`].
    pub(crate) fn set_replaying(&mut self, is_replaying: bool) {
        let started = self.started_count();
        self.placement.set_replaying(&self.children[..started], is_replaying && self.kind == PoolKind::Full);
    }

    /// Writes up to `max_pages` more pages of the checkpoint that is being applied.
    pub(crate) fn write_pages(&mut self, max_pages: usize) -> io::Result<()> {
        self.unwritten.write(&self.memory, &mut self.mapped, max_pages)
    }

    /// Resumes a sleeping machine in copy-on-write mode. Exits the process if that fails.
    pub(crate) fn wake(&mut self) {
        if !self.children.is_empty() {
            return;
        }
        let written = self.write_pages(usize::MAX);
        let prepared = written.and_then(|()| memory_file::clear(&self.memory, MAILBOX..END));
        self.requests = 0;
        self.protect_heap();
        match prepared.map_err(BuildError::from).and_then(|()| self.spawn_first(&GuestRequest::Resume)) {
            Ok(GuestResponse::Resumed { cow, .. }) => self.cow = cow,
            Ok(_) => self.abort("unexpected response"),
            Err(error) => self.abort(&error.to_string()),
        }
    }

    /// Replaces the runner and the heap with those of `source`. A snapshot and the write log continue. After an error,
    /// the machine is lost.
    pub(crate) fn replace_runner(&mut self, source: Self) -> Result<(), BuildError> {
        // The exits take milliseconds, and overlap with the copy. A worker that has started only waits for the token.
        let started = self.started_count();
        let old = Vec::from_iter(self.children.drain(..started));
        for child in &old {
            child.kill()?;
        }
        self.sleep();
        memory_file::clear(&self.memory, MAILBOX..WRITE_LOG)?;
        self.files.runner = source.files.runner.clone();
        // So does this start. Without the token, a worker only checks that the heap is initialized, which both heaps are.
        self.spawn()?;
        if let Some(bounds) = self.cow {
            crate::changes::preserve_heap(bounds, &self.memory)?;
            self.protect_heap();
        }
        changes::replace_part(&source.memory, &self.memory, HEAP_RANGE)?;
        // Until then, an old worker could take a wakeup that is meant for a new one.
        for mut child in old {
            child.wait()?;
        }
        self.send_first(&GuestRequest::Continue)?;
        let response = self.receive_first(Some(HANG_TIMEOUT))?;
        self.free_in_background(source);
        match response {
            GuestResponse::Done => Ok(()),
            _ => Err(io::Error::other("unexpected response").into()),
        }
    }

    /// Prepares a machine with several CPUs for a run. Exits the process if that fails.
    pub(crate) fn prepare_cpus(&mut self) {
        self.wake();
        if self.interrupter.is_some() {
            return;
        }
        match Interrupter::start(&self.memory, self.pids.clone()) {
            Ok(interrupter) => self.interrupter = Some(interrupter),
            Err(error) => self.abort(&format!("cannot start a thread: {error}")),
        }
        // The control worker must get ahead of those that compute.
        set_scheduling_hint(self.children.first().map(Child::id), SchedulingHint::Urgent);
    }

    /// Returns whether a machine with several CPUs cannot use all of them yet.
    pub(crate) fn lacks_workers(&self) -> bool {
        self.cpus > 1 && self.children.len() <= self.cpus
    }

    /// Returns whether such a machine wants a run.
    pub(crate) fn needs_attention(&self) -> bool {
        self.mailbox.get(Word::Attention) != 0
    }

    /// Makes each worker write-protect the heap before it uses it again.
    pub(crate) fn protect_heap(&mut self) {
        self.cow_count = self.cow_count.wrapping_add(1).max(1);
        self.mailbox.set(Word::Snapshot, self.cow_count);
    }

    fn spawn(&mut self) -> io::Result<()> {
        let child = self.spawn_launcher(Role::Worker { index: self.children.len() as u64 }, None)?;
        self.add_worker(child);
        Ok(())
    }

    /// Adds a worker through the fork server, unless that has none ready.
    fn fork_worker(&mut self) -> io::Result<()> {
        let Some(server) = &self.fork_server else {
            let (socket, server_socket) =
                rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
            let process = self.spawn_launcher(Role::ForkServer, Some(server_socket.as_fd()))?;
            self.placement.release(&process);
            self.fork_server = Some(ForkServer::new(process, socket));
            return Ok(());
        };
        if let Some(child) = server.start_worker(self.children.len())? {
            self.add_worker(child);
        }
        Ok(())
    }

    fn add_worker(&mut self, child: Child) {
        self.mailbox.pid(self.children.len()).store(child.id(), Relaxed);
        self.pids.lock().push(child.pid());
        self.children.push(child);
    }

    /// Executes a launcher. It receives the runner, the root image, and then `socket`.
    fn spawn_launcher(&self, role: Role, socket: Option<BorrowedFd<'_>>) -> io::Result<Child> {
        let [doorbell, stderr] = self.pipes.as_ref().ok_or(io::ErrorKind::BrokenPipe)?;
        let parts = self.files.runner.image.parts.iter().chain(&self.files.root.parts);
        let (mut fds, sizes): (Vec<_>, Vec<_>) = parts.map(|(file, len)| (file.as_fd(), len.to_string())).unzip();
        fds.extend(socket);
        let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(Image::MAX_PARTS + 2))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&fds));
        rustix::net::sendmsg(&self.socket, &[IoSlice::new(&[0])], &mut control, SendFlags::DONTWAIT)?;
        let mut command = Command::new("/proc/self/exe");
        command
            .args([GUEST_PROCESS_ARG, &role.to_arg()])
            .args(sizes)
            .env_clear()
            .env("GLIBC_TUNABLES", TUNABLES)
            .stdin(doorbell.try_clone()?)
            .stdout(Stdio::from(self.memory.try_clone()?))
            .stderr(stderr.try_clone()?)
            // Ctrl-C must reach only the host process, which shuts the machine down cleanly.
            .process_group(if self.kind == PoolKind::Full { 0 } else { rustix::process::getpgrp().as_raw_pid() });
        Child::spawn(&mut command)
    }

    /// Returns the number of workers, including one that is still starting.
    pub(crate) fn worker_count(&self) -> usize {
        self.children.len()
    }

    fn started_count(&self) -> usize {
        (self.mailbox.get(Word::Workers) as usize).min(self.children.len())
    }

    /// Returns the most workers that the host allows.
    pub(crate) fn max_workers(&self) -> usize {
        self.max_workers
    }

    pub(crate) fn is_full(&self) -> bool {
        self.children.len() >= self.max_workers
    }

    /// Spawns another worker, unless one is still starting or the pool is full.
    pub(crate) fn grow(&mut self) {
        let count = self.children.len();
        if self.mailbox.get(Word::Workers) as usize != count {
            self.check();
        } else if count < self.max_workers {
            self.placement.add_started(&self.children);
            let result = if count < MAX_EXECUTED_WORKERS { self.spawn() } else { self.fork_worker() };
            if let Err(error) = result {
                self.stop_growing(&error);
            } else if self.children.len() > count {
                self.placement.set_starting(&self.children, count);
            }
        }
    }

    fn stop_growing(&mut self, error: &dyn std::fmt::Display) {
        if self.cpus > 1 && self.children.len() < 2 {
            self.abort(&format!("cannot start a worker: {error}"));
        }
        tracing::warn!(%error, "cannot start another worker; switches between processes may be slow");
        self.stop_launchers();
        // The host may limit the tasks of this process, whose own threads must still be able to start.
        self.max_workers = self.children.len() - self.children.len() / 8;
    }

    /// Returns the index of the worker that holds the token.
    pub(crate) fn holder(&self) -> usize {
        self.mailbox.get(Word::Holder) as usize % self.children.len().max(1)
    }

    pub(crate) fn measure_workers(&mut self) {
        self.worker_memory.update(&self.children);
    }

    /// Returns whether no worker has been added since [`WorkerPool::measure_workers`].
    pub(crate) fn has_measured_all_workers(&self) -> bool {
        self.worker_memory.worker_count() == self.children.len()
    }

    /// Returns the CPU time that a worker has used.
    pub(crate) fn cpu_time(&self, worker: usize) -> Duration {
        self.children
            .get(worker)
            .map_or(Duration::ZERO, |child| pollux_runner_interface::sys::cpu_time(Some(child.id())))
    }

    /// Interrupts the guest code that a worker runs.
    pub(crate) fn interrupt(&self, worker: usize) {
        if let Some(child) = self.children.get(worker) {
            let _ = rustix::process::kill_process(child.pid(), Signal::VTALARM);
        }
    }

    /// Ends the run in progress at once, also between two steps.
    pub(crate) fn stop_run(&self, cause: StopCause) {
        // A worker that gets the token after the signal finds the word.
        self.mailbox.set(Word::Stop, cause as u32);
        self.interrupt(self.holder());
    }

    /// Returns whether the detached thread of a worker has stopped.
    pub(crate) fn has_arrived(&self, worker: usize) -> bool {
        self.mailbox.is_in_state(worker, WorkerState::Arrived)
    }

    /// Returns whether a detached thread could get a CPU of its own.
    pub(crate) fn has_several_cpus(&self) -> bool {
        self.placement.has_several_cpus()
    }

    /// Returns the number of the host's CPUs that this machine may use.
    pub(crate) fn host_cpu_count(&self) -> usize {
        self.placement.cpu_count()
    }

    /// Moves a worker that runs a detached thread to the other CPUs, or back.
    pub(crate) fn set_detached(&mut self, worker: usize, is_detached: bool) {
        self.placement.set_detached(&self.children, worker, is_detached);
    }

    fn try_send(&mut self, request: &GuestRequest, attachments: &[Vec<u8>]) -> io::Result<()> {
        self.mailbox.trim(&self.memory);
        self.mailbox.write_with_attachments(None, request, attachments)?;
        self.requests = self.requests.wrapping_add(1);
        self.checked_at = Instant::now();
        let started = self.started_count();
        self.placement.add_started(&self.children[..started]);
        self.placement.update(&self.children, self.mailbox.get(Word::PolledNs), self.checked_at);
        self.timeouts = self.timeouts.map(|_| 0);
        self.mailbox.word(Word::Stop).store(0, Relaxed);
        self.mailbox.set(Word::Requests, self.requests);
        self.mailbox.give_token(self.holder());
        Ok(())
    }

    /// Sends a request. The previous one must have been answered.
    pub(crate) fn send(&mut self, request: &GuestRequest) {
        self.send_with_attachments(request, &[]);
    }

    /// Like [`WorkerPool::send`]. See [`Mailbox::write_with_attachments`].
    pub(crate) fn send_with_attachments(&mut self, request: &GuestRequest, attachments: &[Vec<u8>]) {
        self.wake();
        self.try_send(request, attachments).unwrap_or_else(|error| self.abort(&error.to_string()));
    }

    pub(crate) fn has_response(&self) -> bool {
        self.mailbox.get(Word::Responses) == self.requests
    }

    /// Returns whether the workers have queued a report after the byte `start`.
    pub(crate) fn has_reports(&self, start: usize) -> bool {
        self.mailbox.queue_end(Queue::Reports) != start
    }

    /// Returns those reports, and moves `start` behind them. Exits the process if they are invalid.
    pub(crate) fn receive_reports(&mut self, start: &mut usize) -> Vec<RunReport> {
        let reports = self.mailbox.take_queued(Queue::Reports, start);
        let reports: Vec<_> = reports.unwrap_or_else(|error| self.abort(&error.to_string()));
        self.placement.count_runs(reports.len());
        reports
    }

    /// See [`Placement::count_outputs`].
    pub(crate) fn count_outputs<'a>(&mut self, outputs: impl Iterator<Item = &'a pollux_types::Output>) {
        self.placement.count_outputs(outputs);
    }

    /// Returns whether this thread has another CPU than the workers.
    pub(crate) fn is_overlapping(&self) -> bool {
        self.placement.is_overlapping()
    }

    /// Waits for a response, for a detached thread to stop, for one of at most two `others` to be readable, or for `timeout`.
    /// Returns whether one of `others` is readable.
    pub(crate) fn wait(&mut self, others: &[Option<BorrowedFd<'_>>], timeout: Duration) -> bool {
        self.wait_unless(Self::has_response, others, timeout)
    }

    /// Like [`WorkerPool::wait`], but returns at once if `is_done` holds instead of if there is a response.
    pub(crate) fn wait_unless(
        &mut self,
        is_done: impl Fn(&Self) -> bool,
        others: &[Option<BorrowedFd<'_>>],
        timeout: Duration,
    ) -> bool {
        if self.original.is_none() {
            return self.poll(is_done, others, timeout);
        }
        let deadline = Instant::now() + timeout;
        while let Some(original) = &mut self.original {
            let idle = original.advance(&self.mailbox, &self.memory);
            let idle = idle.unwrap_or_else(|error| self.abort(&error.to_string()));
            let remaining = deadline.saturating_duration_since(Instant::now());
            let has_work = |pool: &Self| is_done(pool) || Original::is_requested(&pool.mailbox);
            if self.poll(has_work, others, idle.min(remaining)) {
                return true;
            }
            if is_done(self) || remaining.is_zero() {
                break;
            }
        }
        false
    }

    fn poll(&self, is_done: impl Fn(&Self) -> bool, others: &[Option<BorrowedFd<'_>>], timeout: Duration) -> bool {
        self.mailbox.set(Word::HostWaits, 1);
        let mut is_readable = false;
        if !is_done(self) {
            let mut fds: [_; 3] = std::array::from_fn(|_| PollFd::new(&self.doorbell, PollFlags::IN));
            let mut count = 1;
            for fd in others.iter().flatten() {
                fds[count] = PollFd::from_borrowed_fd(*fd, PollFlags::IN);
                count += 1;
            }
            let _ = rustix::event::poll(&mut fds[..count], Timespec::try_from(timeout).ok().as_ref());
            is_readable = fds[1..].iter().any(|fd| !fd.revents().is_empty());
            if !fds[0].revents().is_empty() {
                let _ = (&self.doorbell).read(&mut [0; 64]);
            }
        }
        self.mailbox.word(Word::HostWaits).store(0, SeqCst);
        is_readable
    }

    fn try_receive(&mut self) -> io::Result<Option<GuestResponse>> {
        // The control worker of several CPUs may be waiting for a long syscall of another.
        let active = if self.cpus > 1 { self.mailbox.get(Word::LockOwner) as usize } else { self.holder() };
        self.activity.pid.store(self.children.get(active).map_or(0, Child::id), Relaxed);
        if !self.has_response() {
            return Ok(None);
        }
        self.activity.responses.fetch_add(1, Relaxed);
        self.mailbox.read(None).map(Some)
    }

    /// Returns the response if it has arrived. Exits the process if a worker has exited or hangs.
    pub(crate) fn receive(&mut self) -> Option<GuestResponse> {
        let response = self.try_receive().unwrap_or_else(|error| self.abort(&error.to_string()));
        if response.is_none() && self.checked_at.elapsed() >= RESPONSE_TIMEOUT {
            self.checked_at = Instant::now();
            self.check();
            let is_stopped = self.is_stopped();
            if let Some(timeouts) = &mut self.timeouts {
                self.activity.timeouts.fetch_add(1, Relaxed);
                *timeouts = if is_stopped { 0 } else { *timeouts + 1 };
            }
            if self.timeouts > Some(MAX_RESPONSE_TIMEOUTS) {
                self.abort("no response from the library OS for 60 s");
            }
        }
        response
    }

    /// Fails if a worker that the machine may use has exited. One that has not finished its start is only forgotten.
    fn check_exits(&mut self) -> io::Result<()> {
        if self.children.len() > MAX_POLLED_WORKERS && !has_exited_child() {
            return Ok(());
        }
        if self.started_count() == self.children.len()
            && let Some(status) = self.fork_server.as_mut().and_then(ForkServer::exit_status)
        {
            self.stop_growing(&format!("the fork server has ended ({status})"));
        }
        let mut pids = self.pids.lock();
        let mut children = self.children.iter_mut().enumerate();
        let Some((index, status)) = children.find_map(|(index, child)| Some((index, child.try_wait().ok()??))) else {
            return Ok(());
        };
        pids.truncate(index);
        drop(pids);
        if index == 0 || index + 1 < self.children.len() || self.mailbox.get(Word::Workers) as usize != index {
            return Err(io::Error::other(format!("a worker has ended ({status})")));
        }
        self.children.pop();
        self.placement.forget_workers(index);
        // An init system sends these signals to every process, and a worker ignores them only once it has started.
        if !matches!(status.signal(), Some(libc::SIGTERM | libc::SIGHUP)) {
            self.stop_growing(&status);
        }
        Ok(())
    }

    /// Exits the process if a worker has exited.
    pub(crate) fn check(&mut self) {
        self.check_exits().unwrap_or_else(|error| self.abort(&error.to_string()));
    }

    /// Returns whether a signal or debugger has stopped the worker that holds the token.
    fn is_stopped(&self) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.activity.pid.load(Relaxed)));
        status.is_ok_and(|status| status.to_lowercase().contains("state:\tt"))
    }

    pub(crate) fn progress_probe(&self) -> ProgressProbe {
        ProgressProbe::new(self.activity.clone())
    }

    /// Kills and reaps the workers, and drains their standard error.
    fn terminate(&mut self) {
        self.sleep();
        self.pipes = None;
        let _ = self.socket.shutdown(std::net::Shutdown::Read);
        if let Some(relay) = self.stderr_relay.take() {
            // The thread has already reported its own panic.
            let _ = relay.join();
        }
    }

    /// Exits the host process after the failure of a worker, so that a backup can take over.
    pub(crate) fn abort(&mut self, reason: &str) -> ! {
        self.terminate();
        let message = format!("the guest process failed: {reason}");
        if let Some(handler) = FAILURE_HANDLER.get() {
            handler(message);
        }
        let _ = writeln!(io::stderr(), "error: {message}");
        std::process::exit(1)
    }
}

static FAILURE_HANDLER: OnceLock<fn(String) -> !> = OnceLock::new();

/// Sets the function that ends this process, with a message, once a guest process has failed. Without one, the message
/// is printed and the status is 1. Only the first call counts.
pub fn set_failure_handler(handler: fn(String) -> !) {
    FAILURE_HANDLER.get_or_init(|| handler);
}

impl Drop for WorkerPool {
    fn drop(&mut self) {
        self.terminate();
    }
}
