//! Syscalls that send, block, wait for and configure signals.
//!
//! Source: sigaction(2), sigprocmask(2), sigaltstack(2), kill(2), tgkill(2), rt_sigqueueinfo(2), sigwaitinfo(2),
//! signalfd(2).

use crate::abi::signal_frame::{AltStack, RawSigInfo};
use crate::abi::{Errno, abi_flags, abi_structs};
use crate::backend::TaskId;
use crate::fs::file::{FileKind, O_RDWR};
use crate::ids::{container_of, local_id};
use crate::syscall::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::task::signal::{MAX_SIGNAL, SIGCHLD, SIGCONT, SigAction, SigInfo, UNBLOCKABLE, bit};
use crate::wait_queue::WaitKey;
use alloc::vec::Vec;
use linux_raw_sys::general::{
    CAP_KILL, MINSIGSTKSZ, SI_KERNEL, SI_SIGIO, SI_TIMER, SI_TKILL, SI_USER, SIG_BLOCK, SIG_SETMASK, SIG_UNBLOCK,
    SS_AUTODISARM, SS_DISABLE, SS_ONSTACK,
};
use zerocopy::IntoBytes;

const SIGSET_BYTES: u64 = size_of::<u64>() as u64;

abi_flags! {
    /// Linux clears all other flags, so that a program can detect which ones are supported.
    struct ActionFlags: general {
        SA_NOCLDSTOP SA_NOCLDWAIT SA_SIGINFO SA_ONSTACK SA_RESTART SA_NODEFER SA_RESETHAND SA_RESTORER SA_EXPOSE_TAGBITS
    }

    struct SignalFdFlags: general { O_CLOEXEC O_NONBLOCK }
}

abi_structs! {
    /// `struct signalfd_siginfo`.
    struct SignalFdRecord {
        signal: u32,
        errno: i32,
        code: i32,
        pid: u32,
        uid: u32,
        fd: i32,
        timer: u32,
        band: u32,
        overrun: u32,
        trap_number: u32,
        status: i32,
        int_value: i32,
        pointer_value: u64,
        user_time: u64,
        system_time: u64,
        unused: [u64; 7],
    }
}

impl From<SigInfo> for SignalFdRecord {
    fn from(info: SigInfo) -> Self {
        let (first, second) = info.first_fields();
        let [_, value, user_time, system_time] = info.words;
        let record = Self { signal: info.signal, code: info.code, ..Self::default() };
        let with_value = Self { int_value: value as i32, pointer_value: value, ..record };
        let is_specific = (1..SI_KERNEL as i32).contains(&info.code);
        match info.code {
            SI_TIMER => Self { timer: first, overrun: second, ..with_value },
            _ if is_specific && info.signal == SIGCHLD => {
                Self { pid: first, uid: second, status: value as i32, user_time, system_time, ..record }
            }
            _ if is_specific || info.code == SI_SIGIO => Self { band: first, fd: value as i32, ..record },
            _ => Self { pid: first, uid: second, ..with_value },
        }
    }
}

