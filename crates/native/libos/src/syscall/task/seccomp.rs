//! Installs seccomp filters, and applies them.
//!
//! A syscall is checked once, when guest code makes it. The retries of a blocked syscall and the pseudo-syscalls do not
//! come here.
//!
//! Source: seccomp(2), PR_SET_SECCOMP(2const), vdso(7).
#![allow(non_upper_case_globals, reason = "Linux's names for syscall numbers")]

use crate::abi::{Errno, abi_flags, abi_structs};
use crate::backend::TaskId;
use crate::credentials::Credentials;
use crate::ids::local_id;
use crate::syscall::context::{SyscallContext, SyscallExit, SyscallResult};
use crate::task::bpf::Program;
use crate::task::seccomp::{Filter, Seccomp, SyscallData, Verdict};
use crate::task::signal::{SIGKILL, SIGSYS, SigInfo};
use alloc::format;
use alloc::string::String;
use linux_raw_sys::general::{
    __NR_clock_getres, __NR_clock_gettime, __NR_exit, __NR_getcpu, __NR_gettimeofday, __NR_read, __NR_rt_sigreturn,
    __NR_time, __NR_write, CAP_SYS_ADMIN, CLOCK_BOOTTIME, CLOCK_MONOTONIC, CLOCK_MONOTONIC_COARSE, CLOCK_MONOTONIC_RAW,
    CLOCK_REALTIME, CLOCK_REALTIME_COARSE, CLOCK_TAI,
};
use linux_raw_sys::ptrace::{
    AUDIT_ARCH_X86_64, BPF_MAXINSNS, SECCOMP_GET_ACTION_AVAIL, SECCOMP_MODE_FILTER, SECCOMP_MODE_STRICT,
    SECCOMP_RET_ALLOW, SECCOMP_RET_ERRNO, SECCOMP_RET_KILL_PROCESS, SECCOMP_RET_KILL_THREAD, SECCOMP_RET_LOG,
    SECCOMP_RET_TRACE, SECCOMP_RET_TRAP, SECCOMP_RET_USER_NOTIF, SECCOMP_SET_MODE_FILTER, SECCOMP_SET_MODE_STRICT,
    sock_fprog,
};

const MAX_ERRNO: u16 = 4095;
/// `KERN_NOTICE`.
const AUDIT_LEVEL: u8 = 5;
const AVAILABLE_ACTIONS: [u32; 7] = [
    SECCOMP_RET_KILL_PROCESS,
    SECCOMP_RET_KILL_THREAD,
    SECCOMP_RET_TRAP,
    SECCOMP_RET_ERRNO,
    SECCOMP_RET_TRACE,
    SECCOMP_RET_LOG,
    SECCOMP_RET_ALLOW,
];
const VDSO_CLOCKS: [u32; 7] = [
    CLOCK_REALTIME,
    CLOCK_MONOTONIC,
    CLOCK_MONOTONIC_RAW,
    CLOCK_REALTIME_COARSE,
    CLOCK_MONOTONIC_COARSE,
    CLOCK_BOOTTIME,
    CLOCK_TAI,
];

abi_structs! {
    struct ProgramHeader = sock_fprog {
        len: u16,
        padding: [u8; 6],
        instructions: u64,
    }
}

abi_flags! {
    /// A filter turns on no mitigation of speculation, so `SPEC_ALLOW` is always in effect.
    struct FilterFlags: ptrace {
        SECCOMP_FILTER_FLAG_TSYNC SECCOMP_FILTER_FLAG_LOG SECCOMP_FILTER_FLAG_SPEC_ALLOW
        SECCOMP_FILTER_FLAG_NEW_LISTENER SECCOMP_FILTER_FLAG_TSYNC_ESRCH
    }
}

/// Returns whether Linux's vDSO would have answered. Filters need not allow these, because they never see them there.
fn is_vdso_call(syscall: &SyscallData) -> bool {
    match syscall.number {
        __NR_clock_gettime | __NR_clock_getres => VDSO_CLOCKS.contains(&(syscall.args[0] as u32)),
        number => matches!(number, __NR_gettimeofday | __NR_time | __NR_getcpu),
    }
}

