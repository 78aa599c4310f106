//! Snapshot format of a hart.

use super::csr::Csrs;
use super::pmp::Pmp;
use super::pmp::state::PmpV1;
use super::{Activity, Hart, Mode, NO_RESERVATION};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use pollux_isa::{freg_name, reg_name};
use pollux_persist::{Persist, fields};

fields!(
    /// Version 1. CSRs are in the order of [`Csrs::NAMES`]. Mode and run state (`activity`) are stored as numbers.
    /// `steps` counts attempted instructions, and `trapped` counts those that raised an exception.
    HartV1 {
        x: [u64; 32],
        f: [u64; 32],
        pc: u64,
        mode: u8,
        activity: u8,
        csrs: Vec<u64>,
        pmp: PmpV1,
        reservation: Option<u64>,
        steps: u64,
        trapped: u64,
    }
);

impl HartV1 {
    pub(crate) fn capture(hart: &Hart) -> Self {
        let mut x = [0; 32];
        x.copy_from_slice(&hart.x[..32]);
        Self {
            x,
            f: hart.f,
            pc: hart.pc,
            mode: hart.mode as u8,
            activity: hart.activity as u8,
            csrs: hart.csrs.values().to_vec(),
            pmp: hart.pmp.save(),
            reservation: (hart.reservation != NO_RESERVATION).then_some(hart.reservation),
            steps: hart.steps,
            trapped: hart.trapped,
        }
    }

    /// Returns the registers as (name, value) pairs.
    pub(crate) fn describe(&self) -> Vec<(String, u64)> {
        let pmp = Pmp::from_state(self.pmp.clone());
        let mut registers = alloc::vec![("pc".to_string(), self.pc)];
        registers.extend((1..32u8).map(|i| (reg_name(i).to_string(), self.x[usize::from(i)])));
        registers.extend((0..32u8).map(|i| (freg_name(i).to_string(), self.f[usize::from(i)])));
        registers.extend(Csrs::NAMES.iter().zip(&self.csrs).map(|(name, value)| (name.to_string(), *value)));
        registers.extend((0..2).map(|i| (alloc::format!("pmpcfg{}", 2 * i), pmp.cfg(8 * i))));
        registers.extend((0..16).map(|i| (alloc::format!("pmpaddr{i}"), pmp.addr(i))));
        registers.push(("mode".to_string(), u64::from(self.mode)));
        registers.push(("activity".to_string(), u64::from(self.activity)));
        registers.push(("reservation".to_string(), self.reservation.unwrap_or(NO_RESERVATION)));
        registers.push(("steps".to_string(), self.steps));
        registers.push(("trapped".to_string(), self.trapped));
        registers
    }

    /// Restores the hart, or returns `None` if the state is invalid.
    pub(crate) fn restore(&self, id: u64) -> Option<Hart> {
        let mut hart = Hart::new(id);
        hart.x[1..32].copy_from_slice(&self.x[1..]);
        hart.f = self.f;
        hart.pc = self.pc & !1;
        hart.mode = match self.mode {
            0 => Mode::User,
            1 => Mode::Supervisor,
            3 => Mode::Machine,
            _ => return None,
        };
        hart.activity = match self.activity {
            0 => Activity::Running,
            1 => Activity::Waiting,
            2 => Activity::Stopped,
            _ => return None,
        };
        hart.csrs.set_values(self.csrs.as_slice().try_into().ok()?);
        hart.pmp = Pmp::from_state(self.pmp.clone());
        hart.reservation = self.reservation.unwrap_or(NO_RESERVATION);
        hart.steps = self.steps;
        hart.trapped = self.trapped;
        hart.refresh_contexts();
        Some(hart)
    }
}
