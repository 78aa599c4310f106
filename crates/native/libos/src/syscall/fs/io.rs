//! The `read` and `write` syscall families, for all kinds of files.
//!
//! A blocked write remembers how much it has written. Every write to a regular file, from any syscall, passes through
//! [`SyscallContext::write_regular`].
//!
//! Source: read(2), write(2), readv(2), pipe(7).

pub(crate) use super::buffers::{IoVecs, single_buffer, slice_iovecs, total_len};
use crate::abi::Errno;
use crate::fs::contents::MAX_FILE_SIZE;
use crate::fs::file::{FileKind, O_NONBLOCK, is_readable, is_writable};
use crate::fs::orbit_port;
use crate::fs::vfs::Device;
use crate::ids::{FileId, Ino};
use crate::net::socket::SOCK_STREAM;
use crate::syscall::context::{MAX_RW_COUNT, PATH_MAX, Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::task::signal::SigInfo;
use crate::vma::PAGE;
use crate::wait_queue::{Readiness, WaitKey};
use alloc::vec;
use alloc::vec::Vec;
use linux_raw_sys::general::{
    O_APPEND, O_DIRECT, O_DSYNC, RLIMIT_FSIZE, RWF_APPEND, RWF_DSYNC, RWF_HIPRI, RWF_NOWAIT, RWF_SYNC, SI_USER, SIGPIPE,
};

/// Size of the bounce buffer between a file and guest memory.
pub(super) const COPY_BUFFER_BYTES: u64 = 64 << 10;
/// Maximum bytes per transfer on a pipe, socket or terminal.
const MAX_STREAM_TRANSFER: u64 = 1 << 20;
/// A transfer on a file lets the host check the memory limit after this many bytes.
const SLICE_BYTES: u64 = 8 << 20;
/// The size of `signalfd_siginfo`.
const SIGNAL_RECORD_BYTES: u64 = 128;
const RWF_NOAPPEND: u32 = 0x20;
/// The offset with which `preadv2` and `pwritev2` use the file offset.
const CURRENT_OFFSET: i64 = -1;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Direction {
    Read,
    Write,
}

/// An open file as one transfer sees it.
pub(super) struct Transfer {
    pub(super) file: FileId,
    pub(super) kind: FileKind,
    pub(super) flags: u32,
    pub(super) offset: u64,
    /// The caller gave the offset, so the file offset stays as it is.
    pub(super) is_positional: bool,
    /// `RWF_NOWAIT`. Unlike `O_NONBLOCK`, it also applies to regular files.
    pub(super) avoids_disk: bool,
}

impl Transfer {
    /// Applies the `RWF_*` flags of `preadv2` or `pwritev2`. `RWF_HIPRI` has no effect on buffered I/O.
    pub(super) fn apply_flags(&mut self, rwf: u32, direction: Direction) -> Result<(), Errno> {
        // As ext4 does, this rejects `RWF_NOWAIT` for buffered writes.
        let must_wait =
            direction == Direction::Write && matches!(self.kind, FileKind::File(_)) && self.flags & O_DIRECT == 0;
        if rwf & !(RWF_HIPRI | RWF_DSYNC | RWF_SYNC | RWF_NOWAIT | RWF_APPEND | RWF_NOAPPEND) != 0
            || (must_wait && rwf & RWF_NOWAIT != 0)
        {
            return Err(Errno::EOPNOTSUPP);
        }
        if rwf & RWF_APPEND != 0 && rwf & RWF_NOAPPEND != 0 {
            return Err(Errno::EINVAL);
        }
        for (bits, flag) in [(RWF_DSYNC | RWF_SYNC, O_DSYNC), (RWF_NOWAIT, O_NONBLOCK), (RWF_APPEND, O_APPEND)] {
            if rwf & bits != 0 {
                self.flags |= flag;
            }
        }
        self.avoids_disk = rwf & RWF_NOWAIT != 0;
        if rwf & RWF_NOAPPEND != 0 {
            self.flags &= !O_APPEND;
        }
        Ok(())
    }

    pub(super) fn is_blocking(&self) -> bool {
        self.flags & O_NONBLOCK == 0
    }

    /// Returns the file whose changes must be durable before a write completes.
    pub(super) fn durable_file(&self) -> Option<Ino> {
        match self.kind {
            FileKind::File(ino) if self.flags & O_DSYNC != 0 => Some(ino),
            _ => None,
        }
    }
}

impl SyscallContext<'_> {
    pub(crate) fn sys_read(&mut self, fd: i32, addr: u64, len: u64) -> SyscallResult {
        self.transfer_buffer(fd, Direction::Read, (addr, len), None)
    }

    pub(crate) fn sys_write(&mut self, fd: i32, addr: u64, len: u64) -> SyscallResult {
        self.transfer_buffer(fd, Direction::Write, (addr, len), None)
    }

    pub(crate) fn sys_pread64(&mut self, fd: i32, addr: u64, len: u64, offset: i64) -> SyscallResult {
        self.transfer_buffer(fd, Direction::Read, (addr, len), Some(offset))
    }

    pub(crate) fn sys_pwrite64(&mut self, fd: i32, addr: u64, len: u64, offset: i64) -> SyscallResult {
        self.transfer_buffer(fd, Direction::Write, (addr, len), Some(offset))
    }

    pub(crate) fn sys_readv(&mut self, fd: i32, iovecs: u64, count: u32) -> SyscallResult {
        self.transfer_vector(fd, Direction::Read, (iovecs, count), None, 0)
    }

    pub(crate) fn sys_writev(&mut self, fd: i32, iovecs: u64, count: u32) -> SyscallResult {
        self.transfer_vector(fd, Direction::Write, (iovecs, count), None, 0)
    }

    pub(crate) fn sys_preadv(&mut self, fd: i32, iovecs: u64, count: u32, offset: i64) -> SyscallResult {
        self.transfer_vector(fd, Direction::Read, (iovecs, count), Some(offset), 0)
    }

    pub(crate) fn sys_pwritev(&mut self, fd: i32, iovecs: u64, count: u32, offset: i64) -> SyscallResult {
        self.transfer_vector(fd, Direction::Write, (iovecs, count), Some(offset), 0)
    }

    pub(crate) fn sys_preadv2(&mut self, args: [u64; 6]) -> SyscallResult {
        self.transfer_vector_with_flags(Direction::Read, args)
    }

    pub(crate) fn sys_pwritev2(&mut self, args: [u64; 6]) -> SyscallResult {
        self.transfer_vector_with_flags(Direction::Write, args)
    }

    fn transfer_vector_with_flags(&mut self, direction: Direction, args: [u64; 6]) -> SyscallResult {
        // The fifth argument is the upper half of the offset on 32-bit machines.
        let [fd, iovecs, count, offset, _, flags] = args;
        let offset = Some(offset as i64).filter(|&offset| offset != CURRENT_OFFSET);
        self.transfer_vector(fd as i32, direction, (iovecs, count as u32), offset, flags as u32)
    }

    pub(crate) fn sys_lseek(&mut self, fd: i32, offset: i64, whence: u32) -> SyscallResult {
        let file = self.file(fd)?;
        Ok(self.os.fs.seek(file, offset, whence)?)
    }

    /// Looks up a descriptor that must be open in `direction`, and must have an offset if one is given.
    pub(super) fn begin_transfer(
        &mut self,
        fd: i32,
        direction: Direction,
        offset: Option<i64>,
    ) -> Result<Transfer, Errno> {
        let offset = offset.map(u64::try_from).transpose().map_err(|_| Errno::EINVAL)?;
        let file = self.file(fd)?;
        let description = self.os.fs.file(file).ok_or(Errno::EBADF)?;
        let kind = description.kind.clone();
        let flags = description.flags;
        if offset.is_some() && !kind.has_offset() {
            return Err(Errno::ESPIPE);
        }
        if !(if direction == Direction::Read { is_readable(flags) } else { is_writable(flags) }) {
            return Err(Errno::EBADF);
        }
        Ok(Transfer {
            file,
            kind,
            flags,
            offset: offset.unwrap_or(description.offset),
            is_positional: offset.is_some(),
            avoids_disk: false,
        })
    }

    fn transfer_buffer(
        &mut self,
        fd: i32,
        direction: Direction,
        (addr, len): (u64, u64),
        offset: Option<i64>,
    ) -> SyscallResult {
        let mut transfer = self.begin_transfer(fd, direction, offset)?;
        if len > i64::MAX as u64 {
            return Err(Errno::EFAULT.into());
        }
        let len = self.transfer(&mut transfer, direction, single_buffer(addr, len.min(MAX_RW_COUNT)))?;
        if direction == Direction::Write { self.finish_write(&transfer, len) } else { Ok(len) }
    }

    fn transfer_vector(
        &mut self,
        fd: i32,
        direction: Direction,
        (addr, count): (u64, u32),
        offset: Option<i64>,
        rwf: u32,
    ) -> SyscallResult {
        let mut transfer = self.begin_transfer(fd, direction, offset)?;
        let iovecs = self.read_iovecs(addr, count.into())?;
        if total_len(&iovecs) == 0 {
            return Ok(0);
        }
        transfer.apply_flags(rwf, direction)?;
        let len = self.transfer(&mut transfer, direction, iovecs)?;
        if direction == Direction::Write { self.finish_write(&transfer, len) } else { Ok(len) }
    }

    /// Moves data between a file and guest buffers. Does not wait for durability.
    pub(super) fn transfer(&mut self, transfer: &mut Transfer, direction: Direction, iovecs: IoVecs) -> SyscallResult {
        if transfer.offset.saturating_add(total_len(&iovecs)) > i64::MAX as u64 {
            return Err(Errno::EINVAL.into());
        }
        let len = match self.os.fs.has_paged_files() && matches!(transfer.kind, FileKind::File(_)) {
            true => self.transfer_in_windows(transfer, direction, &iovecs),
            false => self.transfer_in_slices(transfer, direction, iovecs),
        }?;
        self.os.tasks.count_io(direction as usize, len);
        Ok(len)
    }

    /// Moves all data of a regular file, although the buffers may be in mapped files that do not fit into memory.
    fn transfer_in_windows(&mut self, transfer: &mut Transfer, direction: Direction, iovecs: &IoVecs) -> SyscallResult {
        let mut done = core::mem::take(&mut self.task().progress.window_bytes);
        transfer.offset += if transfer.is_positional { done } else { 0 };
        loop {
            let window_len =
                self.os.memory.paging_window(&self.os.fs, self.space, &slice_iovecs(iovecs, done, u64::MAX));
            match self.transfer_in_slices(transfer, direction, slice_iovecs(iovecs, done, window_len)) {
                Ok(len) if len < window_len || done + len == total_len(iovecs) => return Ok(done + len),
                Ok(len) => done += len,
                Err(SyscallExit::Error(_)) if done > 0 => return Ok(done),
                Err(exit) => {
                    self.task().progress.window_bytes = done;
                    return Err(exit);
                }
            }
            self.os.fs.end_paging_use(self.tid);
            self.os.fs.enforce_paging_limit(self.backend);
        }
    }

    fn transfer_in_slices(&mut self, transfer: &mut Transfer, direction: Direction, iovecs: IoVecs) -> SyscallResult {
        let may_allocate = match (&transfer.kind, direction) {
            (FileKind::File(_) | FileKind::Device(_), Direction::Read) => true,
            // A write to a volume waits for the disk instead.
            (&FileKind::File(ino), Direction::Write) => {
                self.os.fs.vfs().disk_of(ino).is_none() || self.task().progress.sliced_bytes > 0
            }
            _ => false,
        };
        match may_allocate && total_len(&iovecs) > SLICE_BYTES {
            true => self.transfer_next_slice(transfer, direction, &iovecs),
            false => self.transfer_at_once(transfer, direction, iovecs),
        }
    }

    fn transfer_at_once(&mut self, transfer: &mut Transfer, direction: Direction, iovecs: IoVecs) -> SyscallResult {
        match direction {
            Direction::Read => self.read_to_guest(transfer, iovecs),
            Direction::Write => self.write_from_guest(transfer, iovecs),
        }
    }

    /// Continues a transfer that could allocate gigabytes. After each slice it waits for a measurement, during which no
    /// other thread runs, and the caller can be killed.
    fn transfer_next_slice(&mut self, transfer: &mut Transfer, direction: Direction, iovecs: &IoVecs) -> SyscallResult {
        let done = core::mem::take(&mut self.task().progress.sliced_bytes);
        transfer.offset += if transfer.is_positional { done } else { 0 };
        let result = self.transfer_at_once(transfer, direction, slice_iovecs(iovecs, done, SLICE_BYTES));
        // Only a write that starts at the limit raises `SIGXFSZ`.
        let is_at_limit = direction == Direction::Write && transfer.offset >= self.process().limits.soft(RLIMIT_FSIZE);
        match result {
            Ok(SLICE_BYTES) if done + SLICE_BYTES < total_len(iovecs) && !is_at_limit => {
                self.task().progress.sliced_bytes = done + SLICE_BYTES;
                self.os.memory.request_measurement(&mut self.os.context, &mut self.os.tasks, self.tid, None);
                Err(SyscallExit::Block(Restart::Uninterruptible))
            }
            Ok(len) => Ok(done + len),
            Err(SyscallExit::Error(_)) if done > 0 => Ok(done),
            Err(exit) => {
                self.task().progress.sliced_bytes = done;
                Err(exit)
            }
        }
    }

    /// Moves the offset past `len` transferred bytes.
    pub(super) fn advance(&mut self, transfer: &mut Transfer, len: u64) {
        transfer.offset += len;
        if !transfer.is_positional
            && let Some(description) = self.os.fs.file_mut(transfer.file)
        {
            description.offset = transfer.offset;
        }
    }

    /// Returns `written`. With `O_SYNC` or `O_DSYNC`, first waits until the data is durable.
    pub(super) fn finish_write(&mut self, target: &Transfer, written: u64) -> SyscallResult {
        match target.durable_file() {
            Some(ino) if written > 0 => self.sync_volume(ino, written),
            _ => Ok(written),
        }
    }

    fn read_to_guest(&mut self, source: &mut Transfer, iovecs: IoVecs) -> SyscallResult {
        let requested = total_len(&iovecs);
        let is_counter = matches!(source.kind, FileKind::EventFd(_) | FileKind::TimerFd(_));
        match source.kind {
            FileKind::Directory(_) => return Err(Errno::EISDIR.into()),
            FileKind::SignalFd(_) | FileKind::Inotify(_) => {}
            FileKind::Epoll(_) | FileKind::PidFd(_) => return Err(Errno::EINVAL.into()),
            _ if requested == 0 && !is_counter => return Ok(0),
            _ => {}
        }
        let iovecs = match self.accessible_prefix(iovecs, true) {
            Ok(usable) => usable,
            Err(Errno::WAIT_FOR_DISK) => return Err(SyscallExit::WaitForDisk),
            // The buffer is not checked if there is no data to copy.
            Err(_) if !self.os.has_data(source.file, source.offset) => IoVecs::new(),
            Err(errno) if matches!(source.kind, FileKind::SignalFd(_)) => {
                // One signal is consumed even if the copy faults.
                self.read_stream(source, requested.min(SIGNAL_RECORD_BYTES) as usize)?;
                return Err(errno.into());
            }
            Err(errno) => {
                // A datagram or counter value is consumed even if the copy faults.
                let is_empty = (is_counter || self.is_message_socket(&source.kind))
                    && self.read_stream(source, requested as usize)?.is_empty();
                return if is_empty { Ok(0) } else { Err(errno.into()) };
            }
        };
        let len = total_len(&iovecs);
        if !source.kind.has_offset() {
            let bytes =
                self.read_stream(source, if len == 0 { requested } else { len }.min(MAX_STREAM_TRANSFER) as usize)?;
            self.scatter(&iovecs, &bytes)?;
            return Ok(bytes.len() as u64);
        }
        if let FileKind::File(ino) = source.kind
            && self.os.fs.vfs().disk_of(ino).is_some()
        {
            return self.read_from_volume(source, ino, &iovecs);
        }
        let mut buffer = vec![0; len.min(COPY_BUFFER_BYTES) as usize];
        let mut done = 0;
        while done < len {
            let chunk = &mut buffer[..(len - done).min(COPY_BUFFER_BYTES) as usize];
            let read = self.read_at(source, source.offset + done, chunk)?;
            self.scatter(&slice_iovecs(&iovecs, done, read as u64), &chunk[..read])?;
            done += read as u64;
            if read < chunk.len() {
                break;
            }
        }
        self.advance(source, done);
        Ok(done)
    }

    fn is_message_socket(&self, kind: &FileKind) -> bool {
        matches!(*kind, FileKind::Socket(id) if self.os.network.socket(id).is_ok_and(|socket| socket.kind != SOCK_STREAM))
    }

    /// Reads from a file that has an offset, without moving it.
    pub(super) fn read_at(&mut self, source: &mut Transfer, offset: u64, to: &mut [u8]) -> Result<usize, SyscallExit> {
        match &mut source.kind {
            &mut FileKind::File(ino) => {
                let read = self.os.fs.read_file(ino, offset, to, self.backend)?;
                if !to.is_empty() {
                    self.os.fs.record_read(&mut self.os.context, ino, source.flags, read > 0);
                }
                return Ok(read);
            }
            &mut FileKind::Memory(program) => {
                self.wait_for_detached(
                    self.os.tasks.space_of(program).is_some_and(|space| self.os.tasks.is_detached(space)),
                )?;
                return Ok(self.os.memory.read_process_memory(
                    &self.os.tasks,
                    &self.os.fs,
                    program,
                    offset,
                    to,
                    self.backend,
                )?);
            }
            FileKind::Synthetic(text) => {
                if offset == 0 || text.is_empty() {
                    *text = self.regenerate_file(source.file)?;
                }
                let rest = text.get(offset as usize..).unwrap_or_default();
                let len = rest.len().min(to.len());
                to[..len].copy_from_slice(&rest[..len]);
                return Ok(len);
            }
            FileKind::Device(Device::Null) => return Ok(0),
            FileKind::Device(Device::Zero | Device::Full) => to.fill(0),
            FileKind::Device(Device::Random) => self.os.system.fill_random(to),
            FileKind::Device(_) => return Err(Errno::ENXIO.into()),
            _ => return Err(Errno::EINVAL.into()),
        }
        Ok(to.len())
    }

    /// Reads up to `max` bytes from a file that can block.
    pub(super) fn read_stream(&mut self, source: &Transfer, max: usize) -> Result<Vec<u8>, SyscallExit> {
        // What terminals and signalfds return depends on the calling thread.
        let (data, key) = match source.kind {
            FileKind::Terminal(end) => (self.read_terminal(end, max, source.is_blocking())?, WaitKey::Terminal(end.id)),
            FileKind::SignalFd(mask) => (self.take_signals(mask, max)?, WaitKey::Signal(self.pid)),
            FileKind::Socket(id) if source.is_blocking() && self.is_below_low_water(id, max) => {
                (None, WaitKey::Socket(id))
            }
            _ => self.os.read_stream(&source.kind, max)?,
        };
        match data {
            Some(bytes) => Ok(bytes),
            None if !source.is_blocking() || self.task().progress.timed_out => Err(Errno::EAGAIN.into()),
            None if matches!(key, WaitKey::Socket(id) if self.os.network.socket(id)?.is_read_shut) => Ok(Vec::new()),
            None => {
                self.enqueue_reader(key);
                Err(SyscallExit::Block(self.set_socket_deadline(key, Direction::Read)))
            }
        }
    }

    /// Applies `SO_RCVTIMEO` or `SO_SNDTIMEO` to a wait for a socket, and returns what a signal does to the wait.
    pub(super) fn set_socket_deadline(&mut self, key: WaitKey, direction: Direction) -> Restart {
        let WaitKey::Socket(id) = key else { return Restart::IfRequested };
        self.apply_socket_timeout(id, direction == Direction::Read)
    }

    fn write_from_guest(&mut self, target: &mut Transfer, iovecs: IoVecs) -> SyscallResult {
        let len = total_len(&iovecs);
        match target.kind {
            FileKind::Device(device) => device.check_write()?,
            FileKind::Terminal(end) => self.check_terminal_write(end)?,
            _ => {}
        }
        if (len == 0 && (target.kind.has_offset() || target.kind.pipe().is_some()))
            || matches!(target.kind, FileKind::Device(Device::Null | Device::Zero))
        {
            return Ok(len);
        }
        let iovecs = match self.accessible_prefix(iovecs, false) {
            Ok(usable) => usable,
            Err(Errno::WAIT_FOR_DISK) => return Err(SyscallExit::WaitForDisk),
            Err(_) => return Err(self.fail_write_from_bad_buffer(target, len).into()),
        };
        let len = total_len(&iovecs);
        if let FileKind::File(ino) = target.kind {
            match self.move_to_layer(ino, target.offset.saturating_add(len)) {
                Err(Errno::WAIT_FOR_DISK) if target.avoids_disk => return Err(Errno::EAGAIN.into()),
                result => result?,
            }
        }
        match target.kind {
            FileKind::File(ino) if self.os.fs.vfs().disk_of(ino).is_some() => {
                self.write_to_volume(target, ino, &iovecs)
            }
            FileKind::File(ino) => self.write_regular(target, ino, len, |context, done, max| {
                context.gather(&slice_iovecs(&iovecs, done, max))
            }),
            FileKind::Memory(program) => {
                self.wait_for_detached(
                    self.os.tasks.space_of(program).is_some_and(|space| self.os.tasks.is_detached(space)),
                )?;
                let bytes = self.gather(&slice_iovecs(&iovecs, 0, MAX_STREAM_TRANSFER))?;
                let written = self.os.memory.write_process_memory(
                    &self.os.tasks,
                    &self.os.fs,
                    program,
                    target.offset,
                    &bytes,
                    self.backend,
                )?;
                self.advance(target, written);
                Ok(written)
            }
            FileKind::Synthetic(_) => {
                let bytes = self.gather(&slice_iovecs(&iovecs, 0, PATH_MAX as u64))?;
                self.write_generated_file(target.file, &bytes)?;
                Ok(len)
            }
            FileKind::Device(_) => Ok(len),
            _ => self.write_stream(target, &iovecs),
        }
    }

    /// Returns the error of a write whose buffer is inaccessible. The file's own errors come first.
    fn fail_write_from_bad_buffer(&mut self, target: &Transfer, len: u64) -> Errno {
        let errno = match target.kind {
            FileKind::PipeWriter(_) if self.os.poll_file(target.file).0.0 & Readiness::ERR.0 != 0 => Errno::EPIPE,
            FileKind::Socket(id) => self.os.network.take_send_error(&mut self.os.context, id).unwrap_or(Errno::EFAULT),
            FileKind::EventFd(_) if len != size_of::<u64>() as u64 => Errno::EINVAL,
            _ => Errno::EFAULT,
        };
        if errno == Errno::EPIPE && !self.is_message_socket(&target.kind) {
            self.raise_sigpipe();
        }
        errno
    }

    pub(crate) fn raise_sigpipe(&mut self) {
        self.raise(SIGPIPE);
    }

    /// Signals the calling thread about its own syscall. Linux names the process itself as the sender.
    pub(crate) fn raise(&mut self, signal: u32) {
        let sender = (self.pid, self.credentials().uid().real);
        self.os.tasks.send_to_task(
            &mut self.os.context,
            self.tid,
            SigInfo::from_process(signal, SI_USER as i32, sender, 0),
        );
    }

    /// Writes up to `len` bytes to a regular file, and advances the offset. `chunk(done, max)` supplies the data.
    ///
    /// Applies the limit on dirty data, `O_APPEND` and `RLIMIT_FSIZE`, and updates the file's times and privileges.
    /// Blocks only before it writes anything, so it may write only a part to a volume.
    pub(super) fn write_regular(
        &mut self,
        target: &mut Transfer,
        ino: Ino,
        len: u64,
        mut chunk: impl FnMut(&mut Self, u64, u64) -> Result<Vec<u8>, Errno>,
    ) -> SyscallResult {
        self.move_to_layer(ino, target.offset.saturating_add(len))?;
        self.wait_to_write(ino)?;
        if target.flags & O_APPEND != 0 {
            target.offset = self.os.fs.contents(ino)?.size();
        }
        let mut len =
            len.min(self.check_file_size_limit(target.offset)?).min(MAX_FILE_SIZE.saturating_sub(target.offset).max(1));
        // Parts end at a page, since a write to part of a page on a volume must read it first.
        let max_len = self.os.fs.max_write_bytes() - target.offset % PAGE;
        if let Some(mut file) = self.os.fs.volume_file(ino, self.backend) {
            len = len.min(max_len);
            file.prepare_write(target.offset..target.offset + len)?;
        }
        let mut done = 0;
        while done < len {
            let bytes = chunk(self, done, (len - done).min(COPY_BUFFER_BYTES - (target.offset + done) % PAGE))?;
            match self.os.fs.write_file(&mut self.os.context, ino, target.offset + done, &bytes, self.backend) {
                Ok(written) => done += written as u64,
                Err(errno) if done == 0 => return Err(errno.into()),
                Err(_) => break,
            }
        }
        self.os.fs.record_write(&self.os.context, &self.os.tasks, self.pid, ino)?;
        self.advance(target, done);
        Ok(done)
    }

    /// Writes to a file that can block.
    fn write_stream(&mut self, target: &Transfer, iovecs: &IoVecs) -> SyscallResult {
        let mut done = self.task().progress.done;
        if let FileKind::Socket(id) = target.kind
            && let Some(errno) = self.take_error_after_wait(id)
        {
            return if done > 0 { Ok(done) } else { Err(errno.into()) };
        }
        let (len, max) = match target.kind {
            // An eventfd takes one value from the first buffer.
            FileKind::EventFd(_) => {
                let len = iovecs.first().map_or(0, |buffer| buffer.1);
                (len, len.min(COPY_BUFFER_BYTES))
            }
            FileKind::OrbitPort => (total_len(iovecs).min(orbit_port::MAX_WRITE_BYTES), orbit_port::MAX_WRITE_BYTES),
            _ => (total_len(iovecs), MAX_STREAM_TRANSFER),
        };
        loop {
            let max =
                if let FileKind::Socket(id) = target.kind { self.os.network.send_size_limit(id, max) } else { max };
            let bytes = self.gather(&slice_iovecs(iovecs, done, max))?;
            let (accepted, key) = self.os.write_stream(&target.kind, target.flags, &bytes).ok_or(Errno::EINVAL)?;
            // A file that took everything, such as the console, may never signal free space. Nor may a socket whose
            // buffer has just grown.
            if let Ok(written @ 1..) = accepted
                && (written == bytes.len() || matches!(key, WaitKey::Socket(_)))
                && done + (written as u64) < len
            {
                done += written as u64;
                continue;
            }
            let result = self.complete_stream_write(accepted, done, len, target.is_blocking(), key);
            if matches!(result, Err(SyscallExit::Block(_))) {
                return Err(SyscallExit::Block(self.set_socket_deadline(key, Direction::Write)));
            }
            return result;
        }
    }

    /// Returns or blocks after a partial write of `len` bytes in total. Earlier attempts wrote `done` bytes, and this
    /// attempt wrote `accepted` bytes.
    pub(crate) fn complete_stream_write(
        &mut self,
        accepted: Result<usize, Errno>,
        done: u64,
        len: u64,
        blocking: bool,
        key: WaitKey,
    ) -> SyscallResult {
        let done = match accepted {
            Ok(accepted) => done + accepted as u64,
            Err(errno) => {
                // A socket raises the signal only if it reports the error. A pipe also does after a partial write.
                let raises = match key {
                    WaitKey::Socket(id) => done == 0 && !self.is_message_socket(&FileKind::Socket(id)),
                    _ => true,
                };
                if errno == Errno::EPIPE && raises {
                    self.raise_sigpipe();
                }
                return if done > 0 { Ok(done) } else { Err(errno.into()) };
            }
        };
        if done >= len {
            return Ok(done);
        }
        self.os.fs.await_space(key);
        if !blocking || self.task().progress.timed_out || (done > 0 && self.has_signal()) {
            return if done > 0 { Ok(done) } else { Err(Errno::EAGAIN.into()) };
        }
        self.task().progress.done = done;
        self.enqueue_writer(key);
        Err(SyscallExit::Block(Restart::IfRequested))
    }
}
