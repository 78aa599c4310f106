//! Tests permission changes within a block, where accesses through one register could share a TLB check.

use crate::fuzz::asm::Code;
use crate::guest::*;
use pollux_isa::{Opcode as Op, csr};
use pollux_riscv::RAM_BASE;

/// Physical address of the data page that the tests map.
const DATA: u64 = RAM_BASE + 3 * PAGE;
const ROUNDS: i32 = 50;

/// Builds a loop that reads a user page with SUM set and again with SUM clear, through one register and in one block.
fn program() -> Code {
    let sstatus = i32::from(csr::SSTATUS);
    let mut code = Code::new(PROGRAM);
    code.emit(Op::Lui, A1, 0, 0, (WINDOW >> 12) as i32);
    code.emit(Op::Lui, T1, 0, 0, SUM >> 12);
    code.addi(S2, 0, ROUNDS);
    let loop_start = code.words.len();
    code.emit(Op::Csrrs, 0, T1, 0, sstatus);
    code.emit(Op::Ld, A0, A1, 0, 0);
    code.emit(Op::Csrrc, 0, T1, 0, sstatus);
    code.emit(Op::Ld, A2, A1, 0, 8);
    code.addi(S2, S2, -1);
    branch_back(&mut code, S2, loop_start);
    code.emit(Op::Jal, 0, 0, 0, 0);
    code
}

/// A trap handler that increments s0 and resumes `instructions` instructions after the faulting one.
fn handler(instructions: i32) -> Code {
    let mut code = Code::new(HANDLER);
    code.addi(S0, S0, 1);
    code.csrr(T0, csr::MEPC);
    code.addi(T0, T0, 4 * instructions);
    code.csrw(csr::MEPC, T0);
    code.emit(Op::Mret, 0, 0, 0, 0);
    code
}

#[test]
fn clearing_sum_faults_next_access_in_block() {
    let mut pair = boot_pair(0, &[&program(), &handler(1)], TABLES + 2 * PAGE, &[(0, make_pte(DATA, 0xd7))]);
    for _ in 0..10 {
        pair.advance(301, false);
    }
    assert_eq!(register_value(&pair, "s0"), ROUNDS as u64);
}

#[test]
fn shared_check_does_not_dirty_page_for_skipped_store() {
    let leaf_table = TABLES + 2 * PAGE;
    // Readable, writable, accessed, not dirty.
    let clean_pte = make_pte(DATA, 0x47);
    let mut code = Code::new(PROGRAM);
    code.emit(Op::Lui, A1, 0, 0, (WINDOW >> 12) as i32);
    code.load_address(A3, leaf_table);
    code.addi(S2, 0, ROUNDS);
    let loop_start = code.words.len();
    code.emit(Op::Ld, A0, A1, 0, 0);
    // Address 0 is unmapped, so this faults and the handler skips the store.
    code.emit(Op::Ld, A2, 0, 0, 0);
    code.emit(Op::Sd, 0, A1, A0, 8);
    code.addi(S2, S2, -1);
    branch_back(&mut code, S2, loop_start);
    code.emit(Op::Ld, S3, A3, 0, 0);
    code.emit(Op::Jal, 0, 0, 0, 0);
    let mut pair = boot_pair(0, &[&code, &handler(2)], leaf_table, &[(0, clean_pte)]);
    for _ in 0..10 {
        pair.advance(101, false);
    }
    assert_eq!(register_value(&pair, "s0"), ROUNDS as u64);
    assert_eq!(register_value(&pair, "s3"), clean_pte);
}
