//! Signal actions, pending signals and signal generation.
//!
//! A standard signal is pending at most once, and is never lost. Real-time signals queue up to `RLIMIT_SIGPENDING`.
//! `syscall::task::signal_delivery` delivers them when a thread returns to guest code.
//!
//! Source: signal(7), sigaction(2), pid_namespaces(7).

use crate::abi::abi_structs;
use crate::abi::signal_frame::RawSigInfo;
use crate::backend::{Fault, FaultKind, TaskId};
use crate::context::Context;
use crate::ids::{container_of, local_id};
use crate::task::Tasks;
use crate::wait_queue::{Readiness, WaitKey};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use linux_raw_sys::general::{
    _NSIG, BUS_ADRALN, BUS_ADRERR, FPE_INTDIV, ILL_ILLOPN, RLIMIT_SIGPENDING, SEGV_ACCERR, SEGV_MAPERR, SI_KERNEL,
    SI_TIMER, SI_USER, SIGALRM, SIGIO, SIGPROF, SIGRTMIN, SIGVTALRM, SIGXCPU, SYS_SECCOMP, TRAP_TRACE,
    kernel_sigaction,
};
pub(crate) use linux_raw_sys::general::{
    SIGBUS, SIGCHLD, SIGCONT, SIGFPE, SIGHUP, SIGILL, SIGINT, SIGKILL, SIGQUIT, SIGSEGV, SIGSTOP, SIGSYS, SIGTERM,
    SIGTRAP, SIGTSTP, SIGTTIN, SIGTTOU, SIGURG, SIGWINCH, SIGXFSZ,
};
use serde::{Deserialize, Serialize};

/// The highest signal number. Numbering starts at 1.
pub(crate) const MAX_SIGNAL: u32 = _NSIG;
/// The most queued signals of one thread or process, regardless of `RLIMIT_SIGPENDING`.
pub(crate) const MAX_QUEUED_SIGNALS: u64 = 1 << 16;
pub(crate) const SIG_DFL: u64 = 0;
pub(crate) const SIG_IGN: u64 = 1;
pub(crate) const UNBLOCKABLE: u64 = bit(SIGKILL) | bit(SIGSTOP);
pub(crate) const STOP_SIGNALS: u64 = bit(SIGSTOP) | bit(SIGTSTP) | bit(SIGTTIN) | bit(SIGTTOU);
const IGNORED_BY_DEFAULT: u64 = bit(SIGCHLD) | bit(SIGCONT) | bit(SIGURG) | bit(SIGWINCH);
const FAULT_SIGNALS: u64 = bit(SIGSEGV) | bit(SIGBUS) | bit(SIGILL) | bit(SIGTRAP) | bit(SIGFPE) | bit(SIGSYS);
/// The signals that a process's own timers, limits and files cause without a sender.
const SELF_CAUSED_SIGNALS: u64 = bit(SIGALRM) | bit(SIGVTALRM) | bit(SIGPROF) | bit(SIGXCPU) | bit(SIGIO);
/// The x86-64 exceptions for which Linux reports no address.
const BREAKPOINT_TRAP: u64 = 3;
const GENERAL_PROTECTION_TRAP: u64 = 13;

/// Returns a signal's bit in a mask, or 0 for an invalid number.
pub(crate) const fn bit(signal: u32) -> u64 {
    if signal >= 1 && signal <= MAX_SIGNAL { 1 << (signal - 1) } else { 0 }
}

abi_structs! {
    /// A signal's disposition.
    #[derive(Serialize, Deserialize)]
    struct SigAction = kernel_sigaction {
        handler: u64,
        flags: u64,
        restorer: u64,
        mask: u64,
    }
}

impl SigAction {
    /// Returns whether the `SA_*` flag is set.
    pub(crate) fn has_flag(&self, flag: u32) -> bool {
        self.flags & u64::from(flag) != 0
    }

    pub(crate) fn has_handler(&self) -> bool {
        self.handler > SIG_IGN
    }

