//! What gdb asks, answered from a timeline.

use super::description::{All, Rv64, description, registers};
use crate::{Halt, Met, Records, Timeline, TravelError};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::num::NonZeroUsize;
use gdbstub::common::{Signal, Tid};
use gdbstub::stub::MultiThreadStopReason;
use gdbstub::target::ext::base::BaseOps;
use gdbstub::target::ext::base::multithread::{
    MultiThreadBase, MultiThreadRangeStepping, MultiThreadRangeSteppingOps, MultiThreadResume,
    MultiThreadResumeOps, MultiThreadSchedulerLocking, MultiThreadSchedulerLockingOps, MultiThreadSingleStep,
    MultiThreadSingleStepOps,
};
use gdbstub::target::ext::base::reverse_exec::{
    ReplayLogPosition, ReverseCont, ReverseContOps, ReverseStep, ReverseStepOps,
};
use gdbstub::target::ext::breakpoints::{
    Breakpoints, BreakpointsOps, HwBreakpoint, HwBreakpointOps, HwWatchpoint, HwWatchpointOps, SwBreakpoint,
    SwBreakpointOps, WatchKind,
};
use gdbstub::target::ext::monitor_cmd::{ConsoleOutput, MonitorCmd, MonitorCmdOps};
use gdbstub::target::ext::target_description_xml_override::{
    TargetDescriptionXmlOverride, TargetDescriptionXmlOverrideOps,
};
use gdbstub::target::ext::thread_extra_info::{ThreadExtraInfo, ThreadExtraInfoOps};
use gdbstub::target::{Target, TargetError, TargetResult};
use pollux_machine::Inspect;
use pollux_observer::hart::View;
use pollux_observer::{Frozen, Registers};
use pollux_riscv::{Stopped, Stops};
use pollux_types::{GuestAddr, Icount, PAGE_BYTES};

/// Bytes that are watched at one address, at most.
const WATCHED_MAX: u64 = 1 << 20;
/// Steps in which every hart that does not sleep has had its turn.
const STEPS_MAX: u32 = 200_000;

/// A task's thread has its number and this much more; harts have smaller ones.
const TASKS: usize = 1000;

/// What the debugger has told the machine to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wanted {
    /// Go on until something is met.
    Continue,
    /// One step of a hart. Others take theirs as they did.
    Step(Tid),
    /// Steps, as long as the hart is between these addresses.
    StepWithin(Tid, u64, u64),
    /// Back until something is met.
    ReverseContinue,
    /// One step back.
    ReverseStep,
}

/// What there is to say besides: to `monitor` commands, and of harts.
pub trait Answers<R: Records> {
    /// Answers a `monitor` command. Whoever is at it for long says something each second: gdb takes silence for a failure.
    fn command(&mut self, timeline: &mut Timeline<R>, command: &str, say: &mut dyn FnMut(&str));
    /// What each hart is at, in a few words.
    fn harts(&mut self, timeline: &mut Timeline<R>) -> Vec<String>;
    /// Tasks that no hart runs: their numbers, and what each is at.
    fn tasks(&mut self, timeline: &mut Timeline<R>) -> Vec<(usize, String)>;
    /// The registers of one of them, as far as they are kept.
    fn task(&mut self, timeline: &mut Timeline<R>, number: usize) -> Option<Registers>;
}

/// A recording under a debugger.
pub struct Debugged<R: Records> {
    timeline: Timeline<R>,
    answers: Box<dyn Answers<R>>,
    wanted: Wanted,
    /// Those that were asked for as hardware's: gdb wants to hear which kind it has met.
    hardware: Vec<u64>,
    /// Watched memory by its virtual address and length, and what that is in physical memory.
    watched: BTreeMap<(u64, u64), Vec<(GuestAddr, u64)>>,
    /// The last stop was at a watchpoint. RISC-V's hardware stops before the write, so gdb takes a step more to see what
    /// has become of it; here that has been taken.
    is_ahead: bool,
    description: String,
    /// What each thread is at.
    threads: BTreeMap<Tid, String>,
}

fn tid(hart: usize) -> Tid {
    NonZeroUsize::MIN.saturating_add(hart)
}

impl<R: Records> Debugged<R> {
    /// A debugger has not said anything yet.
    #[must_use]
    pub fn new(timeline: Timeline<R>, answers: Box<dyn Answers<R>>) -> Self {
        Self {
            timeline,
            answers,
            wanted: Wanted::Continue,
            hardware: Vec::new(),
            watched: BTreeMap::new(),
            is_ahead: false,
            description: description(),
            threads: BTreeMap::new(),
        }
    }

    /// The recording.
    pub fn timeline(&mut self) -> &mut Timeline<R> {
        &mut self.timeline
    }

