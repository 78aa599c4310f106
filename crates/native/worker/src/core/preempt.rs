//! Carries out the events of [`pollux_runner_interface::preemption`] in a worker.

use super::{Core, RunState};
use crate::call_counter::INNER_DISTANCES;
use crate::counter::{CounterPatch, MAX_INSTRUCTION_BYTES, Origin, Trace, decode, is_traceable, reads_thread_state};
use crate::generator::Generator;
use crate::platform::AppliedPatch;
use crate::sys::enter::{self, COUNTER_PASSES, DEBUG_TRAP, ENTRY_CANCELLED, INTERRUPTED, PAGE_FAULT, Trap};
use crate::sys::memory::is_guest_address;
use crate::sys::vectors::VectorState;
use pollux_libos::{AddressSpaceId, Backend, Regs, TaskId};
use pollux_runner_interface::ipc::BusyThread;
use pollux_runner_interface::ipc::{Computation, DetachedThread};
use pollux_runner_interface::memory_file::PAGE;
use pollux_runner_interface::preemption::{CHUNK_BYTES, CounterSite, DirtyRange, PreemptionEvent, ThreadState};
use serde::{Deserialize, Serialize};
use std::ops::Range;

const STACK_POINTER: usize = 4;
pub(super) const FLAGS: usize = 16;
pub(super) const TRAP_FLAG: u64 = 1 << 8;
/// A trace ends after the first of these numbers of instructions at which it has found a loop.
const TRACE_LENGTHS: [usize; 3] = [400, 1200, 3600];

/// A counter in a short loop, which is removed when it is no longer needed.
#[derive(Serialize, Deserialize)]
pub(super) enum CostlyCounter {
    Jump(AppliedPatch),
    /// The call ends at `end`, unless the code has been moved.
    Call {
        space: AddressSpaceId,
        end: u64,
    },
}

/// A thread that has been detached, and has not run with the token since.
#[derive(Serialize, Deserialize)]
pub(super) struct Detached {
    space: AddressSpaceId,
    pub(super) regs: Regs,
    countdown: u32,
    /// The step that it has reached in the background.
    trap: Option<Trap>,
    /// The worker that runs it, or that will when it has passed the token on.
    worker: Option<usize>,
    is_attached: bool,
}

/// A thread that a worker runs without the token. It is not in the heap, which such a worker must not use.
pub(crate) struct BackgroundThread {
    regs: Regs,
    countdown: u32,
    vectors: VectorState,
}

/// Where such a thread has stopped.
#[derive(Serialize, Deserialize)]
pub(crate) struct Arrival {
    state: ThreadState,
    countdown: u32,
    trap: Trap,
}

fn encode_registers(regs: &Regs) -> Vec<u64> {
    regs.general.iter().chain([&regs.pc]).copied().collect()
}

fn decode_registers(words: &[u64], regs: &mut Regs) {
    for (register, word) in regs.general.iter_mut().chain([&mut regs.pc]).zip(words) {
        *register = *word;
    }
}

/// A thread that was detached, and is the running thread again.
pub(super) struct AttachedThread {
    /// The step that it has reached meanwhile.
    pub(super) trap: Option<Trap>,
}

impl BackgroundThread {
    /// Runs the thread up to its next syscall or fault, or until the host process interrupts it.
    pub(crate) fn run(mut self) -> Arrival {
        self.vectors.load();
        let trap = enter::run(&mut self.regs, &mut self.countdown, |_, _| false);
        self.vectors.save();
        let registers = encode_registers(&self.regs);
        let vectors = self.vectors.frame().to_vec();
        Arrival { state: ThreadState { registers, vectors, ..ThreadState::default() }, countdown: self.countdown, trap }
    }
}

impl Core {
    /// Describes the running thread, if it is between two steps.
    pub(crate) fn computation(&self) -> Option<Computation> {
        if !self.is_mid_step {
            return None;
        }
        let task = self.os.current_task()?;
        let name = String::from_utf8_lossy(self.os.task_name(task)).into_owned();
        let may_detach = self.platform.can_run_detached() && !self.platform.has_patched_in_step();
        Some(Computation {
            id: self.computing_threads.get(&task).copied().unwrap_or(0),
            thread: BusyThread { thread: task.0, name, pc: self.regs.pc },
            is_contended: self.os.has_pending_work() || self.is_step_due(),
            should_detach: may_detach && self.os.should_detach(self.platform.now()),
            was_detached: self.os.is_current_detached(),
            dirty_pages: self.platform.dirty_pages(),
        })
    }

