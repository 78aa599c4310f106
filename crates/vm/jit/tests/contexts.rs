//! Tests wraparound of TLB context numbers, which identify address spaces. No jump target that was cached under a
//! number may survive the number's reuse.

use crate::fuzz::asm::Code;
use crate::guest::*;
use pollux_isa::Opcode as Op;
use pollux_riscv::{Machine, RAM_BASE};

/// Two pages with different code, which are mapped in turn.
const CODE: [u64; 2] = [RAM_BASE + 2 * PAGE, RAM_BASE + 3 * PAGE];
const LEAF_TABLE: u64 = TABLES + 2 * PAGE;
/// The number of TLB contexts (`mmu` in `pollux_riscv`).
const CONTEXTS: i32 = 511;
const PERMISSIONS: u64 = 0xcf;
const ROUNDS: i32 = 6;

/// Builds a loop that calls the mapped page and then changes `remap_count` mappings, including that page's.
fn program(remap_count: i32) -> Code {
    const RA: u8 = 1;
    let mut code = Code::new(PROGRAM);
    code.emit(Op::Lui, A1, 0, 0, (WINDOW >> 12) as i32);
    code.load_address(A2, LEAF_TABLE);
    code.addi(S2, 0, ROUNDS);
    code.addi(A3, 0, ((CODE[0] ^ CODE[1]) >> 12 << 10) as i32);
    let outer = code.words.len();
    code.emit(Op::Jalr, RA, A1, 0, 0);
    code.emit(Op::Slli, T0, S0, 0, 1);
    code.emit(Op::Add, S0, S0, T0, 0);
    code.emit(Op::Add, S0, S0, A0, 0);
    code.emit(Op::Lbu, T2, A1, 0, 0);
    code.emit(Op::Ld, T0, A2, 0, 0);
    code.emit(Op::Xor, T0, T0, A3, 0);
    code.emit(Op::Sd, 0, A2, T0, 0);
    code.addi(T1, 0, remap_count - 1);
    let inner = code.words.len();
    // Load through the mapping first, because the machine tracks only page tables that a walk has read.
    code.emit(Op::Lbu, T2, A1, 0, 0);
    code.emit(Op::Ld, T0, A2, 0, 8);
    code.emit(Op::Xori, T0, T0, 0, 0x100);
    code.emit(Op::Sd, 0, A2, T0, 8);
    code.addi(T1, T1, -1);
    branch_back(&mut code, T1, inner);
    code.addi(S2, S2, -1);
    branch_back(&mut code, S2, outer);
    code.emit(Op::Jal, 0, 0, 0, 0);
    code
}

/// Builds two code pages that return different values in a0.
fn code_pages() -> [Code; 2] {
    [(CODE[0], 3), (CODE[1], 5)].map(|(page, value)| {
        let mut code = Code::new(page);
        code.addi(A0, 0, value);
        code.emit(Op::Jalr, 0, 1, 0, 0);
        code
    })
}

#[test]
fn reused_context_number_has_no_stale_targets() {
    // Other events also consume context numbers, so try a range to hit the same number again.
    for remap_count in CONTEXTS - 3..=CONTEXTS + 3 {
        let [first, second] = code_pages();
        let pte = make_pte(CODE[0], PERMISSIONS);
        let entries = [(0, pte), (1, pte)];
        let mut pair = boot_pair(0, &[&program(remap_count), &first, &second], LEAF_TABLE, &entries);
        for _ in 0..40 {
            pair.advance(701, false);
        }
        // The program alternates 3 and 5, and triples the sum before each addition.
        assert_eq!(register_value(&pair, "s0"), [3, 5, 3, 5, 3, 5].iter().fold(0, |sum, value| 3 * sum + value));
        assert!(pair.translated.icount().0 > 20_000);
    }
}
