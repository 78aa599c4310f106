//! The run loop of a machine with several CPUs.
//!
//! Each running CPU has a worker, which executes guest code without the lock. It takes the lock for a step, and handles that
//! as the only CPU would. Before it releases the lock, it *dispatches*: idle CPUs get the threads that have become ready and
//! a worker each, and the CPUs that must react to the step are interrupted. The control worker has no CPU. It applies
//! inputs and fires timers, and then dispatches too.
//!
//! Invariants: no CPU is selected while the lock is free. While the machine is not active and no CPU has a worker, all state
//! is in the memory file, and nothing changes it.

use super::{Core, QUANTUM_STEPS, RSP, RunState};
use crate::host_clock::HostClock;
use crate::hot_instruction::HotInstruction;
use crate::patch::Stubs;
use crate::peers;
use crate::platform::UnlockedCopies;
use crate::sys::enter::{self, COUNTER_STUB, ENTRY_CANCELLED, INTERRUPTED, PAGE_FAULT, Trap};
use crate::sys::{heap, memory};
use pollux_libos::{Backend, ClockSyscalls, MAX_CPUS, Regs, TaskId};
use pollux_runner_interface::ipc::RunnerStop;
use pollux_types::{Clock, ClockRate, VirtTime};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// With so many outputs, each CPU stops at its next step until the host process has fetched them.
const MAX_UNFETCHED_OUTPUTS: usize = 128;

/// The fields of [`Core`] that belong to a CPU, while that is not selected.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct VirtualCpu {
    regs: Regs,
    state: RunState,
    quantum_end: u64,
    last_task: Option<TaskId>,
    /// The worker that runs it, or has been woken for it.
    worker: Option<usize>,
    /// Where the last syscall that read a clock under the lock has stored the time.
    clock_addr: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ParallelState {
    cpus: Vec<VirtualCpu>,
    /// The guest may run: from a run of the host process until one that suspends it or finds it idle.
    is_active: bool,
    has_exited: bool,
    /// When the control worker wakes by itself.
    timer: Option<VirtTime>,
}

impl ParallelState {
    pub(super) fn new(count: u32) -> Self {
        let idle = VirtualCpu {
            regs: Regs::default(),
            state: RunState::Blocked,
            quantum_end: QUANTUM_STEPS,
            last_task: None,
            worker: None,
            clock_addr: 0,
        };
        Self { cpus: vec![idle; count as usize], is_active: false, has_exited: false, timer: None }
    }

    fn cpu_of(&self, worker: usize) -> Option<usize> {
        self.cpus.iter().position(|cpu| cpu.worker == Some(worker))
    }

    fn has_workers(&self) -> bool {
        self.cpus.iter().any(|cpu| cpu.worker.is_some())
    }

    fn must_stop(&self) -> bool {
        !self.is_active || self.has_exited
    }
}

/// The processes that a worker wakes after it has released the lock.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Wakeups {
    /// The worker that each CPU has just got.
    pub(crate) workers: [Option<u16>; MAX_CPUS as usize],
    pub(crate) wakes_control_worker: bool,
    /// The host process should send a request.
    pub(crate) needs_attention: bool,
}

/// The result of [`Core::run_cpu`].
pub(crate) struct CpuOutcome {
    /// What this worker runs next. Without it, the worker sleeps.
    pub(crate) thread: Option<UnlockedThread>,
    pub(crate) wakeups: Wakeups,
}

/// The result of [`Core::control`].
pub(crate) struct ControlOutcome {
    /// Why the run in progress ends, if it does.
    pub(crate) stop: Option<RunnerStop>,
    /// Whether the guest runs. If so, the control worker must call again after `timeout`.
    pub(crate) is_active: bool,
    pub(crate) timeout: Option<Duration>,
    pub(crate) wakeups: Wakeups,
}

/// A thread that a worker runs without the lock. It is not in the heap.
pub(crate) struct UnlockedThread {
    cpu: usize,
    regs: Regs,
    clocks: Option<ClockSyscalls>,
    /// Writable mappings of this process, in which the thread probably has the time stored.
    writable: [Range<u64>; 2],
    is_faulting: bool,
}

/// Where such a thread has stopped.
pub(crate) struct GuestExit {
    regs: Regs,
    trap: Trap,
}

