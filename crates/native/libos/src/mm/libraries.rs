//! Gives a library the same address in every process.
//!
//! A backend patches code with relative jumps, so processes can share a library's code only at one address.

use crate::ids::Ino;
use crate::mm::address_space::{AddressSpace, LIBRARY_ADDRESSES};
use alloc::collections::BTreeMap;
use serde::{Deserialize, Serialize};

const MAX_LIBRARIES: usize = 4096;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct LibraryAddresses {
    /// The start of each mapping, by its file and its length.
    starts: BTreeMap<(Ino, u64), u64>,
    /// The bytes at the end of [`LIBRARY_ADDRESSES`] that `starts` occupies.
    used_bytes: u64,
}

impl LibraryAddresses {
    /// Returns a free address in `space` for the first `len` bytes of the ELF file `ino`, or `None` if there is none.
    pub(crate) fn choose(&mut self, space: &AddressSpace, ino: Ino, len: u64) -> Option<u64> {
        if let Some(start) = self.assign(ino, len)
            && space.is_free(start..start + len)
        {
            return Some(start);
        }
        space.vmas.highest_gap(LIBRARY_ADDRESSES, len).or_else(|| space.highest_gap(len))
    }

    fn assign(&mut self, ino: Ino, len: u64) -> Option<u64> {
        let capacity = LIBRARY_ADDRESSES.end - LIBRARY_ADDRESSES.start;
        if len > capacity {
            return None;
        }
        if let Some(&start) = self.starts.get(&(ino, len)) {
            return Some(start);
        }
        if self.used_bytes + len > capacity || self.starts.len() >= MAX_LIBRARIES {
            *self = Self::default();
        }
        self.used_bytes += len;
        let start = LIBRARY_ADDRESSES.end - self.used_bytes;
        self.starts.insert((ino, len), start);
        Some(start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mm::address_space::READ_WRITE;
    use crate::vma::{PAGE, Vma, VmaName};

    #[test]
    fn library_keeps_its_address_unless_that_is_in_use() {
        let mut libraries = LibraryAddresses::default();
        let mut space = AddressSpace::default();
        let first = libraries.choose(&space, 1, PAGE).expect("the space is empty");
        let second = libraries.choose(&space, 2, PAGE).expect("the space is empty");
        assert_ne!(first, second);
        assert_eq!(libraries.choose(&space, 2, PAGE), Some(second));
        space.vmas.insert(second..second + PAGE, Vma::private(READ_WRITE, VmaName::None));
        assert_eq!(libraries.choose(&space, 2, PAGE), Some(first));
        assert!(libraries.choose(&space, 3, 4 << 30).is_some_and(|start| start < LIBRARY_ADDRESSES.start));
    }
}
