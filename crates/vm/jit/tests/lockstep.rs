//! Runs the bare-metal programs (guests/isa-tests, guests/bench) on the interpreter and the JIT in lockstep, and
//! compares the state digests at regular intervals.

use crate::pair::Pair;
use pollux_riscv::Machine;
use pollux_types::Output;

const BENCH: &[u8] = include_bytes!("../../../../guests/bench/bench.elf");

macro_rules! programs {
    ($($name:ident $file:literal $harts:literal $min_steps:literal;)*) => {$(
        #[test]
        fn $name() {
            let image = include_bytes!(concat!("../../../../guests/isa-tests/", $file, ".elf"));
            let firmware = |steps_per_run, clear_caches| Pair::firmware(image, $harts, "rounds=2").passes(steps_per_run, clear_caches);
            firmware($min_steps, false);
            firmware(997, false);
            firmware(100_000, true);
        }
    )*};
}

// Columns: test name, ELF file, hart count, smallest number of instructions between comparisons. Harts that wait for
// each other execute many instructions, so their interval is longer.
programs! {
    mid_block_exceptions_are_precise "traps" 1 1;
    delegated_traps_are_precise "delegation" 1 1;
    page_table_changes_take_effect "sv39" 1 1;
    timers_fire_at_exact_instruction "timer" 1 1;
    self_modifying_code_takes_effect "smc" 1 1;
    atomics_match_interpreter "atomics" 1 1;
    misaligned_accesses_succeed "misaligned" 1 1;
    four_hart_schedule_matches_interpreter "harts" 4 61;
}

#[test]
fn benchmark_matches_as_firmware_and_as_kernel() {
    Pair::firmware(BENCH, 1, "rounds=1").passes(1_000_003, false);
    Pair::kernel(BENCH, 2, "rounds=1").passes(300_007, true);
}

#[test]
fn reboot_drops_all_translations() {
    let image = include_bytes!("../../../../guests/reboot/reboot.elf");
    for steps_per_run in [9_973, 100_000] {
        let mut pair = Pair::rebooting(image);
        while pair.interpreted.reboot_count() < 8 {
            pair.advance(steps_per_run, false);
            while let Some(output) = pair.interpreted.take_output() {
                assert_eq!(Some(&output), pair.translated.take_output().as_ref());
                assert!(matches!(output, Output::Console { .. }), "{output:?}");
            }
        }
        assert_eq!(pair.translated.reboot_count(), pair.interpreted.reboot_count());
    }
}
