//! Emits loads and stores. There are three paths, from fastest to slowest:
//!
//! 1. Inline. Code that accesses few pages (`block::locality`, the stack) checks the base register's *inline cache*,
//!    which holds the last page accessed through that register (`state::LOAD_TAGS`). That takes five instructions, none
//!    on the address's critical path. Other code queries the software TLB (`tlb`): thirteen instructions with a
//!    predictable branch.
//! 2. An out-of-line software TLB lookup (`stubs`), which refills the inline cache.
//! 3. The interpreter.
//!
//! One comparison checks the mapping, address space, permission and alignment
//! (`pollux_riscv::engine::layout::TLB_READ`). A hit yields an *addend*, which converts the virtual address to a host
//! address. Tags and addends are stored in *engine words*, the JIT's 64-bit slots in the hart. A store to a page with
//! any page flag set goes to the interpreter, which updates the caches that depend on that page.

use super::Emitter;
use super::float::NAN_BOX;
use super::tlb::{CheckRange, Resume, TlbMiss};
use crate::asm::{Alu, Cond, Mem, RAX, RCX, RDX, Reg, Rm, Width, at, at_indexed};
use crate::block::PlannedInst;
use crate::block::checks::AddressCheck;
use crate::block::registers::X0;
use crate::state::{self, FIRST_LOOP_REGISTER, LOOP_REGISTERS, engine_word};
use alloc::vec::Vec;
use pollux_isa::Inst;

/// Returns a register's inline cache slot under a loop's rotation.
fn cache_slot(register: u8, rotation: u8) -> u8 {
    match register.checked_sub(FIRST_LOOP_REGISTER) {
        Some(index) => FIRST_LOOP_REGISTER + (index + rotation) % LOOP_REGISTERS,
        None => register,
    }
}

impl Emitter<'_, '_> {
    /// Returns the engine word of a register's inline cache tag. Slots rotate per loop, because consecutive
    /// loops use the same registers for different data.
    pub(super) fn tag_word(&self, register: u8, store: bool) -> usize {
        usize::from(cache_slot(register, self.block.locality.rotation))
            + if store { state::STORE_TAGS } else { state::LOAD_TAGS }
    }

    /// Returns the engine word of the corresponding address addend.
    pub(super) fn addend_word(&self, register: u8, store: bool) -> usize {
        self.tag_word(register, store) + state::TAG_TO_ADDEND
    }

    /// Returns the host operand for `bytes` bytes at rs1 + imm. Clobbers rax, rcx and rdx.
    fn translate_address(&mut self, planned: &PlannedInst, bytes: u8, store: bool) -> Mem {
        let Inst { rs1, imm, .. } = planned.decoded.inst;
        self.pending_slow_path.start = self.asm.here();
        let range = match planned.check {
            AddressCheck::Follower { store } => return self.follower_address(rs1, imm, store),
            AddressCheck::Leader { low, high, align, store } => CheckRange { low, high, align, is_leader: true, store },
            AddressCheck::Own => CheckRange { low: imm, high: imm, align: bytes, is_leader: false, store },
        };
        if self.host_register(rs1).is_none() {
            self.copy_register(rs1, RAX);
            self.addend_in_rax = None;
        }
        if self.has_poor_locality(rs1) {
            self.access_via_tlb(rs1, imm, range)
        } else {
            self.access_via_inline_cache(rs1, imm, range)
        }
    }

    /// Translates `rs1 + imm` through the inline cache. If `rs1` has no host register, rax must hold its
    /// value.
    fn access_via_inline_cache(
        &mut self,
        rs1: u8,
        imm: i32,
        CheckRange { low, high, align, is_leader, store }: CheckRange,
    ) -> Mem {
        let host_reg = self.host_register(rs1);
        let base = host_reg.unwrap_or(RAX);
        if low == 0 {
            self.asm.mov(RDX, base);
        } else {
            self.asm.lea(RDX, at(base, low));
        }
        let page_miss = self.check_page(rs1, align, store);
        let mut miss = TlbMiss { base: host_reg, low, standalone: !is_leader, ..page_miss };
        if high > low {
            // Check that the last byte is in the same page.
            let tag = engine_word(self.tag_word(rs1, store));
            self.asm.lea(RCX, at(base, high));
            self.asm.alu_imm(Alu::And, Width::D, RCX, -4096);
            self.asm.alu(Alu::Cmp, Width::D, RCX, tag);
            miss.failure_jumps.push(self.asm.jcc(Cond::Ne as u8));
        }
        self.pending_slow_path.miss = Some(miss);
        let operand = match host_reg {
            Some(reg) => {
                // Reload rax, which a miss clobbers.
                self.asm.load(Width::Q, RAX, engine_word(self.addend_word(rs1, store)));
                self.addend_in_rax = Some(self.addend_word(rs1, store));
                at_indexed(RAX, reg, imm)
            }
            None => {
                self.asm.alu(Alu::Add, Width::Q, RAX, engine_word(self.addend_word(rs1, store)));
                at(RAX, imm)
            }
        };
        self.set_miss_resume_point();
        operand
    }

    /// Makes a cache miss resume here, with the addend applied, unless the access has further checks to repeat.
    pub(super) fn set_miss_resume_point(&mut self) {
        let here = self.asm.here();
        if let Some(miss) = &mut self.pending_slow_path.miss
            && miss.failure_jumps.is_empty()
        {
            miss.resume = Resume::Access(here);
        }
    }