    /// The debugger has gone: nothing is waited for any more.
    pub fn forget(&mut self) {
        *self.timeline.stops() = Stops::default();
        self.hardware.clear();
        self.is_ahead = false;
        self.watched.clear();
    }

    /// Does what the debugger wants. `None`: `goes_on` did not want to go on.
    pub fn run(
        &mut self,
        goes_on: &mut dyn FnMut() -> bool,
    ) -> Result<Option<MultiThreadStopReason<u64>>, TravelError<R::Error>> {
        if core::mem::take(&mut self.is_ahead)
            && !matches!(self.wanted, Wanted::Continue | Wanted::ReverseContinue)
        {
            return Ok(Some(stepped(tid(self.timeline.current_hart()))));
        }
        let now = self.timeline.icount();
        let (halt, edge) = match self.wanted {
            Wanted::Continue => (self.timeline.go_on(Icount(u64::MAX), goes_on)?, ReplayLogPosition::End),
            Wanted::Step(tid) => (self.step(tid, goes_on)?, ReplayLogPosition::End),
            Wanted::StepWithin(tid, start, end) => {
                (self.step_within(tid, start..end, goes_on)?, ReplayLogPosition::End)
            }
            Wanted::ReverseContinue => (self.timeline.go_back(goes_on)?, ReplayLogPosition::Begin),
            Wanted::ReverseStep => {
                let before = now.0.checked_sub(1).map(Icount).filter(|at| *at >= self.timeline.begin());
                let halt = before.map_or(Ok(Halt::Edge), |at| self.timeline.go_to(at))?;
                (halt, ReplayLogPosition::Begin)
            }
        };
        let here = tid(self.timeline.current_hart());
        let hart = if let Halt::Met(Met { hart: Some(hart), .. }) = halt { tid(hart) } else { here };
        Ok(Some(match halt {
            Halt::Reached => stepped(here),
            Halt::Edge => MultiThreadStopReason::ReplayLog { tid: Some(hart), pos: edge },
            Halt::Interrupted => return Ok(None),
            Halt::Met(Met { what: Stopped::Breakpoint(pc), .. }) if self.hardware.contains(&pc) => {
                MultiThreadStopReason::HwBreak(hart)
            }
            Halt::Met(Met { what: Stopped::Breakpoint(_), .. }) => MultiThreadStopReason::SwBreak(hart),
            Halt::Met(Met { what: Stopped::Changed(place), .. }) => {
                let is_it = |parts: &&Vec<(GuestAddr, u64)>| parts.iter().any(|(start, _)| *start == place);
                let found = self.watched.iter().find(|(_, parts)| is_it(parts));
                let addr = found.map_or(place.0, |((addr, _), _)| *addr);
                self.is_ahead = true;
                MultiThreadStopReason::Watch { tid: hart, kind: WatchKind::Write, addr }
            }
        }))
    }

    /// Goes on until a hart has taken a step; or until its turn would have come, if it sleeps.
    fn step(&mut self, hart: Tid, goes_on: &mut dyn FnMut() -> bool) -> Result<Halt, TravelError<R::Error>> {
        for _ in 0..STEPS_MAX {
            let halt = self.timeline.go_on(self.timeline.icount().after(1), goes_on)?;
            // A task that does not run takes no step: then any is one.
            if halt != Halt::Reached || tid(self.timeline.current_hart()) == hart || hart.get() > TASKS {
                return Ok(halt);
            }
        }
        Ok(Halt::Reached)
    }

    fn step_within(
        &mut self,
        tid: Tid,
        range: core::ops::Range<u64>,
        goes_on: &mut dyn FnMut() -> bool,
    ) -> Result<Halt, TravelError<R::Error>> {
        loop {
            let halt = self.step(tid, goes_on)?;
            if !goes_on() {
                return Ok(Halt::Interrupted);
            }
            let pc = self.hart(tid).and_then(|hart| hart.get("pc"));
            if halt != Halt::Reached || pc.is_none_or(|pc| !range.contains(&pc)) {
                return Ok(halt);
            }
        }
    }

    fn hart(&mut self, tid: Tid) -> Option<Registers> {
        if let Some(task) = tid.get().checked_sub(TASKS) {
            return self.answers.task(&mut self.timeline, task);
        }
        self.timeline.machine().inspect_harts().into_iter().nth(tid.get() - 1).map(Registers)
    }

