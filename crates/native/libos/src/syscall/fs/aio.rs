//! The syscalls of Linux's asynchronous I/O.
//!
//! Source: io_setup(2), io_submit(2), io_getevents(2), io_cancel(2), io_destroy(2); `linux/aio_abi.h`.

use super::io::{Direction, single_buffer};
use crate::abi::{Errno, abi_structs};
use crate::fs::file::FileKind;
use crate::fs::volume::volume_of;
use crate::ids::Ino;
use crate::kernel::aio::{Completion, ContextId, IoEvent, MAX_REQUESTS, ring_bytes};
use crate::syscall::context::{MAX_RW_COUNT, Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::wait_queue::WaitKey;
use alloc::vec::Vec;
use linux_raw_sys::general::{MAP_ANONYMOUS, MAP_PRIVATE, O_NONBLOCK, PROT_READ, PROT_WRITE};

const IOCB_CMD_PREAD: u16 = 0;
const IOCB_CMD_PWRITE: u16 = 1;
const IOCB_CMD_FSYNC: u16 = 2;
const IOCB_CMD_FDSYNC: u16 = 3;
const IOCB_CMD_POLL: u16 = 5;
const IOCB_CMD_PREADV: u16 = 7;
const IOCB_CMD_PWRITEV: u16 = 8;
const IOCB_FLAG_RESFD: u32 = 1;
/// Linux rejects a larger context as invalid, rather than as over the limit.
const MAX_CONTEXT_SIZE: u32 = 1 << 22;

abi_structs! {
    /// `struct iocb`.
    struct Request {
        data: u64,
        key: u32,
        rw_flags: u32,
        opcode: u16,
        priority: i16,
        fd: i32,
        addr: u64,
        len: u64,
        offset: i64,
        reserved: u64,
        flags: u32,
        eventfd: i32,
    }
}

impl SyscallContext<'_> {
    pub(crate) fn sys_io_setup(&mut self, size: u32, id_addr: u64) -> SyscallResult {
        if self.read_value::<u64>(id_addr)? != 0 || size == 0 || size > MAX_CONTEXT_SIZE {
            return Err(Errno::EINVAL.into());
        }
        if size as usize > MAX_REQUESTS {
            return Err(Errno::EAGAIN.into());
        }
        let len = ring_bytes(size);
        let addr = self.sys_mmap(0, len, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0)?;
        if let Err(errno) = self.os.create_aio_context((self.space, addr), size, self.backend) {
            self.sys_munmap(addr, len)?;
            return Err(errno.into());
        }
        if let Err(errno) = self.write_value(id_addr, &addr) {
            self.sys_io_destroy(addr)?;
            return Err(errno.into());
        }
        Ok(0)
    }

    pub(crate) fn sys_io_destroy(&mut self, addr: u64) -> SyscallResult {
        let context = (self.space, addr);
        self.os.cancel_aio_polls(context, &(0..=u64::MAX), self.backend);
        if self.os.aio.has_requests_in_flight(context)? {
            self.enqueue_waiter(WaitKey::Aio(self.space, addr));
            return Err(SyscallExit::Block(Restart::Uninterruptible));
        }
        let len = self.os.destroy_aio_context(context)?;
        self.sys_munmap(addr, len)
    }

    pub(crate) fn sys_io_submit(&mut self, context: u64, count: i64, requests: u64) -> SyscallResult {
        let context = (self.space, context);
        let count = u64::try_from(count).map_err(|_| Errno::EINVAL)?;
        self.os.aio_ring(context, self.backend)?;
        // A write to a stream would take the progress for a count of its own bytes.
        let mut done = core::mem::take(&mut self.task().progress.done);
        while done < count {
            match self.submit(context, requests.wrapping_add(done * size_of::<u64>() as u64)) {
                Ok(()) => done += 1,
                Err(SyscallExit::Error(_)) if done > 0 => break,
                Err(exit) => {
                    self.task().progress.done = done;
                    return Err(exit);
                }
            }
        }
        self.os.fs.poll_disks(&mut self.os.context, self.backend);
        Ok(done)
    }

    /// Runs the request that the pointer at `pointer_addr` points to.
    fn submit(&mut self, context: ContextId, pointer_addr: u64) -> Result<(), SyscallExit> {
        let request_addr = self.read_value(pointer_addr)?;
        let request: Request = self.read_value(request_addr)?;
        if request.reserved != 0 || request.len > i64::MAX as u64 {
            return Err(Errno::EINVAL.into());
        }
        if !self.os.aio_ring(context, self.backend)?.has_room() {
            return Err(Errno::EAGAIN.into());
        }
        let file = self.file(request.fd)?;
        let eventfd = (request.flags & IOCB_FLAG_RESFD != 0).then(|| self.file(request.eventfd)).transpose()?;
        if eventfd.is_some() && !matches!(self.file_description(request.eventfd)?.kind, FileKind::EventFd(_)) {
            return Err(Errno::EINVAL.into());
        }
        let event = IoEvent { data: request.data, request_addr, result: 0, unused: 0 };
        let mut completion = Completion { context, event, eventfd };
        let (result, durable_file) = match request.opcode {
            IOCB_CMD_PREAD | IOCB_CMD_PREADV => self.run_transfer(&request, Direction::Read)?,
            IOCB_CMD_PWRITE | IOCB_CMD_PWRITEV => self.run_transfer(&request, Direction::Write)?,
            IOCB_CMD_FSYNC | IOCB_CMD_FDSYNC
                if (request.addr, request.len, request.offset, request.rw_flags) == (0, 0, 0, 0) =>
            {
                (0, self.sync_target(request.fd)?)
            }
            IOCB_CMD_POLL if (request.len, request.offset, request.rw_flags) == (0, 0, 0) => {
                let events = u16::try_from(request.addr).map_err(|_| Errno::EINVAL)?;
                return Ok(self.os.start_aio_poll(completion, file, events.into(), self.backend)?);
            }
            _ => return Err(Errno::EINVAL.into()),
        };
        // Another thread may receive the event before this one continues.
        self.backend.finish_copies();
        completion.event.result = result;
        self.os.complete_request(completion, durable_file.and_then(volume_of), self.backend);
        Ok(())
    }

    /// Returns the result for the event, and the file that must be durable first. An invalid request gets no event.
    fn run_transfer(&mut self, request: &Request, direction: Direction) -> Result<(i64, Option<Ino>), SyscallExit> {
        let mut transfer = self.begin_transfer(request.fd, direction, None)?;
        transfer.apply_flags(request.rw_flags, direction)?;
        transfer.offset = u64::try_from(request.offset).map_err(|_| Errno::EINVAL)?;
        transfer.is_positional = true;
        transfer.flags |= O_NONBLOCK;
        let iovecs = match request.opcode {
            IOCB_CMD_PREADV | IOCB_CMD_PWRITEV => self.read_iovecs(request.addr, request.len)?,
            _ => single_buffer(request.addr, request.len.min(MAX_RW_COUNT)),
        };
        match self.transfer(&mut transfer, direction, iovecs) {
            Ok(len) if direction == Direction::Write => Ok((len as i64, transfer.durable_file())),
            Ok(len) => Ok((len as i64, None)),
            Err(SyscallExit::Error(errno)) => Ok((-i64::from(errno.0), None)),
            Err(exit) => Err(exit),
        }
    }

    /// As on Linux, only a poll can be cancelled. Its event goes to the ring.
    pub(crate) fn sys_io_cancel(&mut self, context: u64, request: u64) -> SyscallResult {
        self.read_value::<Request>(request)?;
        let is_cancelled = self.os.cancel_aio_polls((self.space, context), &(request..=request), self.backend);
        Err(if is_cancelled { Errno::EINPROGRESS } else { Errno::EINVAL }.into())
    }

    pub(crate) fn sys_io_getevents(
        &mut self,
        context: u64,
        min: i64,
        max: i64,
        addr: u64,
        timeout: u64,
    ) -> SyscallResult {
        self.sys_io_pgetevents(context, min, max, addr, timeout, 0)
    }

    pub(crate) fn sys_io_pgetevents(
        &mut self,
        context: u64,
        min: i64,
        max: i64,
        addr: u64,
        timeout: u64,
        mask: u64,
    ) -> SyscallResult {
        let deadline = self.read_wait_deadline(timeout)?;
        self.install_indirect_wait_mask(mask)?;
        let ring = self.os.aio_ring((self.space, context), self.backend)?;
        let available = i64::from(ring.event_count);
        if min < 0 || min > max {
            return Err(Errno::EINVAL.into());
        }
        if available < min && (available == 0 || !self.has_signal()) {
            self.block_or_time_out(&[WaitKey::Aio(self.space, context)], deadline)?;
        }
        if available == 0 && self.has_signal() {
            return Err(SyscallExit::Block(Restart::Eintr));
        }
        let count = available.min(max) as u32;
        let mut events = Vec::new();
        for index in 0..count {
            events.push(self.read_value::<IoEvent>(ring.event_addr(index))?);
        }
        self.write_value(addr, &events[..])?;
        let (head_addr, head) = ring.head_after(count);
        self.write_value(head_addr, &head)?;
        Ok(count.into())
    }
}
