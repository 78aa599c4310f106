//! Syscalls for the IDs of threads, processes, process groups and sessions.
//!
//! Source: setpgid(2), setsid(2).

use crate::abi::Errno;
use crate::ids::local_id;
use crate::syscall::context::{SyscallContext, SyscallResult};
use crate::task::process::Process;

impl SyscallContext<'_> {
    pub(crate) fn sys_getpid(&mut self) -> SyscallResult {
        Ok(local_id(self.pid).into())
    }

    pub(crate) fn sys_gettid(&mut self) -> SyscallResult {
        Ok(local_id(self.tid.0).into())
    }

    pub(crate) fn sys_getppid(&mut self) -> SyscallResult {
        Ok(self.process().visible_parent().into())
    }

    /// Returns the process that has this global PID or thread ID, or the caller's for 0.
    fn target_process(&self, id: u32) -> Result<&Process, Errno> {
        self.os.tasks.process(if id == 0 { self.pid } else { self.os.tasks.process_of(id) }).ok_or(Errno::ESRCH)
    }

    pub(crate) fn sys_getpgid(&mut self, pid: u32) -> SyscallResult {
        Ok(local_id(self.target_process(self.global_id(pid))?.group).into())
    }

    pub(crate) fn sys_getpgrp(&mut self) -> SyscallResult {
        self.sys_getpgid(0)
    }

    pub(crate) fn sys_getsid(&mut self, pid: u32) -> SyscallResult {
        Ok(local_id(self.target_process(self.global_id(pid))?.session).into())
    }

    pub(crate) fn sys_setpgid(&mut self, pid: i32, group: i32) -> SyscallResult {
        let pid = if pid == 0 { local_id(self.pid) as i32 } else { pid };
        let group = u32::try_from(if group == 0 { pid } else { group }).map_err(|_| Errno::EINVAL)?;
        let group = self.global_id(group);
        let pid = self.global_id(pid as u32);
        let session = self.process().session;
        let target = self.target_process(pid)?;
        let is_in_session = |member: &Process| member.session == session;
        let errno = match target.parent == self.pid {
            _ if target.id != pid => Errno::EINVAL,
            false if pid != self.pid => Errno::ESRCH,
            true if target.session != session => Errno::EPERM,
            true if target.exec_count > 0 => Errno::EACCES,
            _ if target.session == pid
                || (group != pid && !self.os.tasks.processes().members_of(group).any(is_in_session)) =>
            {
                Errno::EPERM
            }
            _ => {
                self.os.tasks.set_process_group(pid, group);
                return Ok(0);
            }
        };
        Err(errno.into())
    }

    pub(crate) fn sys_setsid(&mut self) -> SyscallResult {
        let pid = self.pid;
        if self.os.tasks.processes().members_of(pid).next().is_some() {
            return Err(Errno::EPERM.into());
        }
        self.os.tasks.start_session(pid);
        Ok(local_id(pid).into())
    }
}
