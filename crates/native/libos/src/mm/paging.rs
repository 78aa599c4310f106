//! Pages in the files of volumes that an address space has mapped, before they are accessed.

use crate::backend::{Access, AddressSpaceId, Backend};
use crate::errno::Errno;
use crate::fs::FileSystem;
use crate::fs::volume::paging::CHUNK_BYTES;
use crate::mm::Memory;
use crate::task::Tasks;
use core::ops::Range;

/// A transfer pages in this much at a time. Each of its buffers counts as at least `MIN_BUFFER_BYTES`.
const WINDOW_BYTES: u64 = 1 << 20;

const MIN_BUFFER_BYTES: u64 = 16 << 10;

impl Memory {
    /// Pages in the chunk whose absence has caused a fault. Returns `None` for any other fault.
    pub(crate) fn page_in_after_fault(
        &mut self,
        tasks: &Tasks,
        fs: &mut FileSystem,
        space: AddressSpaceId,
        addr: u64,
        access: Access,
        backend: &mut dyn Backend,
    ) -> Option<Result<(), Errno>> {
        let space = self.spaces.get(&space)?;
        let (range, vma) = space.vmas.get(addr)?;
        let (ino, offset) = fs.paged_file_of(vma)?;
        let index = (offset + (addr - range.start)) / CHUNK_BYTES;
        let is_allowed = space.accessible_len(fs.objects(), addr, 1, access == Access::Store) == 1
            && (access != Access::Fetch || vma.protection.execute);
        if !is_allowed || fs.is_paged_in(ino, index) {
            return None;
        }
        Some(fs.page_in_for_fault(tasks, ino, index, access, backend))
    }

    /// Pages in an accessible range for the running thread's syscall. Fails with `WAIT_FOR_DISK` or `EFAULT`.
    pub(crate) fn page_in_range(
        &mut self,
        tasks: &Tasks,
        fs: &mut FileSystem,
        space: AddressSpaceId,
        range: Range<u64>,
        backend: &mut dyn Backend,
    ) -> Result<(), Errno> {
        for (part, vma) in self.spaces.get(&space).ok_or(Errno::EFAULT)?.clipped(range) {
            let Some((ino, offset)) = fs.paged_file_of(&vma) else { continue };
            for index in offset / CHUNK_BYTES..(offset + (part.end - part.start)).div_ceil(CHUNK_BYTES) {
                match fs.page_in_for_syscall(tasks, ino, index, backend) {
                    Ok(()) => {}
                    Err(Errno::WAIT_FOR_DISK) => return Err(Errno::WAIT_FOR_DISK),
                    Err(_) => return Err(Errno::EFAULT),
                }
            }
        }
        Ok(())
    }

    /// Returns how many bytes of `buffers`, each an address and a length, a transfer may page in at once. That is all of
    /// them if they are not in paged files, and at least one.
    pub(crate) fn paging_window(&self, fs: &FileSystem, space: AddressSpaceId, buffers: &[(u64, u64)]) -> u64 {
        let mut allowance = WINDOW_BYTES;
        let mut total = 0;
        for &(addr, len) in buffers {
            let parts = self.spaces.get(&space).map(|space| space.clipped(addr..addr.saturating_add(len)));
            for (part, _) in parts.into_iter().flatten().filter(|(_, vma)| fs.paged_file_of(vma).is_some()) {
                let part_len = part.end - part.start;
                if part_len > allowance {
                    return total + (part.start - addr) + allowance;
                }
                allowance = allowance.saturating_sub(part_len.max(MIN_BUFFER_BYTES));
            }
            total += len;
        }
        total
    }

    /// Returns how many bytes at the start of an accessible range are in memory.
    pub(crate) fn paged_in_len(&self, fs: &FileSystem, space: AddressSpaceId, range: Range<u64>) -> u64 {
        let space = if fs.has_paged_files() { self.spaces.get(&space) } else { None };
        for (part, vma) in space.map(|space| space.clipped(range.clone())).unwrap_or_default() {
            let Some((ino, offset)) = fs.paged_file_of(&vma) else { continue };
            let mut indices = offset / CHUNK_BYTES..(offset + (part.end - part.start)).div_ceil(CHUNK_BYTES);
            if let Some(index) = indices.find(|&index| !fs.is_paged_in(ino, index)) {
                return part.start + (index * CHUNK_BYTES).saturating_sub(offset) - range.start;
            }
        }
        range.end - range.start
    }
}