    /// Translates the address in rax, which came from register `base` and must be aligned to `bytes`.
    /// Clobbers rdx.
    pub(super) fn translate_aligned(&mut self, base: u8, bytes: u8, store: bool) {
        self.asm.mov(RDX, RAX);
        let page_miss = self.check_page(base, bytes, store);
        self.pending_slow_path.miss = Some(TlbMiss { aligned: true, ..page_miss });
        self.asm.alu(Alu::Add, Width::Q, RAX, engine_word(self.addend_word(base, store)));
        self.set_miss_resume_point();
    }

    /// Compares rdx with the page in a register's inline cache.
    fn check_page(&mut self, base: u8, align: u8, store: bool) -> TlbMiss {
        let tag = self.tag_word(base, store);
        self.asm.alu_imm(Alu::And, Width::Q, RDX, -4096 | i32::from(align - 1));
        self.asm.alu(Alu::Cmp, Width::Q, RDX, engine_word(tag));
        let from = self.asm.jcc(Cond::Ne as u8);
        TlbMiss {
            from,
            base: None,
            low: 0,
            tag,
            store,
            aligned: false,
            standalone: false,
            inline_lookup: false,
            resume: Resume::Checks(self.asm.here()),
            failure_jumps: Vec::new(),
        }
    }

    /// Returns the host operand for an access whose address check is shared with an earlier access (see
    /// `block::checks`).
    fn follower_address(&mut self, base: u8, imm: i32, store: bool) -> Mem {
        let addend = self.shared_addend_word(base, store);
        if self.addend_in_rax != Some(addend) {
            self.asm.load(Width::Q, RAX, engine_word(addend));
        }
        match self.host_register(base) {
            Some(reg) => {
                self.addend_in_rax = Some(addend);
                at_indexed(RAX, reg, imm)
            }
            None => {
                self.addend_in_rax = None;
                self.asm.alu(Alu::Add, Width::Q, RAX, state::guest_register_slot(base));
                at(RAX, imm)
            }
        }
    }

    /// Emits an integer load.
    pub(super) fn load(&mut self, planned: &PlannedInst, bytes: u8, signed: bool) {
        let from = Rm::M(self.translate_address(planned, bytes, false));
        let rd = planned.decoded.inst.rd;
        if rd != X0 {
            let to = self.dest_register(rd, false, RAX);
            if to == RAX {
                self.addend_in_rax = None;
            }
            self.asm.load_extended(bytes, signed, to, from);
            self.write_register(rd, to);
        }
        self.end_fast_path(planned, false);
    }

    /// Emits an integer store.
    pub(super) fn store(&mut self, planned: &PlannedInst, bytes: u8) {
        let to = self.translate_address(planned, bytes, true);
        let rs2 = planned.decoded.inst.rs2;
        if rs2 == X0 {
            self.asm.store_zero(bytes, to);
        } else {
            let value = self.read_register(rs2, RCX);
            self.asm.store_sized(bytes, to, value);
        }
        self.end_fast_path(planned, false);
    }

    /// Emits a floating-point load.
    pub(super) fn load_float(&mut self, planned: &PlannedInst, double: bool) {
        self.require_float_fast_path();
        let from = self.translate_address(planned, if double { 8 } else { 4 }, false);
        let to = self.floats.allocate();
        self.asm.load_xmm(double, to, from);
        self.floats.insert_dirty(planned.decoded.inst.rd, double, to, false);
        self.end_fast_path(planned, true);
        self.float_checked = true;
    }

    /// Emits a floating-point store.
    pub(super) fn store_float(&mut self, planned: &PlannedInst, double: bool) {
        self.require_float_fast_path();
        let to = self.translate_address(planned, if double { 8 } else { 4 }, true);
        let rs2 = planned.decoded.inst.rs2;
        self.ensure_canonical(rs2);
        // `fsw` stores the lower half of a double-precision register.
        let mut cached_xmm = self.floats.find(rs2, true);
        if cached_xmm.is_none() && !double {
            cached_xmm = self.floats.find(rs2, false);
        }
        match cached_xmm {
            Some(xmm) => self.asm.store_xmm(double, to, xmm),
            None => {
                let width = if double { Width::Q } else { Width::D };
                self.write_back(rs2);
                self.asm.load(width, RCX, state::float_register_slot(rs2));
                self.asm.store(width, to, RCX);
            }
        }
        self.end_fast_path(planned, true);
        self.float_checked = true;
    }

    /// Writes raw bits to a floating-point register, NaN-boxing single precision.
    pub(super) fn put_float_bits(&mut self, rd: u8, from: Reg, double: bool) {
        self.floats.invalidate(rd);
        if double {
            self.asm.store(Width::Q, state::float_register_slot(rd), from);
        } else {
            self.asm.store(Width::D, state::float_register_slot(rd), from);
            self.asm.store_imm(Width::D, state::float_register_high_half(rd), NAN_BOX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_is_a_permutation() {
        for rotation in 0..LOOP_REGISTERS {
            let mut slots: Vec<u8> = (0..32).map(|register| cache_slot(register, rotation)).collect();
            assert!(slots.iter().take(usize::from(FIRST_LOOP_REGISTER)).copied().eq(0..FIRST_LOOP_REGISTER));
            slots.sort_unstable();
            assert!(slots.into_iter().eq(0..32), "{rotation}");
        }
    }
}
