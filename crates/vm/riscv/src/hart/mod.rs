//! A hardware thread (hart): its registers and, in the submodules, instruction execution.
//!
//! `execute` is the interpreter's inner loop and `code` its decode cache. `fetch`, `memory` and `amo` are the paths
//! that translate addresses. `system`, `csr`, `trap` and `pmp` implement the privileged architecture. `float`
//! implements F and D on top of the pure functions in [`fp`]. `single_step` executes single instructions for an
//! execution engine (the JIT).
//!
//! Every field of [`Hart`] is machine state, except for the TLB, its contexts (address space tags, see `mmu`) and the
//! engine's scratch area. Those are not visible to the guest.

mod amo;
pub(crate) mod code;
mod compute;
pub(crate) mod csr;
pub(crate) mod execute;
pub(crate) mod fetch;
mod float;
pub mod fp;
pub(crate) mod memory;
pub(crate) mod pmp;
pub(crate) mod single_step;
pub(crate) mod state;
pub(crate) mod system;
pub(crate) mod trap;

use crate::mmu::{ContextKey, Contexts, Tlb, walk};
use crate::ram::{Ram, StaleTranslation};
use csr::{Csrs, status};
use pmp::Pmp;

/// A privilege mode, numbered as in `mstatus.MPP`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum Mode {
    /// U-mode.
    User = 0,
    /// S-mode.
    Supervisor = 1,
    /// M-mode.
    Machine = 3,
}

impl Mode {
    /// Decodes a mode number. The reserved value 2 yields U-mode.
    #[must_use]
    pub const fn from_bits(bits: u64) -> Self {
        match bits & 3 {
            1 => Self::Supervisor,
            3 => Self::Machine,
            _ => Self::User,
        }
    }
}

/// The type of a memory access.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Access {
    Fetch,
    Load,
    Store,
}

/// The run state of a hart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Activity {
    /// Executing instructions.
    Running = 0,
    /// Sleeping in `wfi` until an interrupt enabled in `mie` is pending.
    Waiting = 1,
    /// Stopped until another hart starts it through the SBI.
    Stopped = 2,
}

/// Bits of a TLB context key, next to the privilege mode.
const SUM: u8 = 1 << 2;
const MXR: u8 = 1 << 3;

/// The value of [`Hart::reservation`] when there is none. Address 0 is never RAM.
pub(crate) const NO_RESERVATION: u64 = 0;

/// One hart. Engines access its fields through `engine::layout`. The registers come first to keep their
/// offsets small.
#[repr(C)]
pub(crate) struct Hart {
    /// Not machine state: the engine's scratch area.
    pub(crate) engine: [u64; crate::engine::layout::ENGINE_WORDS],
    /// Integer registers 0 to 31. Index 32 receives the discarded writes to x0. The rest is padding, so that an 8-bit
    /// register number needs no bounds check.
    pub(crate) x: [u64; 256],
    pub(crate) f: [u64; 32],
    pub(crate) pc: u64,
    pub(crate) mode: Mode,
    pub(crate) activity: Activity,
    pub(crate) csrs: Csrs,
    pub(crate) pmp: Pmp,
    /// Physical address of the doubleword that `lr` reserved, or [`NO_RESERVATION`]. Cleared on every trap,
    /// trap return, `sc`, device access, input and hart switch, so stores need not check it.
    pub(crate) reservation: u64,
    /// Number of instructions that this hart has attempted.
    pub(crate) steps: u64,
    /// Number of those instructions that raised an exception instead of retiring.
    pub(crate) trapped: u64,
    /// Not machine state: the software TLB.
    pub(crate) tlb: Tlb,
    /// Not machine state: the current TLB contexts for fetches and for data accesses.
    pub(crate) fetches: Contexts,
    pub(crate) data: Contexts,
    /// Not machine state: a `satp` value and the key that identifies its upper half in the TLB.
    upper_half: (u64, u64),
    /// Not machine state: precomputed TLB contexts for U-mode, S-mode, and S-mode data accesses with SUM, all with MXR
    /// clear.
    pub(crate) views: [Contexts; 3],
    /// Not machine state: the [`Tlb::changes`] count, `satp` and upper half for which `views` was computed.
    views_key: (u64, u64, u64),
}

