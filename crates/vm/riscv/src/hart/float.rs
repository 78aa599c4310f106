//! The F, D, Zfhmin and Zfa extensions. Adds the register file, rounding modes, `fflags` and `mstatus.FS` to
//! the pure functions in [`fp`](super::fp).
//!
//! Implementation choices: FS becomes Dirty on every FP register write and every change of the flags. A
//! reserved rounding mode is an illegal instruction. Source: unprivileged specification, "F", "D"; privileged
//! specification, "Extension Context Status".

use super::Hart;
use super::code::PackedInst;
use super::csr::{Illegal, status};
use super::fp::{self, Rounding, boxed, unbox};
use pollux_isa::code;

/// Whether floating point is on (`mstatus.FS` is not Off).
#[inline(always)]
pub(super) fn enabled(hart: &Hart) -> bool {
    hart.csrs.mstatus & status::FS != 0
}

/// Writes an FP register.
#[inline(always)]
pub(super) fn set(hart: &mut Hart, rd: usize, value: u64) {
    hart.f[rd & 31] = value;
    hart.csrs.mstatus |= status::FS;
}

/// Returns the effective rounding mode of an instruction.
fn rounding_mode(hart: &Hart, op: PackedInst) -> Result<Rounding, Illegal> {
    let bits = if op.rm() == 7 { hart.csrs.frm as u8 } else { op.rm() };
    Rounding::from_bits(bits).ok_or(Illegal)
}

/// Executes one computational instruction of F or D.
#[inline(never)]
pub(super) fn execute(hart: &mut Hart, op: PackedInst) -> Result<(), Illegal> {
    if !enabled(hart) {
        return Err(Illegal);
    }
    match op.kind() {
        kind if kind >= code::FmvXH => execute_zfhmin_zfa(hart, op),
        kind if kind >= code::FmaddD => execute_double(hart, op),
        _ => execute_single(hart, op),
    }
}

/// Stores the updated `flags` in `fflags`, and marks the FP state dirty if they changed.
fn update_fflags(hart: &mut Hart, flags: u8) {
    if u64::from(flags) != hart.csrs.fflags {
        hart.csrs.fflags = u64::from(flags);
        hart.csrs.mstatus |= status::FS;
    }
}

fn execute_single(hart: &mut Hart, op: PackedInst) -> Result<(), Illegal> {
    let a = unbox(hart.f[op.rs1() & 31]);
    let b = unbox(hart.f[op.rs2() & 31]);
    let c = unbox(hart.f[op.rs3() & 31]);
    let x = hart.x[op.rs1()];
    let rm = || rounding_mode(hart, op);
    let mut flags = hart.csrs.fflags as u8;
    let flags_ref = &mut flags;
    enum Dest {
        F(u32),
        X(u64),
    }
    let dest = match op.kind() {
        code::FmaddS => Dest::F(fp::fmadd_s(a, b, c, rm()?, flags_ref)),
        code::FmsubS => Dest::F(fp::fmsub_s(a, b, c, rm()?, flags_ref)),
        code::FnmsubS => Dest::F(fp::fnmsub_s(a, b, c, rm()?, flags_ref)),
        code::FnmaddS => Dest::F(fp::fnmadd_s(a, b, c, rm()?, flags_ref)),
        code::FaddS => Dest::F(fp::add_s(a, b, rm()?, flags_ref)),
        code::FsubS => Dest::F(fp::sub_s(a, b, rm()?, flags_ref)),
        code::FmulS => Dest::F(fp::mul_s(a, b, rm()?, flags_ref)),
        code::FdivS => Dest::F(fp::div_s(a, b, rm()?, flags_ref)),
        code::FsqrtS => Dest::F(fp::sqrt_s(a, rm()?, flags_ref)),
        code::FsgnjS => Dest::F(fp::sgnj_s(a, b)),
        code::FsgnjnS => Dest::F(fp::sgnjn_s(a, b)),
        code::FsgnjxS => Dest::F(fp::sgnjx_s(a, b)),
        code::FminS => Dest::F(fp::min_s(a, b, flags_ref)),
        code::FmaxS => Dest::F(fp::max_s(a, b, flags_ref)),
        code::FcvtWS => Dest::X(fp::cvt_w_s(a, rm()?, flags_ref)),
        code::FcvtWuS => Dest::X(fp::cvt_wu_s(a, rm()?, flags_ref)),
        code::FmvXW => Dest::X(hart.f[op.rs1() & 31] as i32 as u64),
        code::FeqS => Dest::X(u64::from(fp::eq_s(a, b, flags_ref))),
        code::FltS => Dest::X(u64::from(fp::lt_s(a, b, flags_ref))),
        code::FleS => Dest::X(u64::from(fp::le_s(a, b, flags_ref))),
        code::FclassS => Dest::X(fp::class_s(a)),
        code::FcvtSW => Dest::F(fp::cvt_s_w(x, rm()?, flags_ref)),
        code::FcvtSWu => Dest::F(fp::cvt_s_wu(x, rm()?, flags_ref)),
        code::FmvWX => Dest::F(x as u32),
        code::FcvtLS => Dest::X(fp::cvt_l_s(a, rm()?, flags_ref)),
        code::FcvtLuS => Dest::X(fp::cvt_lu_s(a, rm()?, flags_ref)),
        code::FcvtSL => Dest::F(fp::cvt_s_l(x, rm()?, flags_ref)),
        code::FcvtSLu => Dest::F(fp::cvt_s_lu(x, rm()?, flags_ref)),
        _ => return Err(Illegal),
    };
    match dest {
        Dest::F(value) => set(hart, op.rd(), boxed(value)),
        Dest::X(value) => hart.x[op.rd()] = value,
    }
    update_fflags(hart, flags);
    Ok(())
}

