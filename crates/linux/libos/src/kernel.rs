//! The entry points: what a back end calls, and whose turn it is.
//!
//! Invariants: one task runs at a time, and whose turn it is, is decided here by rule: who is ready longest. A task that
//! waits keeps the call that it waits in; when something that it waits for has happened, the call is made again and either
//! ends or waits on. So nothing is ever half done, and a call is one function.
//!
//! Not here: what a call does (`call`, and the concepts' own files).

use crate::arch::Regs;
use crate::backend::{Backend, Fault, FaultKind, ObjectId, SpaceId, TaskId};
use crate::desk::{DESK, Desk};
use crate::epoll::Epolls;
use crate::file::Descriptions;
use crate::inotify::Inotify;
use crate::locks::Lock;
use crate::map::{Kind, Mapped, Space};
use crate::pipe::Pipe;
use crate::process::Process;
use crate::random::Random;
use crate::report::Report;
use crate::sem::Semaphores;
use crate::shm::Segments;
use crate::signal::{self, Info};
use crate::socket::Sockets;
use crate::table::Table;
use crate::task::{State, Task};
use crate::terminal::Terminal;
use crate::timer::Clockwork;
use crate::turn::{Halt, Interrupted, Turn};
use crate::vfs::Vfs;
use crate::volume::Disks;
use crate::waits::{Alarm, Alarms, Key, Waits};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use pollux_types::{ConsoleId, Input, Output, SlotId, VirtTime};

/// A read-only file of the host's that a machine is made of.
pub type Image = Arc<dyn AsRef<[u8]> + Send + Sync>;

/// A disk with files that outlive the machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Volume {
    /// Where the disk is plugged in.
    pub slot: SlotId,
    /// Its size.
    pub bytes: u64,
    /// The folder that programs find its files in: a path from the root on.
    pub at: Vec<u8>,
}

/// A machine's build sheet: with equal ones, two machines are equal at their start.
#[derive(Clone)]
pub struct Setup {
    /// The root file system: a `tar` archive, read-only; what is changed lives in memory.
    pub root: Image,
    /// The program and its arguments. The first is looked for in `PATH`.
    pub args: Vec<Vec<u8>>,
    /// `NAME=value`.
    pub env: Vec<Vec<u8>>,
    /// Where it begins.
    pub folder: Vec<u8>,
    /// Who it runs as, `USER[:GROUP]`, by name or number; empty: the superuser.
    pub user: Vec<u8>,
    /// Nanoseconds since 1970 at the start.
    pub epoch_ns: u64,
    /// What chance comes from.
    pub seed: [u8; 32],
    /// `uname -n`.
    pub hostname: Vec<u8>,
    /// Bytes of memory that the machine says it has, and the bound on what files in memory may take.
    pub memory_max: u64,
    /// The network card, if there is one.
    pub net: Option<crate::net::Card>,
    /// The console is a terminal, and not a pipe.
    pub is_terminal: bool,
    /// Folders that outlive the machine. None lies in another.
    pub volumes: Vec<Volume>,
}

impl core::fmt::Debug for Setup {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let args: Vec<_> = self.args.iter().map(|arg| String::from_utf8_lossy(arg)).collect();
        f.debug_struct("Setup").field("args", &args).finish_non_exhaustive()
    }
}

/// What the back end does next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Next {
    /// Goes on with the same task. Of its registers only the call's result has changed.
    Return,
    /// Goes on with the registers as they are: all may have changed.
    Switch,
    /// Every task waits. An input, or the time that [`Libos::wake_time`] names, may change that: then
    /// [`Libos::tick`].
    Blocked,
    /// The first process has ended, and the machine with it. Its last output says the same.
    Exit {
        /// As a shell has it: its status, or 128 and the signal that ended it.
        status: i32,
    },
}

/// The library OS of one machine.
pub struct Libos {
    pub(crate) setup: Setup,
    pub(crate) now: VirtTime,
    pub(crate) tasks: BTreeMap<TaskId, Task>,
    pub(crate) processes: BTreeMap<u32, Process>,
    pub(crate) spaces: BTreeMap<SpaceId, Space>,
    /// Who could run, longest ready first.
    pub(crate) ready: VecDeque<TaskId>,
    pub(crate) current: Option<TaskId>,
    /// When its turn began.
    pub(crate) turn_began: VirtTime,
    pub(crate) next_id: u32,
    pub(crate) next_space: u32,
    pub(crate) next_object: u32,
    /// Objects that are mapped.
    pub(crate) objects: BTreeMap<ObjectId, Mapped>,
    pub(crate) waits: Waits,
    pub(crate) alarms: Alarms,
    pub(crate) vfs: Vfs,
    pub(crate) disks: Disks,
    pub(crate) files: Descriptions,
    pub(crate) locks: Vec<Lock>,
    pub(crate) pipes: Table<Pipe>,
    pub(crate) sockets: Sockets,
    pub(crate) epolls: Epolls,
    pub(crate) inotify: Inotify,
    pub(crate) clocks: Clockwork,
    pub(crate) terminals: Table<Terminal>,
    pub(crate) semaphores: Semaphores,
    pub(crate) desk: Desk,
    pub(crate) segments: Segments,
    pub(crate) random: Random,
    pub(crate) outputs: VecDeque<Output>,
    pub(crate) report: Report,
    pub(crate) trace: Option<VecDeque<String>>,
    /// The first process's end.
    pub(crate) ended: Option<i32>,
    /// The machine has said so.
    is_off: bool,
    /// System calls so far.
    pub(crate) calls: u64,
}

