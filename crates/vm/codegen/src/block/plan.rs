//! Plans a region: the blocks reachable from an entry within its page, in emission order.
//!
//! Every block is an entry point, so only the registers defined in `state` carry values between blocks. Jumps
//! within a page are direct (block chaining), because a page's translations are invalidated together. Jumps
//! to other pages use the jump target table, because they depend on the page tables.

use super::checks::{CheckPlan, share_checks};
use super::classify::{execution_of, is_branch, is_interpreted};
use super::find::PageSource;
use super::fuse::fuse;
use super::locality::{Locality, LoopDetector};
use super::registers::{Allocation, instructions};
use super::{Block, BlockOp, DecodedInst, LAST_HALFWORD, PAGE_BYTES, PlannedInst, Successor, Terminator};
use crate::region::TranslateOptions;
use alloc::vec::Vec;
use pollux_isa::Opcode as Op;

/// Soft limit on the instructions in a region. The last block may exceed it.
const MAX_REGION_INSTRUCTIONS: usize = 1000;

struct Planner<'a> {
    source: &'a PageSource<'a>,
    options: TranslateOptions,
    translated_block_at: &'a dyn Fn(u16) -> Option<u32>,
    loops: LoopDetector<'a>,
    blocks: Vec<Block>,
    /// Targets of branches that have no block yet.
    pending: Vec<u16>,
    instructions: usize,
}

/// Plans the region that starts at `entry`. `translated_block_at` looks up previously translated blocks.
pub(crate) fn plan(
    source: &PageSource<'_>,
    entry: u16,
    options: TranslateOptions,
    translated_block_at: &dyn Fn(u16) -> Option<u32>,
) -> Vec<Block> {
    let mut planner = Planner {
        source,
        options,
        translated_block_at,
        loops: LoopDetector::new(source),
        blocks: Vec::new(),
        pending: alloc::vec![entry],
        instructions: 0,
    };
    while let Some(offset) = planner.pending.pop() {
        let is_deferred = offset != entry && source.ends_in_next_page(offset);
        if !planner.has_block_at(offset) && planner.has_capacity() && !is_deferred {
            planner.plan_trace(offset);
        }
    }
    planner.blocks
}

