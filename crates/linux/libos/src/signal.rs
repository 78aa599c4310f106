//! Signals: who gets them, what they come to, and the way into a handler and back.
//!
//! Invariant: a signal is delivered only where a task goes back to its program, so at a system call, a fault, or the end of
//! a turn. A standard signal is pending once, a real-time signal as often as it was sent, within a bound.
//!
//! Not here: the calls that programs make about signals (`signal_calls`), the layout of frames (`arch`).

use crate::arch::{Frame, put_u32, put_u64};
use crate::backend::{Access, Fault, FaultKind, TaskId};
use crate::errno::Errno;
use crate::kernel::Libos;
use crate::task::State;
use crate::turn::{Interrupted, Turn};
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
/// Signals are numbered from 1 to here.
pub(crate) const SIGNALS: u32 = 64;

/// Most signals that are pending for one task or process.
const PENDING_MAX: usize = 1024;

/// `SIG_DFL` and `SIG_IGN`.
const DEFAULT: u64 = 0;
pub(crate) const IGNORE: u64 = 1;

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

/// What a program does about a signal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Action {
    pub(crate) handler: u64,
    pub(crate) flags: u64,
    pub(crate) restorer: u64,
    pub(crate) mask: u64,
}

/// A signal with what is known of it: `siginfo_t`, of which the words behind the code differ by cause.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Info {
    pub(crate) signal: u32,
    pub(crate) code: i32,
    /// From byte 16 on.
    pub(crate) words: [u64; 4],
    /// What a frame says of a fault: trap number, error code, address.
    pub(crate) fault: [u64; 3],
}

/// The bit of a signal in a mask.
pub(crate) fn bit(signal: u32) -> u64 {
    1u64.checked_shl(signal.wrapping_sub(1)).unwrap_or(0)
}

/// Signals that cannot be blocked.
pub(crate) const UNBLOCKABLE: u64 = 1 << (SIGKILL - 1) | 1 << (SIGSTOP - 1);

impl Info {
    /// The kernel's own (`SI_KERNEL`).
    pub(crate) fn kernel(signal: u32) -> Self {
        Self { signal, code: 0x80, words: [0; 4], fault: [0; 3] }
    }

    /// Sent by a process, with `kill` (0), `tgkill` (-6) or another code, and a value.
    pub(crate) fn user(signal: u32, code: i32, pid: u32, value: u64) -> Self {
        Self { signal, code, words: [u64::from(pid), value, 0, 0], fault: [0; 3] }
    }

    pub(crate) fn fault(fault: Fault, is_mapped: bool) -> Self {
        let (signal, code) = match fault.kind {
            FaultKind::Page(Access::Load | Access::Store | Access::Fetch) => {
                (SIGSEGV, if is_mapped { 2 } else { 1 })
            }
            FaultKind::Beyond => (SIGBUS, 2),
            FaultKind::Misaligned => (SIGBUS, 1),
            FaultKind::Illegal => (SIGILL, 1),
            FaultKind::Breakpoint => (SIGTRAP, 1),
            FaultKind::Arithmetic => (SIGFPE, 1),
        };
        let words = [fault.addr, 0, 0, 0];
        Self { signal, code, words, fault: [fault.code[0], fault.code[1], fault.addr] }
    }

    /// `siginfo_t`.
    pub(crate) fn bytes(&self) -> [u8; 128] {
        let mut to = [0; 128];
        put_u32(&mut to, 0, self.signal);
        put_u32(&mut to, 8, self.code as u32);
        for (i, word) in self.words.iter().enumerate() {
            put_u64(&mut to, 16 + 8 * i, *word);
        }
        to
    }
}

/// Signals that have been sent and not delivered.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pending {
    pub(crate) set: u64,
    /// Oldest first.
    infos: Vec<Info>,
}

