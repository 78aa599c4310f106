//! Differential tests of the RISC-V machine against QEMU.
//!
//! Random cases run as one bare-metal image on QEMU's `virt` board and, in this process, on Pollux. Every
//! register, CSR, trap and byte of memory must match afterwards. A mismatch prints the seed, the case, its
//! disassembly and both results.
//!
//! `ORACLE_CASES` (count), `ORACLE_FIRST` (first index) and `ORACLE_SEED` select the cases; `ORACLE_ONLY=N`
//! runs a single case. The tests need QEMU: run them with `-- --ignored`.

mod compare;
mod computer;
mod coverage;
mod generate;
mod normalize;
mod privileged;
mod qemu;
mod random;
mod record;
mod unprivileged;

use computer::RunMode;
use coverage::Coverage;
use record::{Batch, Case};
use std::env;
use std::io::Write;

/// Default case count of the unprivileged suite; the privileged suite runs a quarter. Takes seconds in an
/// optimised build.
const CASES: u64 = 20_000;
/// Maximum number of reports that a failing suite prints.
const MAX_REPORTS: usize = 6;

fn setting(name: &str, default: u64) -> u64 {
    let given = env::var(name).ok();
    given.map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

/// Writes directly to standard error, bypassing the test harness's output capture.
fn log(text: &str) {
    writeln!(std::io::stderr(), "{text}").expect("standard error can be written to");
}

/// Runs `count` cases of a suite, in batches.
fn run_suite(name: &str, count: usize, stride: usize, case: impl Fn(u64, usize, usize) -> Case) -> Coverage {
    let seed = setting("ORACLE_SEED", 1);
    let only = env::var("ORACLE_ONLY").ok().map(|_| setting("ORACLE_ONLY", 0) as usize);
    let first = setting("ORACLE_FIRST", 0) as usize;
    let indices: Vec<usize> = only.map_or_else(|| (first..first + count).collect(), |index| vec![index]);
    let mut coverage = Coverage::default();
    let mut reports = Vec::new();
    for indices in indices.chunks(Batch::max_cases(stride).min(10_000)) {
        let cases = indices.iter().enumerate().map(|(slot, &index)| case(seed, index, slot)).collect();
        let batch = Batch { cases, stride };
        let image = batch.image();

        let (expected, ours) = std::thread::scope(|scope| {
            let expected = scope.spawn(|| qemu::run(&image));
            let ours = computer::run(&image, RunMode::Interpreted);
            (expected.join().expect("QEMU ran"), ours)
        });
        for mode in [RunMode::InterpretedFlushing, RunMode::JitFlushing, RunMode::JitBaseline] {
            if indices[0] == 0 && computer::run(&image, mode) != ours {
                reports.push(format!("{mode:?}: memory differs from the uninterrupted interpreter run"));
            }
        }
        let translated = computer::run(&image, RunMode::Jit);
        if translated != ours {
            log("The JIT and the interpreter differ; in these reports, QEMU stands for the interpreter");
            let found = compare::batch(seed, indices[0], &batch, &ours, &translated, &mut Coverage::default());
            reports.push(format!("the JIT's memory differs in {} cases", found.len()));
            reports.extend(found);
        }
        let finished = [Batch::finished(&expected), Batch::finished(&ours)];
        if finished != [indices.len() as u64; 2] {
            let stuck = finished[0].min(finished[1]) as usize;
            let case = &batch.cases[stuck];
            let (expected, ours) = (batch.result(&expected, stuck), batch.result(&ours, stuck));
            let report = compare::report(seed, indices[stuck], case, expected, ours);
            reports.push(format!(
                "QEMU and Pollux finished {finished:?} of {} cases; first unfinished: {report}",
                indices.len()
            ));
        }
        reports.extend(compare::batch(seed, indices[0], &batch, &expected, &ours, &mut coverage));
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
    let rows = unprivileged::table();
    let count = setting("ORACLE_CASES", CASES) as usize;
    let coverage = run_suite("unprivileged", count, record::RECORD_BYTES, |seed, index, slot| {
        unprivileged::case(seed, index, slot, &rows)
    });
    println!("{}", coverage.table());
    let expected = rows.iter().map(|row| row.name());
    let missing = coverage.missing(expected);
    assert!(missing.is_empty() || env::var("ORACLE_ONLY").is_ok(), "never compared: {missing:?}");
}

#[test]
#[ignore = "needs QEMU"]
fn privileged_behavior_matches_qemu() {
    pollux_testing::require!(qemu::QEMU);
    let count = setting("ORACLE_CASES", CASES) as usize / 4;
    let coverage = run_suite("privileged", count, privileged::STRIDE, privileged::case);
    println!("{}", coverage.table());
    let missing = coverage.missing(["mret", "sret", "wfi", "sfence.vma", "ecall", "csrrw"].into_iter());
    assert!(missing.is_empty() || env::var("ORACLE_ONLY").is_ok(), "never compared: {missing:?}");
}
