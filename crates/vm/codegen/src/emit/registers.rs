//! Accesses guest integer registers as operands, and emits the moves that apply a block's register allocation.
//!
//! **This module keeps x0 zero.** No host register holds x0 ([`Allocation::host_register`]), so x0 is read from its
//! slot in the hart, which is always zero. [`Emitter::write_register`] discards writes to x0,
//! [`Emitter::dest_register`] returns a scratch register for x0, and [`Emitter::read_write_operand`] must not be called
//! with x0. Checks for [`X0`] elsewhere are only optimisations.

use super::Emitter;
use crate::asm::{Asm, RAX, Reg, Rm, Width};
use crate::block::registers::{Allocation, X0};
use crate::state::guest_register_slot;

impl Emitter<'_, '_> {
    /// The host register that holds a guest register, if one does.
    pub(crate) fn host_register(&self, guest: u8) -> Option<Reg> {
        match self.register_override {
            Some((register, reg)) if register == guest => Some(reg),
            _ => self.block.allocation.host_register(guest),
        }
    }

    /// A guest register as an operand.
    pub(crate) fn operand(&self, guest: u8) -> Rm {
        self.host_register(guest).map_or(Rm::M(guest_register_slot(guest)), Rm::R)
    }

    /// A guest register that an instruction reads and writes, as an operand.
    pub(crate) fn read_write_operand(&self, guest: u8) -> Rm {
        debug_assert!(guest != X0, "x0 must not be written");
        self.operand(guest)
    }

    /// Returns the guest register's host register, or loads it into `scratch`.
    pub(crate) fn read_register(&mut self, guest: u8, scratch: Reg) -> Reg {
        match self.host_register(guest) {
            Some(reg) => reg,
            None => {
                self.copy_register(guest, scratch);
                scratch
            }
        }
    }

    /// Copies a guest register into `to`.
    pub(crate) fn copy_register(&mut self, guest: u8, to: Reg) {
        match self.host_register(guest) {
            Some(reg) => self.asm.mov(to, reg),
            None if guest == X0 => self.asm.mov_imm(to, 0),
            None => self.asm.load(Width::Q, to, guest_register_slot(guest)),
        }
    }

    /// Returns the register in which to compute `guest`: its host register, or `scratch` if it has none or is
    /// still `in_use` as an operand.
    pub(crate) fn dest_register(&self, guest: u8, in_use: bool, scratch: Reg) -> Reg {
        if in_use { scratch } else { self.host_register(guest).unwrap_or(scratch) }
    }

    /// Writes a guest register from a host register.
    pub(crate) fn write_register(&mut self, guest: u8, from: Reg) {
        match self.host_register(guest) {
            Some(reg) => self.asm.mov(reg, from),
            None if guest == X0 => {}
            None => self.asm.store(Width::Q, guest_register_slot(guest), from),
        }
    }

    /// Like [`Emitter::write_register`], but only if `cond` holds.
    pub(crate) fn write_register_if(&mut self, cond: u8, guest: u8, from: Reg) {
        match self.host_register(guest) {
            Some(reg) => self.asm.cmov(cond, Width::Q, reg, from),
            None => {
                self.copy_register(guest, RAX);
                self.asm.cmov(cond, Width::Q, RAX, from);
                self.write_register(guest, RAX);
            }
        }
    }

    /// Computes the virtual address at `offset` from the page start.
    pub(crate) fn page_relative_address(&mut self, to: Reg, offset: i32) {
        super::exits::page_relative_address(self.asm, to, offset);
    }
}

/// Switches from the default allocation to the block's. Preserves flags and all other registers.
pub(crate) fn apply_allocation(asm: &mut Asm, allocation: &Allocation) {
    for assignment in &allocation.assignments {
        asm.store(Width::Q, guest_register_slot(assignment.spilled), assignment.reg);
        asm.load(Width::Q, assignment.reg, guest_register_slot(assignment.guest));
    }
}

/// Switches back to the default allocation.
pub(crate) fn restore_default_allocation(asm: &mut Asm, allocation: &Allocation) {
    for assignment in &allocation.assignments {
        if assignment.is_written {
            asm.store(Width::Q, guest_register_slot(assignment.guest), assignment.reg);
        }
        asm.load(Width::Q, assignment.reg, guest_register_slot(assignment.spilled));
    }
}

/// Reapplies the block's allocation after a call to the interpreter.
pub(crate) fn reapply_allocation(asm: &mut Asm, allocation: &Allocation) {
    for assignment in &allocation.assignments {
        // The spilled register was already stored before the call.
        asm.load(Width::Q, assignment.reg, guest_register_slot(assignment.guest));
    }
}
