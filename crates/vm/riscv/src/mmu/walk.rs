//! The page table walk of Sv39 and Sv48 (privileged specification, "Virtual Address Translation Process").
//!
//! Implementation choices: depending on `menvcfg.ADUE`, the walk either sets accessed and dirty bits just
//! before the access (Svadu) or faults (Svade). Svpbmt memory types have no effect. Each of the 16 entries of
//! a Svnapot page maps only its own 4 KiB. PMP checks every entry read as a supervisor access.

use crate::hart::pmp::Pmp;
use crate::hart::{Access, Mode};
use crate::ram::{Ram, TableRole};

/// `satp` MODE values (privileged specification, table "Encoding of satp MODE field").
pub(crate) const SATP_SV39: u64 = 8;
pub(crate) const SATP_SV48: u64 = 9;
/// The PPN field of `satp`: the root table's page number.
const SATP_PPN: u64 = 0xfff_ffff_ffff;

/// Returns the guest physical address of the root table, or `None` if paging is off.
pub(crate) fn root_table(satp: u64) -> Option<u64> {
    matches!(satp >> 60, SATP_SV39 | SATP_SV48).then_some((satp & SATP_PPN) << 12)
}

/// Page-table entry bits.
pub(crate) mod pte {
    pub(crate) const V: u64 = 1;
    pub(crate) const R: u64 = 1 << 1;
    pub(crate) const W: u64 = 1 << 2;
    pub(crate) const X: u64 = 1 << 3;
    pub(crate) const U: u64 = 1 << 4;
    pub(crate) const A: u64 = 1 << 6;
    pub(crate) const D: u64 = 1 << 7;
    /// Physical page number.
    pub(crate) const PPN_MASK: u64 = 0xfff_ffff_ffff;
    /// Bits 60:54.
    pub(crate) const RESERVED: u64 = 0x1fc0_0000_0000_0000;
    /// Svpbmt: the memory type. All ones is reserved.
    pub(crate) const PBMT: u64 = 3 << 61;
    /// Svnapot: the entry is part of a larger page.
    pub(crate) const N: u64 = 1 << 63;
}

/// Mask of the page index within a 64 KiB page. A Svnapot entry holds `NAPOT_64K` in these bits.
const NAPOT_MASK: u64 = 0xf000;
const NAPOT_64K: u64 = 0x8000;

/// Why a translation failed; the kind of access decides the exception code.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    Page,
    Access,
}

/// The type and privileges of the access to translate.
#[derive(Clone, Copy)]
pub(crate) struct WalkRequest {
    pub(crate) satp: u64,
    pub(crate) mode: Mode,
    pub(crate) sum: bool,
    pub(crate) mxr: bool,
    pub(crate) access: Access,
    /// Whether the access is really performed. If false, the walk changes nothing and fails if an accessed or
    /// dirty bit is missing.
    pub(crate) commit: bool,
    /// Whether the walk sets accessed and dirty bits (Svadu); else it faults (Svade).
    pub(crate) updates_ad_bits: bool,
    /// Whether entries may name memory types (Svpbmt).
    pub(crate) allows_pbmt: bool,
}

impl WalkRequest {
    /// Returns whether an entry uses a reserved encoding.
    fn is_reserved(&self, entry: u64) -> bool {
        let memory_type = entry & pte::PBMT;
        entry & pte::RESERVED != 0 || memory_type == pte::PBMT || (memory_type != 0 && !self.allows_pbmt)
    }

    /// Whether a leaf entry allows the access.
    fn is_allowed(&self, entry: u64) -> bool {
        let user_page = entry & pte::U != 0;
        let mode_allowed = match self.mode {
            Mode::User => user_page,
            _ => !user_page || (self.sum && self.access != Access::Fetch),
        };
        let access_allowed = match self.access {
            Access::Fetch => entry & pte::X != 0,
            Access::Load => entry & pte::R != 0 || (self.mxr && entry & pte::X != 0),
            Access::Store => entry & pte::W != 0,
        };
        mode_allowed && access_allowed
    }
}

/// Translates `addr` to a physical address, sets accessed and dirty bits, and flags the table pages that it read, so
/// that writes to them are trapped. The caller must check PMP for the final access.
pub(crate) fn walk(ram: &mut Ram, pmp: &Pmp, request: &WalkRequest, addr: u64) -> Result<u64, Fault> {
    let levels = match request.satp >> 60 {
        SATP_SV39 => 3,
        SATP_SV48 => 4,
        _ => return Ok(addr),
    };
    let unused_bits = 64 - (12 + 9 * levels);
    if ((addr as i64) << unused_bits >> unused_bits) as u64 != addr {
        return Err(Fault::Page);
    }
    let mut table = root_table(request.satp).unwrap_or_default();
    for level in (0..levels).rev() {
        let entry_addr = table + (addr >> (12 + 9 * level) & 0x1ff) * 8;
        if !pmp.allows(entry_addr, 8, Access::Load, Mode::Supervisor) {
            return Err(Fault::Access);
        }
        let at = ram.offset(entry_addr, 8).ok_or(Fault::Access)?;
        let entry = u64::from_le_bytes(ram.load(at));
        if entry & pte::V == 0 || entry & (pte::R | pte::W) == pte::W || request.is_reserved(entry) {
            return Err(Fault::Page);
        }
        let mut target = (entry >> 10 & pte::PPN_MASK) << 12;
        if entry & (pte::R | pte::X) == 0 {
            if entry & (pte::U | pte::A | pte::D | pte::PBMT | pte::N) != 0 {
                return Err(Fault::Page);
            }
            let role = if level == levels - 1 { TableRole::Root } else { TableRole::Other };
            ram.mark_table(at, role);
            table = target;
            continue;
        }
        let offset_mask = (1u64 << (12 + 9 * level)) - 1;
        if entry & pte::N != 0 {
            // The only Svnapot size is 64 KiB, at the last level.
            if level != 0 || target & NAPOT_MASK != NAPOT_64K {
                return Err(Fault::Page);
            }
            target = target & !NAPOT_MASK | addr & NAPOT_MASK;
        }
        if target & offset_mask != 0 || !request.is_allowed(entry) {
            return Err(Fault::Page);
        }
        let required = if request.access == Access::Store { pte::A | pte::D } else { pte::A };
        if entry & required != required {
            if !request.updates_ad_bits {
                return Err(Fault::Page);
            }
            if !request.commit || !pmp.allows(entry_addr, 8, Access::Store, Mode::Supervisor) {
                return Err(Fault::Access);
            }
            ram.store_pte(at, entry | required);
        }
        let role = match level {
            // A last-level entry maps a single page.
            0 => TableRole::LastLevel(addr & !0x1f_ffff),
            _ if level == levels - 1 => TableRole::Root,
            _ => TableRole::Other,
        };
        ram.mark_table(at, role);
        return Ok(target | addr & offset_mask);
    }
    Err(Fault::Page)
}
