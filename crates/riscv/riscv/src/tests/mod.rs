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
use crate::computer::Computer;
use crate::config::Config;
use crate::hart::Mode;
use crate::hart::pmp::Pmp;
use crate::ram::RAM_BASE;
use alloc::vec::Vec;
use pollux_machine::Machine;
use pollux_types::{GuestAddr, Icount};

/// Creates a machine whose harts all start `program` at the base of RAM in M-mode, with PMP allowing all
/// accesses.
pub(super) fn machine(harts: u32, program: &[u32]) -> Computer {
    let config = Config { ram_bytes: 8 << 20, harts, devices: Vec::new(), rtc_base_ns: 0, ..Config::default() };
    let mut computer = Computer::assemble(&config, Board::new(&config));
    put(&mut computer, RAM_BASE, program);
    for hart in &mut computer.harts {
        hart.pc = RAM_BASE;
        hart.mode = Mode::Machine;
        hart.pmp = Pmp::allow_all();
        hart.x[10] = hart.csrs.hart_id;
        hart.refresh_contexts();
    }
    computer
}

/// Writes instructions to RAM.
fn put(computer: &mut Computer, addr: u64, program: &[u32]) {
    let bytes: Vec<u8> = program.iter().flat_map(|word| word.to_le_bytes()).collect();
    computer.ram.write(GuestAddr(addr), &bytes).expect("the program fits");
}

/// Runs `count` more steps.
fn steps(computer: &mut Computer, count: u64) {
    let until = computer.icount().after(count);
    computer.run(until);
    assert_eq!(computer.icount(), until, "the machine stopped early");
}

/// An integer register of hart 0.
fn x(computer: &Computer, register: u32) -> u64 {
    computer.harts[0].x[register as usize]
}

/// An icount that no test reaches.
const FAR: Icount = Icount(1 << 40);