impl Hart {
    pub(crate) fn new(id: u64) -> Self {
        let mut hart = Self {
            engine: [0; _],
            x: [0; 256],
            f: [0; 32],
            pc: 0,
            mode: Mode::Machine,
            activity: Activity::Running,
            csrs: Csrs::new(id),
            pmp: Pmp::default(),
            reservation: NO_RESERVATION,
            steps: 0,
            trapped: 0,
            tlb: Tlb::new(),
            fetches: Contexts::default(),
            data: Contexts::default(),
            upper_half: (0, 0),
            views: [Contexts::default(); 3],
            views_key: (u64::MAX, 0, 0),
        };
        hart.refresh_contexts();
        hart
    }

    /// Returns the effective privilege mode of loads and stores (`mstatus.MPRV`).
    pub(crate) fn data_mode(&self) -> Mode {
        if self.mode == Mode::Machine && self.csrs.mstatus & status::MPRV != 0 {
            Mode::from_bits(self.csrs.mstatus >> status::MPP_SHIFT)
        } else {
            self.mode
        }
    }

    /// Returns the effective `satp` of a mode. M-mode is never translated.
    pub(crate) fn satp_for(&self, mode: Mode) -> u64 {
        if mode == Mode::Machine { 0 } else { self.csrs.satp }
    }

    /// Recomputes the TLB contexts. Call after any change to the mode, `satp`, `mstatus` or the TLB.
    pub(crate) fn refresh_contexts(&mut self) {
        let data_mode = self.data_mode();
        let sum = data_mode == Mode::Supervisor && self.csrs.mstatus & status::SUM != 0;
        let mxr = data_mode != Mode::Machine && self.csrs.mstatus & status::MXR != 0;
        loop {
            let satp = self.csrs.satp;
            let upper = self.upper_half_key_for(self.csrs.satp);
            let changes = self.tlb.retire_count();
            if self.views_key != (changes, satp, upper) {
                let user = self.allocate_contexts(Mode::User, Mode::User as u8);
                let supervisor = self.allocate_contexts(Mode::Supervisor, Mode::Supervisor as u8);
                let supervisor_sum = self.allocate_contexts(Mode::Supervisor, Mode::Supervisor as u8 | SUM);
                self.views = [user, supervisor, supervisor_sum];
            }
            self.fetches = match self.mode {
                Mode::Machine => self.allocate_contexts(Mode::Machine, Mode::Machine as u8),
                mode => self.views[mode as usize],
            };
            self.data = match data_mode {
                Mode::Machine => self.allocate_contexts(Mode::Machine, Mode::Machine as u8),
                mode if mxr => self.allocate_contexts(mode, mode as u8 | if sum { SUM } else { 0 } | MXR),
                mode => self.views[mode as usize + usize::from(sum)],
            };
            // Allocating one context number may have evicted another.
            if self.tlb.retire_count() == changes {
                self.views_key = (changes, satp, upper);
                return;
            }
        }
    }

    /// Returns the key that replaces `satp` for upper-half addresses.
    fn upper_half_key_for(&self, satp: u64) -> u64 {
        if satp == self.upper_half.0 { self.upper_half.1 } else { satp }
    }

    fn allocate_contexts(&mut self, mode: Mode, bits: u8) -> Contexts {
        let satp = self.satp_for(mode);
        let lower = self.tlb.context(ContextKey { satp, bits });
        let upper = self.upper_half_key_for(satp);
        Contexts::new(lower, self.tlb.context(ContextKey { satp: upper, bits }))
    }

    /// Recomputes the key of the upper half of the address space. Call after any change to `satp`, PMP or
    /// that half. Until then, the upper half is not shared with other address spaces.
    pub(crate) fn refresh_upper_half(&mut self, ram: &mut Ram) {
        let satp = self.csrs.satp;
        self.upper_half = (satp, self.tlb.upper_half_key(ram, &self.pmp, satp));
        self.refresh_contexts();
    }

    /// Drops the cached translations that `stale` describes.
    pub(crate) fn invalidate_translation(&mut self, ram: &mut Ram, stale: StaleTranslation) {
        match stale {
            StaleTranslation::Page { addr, is_executable } => {
                if self.tlb.flush_page(addr, is_executable) {
                    self.refresh_contexts();
                }
            }
            StaleTranslation::AddressSpace(root) => {
                let was_cached = self.tlb.flush_address_space(root);
                if was_cached || walk::root_table(self.csrs.satp) == Some(root) {
                    self.refresh_upper_half(ram);
                }
            }
        }
    }

    /// Drops every cached translation.
    pub(crate) fn flush_translations(&mut self, ram: &mut Ram) {
        self.tlb.flush();
        self.refresh_upper_half(ram);
    }
}