impl Planner<'_> {
    fn has_capacity(&self) -> bool {
        self.instructions < MAX_REGION_INSTRUCTIONS
    }

    /// Returns whether a planned or translated block starts at `offset`.
    fn has_block_at(&self, offset: u16) -> bool {
        self.blocks.iter().any(|block| block.offset == offset) || (self.translated_block_at)(offset).is_some()
    }

    /// Plans a chain of consecutive blocks from `offset`.
    fn plan_trace(&mut self, mut offset: u16) {
        loop {
            let (mut block, end) = self.plan_block(offset);
            self.instructions += usize::from(block.inst_count);
            block.locality = self.loops.locality(offset, block.inst_count);
            let terminator = block.terminator;
            self.blocks.push(block);
            if let Terminator::Jump(decoded) = terminator
                && is_branch(decoded.inst.opcode)
            {
                self.queue_branch_target(decoded);
            }
            let next = self.successor(terminator, end);
            if let Some(block) = self.blocks.last_mut() {
                block.successor = next;
            }
            match next {
                Successor::NextInPlan(target) => offset = target,
                _ => return,
            }
        }
    }

    /// Returns the successor of a block with this terminator and end offset.
    fn successor(&self, terminator: Terminator, end: u16) -> Successor {
        match terminator {
            Terminator::Jump(decoded) if decoded.inst.opcode == Op::Jalr => Successor::Indirect,
            Terminator::Jump(decoded) if decoded.inst.opcode == Op::Jal => self.successor_at(decoded.target()),
            Terminator::FallThrough | Terminator::Jump(_) => self.successor_at(end.into()),
            Terminator::Interpreted { .. } => Successor::ViaJumpTable(end.into()),
        }
    }

    /// Returns the successor for a target relative to the page start.
    fn successor_at(&self, target: i32) -> Successor {
        let Some(offset) = u16::try_from(target).ok().filter(|offset| *offset < PAGE_BYTES) else {
            return Successor::ViaJumpTable(target);
        };
        // A page-crossing instruction can be decoded only when it executes.
        if self.has_block_at(offset) || self.source.ends_in_next_page(offset) || !self.has_capacity() {
            return Successor::SamePage(offset);
        }
        Successor::NextInPlan(offset)
    }

    /// Queues a branch target for planning.
    fn queue_branch_target(&mut self, decoded: DecodedInst) {
        if let Ok(target) = u16::try_from(decoded.target())
            && target < PAGE_BYTES
            && !self.has_block_at(target)
        {
            self.pending.push(target);
        }
    }

    /// Plans the block at `offset`, except for its successor and locality. Also returns its end, which may be
    /// in the next page.
    fn plan_block(&self, offset: u16) -> (Block, u16) {
        if offset == LAST_HALFWORD
            && let Some(straddling) = self.page_crossing_block()
        {
            return straddling;
        }
        let (insts, terminator, end) = self.source.decode_block(offset, &|offset| self.has_block_at(offset));
        let inst_count = insts.len() as u16 + u16::from(terminator != Terminator::FallThrough);
        let is_self_loop = matches!(terminator, Terminator::Jump(decoded)
            if is_branch(decoded.inst.opcode) && decoded.target() == i32::from(offset));
        let block = Block {
            offset,
            end: end.min(PAGE_BYTES),
            inst_count,
            next_page: None,
            ops: self.plan_ops(&insts, inst_count),
            terminator,
            successor: Successor::Indirect,
            allocation: self.allocate(&insts, terminator, is_self_loop),
            is_self_loop,
            locality: Locality::default(),
        };
        (block, end)
    }

    /// Plans the block of a page-crossing instruction, if it can be translated.
    fn page_crossing_block(&self) -> Option<(Block, u16)> {
        let (decoded, next_page) = self.source.page_crossing_inst()?;
        let jumps = matches!(decoded.inst.opcode, Op::Jal | Op::Jalr) || is_branch(decoded.inst.opcode);
        let terminator = if jumps { Terminator::Jump(decoded) } else { Terminator::FallThrough };
        let op = BlockOp::Single(self.plan_inst(decoded, 1, CheckPlan::OWN));
        let block = Block {
            offset: LAST_HALFWORD,
            end: PAGE_BYTES,
            inst_count: 1,
            next_page: Some(next_page),
            ops: if jumps { Vec::new() } else { alloc::vec![op] },
            terminator,
            successor: Successor::Indirect,
            allocation: Allocation::default(),
            is_self_loop: false,
            locality: Locality::default(),
        };
        Some((block, decoded.next_offset()))
    }

    fn plan_inst(
        &self,
        decoded: DecodedInst,
        unexecuted: u16,
        CheckPlan { check, in_check_group }: CheckPlan,
    ) -> PlannedInst {
        let kind = execution_of(decoded.inst, self.options.features);
        PlannedInst { decoded, execution: kind, unexecuted, check, in_check_group }
    }

    /// Allocates registers. A block with an interpreted instruction keeps the default allocation.
    fn allocate(&self, insts: &[DecodedInst], terminator: Terminator, is_self_loop: bool) -> Allocation {
        if insts.iter().any(|decoded| is_interpreted(decoded.inst, self.options.features)) {
            return Allocation::default();
        }
        let jump = if let Terminator::Jump(decoded) = terminator { Some(decoded) } else { None };
        Allocation::choose(instructions(insts, jump), is_self_loop)
    }

    /// Converts a block's instructions to operations.
    fn plan_ops(&self, insts: &[DecodedInst], inst_count: u16) -> Vec<BlockOp> {
        let checks = if self.options.share_checks {
            share_checks(insts, &|inst| is_interpreted(inst, self.options.features))
        } else {
            Vec::new()
        };
        // Plans one operation within `at..end` and returns it with its instruction count.
        let plan_op = |at: usize, end: usize| {
            let second = if at + 1 < end { insts.get(at + 1) } else { None };
            match second.and_then(|&second| fuse(insts[at], second)) {
                Some(fused) => (BlockOp::Fused(fused), 2),
                None => {
                    let check_plan = checks.get(at).copied().unwrap_or(CheckPlan::OWN);
                    (BlockOp::Single(self.plan_inst(insts[at], inst_count - at as u16, check_plan)), 1)
                }
            }
        };
        let mut ops = Vec::with_capacity(insts.len());
        let mut at = 0;
        while let Some(&decoded) = insts.get(at) {
            if !is_branch(decoded.inst.opcode) {
                let (op, instructions) = plan_op(at, insts.len());
                ops.push(op);
                at += instructions;
                continue;
            }
            let target = decoded.target();
            let skipped = insts[at + 1..].iter().take_while(|decoded| i32::from(decoded.offset) < target).count();
            let first = at + 1;
            let end = at + 1 + skipped;
            let mut skipped_ops = Vec::with_capacity(skipped);
            at = first;
            while at < end {
                let (op, instructions) = plan_op(at, end);
                skipped_ops.push(op);
                at += instructions;
            }
            if let Some(first) = insts[first..end].first() {
                ops.push(BlockOp::ConditionalMove {
                    branch: decoded.inst,
                    first: first.inst,
                    skipped: skipped_ops,
                    instructions: skipped as u8,
                });
            }
        }
        ops
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::Execution;
    use crate::region::HostFeatures;

    /// Plans a page that starts with `words`.
    fn blocks(words: &[u32]) -> Vec<Block> {
        let mut page = [0; PAGE_BYTES as usize];
        for (bytes, word) in page.chunks_exact_mut(4).zip(words) {
            bytes.copy_from_slice(&word.to_le_bytes());
        }
        let options = TranslateOptions { features: HostFeatures::default(), share_checks: true, upper_half: false };
        plan(&PageSource { page: &page, next_page: None }, 0, options, &|_| None)
    }

    const RETURN: u32 = 0x0000_8067;

    #[test]
    fn computation_into_x0_is_nop() {
        // add zero, a0, a1; lw zero, 0(a0); csrw satp, a0
        let blocks = blocks(&[0x00b5_0033, 0x0005_2003, 0x1805_1073, RETURN]);
        let kinds = blocks[0].ops.iter().map(|op| match op {
            BlockOp::Single(planned) => Some(planned.execution),
            _ => None,
        });
        assert!(kinds.eq([Some(Execution::Nop), Some(Execution::Translated), Some(Execution::Interpreted)]));
    }

    #[test]
    fn blocks_are_laid_out_in_trace_order() {
        // beq a0, a1, .+12; addi a0, a0, 1; j .-8; ret
        let blocks = blocks(&[0x00b5_0663, 0x0015_0513, 0xff9f_f06f, RETURN]);
        let plan: Vec<(u16, u16, Successor)> =
            blocks.iter().map(|block| (block.offset, block.inst_count, block.successor)).collect();
        assert_eq!(
            plan,
            [(0, 1, Successor::NextInPlan(4)), (4, 2, Successor::SamePage(0)), (12, 1, Successor::Indirect)]
        );
    }

    #[test]
    fn detects_self_loop() {
        // addi a0, a0, -1; bnez a0, .-4
        let blocks = blocks(&[0xfff5_0513, 0xfe05_1ee3, RETURN]);
        assert!(blocks[0].is_self_loop && !blocks[1].is_self_loop);
        assert_eq!(blocks[0].successor, Successor::NextInPlan(8));
    }
}
