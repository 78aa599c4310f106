//! Syscalls on process descriptors, and `kcmp`.
//!
//! Source: pidfd_open(2), pidfd_send_signal(2), pidfd_getfd(2), kcmp(2).

use crate::abi::Errno;
use crate::fs::file::{FileKind, O_CLOEXEC, O_NONBLOCK, O_RDWR};
use crate::ids::ProcessHandle;
use crate::node::{Node, ProcNode};
use crate::syscall::context::{SyscallContext, SyscallResult};
use crate::task::process::Process;
use crate::task::sharing::Resource;
use core::cmp::Ordering;
use linux_raw_sys::general::SI_USER;

// From `linux/kcmp.h`, which `linux-raw-sys` lacks.
const KCMP_FILE: u32 = 0;
const KCMP_VM: u32 = 1;
const KCMP_FILES: u32 = 2;
const KCMP_FS: u32 = 3;
const KCMP_SIGHAND: u32 = 4;
const KCMP_IO: u32 = 5;
const KCMP_SYSVSEM: u32 = 6;
const KCMP_EPOLL_TFD: u32 = 7;

impl SyscallContext<'_> {
    pub(crate) fn open_pidfd(&mut self, handle: ProcessHandle, flags: u32) -> Result<u64, Errno> {
        self.open_anonymous(FileKind::PidFd(handle), flags | O_RDWR | O_CLOEXEC, b"anon_inode:[pidfd]")
    }

    pub(crate) fn sys_pidfd_open(&mut self, pid: i32, flags: u32) -> SyscallResult {
        if pid <= 0 || flags & !O_NONBLOCK != 0 || self.process_named(pid as u32) != self.global_id(pid as u32) {
            return Err(Errno::EINVAL.into());
        }
        let process = self.os.tasks.process(self.global_id(pid as u32)).ok_or(Errno::ESRCH)?;
        Ok(self.open_pidfd(ProcessHandle { pid: process.id, started_ns: process.started_ns }, flags)?)
    }

    /// Returns the PID behind a pidfd, or `None` if the process has been reaped.
    pub(crate) fn pid_of(&mut self, fd: i32) -> Result<Option<u32>, Errno> {
        match self.file_description(fd)?.kind {
            FileKind::PidFd(handle) => Ok(self.os.tasks.process_for_handle(handle).map(|process| process.id)),
            FileKind::Directory(Node::Proc(ProcNode::Process(pid))) => Ok(Some(pid)),
            _ => Err(Errno::EBADF),
        }
    }

    pub(crate) fn sys_pidfd_send_signal(&mut self, fd: i32, signal: u32, info: u64, flags: u32) -> SyscallResult {
        if flags != 0 {
            return Err(Errno::EINVAL.into());
        }
        let pid = self.pid_of(fd)?.ok_or(Errno::ESRCH)?;
        let info = match self.read_optional::<u32>(info)? {
            None => self.sender_info(signal, SI_USER as i32),
            Some(own_signal) if own_signal == signal => self.read_signal_info(info, signal, pid)?,
            Some(_) => return Err(Errno::EINVAL.into()),
        };
        self.send_signal(pid, None, info)
    }

    pub(crate) fn sys_pidfd_getfd(&mut self, fd: i32, target_fd: u32, flags: u32) -> SyscallResult {
        if flags != 0 {
            return Err(Errno::EINVAL.into());
        }
        let pid = self.pid_of(fd)?.ok_or(Errno::ESRCH)?;
        let target = self.os.tasks.inspect_process(self.pid, pid)?;
        target.tasks.first().ok_or(Errno::ESRCH)?;
        let file = target.fds.get(target_fd as usize).copied().flatten().ok_or(Errno::EBADF)?.file;
        self.os.fs.hold_file(file);
        Ok(self.install_fd(file, true, 0)?)
    }

    pub(crate) fn sys_kcmp(
        &mut self,
        first: u32,
        second: u32,
        kind: u32,
        first_fd: u32,
        second_fd: u32,
    ) -> SyscallResult {
        let [first, second] = [first, second].map(|id| self.os.tasks.inspect_process(self.pid, self.process_named(id)));
        let first = first?;
        let second = second?;
        let file = |process: &Process, fd: u32| process.fds.get(fd as usize).copied().flatten().ok_or(Errno::EBADF);
        let sharing = self.os.tasks.sharing();
        let compare = |resource| sharing.identity(resource, first.id).cmp(&sharing.identity(resource, second.id));
        let order = match kind {
            KCMP_FILE => file(first, first_fd)?.file.cmp(&file(second, second_fd)?.file),
            KCMP_VM => first.space.cmp(&second.space),
            KCMP_FILES => compare(Resource::Descriptors),
            KCMP_FS => compare(Resource::Directories),
            KCMP_SIGHAND => compare(Resource::SignalActions),
            KCMP_IO | KCMP_SYSVSEM => first.id.cmp(&second.id),
            KCMP_EPOLL_TFD => return Err(self.refuse("KCMP_EPOLL_TFD", Errno::EOPNOTSUPP).into()),
            _ => return Err(Errno::EINVAL.into()),
        };
        Ok(match order {
            Ordering::Equal => 0,
            Ordering::Less => 1,
            Ordering::Greater => 2,
        })
    }
}
