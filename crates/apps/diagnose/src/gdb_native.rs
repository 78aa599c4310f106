//! The gdb target for one process of a native workload. It is read-only, and moves through a [`NativeTimeline`].

mod files;

use crate::gdb_server::{Monitor, Resumable};
use crate::guest::no_process;
use crate::native_guest::{LibraryOs, NativeGuest};
use crate::native_replay::{NativeTimeline, Position};
use crate::views;
use anyhow::{Result, ensure};
use clap::Parser;
use gdbstub::arch::{Arch, Registers};
use gdbstub::common::{Signal, Tid};
use gdbstub::stub::MultiThreadStopReason as StopReason;
use gdbstub::target::ext::base::BaseOps;
use gdbstub::target::ext::base::multithread::*;
use gdbstub::target::ext::base::reverse_exec::*;
use gdbstub::target::ext::breakpoints::*;
use gdbstub::target::ext::monitor_cmd::{ConsoleOutput, MonitorCmd, MonitorCmdOps};
use gdbstub::target::ext::thread_extra_info::{ThreadExtraInfo, ThreadExtraInfoOps};
use gdbstub::target::ext::{auxv::AuxvOps, exec_file::ExecFileOps, host_io::HostIoOps};
use gdbstub::target::{Target, TargetError, TargetResult};
use pollux_view::{ByteBuf, Query, ThreadState};

/// The index in [`ThreadState::registers`] of each of gdb's first registers.
const GDB_ORDER: [usize; 16] = [0, 3, 1, 2, 6, 7, 5, 4, 8, 9, 10, 11, 12, 13, 14, 15];
const FLAGS: usize = 16;
const MAX_WATCHED_BYTES: u64 = 4096;
/// The steps that run at full speed between two checks for an interrupt.
const BATCH_STEPS: u64 = 10_000;

pub(crate) enum X86_64 {}

/// gdb shows the registers after `eflags` as unavailable.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct IntegerRegisters(ThreadState);

impl Arch for X86_64 {
    type Usize = u64;
    type Registers = IntegerRegisters;
    type BreakpointKind = usize;
    type RegId = ();

    fn target_description_xml() -> Option<&'static str> {
        Some("<target><architecture>i386:x86-64</architecture><osabi>GNU/Linux</osabi></target>")
    }
}

impl Registers for IntegerRegisters {
    type ProgramCounter = u64;

    fn pc(&self) -> u64 {
        self.0.pc
    }

    fn gdb_serialize(&self, mut write_byte: impl FnMut(Option<u8>)) {
        let words = GDB_ORDER.into_iter().map(|index| self.0.registers[index]).chain([self.0.pc]);
        for byte in words.flat_map(u64::to_le_bytes).chain((self.0.registers[FLAGS] as u32).to_le_bytes()) {
            write_byte(Some(byte));
        }
    }

    fn gdb_deserialize(&mut self, _: &[u8]) -> Result<(), ()> {
        // `write_registers` refuses them. An error here would end the session.
        Ok(())
    }
}

pub(crate) struct NativeTarget {
    timeline: NativeTimeline,
    is_reverse: bool,
    /// The thread that executes one instruction, or `None` to run to the next stop.
    stepping: Option<u32>,
    /// The threads of the process at the current instant.
    threads: Vec<ThreadState>,
    files: files::Files,
}

/// Why the process has stopped.
#[derive(Clone, Copy)]
enum Stop {
    Step,
    Breakpoint,
    Watchpoint(u64),
}

/// Copies as much as fits of `bytes` from `offset` on, and returns the length.
fn copy_part(bytes: &[u8], offset: u64, to: &mut [u8]) -> usize {
    let part = bytes.get(offset as usize..).unwrap_or_default();
    let len = part.len().min(to.len());
    to[..len].copy_from_slice(&part[..len]);
    len
}

