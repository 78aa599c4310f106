//! Handles gdb's requests by moving through a recording with a [`Timeline`].

use super::description::{RegisterFile, Rv64, registers, target_description};
use crate::{Hit, RecordSource, SeekError, StopReason, Timeline};
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::num::NonZeroUsize;
use gdbstub::common::{Signal, Tid};
use gdbstub::stub::MultiThreadStopReason;
use gdbstub::target::ext::base::BaseOps;
use gdbstub::target::ext::base::multithread::{
    MultiThreadBase, MultiThreadRangeStepping, MultiThreadRangeSteppingOps, MultiThreadResume, MultiThreadResumeOps,
    MultiThreadSchedulerLocking, MultiThreadSchedulerLockingOps, MultiThreadSingleStep, MultiThreadSingleStepOps,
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
use pollux_observer::hart::HartMemory;
use pollux_observer::{Registers, SnapshotView};
use pollux_riscv::{DebugTriggers, TriggerHit};
use pollux_types::{GuestAddr, Icount, PAGE_BYTES};

/// The maximum size of one watchpoint.
const MAX_WATCHED_BYTES: u64 = 1 << 20;
/// Enough instructions for every running hart to get a time slice.
const MAX_STEPS: u32 = 200_000;

/// A task's gdb thread ID is its PID plus this value. Harts have lower IDs.
const TASK_ID_BASE: usize = 1000;

/// How gdb has asked the machine to resume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ResumeAction {
    /// Run to the next breakpoint or watchpoint.
    Continue,
    /// Run until this hart has taken one step. Other harts run as recorded.
    Step(Tid),
    /// Step while the hart's `pc` is in this range.
    StepWithin(Tid, u64, u64),
    /// Run backwards to the previous breakpoint or watchpoint.
    ReverseContinue,
    /// One step back.
    ReverseStep,
}

/// Provides `monitor` commands and information about the guest's tasks.
pub trait GuestInfo<R: RecordSource> {
    /// Runs a `monitor` command. A long command must print something every second, or gdb times out.
    fn command(&mut self, timeline: &mut Timeline<R>, command: &str, print: &mut dyn FnMut(&str));
    /// Returns a short description of what each hart is running.
    fn harts(&mut self, timeline: &mut Timeline<R>) -> Vec<String>;
    /// Returns the ID and a description of each task that is not running.
    fn tasks(&mut self, timeline: &mut Timeline<R>) -> Vec<(usize, String)>;
    /// Returns the saved registers of such a task.
    fn task(&mut self, timeline: &mut Timeline<R>, task_id: usize) -> Option<Registers>;
}

/// A recording that gdb is debugging.
pub struct GdbTarget<R: RecordSource> {
    timeline: Timeline<R>,
    guest: Box<dyn GuestInfo<R>>,
    action: ResumeAction,
    /// The breakpoints that were set as hardware breakpoints, because gdb expects the matching stop reason.
    hardware_breakpoints: Vec<u64>,
    /// The physical ranges of each watchpoint, keyed by its virtual address and length.
    watchpoints: BTreeMap<(u64, u64), Vec<(GuestAddr, u64)>>,
    /// Set after a watchpoint hit. RISC-V hardware stops before the write, so gdb steps once more; here the
    /// write has already happened.
    has_stepped_past_write: bool,
    description: String,
    /// The description of each thread.
    threads: BTreeMap<Tid, String>,
}

fn tid(hart: usize) -> Tid {
    NonZeroUsize::MIN.saturating_add(hart)
}

impl<R: RecordSource> GdbTarget<R> {
    #[must_use]
    pub fn new(timeline: Timeline<R>, guest: Box<dyn GuestInfo<R>>) -> Self {
        Self {
            timeline,
            guest,
            action: ResumeAction::Continue,
            hardware_breakpoints: Vec::new(),
            watchpoints: BTreeMap::new(),
            has_stepped_past_write: false,
            description: target_description(),
            threads: BTreeMap::new(),
        }
    }

    pub fn timeline(&mut self) -> &mut Timeline<R> {
        &mut self.timeline
    }

    /// Removes all breakpoints and watchpoints, after gdb has disconnected.
    pub fn reset(&mut self) {
        *self.timeline.stops() = DebugTriggers::default();
        self.hardware_breakpoints.clear();
        self.has_stepped_past_write = false;
        self.watchpoints.clear();
    }

