//! Tests that stores from translated code respect page flags, which mark the pages whose writes the machine must track.
//! Covers a page that becomes code after its translation was cached, and the first store to a page.

use crate::fuzz::asm::Code;
use crate::guest::*;
use pollux_isa::Opcode as Op;
use pollux_riscv::{RAM_BASE, Replayable, RiscvMachine};

const RA: u8 = 1;
const SP: u8 = 2;
/// A data page that is executed later, and a page that is executed from the start.
const PATCHED_PAGE: u64 = RAM_BASE + 3 * PAGE;
const CODE_PAGE: u64 = HANDLER;
const ROUNDS: i32 = 60;
const ROUNDS_BEFORE_SWITCH: i32 = 30;

/// Builds `addi a0, zero, imm; ret`.
fn return_constant(base: u64, imm: i32) -> Code {
    let mut code = Code::new(base);
    code.addi(A0, 0, imm);
    code.emit(Op::Jalr, 0, RA, 0, 0);
    code
}

/// Builds a loop that rewrites the first instruction of [`PATCHED_PAGE`] through sp. The loop calls [`CODE_PAGE`] at
/// first, and [`PATCHED_PAGE`] in later rounds.
fn program() -> Code {
    let mut code = Code::new(PROGRAM);
    code.load_address(SP, PATCHED_PAGE);
    code.load_address(S3, CODE_PAGE);
    code.emit(Op::Lw, T0, SP, 0, 0);
    code.emit(Op::Lui, T1, 0, 0, 1 << 20 >> 12);
    code.addi(T2, 0, ROUNDS - ROUNDS_BEFORE_SWITCH);
    code.addi(S2, 0, ROUNDS);
    let loop_start = code.words.len();
    code.emit(Op::Add, T0, T0, T1, 0);
    code.emit(Op::Sw, 0, SP, T0, 0);
    code.emit(Op::Jalr, RA, S3, 0, 0);
    code.emit(Op::Add, S0, S0, A0, 0);
    code.addi(S2, S2, -1);
    code.emit(Op::Bne, 0, S2, T2, 8);
    code.addi(S3, SP, 0);
    branch_back(&mut code, S2, loop_start);
    code.emit(Op::Jal, 0, 0, 0, 0);
    code
}

#[test]
fn stores_are_tracked_after_page_becomes_code() {
    let mut pair = boot_pair(
        0,
        &[&program(), &return_constant(CODE_PAGE, 1), &return_constant(PATCHED_PAGE, 0)],
        TABLES + 2 * PAGE,
        &[],
    );
    for _ in 0..10 {
        pair.advance(101, false);
    }
    let patched_sum: i32 = (ROUNDS_BEFORE_SWITCH + 1..=ROUNDS).sum();
    assert_eq!(register_value(&pair, "s0"), (ROUNDS_BEFORE_SWITCH + patched_sum) as u64);
}

#[test]
fn snapshot_includes_pages_written_by_translated_code() {
    const PAGES: i32 = 200;
    let mut code = Code::new(PROGRAM);
    code.load_address(A1, RAM_BASE + 0x10_0000);
    code.emit(Op::Lui, T1, 0, 0, 1);
    code.addi(S2, 0, PAGES);
    let loop_start = code.words.len();
    code.emit(Op::Sd, 0, A1, S2, 0);
    code.emit(Op::Sd, 0, A1, S2, 16);
    code.emit(Op::Add, A1, A1, T1, 0);
    code.addi(S2, S2, -1);
    branch_back(&mut code, S2, loop_start);
    code.emit(Op::Jal, 0, 0, 0, 0);
    let mut pair = boot_pair(0, &[&code], TABLES + 2 * PAGE, &[]);
    for _ in 0..20 {
        pair.advance(101, false);
    }
    assert_eq!(register_value(&pair, "s2"), 0);
    let mut restored = RiscvMachine::restore(&pair.translated.snapshot()).expect("restore the snapshot");
    assert_eq!(restored.digest().ram, pair.translated.digest().ram);
}