impl NativeTarget {
    /// Fails if the process does not run at the timeline's instant.
    pub(crate) fn new(mut timeline: NativeTimeline, pid: u32) -> Result<Self> {
        timeline.stops.pid = pid;
        let mut target =
            Self { timeline, is_reverse: false, stepping: None, threads: Vec::new(), files: Default::default() };
        ensure!(target.read_process()?, no_process(pid));
        Ok(target)
    }

    /// Updates what is cached about the process. Returns whether it runs.
    fn read_process(&mut self) -> Result<bool> {
        let pid = self.timeline.stops.pid;
        let machine = self.timeline.machine();
        self.files.update(machine, pid)?;
        self.threads = machine.request(&Query::Threads { pid, with_stacks: false })?.unwrap_or_default();
        Ok(!self.threads.is_empty())
    }

    fn thread(&self, tid: Tid) -> Option<&ThreadState> {
        self.threads.iter().find(|thread| thread.tid as usize == tid.get())
    }

    fn run_forward(&mut self, should_continue: &mut dyn FnMut() -> bool) -> Result<Option<Stop>> {
        let timeline = &mut self.timeline;
        let mut has_stepped = false;
        while !timeline.is_at_end() && should_continue() {
            let tid = timeline.own_thread().map(|thread| thread.tid);
            let has_stops = !timeline.stops.breakpoints.is_empty() || !timeline.stops.watchpoints.is_empty();
            let max = match self.stepping {
                Some(_) => u64::from(tid == self.stepping),
                None if has_stops => tid.map_or(0, |_| u64::MAX),
                None => {
                    timeline.run_to(timeline.position().icount.saturating_add(BATCH_STEPS))?;
                    continue;
                }
            };
            has_stepped |= max == 1;
            match (timeline.advance(max)?.changed, self.stepping) {
                (Some(address), _) => return Ok(Some(Stop::Watchpoint(address))),
                (_, Some(tid)) if has_stepped && timeline.own_thread().is_some_and(|it| it.tid == tid) => {
                    return Ok(Some(Stop::Step));
                }
                (_, None) if timeline.is_at_breakpoint() => return Ok(Some(Stop::Breakpoint)),
                _ => {}
            }
        }
        Ok(None)
    }

    fn run_backward(&mut self, should_continue: &mut dyn FnMut() -> bool) -> Result<Option<Stop>> {
        let stepping = self.stepping;
        self.timeline.find_last(should_continue, |timeline, last| match last {
            Some(last) => {
                last.changed.map(Stop::Watchpoint).or_else(|| (last.thread?.tid == stepping?).then_some(Stop::Step))
            }
            None => (stepping.is_none() && timeline.is_at_breakpoint()).then_some(Stop::Breakpoint),
        })
    }

    fn run_monitor_command(&mut self, command: &str) -> Result<Vec<u8>> {
        match Monitor::try_parse_from(std::iter::once("monitor").chain(command.split_whitespace()))? {
            Monitor::Where => {}
            Monitor::Go { icount } => {
                let origin = self.timeline.position();
                let result = self.timeline.go_to(Some(icount));
                if result.is_err() || !self.read_process()? {
                    self.timeline.seek(origin).and_then(|()| self.read_process()).and(result)?;
                    anyhow::bail!("cannot go to icount {icount}: the process does not run then");
                }
            }
            Monitor::View(view) => {
                let mut text = Vec::new();
                views::write(&NativeGuest::new(self.timeline.machine())?, Default::default(), &view, false, &mut text)?;
                return Ok(text);
            }
        }
        let Position { icount, instructions } = self.timeline.position();
        Ok(format!("icount {icount}, and {instructions} instructions\n").into())
    }
}

impl Resumable for NativeTarget {
    fn icount(&mut self) -> u64 {
        self.timeline.position().icount
    }

    fn reset(&mut self) {
        self.timeline.stops.breakpoints = Default::default();
        self.timeline.stops.watchpoints = Default::default();
    }