    /// Performs the requested resume action. Returns `None` if `should_continue` returned false.
    ///
    /// Fails as described at [`Timeline`].
    pub fn run(
        &mut self,
        should_continue: &mut dyn FnMut() -> bool,
    ) -> Result<Option<MultiThreadStopReason<u64>>, SeekError<R::Error>> {
        if core::mem::take(&mut self.has_stepped_past_write)
            && !matches!(self.action, ResumeAction::Continue | ResumeAction::ReverseContinue)
        {
            return Ok(Some(step_stop_reason(tid(self.timeline.current_hart()))));
        }
        let now = self.timeline.icount();
        let (reason, log_position) = match self.action {
            ResumeAction::Continue => {
                (self.timeline.run_forward(Icount(u64::MAX), should_continue)?, ReplayLogPosition::End)
            }
            ResumeAction::Step(tid) => (self.step(tid, should_continue)?, ReplayLogPosition::End),
            ResumeAction::StepWithin(tid, start, end) => {
                (self.step_within(tid, start..end, should_continue)?, ReplayLogPosition::End)
            }
            ResumeAction::ReverseContinue => (self.timeline.run_backward(should_continue)?, ReplayLogPosition::Begin),
            ResumeAction::ReverseStep => {
                let previous_icount = now.0.checked_sub(1).map(Icount).filter(|at| *at >= self.timeline.start_icount());
                let reason = previous_icount.map_or(Ok(StopReason::EndOfRecording), |at| self.timeline.seek(at))?;
                (reason, ReplayLogPosition::Begin)
            }
        };
        let current_thread = tid(self.timeline.current_hart());
        let hart = if let StopReason::Hit(Hit { hart: Some(hart), .. }) = reason { tid(hart) } else { current_thread };
        Ok(Some(match reason {
            StopReason::Reached => step_stop_reason(current_thread),
            StopReason::EndOfRecording => MultiThreadStopReason::ReplayLog { tid: Some(hart), pos: log_position },
            StopReason::Interrupted => return Ok(None),
            StopReason::Hit(Hit { cause: TriggerHit::Breakpoint(pc), .. })
                if self.hardware_breakpoints.contains(&pc) =>
            {
                MultiThreadStopReason::HwBreak(hart)
            }
            StopReason::Hit(Hit { cause: TriggerHit::Breakpoint(_), .. }) => MultiThreadStopReason::SwBreak(hart),
            StopReason::Hit(Hit { cause: TriggerHit::Watchpoint(address), .. }) => {
                let contains_address =
                    |ranges: &&Vec<(GuestAddr, u64)>| ranges.iter().any(|(start, _)| *start == address);
                let found = self.watchpoints.iter().find(|(_, ranges)| contains_address(ranges));
                let addr = found.map_or(address.0, |((addr, _), _)| *addr);
                self.has_stepped_past_write = true;
                MultiThreadStopReason::Watch { tid: hart, kind: WatchKind::Write, addr }
            }
        }))
    }

    /// Runs until `hart` has taken a step, or for [`MAX_STEPS`] if it is idle.
    fn step(
        &mut self,
        hart: Tid,
        should_continue: &mut dyn FnMut() -> bool,
    ) -> Result<StopReason, SeekError<R::Error>> {
        for _ in 0..MAX_STEPS {
            let reason = self.timeline.run_forward(self.timeline.icount().after(1), should_continue)?;
            // For a task that is not running, any hart's step counts.
            if reason != StopReason::Reached || tid(self.timeline.current_hart()) == hart || hart.get() > TASK_ID_BASE {
                return Ok(reason);
            }
        }
        Ok(StopReason::Reached)
    }

    fn step_within(
        &mut self,
        tid: Tid,
        range: core::ops::Range<u64>,
        should_continue: &mut dyn FnMut() -> bool,
    ) -> Result<StopReason, SeekError<R::Error>> {
        loop {
            let reason = self.step(tid, should_continue)?;
            if !should_continue() {
                return Ok(StopReason::Interrupted);
            }
            let pc = self.thread_registers(tid).and_then(|hart| hart.get("pc"));
            if reason != StopReason::Reached || pc.is_none_or(|pc| !range.contains(&pc)) {
                return Ok(reason);
            }
        }
    }

    fn thread_registers(&mut self, tid: Tid) -> Option<Registers> {
        if let Some(task) = tid.get().checked_sub(TASK_ID_BASE) {
            return self.guest.task(&mut self.timeline, task);
        }
        self.timeline.machine().inspect_harts().into_iter().nth(tid.get() - 1).map(Registers)
    }