    /// What a hart sees of memory.
    fn with_view<T>(&mut self, tid: Tid, use_it: impl FnOnce(&View<'_>) -> T) -> Option<T> {
        let hart = self.hart(tid)?;
        let look = Frozen::new(self.timeline.machine());
        Some(use_it(&View::of(&look, &hart)))
    }

    /// Where memory lies that the hart which runs sees at an address: a part for each page.
    fn places(&mut self, addr: u64, len: u64) -> Option<Vec<(GuestAddr, u64)>> {
        let hart = tid(self.timeline.machine().current_hart());
        self.with_view(hart, |view| {
            let (mut parts, mut done) = (Vec::new(), 0);
            while done < len {
                let at = addr.checked_add(done)?;
                let part = (PAGE_BYTES - at % PAGE_BYTES).min(len - done);
                parts.push((GuestAddr(view.translate(at)?), part));
                done += part;
            }
            Some(parts)
        })?
    }

    fn watch_again(&mut self) {
        self.timeline.stops().watched = self.watched.values().flatten().copied().collect();
    }
}

impl<R: Records> Target for Debugged<R> {
    type Arch = Rv64;
    type Error = TravelError<R::Error>;

    fn base_ops(&mut self) -> BaseOps<'_, Rv64, Self::Error> {
        BaseOps::MultiThread(self)
    }

    fn support_breakpoints(&mut self) -> Option<BreakpointsOps<'_, Self>> {
        Some(self)
    }

    fn support_monitor_cmd(&mut self) -> Option<MonitorCmdOps<'_, Self>> {
        Some(self)
    }

    fn support_target_description_xml_override(
        &mut self,
    ) -> Option<TargetDescriptionXmlOverrideOps<'_, Self>> {
        Some(self)
    }
}

impl<R: Records> TargetDescriptionXmlOverride for Debugged<R> {
    fn target_description_xml(
        &self,
        annex: &[u8],
        offset: u64,
        length: usize,
        buf: &mut [u8],
    ) -> TargetResult<usize, Self> {
        if annex != b"target.xml" {
            return Err(TargetError::NonFatal);
        }
        let rest = self.description.as_bytes().get(offset as usize..).unwrap_or_default();
        let count = rest.len().min(length).min(buf.len());
        buf[..count].copy_from_slice(&rest[..count]);
        Ok(count)
    }
}

impl<R: Records> MultiThreadBase for Debugged<R> {
    fn read_registers(&mut self, regs: &mut All, tid: Tid) -> TargetResult<(), Self> {
        let hart = self.hart(tid).ok_or(TargetError::NonFatal)?;
        *regs = registers(&hart);
        Ok(())
    }

    fn write_registers(&mut self, _regs: &All, _tid: Tid) -> TargetResult<(), Self> {
        Err(TargetError::NonFatal)
    }

    fn read_addrs(&mut self, start_addr: u64, data: &mut [u8], tid: Tid) -> TargetResult<usize, Self> {
        let read = self.with_view(tid, |view| view.read(start_addr, data));
        read.filter(|count| *count > 0 || data.is_empty()).ok_or(TargetError::NonFatal)
    }

    fn write_addrs(&mut self, _start_addr: u64, _data: &[u8], _tid: Tid) -> TargetResult<(), Self> {
        Err(TargetError::NonFatal)
    }

    fn list_active_threads(&mut self, thread_is_active: &mut dyn FnMut(Tid)) -> Result<(), Self::Error> {
        let mut harts = self.answers.harts(&mut self.timeline);
        harts.resize(self.timeline.machine().inspect_harts().len(), String::new());
        let tasks = self.answers.tasks(&mut self.timeline).into_iter();
        let tasks = tasks.filter_map(|(number, words)| Some((Tid::new(number.checked_add(TASKS)?)?, words)));
        self.threads =
            harts.into_iter().enumerate().map(|(hart, words)| (tid(hart), words)).chain(tasks).collect();
        self.threads.keys().copied().for_each(thread_is_active);
        Ok(())
    }

    fn is_thread_alive(&mut self, tid: Tid) -> Result<bool, Self::Error> {
        Ok(self.hart(tid).is_some())
    }

    fn support_resume(&mut self) -> Option<MultiThreadResumeOps<'_, Self>> {
        Some(self)
    }

    fn support_thread_extra_info(&mut self) -> Option<ThreadExtraInfoOps<'_, Self>> {
        Some(self)
    }
}

impl<R: Records> ThreadExtraInfo for Debugged<R> {
    fn thread_extra_info(&self, tid: Tid, buf: &mut [u8]) -> Result<usize, Self::Error> {
        let text = self.threads.get(&tid).map_or(&[][..], |text| text.as_bytes());
        let count = text.len().min(buf.len());
        buf[..count].copy_from_slice(&text[..count]);
        Ok(count)
    }
}

impl<R: Records> MultiThreadResume for Debugged<R> {
    fn resume(&mut self) -> Result<(), Self::Error> {
        Ok(())
    }

    fn clear_resume_actions(&mut self) -> Result<(), Self::Error> {
        self.wanted = Wanted::Continue;
        Ok(())
    }

    fn set_resume_action_continue(&mut self, _tid: Tid, _signal: Option<Signal>) -> Result<(), Self::Error> {
        Ok(())
    }

