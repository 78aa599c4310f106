//! The `epoll` syscalls.
//!
//! Source: epoll_create(2), epoll_ctl(2), epoll_wait(2).

use crate::abi::{Errno, abi_structs};
use crate::fs::epoll::WatchRequest;
use crate::fs::file::FileKind;
use crate::ids::EpollId;
use crate::syscall::context::{SyscallContext, SyscallResult};
use crate::wait_queue::{WaitKey, WaitMode};
use alloc::vec::Vec;
use linux_raw_sys::general::{self, EPOLL_CLOEXEC, EPOLL_CTL_ADD, EPOLL_CTL_DEL, EPOLL_CTL_MOD, O_RDWR};
use pollux_types::VirtTime;

/// The most events that one call returns.
const MAX_EVENTS: u64 = 4096;

abi_structs! {
    /// The structure is packed on x86-64.
    struct EpollEvent = general::epoll_event {
        events: u32,
        data: [u8; 8],
    }
}

impl SyscallContext<'_> {
    pub(crate) fn sys_epoll_create(&mut self, size: i32) -> SyscallResult {
        if size > 0 { self.sys_epoll_create1(0) } else { Err(Errno::EINVAL.into()) }
    }

    pub(crate) fn sys_epoll_create1(&mut self, flags: u32) -> SyscallResult {
        if flags & !EPOLL_CLOEXEC != 0 {
            return Err(Errno::EINVAL.into());
        }
        let id = self.os.fs.create_epoll();
        Ok(self.open_anonymous(FileKind::Epoll(id), flags | O_RDWR, b"anon_inode:[eventpoll]")?)
    }

    fn epoll_of(&mut self, fd: i32) -> Result<EpollId, Errno> {
        if let FileKind::Epoll(id) = self.file_description(fd)?.kind { Ok(id) } else { Err(Errno::EINVAL) }
    }

    pub(crate) fn sys_epoll_ctl(&mut self, epoll_fd: i32, operation: u32, fd: i32, event: u64) -> SyscallResult {
        let event: EpollEvent =
            if operation == EPOLL_CTL_DEL { EpollEvent::default() } else { self.read_value(event)? };
        let epoll_file = self.file(epoll_fd)?;
        let file = self.file(fd)?;
        if self.file_description(fd)?.kind.has_offset() {
            return Err(Errno::EPERM.into());
        }
        let id = self.epoll_of(epoll_fd)?;
        let key = (fd as u32, file);
        match operation {
            _ if epoll_file == file => return Err(Errno::EINVAL.into()),
            EPOLL_CTL_ADD | EPOLL_CTL_MOD => {
                let is_new = operation == EPOLL_CTL_ADD;
                let request = WatchRequest { events: event.events, data: u64::from_ne_bytes(event.data), is_new };
                let state = self.os.poll_events(file);
                self.os.fs.set_epoll_watch(&mut self.os.context, id, key, request, state)?;
            }
            EPOLL_CTL_DEL => self.os.fs.delete_epoll_watch(id, key)?,
            _ => return Err(Errno::EINVAL.into()),
        }
        Ok(0)
    }

    pub(crate) fn sys_epoll_wait(&mut self, fd: i32, addr: u64, max: i32, timeout_ms: i32) -> SyscallResult {
        self.epoll_wait(fd, addr, max, self.deadline_after_ms(timeout_ms))
    }

    pub(crate) fn sys_epoll_pwait(
        &mut self,
        fd: i32,
        addr: u64,
        max: i32,
        timeout_ms: i32,
        mask: u64,
        mask_size: u64,
    ) -> SyscallResult {
        self.install_wait_mask(mask, mask_size)?;
        self.sys_epoll_wait(fd, addr, max, timeout_ms)
    }

    pub(crate) fn sys_epoll_pwait2(
        &mut self,
        fd: i32,
        addr: u64,
        max: i32,
        timeout: u64,
        mask: u64,
        mask_size: u64,
    ) -> SyscallResult {
        let deadline = self.read_wait_deadline(timeout)?;
        self.install_wait_mask(mask, mask_size)?;
        self.epoll_wait(fd, addr, max, deadline)
    }

    fn epoll_wait(&mut self, fd: i32, addr: u64, max: i32, deadline: Option<VirtTime>) -> SyscallResult {
        const SIZE: u64 = size_of::<EpollEvent>() as u64;
        let id = self.epoll_of(fd)?;
        if max <= 0 || max > i32::MAX / SIZE as i32 {
            return Err(Errno::EINVAL.into());
        }
        let room = self.accessible_len(addr, MAX_EVENTS.min(max as u64) * SIZE, true) / SIZE;
        if room == 0 && (addr > i64::MAX as u64 || self.os.has_ready_events(id)) {
            return Err(Errno::EFAULT.into());
        }
        self.page_in_result(addr, room * SIZE)?;
        let events = self.os.take_events(id, room as usize);
        if events.is_empty() {
            return self.block_or_time_out_as(&[WaitKey::Epoll(id)], WaitMode::Consumer, deadline);
        }
        let events: Vec<EpollEvent> =
            events.into_iter().map(|(events, data)| EpollEvent { events, data: data.to_ne_bytes() }).collect();
        self.write_value(addr, &events[..])?;
        Ok(events.len() as u64)
    }
}
