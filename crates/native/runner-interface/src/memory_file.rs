//! Layout of the memfd that holds all machine memory. The host process creates it and the guest process maps
//! it.
//!
//! ```text
//! 0                private pages, and the stubs of patched syscalls
//! OBJECTS          shared memory objects
//! HEAP             all library OS state
//! MAILBOX          messages between the processes, which are no part of the state
//! WRITE_LOG        what has been written since the last checkpoint, which is none either
//! PRESERVED        original data overwritten during a snapshot, at PRESERVED + its offset
//! PRESERVED_FLAGS  one byte per chunk, set once the chunk is preserved
//! ```
//!
//! The host process maps the mailbox, the write log and the pages of checkpoints. It seals the size, so that a worker cannot make it fault.

use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags, SeekFrom};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

pub const OBJECTS: u64 = 1 << 60;
/// Spacing of objects, equal to the maximum file size.
pub const OBJECT_BYTES: u64 = 1 << 43;
/// The most shared objects that exist at a time.
pub const MAX_OBJECTS: u64 = pollux_libos::MAX_OBJECTS as u64;
pub const HEAP: u64 = OBJECTS + MAX_OBJECTS * OBJECT_BYTES;
/// Maximum size of the library OS heap.
pub const HEAP_BYTES: u64 = 64 << 30;
pub const MAILBOX: u64 = HEAP + (1 << 39);
pub const WRITE_LOG: u64 = MAILBOX + (1 << 30);
/// End of the machine's state.
pub const END: u64 = HEAP + (1 << 41);
pub const PRESERVED: u64 = 1 << 62;
pub const PRESERVED_FLAGS: u64 = PRESERVED + END;
const FILE_BYTES: u64 = PRESERVED_FLAGS + END / CHUNK;

/// Where a worker has the runner, the heap and the root image, because the heap points to all three. They lie in the
/// addresses that the library OS reserves, and below 0x5555_5555_4000, from where on Linux places the launcher.
pub const RUNNER_ADDRESS: u64 = 0x5500_0000_0000;
pub const HEAP_ADDRESS: u64 = 0x5501_0000_0000;
pub const ROOT_ADDRESS: u64 = 0x5512_0000_0000;

pub const PAGE: u64 = 4096;
/// Granularity of copy-on-write during a snapshot.
pub const CHUNK: u64 = 64 << 10;

/// The part of the file that checkpoints cover.
pub const STATE: Range<u64> = 0..HEAP + HEAP_BYTES;

/// The offsets of private memory that were unused at some instant, and from which later allocations come. They need no
/// write protection. `start` is never 0.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct UnusedOffsets {
    pub start: u64,
    pub end: u64,
}

impl UnusedOffsets {
    #[inline]
    pub fn contains(self, offset: u64) -> bool {
        (self.start..self.end).contains(&offset)
    }
}

/// What copy-on-write or tracking covers: all guest memory but `private`, and the bytes of the heap that were in use at
/// its start.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct CowBounds {
    pub private: UnusedOffsets,
    pub heap_bytes: u64,
}

impl CowBounds {
    /// Returns the ranges that were unused. A worker may report any numbers.
    pub fn unused(self) -> [Range<u64>; 2] {
        let round = |bytes: u64, limit: u64| bytes.min(limit) / CHUNK * CHUNK;
        let private_end = round(self.private.end, OBJECTS);
        [round(self.private.start, private_end)..private_end, HEAP + round(self.heap_bytes, HEAP_BYTES)..STATE.end]
    }
}

/// Creates a zeroed, sparse memory file.
pub fn create() -> io::Result<File> {
    let file = File::from(rustix::fs::memfd_create("guest", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
    file.set_len(FILE_BYTES)?;
    rustix::fs::fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
    Ok(file)
}

/// Zeroes `range`, and frees its memory.
pub fn clear(file: &File, range: Range<u64>) -> io::Result<()> {
    let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    if range.is_empty() { Ok(()) } else { Ok(rustix::fs::fallocate(file, mode, range.start, range.end - range.start)?) }
}

/// Zeroes `range`, and allocates its memory. After `fallocate`, the first access would still have to zero each page.
pub fn write_zeros(file: &File, range: Range<u64>) -> io::Result<()> {
    let zeros = [0; CHUNK as usize];
    for at in range.clone().step_by(zeros.len()) {
        file.write_all_at(&zeros[..CHUNK.min(range.end - at) as usize], at)?;
    }
    Ok(())
}

/// Returns the first allocated offset in `range`.
pub fn next_data(file: &File, range: Range<u64>) -> Option<u64> {
    if range.is_empty() {
        return None;
    }
    rustix::fs::seek(file, SeekFrom::Data(range.start)).ok().filter(|start| range.contains(start))
}

/// Returns the first allocated part of `range`.
pub fn next_data_run(file: &File, range: Range<u64>) -> Option<Range<u64>> {
    let start = next_data(file, range.clone())?;
    Some(start..rustix::fs::seek(file, SeekFrom::Hole(start)).map_or(range.end, |end| end.min(range.end)))
}

/// Returns the allocated parts of `range`.
pub fn data_ranges(file: &File, range: Range<u64>) -> Vec<Range<u64>> {
    std::iter::successors(next_data_run(file, range.clone()), |run| next_data_run(file, run.end..range.end)).collect()
}

/// Reads data as it was when the snapshot started. The range must lie within one chunk.
pub fn read_snapshot_pages(file: &File, offset: u64, to: &mut [u8]) -> io::Result<()> {
    file.read_exact_at(to, offset)?;
    // The guest process preserves a chunk, sets its flag and only then modifies it. Reading the flag after
    // the data therefore shows whether the data was still the original.
    let mut flag = [0];
    file.read_exact_at(&mut flag, PRESERVED_FLAGS + offset / CHUNK)?;
    if flag[0] == 0 { Ok(()) } else { file.read_exact_at(to, PRESERVED + offset) }
}
