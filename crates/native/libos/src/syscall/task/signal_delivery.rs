//! Signal delivery: interrupting blocked syscalls, default actions, and entering and leaving handlers.
//!
//! Signals are delivered only when a thread returns to guest code: after a syscall, a fault or the end of a quantum.
//!
//! Source: signal(7), sigreturn(2).

use crate::abi::Errno;
use crate::abi::signal_frame::{AltStack, FxsaveArea, RED_ZONE, SignalFrame, frame_fpstate};
use crate::syscall::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::task::signal::{SIG_DFL, SIGKILL, SIGSEGV, SIGSTOP, STOP_SIGNALS, SigAction, SigInfo, UNBLOCKABLE, bit};
use crate::task::thread::TaskState;
use linux_raw_sys::general::{SA_NODEFER, SA_ONSTACK, SA_RESETHAND, SA_RESTART, SA_RESTORER, SS_AUTODISARM};

impl SyscallContext<'_> {
    /// Returns the process-wide pending signals that this thread may handle. As on Linux, the main thread runs a
    /// handler unless it blocks the signal. Programs rely on this to interrupt the main thread's syscall.
    fn shared_signals(&self) -> u64 {
        let Some(process) = self.os.tasks.process(self.pid).filter(|process| process.pending.set() != 0) else {
            return 0;
        };
        let main_thread = process.tasks.first().filter(|&&id| id != self.tid).and_then(|id| self.os.tasks.task(*id));
        let main_thread = main_thread.filter(|task| matches!(task.state, TaskState::Ready | TaskState::Running));
        process.pending.set()
            & !main_thread.map_or(0, |task| !task.signal_mask & process.signals_with(SigAction::has_handler))
    }

    /// Returns whether an unblocked signal is pending for this thread.
    pub(crate) fn has_signal(&mut self) -> bool {
        let task = self.task();
        let mask = task.signal_mask;
        let own = task.pending_signals.set();
        (own | self.shared_signals()) & !mask != 0
    }

    /// Returns the number of the signal that would be delivered next.
    fn next_signal(&mut self) -> Option<u32> {
        if self.task().pending_signals.set() | self.process().pending.set() == 0 {
            return None;
        }
        let unblocked = !self.task().signal_mask;
        let shared = self.shared_signals();
        let [kill, other] = [bit(SIGKILL), unblocked].map(|mask| self.process().pending.peek(shared & mask));
        kill.or(self.task().pending_signals.peek(unblocked)).or(other)
    }

    /// Dequeues `signal`, and applies its action if that is to ignore it or to stop. Returns the signal otherwise.
    fn take_signal(&mut self, signal: u32) -> Option<SigInfo> {
        let info = self.os.dequeue_signal(self.tid, bit(signal), bit(signal))?;
        if self.os.tasks.is_ignored(&self.os.context, self.pid, &info) {
            return None;
        }
        if self.process().action(signal).handler != SIG_DFL || bit(signal) & STOP_SIGNALS == 0 {
            return Some(info);
        }
        // No shell would continue an orphaned process group (POSIX.1, "Signal Actions").
        let group = self.process().group;
        if signal == SIGSTOP || !self.os.tasks.is_orphaned_group(group) {
            self.os.tasks.stop_process(&mut self.os.context, self.pid, signal);
        }
        None
    }

    /// Interrupts the blocking syscall if a pending signal runs a handler or is fatal, and returns whether it did. The
    /// syscall then restarts or fails with `EINTR`.
    ///
    /// Other signals take effect at once, so that the syscall keeps its deadline and its progress.
    pub(crate) fn interrupt_wait(&mut self, restart: Restart) -> bool {
        let action = loop {
            let Some(signal) = self.next_signal() else { return false };
            let action = self.process().action(signal);
            let own = self.task().pending_signals.first(signal).copied();
            let info = own.or_else(|| self.process().pending.first(signal).copied());
            let is_ignored = info.is_some_and(|info| self.os.tasks.is_ignored(&self.os.context, self.pid, &info));
            if !action.has_handler() && (is_ignored || bit(signal) & STOP_SIGNALS != 0) {
                self.take_signal(signal);
            } else if restart == Restart::Uninterruptible && signal != SIGKILL {
                return false;
            } else {
                break action;
            }
        };
        let task = self.task();
        // A restart would begin the timeout again.
        let has_deadline = core::mem::take(&mut task.progress).deadline.is_some();
        let pinned = core::mem::take(&mut task.pinned_files);
        if let Some(file) = task.opening_fifo.take() {
            self.os.close_file(file);
        }
        self.os.unpin(pinned, self.backend);
        let may_restart = restart == Restart::AbsoluteTimeout || (restart == Restart::IfRequested && !has_deadline);
        if restart == Restart::Always || (may_restart && action.has_flag(SA_RESTART)) {
            self.regs.pc = self.regs.restart_pc;
        } else {
            self.regs.set_result(u64::from(Errno::EINTR.0).wrapping_neg());
        }
        self.leave_wait_queues();
        true
    }

    /// Removes the thread from all wait queues, and cancels its timeout.
    pub(crate) fn leave_wait_queues(&mut self) {
        self.os.tasks.leave_wait_queues(&mut self.os.context, self.tid);
    }

    /// Delivers all unblocked pending signals. This may stop or terminate the thread.
    pub(crate) fn deliver_signals(&mut self) {
        while self.os.tasks.current_task() == Some(self.tid) {
            if self.process().is_stopped {
                let regs = *self.regs;
                return self.os.tasks.deschedule(&self.os.context, &regs, TaskState::Stopped);
            }
            let Some(signal) = self.next_signal() else {
                let task = self.task();
                let Some(mask) = task.saved_signal_mask.take() else { return };
                task.signal_mask = mask;
                continue;
            };
            let Some(info) = self.take_signal(signal) else { continue };
            let action = self.process().action(signal);
            if !action.has_handler() {
                self.exit_by_signal(signal);
            } else if self.enter_handler(&info, &action).is_none() {
                self.fail_signal_frame(signal);
            }
        }
    }

    /// Raises `SIGSEGV` because the frame of `signal` is not accessible. That is fatal if `signal` is `SIGSEGV`.
    fn fail_signal_frame(&mut self, signal: u32) {
        if signal == SIGSEGV {
            self.exit_by_signal(SIGSEGV);
        } else {
            self.os.tasks.force_signal(self.tid, SigInfo::kernel(SIGSEGV));
        }
    }

    /// Pushes a signal frame, and redirects the thread to the handler. Returns `None` if the frame does not fit.
    fn enter_handler(&mut self, info: &SigInfo, action: &SigAction) -> Option<()> {
        let alt_stack = self.task().alt_stack;
        let sp = self.regs.stack_pointer();
        let was_on_alt_stack = alt_stack.is_in_use(sp);
        let switches = action.has_flag(SA_ONSTACK) && alt_stack.size != 0 && !was_on_alt_stack;
        let top = if switches { alt_stack.base.checked_add(alt_stack.size) } else { sp.checked_sub(RED_ZONE) }?;
        let fpstate = frame_fpstate(self.backend.fpstate());
        let (addr, fpstate_addr) = SignalFrame::place(top, fpstate.len())?;
        if ((switches || was_on_alt_stack) && !alt_stack.contains(addr)) || !action.has_flag(SA_RESTORER) {
            return None;
        }
        let task = self.task();
        let mask = task.saved_signal_mask.unwrap_or(task.signal_mask);
        let [trap_number, error_code, fault_addr] = info.fault;
        let frame = SignalFrame {
            return_address: action.restorer,
            alt_stack,
            error_code,
            trap_number,
            old_mask: mask,
            fault_addr,
            fpstate_addr,
            mask,
            info: info.encode(),
            ..SignalFrame::saving(self.regs)
        };
        self.write(fpstate_addr, &fpstate).and_then(|()| self.write_value(addr, &frame)).ok()?;
        frame.enter(self.regs, addr, action.handler);
        self.backend.set_fpstate(&[]);
        let task = self.task();
        let blocked = action.mask | if action.has_flag(SA_NODEFER) { 0 } else { bit(info.signal) };
        task.signal_mask = (task.signal_mask | blocked) & !UNBLOCKABLE;
        task.saved_signal_mask = None;
        if alt_stack.flags & SS_AUTODISARM != 0 {
            task.alt_stack = AltStack::DISABLED;
        }
        if action.has_flag(SA_RESETHAND) {
            self.process().action_mut(info.signal)?.handler = SIG_DFL;
        }
        self.os.tasks.retarget_shared_signals(&mut self.os.context, self.pid, blocked);
        Some(())
    }

    pub(crate) fn sys_rt_sigreturn(&mut self) -> SyscallResult {
        if self.restore_signal_frame().is_err() {
            self.fail_signal_frame(0);
        }
        Err(SyscallExit::NoReturn)
    }

    fn restore_signal_frame(&mut self) -> Result<(), Errno> {
        // The handler's `ret` has popped the return address.
        let frame: SignalFrame = self.read_value(self.regs.stack_pointer().wrapping_sub(size_of::<u64>() as u64))?;
        let fpstate_size = self.read_optional::<FxsaveArea>(frame.fpstate_addr)?.map_or(0, |area| area.total_size());
        let fpstate = self.read(frame.fpstate_addr, fpstate_size)?;
        if !self.backend.set_fpstate(&fpstate) {
            return Err(Errno::EFAULT);
        }
        self.set_signal_mask(frame.mask);
        frame.restore(self.regs);
        // As on Linux, an invalid stack is ignored.
        let _ = self.set_alt_stack(frame.alt_stack);
        Ok(())
    }
}
