//! Differential tests of the RISC-V machine against QEMU.
//!
//! Random cases run as one bare-metal image on QEMU's `virt` board and, in this process, on Pollux. Every
//! register, CSR, trap and byte of memory must match afterwards. A mismatch prints the seed, the case, its
//! disassembly and both results.
//!
//! `ORACLE_CASES` (count), `ORACLE_FIRST` (first index) and `ORACLE_SEED` select the cases; `ORACLE_ONLY=N`
//! runs a single case. The tests need QEMU: run them with `-- --ignored`.

mod compare;
mod coverage;
mod generate;
mod normalize;
mod pollux;
mod privileged;
mod qemu;
mod random;
mod record;
mod unprivileged;

use coverage::Coverage;
use pollux::RunMode;
use record::{Batch, Case};
use std::env;
use std::io::Write;

/// Default case count of the unprivileged suite; the privileged suite runs a quarter. Takes seconds in an
/// optimised build.
const DEFAULT_CASES: u64 = 20_000;
/// Maximum number of reports that a failing suite prints.
const MAX_REPORTS: usize = 6;

fn env_number(name: &str, default: u64) -> u64 {
    let value = env::var(name).ok();
    value.map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

/// Writes directly to standard error, bypassing the test harness's output capture.
fn log(text: &str) {
    writeln!(std::io::stderr(), "{text}").expect("write to standard error");
}

/// Runs `count` cases of a suite, in batches.
fn run_suite(name: &str, count: usize, stride: usize, case: impl Fn(u64, usize, usize) -> Case) -> Coverage {
    let seed = env_number("ORACLE_SEED", 1);
    let only = env::var("ORACLE_ONLY").ok().map(|_| env_number("ORACLE_ONLY", 0) as usize);
    let first = env_number("ORACLE_FIRST", 0) as usize;
    let indices: Vec<usize> = only.map_or_else(|| (first..first + count).collect(), |index| vec![index]);
    let mut coverage = Coverage::default();
    let mut reports = Vec::new();
    for indices in indices.chunks(Batch::max_cases(stride).min(10_000)) {
        let cases = indices.iter().enumerate().map(|(slot, &index)| case(seed, index, slot)).collect();
        let batch = Batch { cases, stride };
        let image = batch.image();

        let (expected, interpreted) = std::thread::scope(|scope| {
            let expected = scope.spawn(|| qemu::run(&image));
            let interpreted = pollux::run(&image, RunMode::Interpreted);
            (expected.join().expect("join the QEMU thread"), interpreted)
        });
        for mode in [RunMode::InterpretedFlushing, RunMode::JitFlushing, RunMode::JitBaseline] {
            if indices[0] == 0 && pollux::run(&image, mode) != interpreted {
                reports.push(format!("{mode:?}: memory differs from the uninterrupted interpreter run"));
            }
        }
        let jit_ram = pollux::run(&image, RunMode::Jit);
        if jit_ram != interpreted {
            log("The JIT and the interpreter differ; in the following reports, the values labelled QEMU are the \
                 interpreter's");
            let jit_mismatches =
                compare::compare_batch(seed, indices[0], &batch, &interpreted, &jit_ram, &mut Coverage::default());
            reports.push(format!("the JIT's memory differs in {} cases", jit_mismatches.len()));
            reports.extend(jit_mismatches);
        }
        let finished = [Batch::completed_cases(&expected), Batch::completed_cases(&interpreted)];
        if finished != [indices.len() as u64; 2] {
            let first_unfinished = finished[0].min(finished[1]) as usize;
            let case = &batch.cases[first_unfinished];
            let expected = batch.result(&expected, first_unfinished);
            let interpreted = batch.result(&interpreted, first_unfinished);
            let report = compare::format_mismatch(seed, indices[first_unfinished], case, expected, interpreted);
            reports.push(format!(
                "QEMU and Pollux finished {finished:?} of {} cases; first unfinished: {report}",
                indices.len()
            ));
        }
        reports.extend(compare::compare_batch(seed, indices[0], &batch, &expected, &interpreted, &mut coverage));
    }
    log(&format!("{name}: {} cases, {} mismatches, seed {seed}", indices.len(), reports.len()));
    for report in reports.iter().take(MAX_REPORTS) {
        println!("{report}");
    }
    assert!(reports.is_empty(), "{name}: {} of {} cases differ", reports.len(), indices.len());
    coverage
}

#[test]
#[ignore = "needs QEMU"]
fn unprivileged_instructions_match_qemu() {
    pollux_testing::require!(qemu::QEMU);
    let entries = unprivileged::covered_opcodes();
    let count = env_number("ORACLE_CASES", DEFAULT_CASES) as usize;
    let coverage = run_suite("unprivileged", count, record::RECORD_BYTES, |seed, index, slot| {
        unprivileged::generate_case(seed, index, slot, &entries)
    });
    println!("{}", coverage.format_table());
    let expected = entries.iter().map(|entry| entry.name());
    let missing = coverage.missing(expected);
    assert!(missing.is_empty() || env::var("ORACLE_ONLY").is_ok(), "instructions that no case covered: {missing:?}");
}

#[test]
#[ignore = "needs QEMU"]
fn privileged_behavior_matches_qemu() {
    pollux_testing::require!(qemu::QEMU);
    let count = env_number("ORACLE_CASES", DEFAULT_CASES) as usize / 4;
    let coverage = run_suite("privileged", count, privileged::STRIDE, privileged::generate_case);
    println!("{}", coverage.format_table());
    let missing = coverage.missing(["mret", "sret", "wfi", "sfence.vma", "ecall", "csrrw"].into_iter());
    assert!(missing.is_empty() || env::var("ORACLE_ONLY").is_ok(), "instructions that no case covered: {missing:?}");
}
