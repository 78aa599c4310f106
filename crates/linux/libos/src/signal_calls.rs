//! Signal syscalls.

use crate::arch::{get_u32, get_u64};
use crate::backend::TaskId;
use crate::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::errno::Errno;
use crate::signal::{
    self, MAX_SIGNAL, SIG_IGN, SIGCHLD, SS_AUTODISARM, SS_DISABLE, SigAction, SigInfo, UNBLOCKABLE, bit,
};
use crate::wait_queue::WaitKey;
use alloc::vec::Vec;

/// Minimum size of an alternate signal stack.
const MINSIGSTKSZ: u64 = 2048;
const SIG_BLOCK: u64 = 0;
const SIG_UNBLOCK: u64 = 1;
const SIG_SETMASK: u64 = 2;
const SI_TKILL: i32 = -6;

impl SyscallContext<'_> {
    pub(crate) fn sigaction(&mut self, signal: u64, new: u64, old: u64, size: u64) -> SyscallResult {
        let signal = signal as u32;
        if size != 8 || !(1..=MAX_SIGNAL).contains(&signal) || new != 0 && bit(signal) & UNBLOCKABLE != 0 {
            return Err(Errno::EINVAL.into());
        }
        let old_action = self.process().action(signal);
        let requested = match new {
            0 => None,
            _ => {
                let bytes = self.read(new, 32)?;
                let (handler, flags) = (get_u64(&bytes, 0), get_u64(&bytes, 8));
                let (restorer, mask) = (get_u64(&bytes, 16), get_u64(&bytes, 24));
                Some(SigAction { handler, flags, restorer, mask: mask & !UNBLOCKABLE })
            }
        };
        if old != 0 {
            let words = [old_action.handler, old_action.flags, old_action.restorer, old_action.mask];
            let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
            self.write(old, &bytes)?;
        }
        if let Some(action) = requested {
            let process = self.process();
            process.actions[signal as usize - 1] = action;
            if action.handler == SIG_IGN || action.handler == 0 && signal == SIGCHLD {
                process.pending.discard(bit(signal));
                let tasks: Vec<TaskId> = process.tasks.iter().copied().collect();
                for id in tasks {
                    if let Some(task) = self.os.tasks.get_mut(&id) {
                        task.pending_signals.discard(bit(signal));
                    }
                }
            }
        }
        Ok(0)
    }

    pub(crate) fn sigprocmask(&mut self, how: u64, new: u64, old: u64, size: u64) -> SyscallResult {
        if size != 8 {
            return Err(Errno::EINVAL.into());
        }
        let old_mask = self.task().signal_mask;
        if new != 0 {
            let set = self.read_u64(new)?;
            let mask = match how {
                SIG_BLOCK => old_mask | set,
                SIG_UNBLOCK => old_mask & !set,
                SIG_SETMASK => set,
                _ => return Err(Errno::EINVAL.into()),
            };
            self.task().signal_mask = mask & !UNBLOCKABLE;
            signal::retarget_shared_signals(self.os, self.pid, mask & !old_mask);
        }
        self.write_optional(old, &old_mask.to_le_bytes())?;
        Ok(0)
    }

    pub(crate) fn sigpending(&mut self, to: u64, size: u64) -> SyscallResult {
        if size > 8 {
            return Err(Errno::EINVAL.into());
        }
        let task_pending = self.task().pending_signals.set;
        let pending = (task_pending | self.process().pending.set) & self.task().signal_mask;
        self.write(to, &pending.to_le_bytes()[..size as usize])?;
        Ok(0)
    }

    pub(crate) fn sigsuspend(&mut self, mask: u64, size: u64) -> SyscallResult {
        let mask = self.read_sigset(mask, size)?;
        self.set_temporary_mask(mask);
        Err(SyscallExit::Block(Restart::Eintr))
    }

    /// Replaces the signal mask until the syscall returns and any unblocked signals are delivered.
    pub(crate) fn set_temporary_mask(&mut self, mask: u64) {
        let task = self.task();
        if task.saved_signal_mask.is_none() {
            task.saved_signal_mask = Some(task.signal_mask);
        }
        task.signal_mask = mask & !UNBLOCKABLE;
    }

    pub(crate) fn sigaltstack(&mut self, new: u64, old: u64) -> SyscallResult {
        let stack = self.regs.stack_pointer();
        let [base, flags, size] = self.task().alt_stack;
        let on_alt_stack = size != 0 && stack.wrapping_sub(base) < size;
        let requested = match new {
            0 => None,
            _ => {
                let bytes = self.read(new, 24)?;
                Some([get_u64(&bytes, 0), u64::from(get_u32(&bytes, 8)), get_u64(&bytes, 16)])
            }
        };
        if old != 0 {
            let reported_flags = if on_alt_stack { flags | 1 } else { flags };
            let bytes: Vec<u8> = [base, reported_flags, size].iter().flat_map(|word| word.to_le_bytes()).collect();
            self.write(old, &bytes)?;
        }
        let Some([new_base, new_flags, new_size]) = requested else { return Ok(0) };
        if on_alt_stack {
            return Err(Errno::EPERM.into());
        }
        let mode = new_flags & !SS_AUTODISARM;
        if mode == SS_DISABLE {
            self.task().alt_stack = [0, SS_DISABLE, 0];
            return Ok(0);
        }
        if mode > 1 {
            return Err(Errno::EINVAL.into());
        }
        if new_size < MINSIGSTKSZ {
            return Err(Errno::ENOMEM.into());
        }
        self.task().alt_stack = [new_base, new_flags & SS_AUTODISARM, new_size];
        Ok(0)
    }

    pub(crate) fn sigreturn(&mut self) -> SyscallResult {
        let regs = *self.regs;
        let Some(restored) = crate::arch::pop_frame(self, &regs) else {
            self.exit_process(signal::SIGSEGV as i32);
            return Err(SyscallExit::NoReturn);
        };
        if !restored.fpstate.is_empty() && !self.backend.set_fpstate(&restored.fpstate) {
            self.exit_process(signal::SIGSEGV as i32);
            return Err(SyscallExit::NoReturn);
        }
        *self.regs = restored.regs;
        let task = self.task();
        task.signal_mask = restored.mask & !UNBLOCKABLE;
        let [base, flags, size] = restored.alt_stack;
        let flags = flags & 0xffff_ffff & !1;
        if flags & SS_DISABLE == 0 && size >= MINSIGSTKSZ {
            task.alt_stack = [base, flags & SS_AUTODISARM, size];
        }
        Err(SyscallExit::NoReturn)
    }

    pub(crate) fn kill(&mut self, target: u64, signal: u64) -> SyscallResult {
        let (target, signal) = (target as i32, signal as u32);
        if signal > MAX_SIGNAL {
            return Err(Errno::EINVAL.into());
        }
        let own_pid = self.pid;
        let group = self.process().group;
        let matches_target = |pid: u32, pgid: u32| match target {
            0 => pgid == group,
            -1 => pid != 1 && pid != own_pid,
            ..0 => pgid == target.unsigned_abs(),
            _ => pid == target as u32,
        };
        let targets: Vec<u32> =
            self.os.processes.iter().filter(|(pid, p)| matches_target(**pid, p.group)).map(|p| *p.0).collect();
        if targets.is_empty() {
            return Err(Errno::ESRCH.into());
        }
        let allowed: Vec<u32> =
            targets.into_iter().filter(|&pid| self.check_signal_permission(pid, signal).is_ok()).collect();
        if allowed.is_empty() && target != -1 {
            return Err(Errno::EPERM.into());
        }
        let info = self.sender_info(signal, 0);
        for pid in allowed.into_iter().filter(|_| signal != 0) {
            signal::send_to_process(self.os, pid, info);
        }
        Ok(0)
    }

    /// Returns signal info that names the caller as the sender.
    fn sender_info(&mut self, signal: u32, code: i32) -> SigInfo {
        let mut info = SigInfo::user(signal, code, self.pid, 0);
        info.words[0] |= u64::from(self.process().uid[0]) << 32;
        info
    }

    fn check_signal_permission(&mut self, pid: u32, signal: u32) -> Result<(), Errno> {
        let ([real, effective, _], session) = (self.process().uid, self.process().session);
        let target = self.os.processes.get(&pid).ok_or(Errno::ESRCH)?;
        let is_same_user = [target.uid[0], target.uid[2]].iter().any(|&uid| uid == real || uid == effective);
        let allowed = effective == 0 || is_same_user || signal == signal::SIGCONT && target.session == session;
        if allowed { Ok(()) } else { Err(Errno::EPERM) }
    }

    /// Implements `tgkill`, or `tkill` if `pid` is `None`.
    pub(crate) fn tgkill(&mut self, pid: Option<u64>, id: u64, signal: u64) -> SyscallResult {
        let signal = signal as u32;
        if signal > MAX_SIGNAL || id as i32 <= 0 || pid.is_some_and(|pid| pid as i32 <= 0) {
            return Err(Errno::EINVAL.into());
        }
        let id = TaskId(id as u32);
        let task = self.os.tasks.get(&id).filter(|task| pid.is_none_or(|pid| u64::from(task.process) == pid));
        self.check_signal_permission(task.ok_or(Errno::ESRCH)?.process, signal)?;
        let info = self.sender_info(signal, SI_TKILL);
        if signal != 0 && !signal::send_to_task(self.os, id, info) {
            return Err(Errno::EAGAIN.into());
        }
        Ok(0)
    }

    /// Implements `rt_sigqueueinfo` and `rt_tgsigqueueinfo`.
    pub(crate) fn sigqueueinfo(&mut self, pid: u64, id: Option<u64>, signal: u64, info: u64) -> SyscallResult {
        let signal = signal as u32;
        let bytes = self.read(info, 48)?;
        let code = get_u32(&bytes, 8) as i32;
        if signal > MAX_SIGNAL {
            return Err(Errno::EINVAL.into());
        }
        if (code >= 0 || code == SI_TKILL) && pid as u32 != self.pid {
            return Err(Errno::EPERM.into());
        }
        self.check_signal_permission(pid as u32, signal)?;
        if id.is_some_and(|id| self.os.tasks.get(&TaskId(id as u32)).is_none_or(|task| task.process != pid as u32)) {
            return Err(Errno::ESRCH.into());
        }
        let words = [16, 24, 32, 40].map(|at| get_u64(&bytes, at));
        let info = SigInfo { signal, code, words, fault: [0; 3] };
        let accepted = signal == 0
            || match id {
                Some(id) => signal::send_to_task(self.os, TaskId(id as u32), info),
                None => signal::send_to_process(self.os, pid as u32, info),
            };
        if accepted { Ok(0) } else { Err(Errno::EAGAIN.into()) }
    }

    pub(crate) fn sigtimedwait(&mut self, set: u64, info: u64, timeout: u64, size: u64) -> SyscallResult {
        let set = self.read_sigset(set, size)? & !UNBLOCKABLE;
        let deadline = self.read_timeout(timeout)?;
        let task_signal = self.task().pending_signals.take(set);
        if let Some(received) = task_signal.or_else(|| self.process().pending.take(set)) {
            self.write_optional(info, &received.encode())?;
            return Ok(u64::from(received.signal));
        }
        if self.task().progress.timed_out || deadline.is_some_and(|deadline| deadline <= self.os.now) {
            return Err(Errno::EAGAIN.into());
        }
        if let Some(deadline) = deadline {
            self.set_wait_deadline(deadline);
        }
        self.enqueue_waiter(WaitKey::Signal(self.tid));
        Err(SyscallExit::Block(Restart::Eintr))
    }
}
