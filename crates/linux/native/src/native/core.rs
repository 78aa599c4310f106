//! The run loop in the guest process, which alternates between guest code and the library OS.
//!
//! A *step* is one handled event: a syscall, a fault, `cpuid`, `rdtsc` or the end of a wait. Between steps,
//! guest code runs on the host CPU and its instructions are not counted. A run never passes the requested
//! step, and every decision at a step depends only on steps and inputs.
//!
//! Communication with the host process is in `ipc` and `serve`.

mod traps;

use crate::memory_usage::{MEMORY_CONSOLE, MemoryEvent, Victim};
use crate::native::cpu::Cpu;
use crate::native::patch::{BYTES_BEFORE, BYTES_FROM_SITE, Stubs};
use crate::native::platform::Platform;
use crate::native::sys::enter::{self, ContextParts, ENTRY_CANCELLED, INTERRUPTED, Trap};
use crate::output_hash::Writer;
use crate::preemption::{
    CHUNK_BYTES, DirtyRange, FIRST_CHUNK, KILL_PROCESS, LAST_CHUNK, PREEMPTION_CONSOLE, PreemptionChunk,
};
use crate::watchdog::BusyThread;
use pollux_libos::{AddressSpaceId, Backend, Libos, LibosConfig, NextAction, Regs, TaskId};
use pollux_machine::StopReason;
use pollux_types::{Clock, Digest, Icount, Input, Output, VirtTime};
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Length of a quantum when other tasks are runnable. It is also limited in time, because steps may be far
/// apart.
const QUANTUM_STEPS: u64 = 1000;
const QUANTUM_NS: u64 = 5_000_000;
/// A lone CPU-bound thread returns to the host process only once per this many timer interrupts.
const INTERRUPTS_PER_RUN: u64 = 4;
/// A run ends at this many outputs, or `MAX_OUTPUT_DELAY_STEPS` after the first, to bound output latency.
const MAX_OUTPUTS: usize = 64;
const MAX_OUTPUT_DELAY_STEPS: u64 = 256;

/// Indices into [`Regs`].
const RAX: usize = 0;
const RSP: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RunState {
    Running,
    Blocked,
    Exited,
}

pub(crate) struct Core {
    os: Libos,
    platform: Platform,
    regs: &'static mut Regs,
    entry_state: &'static mut enter::EntryState,
    cpu: Cpu,
    stubs: Stubs,
    state: RunState,
    /// The quantum ends at this step or at `quantum_end_time`, whichever comes first.
    quantum_end: u64,
    quantum_end_time: VirtTime,
    /// Guest code has run since the last step, so no other replica can reproduce the current state.
    pub(crate) is_mid_step: bool,
    /// Timer interrupts since the last step.
    interrupts: u64,
    /// Start dirty tracking at the next step. See `preemption`.
    pub(crate) wants_dirty_tracking: bool,
    /// The preemption chunks received so far.
    preemption_chunks: Vec<PreemptionChunk>,
    /// Outputs not yet sent to the host process.
    pub(crate) outputs: Vec<(Output, Writer)>,
    first_output_step: u64,
    /// The thread that made the last step.
    last_task: Option<TaskId>,
    /// Running hash of all syscall results.
    result_hash: u64,
}