    pub(crate) fn ignores(&self, signal: u32) -> bool {
        self.handler == SIG_IGN || (self.handler == SIG_DFL && bit(signal) & IGNORED_BY_DEFAULT != 0)
    }
}

/// The contents of a `siginfo_t`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct SigInfo {
    pub(crate) signal: u32,
    pub(crate) code: i32,
    /// `si_errno`.
    pub(crate) errno: i32,
    /// The union of fields that depend on the cause.
    pub(crate) words: [u64; 4],
    /// Trap number, error code and fault address for the signal frame.
    pub(crate) fault: [u64; 3],
}

fn pair(low: u32, high: u32) -> u64 {
    u64::from(low) | u64::from(high) << 32
}

impl SigInfo {
    /// A signal without a sender (`SI_KERNEL`).
    pub(crate) fn kernel(signal: u32) -> Self {
        Self { signal, code: SI_KERNEL as i32, errno: 0, words: [0; 4], fault: [0; 3] }
    }

    /// A signal from the process `pid` of the user `uid`. `value` is `si_value`, or a child's `si_status`.
    pub(crate) fn from_process(signal: u32, code: i32, (pid, uid): (u32, u32), value: u64) -> Self {
        Self { signal, code, errno: 0, words: [pair(local_id(pid), uid), value, 0, 0], fault: [0; 3] }
    }

    /// The expiry of a POSIX timer.
    pub(crate) fn from_timer(signal: u32, timer: u32, overrun: u32, value: u64) -> Self {
        Self { signal, code: SI_TIMER, errno: 0, words: [pair(timer, overrun), value, 0, 0], fault: [0; 3] }
    }

    /// A syscall that a seccomp filter has trapped with the value `data`. `pc` is the address after its instruction.
    pub(crate) fn from_seccomp(pc: u64, number: u32, architecture: u32, data: u16) -> Self {
        let words = [pc, pair(number, architecture), 0, 0];
        Self { code: SYS_SECCOMP as i32, errno: data.into(), words, ..Self::kernel(SIGSYS) }
    }

    pub(crate) fn from_fault(fault: Fault, is_mapped: bool) -> Self {
        let [trap, error] = fault.code;
        let (signal, code, addr) = match fault.kind {
            FaultKind::Page(_) if trap == GENERAL_PROTECTION_TRAP => (SIGSEGV, SI_KERNEL, 0),
            FaultKind::Page(_) => (SIGSEGV, if is_mapped { SEGV_ACCERR } else { SEGV_MAPERR }, fault.addr),
            FaultKind::BeyondEof => (SIGBUS, BUS_ADRERR, fault.addr),
            FaultKind::Misaligned => (SIGBUS, BUS_ADRALN, fault.addr),
            FaultKind::Illegal => (SIGILL, ILL_ILLOPN, fault.addr),
            FaultKind::Breakpoint if trap == BREAKPOINT_TRAP => (SIGTRAP, SI_KERNEL, 0),
            FaultKind::Breakpoint => (SIGTRAP, TRAP_TRACE, fault.addr),
            FaultKind::Arithmetic => (SIGFPE, FPE_INTDIV, fault.addr),
        };
        Self { signal, code: code as i32, errno: 0, words: [addr, 0, 0, 0], fault: [trap, error, fault.addr] }
    }

    /// Returns whether the container itself has caused the signal, other than by a fault.
    fn is_from_inside(&self) -> bool {
        let is_event = self.code != SI_KERNEL as i32 && bit(self.signal) & FAULT_SIGNALS == 0;
        self.code <= SI_USER as i32 || is_event || bit(self.signal) & SELF_CAUSED_SIGNALS != 0
    }

    /// Returns the two 32-bit fields at the start of the union: `si_pid` and `si_uid`, or a timer's ID and overrun.
    pub(crate) fn first_fields(&self) -> (u32, u32) {
        (self.words[0] as u32, (self.words[0] >> 32) as u32)
    }

