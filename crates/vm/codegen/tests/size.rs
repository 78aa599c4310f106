//! Checks that worst-case translations fit into the code memory that the runtime reserves per region.

use pollux_codegen::{HostFeatures, MAX_REGION_BYTES, NextPage, TranslateOptions, stubs, translate};
use pollux_isa::Opcode as Op;

const PAGE: usize = 4096;
const DYNAMIC_ROUNDING: u32 = 7 << 12;

fn encode(op: Op, rd: u32, rs1: u32, rs2: u32) -> u32 {
    op.info().expect("the opcode is in the table").value | rd << 7 | rs1 << 15 | rs2 << 20
}

/// Fills a page with generated instructions.
fn fill_page(instruction: impl Fn(u32) -> u32) -> [u8; PAGE] {
    let mut page = [0; PAGE];
    for (at, bytes) in (0..).zip(page.chunks_exact_mut(4)) {
        bytes.copy_from_slice(&instruction(at).to_le_bytes());
    }
    page
}

/// Returns the largest hot and cold code sizes over several entries and options.
fn max_code_sizes(page: &[u8; PAGE]) -> (usize, usize) {
    let (code, stubs) = stubs();
    let bases = (code.len() as u32, 1 << 24);
    let next_page = Some(NextPage { page: 1, ram_offset: 1 << 33, first_halfword: 0x0000 });
    let mut largest = (0, 0);
    for fma in [false, true] {
        for share_checks in [false, true] {
            for entry in [0, 2, 2048, 4094] {
                let options = TranslateOptions {
                    features: HostFeatures { fma, ..HostFeatures::default() },
                    share_checks,
                    upper_half: false,
                };
                let region = translate(page, entry, bases, &stubs, options, &|_| None, next_page);
                largest.0 = largest.0.max(region.hot.len());
                largest.1 = largest.1.max(region.cold.len());
            }
        }
    }
    largest
}

#[test]
fn worst_case_regions_fit_reservation() {
    let pages = [
        (
            "sums that need a NaN check, mixed with stores that can fault",
            fill_page(|at| {
                let register = at % 32;
                match at % 3 {
                    0 | 1 => encode(Op::FaddS, register, register, (at + 7) % 32) | DYNAMIC_ROUNDING,
                    _ => encode(Op::Fsw, (at % 31) & !3, 5 + at % 20, register),
                }
            }),
        ),
        (
            "dirty sums that every slow path writes back",
            fill_page(|at| match at % 100 {
                sum @ 0..10 => encode(Op::FaddS, sum, sum, sum + 1) | DYNAMIC_ROUNDING,
                _ => encode(Op::Sw, (at % 31) & !3, 5 + at % 20, 1),
            }),
        ),
        ("loads through registers that change", fill_page(|at| encode(Op::Flw, at % 32, 5 + at % 27, 0))),
        (
            "unchecked single-precision operands",
            fill_page(|at| encode(Op::FminS, at % 32, (at + 5) % 32, (at + 11) % 32)),
        ),
        (
            "fused multiply-adds",
            fill_page(|at| {
                encode(Op::FmaddS, at % 32, (at + 3) % 32, (at + 5) % 32) | ((at + 9) % 32) << 27 | DYNAMIC_ROUNDING
            }),
        ),
        (
            "branches over one instruction",
            fill_page(|at| match at % 2 {
                0 => encode(Op::Beq, 8, 5 + at % 11, 6 + at % 13),
                _ => encode(Op::Mul, 5 + at % 20, 6 + at % 20, 7 + at % 20),
            }),
        ),
        ("self-loops", fill_page(|at| encode(Op::Bne, 0, 5 + at % 11, 6 + at % 13))),
        ("atomics", fill_page(|at| encode(Op::AmomaxD, 5 + at % 20, 6 + at % 20, 7 + at % 20))),
        ("sstatus writes", fill_page(|at| encode(Op::Csrrw, 5 + at % 20, 6 + at % 20, 0) | 0x100 << 20)),
        ("divisions", fill_page(|at| encode(Op::Remw, 5 + at % 20, 6 + at % 20, 7 + at % 20))),
    ];
    for (name, page) in &pages {
        let (hot, cold) = max_code_sizes(page);
        println!("{name}: {hot} and {cold} bytes");
        assert!(hot > 0 && cold > 0, "{name}: nothing is translated");
        assert!(hot.max(cold) < MAX_REGION_BYTES / 2, "{name}: {hot} and {cold} bytes");
    }
}