/// The console that programs' standard files are.
pub(crate) const CONSOLE: ConsoleId = ConsoleId::Uart;
/// Most lines of a trace that are kept.
const TRACE_MAX: usize = 1 << 16;

impl Libos {
    /// A machine with its files and no program yet.
    pub fn new(setup: Setup) -> Result<Self, crate::vfs::BadImage> {
        let vfs = Vfs::new(&setup)?;
        Ok(Self {
            now: VirtTime(0),
            tasks: BTreeMap::new(),
            processes: BTreeMap::new(),
            spaces: BTreeMap::new(),
            ready: VecDeque::new(),
            current: None,
            turn_began: VirtTime(0),
            next_id: 1,
            next_space: 1,
            next_object: 1,
            objects: BTreeMap::new(),
            waits: Waits::default(),
            alarms: Alarms::default(),
            disks: Disks::new(&setup.volumes, vfs.pages_max),
            vfs,
            files: Descriptions::default(),
            locks: Vec::new(),
            pipes: Table::default(),
            sockets: Sockets::new(setup.net.as_ref(), &setup.seed),
            epolls: Epolls::default(),
            inotify: Inotify::default(),
            clocks: Clockwork::default(),
            terminals: crate::console::terminals(setup.is_terminal),
            semaphores: Semaphores::default(),
            desk: Desk::default(),
            segments: Segments::default(),
            random: Random::new(&setup.seed),
            outputs: VecDeque::new(),
            report: Report::default(),
            trace: None,
            ended: None,
            is_off: false,
            calls: 0,
            setup,
        })
    }

    /// Answers the system call that the running task has made.
    pub fn syscall(&mut self, regs: &mut Regs, back: &mut dyn Backend) -> Next {
        self.calls += 1;
        self.advance(back);
        let Some(mut turn) = Turn::new(self, regs, back) else { return self.go_on(regs, back) };
        let (number, args) = (turn.regs.syscall_number(), turn.regs.arguments());
        turn.task().progress = Default::default();
        let answer = turn.call(number, args);
        if let Ok(value) = answer
            && !turn.has_signal()
        {
            turn.regs.set_result(value);
            return Next::Return;
        }
        self.settle(answer, (number, args), regs, back);
        self.go_on(regs, back)
    }

    /// The running task's instruction could not be executed.
    pub fn fault(&mut self, mut fault: Fault, regs: &mut Regs, back: &mut dyn Backend) -> Next {
        self.advance(back);
        let mapped = self.mapped_at(fault.addr).filter(|_| matches!(fault.kind, FaultKind::Page(_)));
        if mapped == Some(Kind::Beyond) {
            fault.kind = FaultKind::Beyond;
        }
        if let Some(id) = self.current {
            signal::force(self, id, Info::fault(fault, mapped.is_some()));
        }
        self.go_on(regs, back)
    }

    /// What the running task has at an address.
    fn mapped_at(&self, addr: u64) -> Option<Kind> {
        let process = self.current.and_then(|id| self.tasks.get(&id)).map(|task| task.process);
        let space = process.and_then(|pid| self.processes.get(&pid)).and_then(|p| self.spaces.get(&p.space));
        space.and_then(|space| space.areas.at(addr)).map(|(_, area)| area.kind)
    }

    /// The running task's turn is over, or an alarm may be due, or an input may have woken somebody.
    pub fn tick(&mut self, regs: &mut Regs, back: &mut dyn Backend) -> Next {
        self.advance(back);
        if self.ended.is_none() && !self.disks.is_reading() {
            self.begin_wanted(back);
        }
        if let Some(id) = self.current.filter(|_| !self.ready.is_empty()) {
            self.put_away(regs);
            self.ready.push_back(id);
        }
        self.go_on(regs, back)
    }

    /// When the next alarm is due: at that time [`Libos::tick`] has something to do.
    #[must_use]
    pub fn wake_time(&self) -> Option<VirtTime> {
        self.alarms.first().filter(|_| self.ended.is_none())
    }

