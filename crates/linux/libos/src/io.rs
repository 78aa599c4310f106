//! The `read` and `write` syscall families, for all file types.
//!
//! Guest buffers are validated first and truncated at the first inaccessible byte, so a fault never loses
//! stream data. A blocked write remembers how much it has written.

use crate::context::{MAX_RW_COUNT, SyscallContext, SyscallExit, SyscallResult};
use crate::errno::Errno;
use crate::file::{FileKind, O_APPEND, O_DSYNC, O_NONBLOCK, O_PATH, OpenFile, Readiness, is_readable, is_writable};
use crate::inotify;
use crate::signal::{self, SIGPIPE, SigInfo};
use crate::socket::SOCK_STREAM;
use crate::vfs::{Device, Ino};
use crate::wait_queue::WaitKey;
use alloc::vec;
use alloc::vec::Vec;

/// Size of the bounce buffer between a file and guest memory.
const COPY_BUFFER_BYTES: usize = 64 << 10;
/// Maximum bytes per transfer on a pipe, socket or terminal.
const MAX_STREAM_TRANSFER: u64 = 1 << 20;

/// A hint to poll for completion, which has no effect on buffered I/O.
const RWF_HIPRI: u32 = 1;
const RWF_DSYNC: u32 = 2;
const RWF_SYNC: u32 = 4;
const RWF_NOWAIT: u32 = 8;
const RWF_APPEND: u32 = 0x10;
const RWF_NOAPPEND: u32 = 0x20;

/// Applies the `RWF_*` flags of `preadv2` or `pwritev2` to the open flags, for one transfer.
fn transfer_flags(mut flags: u32, rwf: u32) -> Result<u32, Errno> {
    if rwf & !(RWF_HIPRI | RWF_DSYNC | RWF_SYNC | RWF_NOWAIT | RWF_APPEND | RWF_NOAPPEND) != 0 {
        return Err(Errno::EOPNOTSUPP);
    }
    if rwf & RWF_APPEND != 0 && rwf & RWF_NOAPPEND != 0 {
        return Err(Errno::EINVAL);
    }
    for (rwf_bits, flag) in [(RWF_DSYNC | RWF_SYNC, O_DSYNC), (RWF_NOWAIT, O_NONBLOCK), (RWF_APPEND, O_APPEND)] {
        if rwf & rwf_bits != 0 {
            flags |= flag;
        }
    }
    Ok(if rwf & RWF_NOAPPEND != 0 { flags & !O_APPEND } else { flags })
}

/// Guest buffers as address and length.
pub(crate) type IoVecs = Vec<(u64, u64)>;

pub(crate) fn total_len(iovecs: &IoVecs) -> u64 {
    iovecs.iter().map(|chunk| chunk.1).sum()
}

fn is_path(description: &OpenFile) -> bool {
    description.kind == FileKind::Path || description.flags & O_PATH != 0
}

/// Skips `skip` bytes and returns at most the next `max`.
pub(crate) fn slice_iovecs(iovecs: &IoVecs, mut skip: u64, mut max: u64) -> IoVecs {
    let mut remaining = Vec::new();
    for &(addr, len) in iovecs {
        let skipped = skip.min(len);
        skip -= skipped;
        let len = (len - skipped).min(max);
        max -= len;
        if len > 0 {
            remaining.push((addr + skipped, len));
        }
    }
    remaining
}

