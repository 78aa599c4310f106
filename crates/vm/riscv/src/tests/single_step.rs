//! Tests which instructions the JIT can execute without entering the interpreter's inner loop.

use super::asm::r::*;
use super::asm::*;
use super::{new_machine, register_value, run_steps};
use crate::hart::csr::status;
use crate::hart::single_step;
use crate::machine::RiscvMachine;
use crate::ram::{PAGE, RAM_BASE};
use pollux_machine::{Machine, Replayable};

/// The page boundary that the test accesses cross.
const BOUNDARY: u64 = RAM_BASE + 0x10_0000;
const LOAD_PC: u64 = RAM_BASE + 8;
const STORE_PC: u64 = RAM_BASE + 12;
const ADD_PC: u64 = RAM_BASE + 16;
/// `fadd.d f3, f1, f2`, rounding down.
const FADD_D_DOWN: u32 = 0x0220_a1d3;

/// Creates a machine that has run a loop with page-crossing accesses twice.
fn warmed_up_machine() -> RiscvMachine {
    let mut m = new_machine(1, &[auipc(T0, 0x100), nop(), ld(A1, -3, T0), sd(S0, -5, T0), FADD_D_DOWN, jal(ZERO, -12)]);
    m.harts[0].x[S0 as usize] = 0x0102_0304_0506_0708;
    m.harts[0].csrs.mstatus |= status::FS;
    run_steps(&mut m, 10);
    m
}

fn try_step(m: &mut RiscvMachine, pc: u64) -> bool {
    single_step::execute(&mut m.harts[0], &mut m.ram, &m.code, pc)
}

#[test]
fn executes_cross_page_access_that_hits_tlb() {
    let mut m = warmed_up_machine();
    let before = m.icount();
    m.harts[0].x[A1 as usize] = 0;
    assert!(try_step(&mut m, LOAD_PC));
    assert_eq!(register_value(&m, A1), 0x0102_0304_0506, "the load returns the stored value from its third byte on");
    m.harts[0].x[S0 as usize] = u64::MAX;
    assert!(try_step(&mut m, STORE_PC) && try_step(&mut m, LOAD_PC));
    assert_eq!(register_value(&m, A1), u64::MAX >> 16);
    assert_eq!(m.icount(), before, "the instruction count is left to the caller");
}

#[test]
fn declines_access_that_needs_slow_path() {
    let mut m = warmed_up_machine();
    m.digest();
    assert!(!try_step(&mut m, STORE_PC), "after a digest, the first store to a page needs the slow path");
    assert!(try_step(&mut m, LOAD_PC));
    m.harts[0].x[T0 as usize] = BOUNDARY + PAGE as u64;
    assert!(!try_step(&mut m, LOAD_PC), "the second page is not in the TLB");
    m.harts[0].x[T0 as usize] = BOUNDARY + 64;
    assert!(!try_step(&mut m, LOAD_PC), "the access does not cross pages");
    m.clear_caches();
    m.harts[0].x[T0 as usize] = BOUNDARY;
    assert!(!try_step(&mut m, LOAD_PC), "the instruction is not decoded");
}

#[test]
fn executes_floating_point_computation() {
    let mut m = warmed_up_machine();
    m.harts[0].f[1] = 1f64.to_bits();
    m.harts[0].f[2] = f64::MIN_POSITIVE.to_bits();
    assert!(try_step(&mut m, ADD_PC));
    assert_eq!((m.harts[0].f[3], m.harts[0].csrs.fflags), (1f64.to_bits(), 1));
    m.harts[0].csrs.mstatus &= !status::FS;
    assert!(!try_step(&mut m, ADD_PC), "the instruction traps while floating point is off");
}
