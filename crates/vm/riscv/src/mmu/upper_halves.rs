//! Detects address spaces whose upper halves are identical, so that they can share TLB entries.
//!
//! A kernel maps itself into the upper half of every address space through the same tables. Sharing a TLB context
//! (address space tag) for that half lets a new process start with the kernel's translations already cached.
//!
//! Two upper halves are treated as equal only if walks behave identically in both: their root table entries are equal,
//! none is a leaf (whose accessed bit would differ per root), and PMP allows reading the root. Writes to the upper half
//! of a root table are trapped, and cause a new lookup. Lower-level tables are tracked like all other page tables.

use super::walk::{pte, root_table};
use crate::hart::pmp::Pmp;
use crate::hart::{Access, Mode};
use crate::ram::Ram;
use alloc::boxed::Box;
use alloc::vec::Vec;
use pollux_types::GuestAddr;

/// Size in bytes of half of a root table.
const HALF_TABLE_BYTES: u64 = 2048;
/// Maximum number of upper halves that are remembered.
const MAX_UPPER_HALVES: usize = 4;
/// The MODE field of an upper-half key. No valid `satp` has this value.
const KEY_MODE: u64 = 0xf << 60;

struct UpperHalf {
    /// `satp` MODE.
    mode: u64,
    entries: Box<[u8]>,
    id: u64,
}

/// The known upper halves, most recently used last.
#[derive(Default)]
pub(super) struct UpperHalves {
    recent: Vec<UpperHalf>,
    last_id: u64,
}

impl UpperHalves {
    /// Returns the key of the upper half under `satp`, or `None` if it cannot be shared.
    pub(super) fn key_for(&mut self, ram: &mut Ram, pmp: &Pmp, satp: u64) -> Option<u64> {
        let root = root_table(satp)?;
        let mode = satp >> 60;
        let entries = ram.slice(GuestAddr(root + HALF_TABLE_BYTES), HALF_TABLE_BYTES)?;
        if !pmp.allows(root + HALF_TABLE_BYTES, HALF_TABLE_BYTES, Access::Load, Mode::Supervisor) {
            return None;
        }
        match self.recent.iter().rposition(|upper| upper.mode == mode && *upper.entries == *entries) {
            Some(index) => {
                let upper = self.recent.remove(index);
                self.recent.push(upper);
            }
            None if has_leaf(entries) => return None,
            None => {
                if self.recent.len() == MAX_UPPER_HALVES {
                    self.recent.remove(0);
                }
                self.last_id += 1;
                self.recent.push(UpperHalf { mode, entries: entries.into(), id: KEY_MODE | self.last_id });
            }
        }
        ram.mark_shared_root(root);
        self.recent.last().map(|upper| upper.id)
    }
}

fn has_leaf(entries: &[u8]) -> bool {
    let leaf = pte::R | pte::W | pte::X;
    let (entries, _) = entries.as_chunks::<8>();
    entries.iter().map(|entry| u64::from_le_bytes(*entry)).any(|entry| entry & pte::V != 0 && entry & leaf != 0)
}
