//! Signal generation and delivery.
//!
//! Signals are delivered only when a task returns to guest code: after a syscall, a fault or the end of a
//! quantum. A standard signal is pending at most once. Real-time signals queue up to a limit.
//!
//! The signal syscalls are in `signal_calls`, and the frame layout is in `arch`.

use crate::arch::{SignalFrame, put_u32, put_u64};
use crate::backend::{Access, Fault, FaultKind, TaskId};
use crate::context::{Restart, SyscallContext};
use crate::errno::Errno;
use crate::kernel::Libos;
use crate::task::TaskState;
use alloc::vec::Vec;

pub(crate) const SIGHUP: u32 = 1;
pub(crate) const SIGINT: u32 = 2;
pub(crate) const SIGQUIT: u32 = 3;
pub(crate) const SIGILL: u32 = 4;
pub(crate) const SIGTRAP: u32 = 5;
pub(crate) const SIGBUS: u32 = 7;
pub(crate) const SIGFPE: u32 = 8;
pub(crate) const SIGKILL: u32 = 9;
pub(crate) const SIGSEGV: u32 = 11;
pub(crate) const SIGPIPE: u32 = 13;
pub(crate) const SIGALRM: u32 = 14;
pub(crate) const SIGTERM: u32 = 15;
pub(crate) const SIGCHLD: u32 = 17;
pub(crate) const SIGCONT: u32 = 18;
pub(crate) const SIGSTOP: u32 = 19;
pub(crate) const SIGTSTP: u32 = 20;
pub(crate) const SIGTTIN: u32 = 21;
pub(crate) const SIGTTOU: u32 = 22;
pub(crate) const SIGURG: u32 = 23;
pub(crate) const SIGXFSZ: u32 = 25;
pub(crate) const SIGWINCH: u32 = 28;
/// Highest signal number. Numbering starts at 1.
pub(crate) const MAX_SIGNAL: u32 = 64;

/// Limit on pending signals per task or process.
const MAX_PENDING: usize = 1024;

const SIG_DFL: u64 = 0;
pub(crate) const SIG_IGN: u64 = 1;

const SA_NOCLDSTOP: u64 = 1;
pub(crate) const SA_NOCLDWAIT: u64 = 2;
pub(crate) const SA_RESTORER: u64 = 0x0400_0000;
const SA_ONSTACK: u64 = 0x0800_0000;
const SA_RESTART: u64 = 0x1000_0000;
const SA_NODEFER: u64 = 0x4000_0000;
const SA_RESETHAND: u64 = 0x8000_0000;

const SS_ONSTACK: u64 = 1;
pub(crate) const SS_DISABLE: u64 = 2;
pub(crate) const SS_AUTODISARM: u64 = 1 << 31;

/// A signal disposition (`struct sigaction`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct SigAction {
    pub(crate) handler: u64,
    pub(crate) flags: u64,
    pub(crate) restorer: u64,
    pub(crate) mask: u64,
}

/// The contents of a `siginfo_t`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SigInfo {
    pub(crate) signal: u32,
    pub(crate) code: i32,
    /// The cause-specific fields, from byte 16.
    pub(crate) words: [u64; 4],
    /// Trap number, error code and fault address for the signal frame.
    pub(crate) fault: [u64; 3],
}

/// Returns a signal's bit in a mask.
pub(crate) fn bit(signal: u32) -> u64 {
    1u64.checked_shl(signal.wrapping_sub(1)).unwrap_or(0)
}

pub(crate) const UNBLOCKABLE: u64 = 1 << (SIGKILL - 1) | 1 << (SIGSTOP - 1);

impl SigInfo {
    /// Creates a signal sent by the kernel (`SI_KERNEL`).
    pub(crate) fn kernel(signal: u32) -> Self {
        Self { signal, code: 0x80, words: [0; 4], fault: [0; 3] }
    }

    /// Creates a signal sent by a process. `code` is 0 for `kill` and -6 for `tgkill`.
    pub(crate) fn user(signal: u32, code: i32, pid: u32, value: u64) -> Self {
        Self { signal, code, words: [u64::from(pid), value, 0, 0], fault: [0; 3] }
    }

    pub(crate) fn fault(fault: Fault, is_mapped: bool) -> Self {
        let (signal, code) = match fault.kind {
            FaultKind::Page(Access::Load | Access::Store | Access::Fetch) => (SIGSEGV, if is_mapped { 2 } else { 1 }),
            FaultKind::BeyondEof => (SIGBUS, 2),
            FaultKind::Misaligned => (SIGBUS, 1),
            FaultKind::Illegal => (SIGILL, 1),
            FaultKind::Breakpoint => (SIGTRAP, 1),
            FaultKind::Arithmetic => (SIGFPE, 1),
        };
        let words = [fault.addr, 0, 0, 0];
        Self { signal, code, words, fault: [fault.code[0], fault.code[1], fault.addr] }
    }

