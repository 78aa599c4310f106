//! `eventfd` and `eventfd2`.

use crate::abi::abi_flags;
use crate::fs::file::{FileKind, O_RDWR};
use crate::syscall::context::{SyscallContext, SyscallResult};

abi_flags! {
    struct EventFdFlags: general { EFD_CLOEXEC EFD_NONBLOCK EFD_SEMAPHORE }
}

impl SyscallContext<'_> {
    pub(crate) fn sys_eventfd(&mut self, count: u32) -> SyscallResult {
        self.sys_eventfd2(count, 0)
    }

    pub(crate) fn sys_eventfd2(&mut self, count: u32, flags: u32) -> SyscallResult {
        let flags = EventFdFlags::parse(flags)?;
        let id = self.os.ipc.eventfds.create_eventfd(count, flags.contains(EventFdFlags::EFD_SEMAPHORE));
        let open_flags = (flags - EventFdFlags::EFD_SEMAPHORE).bits() | O_RDWR;
        Ok(self.open_anonymous(FileKind::EventFd(id), open_flags, b"anon_inode:[eventfd]")?)
    }
}
