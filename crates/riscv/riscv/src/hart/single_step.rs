//! Executes single instructions for an engine without entering the inner loop: floating-point computations,
//! and page-crossing loads and stores that hit the TLB.
//!
//! The effect equals that of the inner loop. An instruction is executed only if it falls through without a
//! trap, a context change or a cache invalidation.

use super::code::{CodeCache, PackedInst, SLOTS};
use super::{Hart, float, fp};
use crate::mmu::{Entry, PAGE_MASK};
use crate::ram::{PAGE, Ram};
use core::sync::atomic::Ordering;
use pollux_isa::code;

/// Executes the instruction at `pc` if it is supported, and returns whether it did. Does not advance
/// `hart.pc`.
pub(crate) fn execute(hart: &mut Hart, ram: &mut Ram, cache: &CodeCache, pc: u64) -> bool {
    let Some(op) = decoded(hart, cache, pc) else { return false };
    match op.kind() {
        code::FmaddS..=code::FmvDX | code::FmvXH..=code::FleqD => float::execute(hart, op).is_ok(),
        kind => match width(kind) {
            Some((bytes, false)) => load(hart, ram, op, bytes),
            Some((bytes, true)) => store(hart, ram, op, bytes),
            None => false,
        },
    }
}

/// Returns the cached decoding of the instruction at `pc`. Page-crossing instructions are never cached.
fn decoded(hart: &Hart, cache: &CodeCache, pc: u64) -> Option<PackedInst> {
    let entry = &hart.tlb.fetch[hart.fetches.slot(pc)];
    if entry.tag != pc & PAGE_MASK | hart.fetches.tag(pc) {
        return None;
    }
    let cell = cache.page(entry.code_page)?.get((pc >> 1) as usize % SLOTS)?;
    Some(PackedInst(cell.load(Ordering::Relaxed))).filter(|op| *op != PackedInst::EMPTY)
}

/// Returns the access size and whether it is a store. Byte accesses are omitted because they never cross
/// pages.
fn width(kind: u8) -> Option<(u64, bool)> {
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
    last: usize,
    /// Number of bits in that doubleword that precede the access.
    before: u32,
    /// RAM offset of the second page.
    next: usize,
}

/// Bytes of a doubleword.
const WORD: u64 = 8;

/// Locates an access in RAM, if it crosses a page boundary and both pages are in the TLB.
fn split_access(hart: &Hart, tlb: &[Entry], addr: u64, bytes: u64) -> Option<SplitAccess> {
    let first = PAGE as u64 - addr % PAGE as u64;
    if first >= bytes {
        return None;
    }
    let ram_offset = |addr: u64| {
        let entry = tlb.get(hart.data.slot(addr))?;
        (entry.tag == addr & PAGE_MASK | hart.data.tag(addr)).then(|| addr.wrapping_add(entry.delta) as usize)
    };
    let next = addr.wrapping_add(first);
    let before = 8 * (WORD - first) as u32;
    Some(SplitAccess { last: ram_offset(addr)? + first as usize - WORD as usize, before, next: ram_offset(next)? })
}

fn load(hart: &mut Hart, ram: &Ram, op: PackedInst, bytes: u64) -> bool {
    let addr = hart.x[op.rs1()].wrapping_add(op.imm());
    let Some(SplitAccess { last, before, next }) = split_access(hart, &hart.tlb.read[..], addr, bytes) else {
        return false;
    };
    let [low, high] = [last, next].map(|at| u64::from_le_bytes(ram.load(at)));
    // Each page holds at least one byte, so neither shift is by 64.
    let raw = (low >> before | high << (u64::BITS - before)) & low_bytes(bytes);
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
    let Some(SplitAccess { last, before, next }) = split_access(hart, &hart.tlb.write[..], addr, bytes) else {
        return false;
    };
    let value = match op.kind() {
        code::Fsw | code::Fsd if !float::enabled(hart) => return false,
        code::Fsw | code::Fsd => hart.f[op.rs2() & 31],
        _ => hart.x[op.rs2()],
    };
    if ram.is_flagged(last) || ram.is_flagged(next) {
        return false;
    }
    let mut write = |at, value: u64, mask: u64| {
        let old = u64::from_le_bytes(ram.load(at));
        ram.store(at, (old & !mask | value & mask).to_le_bytes());
    };
    write(last, value << before, u64::MAX << before);
    let in_first = u64::BITS - before;
    write(next, value >> in_first, low_bytes(bytes) >> in_first);
    true
}

/// Returns a mask of the low `bytes` bytes.
fn low_bytes(bytes: u64) -> u64 {
    u64::MAX >> (u64::BITS - 8 * bytes as u32)
}
