//! `read` and `write` of files on volumes. They may wait for the disk after a part, and still transfer everything, as
//! programs expect of regular files.

use super::io::{COPY_BUFFER_BYTES, IoVecs, Transfer, slice_iovecs, total_len};
use crate::abi::Errno;
use crate::fs::volume::file::Run;
use crate::ids::Ino;
use crate::syscall::context::{SyscallContext, SyscallExit, SyscallResult};
use alloc::vec;
use linux_raw_sys::general::RLIMIT_FSIZE;

impl SyscallContext<'_> {
    /// Returns the bytes that earlier attempts of this transfer have moved, and skips them.
    fn resume_transfer(&mut self, transfer: &mut Transfer) -> u64 {
        let done = core::mem::take(&mut self.task().progress.file_bytes);
        transfer.offset += if transfer.is_positional { done } else { 0 };
        done
    }

    fn end_transfer(&mut self, done: u64, exit: Option<SyscallExit>) -> SyscallResult {
        match exit {
            Some(SyscallExit::WaitForDisk) => {
                self.task().progress.file_bytes = done;
                Err(SyscallExit::WaitForDisk)
            }
            Some(exit) if done == 0 => Err(exit),
            _ => Ok(done),
        }
    }

    pub(super) fn read_from_volume(&mut self, source: &mut Transfer, ino: Ino, iovecs: &IoVecs) -> SyscallResult {
        let mut done = self.resume_transfer(source);
        let mut exit = None;
        let len = total_len(iovecs);
        while done < len && exit.is_none() {
            let mut file = self.os.fs.volume_file(ino, self.backend).ok_or(Errno::EINVAL)?;
            match file.locate(source.offset, (len - done).min(COPY_BUFFER_BYTES) as usize, source.offset + (len - done))
            {
                Ok(runs) if runs.is_empty() => break,
                Ok(runs) => {
                    for run in runs {
                        self.copy_run(run, slice_iovecs(iovecs, done, run.len as u64))?;
                        self.advance(source, run.len as u64);
                        done += run.len as u64;
                    }
                }
                Err(Errno::WAIT_FOR_DISK) if source.avoids_disk => exit = Some(Errno::EAGAIN.into()),
                Err(errno) => exit = Some(errno.into()),
            }
        }
        self.end_transfer(done, exit)
            .inspect(|_| self.os.fs.record_read(&mut self.os.context, ino, source.flags, done > 0))
    }

    /// Copies to buffers that are known to be writable.
    fn copy_run(&mut self, run: Run, buffers: IoVecs) -> Result<(), Errno> {
        let Some((object, mut offset)) = run.place else { return self.scatter(&buffers, &vec![0; run.len]) };
        for (addr, len) in buffers {
            self.backend.copy_from_object(object, offset..offset + len, self.space, addr).map_err(|_| Errno::EFAULT)?;
            offset += len;
        }
        Ok(())
    }

    pub(super) fn write_to_volume(&mut self, target: &mut Transfer, ino: Ino, iovecs: &IoVecs) -> SyscallResult {
        let mut done = self.resume_transfer(target);
        let mut exit = None;
        let len = total_len(iovecs);
        // Only a write that starts at the limit raises `SIGXFSZ`.
        while done < len && exit.is_none() && (done == 0 || target.offset < self.process().limits.soft(RLIMIT_FSIZE)) {
            let chunk = |context: &mut Self, at, max| context.gather(&slice_iovecs(iovecs, done + at, max));
            match self.write_regular(target, ino, len - done, chunk) {
                Ok(written) => done += written,
                Err(SyscallExit::WaitForDisk) if target.avoids_disk => exit = Some(Errno::EAGAIN.into()),
                Err(cause) => exit = Some(cause),
            }
        }

        if done > 0 && exit == Some(SyscallExit::WaitForDisk) {
            self.os.fs.suspend_write(ino, self.tid);
        } else if done > 0 {
            self.os.fs.finish_write(&mut self.os.context, ino);
        }
        self.end_transfer(done, exit)
    }

    /// Moves a file to the writable layer if it should not be in memory once it has data up to `end`.
    pub(crate) fn move_to_layer(&mut self, ino: Ino, end: u64) -> Result<(), Errno> {
        self.os.fs.move_to_layer(&self.os.context, ino, end, self.backend)
    }

    /// Waits while a file's volume has too many dirty pages, or another thread is in the middle of a write to the file.
    /// Writes, above all with `O_APPEND`, must not interleave.
    pub(super) fn wait_to_write(&mut self, ino: Ino) -> Result<(), Errno> {
        let Some(index) = self.os.fs.vfs().disk_of(ino) else { return Ok(()) };
        let other = self.os.fs.unfinished_writer(ino).filter(|&writer| writer != self.tid);
        if other.and_then(|writer| self.os.tasks.task(writer)).is_some_and(|task| task.progress.file_bytes > 0) {
            // The write-back that this causes ends the wait even if the other thread is killed.
            self.os.fs.schedule_writeback(&mut self.os.context, ino);
            return Err(Errno::WAIT_FOR_DISK);
        }
        self.os.fs.wait_for_disk_growth(index)?;
        self.os.fs.throttle_writes(index)
    }
}
