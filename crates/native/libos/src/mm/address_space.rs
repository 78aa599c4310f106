//! The memory map of one address space.
//!
//! The pages of a file mapping are the file's contents (`fs::contents`), and a private mapping copies each page at its
//! first write. Programs and libraries are the exception: they are copied when they are mapped, because the backend
//! patches their code.

use crate::abi::{Errno, RESERVED_ADDRESSES, USER_ADDRESSES};
use crate::backend::{Protection, SharedMemoryId};
use crate::mm::gaps::Gaps;
use crate::mm::ranges::{RangeMap, Split};
use crate::vma::{Backing, PAGE, SharedObject, Vma, VmaFlags};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Range;
use serde::{Deserialize, Serialize};

/// Linux's default `vm.max_map_count`.
pub(crate) const MAX_MAP_COUNT: usize = 65_530;
/// The largest stack of a main thread, regardless of `RLIMIT_STACK`. Libraries are mapped below it, and must stay
/// within 2 GiB of the top of the address space, where a backend may keep code that they jump to.
pub(crate) const MAX_STACK_BYTES: u64 = 512 << 20;
/// The gap that a growing stack leaves to the mapping below it.
pub(crate) const STACK_GUARD_BYTES: u64 = 256 * PAGE;
pub(crate) const STACK_END: u64 = USER_ADDRESSES.end - 16 * PAGE;
const LIBRARIES_END: u64 = STACK_END - MAX_STACK_BYTES - STACK_GUARD_BYTES;
/// The addresses of libraries (`libraries`). They leave room within those 2 GiB for a runtime's generated code.
pub(crate) const LIBRARY_ADDRESSES: Range<u64> = LIBRARIES_END - (640 << 20)..LIBRARIES_END;
/// The addresses that `mmap` allocates from otherwise, top down.
pub(crate) const MMAP_ADDRESSES: Range<u64> = USER_ADDRESSES.start..LIBRARY_ADDRESSES.start;
/// The address behind a `syscall` instruction tells a backend whose code that is, so the last page stays unused.
const LOW_ADDRESSES_END: u64 = RESERVED_ADDRESSES.start - PAGE;
/// The parts of [`MMAP_ADDRESSES`] that are not reserved, the higher one first.
pub(super) const MMAP_AREAS: [Range<u64>; 2] =
    [RESERVED_ADDRESSES.end..MMAP_ADDRESSES.end, MMAP_ADDRESSES.start..LOW_ADDRESSES_END];
pub(crate) const READ_WRITE: Protection = Protection { read: true, write: true, execute: false };

