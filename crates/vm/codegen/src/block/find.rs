//! Decodes basic blocks from a page.
//!
//! An instruction that crosses into the next page forms its own block. The page tables can remap the next page, and a
//! write to the next page does not invalidate the translations of the current one. Such a block therefore verifies the
//! next page on every execution.

use super::classify::{is_branch, is_cheap};
use super::{DecodedInst, LAST_HALFWORD, PAGE_BYTES, Terminator};
use alloc::vec::Vec;
use pollux_isa::{Opcode as Op, decode, decode_compressed, is_compressed};

/// Maximum instructions per block. A block that exceeds the remaining instruction budget is interpreted, so this bounds
/// that work. The value must fit in a byte.
const MAX_BLOCK_INSTRUCTIONS: usize = 100;
/// The most instructions worth executing speculatively to avoid a branch.
const MAX_SKIPPED_INSTRUCTIONS: usize = 3;

/// The page that follows the translated page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NextPage {
    /// The page's index in the machine's decode cache.
    pub page: u32,
    /// The page's offset in RAM.
    pub ram_offset: u64,
    /// The page's first halfword.
    pub first_halfword: u16,
}

/// The guest code to translate.
#[derive(Clone, Copy)]
pub(crate) struct PageSource<'a> {
    pub(crate) page: &'a [u8; PAGE_BYTES as usize],
    pub(crate) next_page: Option<NextPage>,
}

impl PageSource<'_> {
    pub(crate) fn halfword(&self, offset: u16) -> Option<u16> {
        let at = usize::from(offset);
        Some(u16::from_le_bytes([*self.page.get(at)?, *self.page.get(at + 1)?]))
    }

    /// Decodes the instruction at `offset`. On failure, returns its length for the interpreter.
    pub(crate) fn decode_at(&self, offset: u16) -> Result<DecodedInst, u16> {
        let low = self.halfword(offset).ok_or(2u16)?;
        let inst = if is_compressed(low) {
            decode_compressed(low)
        } else if let Some(high) = self.halfword(offset + 2) {
            decode(u32::from(low) | u32::from(high) << 16)
        } else {
            // The second halfword is in the next page.
            return Err(4);
        };
        inst.map(|inst| DecodedInst { inst, offset }).ok_or(2)
    }

    /// Whether an instruction at `offset` ends in the next page.
    pub(crate) fn ends_in_next_page(&self, offset: u16) -> bool {
        offset == LAST_HALFWORD && self.halfword(offset).is_some_and(|low| !is_compressed(low))
    }

    /// Returns the page-crossing instruction, if it can be translated.
    pub(crate) fn page_crossing_inst(&self) -> Option<(DecodedInst, NextPage)> {
        let next_page = self.next_page?;
        let low = self.halfword(LAST_HALFWORD).filter(|low| !is_compressed(*low))?;
        let inst = decode(u32::from(low) | u32::from(next_page.first_halfword) << 16)?;
        let is_terminator = matches!(inst.opcode, Op::Ecall | Op::Ebreak | Op::Mret | Op::Sret | Op::Wfi);
        (!is_terminator).then_some((DecodedInst { inst, offset: LAST_HALFWORD }, next_page))
    }

    /// Returns the instructions that `branch` skips, if they are few and cheap and all write the same
    /// register.
    fn skipped_insts(&self, branch: DecodedInst) -> Option<Vec<DecodedInst>> {
        let target = branch.target();
        let mut skipped: Vec<DecodedInst> = Vec::new();
        let mut at = branch.next_offset();
        while i32::from(at) < target && target < i32::from(PAGE_BYTES) && skipped.len() < MAX_SKIPPED_INSTRUCTIONS {
            let decoded = self.decode_at(at).ok()?;
            if !is_cheap(decoded.inst) || skipped.first().is_some_and(|first| first.inst.rd != decoded.inst.rd) {
                return None;
            }
            skipped.push(decoded);
            at = decoded.next_offset();
        }
        (i32::from(at) == target && !skipped.is_empty()).then_some(skipped)
    }

    /// Decodes the block at `offset` and returns its instructions, terminator and end offset. Stops at any offset for
    /// which `is_block_start` holds.
    pub(crate) fn decode_block(
        &self,
        mut offset: u16,
        is_block_start: &dyn Fn(u16) -> bool,
    ) -> (Vec<DecodedInst>, Terminator, u16) {
        let mut insts = Vec::new();
        loop {
            if offset >= PAGE_BYTES
                || insts.len() >= MAX_BLOCK_INSTRUCTIONS
                || (!insts.is_empty() && is_block_start(offset))
            {
                return (insts, Terminator::FallThrough, offset);
            }
            let decoded = match self.decode_at(offset) {
                Ok(decoded) => decoded,
                Err(_) if offset == LAST_HALFWORD && !insts.is_empty() => {
                    return (insts, Terminator::FallThrough, offset);
                }
                Err(len) => {
                    return (insts, Terminator::Interpreted { offset, len, opcode: None }, offset + len);
                }
            };
            let inst = decoded.inst;
            match inst.opcode {
                Op::Jal | Op::Jalr => return (insts, Terminator::Jump(decoded), decoded.next_offset()),
                opcode if is_branch(opcode) => match self.skipped_insts(decoded) {
                    Some(skipped) => {
                        insts.push(decoded);
                        insts.extend(skipped);
                        offset += inst.imm as u16;
                        continue;
                    }
                    None => return (insts, Terminator::Jump(decoded), decoded.next_offset()),
                },
                Op::Ecall | Op::Ebreak | Op::Mret | Op::Sret | Op::Wfi => {
                    let len = u16::from(inst.len);
                    let terminator = Terminator::Interpreted { offset, len, opcode: Some(inst.opcode) };
                    return (insts, terminator, decoded.next_offset());
                }
                _ => insts.push(decoded),
            }
            offset = decoded.next_offset();
        }
    }
}
