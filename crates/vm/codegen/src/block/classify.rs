//! Decides which instructions are translated and which are always interpreted. Translated instructions may
//! still reach the interpreter through a slow path.
//!
//! A new opcode inside one of the ranges below counts as translated, so it must be emitted or excluded.
//! `step_tests` checks this.

use super::Execution;
use crate::region::HostFeatures;
use pollux_isa::{Inst, Opcode as Op, csr};

/// Encodings of the rounding mode (`rm`) field.
pub(crate) const RNE: u8 = 0;
pub(crate) const RTZ: u8 = 1;
pub(crate) const RDN: u8 = 2;
pub(crate) const RUP: u8 = 3;
pub(crate) const RMM: u8 = 4;
pub(crate) const DYN: u8 = 7;

/// Mask of the valid bits of `frm`.
pub(crate) const FRM_BITS: i32 = 7;

/// Returns how a non-jump instruction is executed.
pub(crate) fn execution_of(inst: Inst, features: HostFeatures) -> Execution {
    let is_nop = is_integer_compute(inst.opcode) && inst.rd == 0;
    match inst.opcode {
        Op::Fence | Op::FenceI => Execution::Nop,
        _ if is_nop => Execution::Nop,
        _ if is_interpreted(inst, features) => Execution::Interpreted,
        _ => Execution::Translated,
    }
}

/// Returns whether a non-jump instruction is always interpreted.
pub(crate) fn is_interpreted(inst: Inst, features: HostFeatures) -> bool {
    match inst.opcode {
        Op::Cpop | Op::Cpopw => !features.popcnt,
        Op::Clmul | Op::Clmulh | Op::Clmulr => !features.pclmulqdq,
        Op::Fence | Op::FenceI | Op::CboZero | Op::SfenceVma => false,
        Op::Pause | Op::WrsNto | Op::WrsSto => false,
        // A branch inside a block becomes a conditional move.
        opcode if is_branch(opcode) => false,
        opcode if is_csr(opcode) => !is_translated_csr(inst),
        opcode if (Op::LrW..=Op::AmomaxuD).contains(&opcode) => false,
        Op::Flw | Op::Fld | Op::Fsw | Op::Fsd => false,
        Op::Lb | Op::Lh | Op::Lw | Op::Lbu | Op::Lhu | Op::Lwu | Op::Ld => false,
        Op::Sb | Op::Sh | Op::Sw | Op::Sd => false,
        opcode if is_float_compute(opcode) => !is_translated_float(inst, features),
        opcode => !is_integer_compute(opcode),
    }
}

/// Whether an instruction is a conditional branch.
pub(crate) fn is_branch(opcode: Op) -> bool {
    matches!(opcode, Op::Beq | Op::Bne | Op::Blt | Op::Bge | Op::Bltu | Op::Bgeu)
}

/// Returns whether an instruction only computes `rd`.
fn is_integer_compute(opcode: Op) -> bool {
    let ranges =
        [Op::Slti..=Op::And, Op::Addiw..=Op::Sraw, Op::MopR..=Op::CzeroNez, Op::Mul..=Op::Remuw, Op::AddUw..=Op::Brev8];
    matches!(opcode, Op::Lui | Op::Auipc | Op::Addi) || ranges.iter().any(|range| range.contains(&opcode))
}

/// Returns whether a computation needs only one or two host instructions and preserves rcx and rdx.
pub(crate) fn is_cheap(inst: Inst) -> bool {
    let shifts_by_register = matches!(inst.opcode, Op::Sll | Op::Srl | Op::Sra | Op::Sllw | Op::Srlw | Op::Sraw);
    let in_ranges = (Op::Slti..=Op::And).contains(&inst.opcode) || (Op::Addiw..=Op::Sraw).contains(&inst.opcode);
    (in_ranges || matches!(inst.opcode, Op::Lui | Op::Addi)) && !shifts_by_register && inst.rd != 0
}

// ---- floating point ----

/// Whether an instruction computes with floating-point registers.
pub(crate) fn is_float_compute(opcode: Op) -> bool {
    (Op::FmaddS..=Op::FmvDX).contains(&opcode)
}