    /// Returns whether the library OS would switch threads, fire a timer or deliver a signal at a step.
    pub(super) fn is_step_due(&self) -> bool {
        let now = self.platform.now();
        [self.os.quantum_end(), self.os.wake_time()].into_iter().flatten().any(|time| time <= now)
            || self.os.current_task().is_some_and(|task| self.os.is_awaited(task))
    }

    pub(crate) fn detached_threads(&self) -> Vec<DetachedThread> {
        let describe = |(&task, thread): (&TaskId, &Detached)| DetachedThread {
            thread: task.0,
            worker: thread.worker.map(|worker| worker as u16),
            is_attached: thread.is_attached,
            is_awaited: self.os.is_awaited(task),
        };
        self.detached.iter().map(describe).collect()
    }

    pub(super) fn apply_preemption_event(&mut self, event: PreemptionEvent) {
        match event {
            PreemptionEvent::Compare { .. } | PreemptionEvent::Checkpoint | PreemptionEvent::Upgrade { .. } => {}
            PreemptionEvent::Pages { is_first, ranges } => {
                // Valid state never exceeds the guest's memory plus its mapped files.
                if is_first || self.preempted_pages.len() as u64 > self.os.config().max_memory / CHUNK_BYTES * 8 + 256 {
                    self.preempted_pages.clear();
                }
                self.preempted_pages.push(ranges);
            }
            PreemptionEvent::Attach { thread } => {
                if let Some(thread) = self.detached.get_mut(&TaskId(thread)) {
                    thread.is_attached = true;
                }
                self.os.attach(TaskId(thread), self.platform.now());
            }
            PreemptionEvent::AddCounter(site) => {
                self.counters.free_unused(&mut self.stubs, &self.platform.used_counter_stubs());
                self.add_counter(&site);
                self.count_lack_of_stubs();
            }
            PreemptionEvent::RemoveCostlyCounters if self.detached.is_empty() => {
                for counter in std::mem::take(&mut self.costly_counters) {
                    match counter {
                        CostlyCounter::Jump(patch) => self.platform.revert_patch(&patch),
                        CostlyCounter::Call { space, end } => _ = self.remove_call_counter(space, end),
                    }
                }
            }
            PreemptionEvent::RemoveCostlyCounters => {}
            _ if self.state != RunState::Running => {}
            PreemptionEvent::Preempt { state, kill, track } => self.preempt(state.as_ref(), kill, track),
            PreemptionEvent::Detach => _ = self.detach(),
        }
    }

    /// Ends the running task's quantum between two steps. A replica that did not execute the code first loads the
    /// resulting state.
    pub(super) fn preempt(&mut self, state: Option<&ThreadState>, kill: bool, track: bool) {
        let pages = std::mem::take(&mut self.preempted_pages);
        let space = self.platform.space;
        if std::mem::take(&mut self.is_mid_step) {
            self.regs.pc = self.original_pc();
            // Normalize the vector registers in the same way as a replica that loads them.
            let vectors = self.platform.fpstate();
            self.platform.set_fpstate(&vectors);
            if track {
                self.platform.start_dirty_tracking();
            }
        } else {
            let Some(state) = state else { return };
            self.take_detached();
            for range in pages.iter().flatten() {
                // An unmapped address means that the primary sent invalid state. Ignore it.
                let _ = self.platform.write(space, range.addr, &range.bytes);
            }
            self.platform.repeat_side_effects(&state.scans, state.copied_file_bytes);
            decode_registers(&state.registers, &mut self.regs);
            self.platform.set_fpstate(&state.vectors);
        }
        self.countdown = COUNTER_PASSES;
        if let Some(task) = self.os.current_task() {
            self.os.end_detachment(task);
        }
        if kill {
            self.os.kill_out_of_memory(space, &mut self.platform);
        }
        self.tick();
    }

