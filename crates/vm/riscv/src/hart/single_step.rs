//! Executes single instructions for the JIT without entering the interpreter's inner loop: floating-point computations,
//! and page-crossing loads and stores that hit the TLB.
//!
//! The effect equals that of the inner loop. An instruction is executed only if it falls through without a trap, a
//! change of address translation or a cache invalidation.

use super::code::{CodeCache, PackedInst, SLOTS};
use super::{Hart, float, fp};
use crate::mmu::{Entry, PAGE_MASK};
use crate::ram::{PAGE, Ram};
use core::sync::atomic::Ordering;
use pollux_isa::code;

/// Executes the instruction at `pc` if it is supported, and returns whether it did. Does not advance
/// `hart.pc`.
pub(crate) fn execute(hart: &mut Hart, ram: &mut Ram, cache: &CodeCache, pc: u64) -> bool {
    let Some(op) = cached_instruction(hart, cache, pc) else { return false };
    match op.kind() {
        code::FmaddS..=code::FmvDX | code::FmvXH..=code::FleqD => float::execute(hart, op).is_ok(),
        kind => match access_size(kind) {
            Some((bytes, false)) => load(hart, ram, op, bytes),
            Some((bytes, true)) => store(hart, ram, op, bytes),
            None => false,
        },
    }
}

/// Returns the cached decoding of the instruction at `pc`. Page-crossing instructions are never cached.
fn cached_instruction(hart: &Hart, cache: &CodeCache, pc: u64) -> Option<PackedInst> {
    let entry = &hart.tlb.fetch[hart.fetches.slot(pc)];
    if entry.tag != pc & PAGE_MASK | hart.fetches.tag(pc) {
        return None;
    }
    let cell = cache.page(entry.code_page)?.get((pc >> 1) as usize % SLOTS)?;
    Some(PackedInst(cell.load(Ordering::Relaxed))).filter(|op| *op != PackedInst::EMPTY)
}

/// Returns the access size and whether it is a store. Byte accesses are omitted because they never cross
/// pages.
fn access_size(kind: u8) -> Option<(u64, bool)> {
    let width = match kind {
        code::Lh | code::Lhu => (2, false),
        code::Lw | code::Lwu | code::Flw => (4, false),
        code::Ld | code::Fld => (8, false),
        code::Sh => (2, true),
        code::Sw | code::Fsw => (4, true),
        code::Sd | code::Fsd => (8, true),
        _ => return None,
    };
    Some(width)
}

/// A page-crossing access, performed as one doubleword access in each page.
struct SplitAccess {
    /// RAM offset of the first page's last doubleword. Its upper bytes are the low bytes of the access.
    first_page_offset: usize,
    /// Number of bits in that doubleword that precede the access.
    skipped_bits: u32,
    /// RAM offset of the second page.
    second_page_offset: usize,
}

/// Bytes of a doubleword.
const DOUBLEWORD_BYTES: u64 = 8;

/// Locates an access in RAM, if it crosses a page boundary and both pages are in the TLB.
fn split_access(hart: &Hart, tlb: &[Entry], addr: u64, bytes: u64) -> Option<SplitAccess> {
    let bytes_in_first_page = PAGE as u64 - addr % PAGE as u64;
    if bytes_in_first_page >= bytes {
        return None;
    }
    let ram_offset = |addr: u64| {
        let entry = tlb.get(hart.data.slot(addr))?;
        (entry.tag == addr & PAGE_MASK | hart.data.tag(addr)).then(|| addr.wrapping_add(entry.delta) as usize)
    };
    let next = addr.wrapping_add(bytes_in_first_page);
    let before = 8 * (DOUBLEWORD_BYTES - bytes_in_first_page) as u32;
    Some(SplitAccess {
        first_page_offset: ram_offset(addr)? + bytes_in_first_page as usize - DOUBLEWORD_BYTES as usize,
        skipped_bits: before,
        second_page_offset: ram_offset(next)?,
    })
}

fn load(hart: &mut Hart, ram: &Ram, op: PackedInst, bytes: u64) -> bool {
    let addr = hart.x[op.rs1()].wrapping_add(op.imm());
    let Some(SplitAccess { first_page_offset, skipped_bits, second_page_offset }) =
        split_access(hart, &hart.tlb.read[..], addr, bytes)
    else {
        return false;
    };
    let [low, high] = [first_page_offset, second_page_offset].map(|at| u64::from_le_bytes(ram.load(at)));
    // Each page holds at least one byte, so neither shift is by 64.
    let raw = (low >> skipped_bits | high << (u64::BITS - skipped_bits)) & low_bytes_mask(bytes);
    let value = match op.kind() {
        code::Flw | code::Fld if !float::enabled(hart) => return false,
        code::Flw => {
            float::set(hart, op.rd(), fp::boxed(raw as u32));
            return true;
        }
        code::Fld => {
            float::set(hart, op.rd(), raw);
            return true;
        }
        code::Lh => raw as i16 as u64,
        code::Lw => raw as i32 as u64,
        _ => raw,
    };
    hart.x[op.rd()] = value;
    true
}

fn store(hart: &Hart, ram: &mut Ram, op: PackedInst, bytes: u64) -> bool {
    let addr = hart.x[op.rs1()].wrapping_add(op.imm());
    let Some(SplitAccess { first_page_offset, skipped_bits, second_page_offset }) =
        split_access(hart, &hart.tlb.write[..], addr, bytes)
    else {
        return false;
    };
    let value = match op.kind() {
        code::Fsw | code::Fsd if !float::enabled(hart) => return false,
        code::Fsw | code::Fsd => hart.f[op.rs2() & 31],
        _ => hart.x[op.rs2()],
    };
    if ram.is_flagged(first_page_offset) || ram.is_flagged(second_page_offset) {
        return false;
    }
    let mut write = |at, value: u64, mask: u64| {
        let old = u64::from_le_bytes(ram.load(at));
        ram.store(at, (old & !mask | value & mask).to_le_bytes());
    };
    write(first_page_offset, value << skipped_bits, u64::MAX << skipped_bits);
    let bits_in_first_page = u64::BITS - skipped_bits;
    write(second_page_offset, value >> bits_in_first_page, low_bytes_mask(bytes) >> bits_in_first_page);
    true
}

/// Returns a mask of the low `bytes` bytes.
fn low_bytes_mask(bytes: u64) -> u64 {
    u64::MAX >> (u64::BITS - 8 * bytes as u32)
}
