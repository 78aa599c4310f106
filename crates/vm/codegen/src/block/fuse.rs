//! Fuses instruction pairs: two-part constants and addresses, and the shift pairs that base RISC-V uses for
//! sign and zero extension.
//!
//! Neither instruction has side effects and the second overwrites the first's result, so the intermediate
//! state is not observable.

use super::DecodedInst;
use pollux_isa::{Inst, Opcode as Op};

/// One operation for two instructions, which computes `rd`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fused {
    Constant {
        rd: u8,
        value: i64,
    },
    /// An address relative to the page start.
    Address {
        rd: u8,
        offset: i32,
    },
    /// The low bytes of a register, extended and shifted left (right if `shift` is negative).
    Extend {
        rd: u8,
        rs1: u8,
        bytes: u8,
        signed: bool,
        shift: i32,
    },
}

/// Fuses two instructions, if possible.
pub(crate) fn fuse(first: DecodedInst, second: DecodedInst) -> Option<Fused> {
    let a = first.inst;
    let b = second.inst;
    if b.rs1 != a.rd || b.rd != a.rd || a.rd == 0 {
        return None;
    }
    let rd = a.rd;
    match (a.opcode, b.opcode) {
        (Op::Lui, Op::Addi) => Some(Fused::Constant { rd, value: i64::from(a.imm) + i64::from(b.imm) }),
        (Op::Lui, Op::Addiw) => Some(Fused::Constant { rd, value: i64::from(a.imm.wrapping_add(b.imm)) }),
        (Op::Auipc, Op::Addi) => {
            let from_page = i64::from(a.imm) + i64::from(first.offset) + i64::from(b.imm);
            i32::try_from(from_page).ok().map(|offset| Fused::Address { rd, offset })
        }
        (Op::Slli, Op::Srli | Op::Srai) => fuse_extension(a, b),
        _ => None,
    }
}

/// Fuses a left and a right shift into an extension with an optional shift.
fn fuse_extension(left: Inst, right: Inst) -> Option<Fused> {
    let left_shift = left.imm & 63;
    let right_shift = right.imm & 63;
    let bytes = match left_shift {
        56 => 1,
        48 => 2,
        32 => 4,
        _ => return None,
    };
    let signed = right.opcode == Op::Srai;
    Some(Fused::Extend { rd: left.rd, rs1: left.rs1, bytes, signed, shift: left_shift - right_shift })
}
