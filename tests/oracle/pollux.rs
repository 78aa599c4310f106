//! The system under test: Pollux's RISC-V machine, in this process.

use crate::record::{RAM_BASE, RAM_BYTES, RECORDS_OFFSET};
use pollux_jit::{CODE_BYTES, Jit};
use pollux_riscv::{Boot, Config, Machine, RiscvMachine, StopReason};
use pollux_types::{GuestAddr, Icount, Output};

/// Instruction limit, enough for any batch of cases.
const MAX_STEPS: u64 = 50_000_000;

/// How the machine executes. The mode must not affect the result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RunMode {
    /// The interpreter, without stops.
    Interpreted,
    /// The interpreter, with periodic stops that clear all caches.
    InterpretedFlushing,
    /// The JIT, translating all code.
    Jit,
    /// The JIT, without FMA3, popcnt and PCLMULQDQ.
    JitBaseline,
    /// The JIT, with periodic stops that clear all caches.
    JitFlushing,
}

/// Instructions between cache flushes, chosen not to align with any loop in the harness.
const FLUSH_INTERVAL_STEPS: u64 = 3989;

/// Boots `image` and returns the final memory contents.
pub(crate) fn run(image: &[u8], mode: RunMode) -> Vec<u8> {
    let config =
        Config { ram_bytes: RAM_BYTES as u64, harts: 1, devices: Vec::new(), rtc_base_ns: 0, ..Config::default() };
    let boot = Boot::Firmware { image, kernel: None, initrd: None, command_line: "" };
    let mut machine = RiscvMachine::new(&config, boot).expect("create the machine from the test image");
    let jit = match mode {
        RunMode::Interpreted | RunMode::InterpretedFlushing => None,
        RunMode::Jit | RunMode::JitFlushing => Jit::eager(CODE_BYTES).ok(),
        RunMode::JitBaseline => Jit::baseline(CODE_BYTES).ok(),
    };
    if let Some(jit) = jit {
        machine.set_engine(Some(Box::new(jit)));
    }
    loop {
        let until = match mode {
            RunMode::Interpreted | RunMode::Jit | RunMode::JitBaseline => Icount(MAX_STEPS),
            RunMode::InterpretedFlushing | RunMode::JitFlushing => machine.icount().after(FLUSH_INTERVAL_STEPS),
        };
        match machine.run(until) {
            StopReason::Limit if until.0 < MAX_STEPS => machine.clear_caches(),
            StopReason::Output => {
                while let Some(output) = machine.take_output() {
                    if let Output::PowerOff { status } = output {
                        assert!(status == 0 || status == 0x5555, "the harness powered off with status {status}");
                    }
                }
            }
            StopReason::Halted => break,
            stop => {
                eprintln!("Pollux did not finish: {stop:?} at icount {}", machine.icount());
                break;
            }
        }
    }
    let length = image.len().max(RECORDS_OFFSET) as u64;
    machine.ram().slice(GuestAddr(RAM_BASE), length).expect("read the image's memory range from guest RAM").to_vec()
}