impl UnlockedThread {
    /// Runs the thread up to its next step that needs the library OS, or until it is interrupted.
    pub(crate) fn run(self, host_clock: &mut HostClock) -> GuestExit {
        let Self { cpu, mut regs, clocks, writable, is_faulting } = self;
        let store = |addr: u64, bytes: [u8; 16]| {
            let fits = |range: &Range<u64>| range.contains(&addr) && range.end - addr >= bytes.len() as u64;
            let is_writable = writable.iter().any(fits);
            if is_writable {
                memory::write(addr, &bytes);
            }
            is_writable
        };
        let trap = enter::run(&mut regs, &mut 0, |regs, stub| {
            if let Some((instruction, index)) = HotInstruction::decode_exit(stub) {
                instruction.write_results(regs, peers::read_time(host_clock.now_ns(is_faulting), VirtTime(0)), cpu);
                regs.pc = Stubs::return_address(index);
                return true;
            }
            let is_clock_syscall = stub & COUNTER_STUB == 0 && ClockSyscalls::destination(regs).is_some();
            let Some(clocks) = clocks else { return false };
            if !is_clock_syscall {
                return false;
            }
            let now = peers::read_time(host_clock.now_ns(is_faulting), VirtTime(0));
            if !clocks.try_syscall(regs, now, store) {
                return false;
            }
            regs.restart_pc = regs.pc.wrapping_sub(2);
            if stub != 0 {
                regs.pc = Stubs::return_address(stub);
            }
            true
        });
        GuestExit { regs, trap }
    }
}

impl Core {
    /// Makes the fields of a CPU, here and in the library OS and the platform, those of `cpu`.
    pub(super) fn select_cpu(&mut self, cpu: Option<usize>) {
        self.parallel.has_exited |= self.state == RunState::Exited;
        if self.os.selected_cpu() == cpu {
            return;
        }
        if let Some(previous) = self.os.selected_cpu() {
            let saved = &mut self.parallel.cpus[previous];
            saved.regs = self.regs;
            saved.state = self.state;
            saved.quantum_end = self.quantum_end;
            saved.last_task = self.last_task;
        }
        self.os.select_cpu(cpu);
        // These serve only the replay of a thread that was stopped between two steps.
        self.is_mid_step = false;
        self.computing_threads.clear();
        let Some(cpu) = cpu else {
            self.state = if self.parallel.has_exited { RunState::Exited } else { RunState::Blocked };
            return;
        };
        let saved = &self.parallel.cpus[cpu];
        self.regs = saved.regs;
        self.state = saved.state;
        self.quantum_end = saved.quantum_end;
        self.last_task = saved.last_task;
        if let Some(task) = self.os.current_task()
            && let Some(space) = self.os.space_of_task(task)
        {
            self.platform.switch(task, space);
        }
    }

    /// Returns the registers of the tasks that have a CPU. The machine must be suspended.
    pub(super) fn running_registers(&self) -> BTreeMap<TaskId, Regs> {
        let mut registers = BTreeMap::new();
        for (index, cpu) in self.parallel.cpus.iter().enumerate() {
            if let Some(task) = self.os.task_on(index) {
                registers.insert(task, if self.os.selected_cpu() == Some(index) { self.regs } else { cpu.regs });
            }
        }
        registers
    }

    /// Makes virtual time follow the host's clock. It does not depend on the steps.
    pub(crate) fn update_time(&mut self, host_clock: &mut HostClock) {
        let now = peers::read_time(host_clock.now_ns(self.platform.needs_faulting()), self.platform.now());
        self.platform.clock = Clock { base_icount: self.platform.steps, base: now, rate: ClockRate(0) };
    }