/// Mixes one result into the running hash.
fn fold_result(result_hash: u64, regs: &Regs) -> u64 {
    let mixed = regs.pc ^ regs.general[RAX].rotate_left(21) ^ regs.general[RSP].rotate_left(42);
    (result_hash.rotate_left(7) ^ mixed).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Core {
    /// Creates a machine with its program loaded and no step executed.
    pub(crate) fn new(
        libos_config: LibosConfig,
        cpu: Cpu,
        ram: crate::native::sys::memory::GuestMemory,
        parts: ContextParts,
    ) -> Result<Self, String> {
        let ContextParts { regs, sse, entry_state } = parts;
        let mut platform = Platform::new(ram, sse, cpu.has_cpuid_faulting()).map_err(|error| error.to_string())?;
        let mut os = Libos::new(libos_config).map_err(|error| error.to_string())?;
        os.describe_cpu(|leaf| cpu.lookup(leaf, 0));
        let next = os.start(regs, &mut platform).map_err(|error| error.to_string())?;
        let mut core = Self {
            os,
            platform,
            regs,
            entry_state,
            cpu,
            stubs: Stubs::default(),
            state: RunState::Blocked,
            quantum_end: QUANTUM_STEPS,
            quantum_end_time: VirtTime(QUANTUM_NS),
            is_mid_step: false,
            interrupts: 0,
            wants_dirty_tracking: false,
            preemption_chunks: Vec::new(),
            outputs: Vec::new(),
            first_output_step: 0,
            last_task: None,
            result_hash: 0,
        };
        core.apply_next_action(next);
        Ok(core)
    }

    pub(crate) fn steps(&self) -> Icount {
        self.platform.steps
    }

    pub(crate) fn clock(&self) -> Clock {
        self.platform.clock
    }

    pub(crate) fn cpu(&self) -> &Cpu {
        &self.cpu
    }

    /// Returns the thread that has run since the last step, if other work is waiting.
    pub(crate) fn busy_thread(&self) -> Option<BusyThread> {
        let other_work_waits =
            self.os.has_pending_work() || self.os.wake_time().is_some_and(|time| time <= self.platform.now());
        let task = self.os.current_task().filter(|_| self.is_mid_step && other_work_waits)?;
        let name = String::from_utf8_lossy(self.os.task_name(task)).into_owned();
        Some(BusyThread { thread: task.0, name, pc: self.regs.pc })
    }

    /// Saves the state held in CPU registers to the memory file.
    pub(crate) fn save_fpstate(&mut self) {
        self.platform.save_fpstate();
    }

    /// Starts a copy-on-write snapshot that lasts until [`Core::discard_snapshot`].
    pub(crate) fn begin_snapshot(&mut self) {
        self.platform.begin_snapshot();
    }

    /// Returns the number of dirty pages, if tracking is on.
    pub(crate) fn dirty_pages(&self) -> Option<u64> {
        self.platform.dirty_pages()
    }

    pub(crate) fn stop_dirty_tracking(&mut self) {
        self.wants_dirty_tracking = false;
        self.platform.stop_dirty_tracking();
    }

    pub(crate) fn discard_snapshot(&mut self) {
        self.platform.discard_snapshot();
    }

    /// Resumes a machine that another process saved.
    pub(crate) fn resume(&mut self, ram: crate::native::sys::memory::GuestMemory) -> std::io::Result<()> {
        self.platform.resume(ram)
    }

    pub(crate) fn os(&self) -> &Libos {
        &self.os
    }

    pub(crate) fn os_mut(&mut self) -> &mut Libos {
        &mut self.os
    }

    /// Updates the run state from the library OS's result.
    fn apply_next_action(&mut self, next: NextAction) {
        self.state = match next {
            NextAction::Return | NextAction::Switch => RunState::Running,
            NextAction::Blocked => RunState::Blocked,
            NextAction::Exit { .. } => RunState::Exited,
        };
        self.result_hash = fold_result(self.result_hash, self.regs);
    }

    /// Drains trace lines and outputs from the library OS.
    fn collect_outputs(&mut self) {
        while let Some(line) = self.os.take_trace() {
            eprintln!("{line}");
        }
        while let Some(output) = self.os.take_output() {
            if self.outputs.is_empty() {
                self.first_output_step = self.platform.steps.0;
            }
            self.outputs.push((output, self.last_writer()));
        }
    }

    /// Returns the thread that ran last.
    fn last_writer(&self) -> Writer {
        let Some(task) = self.last_task else { return Writer::default() };
        let mut writer = Writer { thread: task.0, ..Writer::default() };
        writer.name.iter_mut().zip(self.os.task_name(task)).for_each(|(to, from)| *to = *from);
        writer
    }

    /// Applies an input at the current step.
    pub(crate) fn apply(&mut self, input: &Input) {
        match input {
            Input::Clock { time, rate } => {
                self.platform.clock = self.platform.clock.adjusted(self.platform.steps, *time, *rate);
            }
            Input::Console { console: MEMORY_CONSOLE, bytes } => {
                MemoryEvent::decode(bytes).into_iter().for_each(|event| self.apply_memory_event(event));
            }
            Input::Console { console: PREEMPTION_CONSOLE, bytes } => self.receive_preemption_chunk(bytes),
            _ => self.os.apply(input, self.platform.now()),
        }
    }

    fn apply_memory_event(&mut self, event: MemoryEvent) {
        match event {
            _ if self.state == RunState::Exited => {}
            MemoryEvent::Measured { used_bytes, resident_bytes } => {
                self.os.apply_measurement(used_bytes, resident_bytes)
            }
            MemoryEvent::Kill { space } => {
                self.os.kill_out_of_memory(AddressSpaceId(space), &mut self.platform);
                self.tick();
            }
            MemoryEvent::KillAll => {
                // Volumes are not flushed: between steps, replicas do not agree on the content of mapped files.
                self.collect_outputs();
                self.outputs.push((Output::PowerOff { status: 128 + libc::SIGKILL }, Writer::default()));
                self.state = RunState::Exited;
            }
        }
    }

    pub(crate) fn resident_bytes(&self, space: AddressSpaceId) -> u64 {
        self.platform.resident_bytes(space)
    }

    /// Returns the process to kill for lack of memory.
    pub(crate) fn choose_victim(&self) -> Option<Victim> {
        let victim = self.os.choose_oom_victim(|space| self.resident_bytes(space))?;
        let is_running = self.is_mid_step && victim.space == self.platform.space;
        Some(Victim { space: victim.space.0, pid: victim.pid, name: victim.name, is_running })
    }

    /// Returns the memory that the running task may have modified since the last step, if other work is
    /// waiting or `force` is set. See `preemption`.
    pub(crate) fn preemption_ranges(&self, force: bool, shared_only: bool, max_bytes: u64) -> Option<Vec<Range<u64>>> {
        (self.is_mid_step && (force || self.busy_thread().is_some()))
            .then(|| self.platform.dirty_ranges(max_bytes, shared_only))?
    }

    /// Encodes the next chunk of preemption state and removes its ranges from `remaining`.
    pub(crate) fn encode_preemption_chunk(&mut self, flags: u8, remaining: &mut Vec<Range<u64>>) -> Option<Vec<u8>> {
        let (mut dirty_ranges, mut budget) = (Vec::new(), CHUNK_BYTES);
        while budget > 0
            && let Some(range) = remaining.pop()
        {
            let len = budget.min(range.end - range.start);
            let mut bytes = vec![0; len as usize];
            self.platform.read(self.platform.space, range.start, &mut bytes).ok()?;
            dirty_ranges.push(DirtyRange { addr: range.start, bytes });
            remaining.extend(Some(range.start + len..range.end).filter(|rest| !rest.is_empty()));
            budget -= len;
        }
        let registers = self.regs.general.iter().chain([&self.regs.pc]).copied().collect();
        let state = PreemptionChunk {
            registers,
            vectors: self.platform.fpstate(),
            scans: self.platform.recent_scans.clone(),
            copied_file_bytes: *self.platform.copied_file_bytes(),
            dirty_ranges,
        };
        postcard::to_extend(&state, vec![flags | if remaining.is_empty() { LAST_CHUNK } else { 0 }]).ok()
    }

    /// Buffers a preemption chunk. Nothing is applied before the last one, because the primary may fail in
    /// between.
    fn receive_preemption_chunk(&mut self, chunk: &[u8]) {
        let Some((flags, chunk)) = chunk.split_first() else { return };
        // Valid state never exceeds the guest's memory plus its mapped files.
        if flags & FIRST_CHUNK != 0
            || self.preemption_chunks.len() as u64 > self.os.config().max_memory / CHUNK_BYTES * 8 + 256
        {
            self.preemption_chunks.clear();
        }
        self.preemption_chunks.extend(postcard::from_bytes::<PreemptionChunk>(chunk));
        if flags & LAST_CHUNK != 0 {
            let chunks = std::mem::take(&mut self.preemption_chunks);
            self.apply_preemption(&chunks, flags & KILL_PROCESS != 0);
        }
    }

    /// Ends the running task's quantum between two steps. A replica that did not execute the code first loads
    /// the resulting state.
    fn apply_preemption(&mut self, chunks: &[PreemptionChunk], kill: bool) {
        if self.state != RunState::Running {
            return;
        }
        if std::mem::take(&mut self.is_mid_step) {
            self.platform.preempted_spaces.insert(self.platform.space);
            // Normalize the vector registers in the same way as a replica that loads them.
            let vectors = self.platform.fpstate();
            self.platform.set_fpstate(&vectors);
        } else {
            let Some(PreemptionChunk { registers, vectors, scans, copied_file_bytes, .. }) = chunks.last() else {
                return;
            };
            let Some((pc, general)) = registers.split_last() else { return };
            let space = self.platform.space;
            for pages in chunks.iter().flat_map(|chunk| &chunk.dirty_ranges) {
                // An unmapped address means that the primary sent invalid state. Ignore it.
                let _ = self.platform.write(space, pages.addr, &pages.bytes);
            }
            *self.platform.copied_file_bytes() = *copied_file_bytes;
            scans.iter().for_each(|&(addr, pc)| self.platform.repeat_scan(addr, pc));
            self.regs.general.iter_mut().zip(general).for_each(|(register, word)| *register = *word);
            self.regs.pc = *pc;
            self.platform.set_fpstate(vectors);
        }
        if kill {
            self.os.kill_out_of_memory(self.platform.space, &mut self.platform);
        }
        self.tick();
    }

    /// Implements [`pollux_machine::Machine::run`]. Also returns [`StopReason::Limit`] when guest code has run for a
    /// long time without a step.
    pub(crate) fn run(&mut self, until: Icount) -> StopReason {
        enter::clear_exit_request(self.entry_state);
        loop {
            if self.wants_dirty_tracking && !self.is_mid_step {
                self.wants_dirty_tracking = false;
                self.platform.start_dirty_tracking();
            }
            if self.os.has_output() || self.os.is_traced() {
                self.collect_outputs();
            }
            let now = self.platform.steps;
            // A measurement arrives as an input, so the caller is asked to come back at once.
            let awaits_measurement = self.os.memory_request().is_some();
            let is_idle = self.state == RunState::Blocked
                && (awaits_measurement
                    || !self.os.has_pending_work()
                        && self.os.wake_time().is_none_or(|time| time > self.platform.now()));
            if !self.outputs.is_empty() {
                let should_flush = self.outputs.len() >= MAX_OUTPUTS
                    || now.0 - self.first_output_step >= MAX_OUTPUT_DELAY_STEPS
                    || now >= until;
                if should_flush && !is_idle || self.state == RunState::Exited {
                    return StopReason::Output;
                }
            }
            if self.state == RunState::Exited {
                return StopReason::Halted;
            }
            if is_idle {
                return StopReason::Idle {
                    wake: if awaits_measurement { Some(VirtTime(0)) } else { self.os.wake_time() },
                };
            }
            if now >= until {
                return StopReason::Limit;
            }
            if self.state == RunState::Blocked {
                self.count_step();
                self.tick();
                continue;
            }
            if !self.run_guest(until) {
                return if self.outputs.is_empty() { StopReason::Limit } else { StopReason::Output };
            }
        }
    }

    /// Runs guest code to the next step and handles it. Returns `false` if control should return to the host
    /// process first.
    fn run_guest(&mut self, until: Icount) -> bool {
        let trap = self.run_with_fast_path(until);
        match trap.signal {
            ENTRY_CANCELLED => return false,
            INTERRUPTED => {
                self.interrupts = if self.is_mid_step { self.interrupts + 1 } else { 0 };
                self.is_mid_step = true;
                let is_uncontended_long_run =
                    self.interrupts > INTERRUPTS_PER_RUN && self.outputs.is_empty() && self.busy_thread().is_none();
                return is_uncontended_long_run && !self.interrupts.is_multiple_of(INTERRUPTS_PER_RUN);
            }
            0 => self.handle_syscall(false),
            signal if signal == libc::SIGSYS as u64 => self.handle_trapped_syscall(),
            _ => self.handle_trap(trap),
        }
        true
    }

    /// Runs guest code and its fast-path syscalls, up to the first step at which [`Core::run`] may have work to do.
    fn run_with_fast_path(&mut self, until: Icount) -> Trap {
        let step_limits = [
            self.wants_dirty_tracking.then_some(0),
            self.os.has_pending_work().then(|| self.quantum_last_step()),
            (!self.outputs.is_empty()).then_some(self.first_output_step + MAX_OUTPUT_DELAY_STEPS),
        ];
        let end = step_limits.into_iter().flatten().fold(until.0, u64::min);
        let (mut fast_path_state, mut writable) = (None, 0..0);
        enter::run(
            self.regs,
            self.entry_state,
            #[inline(always)]
            |regs, entry_state| {
                let step = Icount(self.platform.steps.0 + 1);
                let store = |addr, bytes| self.platform.try_store(&mut writable, addr, bytes);
                if step.0 >= end
                    || !self.os.try_fast_syscall(&mut fast_path_state, regs, self.platform.clock.time_at(step), store)
                {
                    return false;
                }
                (self.platform.steps, self.is_mid_step, regs.restart_pc) = (step, false, regs.pc.wrapping_sub(2));
                self.result_hash = fold_result(self.result_hash, regs);
                if entry_state.stub_index != 0 {
                    regs.pc = Stubs::return_address(std::mem::take(&mut entry_state.stub_index));
                }
                true
            },
        )
    }

    /// Starts a new quantum and lets the library OS reschedule.
    fn tick(&mut self) {
        self.quantum_end = self.platform.steps.0 + QUANTUM_STEPS;
        self.quantum_end_time = VirtTime(self.platform.now().0.saturating_add(QUANTUM_NS));
        let next = self.os.tick(self.regs, &mut self.platform);
        self.apply_next_action(next);
        self.redirect_into_stub();
    }

    /// Returns the step at which the quantum ends.
    fn quantum_last_step(&self) -> u64 {
        self.quantum_end.min(self.platform.clock.icount_reaching(self.quantum_end_time).0)
    }

    /// Reschedules if the quantum has expired. This is part of a step, so that inputs between steps cannot
    /// affect scheduling.
    fn check_quantum(&mut self) {
        if self.state == RunState::Running
            && self.os.has_pending_work()
            && self.platform.steps.0 >= self.quantum_last_step()
        {
            self.tick();
        }
    }

    fn count_step(&mut self) {
        self.platform.steps.0 += 1;
        self.last_task = self.os.current_task().or(self.last_task);
        self.is_mid_step = false;
    }

    fn handle_syscall(&mut self, via_sigsys: bool) {
        self.count_step();
        let pc = self.regs.pc;
        self.regs.restart_pc = pc.wrapping_sub(2);
        let stub_index = std::mem::take(&mut self.entry_state.stub_index);
        if via_sigsys {
            self.patch_syscall_site(pc.wrapping_sub(2));
        }
        let next = self.os.syscall(self.regs, &mut self.platform);
        self.apply_next_action(next);
        match next {
            NextAction::Return if stub_index != 0 => self.regs.pc = Stubs::return_address(stub_index),
            NextAction::Return if !via_sigsys => {}
            NextAction::Return | NextAction::Switch => {
                self.redirect_into_stub();
            }
            NextAction::Blocked | NextAction::Exit { .. } => {}
        }
        self.check_quantum();
    }

    /// Patches a syscall site to jump to a stub next time.
    fn patch_syscall_site(&mut self, site: u64) {
        let mut code = [0; BYTES_BEFORE + BYTES_FROM_SITE];
        let space = self.platform.space;
        if self.platform.read(space, site.wrapping_sub(BYTES_BEFORE as u64), &mut code).is_err() {
            return;
        }
        let Some(patch) = self.stubs.patch(site, &code, self.regs.general[RAX]) else { return };
        let (stub, bytes) = patch.stub;
        if self.platform.write_stub(stub, &bytes) {
            self.platform.patch_code(patch.site.0, &patch.site.1);
        }
    }

    /// If the guest would resume inside a patched sequence, redirects it to the stub's copy. Returns whether
    /// it did.
    fn redirect_into_stub(&mut self) -> bool {
        if self.state != RunState::Running {
            return false;
        }
        let space = self.platform.space;
        let platform = &mut self.platform;
        let read_jump = |at: u64| {
            let mut bytes = [0; 5];
            platform.read(space, at, &mut bytes).ok().map(|()| bytes)
        };
        let found = self.stubs.redirect(self.regs.pc, read_jump);
        found.inspect(|&pc| self.regs.pc = pc).is_some()
    }

    /// Returns a digest of the state. It is valid only at a step boundary.
    pub(crate) fn digest(&mut self) -> Digest {
        let register_bytes: Vec<u8> =
            self.regs.general.iter().chain([&self.regs.pc]).flat_map(|word| word.to_le_bytes()).collect();
        let registers = if self.state == RunState::Running {
            xxh3_64_with_seed(&register_bytes, self.platform.hash_fpstate())
        } else {
            0
        };
        Digest {
            harts: vec![registers],
            devices: vec![self.result_hash, self.os.state_hash()],
            // Derive the sampling salt from a hash of the step count. Otherwise digests at regular intervals would
            // always sample the same pages.
            ram: self.platform.hash_memory(xxh3_64_with_seed(&[], self.platform.steps.0)),
            changed: Vec::new(),
        }
    }
}
