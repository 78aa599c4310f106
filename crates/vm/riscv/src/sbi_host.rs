//! Connects [`sbi`] to the machine, and sets up the hart state that firmware would prepare for a supervisor.

use crate::hart::csr::{envcfg, irq, status};
use crate::hart::pmp::Pmp;
use crate::hart::{Activity, Hart, Mode};
use crate::machine::RiscvMachine;
use crate::sbi::{self, SbiHost, Shutdown};
use pollux_types::{GuestAddr, Output};

/// Delegated exceptions: all that S-mode or U-mode can raise, except `ecall` from S-mode.
const DELEGATED_EXCEPTIONS: u64 = 0xb1ff;
/// Allows reading `cycle`, `time` and `instret`.
const COUNTER_ENABLE_BITS: u64 = 7;

/// Puts a hart into S-mode at `pc` as firmware would: traps delegated, all memory accessible, counters
/// readable, and Sstc and cache-block operations enabled.
pub(crate) fn enter_supervisor(hart: &mut Hart, pc: u64, opaque: u64) {
    hart.mode = Mode::Supervisor;
    hart.pc = pc & !1;
    hart.x[10] = hart.csrs.hart_id;
    hart.x[11] = opaque;
    hart.pmp = Pmp::allow_all();
    let csrs = &mut hart.csrs;
    csrs.medeleg = DELEGATED_EXCEPTIONS;
    csrs.mideleg = irq::DELEGABLE;
    csrs.mcounteren = COUNTER_ENABLE_BITS;
    // Like OpenSBI. Linux expects user programs to be able to read `time`.
    csrs.scounteren = COUNTER_ENABLE_BITS;
    csrs.menvcfg = envcfg::CBIE | envcfg::CBCFE | envcfg::CBZE | envcfg::AT_RESET | envcfg::STCE;
    csrs.satp = 0;
    csrs.mstatus &= !status::SIE;
    hart.refresh_contexts();
}

impl RiscvMachine {
    /// Handles the `ecall` that the current hart has just executed.
    pub(crate) fn sbi_call(&mut self) {
        let hart = self.current_hart_index;
        let x = &self.harts[hart].x;
        let eid = x[17];
        let fid = x[16];
        let args = [x[10], x[11], x[12], x[13], x[14], x[15]];
        let result = sbi::handle(self, hart, eid, fid, args);
        let x = &mut self.harts[hart].x;
        x[10] = result.error as u64;
        if !result.legacy {
            x[11] = result.value;
        }
    }
}

impl SbiHost for RiscvMachine {
    fn hart_count(&self) -> u64 {
        self.harts.len() as u64
    }

    fn set_timer(&mut self, hart: usize, ticks: u64) {
        self.harts[hart].csrs.stimecmp = ticks;
    }

    fn raise_software_interrupt(&mut self, hart: usize) {
        if let Some(hart) = self.harts.get_mut(hart) {
            hart.csrs.mip |= irq::SSI;
        }
    }

    fn is_stopped(&self, hart: usize) -> bool {
        self.harts.get(hart).is_some_and(|hart| hart.activity == Activity::Stopped)
    }

    fn start(&mut self, hart: usize, addr: u64, opaque: u64) {
        if let Some(hart) = self.harts.get_mut(hart) {
            enter_supervisor(hart, addr, opaque);
            hart.activity = Activity::Running;
        }
    }

    fn stop(&mut self, hart: usize) {
        self.harts[hart].activity = Activity::Stopped;
    }

    fn suspend(&mut self, hart: usize) {
        self.harts[hart].activity = Activity::Waiting;
    }

    fn is_ram(&self, addr: u64) -> bool {
        self.ram.slice(GuestAddr(addr), 2).is_some()
    }

    fn read_memory(&self, addr: u64, to: &mut [u8]) -> bool {
        self.ram.read(GuestAddr(addr), to).is_ok()
    }

    fn write_memory(&mut self, addr: u64, from: &[u8]) -> bool {
        self.ram.write(GuestAddr(addr), from).is_ok()
    }

    fn console_write(&mut self, bytes: &[u8]) {
        self.board.console_write(bytes);
    }

    fn console_read(&mut self) -> Option<u8> {
        self.board.console_read()
    }

    fn shut_down(&mut self, kind: Shutdown) {
        let failed = match kind {
            Shutdown::PowerOff { failed } => failed,
            Shutdown::Reset { warm } if warm && self.warm_reset_means_panic() => true,
            Shutdown::Reset { .. } => return self.board.shut_down(Output::Reset),
        };
        self.board.shut_down(Output::PowerOff { status: i32::from(failed) });
    }
}
