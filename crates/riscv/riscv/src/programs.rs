//! A computer without a kernel: its hart runs programs in U-mode, and whoever owns it answers what they trap for.
//!
//! How: every exception goes to M-mode, where a single `wfi` stands; the hart waits there, and the owner reads why. So the
//! interpreter and every engine run programs as they run all else, and steps count as they do for a kernel: the one that
//! trapped, and the `wfi`.
//!
//! Not here: page tables and what a system call does; the owner writes the ones and knows the others.

use crate::board::Board;
use crate::computer::{Computer, new_ram};
use crate::config::Config;
use crate::hart::csr::{envcfg, status};
use crate::hart::pmp::Pmp;
use crate::hart::{Activity, Mode, NO_RESERVATION};
use crate::ram::{PAGE, RAM_BASE};
use alloc::boxed::Box;
use pollux_machine::{Machine, MemorySource};
use pollux_types::{GuestAddr, Icount};

/// `wfi`.
const WFI: u32 = 0x1050_0073;
/// `satp.MODE` for Sv39.
const SV39: u64 = 8 << 60;

/// Why a program has stopped (privileged specification, "mcause").
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trap {
    /// The exception's code.
    pub cause: u64,
    /// The address or the instruction that it is about.
    pub value: u64,
    /// Where it happened.
    pub pc: u64,
}

/// `ecall` in a program.
pub const ECALL: u64 = crate::hart::trap::cause::ECALL_U;

impl Computer {
    /// A computer with one hart, no devices, and nothing in its memory but, in the last page, what the traps need. `None`:
    /// the host has not got that much memory to give.
    pub fn for_programs(ram_bytes: u64, mut memory: Box<dyn MemorySource>) -> Option<Self> {
        let config = Config { ram_bytes, ..Config::default() };
        let mut ram = new_ram(&mut *memory, ram_bytes & !(PAGE as u64 - 1))?;
        let stop = RAM_BASE + ram.len().checked_sub(PAGE as u64)?;
        ram.write(GuestAddr(stop), &WFI.to_le_bytes()).ok()?;
        let mut computer = Self::assemble_in(&config, Board::new(&config), ram, memory);
        let hart = &mut computer.harts[0];
        hart.pmp = Pmp::open();
        let csrs = &mut hart.csrs;
        (csrs.medeleg, csrs.mideleg, csrs.mtvec) = (0, 0, stop);
        // Programs may read the time, and the counters, which count the same on every host.
        (csrs.mcounteren, csrs.scounteren) = (7, 7);
        csrs.menvcfg = envcfg::CBCFE | envcfg::CBZE | envcfg::AT_RESET;
        csrs.senvcfg = envcfg::CBCFE | envcfg::CBZE;
        csrs.mstatus |= status::FS;
        hart.refresh_contexts();
        Some(computer)
    }

    /// Runs the program until `until`, or until it traps.
    pub fn run_program(&mut self, until: Icount) -> Option<Trap> {
        loop {
            let hart = &self.harts[0];
            if hart.activity == Activity::Waiting {
                let csrs = &hart.csrs;
                return Some(Trap { cause: csrs.mcause, value: csrs.mtval, pc: csrs.mepc });
            }
            if self.icount >= until.0 {
                return None;
            }
            self.settle();
            self.give_turn(0);
            self.take_turn(until.0);
        }
    }

    /// A step goes by in which no program runs: something is decided in it.
    pub fn pass_step(&mut self) {
        self.icount += 1;
    }

    /// Whether an exception has been taken and the hart does not wait yet.
    #[must_use]
    pub fn is_trapping(&self) -> bool {
        self.harts[0].mode != Mode::User
    }

    /// Lets the program go on from `pc` with these integer registers (`x0` is not looked at).
    pub fn resume_program(&mut self, pc: u64, registers: &[u64; 32]) {
        let hart = &mut self.harts[0];
        hart.x[1..32].copy_from_slice(&registers[1..]);
        hart.pc = pc & !1;
        hart.activity = Activity::Running;
        hart.reservation = NO_RESERVATION;
        if hart.mode != Mode::User {
            hart.mode = Mode::User;
            hart.refresh_contexts();
        }
    }

    /// The program's integer registers, and where it is.
    #[must_use]
    pub fn program_registers(&self) -> ([u64; 32], u64) {
        let hart = &self.harts[0];
        let mut registers = [0; 32];
        registers[1..].copy_from_slice(&hart.x[1..32]);
        let pc = if hart.mode == Mode::User { hart.pc } else { hart.csrs.mepc };
        (registers, pc)
    }

    /// Its floating-point registers, and `fcsr`.
    #[must_use]
    pub fn program_floats(&self) -> ([u64; 32], u64) {
        let hart = &self.harts[0];
        (hart.f, hart.csrs.frm << 5 | hart.csrs.fflags)
    }

    /// Sets them.
    pub fn set_program_floats(&mut self, floats: &[u64; 32], fcsr: u64) {
        let hart = &mut self.harts[0];
        hart.f = *floats;
        (hart.csrs.frm, hart.csrs.fflags) = (fcsr >> 5 & 7, fcsr & 31);
    }

    /// Programs see the address space whose page tables (Sv39) begin at this guest physical address from now on.
    pub fn set_program_space(&mut self, root: GuestAddr) {
        let satp = SV39 | (root.0 / PAGE as u64);
        if self.harts[0].csrs.satp != satp {
            self.settle();
            self.harts[0].csrs.satp = satp;
            self.harts[0].refresh_upper(&mut self.ram);
        }
    }

    /// The present, without an event at hand.
    #[must_use]
    pub fn instant(&self) -> (Icount, pollux_types::Clock) {
        (self.icount(), self.clock)
    }
}