    /// Handles the `exit` of this worker's thread, if it has run one, and dispatches. The worker must make the `copies`
    /// before it runs the next thread.
    pub(crate) fn run_cpu(
        &mut self,
        exit: Option<GuestExit>,
        host_clock: &mut HostClock,
        copies: &mut UnlockedCopies,
    ) -> CpuOutcome {
        self.update_time(host_clock);
        let holder = self.platform.holder();
        let own_cpu = self.parallel.cpu_of(holder);
        if let Some(cpu) = own_cpu {
            if let Some(exit) = exit {
                self.handle_exit(cpu, &exit);
            }
            self.parallel.cpus[cpu].worker = None;
            self.platform.release_worker();
        }
        let mut wakeups = self.dispatch(own_cpu.unwrap_or(0));
        let deadline = if self.is_idle() { None } else { self.next_deadline() };
        let is_earlier = deadline.is_some_and(|deadline| self.parallel.timer.is_none_or(|timer| deadline < timer));
        if is_earlier {
            self.parallel.timer = deadline;
        }
        let has_stopped = self.parallel.must_stop() && !self.parallel.has_workers();
        wakeups.wakes_control_worker = is_earlier || has_stopped;
        let thread = self.parallel.cpu_of(holder).map(|cpu| self.unlocked_thread(cpu, copies));
        if thread.is_none() {
            self.platform.finish_copies();
        }
        self.platform.unload_fpstate();
        CpuOutcome { thread, wakeups }
    }

    fn handle_exit(&mut self, cpu: usize, exit: &GuestExit) {
        self.select_cpu(Some(cpu));
        // Another CPU may have ended the thread, or the machine.
        if self.os.current_task().is_none() || self.os.is_exiting() || self.parallel.has_exited {
            return;
        }
        self.platform.adopt_fpstate();
        self.regs = exit.regs;
        let trap = exit.trap;
        let is_outdated = trap.number == PAGE_FAULT && self.platform.is_stale_at(trap.addr);
        self.platform.refresh_mappings();
        match trap.signal {
            ENTRY_CANCELLED | INTERRUPTED => self.poll(),
            0 => {
                if let Some(addr) = ClockSyscalls::destination(&self.regs) {
                    self.parallel.cpus[cpu].clock_addr = addr;
                }
                self.handle_syscall(Some(trap.stub));
            }
            signal if signal == libc::SIGSYS as u64 => self.handle_trapped_syscall(),
            // The instruction faults again if the new mappings require it.
            _ if is_outdated => {}
            _ => self.handle_trap(trap),
        }
    }

    /// Makes a step in which the selected CPU handles its signals, and gives way if its quantum has ended.
    fn poll(&mut self) {
        self.count_step();
        self.finish_emulation(false);
    }

    fn unlocked_thread(&mut self, cpu: usize, copies: &mut UnlockedCopies) -> UnlockedThread {
        self.select_cpu(Some(cpu));
        self.platform.hand_over_copies(copies);
        self.platform.prepare_unlocked_run();
        let addrs = [self.regs.general[RSP], self.parallel.cpus[cpu].clock_addr];
        let thread = UnlockedThread {
            cpu,
            regs: self.regs,
            clocks: self.os.clock_syscalls(),
            writable: addrs.map(|addr| self.platform.writable_mapping(addr)),
            is_faulting: self.platform.needs_faulting(),
        };
        self.select_cpu(None);
        thread
    }

    /// Fires the timers and dispatches, on the control worker. Also continues the run in progress, if there is one.
    pub(crate) fn control(&mut self, host_clock: &mut HostClock) -> ControlOutcome {
        self.update_time(host_clock);
        if let Some(run) = self.run {
            self.parallel.is_active = !run.suspends;
        }
        if self.state != RunState::Exited {
            self.tick();
        }
        let mut wakeups = self.dispatch(0);
        self.platform.unload_fpstate();
        let is_stopping = self.parallel.must_stop() && self.parallel.has_workers();
        let mut stop = None;
        if self.run.is_some() && !is_stopping {
            // The report has everything.
            wakeups.needs_attention = false;
            stop = Some(self.stop_of_parallel_run());
            self.parallel.is_active &= stop == Some(RunnerStop::Limit);
        }
        self.parallel.timer = self.next_deadline();
        let timeout = self.parallel.timer.map(|time| time.since(self.platform.now()));
        ControlOutcome { stop, is_active: self.parallel.is_active, timeout, wakeups }
    }

    fn stop_of_parallel_run(&self) -> RunnerStop {
        if self.parallel.has_exited {
            RunnerStop::Halted
        } else if self.is_idle() {
            RunnerStop::Idle(self.os.wake_time())
        } else {
            RunnerStop::Limit
        }
    }

