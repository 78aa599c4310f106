//! Per-block register allocation.
//!
//! Between blocks, the ten most used guest registers are in host registers (`state::PINNED`) and the rest are
//! in the hart. A block that uses other registers heavily, such as a hash function, spills little-used pinned
//! registers and reassigns their host registers. A self-loop keeps its allocation across iterations.
//!
//! The allocation is fixed for the entire block, so every exit restores the default with the same moves (see
//! `emit/registers.rs`).

use super::DecodedInst;
use crate::asm::Reg;
use crate::state::{PINNED, pinned_host_register};
use alloc::vec::Vec;
use pollux_isa::{Format, Inst};

/// The zero register. `emit/registers.rs` explains how it stays zero.
pub(crate) const X0: u8 = 0;

/// The cost of a memory operand, in roughly half instructions. A read usually folds into the instruction that
/// uses it.
const READ_COST: i32 = 1;
const WRITE_COST: i32 = 2;

/// A host register reassigned for one block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Assignment {
    pub(crate) reg: Reg,
    /// The pinned guest register, which stays in the hart during this block.
    pub(crate) spilled: u8,
    /// The guest register that replaces it.
    pub(crate) guest: u8,
    /// Whether the block writes `guest`, which then needs a write-back.
    pub(crate) is_written: bool,
}

/// Where the guest registers are in a block.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct Allocation {
    pub(crate) assignments: Vec<Assignment>,
}

impl Allocation {
    /// Chooses an allocation. In a self-loop, the spill cost is amortised and ignored.
    pub(crate) fn choose(block: impl Iterator<Item = Inst>, is_self_loop: bool) -> Self {
        let mut weight = [0; 32];
        let mut is_written = [false; 32];
        for inst in block {
            for register in source_registers(inst).into_iter().flatten() {
                weight[usize::from(register)] += READ_COST;
            }
            if let Some(rd) = dest_register(inst) {
                weight[usize::from(rd)] += WRITE_COST;
                is_written[usize::from(rd)] = true;
            }
        }
        let weight_of = |guest: &u8| weight[usize::from(*guest)];
        let mut pinned_guests: Vec<u8> = PINNED.iter().map(|&(guest, _)| guest).collect();
        pinned_guests.sort_by_key(weight_of);
        let mut others: Vec<u8> = (1..32).filter(|&guest| pinned_host_register(guest).is_none()).collect();
        others.sort_by_key(|guest| -weight_of(guest));
        let mut assignments = Vec::new();
        for (spilled, guest) in pinned_guests.into_iter().zip(others) {
            let is_written = is_written[usize::from(guest)];
            // The spilled register is stored and reloaded. Its replacement is loaded, and stored if written.
            let cost = WRITE_COST + READ_COST + READ_COST + if is_written { WRITE_COST } else { 0 };
            let gain = weight_of(&guest) - weight_of(&spilled);
            if gain <= if is_self_loop { 0 } else { cost } {
                break;
            }
            let Some(reg) = pinned_host_register(spilled) else { break };
            assignments.push(Assignment { reg, spilled, guest, is_written });
        }
        Self { assignments }
    }

    /// Returns whether no register is reassigned.
    pub(crate) fn is_default(&self) -> bool {
        self.assignments.is_empty()
    }

    /// The host register that holds a guest register, if one does; none ever holds x0.
    pub(crate) fn host_register(&self, guest: u8) -> Option<Reg> {
        for assignment in &self.assignments {
            if assignment.guest == guest {
                return Some(assignment.reg);
            }
            if assignment.spilled == guest {
                return None;
            }
        }
        pinned_host_register(guest)
    }
}

/// The integer registers that an instruction reads.
pub(crate) fn source_registers(inst: Inst) -> [Option<u8>; 2] {
    let first = Some(inst.rs1);
    let second = Some(inst.rs2);
    match inst.opcode.info().map(|info| info.format) {
        Some(Format::B | Format::Store | Format::R | Format::Amo | Format::SFence) => [first, second],
        Some(
            Format::I
            | Format::Load
            | Format::Shift
            | Format::ShiftW
            | Format::Unary
            | Format::Cbo
            | Format::Csr
            | Format::Lr
            | Format::FLoad
            | Format::FStore
            | Format::FFromIntRound
            | Format::FFromInt,
        ) => [first, None],
        _ => [None, None],
    }
}

/// The integer register that an instruction writes.
pub(crate) fn dest_register(inst: Inst) -> Option<u8> {
    let format = inst.opcode.info()?.format;
    let has_no_integer_dest = matches!(
        format,
        Format::B
            | Format::Store
            | Format::Bare
            | Format::Fence
            | Format::SFence
            | Format::Cbo
            | Format::FLoad
            | Format::FStore
            | Format::F4
            | Format::FRound2
            | Format::FRound1
            | Format::F2
            | Format::FFromIntRound
            | Format::FFromInt
            | Format::FConstant
    );
    (!has_no_integer_dest).then_some(inst.rd)
}

/// Iterates over a block's instructions, including the optional terminator.
pub(crate) fn instructions(insts: &[DecodedInst], last: Option<DecodedInst>) -> impl Iterator<Item = Inst> {
    insts.iter().copied().chain(last).map(|decoded| decoded.inst)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_isa::Opcode;

    fn add(rd: u8, rs1: u8, rs2: u8) -> Inst {
        Inst { opcode: Opcode::Add, len: 4, rd, rs1, rs2, rs3: 0, rm: 0, imm: 0 }
    }

    #[test]
    fn hot_register_displaces_unused_one() {
        let allocation = Allocation::choose([add(28, 28, 29); 10].into_iter(), false);
        let reg = allocation.host_register(28).unwrap();
        let pinned_guests: Vec<u8> = (1..32).filter(|&guest| pinned_host_register(guest) == Some(reg)).collect();
        assert_eq!(pinned_guests.len(), 1);
        assert_eq!(allocation.host_register(pinned_guests[0]), None);
        assert_eq!(allocation.host_register(0), None);
    }

    #[test]
    fn rarely_used_register_stays_in_memory() {
        let rare_uses = [add(28, 28, 29), add(15, 15, 28)];
        let allocation = Allocation::choose(rare_uses.into_iter(), false);
        assert!(allocation.is_default());
        assert!(!Allocation::choose(rare_uses.into_iter(), true).is_default(), "a self-loop amortises the spill");
        assert_eq!(allocation.host_register(28), None);
        assert_eq!(allocation.host_register(15), pinned_host_register(15));
    }

    #[test]
    fn equal_weight_does_not_spill() {
        let pinned_uses: Vec<Inst> = PINNED.iter().flat_map(|&(guest, _)| [add(guest, guest, guest); 4]).collect();
        assert!(Allocation::choose(pinned_uses.iter().copied().chain([add(28, 28, 28); 4]), true).is_default());
    }
}
