//! Trap entry and return (privileged specification, "Trap Handling", `mret`/`sret`).
//!
//! An interrupt is taken between two instructions and does not advance the instruction count. An instruction that
//! raises an exception advances the count but does not retire. Both clear the LR reservation.

use super::csr::{irq, status};
use super::{Hart, Mode, NO_RESERVATION};

/// Exception codes (privileged specification, table "mcause values after trap").
pub(crate) mod cause {
    pub(crate) const FETCH_ACCESS: u64 = 1;
    pub(crate) const ILLEGAL: u64 = 2;
    pub(crate) const BREAKPOINT: u64 = 3;
    pub(crate) const LOAD_MISALIGNED: u64 = 4;
    pub(crate) const LOAD_ACCESS: u64 = 5;
    pub(crate) const STORE_MISALIGNED: u64 = 6;
    pub(crate) const STORE_ACCESS: u64 = 7;
    pub(crate) const ECALL_U: u64 = 8;
    pub(crate) const FETCH_PAGE: u64 = 12;
    pub(crate) const LOAD_PAGE: u64 = 13;
    pub(crate) const STORE_PAGE: u64 = 15;
    pub(crate) const INTERRUPT: u64 = 1 << 63;
}

/// A synchronous exception.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Exception {
    pub(crate) cause: u64,
    pub(crate) tval: u64,
}

impl Exception {
    /// An illegal instruction with these bits.
    pub(crate) fn illegal(bits: u32) -> Self {
        Self { cause: cause::ILLEGAL, tval: u64::from(bits) }
    }
}

/// Interrupts, highest priority first (privileged specification, 3.1.9).
const PRIORITY: [u64; 6] = [irq::MEI, irq::MSI, irq::MTI, irq::SEI, irq::SSI, irq::STI];

/// The interrupt to take before the next instruction, if any: its number and the mode that takes it.
pub(crate) fn deliverable_interrupt(hart: &Hart, lines: u64) -> Option<(u64, Mode)> {
    let csrs = &hart.csrs;
    let pending = (csrs.mip | lines) & csrs.mie;
    if pending == 0 {
        return None;
    }
    let machine = pending & !csrs.mideleg;
    if machine != 0 && (hart.mode < Mode::Machine || csrs.mstatus & status::MIE != 0) {
        return highest_priority(machine).map(|number| (number, Mode::Machine));
    }
    let supervisor = pending & csrs.mideleg;
    let enabled = hart.mode == Mode::Supervisor && csrs.mstatus & status::SIE != 0;
    if supervisor != 0 && (hart.mode < Mode::Supervisor || enabled) {
        return highest_priority(supervisor).map(|number| (number, Mode::Supervisor));
    }
    None
}

fn highest_priority(pending: u64) -> Option<u64> {
    PRIORITY.iter().find(|&&bit| pending & bit != 0).map(|bit| u64::from(bit.trailing_zeros()))
}

/// Takes an interrupt returned by [`deliverable_interrupt`].
pub(crate) fn take_interrupt(hart: &mut Hart, number: u64, mode: Mode) {
    enter_trap(hart, cause::INTERRUPT | number, 0, mode);
}

/// Takes an exception raised by the instruction at `hart.pc`.
pub(crate) fn exception(hart: &mut Hart, exception: Exception) {
    let delegated = hart.mode < Mode::Machine && hart.csrs.medeleg >> exception.cause & 1 != 0;
    let mode = if delegated { Mode::Supervisor } else { Mode::Machine };
    hart.trapped = hart.trapped.wrapping_add(1);
    enter_trap(hart, exception.cause, exception.tval, mode);
}

fn enter_trap(hart: &mut Hart, cause: u64, tval: u64, mode: Mode) {
    let from = hart.mode;
    let csrs = &mut hart.csrs;
    let mstatus = &mut csrs.mstatus;
    let vector = if mode == Mode::Machine {
        csrs.mcause = cause;
        csrs.mepc = hart.pc;
        csrs.mtval = tval;
        *mstatus = *mstatus & !(status::MPIE | status::MPP)
            | (*mstatus & status::MIE) << 4
            | (from as u64) << status::MPP_SHIFT;
        *mstatus &= !status::MIE;
        csrs.mtvec
    } else {
        csrs.scause = cause;
        csrs.sepc = hart.pc;
        csrs.stval = tval;
        *mstatus = *mstatus & !(status::SPIE | status::SPP) | (*mstatus & status::SIE) << 4;
        if from == Mode::Supervisor {
            *mstatus |= status::SPP;
        }
        *mstatus &= !status::SIE;
        csrs.stvec
    };
    let vectored = vector & 1 != 0 && cause & cause::INTERRUPT != 0;
    hart.pc = (vector & !3).wrapping_add(if vectored { (cause & 63) * 4 } else { 0 });
    hart.mode = mode;
    hart.reservation = NO_RESERVATION;
    hart.refresh_contexts();
}

/// Executes `mret`: returns to `mepc` in mode `mstatus.MPP`.
pub(crate) fn return_machine(hart: &mut Hart) {
    let mstatus = &mut hart.csrs.mstatus;
    let to = Mode::from_bits(*mstatus >> status::MPP_SHIFT);
    *mstatus = *mstatus & !status::MIE | (*mstatus & status::MPIE) >> 4;
    *mstatus |= status::MPIE;
    *mstatus &= !status::MPP;
    if to != Mode::Machine {
        *mstatus &= !status::MPRV;
    }
    hart.pc = hart.csrs.mepc;
    finish_trap_return(hart, to);
}

/// Executes `sret`: returns to `sepc` in mode `mstatus.SPP`.
pub(crate) fn return_supervisor(hart: &mut Hart) {
    let mstatus = &mut hart.csrs.mstatus;
    let to = if *mstatus & status::SPP != 0 { Mode::Supervisor } else { Mode::User };
    *mstatus = *mstatus & !status::SIE | (*mstatus & status::SPIE) >> 4;
    *mstatus |= status::SPIE;
    *mstatus &= !(status::SPP | status::MPRV);
    hart.pc = hart.csrs.sepc;
    finish_trap_return(hart, to);
}

fn finish_trap_return(hart: &mut Hart, to: Mode) {
    hart.mode = to;
    hart.reservation = NO_RESERVATION;
    hart.refresh_contexts();
}