fn execute_double(hart: &mut Hart, op: PackedInst) -> Result<(), Illegal> {
    let a = hart.f[op.rs1() & 31];
    let b = hart.f[op.rs2() & 31];
    let c = hart.f[op.rs3() & 31];
    let x = hart.x[op.rs1()];
    let rm = || rounding_mode(hart, op);
    let mut flags = hart.csrs.fflags as u8;
    let flags_ref = &mut flags;
    enum Dest {
        F(u64),
        X(u64),
    }
    let dest = match op.kind() {
        code::FmaddD => Dest::F(fp::fmadd_d(a, b, c, rm()?, flags_ref)),
        code::FmsubD => Dest::F(fp::fmsub_d(a, b, c, rm()?, flags_ref)),
        code::FnmsubD => Dest::F(fp::fnmsub_d(a, b, c, rm()?, flags_ref)),
        code::FnmaddD => Dest::F(fp::fnmadd_d(a, b, c, rm()?, flags_ref)),
        code::FaddD => Dest::F(fp::add_d(a, b, rm()?, flags_ref)),
        code::FsubD => Dest::F(fp::sub_d(a, b, rm()?, flags_ref)),
        code::FmulD => Dest::F(fp::mul_d(a, b, rm()?, flags_ref)),
        code::FdivD => Dest::F(fp::div_d(a, b, rm()?, flags_ref)),
        code::FsqrtD => Dest::F(fp::sqrt_d(a, rm()?, flags_ref)),
        code::FsgnjD => Dest::F(fp::sgnj_d(a, b)),
        code::FsgnjnD => Dest::F(fp::sgnjn_d(a, b)),
        code::FsgnjxD => Dest::F(fp::sgnjx_d(a, b)),
        code::FminD => Dest::F(fp::min_d(a, b, flags_ref)),
        code::FmaxD => Dest::F(fp::max_d(a, b, flags_ref)),
        code::FcvtSD => Dest::F(boxed(fp::cvt_s_d(a, rm()?, flags_ref))),
        code::FcvtDS => Dest::F(fp::cvt_d_s(unbox(a), rm()?, flags_ref)),
        code::FeqD => Dest::X(u64::from(fp::eq_d(a, b, flags_ref))),
        code::FltD => Dest::X(u64::from(fp::lt_d(a, b, flags_ref))),
        code::FleD => Dest::X(u64::from(fp::le_d(a, b, flags_ref))),
        code::FclassD => Dest::X(fp::class_d(a)),
        code::FcvtWD => Dest::X(fp::cvt_w_d(a, rm()?, flags_ref)),
        code::FcvtWuD => Dest::X(fp::cvt_wu_d(a, rm()?, flags_ref)),
        code::FcvtDW => Dest::F(fp::cvt_d_w(x, rm()?, flags_ref)),
        code::FcvtDWu => Dest::F(fp::cvt_d_wu(x, rm()?, flags_ref)),
        code::FcvtLD => Dest::X(fp::cvt_l_d(a, rm()?, flags_ref)),
        code::FcvtLuD => Dest::X(fp::cvt_lu_d(a, rm()?, flags_ref)),
        code::FmvXD => Dest::X(a),
        code::FcvtDL => Dest::F(fp::cvt_d_l(x, rm()?, flags_ref)),
        code::FcvtDLu => Dest::F(fp::cvt_d_lu(x, rm()?, flags_ref)),
        code::FmvDX => Dest::F(x),
        _ => return Err(Illegal),
    };
    match dest {
        Dest::F(value) => set(hart, op.rd(), value),
        Dest::X(value) => hart.x[op.rd()] = value,
    }
    update_fflags(hart, flags);
    Ok(())
}

