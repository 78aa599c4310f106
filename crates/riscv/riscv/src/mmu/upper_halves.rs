//! Identifies the upper halves of address spaces by content.
//!
//! A kernel maps itself into the upper half of every address space through the same tables. Sharing a TLB
//! context for that half lets a new process start with the kernel's translations already cached.
//!
//! Two upper halves are treated as equal only if walks behave identically in both: their root table entries
//! are equal, none is a leaf (whose accessed bit would differ per root), and PMP allows reading the root. The
//! root is flagged, so that any write to that half is detected and the half is identified again. Lower-level
//! tables are tracked like all others.

use super::walk::{pte, root};
use crate::hart::pmp::Pmp;
use crate::hart::{Access, Mode};
use crate::ram::Ram;
use alloc::boxed::Box;
use alloc::vec::Vec;
use pollux_types::GuestAddr;

/// Bytes of the upper half's entries.
const BYTES: u64 = 2048;
/// Maximum number of upper halves that are remembered.
const MAX_UPPER_HALVES: usize = 4;
/// The MODE field of an upper-half key. No valid `satp` has this value.
const MODE: u64 = 0xf << 60;

struct UpperHalf {
    /// `satp` MODE.
    mode: u64,
    entries: Box<[u8]>,
    id: u64,
}

/// The known upper halves, most recently used last.
#[derive(Default)]
pub(super) struct UpperHalves {
    known: Vec<UpperHalf>,
    newest: u64,
}

impl UpperHalves {
    /// Returns the key of the upper half under `satp`, or `None` if it cannot be shared.
    pub(super) fn identify(&mut self, ram: &mut Ram, pmp: &Pmp, satp: u64) -> Option<u64> {
        let root = root(satp)?;
        let mode = satp >> 60;
        let entries = ram.slice(GuestAddr(root + BYTES), BYTES)?;
        if !pmp.allows(root + BYTES, BYTES, Access::Load, Mode::Supervisor) {
            return None;
        }
        match self.known.iter().rposition(|upper| upper.mode == mode && *upper.entries == *entries) {
            Some(known) => {
                let upper = self.known.remove(known);
                self.known.push(upper);
            }
            None if has_leaf(entries) => return None,
            None => {
                if self.known.len() == MAX_UPPER_HALVES {
                    self.known.remove(0);
                }
                self.newest += 1;
                self.known.push(UpperHalf { mode, entries: entries.into(), id: MODE | self.newest });
            }
        }
        ram.mark_root(root);
        self.known.last().map(|upper| upper.id)
    }
}

fn has_leaf(entries: &[u8]) -> bool {
    let leaf = pte::R | pte::W | pte::X;
    let (entries, _) = entries.as_chunks::<8>();
    entries.iter().map(|entry| u64::from_le_bytes(*entry)).any(|entry| entry & pte::V != 0 && entry & leaf != 0)
}