impl SyscallContext<'_> {
    /// Applies the thread's seccomp mode to a new syscall. Returns the syscall's outcome if it must not run.
    pub(crate) fn check_seccomp(&mut self, number: u64, args: [u64; 6]) -> Option<SyscallResult> {
        let syscall = SyscallData { number: number as u32, architecture: AUDIT_ARCH_X86_64, pc: self.regs.pc, args };
        let verdict = match &self.task().seccomp {
            Seccomp::Strict if matches!(syscall.number, __NR_read | __NR_write | __NR_exit | __NR_rt_sigreturn) => {
                return None;
            }
            Seccomp::Strict => {
                self.log_verdict(&syscall, SECCOMP_RET_KILL_THREAD);
                self.exit_thread(SIGKILL as i32);
                return Some(Err(SyscallExit::NoReturn));
            }
            _ if is_vdso_call(&syscall) => return None,
            seccomp => seccomp.evaluate(syscall),
        };
        let result = self.apply_verdict(&syscall, verdict)?;
        if self.os.is_traced() {
            let name = crate::syscall::name_of(syscall.number);
            self.os.diagnostics.push_trace(format!("{} {name} <seccomp action {:#x}>", self.tid.0, verdict.action));
        }
        Some(result)
    }

    fn apply_verdict(&mut self, syscall: &SyscallData, verdict: Verdict) -> Option<SyscallResult> {
        let Verdict { action, data, logs } = verdict;
        let is_logged = match action {
            SECCOMP_RET_ALLOW => false,
            SECCOMP_RET_TRAP | SECCOMP_RET_ERRNO | SECCOMP_RET_TRACE | SECCOMP_RET_USER_NOTIF => logs,
            _ => true,
        };
        if is_logged {
            self.log_verdict(syscall, action);
        }
        match action {
            SECCOMP_RET_ALLOW | SECCOMP_RET_LOG => return None,
            SECCOMP_RET_ERRNO => return Some(Err(SyscallExit::Error(Errno(data.min(MAX_ERRNO))))),
            // There is never a tracer or a listener.
            SECCOMP_RET_TRACE | SECCOMP_RET_USER_NOTIF => return Some(Err(Errno::ENOSYS.into())),
            SECCOMP_RET_TRAP => {
                let info = SigInfo::from_seccomp(syscall.pc, syscall.number, syscall.architecture, data);
                self.os.tasks.force_signal(self.tid, info);
            }
            SECCOMP_RET_KILL_THREAD if self.process().tasks.len() > 1 => self.exit_thread(SIGSYS as i32),
            _ => self.exit_by_signal(SIGSYS),
        }
        Some(Err(SyscallExit::NoReturn))
    }

    /// Writes to the kernel log, with the fields of Linux's audit record.
    fn log_verdict(&mut self, syscall: &SyscallData, action: u32) {
        let SyscallData { number, pc, .. } = *syscall;
        let name = String::from_utf8_lossy(self.task().name()).into_owned();
        let text =
            format!("audit: type=1326 pid={} comm={name:?} syscall={number} ip={pc:#x} code={action:#x}", self.pid);
        self.os.diagnostics.log(self.os.context.now, AUDIT_LEVEL, text);
    }

    pub(crate) fn sys_seccomp(&mut self, operation: u32, flags: u32, addr: u64) -> SyscallResult {
        match (operation, flags) {
            (SECCOMP_SET_MODE_STRICT, 0) if addr == 0 && matches!(self.task().seccomp, Seccomp::Disabled) => {
                self.task().seccomp = Seccomp::Strict;
                Ok(0)
            }
            (SECCOMP_SET_MODE_FILTER, _) => self.install_filter(FilterFlags::parse(flags)?, addr),
            (SECCOMP_GET_ACTION_AVAIL, 0) => match AVAILABLE_ACTIONS.contains(&self.read_value(addr)?) {
                true => Ok(0),
                false => Err(Errno::EOPNOTSUPP.into()),
            },
            _ => Err(Errno::EINVAL.into()),
        }
    }

    /// Implements `PR_SET_SECCOMP`.
    pub(super) fn set_seccomp_mode(&mut self, mode: u64, addr: u64) -> SyscallResult {
        match u32::try_from(mode) {
            Ok(SECCOMP_MODE_STRICT) => self.sys_seccomp(SECCOMP_SET_MODE_STRICT, 0, 0),
            Ok(SECCOMP_MODE_FILTER) => self.sys_seccomp(SECCOMP_SET_MODE_FILTER, 0, addr),
            _ => Err(Errno::EINVAL.into()),
        }
    }

    fn install_filter(&mut self, flags: FilterFlags, addr: u64) -> SyscallResult {
        if flags.contains(FilterFlags::SECCOMP_FILTER_FLAG_NEW_LISTENER) {
            // libseccomp probes for each flag with a null pointer.
            let errno = if addr == 0 { Errno::EINVAL } else { self.refuse("NEW_LISTENER", Errno::EINVAL) };
            return Err(errno.into());
        }
        let program = self.read_filter_program(addr)?;
        if self.os.context.is_memory_short {
            return Err(Errno::ENOMEM.into());
        }
        let old = self.task().seccomp.clone();
        let logs = flags.contains(FilterFlags::SECCOMP_FILTER_FLAG_LOG);
        let new = old.with_filter(Filter { serial: self.os.context.syscall_count, program, logs })?;
        if !flags.contains(FilterFlags::SECCOMP_FILTER_FLAG_TSYNC) {
            self.task().seccomp = new;
            return Ok(0);
        }
        let threads = self.process().tasks.clone();
        let has_diverged =
            |id: &&TaskId| self.os.tasks.task(**id).is_some_and(|task| !task.seccomp.is_ancestor_of(&old));
        if let Some(diverged) = threads.iter().find(has_diverged) {
            return match flags.contains(FilterFlags::SECCOMP_FILTER_FLAG_TSYNC_ESRCH) {
                true => Err(Errno::ESRCH.into()),
                false => Ok(local_id(diverged.0).into()),
            };
        }
        let forbids_new_privileges = self.credentials().no_new_privileges();
        for id in threads {
            let Some(task) = self.os.tasks.task_mut(id) else { continue };
            task.seccomp = new.clone();
            if forbids_new_privileges {
                let mut credentials = Credentials::clone(&task.credentials);
                credentials.forbid_new_privileges();
                self.os.tasks.set_credentials(id, credentials);
            }
        }
        Ok(0)
    }

    fn read_filter_program(&mut self, addr: u64) -> Result<Program, Errno> {
        let header: ProgramHeader = self.read_value(addr)?;
        if !(1..=BPF_MAXINSNS).contains(&header.len.into()) {
            return Err(Errno::EINVAL);
        }
        let credentials = self.credentials();
        if !credentials.no_new_privileges() && !credentials.has(CAP_SYS_ADMIN) {
            return Err(Errno::EACCES);
        }
        if header.instructions == 0 {
            return Err(Errno::EINVAL);
        }
        Program::parse(&self.read_array(header.instructions, header.len.into())?)
    }
}
