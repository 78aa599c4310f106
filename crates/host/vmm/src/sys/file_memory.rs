//! Memory for a machine that rests on disk: a file without a name, which the kernel writes out when it wants the room, or
//! when it is told that nobody needs the memory soon.
//!
//! Invariant: in this process the machine has the mapping alone, and no other process has the file: it has no name.
//!
//! Source: madvise(2), `MADV_PAGEOUT` and `MADV_WILLNEED`.

use super::heap;
use pollux_machine::{Memory, MemorySource};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, munmap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// Gives memory, and remembers where. Clones speak of the same memory.
#[derive(Clone, Debug)]
pub(crate) struct FileMemory {
    folder: PathBuf,
    /// Addresses and lengths of what was given and not taken back.
    given: Arc<Mutex<Vec<(usize, usize)>>>,
}

impl FileMemory {
    /// Memory in files in this directory, which is on a disk.
    #[must_use]
    pub(crate) fn new(folder: &Path) -> Self {
        Self { folder: folder.to_owned(), given: Arc::default() }
    }

    /// Nobody needs the memory soon: the host may have the room.
    pub(crate) fn rest(&self) {
        self.tell(Advice::LinuxPageOut, heap::trim);
    }

    /// All of it is needed soon.
    pub(crate) fn wake(&self) {
        self.tell(Advice::WillNeed, || ());
    }

    /// Writing and reading take as long as they take: nobody waits for that.
    fn tell(&self, advice: Advice, then: fn()) {
        let memory = self.clone();
        let _ = std::thread::Builder::new().name("memory".into()).spawn(move || {
            memory.advise(advice);
            then();
        });
    }

    fn advise(&self, advice: Advice) {
        for (at, bytes) in self.given.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            // SAFETY: the range is a mapping that `map` has made and nobody has unmapped; neither advice changes what it
            // holds.
            if let Err(error) = unsafe { madvise(*at as *mut _, *bytes, advice) } {
                tracing::debug!(%error, "the host takes no advice on memory");
            }
        }
    }

    fn map(&self, bytes: usize) -> io::Result<&'static mut [u8]> {
        let file = tempfile::tempfile_in(&self.folder)?;
        // All of its room is taken here: a disk that is full later would end this process.
        fallocate(&file, FallocateFlags::empty(), 0, bytes as u64)?;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: a new mapping at an address that the kernel chooses overlaps nothing that this process has.
        let at = unsafe { mmap(std::ptr::null_mut(), bytes, access, MapFlags::SHARED, &file, 0) }?;
        self.given.lock().unwrap_or_else(PoisonError::into_inner).push((at as usize, bytes));
        // SAFETY: the mapping is of `bytes` readable and writable bytes, page-aligned, zero at first, and stays until
        // `take_back` is handed the slice again. The file has no name and its descriptor is closed here, so nobody can
        // shorten it or write to it. It is given out once.
        Ok(unsafe { std::slice::from_raw_parts_mut(at.cast(), bytes) })
    }
}

impl MemorySource for FileMemory {
    fn give(&mut self, bytes: usize) -> Option<Memory> {
        match self.map(bytes) {
            Ok(memory) => Some(Memory::Lent(memory)),
            Err(error) => {
                tracing::error!(%error, bytes, folder = %self.folder.display(), "there is no room for the memory");
                None
            }
        }
    }

    fn rests(&self) -> bool {
        true
    }

    fn take_back(&mut self, memory: Memory) {
        let Memory::Lent(bytes) = memory else { return };
        let (at, len) = (bytes.as_mut_ptr(), bytes.len());
        let mut given = self.given.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(index) = given.iter().position(|given| *given == (at as usize, len)) else { return };
        given.remove(index);
        // SAFETY: this is a mapping that `map` has made, of this length; the only reference to it was handed in, and is
        // not used any more.
        let _ = unsafe { munmap(at.cast(), len) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_that_rests_on_disk_holds_what_was_written_and_is_zero_when_it_is_given_again() {
        let folder = tempfile::tempdir().expect("a directory");
        let mut memory = FileMemory::new(folder.path());
        let mut given = memory.give(8 << 20).expect("room");
        given.iter_mut().step_by(4096).zip(1u32..).for_each(|(byte, page)| *byte = page as u8);
        memory.rest();
        assert!(given.iter().step_by(4096).zip(1u32..).all(|(byte, page)| *byte == page as u8));
        memory.wake();
        memory.take_back(given);
        assert!(memory.give(8 << 20).expect("room").iter().all(|byte| *byte == 0));
        assert_eq!(std::fs::read_dir(folder.path()).expect("there").count(), 0, "no file has a name");
        assert!(FileMemory::new(Path::new("/no/such/folder")).give(4096).is_none());
    }
}