    /// Whether another task could have a turn, so that the running one's should end some time; or a disk's answer waits for
    /// a step.
    #[must_use]
    pub fn has_others(&self) -> bool {
        let may_run = self.ended.is_none() && !self.disks.is_reading();
        self.disks.has_news() || may_run && (!self.ready.is_empty() || self.desk.is_wanted())
    }

    /// Disk requests that have not been answered, oldest first.
    #[must_use]
    pub fn pending(&self) -> Vec<Output> {
        self.disks.pending()
    }

    /// Something happened outside. `now` is the machine's time.
    pub fn apply(&mut self, input: &Input, now: VirtTime) {
        self.now = self.now.max(now);
        match input {
            Input::Packet { frame, .. } => self.receive(frame),
            Input::Console { console: DESK, bytes } => self.ask_desk(bytes),
            Input::Console { bytes, .. } => self.type_in(bytes),
            Input::PowerButton => {
                signal::send_process(self, 1, Info::kernel(signal::SIGTERM));
            }
            Input::DiskDone { slot, request, status, data } => self.disk_done(*slot, *request, *status, data),
            Input::Entropy { .. } | Input::Clock { .. } => {}
        }
    }

    /// The oldest output that nobody has taken.
    pub fn take_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// A number that says what state this is in, as far as counts and queues tell: replicas whose states differ will differ
    /// in it, or in memory, before long.
    #[must_use]
    pub fn state_hash(&self) -> u64 {
        let tasks = self.tasks.values().fold(0u64, |sum, task| {
            let state = task.state as u64 | u64::from(task.id.0) << 8;
            sum.wrapping_mul(0x100_0000_01b3) ^ state ^ task.regs.pc ^ task.regs.general[10] << 1
        });
        let counts =
            [self.calls, self.now.0, self.vfs.pages, self.ready.len() as u64, self.random.position()];
        let tasks = tasks ^ self.disks.state_hash();
        counts.iter().fold(tasks, |sum, count| sum.wrapping_mul(0x100_0000_01b3) ^ count)
    }

    /// Whether there is one.
    #[must_use]
    pub fn has_output(&self) -> bool {
        !self.outputs.is_empty()
    }

    /// Bytes of the files whose pages the back end has.
    #[must_use]
    pub fn mapped_file_bytes(&self) -> u64 {
        self.objects
            .values()
            .filter(|object| object.is_file)
            .fold(0, |sum, object| sum.saturating_add(object.len))
    }

    /// What the machine was built from.
    #[must_use]
    pub fn setup(&self) -> &Setup {
        &self.setup
    }

    /// What has been asked for and is not there.
    #[must_use]
    pub fn report(&self) -> &Report {
        &self.report
    }

    /// The running task.
    #[must_use]
    pub fn running(&self) -> Option<TaskId> {
        self.current
    }

    /// A task's name: its program's, or what it has called itself.
    #[must_use]
    pub fn name(&self, task: TaskId) -> &[u8] {
        self.tasks.get(&task).map_or(&[], Task::name)
    }

    /// Writes calls down from now on, as `strace` would.
    pub fn trace(&mut self, is_on: bool) {
        self.trace = is_on.then(VecDeque::new);
    }

    /// Whether they are written down.
    #[must_use]
    pub fn is_traced(&self) -> bool {
        self.trace.is_some()
    }

    /// The oldest line of the trace.
    pub fn take_trace(&mut self) -> Option<String> {
        self.trace.as_mut()?.pop_front()
    }