    fn detach(&mut self) -> Option<()> {
        let task = self.os.current_task()?;
        let space = self.platform.space;
        let regs = self.regs;
        // Only the machine that has begun the computation continues it in parallel.
        let worker = (self.is_mid_step && self.platform.can_run_detached()).then(|| self.platform.holder());
        let next = self.os.detach(&mut self.regs, &mut self.platform)?;
        let countdown = std::mem::replace(&mut self.countdown, COUNTER_PASSES);
        let thread = Detached { space, regs, countdown, trap: None, worker, is_attached: false };
        self.detached.entry(task).or_insert(thread).is_attached = false;
        self.is_mid_step = false;
        self.detaching = worker.map(|_| task);
        self.finish_tick(next);
        Some(())
    }

    /// Returns the worker that gets the token, and the thread that this worker continues without it.
    pub(crate) fn take_background_thread(&mut self) -> Option<(usize, BackgroundThread)> {
        let task = self.detaching.take()?;
        let holder = self.platform.holder();
        let thread = self.detached.get_mut(&task)?;
        let next = self.platform.other_worker(holder);
        if next.is_none() || thread.is_attached {
            thread.worker = None;
        }
        self.platform.set_worker_detached(thread.worker?, true);
        self.platform.refresh_faulting();
        self.platform.unload_fpstate();
        let vectors = self.platform.saved_fpstate(task).clone();
        Some((next?, BackgroundThread { regs: thread.regs, countdown: thread.countdown, vectors }))
    }

    /// Returns whether a worker runs a detached thread, or is about to.
    pub(crate) fn has_background_thread(&self) -> bool {
        self.detached.values().any(|thread| thread.worker.is_some())
    }

    /// Returns the workers that run detached threads.
    pub(crate) fn background_workers(&self) -> Vec<usize> {
        self.detached
            .iter()
            .filter(|(task, _)| Some(**task) != self.detaching)
            .filter_map(|(_, it)| it.worker)
            .collect()
    }

    /// Takes over the thread that `worker` has run.
    pub(crate) fn store_arrival(&mut self, worker: usize, arrival: &Arrival) {
        let Some((&task, thread)) = self.detached.iter_mut().find(|(_, it)| it.worker == Some(worker)) else { return };
        decode_registers(&arrival.state.registers, &mut thread.regs);
        // A page fault happens again if the mappings still require it.
        let is_step = |trap: &Trap| match trap.signal {
            0 => true,
            ENTRY_CANCELLED | INTERRUPTED => false,
            signal => signal == libc::SIGSYS as u64 || trap.number != PAGE_FAULT,
        };
        thread.worker = None;
        thread.countdown = arrival.countdown;
        thread.trap = Some(arrival.trap).filter(is_step);
        if let Some(vectors) = VectorState::from_frame(&arrival.state.vectors) {
            *self.platform.saved_fpstate(task) = vectors;
        }
        self.platform.set_worker_detached(worker, false);
    }

    /// Loads the registers of the running thread. Returns `None` if it was not detached.
    pub(super) fn take_detached(&mut self) -> Option<AttachedThread> {
        let thread = self.detached.remove(&self.os.current_task()?)?;
        self.regs = thread.regs;
        self.countdown = thread.countdown;
        Some(AttachedThread { trap: thread.trap })
    }

    /// Forgets the detached threads of a process that was killed.
    pub(super) fn forget_detached(&mut self, space: AddressSpaceId) {
        self.detached.retain(|_, thread| thread.space != space);
    }

    /// Returns whether the code at `addr` may change. A detached thread would see the change at an unknown point.
    pub(super) fn may_patch(&self, space: AddressSpaceId, addr: u64) -> bool {
        let current = self.os.is_current_detached().then_some(self.platform.space);
        let mut detached = self.detached.values().map(|thread| thread.space).chain(current);
        !detached.any(|other| self.platform.shares_code([space, other], addr))
    }

