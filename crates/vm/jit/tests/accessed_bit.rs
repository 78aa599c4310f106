//! Tests instructions that are also page table entries. A page table walk that sets the accessed (A) bit modifies the
//! code, and the modified instruction must execute.

use crate::fuzz::asm::Code;
use crate::guest::*;
use pollux_isa::{Opcode as Op, csr};

/// Encodes `addi s0, zero, 512`, and also a leaf PTE with V, R and U that maps a page of RAM. With the A bit set, it
/// encodes `fsgnj.s`.
const ADDI_AND_PTE: u32 = 0x2000_0413;
/// Encodes `lw a0, 48(a1)`, and also a leaf PTE with V and R that maps a page of the PLIC. With the A bit set, it
/// encodes `fmadd.s`.
const LOAD_AND_PTE: u32 = 0x0305_a503;
/// Encodes `c.addi s0, 2` followed by a faulting `c.fld fs0, 0(s0)`, and also a leaf PTE with V and X that maps
/// [`PROGRAM`]. With the A bit set, the first instruction is `c.addi s0, 18`.
const C_ADDI_AND_PTE: u32 = 0x2000_0409;

/// A trap handler that increments s1 and resumes at s2 the first time, and at s3 afterwards.
fn handler() -> Code {
    let mut code = Code::new(HANDLER);
    code.addi(S1, S1, 1);
    code.csrw(csr::MEPC, S2);
    code.addi(S2, S3, 0);
    code.emit(Op::Mret, 0, 0, 0, 0);
    code
}

/// Appends `entry` as a doubleword, followed by an infinite loop.
fn append_pte_and_loop(code: &mut Code, entry: u32) {
    code.words.extend([entry, 0]);
    code.emit(Op::Jal, 0, 0, 0, 0);
}

/// Returns the doubleword index of the position after `instructions` more instructions.
fn pte_index_after(code: &Code, instructions: usize) -> u64 {
    let index = code.words.len() + instructions;
    assert_eq!(index % 2, 0);
    index as u64 / 2
}

/// Runs the interpreter and the JIT with the program page as the leaf table of the test's virtual address window.
/// Returns s0 and the trap count.
fn run(code: &Code) -> (u64, u64) {
    let mut pair = boot_pair(FS_DIRTY, &[code, &handler()], PROGRAM, &[]);
    pair.advance(200, false);
    (register_value(&pair, "s0"), register_value(&pair, "s1"))
}

#[test]
fn load_walk_modifies_next_instruction() {
    let mut code = Code::new(PROGRAM);
    code.load_address(S2, PROGRAM + 0x800);
    code.emit(Op::Lui, T1, 0, 0, SUM >> 12);
    code.emit(Op::Csrrs, 0, T1, 0, i32::from(csr::SSTATUS));
    let index = pte_index_after(&code, 2);
    code.emit(Op::Lui, A1, 0, 0, ((WINDOW + index * PAGE) >> 12) as i32);
    code.emit(Op::Ld, A0, A1, 0, 0);
    append_pte_and_loop(&mut code, ADDI_AND_PTE);
    assert_eq!(run(&code).0, 0);
}

#[test]
fn device_load_walk_modifies_own_instruction() {
    let mut code = Code::new(PROGRAM);
    code.load_address(S2, PROGRAM + 0x800);
    code.addi(A0, 0, 7);
    let index = pte_index_after(&code, 1);
    code.emit(Op::Lui, A1, 0, 0, ((WINDOW + index * PAGE) >> 12) as i32);
    append_pte_and_loop(&mut code, LOAD_AND_PTE);
    run(&code);
}

#[test]
fn fetch_walk_modifies_fetched_instruction() {
    let mut code = Code::new(PROGRAM);
    // Execute the entry twice at its normal address, then through the mapping that it defines.
    let index = pte_index_after(&code, 6);
    code.emit(Op::Lui, S3, 0, 0, ((WINDOW + index * PAGE) >> 12) as i32);
    code.addi(S3, S3, 8 * index as i32);
    code.load_address(S2, PROGRAM + 8 * index);
    code.addi(T0, 0, 0);
    code.addi(T0, 0, 0);
    append_pte_and_loop(&mut code, C_ADDI_AND_PTE);
    let (s0, traps) = run(&code);
    assert!(s0 >= 2 + 2 + 18 && traps > 2, "s0 = {s0}, {traps} traps");
}