impl SyscallContext<'_> {
    pub(crate) fn sys_rt_sigaction(&mut self, signal: u32, new: u64, old: u64, size: u64) -> SyscallResult {
        if size != SIGSET_BYTES {
            return Err(Errno::EINVAL.into());
        }
        let requested = self.read_optional::<SigAction>(new)?;
        let is_fixed = requested.is_some() && bit(signal) & UNBLOCKABLE != 0;
        if is_fixed {
            return Err(Errno::EINVAL.into());
        }
        let action = self.process().action_mut(signal).ok_or(Errno::EINVAL)?;
        let previous = *action;
        if let Some(new) = requested {
            *action = SigAction {
                flags: new.flags & u64::from(ActionFlags::all().bits()),
                mask: new.mask & !UNBLOCKABLE,
                ..new
            };
            if new.ignores(signal) {
                self.os.tasks.discard_signals(self.pid, bit(signal));
            }
        }
        self.write_optional(old, previous.as_bytes())?;
        Ok(0)
    }

    pub(super) fn set_signal_mask(&mut self, mask: u64) {
        let old = core::mem::replace(&mut self.task().signal_mask, mask & !UNBLOCKABLE);
        self.os.tasks.retarget_shared_signals(&mut self.os.context, self.pid, mask & !old);
    }

    pub(crate) fn sys_rt_sigprocmask(&mut self, how: u32, new: u64, old: u64, size: u64) -> SyscallResult {
        if size != SIGSET_BYTES {
            return Err(Errno::EINVAL.into());
        }
        let previous = self.task().signal_mask;
        match (self.read_optional::<u64>(new)?, how) {
            (None, _) => {}
            (Some(set), SIG_BLOCK) => self.set_signal_mask(previous | set),
            (Some(set), SIG_UNBLOCK) => self.set_signal_mask(previous & !set),
            (Some(set), SIG_SETMASK) => self.set_signal_mask(set),
            _ => return Err(Errno::EINVAL.into()),
        }
        self.write_optional(old, previous.as_bytes())?;
        Ok(0)
    }

    pub(crate) fn sys_rt_sigpending(&mut self, to: u64, size: u64) -> SyscallResult {
        let pending = (self.task().pending_signals.set() | self.process().pending.set()) & self.task().signal_mask;
        self.write(to, pending.as_bytes().get(..size as usize).ok_or(Errno::EINVAL)?)?;
        Ok(0)
    }

    pub(crate) fn sys_rt_sigsuspend(&mut self, mask: u64, size: u64) -> SyscallResult {
        let mask = self.read_sigset(mask, size)?;
        self.set_temporary_mask(mask);
        Err(SyscallExit::Block(Restart::Eintr))
    }

    /// Replaces the signal mask until the syscall returns and any unblocked signals are delivered.
    pub(crate) fn set_temporary_mask(&mut self, mask: u64) {
        let task = self.task();
        task.saved_signal_mask.get_or_insert(task.signal_mask);
        self.set_signal_mask(mask);
    }

    pub(crate) fn sys_sigaltstack(&mut self, new: u64, old: u64) -> SyscallResult {
        let requested = self.read_optional(new)?;
        let mut previous = self.task().alt_stack;
        if previous.is_in_use(self.regs.stack_pointer()) {
            previous.flags |= SS_ONSTACK;
        }
        if let Some(stack) = requested {
            self.set_alt_stack(stack)?;
        }
        self.write_optional(old, previous.as_bytes())?;
        Ok(0)
    }

    pub(super) fn set_alt_stack(&mut self, new: AltStack) -> Result<(), Errno> {
        let sp = self.regs.stack_pointer();
        let auto_disarm = new.flags & SS_AUTODISARM;
        let stack = &mut self.task().alt_stack;
        *stack = match new.flags & !SS_AUTODISARM {
            _ if stack.is_in_use(sp) => return Err(Errno::EPERM),
            SS_DISABLE => AltStack { flags: SS_DISABLE | auto_disarm, ..AltStack::DISABLED },
            0 | SS_ONSTACK if new.size < MINSIGSTKSZ.into() => return Err(Errno::ENOMEM),
            0 | SS_ONSTACK => AltStack { flags: auto_disarm, padding: 0, ..new },
            _ => return Err(Errno::EINVAL),
        };
        Ok(())
    }

    /// Returns the information for a signal that the caller sends.
    pub(super) fn sender_info(&mut self, signal: u32, code: i32) -> SigInfo {
        SigInfo::from_process(signal, code, (self.pid, self.credentials().uid().real), 0)
    }

    /// Sends `info` to the process `pid` or to one of its threads, if the caller may. Signal 0 only checks that.
    pub(super) fn send_signal(&mut self, pid: u32, thread: Option<TaskId>, info: SigInfo) -> SyscallResult {
        let own = self.credentials();
        let session = self.process().session;
        let target = self.os.tasks.process(pid).ok_or(Errno::ESRCH)?;
        if thread.is_some_and(|id| !target.tasks.contains(&id)) {
            return Err(Errno::ESRCH.into());
        }
        let senders = [own.uid().real, own.uid().effective];
        let owners = target.credentials.uid();
        let is_same_user = pid == self.pid || senders.contains(&owners.real) || senders.contains(&owners.saved);
        let is_queued = match thread {
            _ if info.signal > MAX_SIGNAL => return Err(Errno::EINVAL.into()),
            _ if !(is_same_user || own.has(CAP_KILL) || (info.signal == SIGCONT && target.session == session)) => {
                return Err(Errno::EPERM.into());
            }
            _ if info.signal == 0 => true,
            Some(id) => self.os.tasks.send_to_task(&mut self.os.context, id, info),
            None => self.os.tasks.send_to_process(&mut self.os.context, pid, info),
        };
        if is_queued { Ok(0) } else { Err(Errno::EAGAIN.into()) }
    }

    pub(crate) fn sys_kill(&mut self, target: i32, signal: u32) -> SyscallResult {
        let info = self.sender_info(signal, SI_USER as i32);
        if target > 0 {
            return self.send_signal(self.process_named(target as u32), None, info);
        }
        let group = if target == 0 { self.process().group } else { self.global_id(target.unsigned_abs()) };
        let members = self.os.tasks.processes_in(container_of(self.pid)).filter(|process| match target {
            -1 => local_id(process.id) != 1 && process.id != self.pid,
            _ => process.group == group,
        });
        let mut result = Err(Errno::ESRCH.into());
        for pid in members.map(|process| process.id).collect::<Vec<_>>() {
            result = match self.send_signal(pid, None, info) {
                Err(SyscallExit::Error(Errno::EPERM)) if target == -1 => Ok(0),
                sent => result.or(sent),
            };
        }
        result
    }

    pub(crate) fn sys_tkill(&mut self, tid: i32, signal: u32) -> SyscallResult {
        if tid <= 0 {
            return Err(Errno::EINVAL.into());
        }
        let info = self.sender_info(signal, SI_TKILL);
        self.send_signal(self.process_named(tid as u32), Some(TaskId(self.global_id(tid as u32))), info)
    }

    pub(crate) fn sys_tgkill(&mut self, pid: i32, tid: i32, signal: u32) -> SyscallResult {
        if pid <= 0 || tid <= 0 {
            return Err(Errno::EINVAL.into());
        }
        let info = self.sender_info(signal, SI_TKILL);
        self.send_signal(self.global_id(pid as u32), Some(TaskId(self.global_id(tid as u32))), info)
    }

    /// Reads a `siginfo_t` for the process or thread `target`. Only a signal to the caller may pretend to come from the
    /// kernel or from `kill`.
    pub(super) fn read_signal_info(&mut self, addr: u64, signal: u32, target: u32) -> Result<SigInfo, Errno> {
        let raw: RawSigInfo = self.read_value(addr)?;
        if (raw.code >= 0 || raw.code == SI_TKILL) && target != self.tid.0 {
            return Err(Errno::EPERM);
        }
        Ok(SigInfo { signal, code: raw.code, errno: raw.errno, words: raw.fields, fault: [0; 3] })
    }

    pub(crate) fn sys_rt_sigqueueinfo(&mut self, pid: u32, signal: u32, info: u64) -> SyscallResult {
        let info = self.read_signal_info(info, signal, self.global_id(pid))?;
        self.send_signal(self.process_named(pid), None, info)
    }

    pub(crate) fn sys_rt_tgsigqueueinfo(&mut self, pid: i32, tid: i32, signal: u32, info: u64) -> SyscallResult {
        if pid <= 0 || tid <= 0 {
            return Err(Errno::EINVAL.into());
        }
        let info = self.read_signal_info(info, signal, self.global_id(tid as u32))?;
        self.send_signal(self.global_id(pid as u32), Some(TaskId(self.global_id(tid as u32))), info)
    }

    pub(crate) fn sys_rt_sigtimedwait(&mut self, set: u64, info: u64, timeout: u64, size: u64) -> SyscallResult {
        let set = self.read_sigset(set, size)? & !UNBLOCKABLE;
        let deadline = self.read_timeout(timeout)?;
        if let Some(received) = self.os.dequeue_signal(self.tid, set, set) {
            self.write_optional(info, received.encode().as_bytes())?;
            return Ok(received.signal.into());
        }
        if self.task().progress.timed_out || deadline.is_some_and(|deadline| deadline <= self.os.context.now) {
            return Err(Errno::EAGAIN.into());
        }
        if let Some(deadline) = deadline {
            self.set_wait_deadline(deadline);
        }
        self.enqueue_waiter(WaitKey::Signal(self.pid));
        Err(SyscallExit::Block(Restart::Eintr))
    }

    pub(crate) fn sys_signalfd(&mut self, fd: i32, mask: u64, size: u64) -> SyscallResult {
        self.sys_signalfd4(fd, mask, size, 0)
    }

    pub(crate) fn sys_signalfd4(&mut self, fd: i32, mask: u64, size: u64, flags: u32) -> SyscallResult {
        let mask = self.read_sigset(mask, size)? & !UNBLOCKABLE;
        let flags = SignalFdFlags::parse(flags)?;
        if fd == -1 {
            return Ok(self.open_anonymous(
                FileKind::SignalFd(mask),
                flags.bits() | O_RDWR,
                b"anon_inode:[signalfd]",
            )?);
        }
        let FileKind::SignalFd(current) = &mut self.file_description(fd)?.kind else {
            return Err(Errno::EINVAL.into());
        };
        *current = mask;
        self.os.context.notify(WaitKey::Signal(self.pid), crate::wait_queue::Readiness::IN);
        Ok(fd as u64)
    }

    /// Dequeues as many signals as fit in `max` bytes, for a read from a signalfd. Returns `None` if none is pending.
    pub(crate) fn take_signals(&mut self, mask: u64, max: usize) -> Result<Option<Vec<u8>>, Errno> {
        let capacity = max / size_of::<SignalFdRecord>();
        let signals = core::iter::from_fn(|| self.os.dequeue_signal(self.tid, mask, mask));
        let records: Vec<SignalFdRecord> = signals.take(capacity).map(Into::into).collect();
        if capacity == 0 { Err(Errno::EINVAL) } else { Ok((!records.is_empty()).then(|| records.as_bytes().to_vec())) }
    }
}
