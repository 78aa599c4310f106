//! Guesses which code accesses few pages: loops without calls, and long blocks such as cipher rounds.
//!
//! Each guest register has an *inline cache* that holds the last page accessed through it. In such code, that cache
//! serves many accesses. A wrong guess affects only speed.

use super::find::PageSource;
use crate::state::LOOP_REGISTERS;
use pollux_isa::{Opcode as Op, is_compressed};

/// Instructions scanned in search of a backward branch.
const MAX_LOOKAHEAD: usize = 500;
/// Instructions scanned per region, so that a guest cannot make translation slow.
const SCAN_BUDGET: u32 = 40_000;
const LONG_BLOCK_INSTRUCTIONS: u16 = 40;
/// Knuth's multiplicative hash constant, applied to loop offsets.
const HASH_MULTIPLIER: u32 = 0x9e37_79b1;

/// Returns whether an instruction may transfer control, judging by its first halfword.
fn may_jump(low: u16) -> bool {
    if is_compressed(low) {
        // c.j, c.beqz, c.bnez, c.jr, c.jalr and similar encodings.
        (low & 3 == 1 && low >> 13 >= 5) || (low & 3 == 2 && low >> 13 == 4)
    } else {
        // Branches, jumps, system instructions.
        low & 0x60 == 0x60
    }
}

/// The result of scanning one instruction.
enum ScanResult {
    /// The next instruction's offset, and the branch target if there is one.
    Continue(u16, Option<i32>),
    /// A call, an unknown target, or the end of the page or budget.
    Stop,
}

/// Whether a block is likely to access few pages, so that the inline caches of pages serve many accesses.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Locality {
    pub(crate) accesses_few_pages: bool,
    /// A per-loop rotation of the mapping from registers to inline cache slots.
    pub(crate) rotation: u8,
}

/// Loop detection state for one region.
pub(crate) struct LoopDetector<'a> {
    source: &'a PageSource<'a>,
    /// Instructions that may still be scanned.
    budget: u32,
    /// The start and end of the last call-free loop found.
    last_loop: (u16, u16),
}

impl<'a> LoopDetector<'a> {
    pub(crate) fn new(source: &'a PageSource<'a>) -> Self {
        Self { source, budget: SCAN_BUDGET, last_loop: (0, 0) }
    }

    /// Classifies the block at `offset`.
    pub(crate) fn locality(&mut self, offset: u16, instructions: u16) -> Locality {
        if instructions >= LONG_BLOCK_INSTRUCTIONS {
            return Locality { accesses_few_pages: true, rotation: 0 };
        }
        if !self.is_in_inner_loop(offset) {
            return Locality::default();
        }
        let (first, _) = self.last_loop;
        let rotation = (u32::from(first / 2).wrapping_mul(HASH_MULTIPLIER) >> 16) as u8 % LOOP_REGISTERS;
        Locality { accesses_few_pages: true, rotation }
    }

    /// Returns whether the block at `offset` is in a call-free loop.
    fn is_in_inner_loop(&mut self, offset: u16) -> bool {
        if (self.last_loop.0..self.last_loop.1).contains(&offset) {
            return true;
        }
        let mut at = offset;
        for _ in 0..MAX_LOOKAHEAD {
            match self.scan_instruction(at) {
                ScanResult::Continue(end, Some(first)) if first <= i32::from(offset) => {
                    let is_loop = self.is_call_free(first, offset);
                    if is_loop {
                        self.last_loop = (first as u16, end);
                    }
                    return is_loop;
                }
                ScanResult::Continue(next, _) => at = next,
                ScanResult::Stop => return false,
            }
        }
        false
    }

    /// Returns whether there is no call between two offsets.
    fn is_call_free(&mut self, first: i32, end: u16) -> bool {
        let Ok(mut at) = u16::try_from(first) else { return false };
        while at < end {
            match self.scan_instruction(at) {
                ScanResult::Continue(next, _) => at = next,
                ScanResult::Stop => return false,
            }
        }
        true
    }

    fn scan_instruction(&mut self, offset: u16) -> ScanResult {
        let (Some(budget), Some(low)) = (self.budget.checked_sub(1), self.source.halfword(offset)) else {
            return ScanResult::Stop;
        };
        self.budget = budget;
        if !may_jump(low) {
            return ScanResult::Continue(offset + if is_compressed(low) { 2 } else { 4 }, None);
        }
        let Ok(decoded) = self.source.decode_at(offset) else { return ScanResult::Stop };
        match decoded.inst.opcode {
            Op::Jal if decoded.inst.rd != 0 => ScanResult::Stop,
            Op::Jal | Op::Beq | Op::Bne | Op::Blt | Op::Bge | Op::Bltu | Op::Bgeu => {
                ScanResult::Continue(decoded.next_offset(), Some(decoded.target()))
            }
            Op::Jalr | Op::Ecall | Op::Ebreak | Op::Sret | Op::Mret | Op::Wfi => ScanResult::Stop,
            _ => ScanResult::Continue(decoded.next_offset(), None),
        }
    }
}