    fn add_counter(&mut self, site: &CounterSite) -> Option<()> {
        let space = AddressSpaceId(site.space);
        let mut code = vec![0; site.code.len().min(MAX_INSTRUCTION_BYTES)];
        if !self.may_patch(space, site.addr) {
            return None;
        }
        self.platform.read(space, site.addr, &mut code).ok().filter(|()| code == site.code)?;
        let origin = self.origin(space, site.addr);
        if origin != Origin::File {
            match self.platform.generator(space)? {
                Generator::HotSpot if reads_thread_state(&decode(&code, site.addr)) => {}
                Generator::V8 | Generator::DotNet => return self.add_call_counter(site),
                Generator::HotSpot => return None,
            }
        }
        let CounterPatch { index, patch } = self.counters.patch(&mut self.stubs, site.addr, &code, origin)?;
        if origin != Origin::File {
            self.platform.add_counter_stub(space, site.addr, index);
        }
        self.platform.write_stub(patch.stub.0, &patch.stub.1).then_some(())?;
        let applied = self.platform.patch_code(space, patch.site.0, patch.site.1)?;
        if site.is_costly {
            self.costly_counters.push(CostlyCounter::Jump(applied));
        }
        Some(())
    }

    fn origin(&self, space: AddressSpaceId, addr: u64) -> Origin {
        if self.platform.is_file_code(space, addr) {
            Origin::File
        } else if self.platform.is_shared_object(space, addr) {
            Origin::SharedMemory
        } else {
            Origin::PrivateMemory
        }
    }

    fn add_call_counter(&mut self, site: &CounterSite) -> Option<()> {
        let space = AddressSpaceId(site.space);
        let end = site.addr.checked_add(site.code.len() as u64)?;
        if !self.os.is_generated_code(space, site.addr..end) {
            return None;
        }
        let patch = self.counters.calls.patch(&mut self.stubs, site.addr, &site.code)?;
        self.platform.write_stub(patch.stub.0, &patch.stub.1).then_some(())?;
        self.platform.write(space, site.addr, &patch.site.1).ok()?;
        if site.is_costly {
            self.costly_counters.push(CostlyCounter::Call { space, end });
        }
        Some(())
    }

    /// Restores the instructions in place of the counter's call that ends at `end`. Returns their address.
    fn remove_call_counter(&mut self, space: AddressSpaceId, end: u64) -> Option<u64> {
        // The call may be shorter than the longest instruction, and at the start of its mapping.
        let mut starts = end.checked_sub(MAX_INSTRUCTION_BYTES as u64)?..end;
        let first = starts.find(|&start| self.os.is_generated_code(space, start..end))?;
        let mut bytes = vec![0; (end - first) as usize];
        self.platform.read(space, first, &mut bytes).ok()?;
        let code = self.counters.calls.replaced_code(&bytes)?;
        let start = end - code.len() as u64;
        self.platform.write(space, start, code).ok()?;
        Some(start)
    }

    /// Removes a counter if the running thread is at an instruction inside its call. Returns whether it was.
    pub(super) fn remove_counter_around_pc(&mut self) -> bool {
        let pc = self.regs.pc;
        let mut ends = INNER_DISTANCES.map(|distance| pc.wrapping_add(distance as u64));
        ends.any(|end| self.remove_call_counter(self.platform.space, end).is_some())
    }

    /// Lets the running thread continue, if it has trapped at the second instruction of a pair. Returns whether it has.
    /// This is part of a step.
    pub(super) fn enter_pair(&mut self) -> bool {
        let platform = &mut self.platform;
        let has_code = |addr: u64, expected: &[u8]| {
            let mut bytes = vec![0; expected.len()];
            platform.read(platform.space, addr, &mut bytes).is_ok() && bytes == expected
        };
        let Some(entry) = self.counters.enter_pair(self.regs.pc, has_code) else { return false };
        let space = self.platform.space;
        let is_restored = match entry.code_to_restore {
            Some(code) if self.may_patch(space, entry.site) => {
                self.platform.patch_code(space, entry.site, code).is_some()
            }
            _ => false,
        };
        if !is_restored {
            self.regs.pc = entry.moved_pc;
        }
        true
    }

    /// Returns the address in the program of the running thread's instruction, which a jump to a stub may have replaced.
    fn original_pc(&self) -> u64 {
        if is_guest_address(self.regs.pc) {
            return self.regs.pc;
        }
        self.counters.original_pc(self.stubs.original_pc(self.regs.pc))
    }

