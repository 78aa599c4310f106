//! The machine's memory as a file without a name, which the node makes and the guest's process maps: where in it is what.
//!
//! ```text
//! 0          address spaces' own pages, and the stubs of patched calls
//! OBJECTS    pages that several may map
//! HEAP       all that the library OS knows
//! ROOT       the root image
//! KEPT       what the guest has overwritten since a snapshot was begun, as far from here as the original from 0
//! MARKS      a byte for each chunk that is there
//! ```
//!
//! Invariant: the node reads and writes it as a file and never maps it, so that nothing that the guest's process does to it
//! hurts the node.

use rustix::fs::{MemfdFlags, SeekFrom};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

pub(crate) const OBJECTS: u64 = 1 << 60;
pub(crate) const HEAP: u64 = 1 << 61;
/// Bytes that the library OS's state can take.
pub(crate) const HEAP_BYTES: u64 = 64 << 30;
pub(crate) const ROOT: u64 = HEAP + (1 << 40);
/// Behind all that a machine has.
pub(crate) const END: u64 = HEAP + (1 << 41);
pub(crate) const KEPT: u64 = 1 << 62;
pub(crate) const MARKS: u64 = KEPT + END;
const FILE_BYTES: u64 = MARKS + END / CHUNK;

pub(crate) const PAGE: u64 = 4096;
/// What is kept at once when the guest writes.
pub(crate) const CHUNK: u64 = 64 << 10;

/// A file for a machine's memory, all zero.
pub(crate) fn new() -> io::Result<File> {
    let file = File::from(rustix::fs::memfd_create("guest", MemfdFlags::CLOEXEC)?);
    file.set_len(FILE_BYTES)?;
    Ok(file)
}

/// The first byte of a part that has ever been touched.
pub(crate) fn next_data(file: &File, part: Range<u64>) -> Option<u64> {
    if part.is_empty() {
        return None;
    }
    rustix::fs::seek(file, SeekFrom::Data(part.start)).ok().filter(|start| part.contains(start))
}

/// The parts of a part that have ever been touched.
pub(crate) fn touched(file: &File, part: Range<u64>) -> Vec<Range<u64>> {
    let (mut at, mut all) = (part.start, Vec::new());
    while let Some(start) = next_data(file, at..part.end) {
        at = rustix::fs::seek(file, SeekFrom::Hole(start)).map_or(part.end, |end| end.min(part.end));
        all.push(start..at);
    }
    all
}

/// Reads what was there when the snapshot was begun. All within one chunk.
pub(crate) fn read_kept(file: &File, offset: u64, to: &mut [u8]) -> io::Result<()> {
    file.read_exact_at(to, offset)?;
    // The guest's process marks a chunk when it has kept it, and changes it after that: looked at afterwards, the mark says
    // whether what has just been read was still the original.
    let mut mark = [0];
    file.read_exact_at(&mut mark, MARKS + offset / CHUNK)?;
    if mark[0] == 0 { Ok(()) } else { file.read_exact_at(to, KEPT + offset) }
}
