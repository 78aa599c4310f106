//! The run loop of the worker that holds the token, which alternates between guest code and the library OS.
//!
//! A *step* is one handled event: a syscall, a fault, an emulated instruction, a counter or the end of a wait.
//! Between steps, guest code runs on the host CPU and its instructions are not counted. A run never passes the requested
//! step, and every decision at a step depends only on steps and inputs.
//!
//! A machine with several CPUs has the loop in `parallel` instead, and handles its steps in the same way.
//!
//! Communication with the host process is in `ipc` and `serve`.

mod export;
mod inputs;
mod parallel;
mod pipeline;
mod preempt;
mod query;
mod stepping;
mod traps;

pub use export::StateEncoding;
pub(crate) use parallel::Wakeups;
pub(crate) use preempt::BackgroundThread;

use crate::clock::ClockReader;
use crate::counter::Counters;
use crate::hot_instruction::{HotInstruction, TrapCounts};
use crate::patch::{BYTES_BEFORE, BYTES_FROM_SITE, Stubs};
use crate::platform::Platform;
use crate::sys::enter::{self, COUNTER_PASSES, COUNTER_STUB, ENTRY_CANCELLED, INTERRUPTED, Trap};
use crate::sys::heap;
use pollux_libos::GrowthRequest;
use pollux_libos::{AddressSpaceId, Backend, Libos, LibosConfig, LimitKind, NextAction, ORBIT_CONSOLE, Regs, TaskId};
use pollux_runner_interface::control_event::{ControlEvent, VolumeResize};
use pollux_runner_interface::cpu::Cpu;
use pollux_runner_interface::ipc::{MeasurementRequest, RunOptions, RunReport, RunnerStop};
use pollux_runner_interface::memory_usage::{MemoryEvent, Victim};
use pollux_runner_interface::output_hash::Writer;
use pollux_runner_interface::preemption::DirtyRange;
use pollux_types::{Clock, Digest, Icount, Input, Output, VirtTime};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A quantum also ends after this many steps, because virtual time may advance slowly.
const QUANTUM_STEPS: u64 = 1000;
/// A run ends at this many outputs, or `MAX_OUTPUT_DELAY_STEPS` after the first, to bound output latency.
const MAX_OUTPUTS: usize = 64;
const MAX_OUTPUT_DELAY_STEPS: u64 = 256;
/// Beyond this size, copying frames into a batch costs more than another output.
const MAX_BATCH_BYTES: usize = 8 << 10;
/// A machine without a backup ends a run at this many frames, if so many steps have passed since its first output.
/// Otherwise the machine would serve all clients while they wait, and then wait for all of them.
const BATCH_FRAMES: usize = 8;
const PROTECTED_BATCH_FRAMES: usize = 64;
const BATCH_STEPS: u64 = 24;
/// A run ends when the heap has grown by this fraction of the memory size, so that the host process can react in time.
const HEAP_STEP_DIVISOR: u64 = 64;
/// The heap keeps up to this fraction of the memory size on its free lists.
const HEAP_SLACK_DIVISOR: u64 = 32;
/// Indices into [`Regs`].
const RAX: usize = 0;
const RSP: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum RunState {
    Running,
    Blocked,
    Exited,
}

/// Why [`Core::run`] has returned.
pub(crate) enum RunEnd {
    Stop(RunnerStop),
    /// This worker continues the run.
    PassToken(usize),
    /// The run continues after [`Core::take_background_thread`].
    Detach,
}

