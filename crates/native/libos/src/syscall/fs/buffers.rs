//! Guest buffers of vectored transfers.
//!
//! Buffers are validated first and truncated at the first inaccessible byte, so a fault never loses stream data.
//!
//! Source: readv(2).

use crate::abi::Errno;
use crate::syscall::context::SyscallContext;
use alloc::vec;
use alloc::vec::Vec;
use smallvec::SmallVec;

/// Guest buffers as address and length.
pub(crate) type IoVecs = SmallVec<[(u64, u64); 2]>;

pub(crate) fn single_buffer(addr: u64, len: u64) -> IoVecs {
    IoVecs::from_slice(&[(addr, len)])
}

pub(crate) fn total_len(iovecs: &IoVecs) -> u64 {
    iovecs.iter().map(|chunk| chunk.1).sum()
}

/// Skips `skip` bytes and returns at most the next `max`.
pub(crate) fn slice_iovecs(iovecs: &IoVecs, mut skip: u64, mut max: u64) -> IoVecs {
    let mut remaining = IoVecs::new();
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
    /// Truncates the buffers at the first inaccessible byte, and to one window of paged files. Fails with `EFAULT` if
    /// nothing remains.
    pub(crate) fn accessible_prefix(&mut self, mut iovecs: IoVecs, is_write: bool) -> Result<IoVecs, Errno> {
        if self.os.fs.has_paged_files() {
            iovecs = slice_iovecs(&iovecs, 0, self.os.memory.paging_window(&self.os.fs, self.space, &iovecs));
        }
        let mut is_truncated = false;
        for (addr, len) in &mut iovecs {
            let available = if is_truncated { 0 } else { self.accessible_len(*addr, *len, is_write) };
            self.page_in(*addr, available)?;
            is_truncated |= available < *len;
            *len = available;
        }
        iovecs.retain(|(_, len)| *len > 0);
        if is_truncated && iovecs.is_empty() { Err(Errno::EFAULT) } else { Ok(iovecs) }
    }

    /// Returns the first `len` bytes of the buffers. Fails with `EFAULT` unless all of those are accessible.
    pub(crate) fn accessible_buffers(&mut self, iovecs: &IoVecs, len: u64, is_write: bool) -> Result<IoVecs, Errno> {
        let buffers = slice_iovecs(iovecs, 0, len);
        for &(addr, len) in &buffers {
            self.check_range(addr, len as usize, is_write)?;
        }
        Ok(buffers)
    }

    /// Copies `bytes` into validated guest buffers.
    pub(crate) fn scatter(&mut self, iovecs: &IoVecs, bytes: &[u8]) -> Result<(), Errno> {
        let mut rest = bytes;
        for &(addr, len) in iovecs {
            let (chunk, remainder) = rest.split_at(rest.len().min(len as usize));
            if !chunk.is_empty() {
                self.backend.write(self.space, addr, chunk).map_err(|_| Errno::EFAULT)?;
            }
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
}
