//! Stubs for `ecall`, `sret` and the side effects of `sstatus` changes.
//!
//! The hart holds precomputed TLB contexts (address space tags) for U-mode and S-mode
//! (`engine::layout::MODE_CONTEXTS`), so a mode change is a copy plus a flush of the per-register inline caches.
//! Source: privileged specification, "Trap Return", "Supervisor CSRs".

use super::emit_jump_table_lookup;
use crate::asm::{Alu, Asm, Cond, Fixup, RAX, RCX, RDX, RSP, Shift, Width, Xmm};
use crate::state::{self, engine_word, hart_field};
use alloc::vec::Vec;
use pollux_riscv::engine::layout::{self, sstatus};

const SCRATCH: Xmm = Xmm(0);

fn flush_inline_caches(asm: &mut Asm) {
    asm.mov_imm(RCX, state::NO_TAG);
    asm.store(Width::Q, engine_word(state::LOAD_TAGS), RCX);
    asm.store(Width::Q, engine_word(state::LOAD_TAGS + 1), RCX);
    asm.load_vector(SCRATCH, engine_word(state::LOAD_TAGS));
    for tag in (state::LOAD_TAGS + 2..state::TAGS_END).step_by(2) {
        asm.store_vector(engine_word(tag), SCRATCH);
    }
}

/// Copies precomputed TLB contexts (0: U-mode, 1: S-mode, 2: S-mode with SUM) to the active ones.
fn copy_mode_contexts(asm: &mut Asm, contexts_index: usize, to: &[usize]) {
    for half in [0, layout::MODE_CONTEXTS_BYTES / 2] {
        asm.load_vector(
            SCRATCH,
            hart_field(layout::MODE_CONTEXTS + contexts_index * layout::MODE_CONTEXTS_BYTES + half),
        );
        for to in to.iter() {
            asm.store_vector(hart_field(to + half), SCRATCH);
        }
    }
}

/// Switches to U-mode (0, lower half of the address space) or S-mode (1, upper half).
fn change_mode(asm: &mut Asm, mode: u8) {
    let index = usize::from(mode);
    asm.mov_imm(RCX, u64::from(mode));
    asm.store_sized(1, hart_field(layout::MODE), RCX);
    asm.store(Width::Q, engine_word(state::SUPERVISOR), RCX);
    asm.load(Width::Q, RCX, engine_word(state::CBO_ZERO_BY_MODE + index));
    asm.store(Width::Q, engine_word(state::CBO_ZERO), RCX);
    asm.load(Width::Q, RCX, engine_word(state::JUMP_TABLE_BY_MODE + index));
    asm.store(Width::Q, engine_word(state::JUMP_TABLE), RCX);
    asm.load(Width::Q, RCX, hart_field(layout::MODE_CONTEXTS + index * layout::MODE_CONTEXTS_BYTES + 8 * index));
    asm.store(Width::Q, engine_word(state::JUMP_TABLE_CONTEXT), RCX);
    copy_mode_contexts(asm, index, &[layout::FETCH_CONTEXTS, layout::DATA_CONTEXTS]);
    flush_inline_caches(asm);
}

/// Jumps to the failure path if any of `bits` is set in rdx. Clobbers rcx.
fn require_clear(asm: &mut Asm, bits: u64, failures: &mut Vec<Fixup>) {
    asm.mov32(RCX, RDX);
    asm.alu_imm(Alu::And, Width::D, RCX, bits as i32);
    failures.push(asm.jcc(Cond::Ne as u8));
}

/// Emits [`super::Stubs::ecall`], for a trap from U-mode to a kernel in the upper half.
pub(super) fn ecall(asm: &mut Asm, find: u32) -> u32 {
    const CAUSE_USER_ECALL: i32 = 8;
    let start = asm.here();
    asm.cmp_byte(hart_field(layout::MODE), 0);
    let mut failures = alloc::vec![asm.jcc(Cond::Ne as u8)];
    asm.load(Width::D, RDX, hart_field(layout::MEDELEG));
    asm.alu_imm(Alu::And, Width::D, RDX, 1 << CAUSE_USER_ECALL);
    failures.push(asm.jcc(Cond::E as u8));
    asm.alu_imm(Alu::Cmp, Width::Q, hart_field(layout::STVEC), 0);
    failures.push(asm.jcc(Cond::Ge as u8));
    asm.load(Width::Q, RDX, hart_field(layout::MSTATUS));
    require_clear(asm, sstatus::MXR_OR_MPRV | sstatus::SUM, &mut failures);
    asm.store(Width::Q, hart_field(layout::SEPC), RAX);
    asm.store_imm(Width::Q, hart_field(layout::SCAUSE), CAUSE_USER_ECALL);
    asm.store_imm(Width::Q, hart_field(layout::STVAL), 0);
    asm.store_imm(Width::Q, hart_field(layout::RESERVATION), 0);
    asm.alu_imm(Alu::Add, Width::Q, hart_field(layout::TRAP_COUNT), 1);
    // Copy SIE to SPIE.
    asm.mov32(RCX, RDX);
    asm.alu_imm(Alu::And, Width::D, RCX, sstatus::SIE as i32);
    asm.shift_imm(Shift::Shl, Width::D, RCX, SIE_TO_SPIE_SHIFT);
    asm.alu_imm(Alu::And, Width::Q, RDX, !((sstatus::SIE | sstatus::SPIE | sstatus::SPP) as i32));
    asm.alu(Alu::Or, Width::Q, RDX, RCX);
    asm.store(Width::Q, hart_field(layout::MSTATUS), RDX);
    change_mode(asm, 1);
    asm.alu_imm(Alu::Add, Width::Q, RSP, 8);
    asm.load(Width::Q, RAX, hart_field(layout::STVEC));
    asm.alu_imm(Alu::And, Width::Q, RAX, -4);
    emit_jump_table_lookup(asm, find);
    for failure in failures {
        asm.bind_here(failure);
    }
    asm.ret();
    start
}

