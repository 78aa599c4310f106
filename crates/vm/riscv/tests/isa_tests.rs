//! Runs the bare-metal tests and the benchmark (guests/isa-tests, guests/bench).
//! `guests/isa-tests/run-qemu.sh` runs the same files on QEMU as a reference.
//!
//! Each test runs once uninterrupted and once in short runs with cold caches. Both must end in the same
//! state.

use pollux_riscv::{Boot, Config, Machine, Replayable, RiscvMachine, StopReason};
use pollux_types::{ClockRate, Icount, Input, Output};

const MAX_STEPS: u64 = 400_000_000;
const BENCH: &[u8] = include_bytes!("../../../../guests/bench/bench.elf");

fn machine(image: &[u8], harts: u32, as_kernel: bool) -> RiscvMachine {
    let config = Config { ram_bytes: 32 << 20, harts, devices: vec![], rtc_base_ns: 0, ..Config::default() };
    let command_line = "rounds=2";
    let boot = if as_kernel {
        Boot::Kernel { image, initrd: None, command_line }
    } else {
        Boot::Firmware { image, kernel: None, initrd: None, command_line }
    };
    RiscvMachine::new(&config, boot).expect("create the machine")
}

/// Runs the machine until it halts. Returns the console output and the exit status.
fn run(machine: &mut RiscvMachine, steps_per_run: u64, clear_caches: bool) -> (String, Option<i32>) {
    let mut console = String::new();
    let mut status = None;
    while machine.icount().0 < MAX_STEPS {
        let until = machine.icount().after(steps_per_run);
        match machine.run(until) {
            StopReason::Idle { wake: Some(time) } => machine.apply(&Input::Clock { time, rate: ClockRate::default() }),
            StopReason::Idle { wake: None } | StopReason::Halted => break,
            StopReason::Limit | StopReason::Output => {}
        }
        if clear_caches {
            machine.clear_caches();
        }
        while let Some(output) = machine.take_output() {
            match output {
                Output::Console { bytes, .. } => console.push_str(&String::from_utf8_lossy(&bytes)),
                Output::PowerOff { status: code } => status = Some(code),
                _ => {}
            }
        }
    }
    (console, status)
}

fn assert_passes(image: &[u8], harts: u32) {
    let mut single_run = machine(image, harts, false);
    let (_, status) = run(&mut single_run, MAX_STEPS, false);
    assert_eq!(status, Some(0), "a non-zero status is the number of the failed test case");
    let mut split_run = machine(image, harts, false);
    assert_eq!(run(&mut split_run, 997, true).1, Some(0));
    assert_eq!(single_run.icount(), split_run.icount());
    assert_eq!(single_run.digest(), split_run.digest());
}

macro_rules! tests {
    ($($name:ident $file:literal $harts:literal;)*) => {$(
        #[test]
        fn $name() {
            assert_passes(include_bytes!(concat!("../../../../guests/isa-tests/", $file, ".elf")), $harts);
        }
    )*};
}

tests! {
    exceptions_set_csrs_as_specified "traps" 1;
    delegated_traps_go_to_supervisor_mode "delegation" 1;
    sv39_checks_permissions_and_sets_ad_bits "sv39" 1;
    both_timers_fire_and_wake_the_hart "timer" 1;
    self_modifying_code_takes_effect "smc" 1;
    atomics_are_atomic "atomics" 1;
    misaligned_accesses_succeed "misaligned" 1;
    four_harts_share_a_counter "harts" 4;
    eight_harts_share_a_counter "harts" 8;
}

/// Returns the benchmark's output lines without the elapsed times.
fn checksums(console: &str) -> Vec<&str> {
    console.lines().filter_map(|line| line.strip_suffix(" us")?.rsplit_once(' ').map(|split| split.0)).collect()
}

#[test]
fn benchmark_checksums_match_qemu_as_firmware_and_as_kernel() {
    // As QEMU prints them for `rounds=2`.
    let expected = [
        "bench: sieve cbcce05a0",
        "bench: matrix 272e590df18b46f",
        "bench: sort 28cc15b785569372",
        "bench: crc b566db5a0",
        "bench: chase 3ffe31d3e00000",
    ];
    for as_kernel in [false, true] {
        let mut machine = machine(BENCH, 2, as_kernel);
        let (console, status) = run(&mut machine, MAX_STEPS, false);
        assert_eq!((checksums(&console).as_slice(), status), (expected.as_slice(), Some(0)), "{console}");
        assert!(machine.icount() < Icount(MAX_STEPS));
    }
}
