//! Tests a load that is retried after a TLB miss and then falls back to the interpreter.

use crate::fuzz::asm::Code;
use crate::guest::*;
use pollux_isa::{Opcode as Op, csr};

/// The bits of 1.0 in single precision.
const ONE: i32 = 0x3f80_0000;

#[test]
fn retried_load_preserves_pending_result() {
    let fflags = i32::from(csr::FFLAGS);
    let mut code = Code::new(PROGRAM);
    code.emit(Op::Lui, A1, 0, 0, (WINDOW >> 12) as i32);
    // This load makes the machine start tracking the page tables.
    code.emit(Op::Lbu, T1, A1, 0, 0);
    code.emit(Op::Jal, 0, 0, 0, 4);
    code.emit(Op::Lui, T0, 0, 0, ONE >> 12);
    code.emit(Op::FmvWX, 1, T0, 0, 0);
    code.emit(Op::FmvWX, 11, T0, 0, 0);
    code.emit(Op::Csrrwi, 0, 0, 0, fflags);
    // This sum is not yet written back when the load starts. The load shares its address check with a store to a code
    // page. The check therefore first misses the TLB, and on the retry finds that stores to the page need the
    // interpreter.
    code.emit(Op::FaddS, 10, 1, 1, 0);
    code.emit(Op::Flw, 10, A1, 0, 0x7f0);
    code.emit(Op::Fsw, 0, A1, 11, 0x7f8);
    code.emit(Op::Csrrs, S3, 0, 0, fflags);
    code.emit(Op::Jal, 0, 0, 0, 0);
    let mut pair = boot_pair(FS_DIRTY, &[&code], TABLES + 2 * PAGE, &[(0, make_pte(PROGRAM, 0xc7))]);
    for _ in 0..10 {
        pair.advance(101, false);
    }
    assert_eq!(register_value(&pair, "s3"), 0, "no floating-point exception must be raised");
}
