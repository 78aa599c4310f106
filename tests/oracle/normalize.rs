//! Patches QEMU's result where QEMU deviates from the specification or the specification allows a choice. The patches
//! are narrow, so that everything else is compared bit for bit.
//!
//! - QEMU reports a misaligned AMO as a misaligned load (cause 4); the specification requires a misaligned store/AMO
//!   (cause 6).
//! - QEMU reports the bits of an illegal instruction only if it detects it during translation; otherwise `tval` is
//!   stale or zero.
//! - The address reported for a faulting cache-block operation may lie anywhere in the block.
//! - An AMO that faults on a read-only page may set the page's accessed bit.
//! - Floating-point state may be marked dirty when it is not. QEMU does not mark it dirty when only `fflags` changed.
//! - QEMU skips a `fround` whose result is unused, and so raises none of its exceptions.
//! - A page-table entry with N set and a reserved PPN faults, but QEMU may still set its accessed bit.
//!
//! The case generators avoid behavior that would need larger patches; their comments name each such exclusion.

use crate::record::{
    CSR_VALUES, Case, FCSR, MAX_LOGGED_TRAPS, MCAUSE, MTVAL, PlacedInst, RECORD_BYTES, SCAUSE, STVAL, TRAP_LOG,
    TRAP_LOG_WORDS, set_word, traps, word,
};
use pollux_isa::{Format, Opcode};

/// Cause of an illegal instruction.
const CAUSE_ILLEGAL_INSTRUCTION: u64 = 2;
/// Cause of a misaligned load, and of a misaligned store or AMO.
const CAUSES_MISALIGNED: [u64; 2] = [4, 6];
/// The `sret` in the supervisor's trap handler. It is illegal under TSR, and is the only illegal instruction
/// outside a case's code.
const SRET: u64 = 0x1020_0073;
/// FS and SD of `mstatus`.
const FS_SD: u64 = 1 << 63 | 3 << 13;
/// Accessed bit of a page-table entry.
const ACCESSED: u64 = 1 << 6;
/// The N bit of a page-table entry; the mask of the low PPN bits and their only non-reserved value.
const NAPOT: u64 = 1 << 63;
const PPN_LOW: (u64, u64) = (0xf << 10, 8 << 10);
/// Invalid and inexact flags in `fcsr`.
const NV_NX: u64 = 0x11;

/// Returns the offset of word `field` in entry `trap` of the trap log.
fn log_offset(trap: usize, field: usize) -> usize {
    TRAP_LOG + 8 * (trap * TRAP_LOG_WORDS + field)
}

/// Patches QEMU's result for `case` where it may differ from Pollux's.
pub(crate) fn normalize(case: &Case, reference: &mut [u8], pollux: &[u8]) {
    patch_misaligned_amo_causes(case, reference, pollux);
    patch_illegal_instruction_tval(case, reference, pollux);
    if has_format(case, Format::Cbo) {
        let values = (0..MAX_LOGGED_TRAPS).map(|trap| log_offset(trap, 3)).chain([STVAL, MTVAL]);
        for offset in values {
            accept_difference(reference, pollux, offset, |expected, actual| expected == actual & !63)
        }
    }
    if has_format(case, Format::Amo) {
        let tables = (RECORD_BYTES..reference.len()).step_by(8);
        for offset in tables {
            accept_difference(reference, pollux, offset, |expected, actual| expected == actual | ACCESSED)
        }
    }
    let tables = (RECORD_BYTES..reference.len()).step_by(8);
    let is_reserved_napot = |entry: u64| entry & NAPOT != 0 && entry & PPN_LOW.0 != PPN_LOW.1;
    for offset in tables {
        accept_difference(reference, pollux, offset, |expected, actual| {
            is_reserved_napot(actual) && expected == actual | ACCESSED
        })
    }
    if case.code.iter().any(rounds_to_integer) {
        accept_difference(reference, pollux, FCSR, |expected, actual| {
            actual & !NV_NX == expected & !NV_NX && actual & expected == expected
        });
    }
    for offset in (0..MAX_LOGGED_TRAPS).map(|trap| log_offset(trap, 4)).chain([CSR_VALUES]) {
        let is_fpu_enabled = |status| status & FS_SD != 0;
        accept_difference(reference, pollux, offset, |expected, actual| {
            is_fpu_enabled(expected) && actual == expected | FS_SD
        });
    }
}

/// Copies Pollux's word at `offset` into the reference if `is_allowed` accepts the difference.
fn accept_difference(reference: &mut [u8], pollux: &[u8], offset: usize, is_allowed: impl Fn(u64, u64) -> bool) {
    let expected = word(reference, offset);
    let actual = word(pollux, offset);
    if is_allowed(expected, actual) {
        set_word(reference, offset, actual);
    }
}

fn format_of(inst: &PlacedInst) -> Option<Format> {
    Some(inst.decode()?.opcode.info()?.format)
}

fn rounds_to_integer(inst: &PlacedInst) -> bool {
    let fround_opcodes = [Opcode::FroundS, Opcode::FroundnxS, Opcode::FroundD, Opcode::FroundnxD];
    inst.decode().is_some_and(|inst| fround_opcodes.contains(&inst.opcode))
}

fn has_format(case: &Case, format: Format) -> bool {
    case.code.iter().any(|inst| format_of(inst) == Some(format))
}

fn patch_misaligned_amo_causes(case: &Case, reference: &mut [u8], pollux: &[u8]) {
    for (index, (expected, actual)) in traps(reference).into_iter().zip(traps(pollux)).enumerate() {
        let format = case.instruction_at(expected[2]).and_then(format_of);
        if [expected[1], actual[1]] == CAUSES_MISALIGNED && format == Some(Format::Amo) {
            set_word(reference, log_offset(index, 1), actual[1]);
            if index == MAX_LOGGED_TRAPS - 1 {
                set_word(reference, MCAUSE, actual[1]);
            }
        }
    }
}

fn patch_illegal_instruction_tval(case: &Case, reference: &mut [u8], pollux: &[u8]) {
    for (index, (expected, actual)) in traps(reference).into_iter().zip(traps(pollux)).enumerate() {
        let bits = case.instruction_at(expected[2]).map_or(SRET, |inst| u64::from(inst.word));
        if expected[1] == CAUSE_ILLEGAL_INSTRUCTION && actual[3] == bits {
            set_word(reference, log_offset(index, 3), bits);
        }
    }
    for (cause, tval) in [(MCAUSE, MTVAL), (SCAUSE, STVAL)] {
        let bits = word(pollux, tval);
        let is_case_instruction = bits == SRET || case.code.iter().any(|inst| u64::from(inst.word) == bits);
        if word(reference, cause) == CAUSE_ILLEGAL_INSTRUCTION && is_case_instruction {
            set_word(reference, tval, bits);
        }
    }
}