    /// Returns the ID of the POSIX timer that sent this signal.
    pub(crate) fn timer(&self) -> Option<u32> {
        (self.code == SI_TIMER).then_some(self.first_fields().0)
    }

    pub(crate) fn encode(&self) -> RawSigInfo {
        RawSigInfo {
            signal: self.signal,
            errno: self.errno,
            code: self.code,
            fields: self.words,
            ..RawSigInfo::default()
        }
    }
}

/// The pending signals of a thread or a process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct PendingSignals {
    set: u64,
    /// The queue of each signal in `set`, oldest first.
    queues: BTreeMap<u32, VecDeque<SigInfo>>,
    len: u64,
}

impl PendingSignals {
    pub(crate) fn set(&self) -> u64 {
        self.set
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Queues a signal. Returns `false` if it is a real-time signal with data, and `limit` signals are queued.
    ///
    /// A timer may exceed the limit, because each timer queues at most one signal.
    fn push(&mut self, info: SigInfo, limit: u64) -> bool {
        let is_pending = self.set & bit(info.signal) != 0;
        let is_full = self.len >= limit.min(MAX_QUEUED_SIGNALS);
        if info.signal >= SIGRTMIN && is_full && info.code < SI_USER as i32 && info.timer().is_none() {
            return false;
        }
        let may_repeat =
            (info.timer().is_some() && self.len < 2 * MAX_QUEUED_SIGNALS) || (info.signal >= SIGRTMIN && !is_full);
        if !is_pending || may_repeat {
            self.set |= bit(info.signal);
            self.len += 1;
            self.queues.entry(info.signal).or_default().push_back(info);
        }
        true
    }

    /// Returns the next signal in `mask` to be delivered: `SIGKILL`, then faults, then the lowest number.
    pub(crate) fn peek(&self, mask: u64) -> Option<u32> {
        let candidates = [bit(SIGKILL), FAULT_SIGNALS, u64::MAX].map(|class| self.set & mask & class);
        candidates.into_iter().find(|&set| set != 0).map(|set| set.trailing_zeros() + 1)
    }

    /// Returns the oldest pending instance of a signal.
    pub(crate) fn first(&self, signal: u32) -> Option<&SigInfo> {
        self.queues.get(&signal)?.front()
    }

    fn take(&mut self, mask: u64) -> Option<SigInfo> {
        let signal = self.peek(mask)?;
        let queue = self.queues.get_mut(&signal)?;
        let info = queue.pop_front()?;
        self.len -= 1;
        if queue.is_empty() {
            self.discard(bit(signal));
        }
        Some(info)
    }

    fn discard(&mut self, mask: u64) {
        self.retain(mask, |_| false);
    }

    /// Keeps only those of the signals in `mask` for which `keep` returns true.
    pub(crate) fn retain(&mut self, mask: u64, keep: impl Fn(&SigInfo) -> bool) {
        self.queues.retain(|&signal, queue| {
            if bit(signal) & mask != 0 {
                self.len -= queue.len() as u64;
                queue.retain(&keep);
                self.len += queue.len() as u64;
            }
            if queue.is_empty() {
                self.set &= !bit(signal);
            }
            !queue.is_empty()
        });
    }

    /// Returns whether the POSIX timer `timer` has queued `signal`.
    pub(crate) fn has_timer_signal(&self, signal: u32, timer: u32) -> bool {
        self.queues.get(&signal).is_some_and(|queue| queue.iter().any(|info| info.timer() == Some(timer)))
    }
}

impl Tasks {
    /// Dequeues a signal of the thread `id` that is in `thread_mask`, or else one of its process in `process_mask`.
    pub(crate) fn take_signal(&mut self, id: TaskId, thread_mask: u64, process_mask: u64) -> Option<SigInfo> {
        let task = self.by_id.get_mut(&id)?;
        let shared = &mut self.processes.get_mut(&task.process)?.pending;
        let kill = shared.take(process_mask & bit(SIGKILL));
        kill.or_else(|| task.pending_signals.take(thread_mask)).or_else(|| shared.take(process_mask))
    }