    fn support_single_step(&mut self) -> Option<MultiThreadSingleStepOps<'_, Self>> {
        Some(self)
    }

    fn support_range_step(&mut self) -> Option<MultiThreadRangeSteppingOps<'_, Self>> {
        Some(self)
    }

    fn support_scheduler_locking(&mut self) -> Option<MultiThreadSchedulerLockingOps<'_, Self>> {
        Some(self)
    }

    fn support_reverse_step(&mut self) -> Option<ReverseStepOps<'_, Tid, Self>> {
        Some(self)
    }

    fn support_reverse_cont(&mut self) -> Option<ReverseContOps<'_, Tid, Self>> {
        Some(self)
    }
}

impl<R: Records> MultiThreadSingleStep for Debugged<R> {
    fn set_resume_action_step(&mut self, tid: Tid, _signal: Option<Signal>) -> Result<(), Self::Error> {
        self.wanted = Wanted::Step(tid);
        Ok(())
    }
}

impl<R: Records> MultiThreadSchedulerLocking for Debugged<R> {
    fn set_resume_action_scheduler_lock(&mut self) -> Result<(), Self::Error> {
        // The past cannot be changed: the other harts do what they did.
        Ok(())
    }
}

impl<R: Records> MultiThreadRangeStepping for Debugged<R> {
    fn set_resume_action_range_step(&mut self, tid: Tid, start: u64, end: u64) -> Result<(), Self::Error> {
        self.wanted = Wanted::StepWithin(tid, start, end);
        Ok(())
    }
}

impl<R: Records> ReverseCont<Tid> for Debugged<R> {
    fn reverse_cont(&mut self) -> Result<(), Self::Error> {
        self.wanted = Wanted::ReverseContinue;
        Ok(())
    }
}

impl<R: Records> ReverseStep<Tid> for Debugged<R> {
    fn reverse_step(&mut self, _tid: Tid) -> Result<(), Self::Error> {
        self.wanted = Wanted::ReverseStep;
        Ok(())
    }
}

impl<R: Records> Breakpoints for Debugged<R> {
    fn support_sw_breakpoint(&mut self) -> Option<SwBreakpointOps<'_, Self>> {
        Some(self)
    }

    fn support_hw_breakpoint(&mut self) -> Option<HwBreakpointOps<'_, Self>> {
        Some(self)
    }

    fn support_hw_watchpoint(&mut self) -> Option<HwWatchpointOps<'_, Self>> {
        Some(self)
    }
}

impl<R: Records> SwBreakpoint for Debugged<R> {
    fn add_sw_breakpoint(&mut self, addr: u64, _kind: usize) -> TargetResult<bool, Self> {
        self.timeline.stops().breakpoints.insert(addr);
        Ok(true)
    }

    fn remove_sw_breakpoint(&mut self, addr: u64, _kind: usize) -> TargetResult<bool, Self> {
        Ok(self.timeline.stops().breakpoints.remove(&addr))
    }
}

impl<R: Records> HwBreakpoint for Debugged<R> {
    fn add_hw_breakpoint(&mut self, addr: u64, kind: usize) -> TargetResult<bool, Self> {
        self.hardware.push(addr);
        self.add_sw_breakpoint(addr, kind)
    }

    fn remove_hw_breakpoint(&mut self, addr: u64, kind: usize) -> TargetResult<bool, Self> {
        self.hardware.retain(|known| *known != addr);
        self.remove_sw_breakpoint(addr, kind)
    }
}

impl<R: Records> HwWatchpoint for Debugged<R> {
    fn add_hw_watchpoint(&mut self, addr: u64, len: u64, kind: WatchKind) -> TargetResult<bool, Self> {
        // What is read leaves no trace.
        let Some(parts) =
            (kind == WatchKind::Write && len <= WATCHED_MAX).then(|| self.places(addr, len)).flatten()
        else {
            return Ok(false);
        };
        self.watched.insert((addr, len), parts);
        self.watch_again();
        Ok(true)
    }

    fn remove_hw_watchpoint(&mut self, addr: u64, len: u64, _kind: WatchKind) -> TargetResult<bool, Self> {
        let was_there = self.watched.remove(&(addr, len)).is_some();
        self.watch_again();
        Ok(was_there)
    }
}

impl<R: Records> MonitorCmd for Debugged<R> {
    fn handle_monitor_cmd(&mut self, cmd: &[u8], mut out: ConsoleOutput<'_>) -> Result<(), Self::Error> {
        self.answers.command(&mut self.timeline, &String::from_utf8_lossy(cmd), &mut |text| {
            out.write_raw(text.as_bytes());
            out.flush();
        });
        Ok(())
    }
}

/// A hart has done what was asked of it. gdb is told which, for there are many threads.
fn stepped(hart: Tid) -> MultiThreadStopReason<u64> {
    MultiThreadStopReason::SignalWithThread { tid: hart, signal: Signal::SIGTRAP }
}
