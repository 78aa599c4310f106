//! Tests of the complete machine, with programs assembled inline.

mod asm;
mod mmu;
#[path = "../../../../../tests/prng.rs"]
pub(crate) mod prng;
mod revision;
mod run;
mod single_step;
mod states;
mod upper_halves;

use crate::board::Board;
use crate::config::Config;
use crate::hart::Mode;
use crate::hart::pmp::Pmp;
use crate::machine::RiscvMachine;
use crate::ram::RAM_BASE;
use alloc::vec::Vec;
use pollux_machine::Machine;
use pollux_types::{GuestAddr, Icount};

/// Creates a machine whose harts all start `program` at the base of RAM in M-mode, with PMP allowing all
/// accesses.
pub(super) fn new_machine(harts: u32, program: &[u32]) -> RiscvMachine {
    let config = Config { ram_bytes: 8 << 20, harts, devices: Vec::new(), rtc_base_ns: 0, ..Config::default() };
    let mut machine = RiscvMachine::assemble(&config, Board::new(&config));
    write_program(&mut machine, RAM_BASE, program);
    for hart in &mut machine.harts {
        hart.pc = RAM_BASE;
        hart.mode = Mode::Machine;
        hart.pmp = Pmp::allow_all();
        hart.x[10] = hart.csrs.hart_id;
        hart.refresh_contexts();
    }
    machine
}

/// Writes instructions to RAM.
fn write_program(machine: &mut RiscvMachine, addr: u64, program: &[u32]) {
    let bytes: Vec<u8> = program.iter().flat_map(|word| word.to_le_bytes()).collect();
    machine.ram.write(GuestAddr(addr), &bytes).expect("write the program to guest RAM");
}

/// Executes `count` more instructions.
fn run_steps(machine: &mut RiscvMachine, count: u64) {
    let until = machine.icount().after(count);
    machine.run(until);
    assert_eq!(machine.icount(), until, "the machine stopped early");
}

/// Returns an integer register of hart 0.
fn register_value(machine: &RiscvMachine, register: u32) -> u64 {
    machine.harts[0].x[register as usize]
}

/// An instruction count that no test reaches.
const UNREACHABLE_ICOUNT: Icount = Icount(1 << 40);
