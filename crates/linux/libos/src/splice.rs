//! `splice`, `tee` and `vmsplice`, implemented by copying.
//!
//! Data that the target does not accept stays in the source.

use crate::context::{SyscallContext, SyscallExit, SyscallResult};
use crate::errno::Errno;
use crate::file::{FileKind, O_APPEND, O_NONBLOCK};
use crate::socket::SOCK_STREAM;
use alloc::vec::Vec;

const MAX_SPLICE_BYTES: u64 = 64 << 10;
const SPLICE_F_NONBLOCK: u64 = 2;

fn pipe_of(kind: &FileKind) -> Option<u32> {
    match *kind {
        FileKind::PipeReader(id) | FileKind::PipeWriter(id) | FileKind::PipeReadWrite(id) => Some(id),
        _ => None,
    }
}

impl SyscallContext<'_> {
    /// Implements `splice`, or `tee`, which does not consume the source.
    pub(crate) fn splice(
        &mut self,
        [from, from_offset_addr, to, to_offset_addr, count, flags]: [u64; 6],
        is_tee: bool,
    ) -> SyscallResult {
        if count == 0 {
            return Ok(0);
        }
        self.check_access_mode(from, false)?;
        self.check_access_mode(to, true)?;
        let (source, target) = (self.file_description(from)?.clone(), self.file_description(to)?.clone());
        let pipes = [pipe_of(&source.kind), pipe_of(&target.kind)];
        if pipes[0].is_some() && from_offset_addr != 0 || pipes[1].is_some() && to_offset_addr != 0 {
            return Err(Errno::ESPIPE.into());
        }
        if flags > 0xf || pipes[0] == pipes[1] || is_tee && pipes.contains(&None) || target.flags & O_APPEND != 0 {
            return Err(Errno::EINVAL.into());
        }
        let count = count.min(MAX_SPLICE_BYTES);
        if matches!(source.kind, FileKind::File(_)) {
            return self.sendfile(to, from, from_offset_addr, count);
        }
        let extra_flags =
            pipes.map(|pipe| if pipe.is_some() && flags & SPLICE_F_NONBLOCK != 0 { O_NONBLOCK } else { 0 });
        let bytes = self.peek(&source.kind, source.flags | extra_flags[0], count as usize)?;
        let written = match target.kind {
            _ if bytes.is_empty() => return Ok(0),
            FileKind::File(ino) => {
                let at = if to_offset_addr == 0 { target.offset } else { self.read_u64(to_offset_addr)? };
                if at > i64::MAX as u64 {
                    return Err(Errno::EINVAL.into());
                }
                self.throttle_writes(ino)?;
                self.os.write_file(ino, at, &bytes, self.backend)?;
                self.os.vfs.touch(ino, self.os.wall_clock());
                let end = at + bytes.len() as u64;
                if to_offset_addr == 0 {
                    self.file_description(to)?.offset = end;
                } else {
                    self.write_u64(to_offset_addr, end)?;
                }
                bytes.len() as u64
            }
            _ => self.write_kernel_buffer(to, &bytes, extra_flags[1])?,
        };
        if !is_tee {
            self.read_stream(&source.kind, O_NONBLOCK, written as usize)?;
        }
        self.finish_write(to, written)
    }

    /// Returns readable data without consuming it.
    fn peek(&mut self, kind: &FileKind, flags: u32, max: usize) -> Result<Vec<u8>, SyscallExit> {
        let bytes = match *kind {
            FileKind::PipeReader(pipe) | FileKind::PipeReadWrite(pipe) => self.os.peek_pipe(pipe, max),
            FileKind::Socket(id) if self.os.socket(id)?.kind == SOCK_STREAM => {
                self.os.receive_bytes(id, max, true)?.unwrap_or_default()
            }
            _ => return Err(Errno::EINVAL.into()),
        };
        // With no data, a normal read blocks or returns the right error.
        if bytes.is_empty() { self.read_stream(kind, flags, max) } else { Ok(bytes) }
    }

    pub(crate) fn vmsplice(&mut self, fd: u64, iovecs: u64, count: u64, flags: u64) -> SyscallResult {
        match self.file_description(fd)?.kind {
            FileKind::PipeReader(_) => self.readv(fd, iovecs, count, None, 0),
            FileKind::PipeWriter(_) | FileKind::PipeReadWrite(_) => {
                let iovecs =
                    self.read_iovecs(iovecs, count).and_then(|iovecs| self.accessible_prefix(iovecs, false))?;
                let bytes = self.gather(&crate::io::slice_iovecs(&iovecs, 0, MAX_SPLICE_BYTES))?;
                let extra_flags = if flags & SPLICE_F_NONBLOCK != 0 { O_NONBLOCK } else { 0 };
                if bytes.is_empty() { Ok(0) } else { self.write_kernel_buffer(fd, &bytes, extra_flags) }
            }
            _ => Err(Errno::EBADF.into()),
        }
    }
}
