//! Block planning: all translation decisions that are independent of instruction encoding.
//!
//! `find` decodes blocks and `plan` builds a [`Block`] for each, using these analyses:
//!
//! - `classify`: which instructions are translated rather than interpreted.
//! - `registers`: host register allocation.
//! - `checks`: address checks shared between accesses.
//! - `locality`: whether a block is likely to access few pages.
//! - `fuse`: instruction pairs that become one operation.
//!
//! Plans are immutable input to `emit`.

pub(crate) mod checks;
pub(crate) mod classify;
pub(crate) mod find;
pub(crate) mod fuse;
pub(crate) mod locality;
pub(crate) mod plan;
pub(crate) mod registers;

use crate::state::StepInfo;
use alloc::vec::Vec;
use checks::AddressCheck;
use find::NextPage;
use fuse::Fused;
use locality::Locality;
use pollux_isa::{Inst, Opcode};
use registers::Allocation;

pub(crate) const PAGE_BYTES: u16 = 4096;
/// A 32-bit instruction at this offset crosses into the next page.
pub(crate) const LAST_HALFWORD: u16 = PAGE_BYTES - 2;

/// A decoded instruction and its page offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DecodedInst {
    pub(crate) inst: Inst,
    pub(crate) offset: u16,
}

impl DecodedInst {
    /// Returns the offset of the next instruction.
    pub(crate) fn next_offset(self) -> u16 {
        self.offset + u16::from(self.inst.len)
    }

    /// Returns a direct jump's target, relative to the page start.
    pub(crate) fn target(self) -> i32 {
        i32::from(self.offset) + self.inst.imm
    }
}

/// The plan of a basic block.
#[derive(Debug)]
pub(crate) struct Block {
    /// The page offset of the first instruction.
    pub(crate) offset: u16,
    /// The page offset just past the block's last byte, at most the page size.
    pub(crate) end: u16,
    /// The number of instructions, which the block subtracts from the instruction budget.
    pub(crate) inst_count: u16,
    /// For a page-crossing instruction, the expected state of the next page.
    pub(crate) next_page: Option<NextPage>,
    pub(crate) ops: Vec<BlockOp>,
    pub(crate) terminator: Terminator,
    pub(crate) successor: Successor,
    pub(crate) allocation: Allocation,
    /// Whether the final branch targets this block.
    pub(crate) is_self_loop: bool,
    pub(crate) locality: Locality,
}

/// An operation in a block's body.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum BlockOp {
    /// One instruction.
    Single(PlannedInst),
    /// Two fused instructions.
    Fused(Fused),
    /// A branch over a few instructions that all write the `rd` of `first`, emitted as a conditional move.
    ConditionalMove { branch: Inst, first: Inst, skipped: Vec<BlockOp>, instructions: u8 },
}

/// One instruction of a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PlannedInst {
    pub(crate) decoded: DecodedInst,
    pub(crate) execution: Execution,
    /// The number of instructions from this one to the end of the block.
    pub(crate) unexecuted: u16,
    pub(crate) check: AddressCheck,
    /// Whether a later access relies on an address check made at or before this instruction.
    pub(crate) in_check_group: bool,
}

impl PlannedInst {
    /// Returns the information that the slow path passes to the interpreter.
    pub(crate) fn step_info(self) -> StepInfo {
        StepInfo {
            offset: self.decoded.offset,
            len: u16::from(self.decoded.inst.len),
            unexecuted: self.unexecuted,
            needs_float: false,
            can_resume: true,
        }
    }
}

/// How an instruction is executed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Execution {
    /// As host code, with a slow path to the interpreter where necessary.
    Translated,
    /// Always by the interpreter.
    Interpreted,
    /// Not executed: fences (all harts share one host thread) and computations into x0.
    Nop,
}

/// How a block ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Terminator {
    /// Without a control transfer.
    FallThrough,
    /// At a branch or a jump.
    Jump(DecodedInst),
    /// At an instruction that needs the interpreter and rarely continues sequentially.
    Interpreted { offset: u16, len: u16, opcode: Option<Opcode> },
}

/// Where execution continues if no branch is taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Successor {
    /// At the next block of the plan, which starts at this offset.
    NextInPlan(u16),
    /// At another block of this page.
    SamePage(u16),
    /// At this offset from the page start, through the jump target table.
    ViaJumpTable(i32),
    /// At an address that the terminator computes.
    Indirect,
}
