//! Descriptors of processes.
//!
//! Invariant: one never stands for a later process with the same id, for it knows when its own began.
//!
//! Source: pidfd_open(2), pidfd_send_signal(2), pidfd_getfd(2).

use crate::errno::Errno;
use crate::file::{Kind, O_CLOEXEC, O_NONBLOCK, O_RDWR, Ready};
use crate::kernel::Libos;
use crate::process::Process;
use crate::turn::{Answer, Turn};
use crate::vfs::Node;
use crate::vfs::proc::Proc;

/// One process, for all time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Handle {
    pub(crate) pid: u32,
    pub(crate) started_ns: u64,
}

impl Libos {
    fn handled(&self, handle: Handle) -> Option<&Process> {
        self.processes.get(&handle.pid).filter(|process| process.started_ns == handle.started_ns)
    }

    pub(crate) fn process_ready(&self, handle: Handle) -> Ready {
        Ready::IN.when(self.handled(handle).is_none_or(|process| process.ended.is_some()))
    }
}

impl Turn<'_> {
    pub(crate) fn open_handle(&mut self, handle: Handle, flags: u32) -> Result<u64, Errno> {
        self.open_new(Kind::Process(handle), flags | O_RDWR | O_CLOEXEC, b"anon_inode:[pidfd]")
    }

    pub(crate) fn pidfd_open(&mut self, pid: u32, flags: u32) -> Answer {
        if pid as i32 <= 0 || flags & !O_NONBLOCK != 0 {
            return Err(Errno::EINVAL.into());
        }
        let started_ns = self.os.processes.get(&pid).ok_or(Errno::ESRCH)?.started_ns;
        Ok(self.open_handle(Handle { pid, started_ns }, flags)?)
    }

    /// The process behind a descriptor, unless it is gone.
    pub(crate) fn pid_of(&mut self, fd: u64) -> Result<Option<u32>, Errno> {
        match self.description(fd)?.kind {
            Kind::Process(handle) => Ok(self.os.handled(handle).map(|process| process.id)),
            Kind::Folder(Node::Proc(Proc::Process(pid))) => Ok(Some(pid)),
            _ => Err(Errno::EBADF),
        }
    }

    pub(crate) fn pidfd_send_signal(&mut self, fd: u64, signal: u64, info: u64, flags: u32) -> Answer {
        if flags != 0 {
            return Err(Errno::EINVAL.into());
        }
        let pid = u64::from(self.pid_of(fd)?.ok_or(Errno::ESRCH)?);
        if info == 0 { self.kill(pid, signal) } else { self.sigqueueinfo(pid, None, signal, info) }
    }

    pub(crate) fn pidfd_getfd(&mut self, fd: u64, wanted: u32, flags: u32) -> Answer {
        if flags != 0 {
            return Err(Errno::EINVAL.into());
        }
        let uid = self.process().uid;
        let other = self.pid_of(fd)?.and_then(|pid| self.os.processes.get(&pid)).ok_or(Errno::ESRCH)?;
        if uid[1] != 0 && other.uid != [uid[0]; 3] {
            return Err(Errno::EPERM.into());
        }
        let file = other.fds.get(wanted as usize).copied().flatten().ok_or(Errno::EBADF)?.file;
        self.os.files.share(file);
        Ok(self.new_fd(file, true, 0)?)
    }
}
