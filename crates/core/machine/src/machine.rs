//! The interface for running a machine.
//!
//! A machine advances in *steps*: an instruction for a VM, a syscall for a native workload. The *icount* is the number
//! of steps so far, and is the machine's logical clock.
//!
//! Invariant: `run(a); run(b)` produces the same state as `run(b)`, unless the machine is free-running. The guest
//! cannot observe where a run stops.

use crate::Pipeline;
use alloc::vec::Vec;
use core::time::Duration;
use pollux_types::{ConsoleId, Icount, Input, Output, SlotId, VirtTime};

/// Why [`Machine::run`] returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StopReason {
    /// The machine reached the requested icount, or yielded early because of a slow operation: a reboot, a
    /// long computation without a step, or prolonged device activity. The caller can call `run` again.
    Limit,
    /// [`Machine::take_output`] has at least one output, produced at the current icount.
    Output,
    /// Every virtual CPU is waiting for an interrupt, and only an [`Input`] can wake the machine.
    Idle {
        /// Virtual time of the earliest armed timer, if any. Apply an [`Input::Clock`] that reaches this time
        /// to fire it.
        wake: Option<VirtTime>,
    },
    /// The guest powered off, or reset a machine that exits on reset. The last output distinguishes the two cases.
    /// Further calls to `run` do nothing.
    Halted,
}

/// A machine that consumes inputs and produces outputs.
pub trait Machine {
    /// Returns the number of steps since reset.
    fn icount(&self) -> Icount;
    /// Returns the virtual time at [`Machine::icount`].
    fn time(&self) -> VirtTime;
    /// Executes up to exactly `until`, unless there is a reason to stop earlier. If `until` is not in the
    /// future, returns [`StopReason::Limit`] immediately, unless the machine is halted, is idle or has queued
    /// outputs.
    fn run(&mut self, until: Icount) -> StopReason;
    /// Applies an event at the current icount. Events that the guest cannot accept (a packet without a
    /// receive buffer, a completion for an unknown request) are dropped, identically on every replica.
    fn apply(&mut self, input: &Input);
    /// Like [`Machine::apply`]. A machine that queues its inputs need not copy this one.
    fn apply_owned(&mut self, input: Input) {
        self.apply(&input);
    }
    /// Returns whether the guest has computed since its last step, or a checkpoint is partly applied. Memory then
    /// matches no state that a replica can reproduce, so no state digest can be taken. Inputs are still attributed to
    /// the last step.
    fn is_mid_step(&self) -> bool;
    /// Returns how often the guest has rebooted in place.
    fn reboot_count(&self) -> u64;
    /// Removes and returns the oldest queued output.
    fn take_output(&mut self) -> Option<Output>;
    /// Returns whether the guest has a receive buffer for a packet.
    fn can_receive_packet(&self, slot: SlotId) -> bool;
    /// Returns how many bytes of console input the machine can accept now.
    fn console_capacity(&self, console: ConsoleId) -> usize;
    /// Returns the uncompleted requests ([`Output::Disk`], [`Output::EntropyWanted`]), oldest first. The
    /// caller must reissue them after a takeover or a restore.
    fn pending_requests(&self) -> Vec<Output>;
    /// Returns whether the guest executes on threads of its own, from a call of [`Machine::run`] until
    /// [`Machine::suspend`] or until it is idle. Such a machine cannot replay a log, and may pass the step `until`.
    fn is_free_running(&self) -> bool {
        false
    }
    /// Returns whether a free-running guest also wakes by its own timers, so that it is never known to be idle. Each `run`
    /// then counts as one step and returns at once, with `Idle` if there is no output. The machine wakes its host when it
    /// has an output, or room for more input.
    fn keeps_own_time(&self) -> bool {
        self.is_free_running()
    }
    /// Stops a free-running guest. Until the next `run`, only inputs change its state. Outputs may be queued.
    fn suspend(&mut self) {}
    /// Returns `Some` if a step can take unbounded time. Such a machine has no stable clock rate, and its
    /// steps must be preempted.
    fn preemption(&self) -> Option<&dyn Preempt>;
    /// Mutable variant of [`Machine::preemption`], for [`Preempt::interrupt`].
    fn preemption_mut(&mut self) -> Option<&mut dyn Preempt>;
    /// Returns `Some` if a run can continue after [`Machine::run`] has returned.
    fn pipeline(&self) -> Option<&dyn Pipeline> {
        None
    }
    /// Mutable variant of [`Machine::pipeline`].
    fn pipeline_mut(&mut self) -> Option<&mut dyn Pipeline> {
        None
    }
}

/// How long the threads of a machine have run without a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ComputationTimes {
    /// The CPU time that the running thread has used since its last step.
    pub current: Duration,
    /// The sum of such times, without the first milliseconds of each.
    pub total: Duration,
    /// For how long other work, or a backup, has waited because a preemption had to be logged. Short waits do not count.
    pub delay: Duration,
}

/// A machine whose steps can take unbounded time.
pub trait Preempt {
    /// Returns the times as of the last run.
    fn computation_times(&self) -> ComputationTimes;

    /// Returns about how large a checkpoint with the whole state is, in bytes. This may cost a syscall.
    fn state_bytes(&self) -> u64;

    /// Returns whether [`Machine::run`] would return [`StopReason::Idle`] at once.
    fn is_idle(&self) -> bool {
        false
    }

    /// Ends the run in progress soon, because an input waits.
    fn request_stop(&mut self);

    /// Lets the guest's clock follow the host's during the next [`Machine::run`], given that it should show `time` now.
    /// The caller must then log the results of [`Pipeline::take_applied_input`].
    fn follow_host_clock(&mut self, time: VirtTime);

    /// Makes the next [`Machine::run`] of a free-running machine return after about `timeout`, if nothing happens before.
    fn limit_wait(&mut self, _timeout: Duration) {}

    /// Returns whether a thread other than the running one is between two steps. A state digest leaves such a thread
    /// out, but a snapshot must wait until [`Preempt::interrupt`] with `force` has preempted it.
    fn has_detached_threads(&self) -> bool;

    /// Returns whether [`Preempt::interrupt`] has an input that waits for a step boundary, even if the guest is idle.
    fn needs_step_boundary(&self) -> bool {
        false
    }

    /// Preempts a guest thread that has computed for a long time while other threads wait. With `force`, preempts any
    /// thread, to bring the machine to a step boundary.
    ///
    /// The returned input reproduces the preemption on a replica. The caller must apply it to both machines at the
    /// current icount, and call this method again until the result is `None`.
    fn interrupt(&mut self, force: bool) -> Option<Input>;
}
