//! Transfers between files: `sendfile`, `copy_file_range`, `splice`, `tee` and `vmsplice`.
//!
//! All of them copy. Data that the target does not accept stays in the source.
//!
//! Source: sendfile(2), copy_file_range(2), splice(2), tee(2), vmsplice(2).

use super::io::{COPY_BUFFER_BYTES, Direction, Transfer, slice_iovecs, total_len};
use crate::abi::{Errno, abi_flags};
use crate::fs::file::{FileKind, O_NONBLOCK, is_writable};
use crate::net::socket::SOCK_STREAM;
use crate::syscall::context::{MAX_RW_COUNT, SyscallContext, SyscallExit, SyscallResult};
use crate::wait_queue::{Readiness, WaitKey};
use alloc::vec;
use alloc::vec::Vec;
use linux_raw_sys::general::{O_APPEND, O_DIRECT, RLIMIT_FSIZE};

abi_flags! {
    struct SpliceFlags: general { SPLICE_F_MOVE SPLICE_F_NONBLOCK SPLICE_F_MORE SPLICE_F_GIFT }
}

impl SpliceFlags {
    /// Makes the transfer non-blocking if it is on a pipe and the flags ask for that.
    fn apply_to(self, transfer: &mut Transfer) {
        if self.contains(Self::SPLICE_F_NONBLOCK) && transfer.kind.pipe().is_some() {
            transfer.flags |= O_NONBLOCK;
        }
    }
}