    /// Encodes a `siginfo_t`.
    pub(crate) fn encode(&self) -> [u8; 128] {
        let mut to = [0; 128];
        put_u32(&mut to, 0, self.signal);
        put_u32(&mut to, 8, self.code as u32);
        for (i, word) in self.words.iter().enumerate() {
            put_u64(&mut to, 16 + 8 * i, *word);
        }
        to
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct PendingSignals {
    pub(crate) set: u64,
    /// Oldest first.
    infos: Vec<SigInfo>,
}

impl PendingSignals {
    /// Queues a signal. Returns `false` if the queue is full.
    fn push(&mut self, info: SigInfo) -> bool {
        let is_pending = self.set & bit(info.signal) != 0;
        if is_pending && info.signal < 32 {
            return true;
        }
        if self.infos.len() >= MAX_PENDING {
            return false;
        }
        self.set |= bit(info.signal);
        self.infos.push(info);
        true
    }

    /// Dequeues a signal in the given mask: fault signals first, then the lowest number.
    pub(crate) fn take(&mut self, requested: u64) -> Option<SigInfo> {
        let candidates = self.set & requested;
        if candidates == 0 {
            return None;
        }
        let faults = candidates & (bit(SIGSEGV) | bit(SIGBUS) | bit(SIGILL) | bit(SIGTRAP) | bit(SIGFPE));
        let signal = if faults != 0 { faults } else { candidates }.trailing_zeros() + 1;
        let at = self.infos.iter().position(|info| info.signal == signal)?;
        let info = self.infos.remove(at);
        if !self.infos.iter().any(|info| info.signal == signal) {
            self.set &= !bit(signal);
        }
        Some(info)
    }

    pub(crate) fn discard(&mut self, signals: u64) {
        self.set &= !signals;
        self.infos.retain(|info| bit(info.signal) & signals == 0);
    }
}

#[derive(PartialEq, Eq)]
enum DefaultAction {
    Ignore,
    Stop,
    Terminate,
}

fn default_action(signal: u32) -> DefaultAction {
    match signal {
        SIGCHLD | SIGCONT | SIGURG | SIGWINCH => DefaultAction::Ignore,
        SIGSTOP | SIGTSTP | SIGTTIN | SIGTTOU => DefaultAction::Stop,
        _ => DefaultAction::Terminate,
    }
}

fn is_ignored(action: &SigAction, signal: u32) -> bool {
    action.handler == SIG_IGN || action.handler == SIG_DFL && default_action(signal) == DefaultAction::Ignore
}

/// Sends a signal to one task. Returns `false` if its queue is full.
pub(crate) fn send_to_task(os: &mut Libos, id: TaskId, info: SigInfo) -> bool {
    let Some(task) = os.tasks.get(&id) else { return true };
    let (pid, mask, awaited_signals) = (task.process, task.signal_mask, awaited_signals(os, id));
    prepare_signal(os, pid, info.signal);
    let Some(process) = os.processes.get(&pid) else { return true };
    let bit = bit(info.signal);
    let is_blocked = mask & bit != 0;
    if !is_blocked && awaited_signals & bit == 0 && is_ignored(&process.action(info.signal), info.signal) {
        return true;
    }
    let Some(task) = os.tasks.get_mut(&id) else { return true };
    let accepted = task.pending_signals.push(info);
    if !is_blocked || awaited_signals & bit != 0 {
        os.wake_task(id);
    }
    if is_blocked {
        os.notify(crate::wait_queue::WaitKey::Signal(id), crate::file::Readiness::IN);
    }
    accepted
}

/// Returns all signals if the task is blocked in `rt_sigtimedwait` or on a signalfd, and none otherwise.
fn awaited_signals(os: &Libos, id: TaskId) -> u64 {
    os.tasks.get(&id).filter(|task| task.state == TaskState::Blocked).map_or(0, |task| {
        let is_signal =
            |wait_entry: &crate::wait_queue::WaitEntry| wait_entry.0 == crate::wait_queue::WaitKey::Signal(id);
        if task.wait_entries.iter().any(is_signal) { u64::MAX } else { 0 }
    })
}

/// Sends a signal to a process and wakes a task that does not block it. Returns `false` if the queue is full.
pub(crate) fn send_to_process(os: &mut Libos, pid: u32, info: SigInfo) -> bool {
    prepare_signal(os, pid, info.signal);
    let Some(process) = os.processes.get(&pid) else { return true };
    let bit = bit(info.signal);
    let tasks: Vec<TaskId> = process.tasks.iter().copied().collect();
    let is_unblocked = |id: &TaskId| os.tasks.get(id).is_some_and(|task| task.signal_mask & bit == 0);
    let target = tasks.iter().copied().find(is_unblocked);
    let waiter = tasks.iter().copied().find(|&id| awaited_signals(os, id) & bit != 0);
    let action = process.action(info.signal);
    if target.is_some() && waiter.is_none() && is_ignored(&action, info.signal) {
        return true;
    }
    let Some(process) = os.processes.get_mut(&pid) else { return true };
    let accepted = process.pending.push(info);
    for id in waiter.into_iter().chain(target) {
        os.wake_task(id);
    }
    os.notify_signal_waiters(pid);
    accepted
}

/// Sends a kernel signal to a process group.
pub(crate) fn send_to_group(os: &mut Libos, group: u32, signal: u32) {
    let members: Vec<u32> = os.processes.values().filter(|it| it.group == group).map(|it| it.id).collect();
    for pid in members {
        send_to_process(os, pid, SigInfo::kernel(signal));
    }
}

/// Wakes all tasks of a process if any of `signals` is pending for the process. Call it when a task blocks those
/// signals or exits, so that another task handles them.
pub(crate) fn retarget_shared_signals(os: &mut Libos, pid: u32, signals: u64) {
    if let Some(process) = os.processes.get(&pid).filter(|process| process.pending.set & signals != 0) {
        process.tasks.clone().into_iter().for_each(|id| os.wake_task(id));
    }
}

/// Applies the effects that occur even for a blocked signal. Stop signals and `SIGCONT` cancel each other,
/// and `SIGCONT` and `SIGKILL` resume a stopped process.
fn prepare_signal(os: &mut Libos, pid: u32, signal: u32) {
    let stops = bit(SIGSTOP) | bit(SIGTSTP) | bit(SIGTTIN) | bit(SIGTTOU);
    let cancelled = match signal {
        SIGCONT => stops,
        SIGSTOP | SIGTSTP | SIGTTIN | SIGTTOU => bit(SIGCONT),
        _ => 0,
    };
    if cancelled != 0 {
        let Some(process) = os.processes.get_mut(&pid) else { return };
        process.pending.discard(cancelled);
        let tasks: Vec<TaskId> = process.tasks.iter().copied().collect();
        for id in tasks {
            if let Some(task) = os.tasks.get_mut(&id) {
                task.pending_signals.discard(cancelled);
            }
        }
    }
    if signal == SIGCONT || signal == SIGKILL {
        os.continue_process(pid);
    }
}

/// Sends a fault signal, which cannot be ignored or blocked.
pub(crate) fn force_signal(os: &mut Libos, id: TaskId, info: SigInfo) {
    let Some(task) = os.tasks.get_mut(&id) else { return };
    let is_blocked = task.signal_mask & bit(info.signal) != 0;
    task.signal_mask &= !bit(info.signal);
    let pid = task.process;
    if let Some(process) = os.processes.get_mut(&pid)
        && (is_blocked || process.action(info.signal).handler == SIG_IGN)
    {
        process.actions[info.signal as usize - 1] = SigAction::default();
    }
    if let Some(task) = os.tasks.get_mut(&id) {
        task.pending_signals.push(info);
    }
}

impl SyscallContext<'_> {
    /// Returns the process-wide pending signals that this task may handle. As on Linux, the main thread runs a handler
    /// unless it blocks the signal. Programs rely on this to interrupt the main thread's syscall.
    fn shared_signals(&self) -> u64 {
        let Some(process) = self.os.processes.get(&self.pid).filter(|it| it.pending.set != 0) else {
            return 0;
        };
        let main_thread = process.tasks.first().filter(|&&id| id != self.tid).and_then(|id| self.os.tasks.get(id));
        let main_thread = main_thread.filter(|task| task.state == TaskState::Ready);
        process.pending.set
            & !main_thread.map_or(0, |task| !task.signal_mask & process.signals_with(|handler| handler > SIG_IGN))
    }

    /// Returns whether an unblocked signal is pending for this task.
    pub(crate) fn has_signal(&mut self) -> bool {
        let task = self.task();
        let (mask, task_pending) = (task.signal_mask, task.pending_signals.set);
        (task_pending | self.shared_signals()) & !mask != 0
    }

    /// Interrupts a blocked syscall, which either restarts or fails with `EINTR`.
    pub(crate) fn interrupt(&mut self, restart: Restart) {
        let task = self.task();
        let (mask, task_pending) = (task.signal_mask, task.pending_signals.set);
        task.progress = Default::default();
        let pinned = core::mem::take(&mut task.pinned_files);
        if let Some(file) = task.opening_fifo.take() {
            self.os.close_file(file);
        }
        self.os.unpin(pinned, self.backend);
        let deliverable = (task_pending | self.shared_signals()) & !mask;
        let action = self.process().action(deliverable.trailing_zeros() + 1);
        let is_handled = action.handler > SIG_IGN;
        if !is_handled
            || restart == Restart::Always
            || restart == Restart::IfRequested && action.flags & SA_RESTART != 0
        {
            self.regs.pc = self.regs.restart_pc;
        } else {
            self.regs.set_result(u64::from(Errno::EINTR.0).wrapping_neg());
        }
        self.leave_wait_queues();
    }

    /// Removes the task from all wait queues and cancels its timeout.
    pub(crate) fn leave_wait_queues(&mut self) {
        let task = self.task();
        let (wait_entries, alarm) = (core::mem::take(&mut task.wait_entries), task.alarm.take());
        wait_entries.into_iter().for_each(|wait_entry| self.os.wait_queues.remove(wait_entry));
        if let Some(alarm) = alarm {
            self.os.alarms.cancel(alarm);
        }
    }

    /// Delivers all unblocked pending signals. This may stop or terminate the task.
    pub(crate) fn deliver_signals(&mut self) {
        while self.os.current == Some(self.tid) {
            let mask = self.task().signal_mask;
            let task_signal = self.task().pending_signals.take(!mask);
            let shared = self.shared_signals();
            let Some(info) = task_signal.or_else(|| self.process().pending.take(shared & !mask)) else {
                if let Some(mask) = self.task().saved_signal_mask.take() {
                    self.task().signal_mask = mask;
                    continue;
                }
                return;
            };
            let action = self.process().action(info.signal);
            if is_ignored(&action, info.signal) {
                continue;
            }
            if action.handler != SIG_DFL {
                self.enter_handler(&info, &action);
            } else if default_action(info.signal) == DefaultAction::Stop {
                let regs = *self.regs;
                self.os.stop_process(self.pid, info.signal, &regs);
            } else {
                self.exit_process(info.signal as i32 & 0x7f);
            }
        }
    }

    /// Pushes a signal frame and redirects the task to the handler.
    fn enter_handler(&mut self, info: &SigInfo, action: &SigAction) {
        let task = self.task();
        let [base, flags, size] = task.alt_stack;
        let old_mask = task.saved_signal_mask.take().unwrap_or(task.signal_mask);
        let stack = self.regs.stack_pointer();
        let on_alt_stack = base != 0 && stack.wrapping_sub(base) <= size;
        let use_alt_stack = action.flags & SA_ONSTACK != 0 && flags & SS_DISABLE == 0 && size != 0;
        let (stack, will_be_on_alt_stack) =
            if use_alt_stack && !on_alt_stack { (base.wrapping_add(size), true) } else { (stack, on_alt_stack) };
        let reported_flags = if will_be_on_alt_stack && on_alt_stack { flags | SS_ONSTACK } else { flags };
        let frame = SignalFrame {
            handler: action.handler,
            restorer: (action.flags & SA_RESTORER != 0).then_some(action.restorer),
            signal: info.signal,
            info: info.encode(),
            mask: old_mask,
            alt_stack: [base, reported_flags, size],
            fault: info.fault,
        };
        let fpstate = self.backend.fpstate();
        let mut regs = *self.regs;
        if crate::arch::push_frame(self, &mut regs, stack, &fpstate, &frame).is_none() {
            // As on Linux, failing to push the frame kills the process with `SIGSEGV`.
            self.exit_process(SIGSEGV as i32);
            return;
        }
        *self.regs = regs;
        let signal_bit = if action.flags & SA_NODEFER != 0 { 0 } else { bit(info.signal) };
        let task = self.task();
        task.signal_mask = (task.signal_mask | action.mask | signal_bit) & !UNBLOCKABLE;
        if flags & SS_AUTODISARM != 0 {
            task.alt_stack = [0, SS_DISABLE, 0];
        }
        if action.flags & SA_RESETHAND != 0 {
            self.process().actions[info.signal as usize - 1].handler = SIG_DFL;
        }
    }

    /// Returns whether a `SIGCHLD` action asks for notification of stopped children.
    pub(crate) fn wants_stop_notification(action: &SigAction) -> bool {
        action.flags & SA_NOCLDSTOP == 0
    }
}