impl Pending {
    /// False: too many.
    fn push(&mut self, info: Info) -> bool {
        let is_there = self.set & bit(info.signal) != 0;
        if is_there && info.signal < 32 {
            return true;
        }
        if self.infos.len() >= PENDING_MAX {
            return false;
        }
        self.set |= bit(info.signal);
        self.infos.push(info);
        true
    }

    /// Takes the next one of `wanted`: lowest number first, a fault's before all.
    pub(crate) fn take(&mut self, wanted: u64) -> Option<Info> {
        let there = self.set & wanted;
        if there == 0 {
            return None;
        }
        let faults = there & (bit(SIGSEGV) | bit(SIGBUS) | bit(SIGILL) | bit(SIGTRAP) | bit(SIGFPE));
        let signal = if faults != 0 { faults } else { there }.trailing_zeros() + 1;
        let at = self.infos.iter().position(|info| info.signal == signal)?;
        let info = self.infos.remove(at);
        if !self.infos.iter().any(|info| info.signal == signal) {
            self.set &= !bit(signal);
        }
        Some(info)
    }

    /// Forgets some.
    pub(crate) fn forget(&mut self, signals: u64) {
        self.set &= !signals;
        self.infos.retain(|info| bit(info.signal) & signals == 0);
    }
}

/// What a signal does where the program says nothing.
#[derive(PartialEq, Eq)]
enum Default_ {
    Ignore,
    Stop,
    End,
}

fn default_of(signal: u32) -> Default_ {
    match signal {
        SIGCHLD | SIGCONT | SIGURG | SIGWINCH => Default_::Ignore,
        SIGSTOP | SIGTSTP | SIGTTIN | SIGTTOU => Default_::Stop,
        _ => Default_::End,
    }
}

fn is_ignored(action: &Action, signal: u32) -> bool {
    action.handler == IGNORE || action.handler == DEFAULT && default_of(signal) == Default_::Ignore
}

/// Sends a signal to one task. False: too many are pending.
pub(crate) fn send_task(os: &mut Libos, id: TaskId, info: Info) -> bool {
    let Some(task) = os.tasks.get(&id) else { return true };
    let (pid, mask, waits_for) = (task.process, task.mask, waits_for(os, id));
    before(os, pid, info.signal);
    let Some(process) = os.processes.get(&pid) else { return true };
    let bit = bit(info.signal);
    let is_blocked = mask & bit != 0;
    if !is_blocked && waits_for & bit == 0 && is_ignored(&process.action(info.signal), info.signal) {
        return true;
    }
    let Some(task) = os.tasks.get_mut(&id) else { return true };
    let is_taken = task.pending.push(info);
    if !is_blocked || waits_for & bit != 0 {
        os.rouse(id);
    }
    if is_blocked {
        os.notify(crate::waits::Key::Signal(id), crate::file::Ready::IN);
    }
    is_taken
}

/// What a task waits for in `rt_sigtimedwait`, and its like.
fn waits_for(os: &Libos, id: TaskId) -> u64 {
    os.tasks.get(&id).filter(|task| task.state == State::Waiting).map_or(0, |task| {
        let is_signal = |ticket: &crate::waits::Ticket| ticket.0 == crate::waits::Key::Signal(id);
        if task.tickets.iter().any(is_signal) { u64::MAX } else { 0 }
    })
}

/// Sends a signal to a process: who does not block it takes it. False: too many are pending.
pub(crate) fn send_process(os: &mut Libos, pid: u32, info: Info) -> bool {
    before(os, pid, info.signal);
    let Some(process) = os.processes.get(&pid) else { return true };
    let bit = bit(info.signal);
    let tasks: Vec<TaskId> = process.tasks.iter().copied().collect();
    let takes = |id: &TaskId| os.tasks.get(id).is_some_and(|task| task.mask & bit == 0);
    let taker = tasks.iter().copied().find(takes);
    let waiter = tasks.iter().copied().find(|&id| waits_for(os, id) & bit != 0);
    let action = process.action(info.signal);
    if taker.is_some() && waiter.is_none() && is_ignored(&action, info.signal) {
        return true;
    }
    let Some(process) = os.processes.get_mut(&pid) else { return true };
    let is_taken = process.pending.push(info);
    for id in waiter.into_iter().chain(taker) {
        os.rouse(id);
    }
    os.signal_came(pid);
    is_taken
}