    /// Returns whether nothing happens before the next input or timer.
    fn is_idle(&self) -> bool {
        self.parallel.cpus.iter().all(|cpu| cpu.state == RunState::Blocked && cpu.worker.is_none())
            && !self.os.has_pending_work()
            && self.os.memory_request().is_none()
            && self.os.wake_time().is_none_or(|time| time > self.platform.now())
    }

    /// Returns whether the host process must see the machine's state before the guest produces more.
    fn is_throttled(&self) -> bool {
        // The run in progress fetches the outputs, and has begun with a new limit for the heap.
        self.run.is_none() && (self.outputs.len() >= MAX_UNFETCHED_OUTPUTS || heap::live_bytes() > self.max_heap_bytes)
    }

    /// Starts the CPUs that have work, beginning with `first`, and interrupts those that must make a step.
    fn dispatch(&mut self, first: usize) -> Wakeups {
        self.select_cpu(None);
        let mut wakeups = Wakeups::default();
        if !self.parallel.must_stop() && !self.is_throttled() {
            self.schedule_free_cpus();
            self.assign_workers(first, &mut wakeups);
        }
        if self.os.has_output() || self.os.is_traced() {
            self.collect_outputs();
        }
        let preempted = self.os.next_preemption().filter(|end| end.time <= self.platform.now()).map(|end| end.cpu);
        let must_interrupt =
            |cpu: usize| self.parallel.must_stop() || self.os.is_interrupted(cpu) || Some(cpu) == preempted;
        let cpus = self.parallel.cpus.iter().enumerate();
        peers::interrupt(cpus.filter(|(index, _)| must_interrupt(*index)).filter_map(|(_, cpu)| cpu.worker));
        let has_news = !self.outputs.is_empty() || self.os.memory_request().is_some() || self.parallel.has_exited;
        wakeups.needs_attention = self.parallel.is_active && (has_news || self.is_throttled() || self.is_idle());
        wakeups
    }

    /// Makes the steps that the CPUs without a worker need.
    fn schedule_free_cpus(&mut self) {
        // An idle CPU may be unable to do the pending work, so it tries once.
        let mut tried = 0u64;
        loop {
            let needs_step = |&(index, cpu): &(usize, &VirtualCpu)| match cpu.state {
                _ if cpu.worker.is_some() || self.parallel.has_exited => false,
                RunState::Running => self.os.task_on(index).is_none() || self.os.is_interrupted(index),
                RunState::Blocked => tried >> index & 1 == 0 && self.os.has_pending_work(),
                RunState::Exited => false,
            };
            let Some((index, _)) = self.parallel.cpus.iter().enumerate().find(needs_step) else { return };
            tried |= 1 << index;
            self.select_cpu(Some(index));
            if self.os.current_task().is_some() {
                self.poll();
            } else {
                self.count_step();
                self.tick();
            }
            self.select_cpu(None);
        }
    }

    /// Gives each running CPU a worker, as far as there are any.
    fn assign_workers(&mut self, first: usize, wakeups: &mut Wakeups) {
        for index in (first..self.parallel.cpus.len()).chain(0..first) {
            let cpu = &mut self.parallel.cpus[index];
            if cpu.state != RunState::Running || cpu.worker.is_some() || self.parallel.has_exited {
                continue;
            }
            let space = self.os.task_on(index).and_then(|task| self.os.space_of_task(task));
            cpu.worker = space.and_then(|space| self.platform.claim_worker(space));
            if let Some(worker) = cpu.worker.filter(|&worker| worker != self.platform.holder()) {
                wakeups.workers[index] = Some(worker as u16);
            }
        }
    }

    /// Returns when the control worker must fire a timer or end a quantum.
    fn next_deadline(&self) -> Option<VirtTime> {
        if self.parallel.must_stop() {
            return None;
        }
        // A worker that has been interrupted dispatches again. This process could not interrupt itself.
        let holder = Some(self.platform.holder());
        let preemption = self.os.next_preemption();
        let preemption =
            preemption.filter(|end| end.time > self.platform.now() || self.parallel.cpus[end.cpu].worker == holder);
        [self.os.wake_time(), preemption.map(|end| end.time)].into_iter().flatten().min()
    }
}
