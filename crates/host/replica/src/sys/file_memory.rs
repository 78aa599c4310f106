//! File-backed guest memory. It maps an unnamed file, which the kernel can page out under memory pressure or
//! on request.
//!
//! Invariant: only the machine uses the mapping, and no other process can open the file, because it has no
//! name.
//!
//! Source: madvise(2), `MADV_PAGEOUT` and `MADV_WILLNEED`.

use super::heap;
use pollux_machine::{Memory, MemorySource};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, munmap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// Allocates file-backed memory and tracks its mappings. Clones share the mappings.
#[derive(Clone, Debug)]
pub(crate) struct FileMemory {
    directory: PathBuf,
    /// Address and length of each live mapping.
    mappings: Arc<Mutex<Vec<(usize, usize)>>>,
}

impl FileMemory {
    /// Creates an allocator whose files are in `directory`, which should be on a disk.
    #[must_use]
    pub(crate) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), mappings: Arc::default() }
    }

    /// Asks the kernel to page out the memory.
    pub(crate) fn page_out(&self) {
        self.advise_in_background(Advice::LinuxPageOut, heap::trim);
    }

    /// Asks the kernel to page the memory back in.
    pub(crate) fn prefetch(&self) {
        self.advise_in_background(Advice::WillNeed, || ());
    }

    /// Applies `advice` and then calls `then` on a detached thread, because the disk I/O may be slow.
    fn advise_in_background(&self, advice: Advice, then: fn()) {
        let memory = self.clone();
        let _ = std::thread::Builder::new().name("memory".into()).spawn(move || {
            memory.advise(advice);
            then();
        });
    }

    fn advise(&self, advice: Advice) {
        for (address, bytes) in self.mappings.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            // SAFETY: the range is a live mapping created by `map`, and neither advice changes its content.
            if let Err(error) = unsafe { madvise(*address as *mut _, *bytes, advice) } {
                tracing::debug!(%error, "madvise failed");
            }
        }
    }

    fn map(&self, bytes: usize) -> io::Result<&'static mut [u8]> {
        let file = tempfile::tempfile_in(&self.directory)?;
        // Allocate all blocks now: a write fault on a full disk would kill the process with SIGBUS.
        fallocate(&file, FallocateFlags::empty(), 0, bytes as u64)?;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: a new mapping at a kernel-chosen address overlaps no existing memory.
        let address = unsafe { mmap(std::ptr::null_mut(), bytes, access, MapFlags::SHARED, &file, 0) }?;
        self.mappings.lock().unwrap_or_else(PoisonError::into_inner).push((address as usize, bytes));
        // SAFETY: the mapping has `bytes` readable, writable, page-aligned and zeroed bytes, and lives until the slice
        // is passed to `release`. The file has no name and its descriptor is closed here, so no other code can truncate
        // or write it. The slice is created only once.
        Ok(unsafe { std::slice::from_raw_parts_mut(address.cast(), bytes) })
    }
}

impl MemorySource for FileMemory {
    fn allocate(&mut self, bytes: usize) -> Option<Memory> {
        match self.map(bytes) {
            Ok(memory) => Some(Memory::Borrowed(memory)),
            Err(error) => {
                tracing::error!(%error, bytes, directory = %self.directory.display(), "cannot allocate file-backed memory");
                None
            }
        }
    }

    fn is_disk_backed(&self) -> bool {
        true
    }

    fn release(&mut self, memory: Memory) {
        let Memory::Borrowed(bytes) = memory else { return };
        let address = bytes.as_mut_ptr();
        let len = bytes.len();
        let mut mappings = self.mappings.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(index) = mappings.iter().position(|mappings| *mappings == (address as usize, len)) else { return };
        mappings.remove(index);
        // SAFETY: `map` created this mapping with this length. The caller passed in the only reference, which
        // is not used again.
        let _ = unsafe { munmap(address.cast(), len) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_memory_survives_page_out_and_starts_zeroed() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let mut memory = FileMemory::new(directory.path());
        let mut region = memory.allocate(8 << 20).expect("allocate the memory");
        for (byte, page) in region.iter_mut().step_by(4096).zip(1u32..) {
            *byte = page as u8;
        }
        memory.page_out();
        assert!(region.iter().step_by(4096).zip(1u32..).all(|(byte, page)| *byte == page as u8));
        memory.prefetch();
        memory.release(region);
        assert!(memory.allocate(8 << 20).expect("allocate the memory").iter().all(|byte| *byte == 0));
        assert_eq!(
            std::fs::read_dir(directory.path()).expect("list the directory").count(),
            0,
            "the backing file must have no name"
        );
        assert!(FileMemory::new(Path::new("/no/such/directory")).allocate(4096).is_none());
    }
}