/// Sends the kernel's signal to a group of processes.
pub(crate) fn send_group(os: &mut Libos, group: u32, signal: u32) {
    let members: Vec<u32> = os.processes.values().filter(|it| it.group == group).map(|it| it.id).collect();
    for pid in members {
        send_process(os, pid, Info::kernel(signal));
    }
}

/// A task takes some signals no more: if they wait for its process, the others look.
pub(crate) fn pass_on(os: &mut Libos, pid: u32, signals: u64) {
    if let Some(process) = os.processes.get(&pid).filter(|process| process.pending.set & signals != 0) {
        process.tasks.clone().into_iter().for_each(|id| os.rouse(id));
    }
}

/// What happens at once, blocked or not: a process that was stopped goes on, and of stopping and going on the last counts.
fn before(os: &mut Libos, pid: u32, signal: u32) {
    let stops = bit(SIGSTOP) | bit(SIGTSTP) | bit(SIGTTIN) | bit(SIGTTOU);
    let undone = match signal {
        SIGCONT => stops,
        SIGSTOP | SIGTSTP | SIGTTIN | SIGTTOU => bit(SIGCONT),
        _ => 0,
    };
    if undone != 0 {
        let Some(process) = os.processes.get_mut(&pid) else { return };
        process.pending.forget(undone);
        let tasks: Vec<TaskId> = process.tasks.iter().copied().collect();
        for id in tasks {
            if let Some(task) = os.tasks.get_mut(&id) {
                task.pending.forget(undone);
            }
        }
    }
    if signal == SIGCONT || signal == SIGKILL {
        os.continue_process(pid);
    }
}

/// A fault's signal: it cannot be ignored or put off.
pub(crate) fn force(os: &mut Libos, id: TaskId, info: Info) {
    let Some(task) = os.tasks.get_mut(&id) else { return };
    let is_blocked = task.mask & bit(info.signal) != 0;
    task.mask &= !bit(info.signal);
    let pid = task.process;
    if let Some(process) = os.processes.get_mut(&pid)
        && (is_blocked || process.action(info.signal).handler == IGNORE)
    {
        process.actions[info.signal as usize - 1] = Action::default();
    }
    if let Some(task) = os.tasks.get_mut(&id) {
        task.pending.push(info);
    }
}