    /// Like [`Core::original_pc`], but also for an instruction that a counter's call has replaced.
    pub(super) fn faulting_pc(&mut self) -> u64 {
        let Some(distance) = self.counters.calls.distance_to_return(self.regs.pc) else {
            return self.original_pc();
        };
        let mut return_address = [0; 8];
        let below_stack = self.regs.general[STACK_POINTER].wrapping_sub(8);
        match self.platform.read(self.platform.space, below_stack, &mut return_address) {
            Ok(()) => u64::from_le_bytes(return_address).wrapping_sub(distance),
            Err(_) => self.regs.pc,
        }
    }

    /// Single-steps the running thread, and returns the best place for a counter. Never makes a step.
    pub(crate) fn find_counter_site(&mut self) -> Option<CounterSite> {
        let space = self.platform.space;
        let mut trace = Trace::new(self.platform.generator(space));
        trace.avoid_known_targets(&self.counters);
        let may_trace = self.is_mid_step && self.regs.general[FLAGS] & TRAP_FLAG == 0;
        if !may_trace || !self.platform.is_mapped_here() || !self.platform.patches_code() {
            return None;
        }
        self.platform.refresh_faulting();
        self.platform.load_fpstate();
        for len in 1..=TRACE_LENGTHS[TRACE_LENGTHS.len() - 1] {
            let pc = self.regs.pc;
            let mut code = [0; MAX_INSTRUCTION_BYTES];
            let is_read = is_guest_address(pc) && self.platform.read(space, pc, &mut code).is_ok();
            let Some(instruction) = Some(decode(&code, pc)).filter(|it| is_read && is_traceable(it)) else { break };
            enter::clear_exit_request();
            self.regs.general[FLAGS] |= TRAP_FLAG;
            let trap = enter::run(&mut self.regs, &mut self.countdown, |_, _| false);
            self.regs.general[FLAGS] &= !TRAP_FLAG;
            if (trap.signal, trap.number) != (libc::SIGTRAP as u64, DEBUG_TRAP) {
                break;
            }
            trace.add(&instruction, &code, self.regs.pc, self.origin(space, pc));
            if TRACE_LENGTHS.contains(&len) && trace.best(space.0, 2).is_some() {
                break;
            }
        }
        trace.best(space.0, 2).or_else(|| trace.best(space.0, 1))
    }

    /// With `shared_only`, returns what a replica needs to kill the running process: its shared memory and its robust lists.
    /// Returns `None` if the ranges have more than `max_bytes` together.
    pub(crate) fn dirty_ranges(&mut self, shared_only: bool, max_bytes: u64) -> Option<Vec<Range<u64>>> {
        let mut ranges = self.platform.dirty_ranges(max_bytes, shared_only)?;
        if shared_only {
            let pages = self.os.robust_list_pages(self.platform.space, &mut self.platform);
            ranges.extend(pages.into_iter().map(|page| page..page + PAGE));
        }
        let total_bytes: u64 = ranges.iter().map(|range| range.end - range.start).sum();
        if total_bytes > max_bytes {
            return None;
        }
        self.is_mid_step.then_some(ranges)
    }

    pub(crate) fn hash_pages(&self, seed: u64, ranges: &[Range<u64>]) -> Vec<u8> {
        let mut hashes = Vec::new();
        for range in ranges.iter() {
            self.platform.hash_pages(range.clone(), seed, &mut hashes);
        }
        hashes
    }

    pub(crate) fn read_pages(&mut self, ranges: &[Range<u64>]) -> Vec<DirtyRange> {
        let read = |range: &Range<u64>| {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            self.platform.read(self.platform.space, range.start, &mut bytes).expect("read a dirty range");
            DirtyRange { addr: range.start, bytes }
        };
        ranges.iter().map(read).collect()
    }

    pub(crate) fn thread_state(&mut self) -> ThreadState {
        let (scans, copied_file_bytes) = self.platform.side_effects();
        let registers = encode_registers(&Regs { pc: self.original_pc(), ..self.regs });
        ThreadState { registers, vectors: self.platform.fpstate(), scans, copied_file_bytes }
    }
}
