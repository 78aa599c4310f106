//! The slow paths of instruction fetch: translating a code page, decoding a slot, instructions that straddle
//! two pages, and the reset code in ROM.
//!
//! A faulting fetch has no effect other than its exception. The second halfword is fetched only if the first
//! indicates a 32-bit instruction. Only RAM and ROM are executable.

use super::code::{CodeCache, PackedInst};
use super::execute::Env;
use super::memory::translate;
use super::trap::{Exception, cause};
use super::{Access, Hart};
use crate::board::ROM_BASE;
use crate::mmu::PAGE_MASK;
use crate::ram::{PAGE, Ram};
use pollux_isa::{decode, decode_compressed, is_compressed};

const PAGE_BYTES: u64 = PAGE as u64;
/// Size of the board's ROM.
const ROM_BYTES: u64 = 0xf000;

fn fetch_access_fault(addr: u64) -> Exception {
    Exception { cause: cause::FETCH_ACCESS, tval: addr }
}

/// Returns the physical address of the instruction halfword at `addr`, if it may be fetched.
fn translate_fetch(hart: &mut Hart, ram: &mut Ram, addr: u64) -> Result<u64, Exception> {
    let physical = translate(hart, ram, addr, Access::Fetch, true)?;
    check_fetch(hart, ram, addr, physical)
}

fn check_fetch(hart: &Hart, ram: &Ram, addr: u64, physical: u64) -> Result<u64, Exception> {
    check_pmp(hart, addr, physical)?;
    let in_rom = (ROM_BASE..ROM_BASE + ROM_BYTES).contains(&physical);
    if in_rom || ram.offset(physical, 2).is_some() { Ok(physical) } else { Err(fetch_access_fault(addr)) }
}

fn check_pmp(hart: &Hart, addr: u64, physical: u64) -> Result<(), Exception> {
    if hart.pmp.allows(physical, 2, Access::Fetch, hart.mode) { Ok(()) } else { Err(fetch_access_fault(addr)) }
}

/// Reads a halfword of RAM or ROM.
fn read_halfword(ram: &mut Ram, env: &mut Env<'_>, physical: u64) -> u16 {
    match ram.offset(physical, 2) {
        Some(at) => u16::from_le_bytes(ram.load(at)),
        None => {
            let now = env.time();
            env.board.read(ram, now, physical, 2).unwrap_or(0) as u16
        }
    }
}

/// Translates the page of `hart.pc` and inserts it into the fetch TLB.
pub(crate) fn fill_tlb(hart: &mut Hart, ram: &mut Ram, code: &mut CodeCache) -> Result<(), Exception> {
    let pc = hart.pc;
    let physical = translate_fetch(hart, ram, pc)?;
    let page = physical & PAGE_MASK;
    // Pages with breakpoints stay uncached, so that the breakpoint is checked on every execution.
    let is_cacheable = hart.pmp.allows(page, PAGE_BYTES, Access::Fetch, hart.mode) && !ram.has_breakpoints_at(pc);
    let code_page = match ram.offset(page, PAGE_BYTES) {
        Some(at) if is_cacheable => code.find_or_create_page(ram, at / PAGE, page),
        _ => code.create_uncached_page(page),
    };
    hart.tlb.cache_fetch(pc, &hart.fetches, code_page);
    Ok(())
}

/// Like [`fill_tlb`] for an arbitrary `pc`, but never creates a decoded page or sets an accessed bit (which could
/// modify a code page). Returns whether it filled the TLB. Faults are left to [`fill_tlb`].
pub(crate) fn try_refill_tlb(hart: &mut Hart, ram: &mut Ram, code: &CodeCache, pc: u64) -> bool {
    let translated = translate(hart, ram, pc, Access::Fetch, false);
    let checked = translated.and_then(|physical| check_fetch(hart, ram, pc, physical));
    let Ok(physical) = checked else { return false };
    let page = physical & PAGE_MASK;
    let is_cacheable = hart.pmp.allows(page, PAGE_BYTES, Access::Fetch, hart.mode) && !ram.has_breakpoints_at(pc);
    match ram.offset(page, PAGE_BYTES).and_then(|at| code.find_page(at / PAGE)) {
        Some(code_page) if is_cacheable => {
            hart.tlb.cache_fetch(pc, &hart.fetches, code_page);
            true
        }
        _ => false,
    }
}

/// Decodes the instruction at `pc`, which lies in decoded page `code_page`, and caches it there if it is cacheable.
#[cold]
#[inline(never)]
pub(super) fn decode_at(
    hart: &mut Hart,
    ram: &mut Ram,
    env: &mut Env<'_>,
    code_page: u32,
    pc: u64,
) -> Result<PackedInst, Exception> {
    let page_offset = pc % PAGE_BYTES;
    let physical = env.code.physical(code_page) + page_offset;
    check_pmp(hart, pc, physical)?;
    let low = read_halfword(ram, env, physical);
    let (inst, bits) = if is_compressed(low) {
        (decode_compressed(low), u32::from(low))
    } else {
        let next = pc.wrapping_add(2);
        let second = if page_offset + 2 < PAGE_BYTES {
            check_pmp(hart, next, physical + 2)?;
            physical + 2
        } else {
            translate_fetch(hart, ram, next)?
        };
        let word = u32::from(low) | u32::from(read_halfword(ram, env, second)) << 16;
        (decode(word), word)
    };
    let inst = inst.ok_or(Exception::illegal(bits))?;
    let packed = PackedInst::new(&inst);
    if page_offset + u64::from(inst.len) <= PAGE_BYTES {
        env.code.insert(code_page, page_offset as usize / 2, packed);
        // Set the page's code flag again, because repeated writes may have cleared it.
        if let Some(at) = ram.offset(physical & PAGE_MASK, PAGE_BYTES) {
            ram.mark_code(at / PAGE);
        }
    }
    Ok(packed)
}

/// Returns the bits of the instruction at `pc`, for `mtval` of an illegal-instruction exception. The
/// instruction was just fetched, so this should not fault. If it does, 0 is a legal value.
pub(super) fn bits_at(hart: &mut Hart, ram: &mut Ram, env: &mut Env<'_>, pc: u64) -> u32 {
    let Ok(physical) = translate_fetch(hart, ram, pc) else { return 0 };
    let low = read_halfword(ram, env, physical);
    if is_compressed(low) {
        return u32::from(low);
    }
    let Ok(second) = translate_fetch(hart, ram, pc.wrapping_add(2)) else { return 0 };
    u32::from(low) | u32::from(read_halfword(ram, env, second)) << 16
}