impl Split for Vma {
    fn skip_bytes(&self, bytes: u64) -> Self {
        let backing = match self.backing {
            Backing::Shared(object, offset) => Backing::Shared(object, offset + bytes),
            Backing::CopyOnWrite(object, offset) => Backing::CopyOnWrite(object, offset + bytes),
            other => other,
        };
        Self { backing, file: self.file.map(|(file, offset)| (file, offset + bytes)), ..*self }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct AddressSpace {
    /// After a change of the addresses that these cover, call [`AddressSpace::update_gaps`].
    pub(crate) vmas: RangeMap<Vma>,
    pub(super) gaps: Gaps,
    /// From the initial to the current program break.
    pub(crate) heap: Range<u64>,
    /// The lowest address of the main thread's stack.
    pub(crate) stack_start: u64,
    /// `mseal` has been called.
    pub(crate) has_seals: bool,
    /// `MCL_FUTURE`.
    pub(crate) locks_new_mappings: bool,
    /// The `membarrier` commands that were issued, including registrations.
    pub(crate) membarrier_commands: u32,
    /// The resident size at the last measurement, and the largest at any.
    pub(crate) resident_bytes: u64,
    pub(crate) peak_resident_bytes: u64,
    /// How many processes share this address space with the first.
    pub(crate) extra_users: u32,
}

impl AddressSpace {
    /// Returns how many bytes at `addr` are accessible, up to `len`.
    pub(crate) fn accessible_len(
        &self,
        objects: &BTreeMap<SharedMemoryId, SharedObject>,
        addr: u64,
        len: u64,
        is_write: bool,
    ) -> u64 {
        let end = addr.saturating_add(len);
        let mut at = addr;
        while at < end {
            let Some((range, vma)) = self.vmas.get_cached(at) else { break };
            let limit = match vma.backing {
                Backing::Private => range.end,
                Backing::BeyondEof => range.start,
                Backing::Shared(object, offset) | Backing::CopyOnWrite(object, offset) => {
                    let remaining = objects.get(&object).map_or(0, |object| object.len.saturating_sub(offset));
                    range.end.min(range.start.saturating_add(remaining))
                }
            };
            let allowed = if is_write { vma.protection.write } else { vma.protection.read };
            if !allowed || limit <= at {
                break;
            }
            at = limit;
        }
        at.min(end) - addr
    }

    /// Returns the parts of the mappings that lie within `range`.
    pub(crate) fn clipped(&self, range: Range<u64>) -> Vec<(Range<u64>, Vma)> {
        let clip = |(found, vma): (Range<u64>, &Vma)| {
            let start = found.start.max(range.start);
            (start..found.end.min(range.end), vma.skip_bytes(start - found.start))
        };
        self.vmas.overlapping(range.clone()).map(clip).filter(|(part, _)| !part.is_empty()).collect()
    }

    /// Returns the end of the part of `range` that is mapped without a hole.
    pub(crate) fn mapped_end(&self, range: Range<u64>) -> u64 {
        let mut at = range.start;
        while let Some((found, _)) = self.vmas.get(at)
            && at < range.end
        {
            at = found.end;
        }
        at.min(range.end)
    }

    pub(crate) fn is_free(&self, range: Range<u64>) -> bool {
        self.vmas.overlapping(range).next().is_none()
    }

    /// Fails with `EPERM` if a mapping in `range` is sealed.
    pub(crate) fn check_unsealed(&self, range: Range<u64>) -> Result<(), Errno> {
        let is_sealed = self.has_seals
            && !range.is_empty()
            && self.vmas.overlapping(range).any(|(_, vma)| vma.flags.contains(VmaFlags::SEALED));
        if is_sealed { Err(Errno::EPERM) } else { Ok(()) }
    }

    pub(crate) fn is_user_range(&self, addr: u64, len: u64) -> bool {
        let Some(end) = addr.checked_add(len) else { return false };
        let is_reserved = addr < RESERVED_ADDRESSES.end && end > LOW_ADDRESSES_END;
        addr >= USER_ADDRESSES.start && end <= USER_ADDRESSES.end - PAGE && !is_reserved
    }

    /// Returns the start of the highest free range of `len` bytes in [`MMAP_ADDRESSES`].
    pub(crate) fn highest_gap(&self, len: u64) -> Option<u64> {
        let start = self.gaps.highest(len)?;
        assert!(self.is_free(start..start + len), "the gaps match the mappings");
        Some(start)
    }

    /// Follows a change that has mapped or unmapped addresses in `range`.
    pub(crate) fn update_gaps(&mut self, range: &Range<u64>) {
        self.gaps.update(&self.vmas, range);
    }

    /// Returns the total size of the mappings that match `predicate`.
    pub(crate) fn bytes_where(&self, predicate: impl Fn(&Vma) -> bool) -> u64 {
        self.vmas.iter().filter(|(_, vma)| predicate(vma)).map(|(range, _)| range.end - range.start).sum()
    }

    /// Changes the attributes of the mappings in `range`, and merges equal neighbours.
    pub(crate) fn update(&mut self, range: Range<u64>, change: impl FnMut(&mut Vma)) {
        self.vmas.update(range.clone(), change);
        self.merge_adjacent(range);
    }

    pub(super) fn merge_adjacent(&mut self, range: Range<u64>) {
        self.vmas.merge(range, |first_range, first, second| {
            first.skip_bytes(first_range.end - first_range.start) == *second
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vma::VmaName;

    #[test]
    fn access_ends_at_a_hole_and_at_the_end_of_a_file() {
        let mut space = AddressSpace::default();
        let object = SharedMemoryId(1);
        let objects = BTreeMap::from([(object, SharedObject { is_file: true, len: PAGE })]);
        let vma = Vma::private(READ_WRITE, VmaName::None);
        space.vmas.insert(0..PAGE, vma);
        space.vmas.insert(PAGE..3 * PAGE, Vma { backing: Backing::CopyOnWrite(object, 0), ..vma });
        assert_eq!(space.accessible_len(&objects, 8, 9 * PAGE, true), 2 * PAGE - 8);
        assert_eq!(space.mapped_end(0..9 * PAGE), 3 * PAGE);
        assert_eq!(space.clipped(2 * PAGE..9 * PAGE)[0].1.backing, Backing::CopyOnWrite(object, PAGE));
    }
}