const SIE_TO_SPIE_SHIFT: u8 = (sstatus::SPIE / sstatus::SIE).trailing_zeros() as u8;

/// Emits [`super::Stubs::sret`], for a return to S-mode or U-mode with no interrupt pending.
pub(super) fn sret(asm: &mut Asm, find: u32) -> u32 {
    let start = asm.here();
    asm.cmp_byte(hart_field(layout::MODE), 1);
    let mut failures = alloc::vec![asm.jcc(Cond::Ne as u8)];
    asm.load(Width::Q, RDX, hart_field(layout::MIP));
    asm.alu(Alu::Or, Width::Q, RDX, engine_word(state::INTERRUPT_LINES));
    asm.alu(Alu::And, Width::Q, RDX, hart_field(layout::MIE));
    failures.push(asm.jcc(Cond::Ne as u8));
    asm.load(Width::Q, RDX, hart_field(layout::MSTATUS));
    require_clear(asm, sstatus::MXR_OR_MPRV | sstatus::TSR, &mut failures);
    asm.mov32(RCX, RDX);
    asm.alu_imm(Alu::And, Width::D, RCX, sstatus::SPP as i32);
    let to_user = asm.jcc(Cond::E as u8);
    apply_sret_status(asm);
    asm.alu_imm(Alu::Add, Width::Q, RSP, 8);
    asm.load(Width::Q, RAX, hart_field(layout::SEPC));
    emit_jump_table_lookup(asm, find);

    asm.bind_here(to_user);
    asm.alu_imm(Alu::Cmp, Width::Q, hart_field(layout::SEPC), 0);
    failures.push(asm.jcc(Cond::L as u8));
    apply_sret_status(asm);
    change_mode(asm, 0);
    asm.alu_imm(Alu::Add, Width::Q, RSP, 8);
    asm.load(Width::Q, RAX, hart_field(layout::SEPC));
    emit_jump_table_lookup(asm, find);
    for failure in failures {
        asm.bind_here(failure);
    }
    asm.ret();
    start
}

/// Applies `sret` to the `mstatus` value in rdx and stores it.
fn apply_sret_status(asm: &mut Asm) {
    asm.mov32(RCX, RDX);
    asm.alu_imm(Alu::And, Width::D, RCX, sstatus::SPIE as i32);
    asm.shift_imm(Shift::Shr, Width::D, RCX, SIE_TO_SPIE_SHIFT);
    asm.alu_imm(Alu::And, Width::Q, RDX, !((sstatus::SIE | sstatus::SPP) as i32));
    asm.alu_imm(Alu::Or, Width::Q, RDX, sstatus::SPIE as i32);
    asm.alu(Alu::Or, Width::Q, RDX, RCX);
    asm.store(Width::Q, hart_field(layout::MSTATUS), RDX);
    asm.store_imm(Width::Q, hart_field(layout::RESERVATION), 0);
}

/// Emits [`super::Stubs::status_changed`].
pub(super) fn status_changed(asm: &mut Asm) -> u32 {
    let start = asm.here();
    // The floating-point fast path requires FS dirty and rounding to nearest even.
    asm.load(Width::Q, RDX, hart_field(layout::MSTATUS));
    asm.alu_imm(Alu::And, Width::D, RDX, sstatus::FS as i32);
    asm.alu_imm(Alu::Xor, Width::D, RDX, sstatus::FS as i32);
    asm.alu(Alu::Or, Width::Q, RDX, hart_field(layout::FRM));
    asm.alu_imm(Alu::Cmp, Width::Q, RDX, 1);
    asm.setcc(Cond::B, RDX);
    asm.store(Width::Q, engine_word(state::FLOAT_FAST_PATH), RDX);
    asm.alu_imm(Alu::And, Width::D, RCX, sstatus::SUM as i32);
    let sum_unchanged = asm.jcc(Cond::E as u8);
    // SUM matters only in S-mode.
    asm.cmp_byte(hart_field(layout::MODE), 1);
    let not_supervisor = asm.jcc(Cond::Ne as u8);
    asm.load(Width::Q, RDX, hart_field(layout::MSTATUS));
    asm.alu_imm(Alu::And, Width::D, RDX, sstatus::SUM as i32);
    let cleared = asm.jcc(Cond::E as u8);
    // Setting SUM only adds permissions, so the inline caches stay valid.
    copy_mode_contexts(asm, 2, &[layout::DATA_CONTEXTS]);
    asm.ret();
    asm.bind_here(cleared);
    copy_mode_contexts(asm, 1, &[layout::DATA_CONTEXTS]);
    flush_inline_caches(asm);
    asm.bind_here(sum_unchanged);
    asm.bind_here(not_supervisor);
    asm.ret();
    start
}