    /// Calls `callback` with the address space of a thread.
    fn with_address_space<T>(&mut self, tid: Tid, callback: impl FnOnce(&HartMemory<'_>) -> T) -> Option<T> {
        let hart = self.thread_registers(tid)?;
        let view = SnapshotView::new(self.timeline.machine());
        Some(callback(&HartMemory::new(&view, &hart)))
    }

    /// Translates a virtual range of the current hart into one physical range per page.
    fn physical_ranges(&mut self, addr: u64, len: u64) -> Option<Vec<(GuestAddr, u64)>> {
        let hart = tid(self.timeline.machine().current_hart());
        self.with_address_space(hart, |view| {
            let mut ranges = Vec::new();
            let mut done = 0;
            while done < len {
                let at = addr.checked_add(done)?;
                let part = (PAGE_BYTES - at % PAGE_BYTES).min(len - done);
                ranges.push((GuestAddr(view.translate(at)?), part));
                done += part;
            }
            Some(ranges)
        })?
    }

    fn update_watchpoints(&mut self) {
        self.timeline.stops().watchpoints = self.watchpoints.values().flatten().copied().collect();
    }
}

impl<R: RecordSource> Target for GdbTarget<R> {
    type Arch = Rv64;
    type Error = SeekError<R::Error>;

    fn base_ops(&mut self) -> BaseOps<'_, Rv64, Self::Error> {
        BaseOps::MultiThread(self)
    }

    fn support_breakpoints(&mut self) -> Option<BreakpointsOps<'_, Self>> {
        Some(self)
    }

    fn support_monitor_cmd(&mut self) -> Option<MonitorCmdOps<'_, Self>> {
        Some(self)
    }

    fn support_target_description_xml_override(&mut self) -> Option<TargetDescriptionXmlOverrideOps<'_, Self>> {
        Some(self)
    }
}

impl<R: RecordSource> TargetDescriptionXmlOverride for GdbTarget<R> {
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

impl<R: RecordSource> MultiThreadBase for GdbTarget<R> {
    fn read_registers(&mut self, regs: &mut RegisterFile, tid: Tid) -> TargetResult<(), Self> {
        let hart = self.thread_registers(tid).ok_or(TargetError::NonFatal)?;
        *regs = registers(&hart);
        Ok(())
    }

    fn write_registers(&mut self, _regs: &RegisterFile, _tid: Tid) -> TargetResult<(), Self> {
        Err(TargetError::NonFatal)
    }

    fn read_addrs(&mut self, start_addr: u64, data: &mut [u8], tid: Tid) -> TargetResult<usize, Self> {
        let read = self.with_address_space(tid, |view| view.read(start_addr, data));
        read.filter(|count| *count > 0 || data.is_empty()).ok_or(TargetError::NonFatal)
    }

    fn write_addrs(&mut self, _start_addr: u64, _data: &[u8], _tid: Tid) -> TargetResult<(), Self> {
        Err(TargetError::NonFatal)
    }

    fn list_active_threads(&mut self, thread_is_active: &mut dyn FnMut(Tid)) -> Result<(), Self::Error> {
        let mut harts = self.guest.harts(&mut self.timeline);
        harts.resize(self.timeline.machine().inspect_harts().len(), String::new());
        let tasks = self.guest.tasks(&mut self.timeline).into_iter();
        let tasks = tasks
            .filter_map(|(task_id, description)| Some((Tid::new(task_id.checked_add(TASK_ID_BASE)?)?, description)));
        self.threads =
            harts.into_iter().enumerate().map(|(hart, description)| (tid(hart), description)).chain(tasks).collect();
        for key in self.threads.keys().copied() {
            thread_is_active(key);
        }
        Ok(())
    }

    fn is_thread_alive(&mut self, tid: Tid) -> Result<bool, Self::Error> {
        Ok(self.thread_registers(tid).is_some())
    }

    fn support_resume(&mut self) -> Option<MultiThreadResumeOps<'_, Self>> {
        Some(self)
    }

    fn support_thread_extra_info(&mut self) -> Option<ThreadExtraInfoOps<'_, Self>> {
        Some(self)
    }
}

impl<R: RecordSource> ThreadExtraInfo for GdbTarget<R> {
    fn thread_extra_info(&self, tid: Tid, buf: &mut [u8]) -> Result<usize, Self::Error> {
        let text = self.threads.get(&tid).map_or(&[][..], |text| text.as_bytes());
        let count = text.len().min(buf.len());
        buf[..count].copy_from_slice(&text[..count]);
        Ok(count)
    }
}