    /// Returns the readiness of a signalfd for the running thread, and the key that announces a change.
    pub(crate) fn signalfd_ready(&self, mask: u64) -> (Readiness, Option<WaitKey>) {
        let Some(task) = self.current.and_then(|id| self.by_id.get(&id)) else { return (Readiness::default(), None) };
        let shared = self.processes.get(&task.process).map_or(0, |process| process.pending.set);
        (Readiness::IN.when((task.pending_signals.set | shared) & mask != 0), Some(WaitKey::Signal(task.process)))
    }

    /// Returns the processes that a recipient covers.
    pub(crate) fn processes_of(&self, recipient: Recipient) -> Vec<u32> {
        match recipient {
            Recipient::Thread(tid) => self.by_id.get(&TaskId(tid)).map(|task| task.process).into_iter().collect(),
            Recipient::Process(pid) => self.processes.contains_key(&pid).then_some(pid).into_iter().collect(),
            Recipient::Group(group) => self.processes.members_of(group).map(|member| member.id).collect(),
        }
    }

    /// Returns whether a signal has no effect on a process unless it waits for that signal.
    ///
    /// A container's first process gets only those signals from inside for which it has a handler. With `reaps_orphans`,
    /// it stands for the child of an init process.
    pub(crate) fn is_ignored(&self, context: &Context, pid: u32, info: &SigInfo) -> bool {
        let Some(action) = self.processes.get(&pid).map(|process| process.action(info.signal)) else { return true };
        let is_init = local_id(pid) == 1 && !context.config.containers[container_of(pid)].reaps_orphans;
        action.ignores(info.signal) || (is_init && !action.has_handler() && info.is_from_inside())
    }

    /// Sends a signal to one thread. Returns `false` if its queue is full.
    pub(crate) fn send_to_task(&mut self, context: &mut Context, id: TaskId, info: SigInfo) -> bool {
        let Some(pid) = self.by_id.get(&id).map(|task| task.process) else { return true };
        if bit(info.signal) & UNBLOCKABLE != 0 {
            return self.send_to_process(context, pid, info);
        }
        self.prepare_signal(context, pid, info.signal);
        let is_ignored = self.is_ignored(context, pid, &info);
        let (Some(task), Some(process)) = (self.by_id.get_mut(&id), self.processes.get(&pid)) else { return true };
        let is_blocked = task.signal_mask & bit(info.signal) != 0;
        if !is_blocked && is_ignored {
            return true;
        }
        let is_queued = task.pending_signals.push(info, process.limits.soft(RLIMIT_SIGPENDING));
        if !is_blocked {
            self.wake_task(context, id);
        }
        context.notify(WaitKey::Signal(pid), Readiness::IN);
        is_queued
    }

    /// Sends a signal to a process, and wakes a thread that does not block it. Returns `false` if the queue is full.
    pub(crate) fn send_to_process(&mut self, context: &mut Context, pid: u32, info: SigInfo) -> bool {
        let is_ignored = self.is_ignored(context, pid, &info);
        if is_ignored && bit(info.signal) & UNBLOCKABLE != 0 {
            return true;
        }
        self.prepare_signal(context, pid, info.signal);
        let Some(process) = self.processes.get_mut(&pid).filter(|process| !process.tasks.is_empty()) else {
            return true;
        };
        let accepts = |id: &&TaskId| self.by_id.get(id).is_some_and(|task| task.signal_mask & bit(info.signal) == 0);
        let target = process.tasks.iter().find(accepts).copied();
        if target.as_ref() == process.tasks.first() && is_ignored {
            return true;
        }
        let is_queued = process.pending.push(info, process.limits.soft(RLIMIT_SIGPENDING));
        if let Some(id) = target {
            self.wake_task(context, id);
        }
        context.notify(WaitKey::Signal(pid), Readiness::IN);
        is_queued
    }

