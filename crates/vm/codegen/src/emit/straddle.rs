//! The runtime check for a page-crossing instruction. The fetch TLB must map the same next page as at
//! translation time, and its first halfword must be unchanged. Otherwise the instruction is interpreted.
//! Changes to the next page therefore need no invalidation.

use super::Emitter;
use super::slow::SlowPath;
use crate::asm::{Alu, Cond, RAX, RCX, RDX, Width, at_indexed};
use crate::block::LAST_HALFWORD;
use crate::block::find::NextPage;
use crate::state::{self, StepInfo, engine_word};
use alloc::vec::Vec;

impl Emitter<'_, '_> {
    /// Takes the slow path if the next page has changed.
    pub(super) fn check_next_page(&mut self, next_page: NextPage) {
        let mut failure_jumps = Vec::new();
        self.page_relative_address(RAX, i32::from(LAST_HALFWORD) + 2);
        self.asm.call(self.context.stubs.page_at);
        failure_jumps.push(self.asm.jcc(Cond::Ne as u8));
        self.asm.alu_imm(Alu::Cmp, Width::D, RCX, next_page.page as i32);
        failure_jumps.push(self.asm.jcc(Cond::Ne as u8));
        self.asm.load(Width::Q, RDX, engine_word(state::RAM));
        self.asm.mov_imm(RCX, next_page.ram_offset);
        self.asm.load_extended(2, false, RDX, at_indexed(RDX, RCX, 0).into());
        self.asm.alu_imm(Alu::Cmp, Width::D, RDX, i32::from(next_page.first_halfword));
        failure_jumps.push(self.asm.jcc(Cond::Ne as u8));
        let info = StepInfo { offset: LAST_HALFWORD, len: 4, unexecuted: 1, needs_float: false, can_resume: true };
        self.slow_paths.push(SlowPath::InterpretAcrossPage { from: failure_jumps, info });
    }
}