/// Executes one instruction of Zfhmin or Zfa.
fn execute_zfhmin_zfa(hart: &mut Hart, op: PackedInst) -> Result<(), Illegal> {
    let raw_a = hart.f[op.rs1() & 31];
    let raw_b = hart.f[op.rs2() & 31];
    let a = unbox(raw_a);
    let b = unbox(raw_b);
    let half = fp::unbox_half(raw_a);
    let x = hart.x[op.rs1()];
    let rm = || rounding_mode(hart, op);
    let mut flags = hart.csrs.fflags as u8;
    let flags_ref = &mut flags;
    enum Dest {
        F(u64),
        X(u64),
    }
    let dest = match op.kind() {
        code::FmvXH => Dest::X(raw_a as i16 as u64),
        code::FmvHX => Dest::F(fp::boxed_half(x as u16)),
        code::FcvtSH => Dest::F(boxed(fp::cvt_s_h(half, rm()?, flags_ref))),
        code::FcvtHS => Dest::F(fp::boxed_half(fp::cvt_h_s(a, rm()?, flags_ref))),
        code::FcvtDH => Dest::F(fp::cvt_d_h(half, rm()?, flags_ref)),
        code::FcvtHD => Dest::F(fp::boxed_half(fp::cvt_h_d(raw_a, rm()?, flags_ref))),
        code::FliS => Dest::F(boxed(fp::li_s(op.rs1()))),
        code::FliD => Dest::F(fp::li_d(op.rs1())),
        code::FminmS => Dest::F(boxed(fp::minm_s(a, b, flags_ref))),
        code::FmaxmS => Dest::F(boxed(fp::maxm_s(a, b, flags_ref))),
        code::FminmD => Dest::F(fp::minm_d(raw_a, raw_b, flags_ref)),
        code::FmaxmD => Dest::F(fp::maxm_d(raw_a, raw_b, flags_ref)),
        code::FroundS => Dest::F(boxed(fp::round_s(a, rm()?, false, flags_ref))),
        code::FroundnxS => Dest::F(boxed(fp::round_s(a, rm()?, true, flags_ref))),
        code::FroundD => Dest::F(fp::round_d(raw_a, rm()?, false, flags_ref)),
        code::FroundnxD => Dest::F(fp::round_d(raw_a, rm()?, true, flags_ref)),
        code::FcvtmodWD => Dest::X(fp::cvtmod_w_d(raw_a, flags_ref)),
        code::FltqS => Dest::X(u64::from(fp::ltq_s(a, b, flags_ref))),
        code::FleqS => Dest::X(u64::from(fp::leq_s(a, b, flags_ref))),
        code::FltqD => Dest::X(u64::from(fp::ltq_d(raw_a, raw_b, flags_ref))),
        code::FleqD => Dest::X(u64::from(fp::leq_d(raw_a, raw_b, flags_ref))),
        _ => return Err(Illegal),
    };
    match dest {
        Dest::F(value) => set(hart, op.rd(), value),
        Dest::X(value) => hart.x[op.rd()] = value,
    }
    update_fflags(hart, flags);
    Ok(())
}
