//! The calls that programs make about signals.

use crate::arch::{get_u32, get_u64};
use crate::backend::TaskId;
use crate::errno::Errno;
use crate::signal::{
    self, Action, IGNORE, Info, SIGCHLD, SIGNALS, SS_AUTODISARM, SS_DISABLE, UNBLOCKABLE, bit,
};
use crate::turn::{Answer, Halt, Interrupted, Turn};
use crate::waits::Key;
use alloc::vec::Vec;

/// Least size of a signal stack.
const MINSIGSTKSZ: u64 = 2048;
const SIG_BLOCK: u64 = 0;
const SIG_UNBLOCK: u64 = 1;
const SIG_SETMASK: u64 = 2;
const SI_TKILL: i32 = -6;

impl Turn<'_> {
    pub(crate) fn sigaction(&mut self, signal: u64, new: u64, old: u64, size: u64) -> Answer {
        let signal = signal as u32;
        if size != 8 || !(1..=SIGNALS).contains(&signal) || new != 0 && bit(signal) & UNBLOCKABLE != 0 {
            return Err(Errno::EINVAL.into());
        }
        let before = self.process().action(signal);
        let wanted = match new {
            0 => None,
            _ => {
                let bytes = self.read(new, 32)?;
                let (handler, flags) = (get_u64(&bytes, 0), get_u64(&bytes, 8));
                let (restorer, mask) = (get_u64(&bytes, 16), get_u64(&bytes, 24));
                Some(Action { handler, flags, restorer, mask: mask & !UNBLOCKABLE })
            }
        };
        if old != 0 {
            let words = [before.handler, before.flags, before.restorer, before.mask];
            let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
            self.write(old, &bytes)?;
        }
        if let Some(action) = wanted {
            let process = self.process();
            process.actions[signal as usize - 1] = action;
            if action.handler == IGNORE || action.handler == 0 && signal == SIGCHLD {
                process.pending.forget(bit(signal));
                let tasks: Vec<TaskId> = process.tasks.iter().copied().collect();
                for id in tasks {
                    if let Some(task) = self.os.tasks.get_mut(&id) {
                        task.pending.forget(bit(signal));
                    }
                }
            }
        }
        Ok(0)
    }

    pub(crate) fn sigprocmask(&mut self, how: u64, new: u64, old: u64, size: u64) -> Answer {
        if size != 8 {
            return Err(Errno::EINVAL.into());
        }
        let before = self.task().mask;
        if new != 0 {
            let set = self.read_u64(new)?;
            let mask = match how {
                SIG_BLOCK => before | set,
                SIG_UNBLOCK => before & !set,
                SIG_SETMASK => set,
                _ => return Err(Errno::EINVAL.into()),
            };
            self.task().mask = mask & !UNBLOCKABLE;
            signal::pass_on(self.os, self.pid, mask & !before);
        }
        self.write_if(old, &before.to_le_bytes())?;
        Ok(0)
    }

    pub(crate) fn sigpending(&mut self, to: u64, size: u64) -> Answer {
        if size > 8 {
            return Err(Errno::EINVAL.into());
        }
        let own = self.task().pending.set;
        let pending = (own | self.process().pending.set) & self.task().mask;
        self.write(to, &pending.to_le_bytes()[..size as usize])?;
        Ok(0)
    }

    pub(crate) fn sigsuspend(&mut self, mask: u64, size: u64) -> Answer {
        let mask = self.read_mask(mask, size)?;
        self.borrow_mask(mask);
        Err(Halt::Wait(Interrupted::Never))
    }

    /// Another mask until the call has ended and what it lets in has been delivered.
    pub(crate) fn borrow_mask(&mut self, mask: u64) {
        let task = self.task();
        if task.old_mask.is_none() {
            task.old_mask = Some(task.mask);
        }
        task.mask = mask & !UNBLOCKABLE;
    }

    pub(crate) fn sigaltstack(&mut self, new: u64, old: u64) -> Answer {
        let stack = self.regs.stack();
        let [base, flags, size] = self.task().stack;
        let is_on = size != 0 && stack.wrapping_sub(base) < size;
        let wanted = match new {
            0 => None,
            _ => {
                let bytes = self.read(new, 24)?;
                Some([get_u64(&bytes, 0), u64::from(get_u32(&bytes, 8)), get_u64(&bytes, 16)])
            }
        };
        if old != 0 {
            let shown = if is_on { flags | 1 } else { flags };
            let bytes: Vec<u8> = [base, shown, size].iter().flat_map(|word| word.to_le_bytes()).collect();
            self.write(old, &bytes)?;
        }
        let Some([new_base, new_flags, new_size]) = wanted else { return Ok(0) };
        if is_on {
            return Err(Errno::EPERM.into());
        }
        let mode = new_flags & !SS_AUTODISARM;
        if mode == SS_DISABLE {
            self.task().stack = [0, SS_DISABLE, 0];
            return Ok(0);
        }
        if mode > 1 {
            return Err(Errno::EINVAL.into());
        }
        if new_size < MINSIGSTKSZ {
            return Err(Errno::ENOMEM.into());
        }
        self.task().stack = [new_base, new_flags & SS_AUTODISARM, new_size];
        Ok(0)
    }

    pub(crate) fn sigreturn(&mut self) -> Answer {
        let regs = *self.regs;
        let Some(back) = crate::arch::pop_frame(self, &regs) else {
            self.end_process(signal::SIGSEGV as i32);
            return Err(Halt::Done);
        };
        if !back.vectors.is_empty() && !self.back.set_vectors(&back.vectors) {
            self.end_process(signal::SIGSEGV as i32);
            return Err(Halt::Done);
        }
        *self.regs = back.regs;
        let task = self.task();
        task.mask = back.mask & !UNBLOCKABLE;
        let [base, flags, size] = back.stack;
        let flags = flags & 0xffff_ffff & !1;
        if flags & SS_DISABLE == 0 && size >= MINSIGSTKSZ {
            task.stack = [base, flags & SS_AUTODISARM, size];
        }
        Err(Halt::Done)
    }

    pub(crate) fn kill(&mut self, target: u64, signal: u64) -> Answer {
        let (target, signal) = (target as i32, signal as u32);
        if signal > SIGNALS {
            return Err(Errno::EINVAL.into());
        }
        let own = self.pid;
        let group = self.process().group;
        let is_meant = |pid: u32, of: u32| match target {
            0 => of == group,
            -1 => pid != 1 && pid != own,
            ..0 => of == target.unsigned_abs(),
            _ => pid == target as u32,
        };
        let meant: Vec<u32> =
            self.os.processes.iter().filter(|(pid, p)| is_meant(**pid, p.group)).map(|p| *p.0).collect();
        if meant.is_empty() {
            return Err(Errno::ESRCH.into());
        }
        let allowed: Vec<u32> =
            meant.into_iter().filter(|&pid| self.may_signal(pid, signal).is_ok()).collect();
        if allowed.is_empty() && target != -1 {
            return Err(Errno::EPERM.into());
        }
        let info = self.own_signal(signal, 0);
        for pid in allowed.into_iter().filter(|_| signal != 0) {
            signal::send_process(self.os, pid, info);
        }
        Ok(0)
    }

    /// A signal that says who has sent it.
    fn own_signal(&mut self, signal: u32, code: i32) -> Info {
        let mut info = Info::user(signal, code, self.pid, 0);
        info.words[0] |= u64::from(self.process().uid[0]) << 32;
        info
    }

    fn may_signal(&mut self, pid: u32, signal: u32) -> Result<(), Errno> {
        let ([real, effective, _], session) = (self.process().uid, self.process().session);
        let other = self.os.processes.get(&pid).ok_or(Errno::ESRCH)?;
        let is_own = [other.uid[0], other.uid[2]].iter().any(|&uid| uid == real || uid == effective);
        let may = effective == 0 || is_own || signal == signal::SIGCONT && other.session == session;
        if may { Ok(()) } else { Err(Errno::EPERM) }
    }

    /// `tgkill`, and `tkill` with no process.
    pub(crate) fn tgkill(&mut self, pid: Option<u64>, id: u64, signal: u64) -> Answer {
        let signal = signal as u32;
        if signal > SIGNALS || id as i32 <= 0 || pid.is_some_and(|pid| pid as i32 <= 0) {
            return Err(Errno::EINVAL.into());
        }
        let id = TaskId(id as u32);
        let task = self.os.tasks.get(&id).filter(|task| pid.is_none_or(|pid| u64::from(task.process) == pid));
        self.may_signal(task.ok_or(Errno::ESRCH)?.process, signal)?;
        let info = self.own_signal(signal, SI_TKILL);
        if signal != 0 && !signal::send_task(self.os, id, info) {
            return Err(Errno::EAGAIN.into());
        }
        Ok(0)
    }

    /// `rt_sigqueueinfo` and `rt_tgsigqueueinfo`: the program says what the signal says.
    pub(crate) fn sigqueueinfo(&mut self, pid: u64, id: Option<u64>, signal: u64, info: u64) -> Answer {
        let signal = signal as u32;
        let bytes = self.read(info, 48)?;
        let code = get_u32(&bytes, 8) as i32;
        if signal > SIGNALS {
            return Err(Errno::EINVAL.into());
        }
        if (code >= 0 || code == SI_TKILL) && pid as u32 != self.pid {
            return Err(Errno::EPERM.into());
        }
        self.may_signal(pid as u32, signal)?;
        if id.is_some_and(|id| {
            self.os.tasks.get(&TaskId(id as u32)).is_none_or(|task| task.process != pid as u32)
        }) {
            return Err(Errno::ESRCH.into());
        }
        let words = [16, 24, 32, 40].map(|at| get_u64(&bytes, at));
        let info = Info { signal, code, words, fault: [0; 3] };
        let is_taken = signal == 0
            || match id {
                Some(id) => signal::send_task(self.os, TaskId(id as u32), info),
                None => signal::send_process(self.os, pid as u32, info),
            };
        if is_taken { Ok(0) } else { Err(Errno::EAGAIN.into()) }
    }

    pub(crate) fn sigtimedwait(&mut self, set: u64, info: u64, timeout: u64, size: u64) -> Answer {
        let set = self.read_mask(set, size)? & !UNBLOCKABLE;
        let deadline = self.read_timeout(timeout)?;
        let own = self.task().pending.take(set);
        if let Some(taken) = own.or_else(|| self.process().pending.take(set)) {
            self.write_if(info, &taken.bytes())?;
            return Ok(u64::from(taken.signal));
        }
        if self.task().progress.is_late || deadline.is_some_and(|deadline| deadline <= self.os.now) {
            return Err(Errno::EAGAIN.into());
        }
        if let Some(deadline) = deadline {
            self.wait_until(deadline);
        }
        self.wait_for(Key::Signal(self.id));
        Err(Halt::Wait(Interrupted::Never))
    }
}