impl Turn<'_> {
    /// The process's pending signals that this task may take. As in Linux, a handler runs in the first thread unless that
    /// blocks it: programs count on its call being interrupted.
    fn shared_signals(&self) -> u64 {
        let Some(process) = self.os.processes.get(&self.pid).filter(|it| it.pending.set != 0) else {
            return 0;
        };
        let first = process.tasks.first().filter(|&&id| id != self.id).and_then(|id| self.os.tasks.get(id));
        let first = first.filter(|task| task.state == State::Ready);
        process.pending.set
            & !first.map_or(0, |task| !task.mask & process.signals_with(|handler| handler > IGNORE))
    }

    /// Whether a signal waits to be delivered to this task.
    pub(crate) fn has_signal(&mut self) -> bool {
        let task = self.task();
        let (mask, own) = (task.mask, task.pending.set);
        (own | self.shared_signals()) & !mask != 0
    }

    /// A call that waited ends for a signal, or will be made again.
    pub(crate) fn interrupt(&mut self, kind: Interrupted) {
        let task = self.task();
        let (mask, own) = (task.mask, task.pending.set);
        task.progress = Default::default();
        let pinned = core::mem::take(&mut task.pinned);
        if let Some(file) = task.opening.take() {
            self.os.close_file(file);
        }
        self.os.unpin(pinned, self.back);
        let waiting = (own | self.shared_signals()) & !mask;
        let action = self.process().action(waiting.trailing_zeros() + 1);
        let is_handled = action.handler > IGNORE;
        if !is_handled
            || kind == Interrupted::Always
            || kind == Interrupted::Again && action.flags & SA_RESTART != 0
        {
            self.regs.pc = self.regs.again;
        } else {
            self.regs.set_result(u64::from(Errno::EINTR.0).wrapping_neg());
        }
        self.leave_queues();
    }

    /// A call that does not wait after all is in no queue.
    pub(crate) fn leave_queues(&mut self) {
        let task = self.task();
        let (tickets, alarm) = (core::mem::take(&mut task.tickets), task.alarm.take());
        tickets.into_iter().for_each(|ticket| self.os.waits.leave(ticket));
        if let Some(alarm) = alarm {
            self.os.alarms.cancel(alarm);
        }
    }

    /// Delivers what is pending and not blocked. The task may be gone afterwards, or stopped.
    pub(crate) fn deliver_signals(&mut self) {
        while self.os.current == Some(self.id) {
            let mask = self.task().mask;
            let taken = self.task().pending.take(!mask);
            let shared = self.shared_signals();
            let Some(info) = taken.or_else(|| self.process().pending.take(shared & !mask)) else {
                if let Some(mask) = self.task().old_mask.take() {
                    self.task().mask = mask;
                    continue;
                }
                return;
            };
            let action = self.process().action(info.signal);
            if is_ignored(&action, info.signal) {
                continue;
            }
            if action.handler != DEFAULT {
                self.handle(&info, &action);
            } else if default_of(info.signal) == Default_::Stop {
                let regs = *self.regs;
                self.os.stop_process(self.pid, info.signal, &regs);
            } else {
                self.end_process(info.signal as i32 & 0x7f);
            }
        }
    }

    /// Puts the task into a handler.
    fn handle(&mut self, info: &Info, action: &Action) {
        let task = self.task();
        let [base, flags, size] = task.stack;
        let old_mask = task.old_mask.take().unwrap_or(task.mask);
        let stack = self.regs.stack();
        let is_on = base != 0 && stack.wrapping_sub(base) <= size;
        let uses = action.flags & SA_ONSTACK != 0 && flags & SS_DISABLE == 0 && size != 0;
        let (stack, is_on_now) =
            if uses && !is_on { (base.wrapping_add(size), true) } else { (stack, is_on) };
        let shown = if is_on_now && is_on { flags | SS_ONSTACK } else { flags };
        let frame = Frame {
            handler: action.handler,
            restorer: (action.flags & SA_RESTORER != 0).then_some(action.restorer),
            signal: info.signal,
            info: info.bytes(),
            mask: old_mask,
            stack: [base, shown, size],
            fault: info.fault,
        };
        let vectors = self.back.vectors();
        let mut regs = *self.regs;
        if crate::arch::push_frame(self, &mut regs, stack, &vectors, &frame).is_none() {
            // No room for the frame: Linux ends the process with a fault that cannot be handled.
            self.end_process(SIGSEGV as i32);
            return;
        }
        *self.regs = regs;
        let own = if action.flags & SA_NODEFER != 0 { 0 } else { bit(info.signal) };
        let task = self.task();
        task.mask = (task.mask | action.mask | own) & !UNBLOCKABLE;
        if flags & SS_AUTODISARM != 0 {
            task.stack = [0, SS_DISABLE, 0];
        }
        if action.flags & SA_RESETHAND != 0 {
            self.process().actions[info.signal as usize - 1].handler = DEFAULT;
        }
    }

    /// Whether its parent wants to hear of a child that stops.
    pub(crate) fn hears_stops(action: &Action) -> bool {
        action.flags & SA_NOCLDSTOP == 0
    }
}
