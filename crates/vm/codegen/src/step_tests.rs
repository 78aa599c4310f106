//! Checks which instructions are translated and which are always interpreted.

use crate::region::{HostFeatures, TranslateOptions, translate};
use crate::stubs;
use iced_x86::{Decoder, DecoderOptions};
use pollux_isa::{Format, OPCODES, Opcode as Op, csr, decode};

/// Assumes a host with all features.
fn is_always_interpreted(instruction: u32) -> bool {
    is_interpreted_with(HostFeatures::ALL, instruction)
}

/// Translates a one-instruction loop and checks whether its hot code calls the step stub.
fn is_interpreted_with(features: HostFeatures, instruction: u32) -> bool {
    const JUMP_BACK: u32 = 0xffdf_f06f;
    let mut page = [0; 4096];
    page[..4].copy_from_slice(&instruction.to_le_bytes());
    page[4..8].copy_from_slice(&JUMP_BACK.to_le_bytes());
    let (code, stubs) = stubs();
    let options = TranslateOptions { features, share_checks: true, upper_half: false };
    let base = code.len() as u32;
    let region = translate(&page, 0, (base, 1 << 24), &stubs, options, &|_| None, None);
    let decoder = Decoder::with_ip(64, &region.hot, u64::from(base), DecoderOptions::NONE);
    decoder.into_iter().any(|host| host.near_branch_target() == u64::from(stubs.step))
}

fn encode(op: Op, rd: u32, rs1: u32, imm: u32) -> u32 {
    op.info().expect("the opcode is in the table").value | rd << 7 | rs1 << 15 | imm << 20
}

/// Panics with the opcode if `block::classify` marks an instruction as translated but no emitter handles it.
#[test]
fn every_instruction_is_emitted_or_left_to_the_interpreter() {
    for info in OPCODES {
        let is_csr = matches!(info.format, Format::Csr | Format::CsrI);
        let top_field_values = if is_csr { 0..1 << 12 } else { 12..13 };
        for top_field in top_field_values {
            let fields = 10 << 7 | 11 << 15 | top_field << 20;
            let instruction = info.value | fields & !info.mask;
            assert_eq!(decode(instruction).map(|inst| inst.opcode), Some(info.opcode), "{}", info.name);
            is_always_interpreted(instruction);
        }
    }
}

#[test]
fn float_csr_accesses_are_translated() {
    let fflags = u32::from(csr::FFLAGS);
    for (name, instruction) in [
        ("frflags a0", encode(Op::Csrrs, 10, 0, fflags)),
        ("fsflags a0", encode(Op::Csrrw, 0, 10, fflags)),
        ("fsflags a1, a0", encode(Op::Csrrw, 11, 10, fflags)),
        ("fsflagsi 16", encode(Op::Csrrwi, 0, 16, fflags)),
        ("csrs fflags, a0", encode(Op::Csrrs, 0, 10, fflags)),
        ("frrm a0", encode(Op::Csrrs, 10, 0, csr::FRM.into())),
        ("fsrm a0", encode(Op::Csrrw, 0, 10, csr::FRM.into())),
        ("frcsr a0", encode(Op::Csrrs, 10, 0, csr::FCSR.into())),
        ("fscsr a0", encode(Op::Csrrw, 0, 10, csr::FCSR.into())),
        ("rdtime a0", encode(Op::Csrrs, 10, 0, csr::TIME.into())),
    ] {
        assert!(!is_always_interpreted(instruction), "{name}");
    }
    assert!(is_always_interpreted(encode(Op::Csrrwi, 0, 1, csr::FRM.into())), "changes the rounding mode");
    assert!(is_always_interpreted(encode(Op::Csrrw, 0, 10, csr::SATP.into())));
}

#[test]
fn conversions_are_translated_in_all_rounding_modes() {
    let signed = [Op::FcvtWS, Op::FcvtLS, Op::FcvtWD, Op::FcvtLD];
    let from_integer = [Op::FcvtSW, Op::FcvtSWu, Op::FcvtSL, Op::FcvtSLu, Op::FcvtDL, Op::FcvtDLu, Op::FcvtDWu];
    let unsigned = [Op::FcvtWuS, Op::FcvtLuS, Op::FcvtWuD, Op::FcvtLuD];
    for mode in [0, 1, 2, 3, 4, 7] {
        for op in signed.into_iter().chain(from_integer) {
            assert!(!is_always_interpreted(encode(op, 10, 10, 0) | mode << 12), "{op:?} {mode}");
        }
    }
    for op in unsigned {
        for mode in [0, 1, 2, 3, 7] {
            assert!(!is_always_interpreted(encode(op, 10, 10, 0) | mode << 12), "{op:?} {mode}");
        }
    }
    assert!(is_always_interpreted(encode(Op::FcvtWD, 10, 10, 0) | 5 << 12), "reserved rounding mode");
    for op in [Op::FclassS, Op::FclassD] {
        assert!(!is_always_interpreted(encode(op, 10, 10, 0)), "{op:?}");
    }
}

#[test]
fn arithmetic_is_translated_in_host_rounding_modes() {
    let binary_ops = [Op::FaddS, Op::FsubS, Op::FmulS, Op::FdivS, Op::FaddD, Op::FsubD, Op::FmulD, Op::FdivD];
    let unary_ops = [Op::FsqrtS, Op::FsqrtD, Op::FcvtSD];
    let fma_ops = [Op::FmaddS, Op::FmsubS, Op::FnmsubS, Op::FnmaddS, Op::FmaddD, Op::FmsubD, Op::FnmsubD];
    for mode in [0, 1, 2, 3, 7] {
        for op in binary_ops.into_iter().chain(unary_ops).chain(fma_ops) {
            assert!(!is_always_interpreted(encode(op, 10, 10, 0) | mode << 12), "{op:?} {mode}");
        }
    }
    assert!(is_always_interpreted(encode(Op::FaddD, 10, 10, 0) | 4 << 12), "the host cannot round ties away from zero");
    assert!(is_always_interpreted(encode(Op::FaddD, 10, 10, 0) | 5 << 12), "reserved rounding mode");
}

#[test]
fn clmul_is_translated_with_pclmulqdq() {
    for op in [Op::Clmul, Op::Clmulh, Op::Clmulr] {
        assert!(!is_always_interpreted(encode(op, 10, 11, 12)), "{op:?}");
        assert!(is_interpreted_with(HostFeatures::default(), encode(op, 10, 11, 12)), "{op:?}");
    }
}

#[test]
fn pause_and_wrs_are_translated() {
    for op in [Op::Pause, Op::WrsNto, Op::WrsSto] {
        assert!(!is_always_interpreted(op.info().expect("the opcode is in the table").value), "{op:?}");
    }
}