/// The state of a machine without its memory: the library OS, the registers and the run loop.
#[derive(Serialize, Deserialize)]
pub struct Core {
    os: Libos,
    platform: Platform,
    regs: Regs,
    /// The passes through counters that remain until the running thread's next step.
    countdown: u32,
    cpu: Cpu,
    clock_reader: ClockReader,
    stubs: Stubs,
    #[serde(default)]
    trap_counts: TrapCounts,
    counters: Counters,
    costly_counters: Vec<preempt::CostlyCounter>,
    has_used_counter: bool,
    state: RunState,
    /// The run in progress.
    run: Option<RunOptions>,
    /// The size of the heap at which that run ends.
    max_heap_bytes: u64,
    /// The size of the heap when the program was loaded. Most of it is the directory tree of the root image.
    initial_heap_bytes: u64,
    /// The step at which the quantum ends at the latest.
    quantum_end: u64,
    /// Guest code has run since the last step, so no other replica can reproduce the current state.
    is_mid_step: bool,
    /// The threads that were interrupted and have made no step since, each with a number for that computation.
    #[serde(default)]
    computing_threads: BTreeMap<TaskId, u64>,
    computations: u64,
    /// The chunks of pages for the next preemption.
    preempted_pages: Vec<Vec<DirtyRange>>,
    detached: BTreeMap<TaskId, preempt::Detached>,
    /// The thread that this worker continues when it has passed the token on.
    detaching: Option<TaskId>,
    /// Outputs not yet sent to the host process.
    outputs: Vec<(Output, Writer)>,
    /// The number of frames among them.
    #[serde(skip)]
    frame_count: usize,
    first_output_step: u64,
    scheduled: inputs::ScheduledInputs,
    #[serde(skip)]
    pipelined: pipeline::PipelinedRun,
    /// The thread that made the last step.
    last_task: Option<TaskId>,
    /// Running hash of all syscall results.
    result_hash: u64,
    parallel: parallel::ParallelState,
}