/// Returns whether the host supports the rounding mode. `DYN` is translated only while `frm` is nearest-even.
fn is_host_rounding_mode(rm: u8) -> bool {
    matches!(rm, RNE | RTZ | RDN | RUP | DYN)
}

/// Returns whether `rm` is not a reserved value.
fn is_valid_rounding_mode(rm: u8) -> bool {
    rm <= RMM || rm == DYN
}

/// Returns whether a floating-point instruction is translated. Its operands may still force the slow path.
fn is_translated_float(inst: Inst, features: HostFeatures) -> bool {
    match inst.opcode {
        Op::FmaddS | Op::FmsubS | Op::FnmsubS | Op::FnmaddS => is_host_rounding_mode(inst.rm) && features.fma,
        Op::FmaddD | Op::FmsubD | Op::FnmsubD | Op::FnmaddD => is_host_rounding_mode(inst.rm) && features.fma,
        Op::FcvtWS | Op::FcvtWD | Op::FcvtLS | Op::FcvtLD => is_valid_rounding_mode(inst.rm),
        Op::FclassS | Op::FclassD => true,
        Op::FsgnjS | Op::FsgnjnS | Op::FsgnjxS | Op::FsgnjD | Op::FsgnjnD | Op::FsgnjxD => true,
        Op::FminS | Op::FmaxS | Op::FminD | Op::FmaxD => true,
        Op::FeqS | Op::FltS | Op::FleS | Op::FeqD | Op::FltD | Op::FleD => true,
        Op::FmvXW | Op::FmvWX | Op::FmvXD | Op::FmvDX => true,
        // These are exact, or checked for exactness, in every mode. A reserved mode is still an illegal
        // instruction.
        Op::FcvtDS | Op::FcvtDW | Op::FcvtDWu => is_valid_rounding_mode(inst.rm),
        Op::FcvtDL | Op::FcvtDLu | Op::FcvtSW | Op::FcvtSWu | Op::FcvtSL | Op::FcvtSLu => {
            is_valid_rounding_mode(inst.rm)
        }
        _ => is_host_rounding_mode(inst.rm),
    }
}

// ---- CSRs ----

/// Whether an instruction reads or writes a CSR.
pub(crate) fn is_csr(opcode: Op) -> bool {
    matches!(opcode, Op::Csrrw | Op::Csrrs | Op::Csrrc | Op::Csrrwi | Op::Csrrsi | Op::Csrrci)
}

/// Returns the number of the CSR that an instruction accesses.
pub(crate) fn csr_number(inst: Inst) -> u16 {
    inst.imm as u16 & 0xfff
}

/// Whether a CSR instruction only reads.
fn is_read_only_access(inst: Inst) -> bool {
    matches!(inst.opcode, Op::Csrrs | Op::Csrrc | Op::Csrrsi | Op::Csrrci) && inst.rs1 == 0
}

/// Whether a CSR instruction is translated.
fn is_translated_csr(inst: Inst) -> bool {
    match csr_number(inst) {
        csr::FFLAGS | csr::FCSR => true,
        // Interpret writes that always select another rounding mode.
        csr::FRM => !(matches!(inst.opcode, Op::Csrrwi | Op::Csrrsi) && i32::from(inst.rs1) & FRM_BITS != 0),
        csr::TIME => is_read_only_access(inst),
        csr::SSTATUS => true,
        csr::SSCRATCH | csr::SEPC | csr::SCAUSE | csr::STVAL => is_read_only_access(inst) || inst.opcode == Op::Csrrw,
        _ => false,
    }
}

/// Returns whether a translated instruction may change page access permissions.
pub(crate) fn may_change_permissions(inst: Inst) -> bool {
    is_csr(inst.opcode) && csr_number(inst) == csr::SSTATUS && !is_read_only_access(inst)
}

/// Returns whether an instruction is in the A extension or is `cbo.zero`. These may replace the page in their base
/// register's inline cache.
pub(crate) fn is_atomic_or_cbo_zero(opcode: Op) -> bool {
    (Op::LrW..=Op::AmomaxuD).contains(&opcode) || opcode == Op::CboZero
}
