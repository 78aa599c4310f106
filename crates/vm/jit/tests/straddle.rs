//! Tests a page-crossing instruction whose second page's mapping changes between executions.

use crate::fuzz::asm::{Code, Fields, encode};
use crate::guest::*;
use pollux_isa::{Opcode as Op, csr};
use pollux_riscv::RAM_BASE;

const FIRST_PAGE: u64 = RAM_BASE + 3 * PAGE;
const SECOND_PAGE: u64 = RAM_BASE + 7 * PAGE;
/// Index of the second page in the test's virtual address window.
const SECOND_PAGE_INDEX: u64 = 7;
/// Distance to an alias of the second page that has the same TLB index.
const ALIAS_DISTANCE: u64 = 16384 * PAGE;
/// Bytes mapped by one entry of the window's middle table.
const MEGAPAGE_BYTES: u64 = 2 << 20;
const PERMISSIONS: u64 = 0xcf;
const ROUNDS: i32 = 60;
const C_NOP: u32 = 1;
const C_RET: u32 = 0x8082;

/// Repeatedly calls `nop; addi a0, a0, 1; ret`, whose `addi` crosses pages, and XORs `bits` into the second
/// page's entry every eighth time. Each round first calls the `ret` through the unchanged alias. Returns a0,
/// the fault count and the last fault address.
fn run(bits: i32) -> (u64, u64, u64) {
    let leaf_table = TABLES + 2 * PAGE;
    let mut code = Code::new(PROGRAM);
    code.emit(Op::Lui, A1, 0, 0, ((WINDOW >> 12) + SECOND_PAGE_INDEX) as i32);
    code.emit(Op::Lui, A4, 0, 0, (((WINDOW + ALIAS_DISTANCE) >> 12) + SECOND_PAGE_INDEX) as i32);
    code.load_address(A2, TABLES + PAGE + 8 * (ALIAS_DISTANCE / MEGAPAGE_BYTES));
    code.load_address(T0, make_pte(RAM_BASE, PERMISSIONS));
    code.emit(Op::Sd, 0, A2, T0, 0);
    code.load_address(A2, leaf_table + 8 * SECOND_PAGE_INDEX);
    code.addi(A3, 0, bits);
    code.addi(S2, 0, ROUNDS);
    let loop_start = code.words.len();
    code.emit(Op::Jalr, 1, A4, 0, 2);
    code.emit(Op::Jalr, 1, A1, 0, -4);
    code.emit(Op::Andi, T1, S2, 0, 7);
    let skip = code.branch(Op::Bne, T1, 0);
    code.emit(Op::Ld, T0, A2, 0, 0);
    code.emit(Op::Xor, T0, T0, A3, 0);
    code.emit(Op::Sd, 0, A2, T0, 0);
    code.bind(skip);
    code.addi(S2, S2, -1);
    branch_back(&mut code, S2, loop_start);
    code.emit(Op::Jal, 0, 0, 0, 0);
    let mut handler = Code::new(HANDLER);
    handler.addi(S0, S0, 1);
    handler.csrr(S3, csr::MTVAL);
    handler.csrw(csr::MEPC, 1);
    handler.emit(Op::Mret, 0, 0, 0, 0);
    let add = encode(Op::Addi, Fields { rd: A0, rs1: A0, rs2: 0, imm: 1 });
    let mut first = Code::new(FIRST_PAGE + PAGE - 4);
    first.words.push(C_NOP | add << 16);
    let mut second = Code::new(SECOND_PAGE);
    second.words.push(add >> 16 | C_RET << 16);
    let entries = [
        (SECOND_PAGE_INDEX - 1, make_pte(FIRST_PAGE, PERMISSIONS)),
        (SECOND_PAGE_INDEX, make_pte(SECOND_PAGE, PERMISSIONS)),
    ];
    let mut pair = boot_pair(0, &[&code, &handler, &first, &second], leaf_table, &entries);
    for _ in 0..20 {
        pair.advance(101, false);
    }
    (register_value(&pair, "a0"), register_value(&pair, "s0"), register_value(&pair, "s3"))
}

#[test]
fn faults_while_second_page_is_not_executable() {
    // Toggle X, V or U. The guest runs in S-mode, which cannot execute user pages.
    for bits in [8, 1, 0x10] {
        let (executed, faults, addr) = run(bits);
        assert_eq!(executed + faults, ROUNDS as u64, "{bits:#x}");
        assert!(executed > 20 && faults > 20, "{bits:#x}: {executed}, {faults}");
        assert_eq!(addr, WINDOW + SECOND_PAGE_INDEX * PAGE, "{bits:#x}: the fault address is that of the second half");
    }
}

#[test]
fn executes_regardless_of_second_page_accessed_bit() {
    assert_eq!(run(0x40).0, ROUNDS as u64);
}