/// Mixes one result into the running hash.
fn fold_result(result_hash: u64, regs: &Regs) -> u64 {
    let mixed = regs.pc ^ regs.general[RAX].rotate_left(21) ^ regs.general[RSP].rotate_left(42);
    (result_hash.rotate_left(7) ^ mixed).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Sets the time of `step`, which reads the clock. The fast path may already have done that.
#[inline]
fn read_clock(reader: &mut ClockReader, platform: &mut Platform, os: &mut Libos, step: Icount) {
    if !reader.has_read(step) {
        let is_faulting = platform.needs_faulting();
        reader.read(&mut platform.clock, step, os.random_byte(), is_faulting);
    }
}

impl Core {
    /// Creates a machine with no step executed.
    pub(crate) fn new(libos_config: LibosConfig, cpu: Cpu) -> Result<Self, String> {
        let mut platform = Platform::new(&libos_config, cpu.has_cpuid_faulting());
        let mut regs = Regs::default();
        let parallel = parallel::ParallelState::new(libos_config.cpus);
        let mut os = Libos::new(libos_config).map_err(|error| error.to_string())?;
        os.describe_cpu(|leaf, subleaf| cpu.lookup(leaf, subleaf));
        let next = os.start(&mut regs, &mut platform).map_err(|error| error.to_string())?;
        let mut core = Self {
            os,
            platform,
            regs,
            countdown: COUNTER_PASSES,
            cpu,
            clock_reader: ClockReader::default(),
            stubs: Stubs::default(),
            trap_counts: TrapCounts::default(),
            counters: Counters::default(),
            costly_counters: Vec::new(),
            has_used_counter: false,
            state: RunState::Blocked,
            run: None,
            max_heap_bytes: u64::MAX,
            initial_heap_bytes: heap::live_bytes(),
            quantum_end: QUANTUM_STEPS,
            is_mid_step: false,
            computing_threads: BTreeMap::new(),
            computations: 0,
            preempted_pages: Vec::new(),
            detached: BTreeMap::new(),
            detaching: None,
            outputs: Vec::new(),
            frame_count: 0,
            first_output_step: 0,
            scheduled: Default::default(),
            pipelined: Default::default(),
            last_task: None,
            result_hash: 0,
            parallel,
        };
        core.apply_next_action(next);
        if core.cpu_count() > 1 {
            core.select_cpu(None);
        }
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

    pub(crate) fn cpu_count(&self) -> u32 {
        self.os.config().cpus
    }

    /// See [`Platform::refresh_tracking`].
    pub(crate) fn refresh_tracking(&mut self) {
        self.platform.refresh_tracking();
    }

    /// See [`Platform::set_workers`].
    pub(crate) fn set_workers(&mut self, index: usize, count: usize) {
        self.platform.set_workers(index, count);
    }

    /// Returns the backend, with the vector registers saved in the memory file.
    pub(crate) fn saved_platform(&mut self) -> &mut Platform {
        self.platform.unload_fpstate();
        &mut self.platform
    }

    /// Returns an upper bound on the memory that Linux could reclaim: caches of files, and of the root image's directories.
    pub(crate) fn cache_bytes(&self) -> u64 {
        (self.initial_heap_bytes + self.platform.cached_bytes()).saturating_add(self.os.cache_bytes())
    }

    /// Returns whether the worker `index` has started, and can take the token between two runs.
    pub(crate) fn is_worker_available(&self, index: usize) -> bool {
        self.detaching.is_none() && self.platform.is_worker_available(index)
    }

    /// Ends the run, and returns its report.
    pub(crate) fn report(&mut self, reason: RunnerStop) -> RunReport {
        self.run = None;
        self.frame_count = 0;
        heap::trim(self.os.config().max_memory / HEAP_SLACK_DIVISOR);
        let has_names = !self.os.config().containers[0].name.is_empty();
        RunReport {
            reason,
            steps: self.steps(),
            clock_base: (self.platform.clock.base_icount, self.platform.clock.base),
            clock_advances: self.clock_reader.end_run(),
            computation: self.computation(),
            detached: self.detached_threads(),
            is_cpu_bound: self.is_cpu_bound(),
            wake_time: self.os.wake_time(),
            has_used_counter: std::mem::take(&mut self.has_used_counter),
            has_costly_counters: !self.costly_counters.is_empty(),
            needs_worker: self.platform.needs_worker(),
            has_shared_worker: self.platform.take_has_shared_worker(),
            evictable_bytes: self.platform.evictable_bytes(),
            limit_counts: self.os.limit_counts().clone(),
            cache_bytes: self.cache_bytes(),
            paged_bytes: self.os.paged_bytes(),
            paging_limit: self.os.paging_limit(),
            kernel_bytes: heap::live_bytes().saturating_sub(self.initial_heap_bytes),
            thread_count: self.os.thread_count() as u32,
            is_memory_short: self.os.is_memory_short(),
            memory_request: self
                .os
                .memory_request()
                .map(|request| MeasurementRequest { space: request.space.map(|space| space.0) }),
            outputs: std::mem::take(&mut self.outputs),
            completion_positions: std::mem::take(&mut self.scheduled.completion_positions),
            applied_inputs: std::mem::take(&mut self.scheduled).applied,
            taken_inputs: std::mem::take(&mut self.pipelined).taken_inputs,
            console_space: self.os.console_input_space() as u64,
            growth_request: self
                .os
                .growth_request()
                .map(|GrowthRequest { slot, capacity, image_bytes }| VolumeResize { slot, capacity, image_bytes }),
            containers: if has_names { self.os.container_reports().collect() } else { Vec::new() },
        }
    }

    /// Returns whether the running thread has not blocked for some time, and has produced none of the pending outputs.
    fn is_cpu_bound(&self) -> bool {
        let is_current = |(_, writer): &(Output, Writer)| Some(TaskId(writer.thread)) == self.os.current_task();
        self.os.is_cpu_bound(self.platform.now()) && !self.outputs.iter().any(is_current)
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
        self.result_hash = fold_result(self.result_hash, &self.regs);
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
            self.push_output(output);
        }
    }

    /// Queues an output for the host process. Consecutive frames of one thread form a batch.
    fn push_output(&mut self, output: Output) {
        if let Output::Frames { frames, .. } = &output {
            self.frame_count += 1;
            if let Some((Output::Frames { frames: batch, .. }, writer)) = self.outputs.last_mut()
                && Some(TaskId(writer.thread)) == self.last_task
                && batch.as_bytes().len() + frames.as_bytes().len() <= MAX_BATCH_BYTES
            {
                return batch.append(frames);
            }
        }
        self.outputs.push((output, self.last_writer()));
    }

    /// Returns the thread that ran last.
    fn last_writer(&self) -> Writer {
        let Some(task) = self.last_task else { return Writer::default() };
        let mut writer = Writer { thread: task.0, ..Writer::default() };
        for (to, from) in writer.name.iter_mut().zip(self.os.task_name(task)) {
            *to = *from;
        }
        writer
    }

    /// Applies an input at the current step.
    pub(crate) fn apply(&mut self, input: &Input) {
        match input {
            Input::Clock { time, rate } => {
                self.platform.clock = self.platform.clock.adjusted(self.platform.steps, *time, *rate);
            }
            Input::ControlEvent { bytes } => {
                // The host process decodes each event too, and stops the replica at an invalid one.
                if let Some(event) = ControlEvent::decode(bytes) {
                    self.apply_control_event(event);
                }
            }
            Input::DiskDone { slot, request, status, data } => {
                self.complete_disk_request(*slot, *request, *status, data)
            }
            _ => self.os.apply(input, self.platform.now()),
        }
    }

    fn apply_control_event(&mut self, event: ControlEvent) {
        match event {
            ControlEvent::Preemption(event) => self.apply_preemption_event(event),
            ControlEvent::Memory(event) => self.apply_memory_event(event),
            ControlEvent::AdvanceClock(advances) => self.clock_reader.apply(self.platform.steps, &advances),
            ControlEvent::StepWallClock { boot_time_ns } => self.os.step_wall_clock(boot_time_ns, self.platform.now()),
            ControlEvent::ResizeVolume(new) => self.os.resize_volume(new.slot, new.capacity, new.image_bytes),
            ControlEvent::VolumeHeadroom { slot, bytes } => self.os.set_volume_headroom(slot, bytes),
        }
    }

    fn apply_memory_event(&mut self, event: MemoryEvent) {
        match event {
            _ if self.state == RunState::Exited => {}
            MemoryEvent::Measured { used_bytes, resident_bytes } => {
                self.os.apply_measurement(used_bytes, resident_bytes)
            }
            MemoryEvent::Pressure { is_short } => self.os.set_memory_short(is_short),
            MemoryEvent::PagingLimit { bytes } => self.os.set_paging_limit(bytes),
            MemoryEvent::Kill { space } => {
                self.os.kill_out_of_memory(AddressSpaceId(space), &mut self.platform);
                self.forget_detached(AddressSpaceId(space));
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

    pub(crate) fn start_run(&mut self, options: RunOptions) {
        if options.release_snapshot {
            self.platform.discard_snapshot();
        }
        if options.stop_dirty_tracking {
            self.platform.stop_dirty_tracking();
        }
        self.max_heap_bytes = heap::live_bytes() + self.os.config().max_memory / HEAP_STEP_DIVISOR;
        self.clock_reader.start_run(self.platform.steps, options.clock_origin_ns);
        if options.pipeline.is_some() {
            self.pipelined.started_ns = self.host_time_ns();
        }
        self.run = Some(options);
    }

    pub(crate) fn is_running(&self) -> bool {
        self.run.is_some()
    }

    /// Lets a thread that an input has woken go first, unless the log has a reader. The running thread may be far from
    /// its next step.
    pub(crate) fn reschedule(&mut self) {
        // A thread that was detached must run first, because only a step or a preemption ends that state.
        let may_preempt = self.run.is_some_and(|run| run.may_preempt) && !self.os.is_current_detached();
        if may_preempt && !self.is_mid_step && self.state == RunState::Running && self.is_step_due() {
            self.tick();
        }
    }

    /// Continues the run until it ends, `should_stop` holds, or another worker must continue it.
    pub(crate) fn run(&mut self, should_stop: impl Fn() -> bool) -> RunEnd {
        let RunOptions { until, may_preempt, .. } = self.run.unwrap_or_default();
        if self.detaching.is_some() {
            return RunEnd::Detach;
        }
        enter::clear_exit_request();
        loop {
            let next_input = self.apply_due_inputs();
            if may_preempt && self.is_mid_step && self.state == RunState::Running && self.is_step_due() {
                self.preempt(None, false, false);
            }
            if let Some(reason) = self.stop_reason(until).or_else(|| should_stop().then_some(RunnerStop::Limit)) {
                return RunEnd::Stop(reason);
            }
            if self.state == RunState::Blocked {
                self.count_step();
                self.tick();
                continue;
            }
            let worker = self.next_worker();
            if worker != self.platform.holder() {
                return RunEnd::PassToken(worker);
            }
            if !self.run_guest(next_input.map_or(until, |icount| icount.min(until))) {
                return RunEnd::Stop(RunnerStop::Limit);
            }
        }
    }

    /// Returns the worker that should hold the token, and prepares for passing it there.
    pub(crate) fn next_worker(&mut self) -> usize {
        let holder = self.platform.holder();
        let worker = if self.state == RunState::Running { self.platform.assign_worker() } else { holder };
        if worker != holder {
            self.platform.unload_fpstate();
        }
        worker
    }

    /// Collects the outputs, and returns why the run ends here, if it does.
    fn stop_reason(&mut self, until: Icount) -> Option<RunnerStop> {
        if self.os.has_output() || self.os.is_traced() {
            let known = self.outputs.len();
            self.collect_outputs();
            // An Orbit task gets a copy of the machine at the step of its call.
            let is_call =
                |(output, _): &(Output, Writer)| matches!(output, Output::Console { console: ORBIT_CONSOLE, .. });
            if self.state != RunState::Exited && self.outputs[known..].iter().any(is_call) {
                return Some(RunnerStop::Limit);
            }
        }
        match self.state {
            RunState::Exited => return Some(RunnerStop::Halted),
            // A measurement arrives as an input, so the caller is asked to come back at once.
            RunState::Blocked if self.os.memory_request().is_some() => {
                return Some(RunnerStop::Idle(Some(VirtTime(0))));
            }
            RunState::Blocked if !self.os.has_pending_work() => {
                if self.os.wake_time().is_none_or(|time| time > self.platform.now()) {
                    return Some(RunnerStop::Idle(self.os.wake_time()));
                }
            }
            RunState::Blocked | RunState::Running => {}
        }
        if !self.outputs.is_empty() && self.is_report_due() {
            return Some(RunnerStop::Limit);
        }
        // The clients can work meanwhile if the next thread computes, or if they get enough responses.
        let is_end_of_batch = || {
            let is_computing = self.os.current_task() != self.last_task && self.is_cpu_bound();
            (is_computing || self.has_batch_of_frames()) && !self.scheduled.is_replaying()
        };
        let should_flush = !self.outputs.is_empty()
            && (self.outputs.len() >= MAX_OUTPUTS
                || self.platform.steps.0 - self.first_output_step >= MAX_OUTPUT_DELAY_STEPS
                || is_end_of_batch());
        let has_grown = heap::live_bytes() > self.max_heap_bytes || self.scheduled.has_many_writes;
        (should_flush || has_grown || self.platform.steps >= until).then_some(RunnerStop::Limit)
    }

    /// Returns whether enough frames wait. With a backup, each batch also costs a message and its acknowledgement.
    fn has_batch_of_frames(&self) -> bool {
        if self.run.is_some_and(|run| run.pipeline.is_some()) {
            return false;
        }
        let is_alone = self.run.is_some_and(|run| run.may_preempt);
        let frames = if is_alone { BATCH_FRAMES } else { PROTECTED_BATCH_FRAMES };
        self.frame_count >= frames && self.platform.steps.0 - self.first_output_step >= BATCH_STEPS
    }

    /// Runs guest code to the next step and handles it. Returns `false` if the host process has interrupted it.
    fn run_guest(&mut self, until: Icount) -> bool {
        self.platform.refresh_mappings();
        self.platform.refresh_faulting();
        self.platform.load_fpstate();
        let attached = if self.detached.is_empty() { None } else { self.take_detached() };
        if attached.is_some() {
            self.enter_computation();
        }
        let trap = match attached.and_then(|thread| thread.trap) {
            Some(trap) => trap,
            None => self.run_with_fast_path(until),
        };
        match trap.signal {
            ENTRY_CANCELLED => return false,
            INTERRUPTED => {
                self.enter_computation();
                return false;
            }
            0 if HotInstruction::decode_exit(trap.stub).is_some() => self.handle_patched_instruction(trap.stub),
            0 if trap.stub & COUNTER_STUB != 0 => {
                self.count_step();
                self.regs.pc = self.counters.next_pc(trap.stub, self.regs.pc);
                self.finish_emulation(false);
                self.has_used_counter |= self.os.current_task() != self.last_task;
            }
            0 => self.handle_syscall(Some(trap.stub)),
            signal if signal == libc::SIGSYS as u64 => self.handle_trapped_syscall(),
            _ => self.handle_trap(trap),
        }
        true
    }

    /// Records that the running thread has executed code since its last step.
    fn enter_computation(&mut self) {
        self.is_mid_step = true;
        if let Some(task) = self.os.current_task()
            && !self.computing_threads.contains_key(&task)
        {
            self.computing_threads.retain(|&other, _| self.os.space_of_task(other).is_some());
            self.computations += 1;
            self.computing_threads.insert(task, self.computations);
        }
    }

    /// Runs guest code and its fast-path steps, up to the first step at which [`Core::run`] may have work to do.
    fn run_with_fast_path(&mut self, until: Icount) -> Trap {
        let quantum_end_time = self.os.quantum_end();
        let is_computing = self.os.current_task().is_some_and(|task| self.computing_threads.contains_key(&task));
        let step_limits = [
            // These end at the next step.
            (self.is_mid_step || is_computing).then_some(0),
            (self.os.current_task() != self.last_task).then_some(0),
            quantum_end_time.map(|_| self.quantum_end),
            (!self.outputs.is_empty()).then_some(self.first_output_step + MAX_OUTPUT_DELAY_STEPS),
        ];
        let end = step_limits.into_iter().flatten().fold(until.0, u64::min);
        let mut fast_path_state = None;
        let mut writable = 0..0;
        enter::run(
            &mut self.regs,
            &mut self.countdown,
            #[inline(always)]
            |regs, stub| {
                let step = Icount(self.platform.steps.0 + 1);
                if step.0 >= end {
                    return false;
                }
                let hot = HotInstruction::decode_exit(stub);
                let reads_clock = match hot {
                    Some((HotInstruction::Pause, _)) if self.os.has_pending_work() => return false,
                    Some((instruction, _)) => instruction != HotInstruction::Pause,
                    None => stub & COUNTER_STUB == 0 && Libos::reads_clock(regs),
                };
                if reads_clock {
                    read_clock(&mut self.clock_reader, &mut self.platform, &mut self.os, step);
                }
                let now = self.platform.clock.time_at(step);
                let store = |addr, bytes| self.platform.try_store(&mut writable, addr, bytes);
                if quantum_end_time.is_some_and(|time| now >= time) {
                    return false;
                } else if stub & COUNTER_STUB != 0 {
                    if !self.os.try_fast_poll(&mut fast_path_state, now) {
                        return false;
                    }
                    match hot {
                        Some((instruction, _)) => instruction.write_results(regs, now, 0),
                        None => regs.pc = self.counters.next_pc(stub, regs.pc),
                    }
                } else if self.os.try_fast_syscall(&mut fast_path_state, regs, now, store) {
                    regs.restart_pc = regs.pc.wrapping_sub(2);
                } else {
                    return false;
                }
                self.platform.steps = step;
                self.result_hash = fold_result(self.result_hash, regs);
                if let Some((_, index)) = hot {
                    regs.pc = Stubs::return_address(index);
                } else if stub != 0 && stub & COUNTER_STUB == 0 {
                    regs.pc = Stubs::return_address(stub);
                }
                true
            },
        )
    }

    /// Lets the library OS reschedule.
    fn tick(&mut self) {
        let next = self.os.tick(&mut self.regs, &mut self.platform);
        self.finish_tick(next);
    }

    fn finish_tick(&mut self, next: NextAction) {
        self.quantum_end = self.platform.steps.0 + QUANTUM_STEPS;
        self.apply_next_action(next);
        self.redirect_into_stub();
    }

    /// Reschedules if the quantum has expired. This is part of a step, so that inputs between steps cannot
    /// affect scheduling. A thread that has just been scheduled gets to run.
    fn check_quantum(&mut self) {
        let has_expired = |end| self.platform.steps.0 >= self.quantum_end || self.platform.now() >= end;
        if self.state == RunState::Running
            && self.os.current_task() == self.last_task
            && self.os.quantum_end().is_some_and(has_expired)
        {
            self.tick();
        }
    }

    fn count_step(&mut self) {
        self.platform.steps.0 += 1;
        self.is_mid_step = false;
        self.countdown = COUNTER_PASSES;
        let Some(task) = self.os.current_task() else { return };
        if self.last_task.replace(task) != Some(task) {
            self.quantum_end = self.platform.steps.0 + QUANTUM_STEPS;
        }
        self.computing_threads.remove(&task);
        self.os.end_detachment(task);
    }

    /// Returns the time of the current step, which reads the clock.
    fn read_clock(&mut self) -> VirtTime {
        let step = self.platform.steps;
        read_clock(&mut self.clock_reader, &mut self.platform, &mut self.os, step);
        self.platform.now()
    }

    /// Completes the step of a counter or an emulated instruction.
    fn finish_emulation(&mut self, yields: bool) {
        let next = self.os.poll(yields, &mut self.regs, &mut self.platform);
        self.apply_next_action(next);
        self.check_quantum();
    }

    /// Handles a syscall that has come through `stub`, or through a signal.
    fn handle_syscall(&mut self, stub: Option<u32>) {
        self.count_step();
        if Libos::reads_clock(&self.regs) {
            self.read_clock();
        }
        let pc = self.regs.pc;
        self.regs.restart_pc = pc.wrapping_sub(2);
        if stub.is_none() {
            self.patch_syscall_site(pc.wrapping_sub(2));
        }
        let next = self.os.syscall(&mut self.regs, &mut self.platform);
        self.apply_next_action(next);
        match (next, stub) {
            (NextAction::Return, Some(0)) | (NextAction::Blocked | NextAction::Exit { .. }, _) => {}
            (NextAction::Return, Some(stub)) => self.regs.pc = Stubs::return_address(stub),
            (NextAction::Return | NextAction::Switch, _) => _ = self.redirect_into_stub(),
        }
        self.check_quantum();
    }

    /// Patches a syscall site to jump to a stub next time.
    fn patch_syscall_site(&mut self, site: u64) {
        let mut code = [0; BYTES_BEFORE + BYTES_FROM_SITE];
        let space = self.platform.space;
        if !self.platform.patches_code()
            || !self.may_patch(space, site)
            || self.platform.read(space, site.wrapping_sub(BYTES_BEFORE as u64), &mut code).is_err()
        {
            return;
        }
        let Some(patch) = self.stubs.patch(site, &code, self.regs.general[RAX]) else {
            return self.count_lack_of_stubs();
        };
        let (stub, bytes) = patch.stub;
        if self.platform.write_stub(stub, &bytes) {
            // If this fails, the syscall keeps trapping.
            self.platform.patch_code(space, patch.site.0, patch.site.1);
        }
    }

    fn count_lack_of_stubs(&mut self) {
        if self.stubs.take_has_run_out() {
            self.os.record_limit(LimitKind::Patches);
        }
    }

    /// If the guest would resume inside a patched sequence, redirects it to the stub's copy. Returns whether
    /// it did.
    fn redirect_into_stub(&mut self) -> bool {
        if self.state != RunState::Running {
            return false;
        }
        let found = self.moved_copy_of(self.regs.pc);
        found.inspect(|&pc| self.regs.pc = pc).is_some()
    }

    /// Returns the address of a stub's copy of the instruction at `pc`, if a patch has replaced that.
    fn moved_copy_of(&mut self, pc: u64) -> Option<u64> {
        let space = self.platform.space;
        let platform = &mut self.platform;
        let read_jump = |at: u64| {
            let mut bytes = [0; 5];
            platform.read(space, at, &mut bytes).ok().map(|()| bytes)
        };
        self.stubs.redirect(pc, read_jump)
    }

    /// Returns a digest of the state. It is valid only at a step boundary.
    pub(crate) fn digest(&mut self) -> Digest {
        let register_bytes: Vec<u8> =
            self.regs.general.iter().chain([&self.regs.pc]).flat_map(|word| word.to_le_bytes()).collect();
        let registers = if self.state == RunState::Running && !self.os.is_current_detached() {
            xxh3_64_with_seed(&register_bytes, self.platform.hash_fpstate())
        } else {
            0
        };
        Digest {
            harts: vec![registers],
            devices: vec![self.result_hash, self.os.state_hash()],
            // Derive the sampling salt from a hash of the step count. Otherwise digests at regular intervals would
            // always sample the same pages.
            ram: self
                .platform
                .hash_memory(xxh3_64_with_seed(&[], self.platform.steps.0), |space| !self.os.is_detached(space)),
            changed: Vec::new(),
        }
    }
}
