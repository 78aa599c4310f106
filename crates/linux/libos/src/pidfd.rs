//! Process file descriptors (pidfds).
//!
//! A pidfd records the start time of its process, so it never refers to a later process with the same PID.
//!
//! Source: pidfd_open(2), pidfd_send_signal(2), pidfd_getfd(2).

use crate::context::{SyscallContext, SyscallResult};
use crate::errno::Errno;
use crate::file::{FileKind, O_CLOEXEC, O_NONBLOCK, O_RDWR, Readiness};
use crate::kernel::Libos;
use crate::process::Process;
use crate::vfs::Node;
use crate::vfs::proc::ProcNode;

/// Identifies a process even after PID reuse.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ProcessHandle {
    pub(crate) pid: u32,
    pub(crate) started_ns: u64,
}

impl Libos {
    fn process_for_handle(&self, handle: ProcessHandle) -> Option<&Process> {
        self.processes.get(&handle.pid).filter(|process| process.started_ns == handle.started_ns)
    }

    pub(crate) fn process_ready(&self, handle: ProcessHandle) -> Readiness {
        Readiness::IN.when(self.process_for_handle(handle).is_none_or(|process| process.exit_status.is_some()))
    }
}

impl SyscallContext<'_> {
    pub(crate) fn open_pidfd(&mut self, handle: ProcessHandle, flags: u32) -> Result<u64, Errno> {
        self.open_anonymous(FileKind::PidFd(handle), flags | O_RDWR | O_CLOEXEC, b"anon_inode:[pidfd]")
    }

    pub(crate) fn pidfd_open(&mut self, pid: u32, flags: u32) -> SyscallResult {
        if pid as i32 <= 0 || flags & !O_NONBLOCK != 0 {
            return Err(Errno::EINVAL.into());
        }
        let started_ns = self.os.processes.get(&pid).ok_or(Errno::ESRCH)?.started_ns;
        Ok(self.open_pidfd(ProcessHandle { pid, started_ns }, flags)?)
    }

    /// Returns the PID behind a pidfd, or `None` if the process has been reaped.
    pub(crate) fn pid_of(&mut self, fd: u64) -> Result<Option<u32>, Errno> {
        match self.file_description(fd)?.kind {
            FileKind::PidFd(handle) => Ok(self.os.process_for_handle(handle).map(|process| process.id)),
            FileKind::Directory(Node::Proc(ProcNode::Process(pid))) => Ok(Some(pid)),
            _ => Err(Errno::EBADF),
        }
    }

    pub(crate) fn pidfd_send_signal(&mut self, fd: u64, signal: u64, info: u64, flags: u32) -> SyscallResult {
        if flags != 0 {
            return Err(Errno::EINVAL.into());
        }
        let pid = u64::from(self.pid_of(fd)?.ok_or(Errno::ESRCH)?);
        if info == 0 { self.kill(pid, signal) } else { self.sigqueueinfo(pid, None, signal, info) }
    }

    pub(crate) fn pidfd_getfd(&mut self, fd: u64, target_fd: u32, flags: u32) -> SyscallResult {
        if flags != 0 {
            return Err(Errno::EINVAL.into());
        }
        let uid = self.process().uid;
        let target = self.pid_of(fd)?.and_then(|pid| self.os.processes.get(&pid)).ok_or(Errno::ESRCH)?;
        if uid[1] != 0 && target.uid != [uid[0]; 3] {
            return Err(Errno::EPERM.into());
        }
        let file = target.fds.get(target_fd as usize).copied().flatten().ok_or(Errno::EBADF)?.file;
        self.os.files.add_ref(file);
        Ok(self.install_fd(file, true, 0)?)
    }
}