    /// The next bytes of the machine's own chance.
    pub fn random_bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = alloc::vec![0; len];
        self.random.fill(&mut bytes);
        bytes
    }

    pub(crate) fn note_trace(&mut self, line: String) {
        if let Some(trace) = &mut self.trace
            && trace.len() < TRACE_MAX
        {
            trace.push_back(line);
        }
    }

    /// The machine's time may have gone on: alarms go off.
    fn advance(&mut self, back: &mut dyn Backend) {
        self.now = self.now.max(back.now());
        while let Some(alarm) = self.alarms.take_due(self.now) {
            self.go_off(alarm);
        }
        if !self.vfs.volumes.is_empty() {
            self.arm_disks();
            if self.disks.has_news() {
                self.run_disks(back);
            }
        }
    }

    fn go_off(&mut self, alarm: Alarm) {
        match alarm {
            Alarm::Task(id) => {
                if let Some(task) = self.tasks.get_mut(&id) {
                    task.alarm = None;
                    task.progress.is_late = true;
                }
                self.rouse(id);
            }
            Alarm::Interval(process) => self.interval_due(process),
            Alarm::Cpu(process, which) => self.cpu_timer_due(process, which),
            Alarm::Posix(process, number) => self.posix_due(process, number),
            Alarm::Descriptor(timer) => self.timer_due(timer),
            Alarm::Net => self.poll_net(None),
            Alarm::Tcp(id) => self.poll_connection(id, None),
            Alarm::Disks => self.disks_due(),
        }
    }

    /// Makes a waiting task ready: its call is made again.
    pub(crate) fn rouse(&mut self, id: TaskId) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        if task.state != State::Waiting {
            return;
        }
        task.state = State::Ready;
        let (tickets, alarm) = (core::mem::take(&mut task.tickets), task.alarm.take());
        tickets.into_iter().for_each(|ticket| self.waits.leave(ticket));
        if let Some(alarm) = alarm {
            self.alarms.cancel(alarm);
        }
        self.ready.push_back(id);
    }

    /// Wakes up to `count` of those who wait for `key` with one of `bits`; how many there were.
    pub(crate) fn wake(&mut self, key: Key, bits: u32, count: usize) -> u64 {
        let woken = self.waits.take(key, bits, count);
        let number = woken.len() as u64;
        for id in woken {
            if let Some(task) = self.tasks.get_mut(&id) {
                task.progress.is_woken = true;
            }
            self.rouse(id);
        }
        number
    }

    /// Wakes all who wait for `key`.
    pub(crate) fn wake_all(&mut self, key: Key) {
        self.wake(key, u32::MAX, usize::MAX);
    }

    /// Keeps the running task's registers, and nobody runs.
    pub(crate) fn put_away(&mut self, regs: &Regs) {
        let ran_ns = self.now.0.saturating_sub(self.turn_began.0);
        if let Some(task) = self.current.take().and_then(|id| self.tasks.get_mut(&id)) {
            task.ran_ns += ran_ns;
            task.regs = *regs;
            task.state = State::Ready;
        }
    }

    /// What becomes of the running task after its call: it runs on, or nobody runs.
    fn settle(
        &mut self,
        answer: Result<u64, Halt>,
        (number, args): (u64, [u64; 6]),
        regs: &mut Regs,
        back: &mut dyn Backend,
    ) {
        let Some(mut turn) = Turn::new(self, regs, back) else { return };
        let id = turn.id;
        match answer {
            Ok(value) => regs.set_result(value),
            Err(Halt::Error(errno)) => regs.set_result(u64::from(errno.0).wrapping_neg()),
            Err(Halt::Done) => {}
            Err(Halt::Yield) => {
                regs.set_result(0);
                self.put_away(regs);
                self.ready.push_back(id);
            }
            Err(Halt::Wait(kind))
                if turn.has_signal() && (kind != Interrupted::Late || turn.os.is_killed(turn.pid)) =>
            {
                turn.interrupt(kind);
            }
            Err(Halt::Wait(_)) => {
                turn.task().call = Some((number, args));
                self.put_away(regs);
                if let Some(task) = self.tasks.get_mut(&id) {
                    task.state = State::Waiting;
                }
            }
        }
    }

    /// The first process has ended: the machine does when its volumes are written.
    fn end(&mut self, status: i32, back: &mut dyn Backend) -> Next {
        if !self.close_disks(back) {
            return Next::Blocked;
        }
        if !core::mem::replace(&mut self.is_off, true) {
            self.say_lost();
            self.outputs.push_back(Output::PowerOff { status });
        }
        Next::Exit { status }
    }

    /// Goes on with the running task by way of its signals, or with the next one that can run.
    fn go_on(&mut self, regs: &mut Regs, back: &mut dyn Backend) -> Next {
        loop {
            if let Some(status) = self.ended {
                return self.end(status, back);
            }
            if let Some(mut turn) = Turn::new(self, regs, back) {
                turn.deliver_signals();
                if self.current.is_some() && self.ended.is_none() {
                    return Next::Switch;
                }
                continue;
            }
            if self.disks.is_reading() {
                return Next::Blocked;
            }
            let Some(id) = self.ready.pop_front() else { return Next::Blocked };
            let Some(task) = self.tasks.get_mut(&id).filter(|task| task.state == State::Ready) else {
                continue;
            };
            // What it waited for has happened while its process is stopped.
            if self.processes.get(&task.process).is_some_and(|process| process.stopped.is_some()) {
                task.state = State::Stopped;
                continue;
            }
            task.state = State::Running;
            *regs = task.regs;
            let call = task.call.take();
            let space = self.processes.get(&task.process).map_or(SpaceId(0), |process| process.space);
            self.current = Some(id);
            self.turn_began = self.now;
            back.switch(id, space);
            let Some((number, args)) = call else { continue };
            let answer = match Turn::new(self, regs, back) {
                Some(mut turn) => turn.call(number, args),
                None => continue,
            };
            self.settle(answer, (number, args), regs, back);
        }
    }
}