    /// Sends a signal without a sender to a process group.
    pub(crate) fn send_to_group(&mut self, context: &mut Context, group: u32, signal: u32) {
        let members = self.processes.members_of(group);
        for pid in members.map(|process| process.id).collect::<Vec<_>>() {
            self.send_to_process(context, pid, SigInfo::kernel(signal));
        }
    }

    /// Wakes a thread for each of `signals` that is pending for the process. Call it when a thread blocks those signals or
    /// exits, so that another thread handles them.
    pub(crate) fn retarget_shared_signals(&mut self, context: &mut Context, pid: u32, signals: u64) {
        let Some(process) = self.processes.get(&pid) else { return };
        let mut remaining = process.pending.set & signals;
        let mut targets = Vec::new();
        for id in &process.tasks {
            if remaining == 0 {
                break;
            }
            if let Some(task) = self.by_id.get(id).filter(|task| remaining & !task.signal_mask != 0) {
                remaining &= task.signal_mask;
                targets.push(*id);
            }
        }
        for id in targets {
            self.wake_task(context, id);
        }
    }

    /// Discards the signals in `mask` that are pending for a process or any of its threads.
    pub(crate) fn discard_signals(&mut self, pid: u32, mask: u64) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        process.pending.discard(mask);
        for id in &process.tasks {
            if let Some(task) = self.by_id.get_mut(id) {
                task.pending_signals.discard(mask);
            }
        }
    }

    /// Applies the effects that occur even for a blocked signal. Stop signals and `SIGCONT` cancel each other, and
    /// `SIGCONT` and `SIGKILL` resume a stopped process.
    fn prepare_signal(&mut self, context: &mut Context, pid: u32, signal: u32) {
        match signal {
            SIGCONT => {
                self.discard_signals(pid, STOP_SIGNALS);
                self.continue_process(context, pid, true);
            }
            SIGKILL => self.continue_process(context, pid, false),
            _ if bit(signal) & STOP_SIGNALS != 0 => self.discard_signals(pid, bit(SIGCONT)),
            _ => {}
        }
    }

    /// Sends a fault signal, which cannot be ignored or blocked.
    pub(crate) fn force_signal(&mut self, id: TaskId, info: SigInfo) {
        let Some(task) = self.by_id.get_mut(&id) else { return };
        let Some(action) = self.processes.get_mut(&task.process).and_then(|process| process.action_mut(info.signal))
        else {
            return;
        };
        if task.signal_mask & bit(info.signal) != 0 || action.handler == SIG_IGN {
            action.handler = SIG_DFL;
        }
        task.signal_mask &= !bit(info.signal);
        task.pending_signals.push(info, u64::MAX);
    }
}

/// The thread, process or process group that receives a file's signals.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Recipient {
    Thread(u32),
    Process(u32),
    Group(u32),
}

#[cfg(test)]
mod tests {
    use super::*;
    use linux_raw_sys::general::SI_QUEUE;

    #[test]
    fn full_queue_refuses_sigqueue_but_accepts_sigkill() {
        let mut pending = PendingSignals::default();
        let queued = SigInfo::from_process(SIGRTMIN, SI_QUEUE, (1, 0), 0);
        assert_eq!([(); 3].map(|()| pending.push(queued, 2)), [true, true, false]);
        assert!(pending.push(SigInfo::kernel(SIGKILL), 2));
        let delivered: Vec<_> = core::iter::from_fn(|| pending.take(u64::MAX)).map(|info| info.signal).collect();
        assert_eq!(delivered, [SIGKILL, SIGRTMIN, SIGRTMIN]);
        assert_eq!((pending.set(), pending.len()), (0, 0));
    }

    #[test]
    fn standard_signal_is_pending_once() {
        let mut pending = PendingSignals::default();
        assert!(pending.push(SigInfo::kernel(SIGTERM), 8) && pending.push(SigInfo::kernel(SIGTERM), 8));
        assert_eq!(pending.len(), 1);
    }
}