    fn run(&mut self, should_continue: &mut dyn FnMut() -> bool) -> Result<Option<StopReason<u64>>> {
        let origin = self.timeline.position();
        let pid = self.timeline.stops.pid;
        self.timeline.refresh();
        let stop =
            if self.is_reverse { self.run_backward(should_continue)? } else { self.run_forward(should_continue)? };
        let is_interrupted = stop.is_none() && !should_continue();
        if stop.is_none() && self.is_reverse && !is_interrupted {
            self.timeline.go_to(Some(self.timeline.start_icount))?;
        }
        // gdb needs a thread, so a process that has exited is shown at its last instruction.
        if !self.read_process()? {
            if self.timeline.find_last(&mut || true, |_, last| last?.thread.filter(|it| it.pid == pid))?.is_none() {
                self.timeline.seek(origin)?;
            }
            self.read_process()?;
        }
        let tid = self.timeline.own_thread().map(|it| it.tid).or(self.threads.first().map(|it| it.tid));
        let tid = tid.and_then(|tid| Tid::new(tid as usize)).unwrap_or(Tid::MIN);
        Ok(Some(match stop {
            Some(Stop::Step) => StopReason::SignalWithThread { tid, signal: Signal::SIGTRAP },
            Some(Stop::Breakpoint) => StopReason::SwBreak(tid),
            Some(Stop::Watchpoint(addr)) => StopReason::Watch { tid, kind: WatchKind::Write, addr },
            None if is_interrupted => return Ok(None),
            None if self.is_reverse => StopReason::ReplayLog { tid: Some(tid), pos: ReplayLogPosition::Begin },
            None => StopReason::ReplayLog { tid: Some(tid), pos: ReplayLogPosition::End },
        }))
    }
}

impl Target for NativeTarget {
    type Arch = X86_64;
    type Error = anyhow::Error;

    fn base_ops(&mut self) -> BaseOps<'_, X86_64, Self::Error> {
        BaseOps::MultiThread(self)
    }

    fn support_breakpoints(&mut self) -> Option<BreakpointsOps<'_, Self>> {
        Some(self)
    }

    fn support_monitor_cmd(&mut self) -> Option<MonitorCmdOps<'_, Self>> {
        Some(self)
    }

    fn support_auxv(&mut self) -> Option<AuxvOps<'_, Self>> {
        Some(self)
    }

    fn support_exec_file(&mut self) -> Option<ExecFileOps<'_, Self>> {
        Some(self)
    }

    fn support_host_io(&mut self) -> Option<HostIoOps<'_, Self>> {
        Some(self)
    }
}

impl MultiThreadBase for NativeTarget {
    fn read_registers(&mut self, registers: &mut IntegerRegisters, tid: Tid) -> TargetResult<(), Self> {
        registers.0.clone_from(self.thread(tid).ok_or(TargetError::NonFatal)?);
        Ok(())
    }

    fn write_registers(&mut self, _: &IntegerRegisters, _: Tid) -> TargetResult<(), Self> {
        Err(TargetError::NonFatal)
    }

    fn read_addrs(&mut self, address: u64, to: &mut [u8], _: Tid) -> TargetResult<usize, Self> {
        let query = Query::Memory { pid: self.timeline.stops.pid, address, len: to.len() as u32 };
        let bytes: Option<ByteBuf> = self.timeline.machine().request(&query).map_err(TargetError::Fatal)?;
        bytes.map(|bytes| copy_part(&bytes, 0, to)).filter(|len| *len > 0).ok_or(TargetError::NonFatal)
    }

    fn write_addrs(&mut self, _: u64, _: &[u8], _: Tid) -> TargetResult<(), Self> {
        Err(TargetError::NonFatal)
    }

    fn list_active_threads(&mut self, add: &mut dyn FnMut(Tid)) -> Result<()> {
        for tid in self.threads.iter().filter_map(|thread| Tid::new(thread.tid as usize)) {
            add(tid);
        }
        Ok(())
    }

    fn support_resume(&mut self) -> Option<MultiThreadResumeOps<'_, Self>> {
        Some(self)
    }

    fn support_thread_extra_info(&mut self) -> Option<ThreadExtraInfoOps<'_, Self>> {
        Some(self)
    }
}