impl<R: RecordSource> MultiThreadResume for GdbTarget<R> {
    fn resume(&mut self) -> Result<(), Self::Error> {
        Ok(())
    }

    fn clear_resume_actions(&mut self) -> Result<(), Self::Error> {
        self.action = ResumeAction::Continue;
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

impl<R: RecordSource> MultiThreadSingleStep for GdbTarget<R> {
    fn set_resume_action_step(&mut self, tid: Tid, _signal: Option<Signal>) -> Result<(), Self::Error> {
        self.action = ResumeAction::Step(tid);
        Ok(())
    }
}

impl<R: RecordSource> MultiThreadSchedulerLocking for GdbTarget<R> {
    fn set_resume_action_scheduler_lock(&mut self) -> Result<(), Self::Error> {
        // A recording cannot be changed, so the other harts still run.
        Ok(())
    }
}

impl<R: RecordSource> MultiThreadRangeStepping for GdbTarget<R> {
    fn set_resume_action_range_step(&mut self, tid: Tid, start: u64, end: u64) -> Result<(), Self::Error> {
        self.action = ResumeAction::StepWithin(tid, start, end);
        Ok(())
    }
}

impl<R: RecordSource> ReverseCont<Tid> for GdbTarget<R> {
    fn reverse_cont(&mut self) -> Result<(), Self::Error> {
        self.action = ResumeAction::ReverseContinue;
        Ok(())
    }
}

impl<R: RecordSource> ReverseStep<Tid> for GdbTarget<R> {
    fn reverse_step(&mut self, _tid: Tid) -> Result<(), Self::Error> {
        self.action = ResumeAction::ReverseStep;
        Ok(())
    }
}

impl<R: RecordSource> Breakpoints for GdbTarget<R> {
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

impl<R: RecordSource> SwBreakpoint for GdbTarget<R> {
    fn add_sw_breakpoint(&mut self, addr: u64, _kind: usize) -> TargetResult<bool, Self> {
        self.timeline.stops().breakpoints.insert(addr);
        Ok(true)
    }

    fn remove_sw_breakpoint(&mut self, addr: u64, _kind: usize) -> TargetResult<bool, Self> {
        Ok(self.timeline.stops().breakpoints.remove(&addr))
    }
}

impl<R: RecordSource> HwBreakpoint for GdbTarget<R> {
    fn add_hw_breakpoint(&mut self, addr: u64, kind: usize) -> TargetResult<bool, Self> {
        self.hardware_breakpoints.push(addr);
        self.add_sw_breakpoint(addr, kind)
    }

    fn remove_hw_breakpoint(&mut self, addr: u64, kind: usize) -> TargetResult<bool, Self> {
        self.hardware_breakpoints.retain(|known| *known != addr);
        self.remove_sw_breakpoint(addr, kind)
    }
}

impl<R: RecordSource> HwWatchpoint for GdbTarget<R> {
    fn add_hw_watchpoint(&mut self, addr: u64, len: u64, kind: WatchKind) -> TargetResult<bool, Self> {
        // Only write watchpoints are supported.
        let Some(ranges) =
            (kind == WatchKind::Write && len <= MAX_WATCHED_BYTES).then(|| self.physical_ranges(addr, len)).flatten()
        else {
            return Ok(false);
        };
        self.watchpoints.insert((addr, len), ranges);
        self.update_watchpoints();
        Ok(true)
    }

    fn remove_hw_watchpoint(&mut self, addr: u64, len: u64, _kind: WatchKind) -> TargetResult<bool, Self> {
        let existed = self.watchpoints.remove(&(addr, len)).is_some();
        self.update_watchpoints();
        Ok(existed)
    }
}

impl<R: RecordSource> MonitorCmd for GdbTarget<R> {
    fn handle_monitor_cmd(&mut self, cmd: &[u8], mut out: ConsoleOutput<'_>) -> Result<(), Self::Error> {
        self.guest.command(&mut self.timeline, &String::from_utf8_lossy(cmd), &mut |text| {
            out.write_raw(text.as_bytes());
            out.flush();
        });
        Ok(())
    }
}

/// The stop reason after a completed step of `hart`.
fn step_stop_reason(hart: Tid) -> MultiThreadStopReason<u64> {
    MultiThreadStopReason::SignalWithThread { tid: hart, signal: Signal::SIGTRAP }
}