impl SyscallContext<'_> {
    /// Makes a transfer use the offset at `addr`, unless that is null.
    fn load_offset(&mut self, transfer: &mut Transfer, addr: u64) -> Result<(), Errno> {
        if let Some(offset) = self.read_optional::<i64>(addr)? {
            transfer.offset = u64::try_from(offset).map_err(|_| Errno::EINVAL)?;
            transfer.is_positional = true;
        }
        Ok(())
    }

    fn store_offset(&mut self, transfer: &Transfer, addr: u64) -> Result<(), Errno> {
        if transfer.is_positional { self.write_value(addr, &transfer.offset) } else { Ok(()) }
    }

    pub(crate) fn sys_sendfile(
        &mut self,
        target_fd: i32,
        source_fd: i32,
        offset_addr: u64,
        count: u64,
    ) -> SyscallResult {
        self.read_optional::<i64>(offset_addr)?;
        let mut source = self.begin_transfer(source_fd, Direction::Read, None)?;
        if offset_addr != 0 && !source.kind.has_offset() {
            return Err(Errno::ESPIPE.into());
        }
        self.load_offset(&mut source, offset_addr)?;
        if source.offset.saturating_add(count) > i64::MAX as u64 {
            return Err(Errno::EINVAL.into());
        }
        let mut target = self.begin_transfer(target_fd, Direction::Write, None)?;
        if target.kind.pipe().is_some() {
            self.wait_for_pipe_space(&target)?;
        } else if target.flags & O_APPEND != 0 {
            return Err(Errno::EINVAL.into());
        }
        let result = self.copy_from_file(&mut source, &mut target, count);
        self.store_offset(&source, offset_addr)?;
        self.finish_write(&target, result?)
    }

    pub(crate) fn sys_copy_file_range(
        &mut self,
        source_fd: i32,
        source_offset_addr: u64,
        target_fd: i32,
        target_offset_addr: u64,
        count: u64,
        flags: u32,
    ) -> SyscallResult {
        let kinds = [self.file_description(source_fd)?.kind.clone(), self.file_description(target_fd)?.kind.clone()];
        let offsets = [self.read_optional::<u64>(source_offset_addr)?, self.read_optional(target_offset_addr)?];
        let (source_ino, target_ino) = match kinds {
            [FileKind::File(source), FileKind::File(target)] if flags == 0 => (source, target),
            [FileKind::Directory(_), _] | [_, FileKind::Directory(_)] if flags == 0 => return Err(Errno::EISDIR.into()),
            _ => return Err(Errno::EINVAL.into()),
        };
        let mut source = self.begin_transfer(source_fd, Direction::Read, None)?;
        let mut target = self.begin_transfer(target_fd, Direction::Write, None)?;
        if target.flags & O_APPEND != 0 {
            return Err(Errno::EBADF.into());
        }
        if offsets[0].unwrap_or(source.offset).max(offsets[1].unwrap_or(target.offset)).checked_add(count).is_none() {
            return Err(Errno::EOVERFLOW.into());
        }
        self.load_offset(&mut source, source_offset_addr)?;
        self.load_offset(&mut target, target_offset_addr)?;
        let available = self.os.fs.contents(source_ino)?.size().saturating_sub(source.offset);
        let count = count.min(self.task().progress.done + available);
        if source_ino == target_ino && source.offset.abs_diff(target.offset) < count {
            return Err(Errno::EINVAL.into());
        }
        let copied = self.copy_from_file(&mut source, &mut target, count);
        self.store_offset(&source, source_offset_addr)?;
        self.store_offset(&target, target_offset_addr)?;
        self.finish_write(&target, copied?)
    }

    pub(crate) fn sys_splice(
        &mut self,
        source_fd: i32,
        source_offset_addr: u64,
        target_fd: i32,
        target_offset_addr: u64,
        count: u64,
        flags: u32,
    ) -> SyscallResult {
        if count == 0 {
            return Ok(0);
        }
        SpliceFlags::parse(flags)?;
        let source_pipe = self.file_description(source_fd)?.kind.pipe();
        let target_pipe = self.file_description(target_fd)?.kind.pipe();
        if (source_pipe.is_some() && source_offset_addr != 0) || (target_pipe.is_some() && target_offset_addr != 0) {
            return Err(Errno::ESPIPE.into());
        }
        let (mut source, mut target) = self.begin_splice(source_fd, target_fd, flags)?;
        self.load_offset(&mut source, source_offset_addr)?;
        self.load_offset(&mut target, target_offset_addr)?;
        let lacks_offset = [&source, &target].iter().any(|end| end.is_positional && !end.kind.has_offset());
        let is_supported = matches!(
            target.kind,
            FileKind::File(_) | FileKind::Device(_) | FileKind::Socket(_) | FileKind::Terminal(_)
        );
        if source_pipe == target_pipe
            || lacks_offset
            || (target_pipe.is_none() && (target.flags & O_APPEND != 0 || !is_supported))
        {
            return Err(Errno::EINVAL.into());
        }
        if source.kind.has_offset() {
            let copied = self.copy_from_file(&mut source, &mut target, count)?;
            self.store_offset(&source, source_offset_addr)?;
            return Ok(copied);
        }
        let written = self.copy_from_stream(&source, &mut target, count)?;
        if written > 0 {
            self.os.read_stream(&source.kind, written as usize)?;
        }
        self.store_offset(&target, target_offset_addr)?;
        self.finish_write(&target, written)
    }

    pub(crate) fn sys_tee(&mut self, source_fd: i32, target_fd: i32, count: u64, flags: u32) -> SyscallResult {
        SpliceFlags::parse(flags)?;
        if count == 0 {
            return Ok(0);
        }
        let (source, mut target) = self.begin_splice(source_fd, target_fd, flags)?;
        match (source.kind.pipe(), target.kind.pipe()) {
            (Some(from), Some(to)) if from != to => self.copy_from_stream(&source, &mut target, count),
            _ => Err(Errno::EINVAL.into()),
        }
    }

    pub(crate) fn sys_vmsplice(&mut self, fd: i32, iovecs: u64, count: u64, flags: u32) -> SyscallResult {
        let flags = SpliceFlags::parse(flags)?;
        let direction = if is_writable(self.file_description(fd)?.flags) { Direction::Write } else { Direction::Read };
        let mut pipe = self.begin_transfer(fd, direction, None)?;
        let iovecs = self.read_iovecs(iovecs, count)?;
        if total_len(&iovecs) == 0 {
            return Ok(0);
        }
        let id = pipe.kind.pipe().ok_or(Errno::EBADF)?;
        flags.apply_to(&mut pipe);
        if direction == Direction::Read {
            return self.transfer(&mut pipe, direction, iovecs);
        }
        let iovecs = self.accessible_prefix(iovecs, false)?;
        let bytes = self.gather(&slice_iovecs(&iovecs, 0, self.os.fs.pipe_capacity(id) as u64))?;
        self.write_some(&mut pipe, &bytes, 0)
    }

    fn begin_splice(&mut self, source_fd: i32, target_fd: i32, flags: u32) -> Result<(Transfer, Transfer), Errno> {
        let flags = SpliceFlags::parse(flags)?;
        let mut source = self.begin_transfer(source_fd, Direction::Read, None)?;
        let mut target = self.begin_transfer(target_fd, Direction::Write, None)?;
        // Between two pipes, `O_NONBLOCK` on either applies to both.
        let has_two_pipes = source.kind.pipe().is_some() && target.kind.pipe().is_some();
        let flags = if has_two_pipes && !(source.is_blocking() && target.is_blocking()) {
            SpliceFlags::SPLICE_F_NONBLOCK
        } else {
            flags
        };
        flags.apply_to(&mut source);
        flags.apply_to(&mut target);
        Ok((source, target))
    }

    /// Fails or blocks as a write would, if a pipe is full or has no reader.
    fn wait_for_pipe_space(&mut self, target: &Transfer) -> Result<(), SyscallExit> {
        let Some(id) = target.kind.pipe() else { return Ok(()) };
        let accepted = match self.os.fs.pipe_ready(id, false, true) {
            Readiness::OUT => return Ok(()),
            Readiness(0) => Ok(0),
            _ => Err(Errno::EPIPE),
        };
        self.complete_stream_write(accepted, 0, 1, target.is_blocking(), WaitKey::Pipe(id)).map(drop)
    }

    /// Copies up to `count` bytes from a file that has an offset.
    ///
    /// A socket or terminal gets all of them, so the copy may block after some. The caller must then store the offsets,
    /// from which the retry continues. The same holds for a wait for a volume, unless the target is a pipe. Otherwise the
    /// target gets what it accepts before it would block.
    fn copy_from_file(&mut self, source: &mut Transfer, target: &mut Transfer, count: u64) -> SyscallResult {
        let waits_for_all = matches!(target.kind, FileKind::Socket(_) | FileKind::Terminal(_));
        let count = count.min(MAX_RW_COUNT);
        let mut done = self.task().progress.done;
        let mut buffer = vec![0; count.min(COPY_BUFFER_BYTES) as usize];
        while done < count {
            let chunk = &mut buffer[..(count - done).min(COPY_BUFFER_BYTES) as usize];
            let read = self.read_at(source, source.offset, chunk);
            if read == Ok(0) {
                break;
            }
            match read.and_then(|read| Ok((read, self.write_some(target, &chunk[..read], done)?))) {
                Err(SyscallExit::WaitForDisk) if target.kind.pipe().is_none() => {
                    self.task().progress.done = done;
                    return Err(SyscallExit::WaitForDisk);
                }
                Ok((read, written)) => {
                    self.advance(source, written);
                    done += written;
                    if written < read as u64 && !waits_for_all && !self.accepts_rest(target) {
                        break;
                    }
                }
                Err(exit @ SyscallExit::Block(_)) if waits_for_all && !self.has_signal() => {
                    self.task().progress.done = done;
                    return Err(exit);
                }
                Err(_) if done > 0 => break,
                Err(exit) => return Err(exit),
            }
        }
        Ok(done)
    }

    /// Returns whether a copy continues after `target` has taken only a part. A file on a volume does that when it must
    /// read a page first. At the limit on a file's size, another write would raise `SIGXFSZ`.
    fn accepts_rest(&mut self, target: &Transfer) -> bool {
        matches!(target.kind, FileKind::File(_)) && target.offset < self.process().limits.soft(RLIMIT_FSIZE)
    }

    /// Copies data from a pipe or stream socket without consuming it.
    fn copy_from_stream(&mut self, source: &Transfer, target: &mut Transfer, count: u64) -> SyscallResult {
        let bytes: Vec<u8> = match source.kind {
            FileKind::PipeReader(id) | FileKind::PipeReadWrite(id) => self.os.fs.peek_pipe(id, count as usize),
            FileKind::Socket(id) if self.os.network.socket(id)?.kind == SOCK_STREAM => self
                .os
                .network
                .receive_bytes(&mut self.os.context, id, count.min(COPY_BUFFER_BYTES) as usize, true)?
                .unwrap_or_default(),
            _ => return Err(Errno::EINVAL.into()),
        };
        // With no data, a normal read blocks, or returns end of file or the right error.
        if bytes.is_empty() { self.read_stream(source, 1).map(|_| 0) } else { self.write_some(target, &bytes, 0) }
    }

    /// Writes at least one of `bytes`, or blocks. The syscall has already written `done` bytes.
    fn write_some(&mut self, target: &mut Transfer, bytes: &[u8], done: u64) -> SyscallResult {
        let len = bytes.len() as u64;
        let (accepted, key) = match target.kind {
            FileKind::File(ino) => {
                return self
                    .write_regular(target, ino, len, |_, at, max| Ok(bytes[at as usize..][..max as usize].to_vec()));
            }
            FileKind::Device(device) => return Ok(device.check_write().map(|()| len)?),
            FileKind::EventFd(_) => return Err(Errno::EINVAL.into()),
            _ => self.os.write_stream(&target.kind, target.flags & !O_DIRECT, bytes).ok_or(Errno::EINVAL)?,
        };
        match accepted {
            Err(errno) if done > 0 => return Err(errno.into()),
            Ok(0) if target.is_blocking() => _ = self.set_socket_deadline(key, Direction::Write),
            _ => {}
        }
        self.complete_stream_write(accepted, 0, 1, target.is_blocking(), key)
    }
}