impl ThreadExtraInfo for NativeTarget {
    fn thread_extra_info(&self, tid: Tid, to: &mut [u8]) -> Result<usize> {
        let text = self.thread(tid).map(|it| format!("{}, {}", it.name, it.syscall.as_deref().unwrap_or("runnable")));
        Ok(copy_part(views::sanitize(&text.unwrap_or_default()).as_bytes(), 0, to))
    }
}

impl MultiThreadResume for NativeTarget {
    fn resume(&mut self) -> Result<()> {
        Ok(())
    }

    fn clear_resume_actions(&mut self) -> Result<()> {
        self.is_reverse = false;
        self.stepping = None;
        Ok(())
    }

    fn set_resume_action_continue(&mut self, _: Tid, _: Option<Signal>) -> Result<()> {
        Ok(())
    }

    fn support_single_step(&mut self) -> Option<MultiThreadSingleStepOps<'_, Self>> {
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

impl MultiThreadSingleStep for NativeTarget {
    fn set_resume_action_step(&mut self, tid: Tid, _: Option<Signal>) -> Result<()> {
        self.stepping = Some(tid.get() as u32);
        Ok(())
    }
}

impl MultiThreadSchedulerLocking for NativeTarget {
    fn set_resume_action_scheduler_lock(&mut self) -> Result<()> {
        // A recording cannot be changed, so the other threads still run.
        Ok(())
    }
}

impl ReverseCont<Tid> for NativeTarget {
    fn reverse_cont(&mut self) -> Result<()> {
        self.is_reverse = true;
        self.stepping = None;
        Ok(())
    }
}

impl ReverseStep<Tid> for NativeTarget {
    fn reverse_step(&mut self, tid: Tid) -> Result<()> {
        // gdb does not name the thread unless it locks the scheduler, and `tid` is then arbitrary.
        let tid = self.timeline.own_thread().map_or(tid.get() as u32, |thread| thread.tid);
        self.is_reverse = true;
        self.stepping = Some(tid);
        Ok(())
    }
}

impl Breakpoints for NativeTarget {
    fn support_sw_breakpoint(&mut self) -> Option<SwBreakpointOps<'_, Self>> {
        Some(self)
    }

    fn support_hw_watchpoint(&mut self) -> Option<HwWatchpointOps<'_, Self>> {
        Some(self)
    }
}

impl SwBreakpoint for NativeTarget {
    fn add_sw_breakpoint(&mut self, address: u64, _: usize) -> TargetResult<bool, Self> {
        self.timeline.stops.breakpoints.push(address);
        Ok(true)
    }

    fn remove_sw_breakpoint(&mut self, address: u64, _: usize) -> TargetResult<bool, Self> {
        self.timeline.stops.breakpoints.retain(|other| *other != address);
        Ok(true)
    }
}

impl HwWatchpoint for NativeTarget {
    fn add_hw_watchpoint(&mut self, address: u64, len: u64, kind: WatchKind) -> TargetResult<bool, Self> {
        let is_supported = kind == WatchKind::Write && len <= MAX_WATCHED_BYTES;
        self.timeline.stops.watchpoints.extend(is_supported.then_some(address..address.saturating_add(len)));
        Ok(is_supported)
    }

    fn remove_hw_watchpoint(&mut self, address: u64, len: u64, _: WatchKind) -> TargetResult<bool, Self> {
        self.timeline.stops.watchpoints.retain(|range| *range != (address..address.saturating_add(len)));
        Ok(true)
    }
}

impl MonitorCmd for NativeTarget {
    fn handle_monitor_cmd(&mut self, command: &[u8], mut out: ConsoleOutput<'_>) -> Result<()> {
        let result = self.run_monitor_command(&String::from_utf8_lossy(command));
        out.write_raw(&result.unwrap_or_else(|error| format!("{}\n", pollux_api::describe(&error)).into()));
        Ok(())
    }
}
