//! A read-only mapping of files that do not change.

use rustix::mm::{MapFlags, ProtFlags};
use std::fs::File;
use std::io;
use std::ptr::with_exposed_provenance_mut;

/// The starts of some files, mapped one after the other. The mapping is private, so no `mprotect` lets it change them.
#[derive(Debug)]
pub struct FileMapping {
    addr: usize,
    len: usize,
}

impl FileMapping {
    /// Maps the given number of bytes of each file, at `addr` or anywhere. Fails if `addr` is in use, or if a part other
    /// than the last is not a whole number of pages.
    pub fn new(parts: &[(File, u64)], addr: Option<usize>) -> io::Result<Self> {
        let len = parts.iter().fold(0, |total: usize, (_, len)| total.saturating_add(*len as usize));
        let flags = MapFlags::PRIVATE | if addr.is_some() { MapFlags::FIXED_NOREPLACE } else { MapFlags::empty() };
        let hint = with_exposed_provenance_mut(addr.unwrap_or(0));
        // SAFETY: the first call reserves an unused range, and the others replace parts of it.
        unsafe {
            let mut at = rustix::mm::mmap_anonymous(hint, len.max(1), ProtFlags::empty(), flags)?;
            let mapping = Self { addr: at.expose_provenance(), len };
            for (file, len) in parts.iter().filter(|(_, len)| *len > 0) {
                rustix::mm::mmap(at, *len as usize, ProtFlags::READ, MapFlags::PRIVATE | MapFlags::FIXED, file, 0)?;
                at = at.byte_add(*len as usize);
            }
            Ok(mapping)
        }
    }

    pub fn bytes(&self) -> &[u8] {
        // SAFETY: the range is readable for as long as `self` lives, and its files do not change.
        unsafe { std::slice::from_raw_parts(with_exposed_provenance_mut(self.addr), self.len) }
    }
}

impl Drop for FileMapping {
    fn drop(&mut self) {
        // SAFETY: all references into the mapping borrow from `self`.
        let _ = unsafe { rustix::mm::munmap(with_exposed_provenance_mut(self.addr), self.len.max(1)) };
    }
}