impl SyscallContext<'_> {
    /// Truncates the buffers at the first inaccessible byte. Fails with `EFAULT` if nothing remains.
    pub(crate) fn accessible_prefix(&mut self, iovecs: IoVecs, is_write: bool) -> Result<IoVecs, Errno> {
        let mut usable = Vec::with_capacity(iovecs.len());
        for (addr, len) in iovecs {
            let available = self.accessible_len(addr, len, is_write);
            if available > 0 {
                usable.push((addr, available));
            }
            if available < len {
                return if usable.is_empty() { Err(Errno::EFAULT) } else { Ok(usable) };
            }
        }
        Ok(usable)
    }

    /// Copies `bytes` into validated guest buffers.
    pub(crate) fn scatter(&mut self, iovecs: &IoVecs, bytes: &[u8]) -> Result<(), Errno> {
        let mut rest = bytes;
        for &(addr, len) in iovecs {
            let (chunk, remainder) = rest.split_at(rest.len().min(len as usize));
            if chunk.is_empty() {
                break;
            }
            self.backend.write(self.space, addr, chunk).map_err(|_| Errno::EFAULT)?;
            rest = remainder;
        }
        Ok(())
    }

    /// Concatenates the contents of validated guest buffers.
    pub(crate) fn gather(&mut self, iovecs: &IoVecs) -> Result<Vec<u8>, Errno> {
        let mut bytes = vec![0; total_len(iovecs) as usize];
        let mut at = 0;
        for &(addr, len) in iovecs {
            let end = at + len as usize;
            self.backend.read(self.space, addr, &mut bytes[at..end]).map_err(|_| Errno::EFAULT)?;
            at = end;
        }
        Ok(bytes)
    }

    pub(crate) fn sys_read(&mut self, fd: u64, addr: u64, len: u64) -> SyscallResult {
        self.read_iovecs_from(fd, vec![(addr, len.min(MAX_RW_COUNT))], None, 0)
    }

    pub(crate) fn sys_write(&mut self, fd: u64, addr: u64, len: u64) -> SyscallResult {
        self.write_iovecs_to(fd, vec![(addr, len.min(MAX_RW_COUNT))], None, 0)
    }

    pub(crate) fn pread(&mut self, fd: u64, addr: u64, len: u64, at: u64) -> SyscallResult {
        self.read_iovecs_from(fd, vec![(addr, len.min(MAX_RW_COUNT))], Some(at), 0)
    }

    pub(crate) fn pwrite(&mut self, fd: u64, addr: u64, len: u64, at: u64) -> SyscallResult {
        self.write_iovecs_to(fd, vec![(addr, len.min(MAX_RW_COUNT))], Some(at), 0)
    }

    /// Implements `readv`, `preadv` and `preadv2`.
    pub(crate) fn readv(&mut self, fd: u64, iovecs: u64, count: u64, at: Option<u64>, rwf: u32) -> SyscallResult {
        self.check_access_mode(fd, false)?;
        let iovecs = self.read_iovecs(iovecs, count)?;
        if total_len(&iovecs) == 0 {
            return Ok(0);
        }
        self.read_iovecs_from(fd, iovecs, at, rwf)
    }

    pub(crate) fn writev(&mut self, fd: u64, iovecs: u64, count: u64, at: Option<u64>, rwf: u32) -> SyscallResult {
        self.check_access_mode(fd, true)?;
        let iovecs = self.read_iovecs(iovecs, count)?;
        if total_len(&iovecs) == 0 {
            return Ok(0);
        }
        self.write_iovecs_to(fd, iovecs, at, rwf)
    }

    /// Implements `fadvise64` and `readahead` as no-ops, since all files are in memory.
    pub(crate) fn advise(&mut self, fd: u64, is_readahead: bool) -> SyscallResult {
        match self.file_description(fd)?.kind {
            FileKind::File(_) => Ok(0),
            _ if is_readahead => Err(Errno::EINVAL.into()),
            FileKind::PipeReader(_) | FileKind::PipeWriter(_) | FileKind::PipeReadWrite(_) => Err(Errno::ESPIPE.into()),
            _ => Ok(0),
        }
    }

    /// Fails with `EBADF` unless the descriptor is open for this direction.
    pub(crate) fn check_access_mode(&mut self, fd: u64, writes: bool) -> Result<(), Errno> {
        let description = self.file_description(fd)?;
        let allowed = if writes { is_writable(description.flags) } else { is_readable(description.flags) };
        if allowed && !is_path(description) { Ok(()) } else { Err(Errno::EBADF) }
    }

    /// Validates an explicit offset. Linux does this before any other check.
    fn check_offset(&mut self, fd: u64, at: Option<u64>) -> Result<(), Errno> {
        let Some(at) = at else { return Ok(()) };
        if at > i64::MAX as u64 {
            return Err(Errno::EINVAL);
        }
        match self.file_description(fd)?.kind {
            FileKind::File(_)
            | FileKind::Synthetic(_)
            | FileKind::Device(_)
            | FileKind::Directory(_)
            | FileKind::Path => Ok(()),
            _ => Err(Errno::ESPIPE),
        }
    }

    fn read_iovecs_from(&mut self, fd: u64, iovecs: IoVecs, at: Option<u64>, rwf: u32) -> SyscallResult {
        self.check_offset(fd, at)?;
        self.check_access_mode(fd, false)?;
        let file = self.file(fd)?;
        let description = self.file_description(fd)?;
        let (kind, offset) = (description.kind.clone(), description.offset);
        let flags = transfer_flags(description.flags, rwf)?;
        if total_len(&iovecs) == 0
            && !matches!(
                kind,
                FileKind::Directory(_) | FileKind::EventFd(_) | FileKind::TimerFd(_) | FileKind::SignalFd(_)
            )
        {
            return Ok(0);
        }
        if matches!(kind, FileKind::Directory(_)) {
            return Err(Errno::EISDIR.into());
        }
        let requested = total_len(&iovecs);
        let iovecs = match self.accessible_prefix(iovecs, true) {
            // The buffer is not checked if there is no data to copy.
            Err(Errno::EFAULT) if !self.os.has_data(file) => Vec::new(),
            Err(Errno::EFAULT) => {
                // A datagram or counter value is consumed even if the copy faults.
                let is_discarded = match kind {
                    FileKind::Socket(socket) => self.os.socket(socket)?.kind != SOCK_STREAM,
                    _ => matches!(kind, FileKind::EventFd(_) | FileKind::TimerFd(_)),
                };
                if is_discarded && self.read_stream(&kind, flags, requested as usize)?.is_empty() {
                    return Ok(0);
                }
                return Err(Errno::EFAULT.into());
            }
            usable => usable?,
        };
        let from = at.unwrap_or(offset);
        let read = match kind {
            FileKind::File(ino) => self.read_from_file(ino, from, &iovecs)?,
            FileKind::Synthetic(text) => {
                let text = if from == 0 { self.os.regenerate_file(file, self.backend).unwrap_or(text) } else { text };
                let rest = text.get(usize::try_from(from).unwrap_or(usize::MAX)..).unwrap_or(&[]);
                let len = rest.len().min(total_len(&iovecs) as usize);
                self.scatter(&iovecs, &rest[..len])?;
                len as u64
            }
            FileKind::Device(device @ (Device::Zero | Device::Full | Device::Random)) => {
                self.read_device(device, &iovecs)?
            }
            FileKind::Device(Device::Null) => 0,
            FileKind::Device(Device::Unknown(_)) => return Err(Errno::ENXIO.into()),
            _ => {
                let max = requested.min(MAX_STREAM_TRANSFER) as usize;
                let max = if iovecs.is_empty() { max } else { max.min(total_len(&iovecs) as usize) };
                let bytes = self.read_stream(&kind, flags, max)?;
                self.scatter(&iovecs, &bytes)?;
                return Ok(bytes.len() as u64);
            }
        };
        if at.is_none()
            && let Some(description) = self.os.files.get_mut(file)
        {
            description.offset = from + read;
        }
        Ok(read)
    }

    fn read_from_file(&mut self, ino: Ino, from: u64, iovecs: &IoVecs) -> Result<u64, Errno> {
        let mut buffer = vec![0; COPY_BUFFER_BYTES.min(total_len(iovecs) as usize)];
        let mut done = 0;
        loop {
            let chunk = slice_iovecs(iovecs, done, buffer.len() as u64);
            let len = total_len(&chunk) as usize;
            let read = self.os.read_file(ino, from.saturating_add(done), &mut buffer[..len], self.backend)?;
            self.scatter(&chunk, &buffer[..read])?;
            done += read as u64;
            if read < len || read == 0 {
                if done > 0 {
                    self.os.notify_file(ino, inotify::ACCESS);
                }
                return Ok(done);
            }
        }
    }

    /// Reads from `/dev/zero`, `/dev/full` or `/dev/random`.
    fn read_device(&mut self, device: Device, iovecs: &IoVecs) -> Result<u64, Errno> {
        let len = total_len(iovecs);
        let mut done = 0;
        while done < len {
            let chunk = (len - done).min(COPY_BUFFER_BYTES as u64) as usize;
            let bytes = if device == Device::Random { self.os.random_bytes(chunk) } else { vec![0; chunk] };
            self.scatter(&slice_iovecs(iovecs, done, chunk as u64), &bytes)?;
            done += chunk as u64;
        }
        Ok(done)
    }

    /// Reads up to `max` bytes from a file that can block.
    pub(crate) fn read_stream(&mut self, kind: &FileKind, flags: u32, max: usize) -> Result<Vec<u8>, SyscallExit> {
        let blocking = flags & O_NONBLOCK == 0;
        let (data, key) = match *kind {
            FileKind::PipeReader(pipe) | FileKind::PipeReadWrite(pipe) => {
                (self.os.read_pipe(pipe, max)?, WaitKey::Pipe(pipe))
            }
            FileKind::Terminal(end) => (self.read_terminal(end, max)?, WaitKey::Terminal(end.id)),
            FileKind::EventFd(event) => (self.os.read_eventfd(event, max)?, WaitKey::Event(event)),
            FileKind::TimerFd(timer) => (self.os.read_timerfd(timer, max)?, WaitKey::Timer(timer)),
            FileKind::SignalFd(mask) => (self.take_signals(mask, max)?, WaitKey::Signal(self.tid)),
            FileKind::Socket(socket) => {
                let timed_out = self.task().progress.timed_out;
                let data = self.os.receive_bytes(socket, max, false)?;
                if data.is_none() && (timed_out || !blocking) {
                    return Err(Errno::EAGAIN.into());
                }
                if let Some(deadline) = self.os.socket_deadline(socket, true).filter(|_| data.is_none()) {
                    self.set_wait_deadline(deadline);
                }
                (data, WaitKey::Socket(socket))
            }
            FileKind::Inotify(id) => (self.os.inotify.read(id, max)?, WaitKey::Inotify(id)),
            _ => return Err(Errno::EINVAL.into()),
        };
        match data {
            Some(bytes) => Ok(bytes),
            None if blocking => Err(self.block_on(key)),
            None => Err(Errno::EAGAIN.into()),
        }
    }

    pub(crate) fn write_iovecs_to(&mut self, fd: u64, iovecs: IoVecs, at: Option<u64>, rwf: u32) -> SyscallResult {
        self.check_offset(fd, at)?;
        self.check_access_mode(fd, true)?;
        let file = self.file(fd)?;
        let description = self.file_description(fd)?;
        let (kind, offset) = (description.kind.clone(), description.offset);
        let flags = transfer_flags(description.flags, rwf)?;
        if total_len(&iovecs) == 0
            && matches!(
                kind,
                FileKind::File(_) | FileKind::Device(_) | FileKind::PipeWriter(_) | FileKind::PipeReadWrite(_)
            )
        {
            return Ok(0);
        }
        let len = total_len(&iovecs);
        let iovecs = match (self.accessible_prefix(iovecs, false), &kind) {
            (Err(_), FileKind::PipeWriter(pipe) | FileKind::PipeReadWrite(pipe))
                if self.os.pipe_ready(*pipe, false, true).0 & Readiness::ERR.0 != 0 =>
            {
                return self.complete_stream_write(Err(Errno::EPIPE), 0, 1, false, WaitKey::Pipe(*pipe));
            }
            (Err(_), FileKind::Socket(id)) => {
                let error = self.os.take_send_error(*id).unwrap_or(Errno::EFAULT);
                return self.complete_stream_write(Err(error), 0, 1, false, WaitKey::Socket(*id));
            }
            (Err(_), FileKind::EventFd(_)) if len != 8 => return Err(Errno::EINVAL.into()),
            (usable, _) => usable?,
        };
        match kind {
            // A file write may have to wait for its volume. Linux also rejects `RWF_NOWAIT` for buffered
            // writes.
            FileKind::File(_) if rwf & RWF_NOWAIT != 0 => Err(Errno::EOPNOTSUPP.into()),
            FileKind::File(ino) => {
                let size = self.os.vfs.stat(ino)?.size;
                self.throttle_writes(ino)?;
                let from = if flags & O_APPEND != 0 { size } else { at.unwrap_or(offset) };
                let written = self.write_to_file(ino, from, &iovecs)?;
                if at.is_none()
                    && let Some(description) = self.os.files.get_mut(file)
                {
                    description.offset = from + written;
                }
                if flags & O_DSYNC != 0 { self.sync_volume(ino, written) } else { Ok(written) }
            }
            FileKind::Synthetic(_) => {
                let bytes = self.gather(&slice_iovecs(&iovecs, 0, 64))?;
                self.os.write_synthetic(file, &bytes)?;
                Ok(total_len(&iovecs))
            }
            FileKind::Device(Device::Null | Device::Zero | Device::Random) => Ok(total_len(&iovecs)),
            FileKind::Device(Device::Full) => Err(Errno::ENOSPC.into()),
            FileKind::Device(Device::Unknown(_)) => Err(Errno::ENXIO.into()),
            FileKind::Directory(_) => Err(Errno::EBADF.into()),
            _ => self.write_stream(&kind, flags, &iovecs),
        }
    }

    fn write_to_file(&mut self, ino: Ino, from: u64, iovecs: &IoVecs) -> Result<u64, Errno> {
        let (len, now) = (total_len(iovecs).min(self.check_file_size_limit(from)?), self.os.wall_clock());
        let mut done = 0;
        while done < len {
            let bytes = self.gather(&slice_iovecs(iovecs, done, (len - done).min(COPY_BUFFER_BYTES as u64)))?;
            match self.os.write_file(ino, from.saturating_add(done), &bytes, self.backend) {
                Ok(()) => done += bytes.len() as u64,
                Err(errno) if done == 0 => return Err(errno),
                Err(_) => break,
            }
        }
        self.os.vfs.touch(ino, now);
        Ok(done)
    }

    /// Completes a copy into `fd`. With `O_SYNC`, waits until the data is durable.
    pub(crate) fn finish_write(&mut self, fd: u64, written: u64) -> SyscallResult {
        match *self.file_description(fd)? {
            OpenFile { kind: FileKind::File(ino), flags, .. } if flags & O_DSYNC != 0 => self.sync_volume(ino, written),
            _ => Ok(written),
        }
    }

    /// Writes to a file that can block.
    fn write_stream(&mut self, kind: &FileKind, flags: u32, iovecs: &IoVecs) -> SyscallResult {
        let done = self.task().progress.done;
        let max = if let FileKind::Socket(id) = *kind {
            self.os.send_size_limit(id, MAX_STREAM_TRANSFER)
        } else {
            MAX_STREAM_TRANSFER
        };
        let bytes = self.gather(&slice_iovecs(iovecs, done, max))?;
        let (accepted, key) = match *kind {
            FileKind::PipeWriter(pipe) | FileKind::PipeReadWrite(pipe) => {
                (self.os.write_pipe(pipe, &bytes), WaitKey::Pipe(pipe))
            }
            FileKind::Terminal(end) => (self.os.write_terminal(end, &bytes), WaitKey::Terminal(end.id)),
            FileKind::EventFd(event) => {
                // An eventfd treats each buffer as a separate write.
                let first = iovecs.first().map_or(0, |chunk| chunk.1 as usize);
                return match self.os.write_eventfd(event, bytes.get(..first).unwrap_or(&bytes)) {
                    Ok(0) if flags & O_NONBLOCK == 0 => Err(self.block_on(WaitKey::Event(event))),
                    Ok(0) => Err(Errno::EAGAIN.into()),
                    accepted => Ok(accepted? as u64),
                };
            }
            FileKind::Socket(socket) => {
                self.os
                    .socket_deadline(socket, false)
                    .into_iter()
                    .for_each(|deadline| self.set_wait_deadline(deadline));
                (self.os.send_bytes(socket, &bytes), WaitKey::Socket(socket))
            }
            _ => return Err(Errno::EINVAL.into()),
        };
        self.complete_stream_write(accepted, done, total_len(iovecs), flags & O_NONBLOCK == 0, key)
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
            Err(_) if done > 0 => return Ok(done),
            Err(errno) => {
                let is_message = matches!(key, WaitKey::Socket(id) if self.os.socket(id)?.kind != SOCK_STREAM);
                if errno == Errno::EPIPE && !is_message {
                    signal::send_to_task(self.os, self.tid, SigInfo::kernel(SIGPIPE));
                }
                return Err(errno.into());
            }
        };
        if done >= len {
            return Ok(done);
        }
        if !blocking || self.task().progress.timed_out || done > 0 && self.has_signal() {
            return if done > 0 { Ok(done) } else { Err(Errno::EAGAIN.into()) };
        }
        self.task().progress.done = done;
        Err(self.block_on(key))
    }

    /// Implements `sendfile`, and `splice` from a regular file.
    pub(crate) fn sendfile(&mut self, to: u64, from: u64, user_addr: u64, count: u64) -> SyscallResult {
        self.check_access_mode(from, false)?;
        self.check_access_mode(to, true)?;
        let target = self.file_description(to)?;
        let (target_kind, target_flags) = (target.kind.clone(), target.flags);
        // As on Linux, check the target even if there is nothing to send.
        if let FileKind::PipeWriter(pipe) | FileKind::PipeReadWrite(pipe) = target_kind {
            let ready = self.os.pipe_ready(pipe, false, true);
            if ready.0 != Readiness::OUT.0 {
                let accepted = if ready.0 & Readiness::ERR.0 != 0 { Err(Errno::EPIPE) } else { Ok(0) };
                return self.complete_stream_write(accepted, 0, 1, target_flags & O_NONBLOCK == 0, WaitKey::Pipe(pipe));
            }
        } else if target_flags & O_APPEND != 0 {
            return Err(Errno::EINVAL.into());
        }
        if count == 0 {
            return Ok(0);
        }
        let description = self.file_description(from)?;
        let (FileKind::File(ino), offset) = (description.kind.clone(), description.offset) else {
            return Err(Errno::EINVAL.into());
        };
        let start = if user_addr == 0 { offset } else { self.read_u64(user_addr)? };
        if start > i64::MAX as u64 {
            return Err(Errno::EINVAL.into());
        }
        let count = count.min(MAX_RW_COUNT);
        let mut done = self.task().progress.done;
        while done < count {
            let mut buffer = vec![0; COPY_BUFFER_BYTES.min((count - done) as usize)];
            let read = self.os.read_file(ino, start.saturating_add(done), &mut buffer, self.backend)?;
            if read == 0 {
                break;
            }
            match self.write_kernel_buffer(to, &buffer[..read], 0) {
                Ok(0) => break,
                Ok(written) => done += written,
                Err(SyscallExit::Error(_)) if done > 0 => break,
                Err(SyscallExit::Block(_)) if done > 0 => {
                    self.leave_wait_queues();
                    break;
                }
                Err(exit) => return Err(exit),
            }
        }
        if user_addr == 0 {
            self.file_description(from)?.offset = start + done;
        } else {
            self.write_u64(user_addr, start + done)?;
        }
        self.finish_write(to, done)
    }

    /// Writes as much of a kernel buffer as possible to a descriptor.
    pub(crate) fn write_kernel_buffer(&mut self, to: u64, bytes: &[u8], extra_flags: u32) -> SyscallResult {
        let file = self.file(to)?;
        let description = self.file_description(to)?;
        let (kind, flags, offset) = (description.kind.clone(), description.flags, description.offset);
        let (accepted, key) = match kind {
            FileKind::File(ino) => {
                self.os.write_file(ino, offset, bytes, self.backend)?;
                if let Some(description) = self.os.files.get_mut(file) {
                    description.offset = offset + bytes.len() as u64;
                }
                return Ok(bytes.len() as u64);
            }
            FileKind::Device(Device::Null) => return Ok(bytes.len() as u64),
            FileKind::Terminal(end) => (self.os.write_terminal(end, bytes), WaitKey::Terminal(end.id)),
            FileKind::PipeWriter(pipe) | FileKind::PipeReadWrite(pipe) => {
                (self.os.write_pipe(pipe, bytes), WaitKey::Pipe(pipe))
            }
            FileKind::Socket(socket) => (self.os.send_bytes(socket, bytes), WaitKey::Socket(socket)),
            _ => return Err(Errno::EINVAL.into()),
        };
        match accepted {
            Ok(0) if (flags | extra_flags) & O_NONBLOCK == 0 => Err(self.block_on(key)),
            Ok(0) => Err(Errno::EAGAIN.into()),
            Ok(accepted) => Ok(accepted as u64),
            Err(errno) => self.complete_stream_write(Err(errno), 0, 1, false, key),
        }
    }

    pub(crate) fn copy_file_range(&mut self, a: [u64; 6]) -> SyscallResult {
        let [from, from_offset_addr, to, to_offset_addr, count, flags] = a;
        if flags != 0 {
            return Err(Errno::EINVAL.into());
        }
        let (source, target) = (self.file_description(from)?.clone(), self.file_description(to)?.clone());
        if matches!(source.kind, FileKind::Directory(_)) || matches!(target.kind, FileKind::Directory(_)) {
            return Err(Errno::EISDIR.into());
        }
        let (FileKind::File(ino), FileKind::File(target_ino)) = (source.kind, target.kind) else {
            return Err(Errno::EINVAL.into());
        };
        if target.flags & O_APPEND != 0 || !is_writable(target.flags) || !is_readable(source.flags) {
            return Err(Errno::EBADF.into());
        }
        let start = if from_offset_addr == 0 { source.offset } else { self.read_u64(from_offset_addr)? };
        let target_start = if to_offset_addr == 0 { target.offset } else { self.read_u64(to_offset_addr)? };
        let remaining = self.os.vfs.stat(ino)?.size.saturating_sub(start);
        let count = count.min(MAX_RW_COUNT).min(remaining);
        if ino == target_ino && start < target_start.saturating_add(count) && target_start < start.saturating_add(count)
        {
            return Err(Errno::EINVAL.into());
        }
        let mut done = 0;
        let mut buffer = vec![0; COPY_BUFFER_BYTES];
        while done < count {
            let chunk = COPY_BUFFER_BYTES.min((count - done) as usize);
            let read = self.os.read_file(ino, start + done, &mut buffer[..chunk], self.backend)?;
            if read == 0 {
                break;
            }
            self.os.write_file(target_ino, target_start + done, &buffer[..read], self.backend)?;
            done += read as u64;
        }
        for (fd, user_addr, end) in [(from, from_offset_addr, start + done), (to, to_offset_addr, target_start + done)]
        {
            if user_addr == 0 {
                self.file_description(fd)?.offset = end;
            } else {
                self.write_u64(user_addr, end)?;
            }
        }
        self.finish_write(to, done)
    }
}
