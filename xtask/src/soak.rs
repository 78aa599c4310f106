//! `cargo xtask soak`: the checks that take too long for CI, or that need more of the network than a package mirror.
//!
//! Every step runs even if an earlier one failed. Its result is appended to [`RESULTS`], from which the book's table is
//! generated. A later run skips the steps that have passed, so the soak can be done in parts and on several machines. A new
//! soak begins when that file is deleted. No step should take over an hour on two cores, except `failovers`, which
//! must keep one cluster to show that nothing grows.

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

/// A JSON array of [`Record`]s, relative to the workspace root.
const RESULTS: &str = "docs/data/soak.json";

/// The name of a step and its shell command, in which `$SEED` is the seed of the run.
type Step = (&'static str, &'static str);

/// The debug builds select the whole workspace. Another selection enables other features of the dependencies, so it
/// would compile everything again.
const STEPS: &[Step] = &[
    ("advisories", ".ci/tool cargo-deny check --hide-inclusion-graph advisories"),
    ("oldest-rust", ".ci/oldest-rust"),
    ("reproducible", "tests/package/reproduce.sh"),
    ("cross", ".ci/cross arm64 check --workspace"),
    ("tests-api", ".ci/soak-tests api"),
    ("tests-cluster", ".ci/soak-tests cluster"),
    ("tests-cpus", ".ci/soak-tests cpus"),
    ("tests-images", ".ci/soak-tests images"),
    ("tests-packages", ".ci/soak-tests packages"),
    ("tests-installed", ".ci/soak-tests installed"),
    ("tests-patches", ".ci/soak-tests patches"),
    ("tests-services", ".ci/soak-tests services"),
    ("tests-failovers", ".ci/soak-tests failovers"),
    ("tests-vm-services", ".ci/soak-tests vm-services"),
    ("tests-observers", ".ci/soak-tests observers"),
    ("tests-volumes", ".ci/soak-tests volumes"),
    ("tests-other", ".ci/soak-tests other"),
    ("matrix", ".ci/soak-tests matrix"),
    ("idle", "POLLUX_TEST_TIME_SCALE=400 RUST_TEST_NOCAPTURE=1 .ci/soak-tests idle"),
    (
        "faults",
        "POLLUX_FAULT_SEED=$SEED POLLUX_FAULT_ROUNDS=50 cargo test --workspace --tests faults:: -- --include-ignored",
    ),
    ("debian", "POLLUX_FAULT_ROUNDS=10 .ci/soak-tests debian"),
    ("demo-vm", "cargo run --release -- demo --vm --no-fallback"),
    ("package", "cargo xtask package; tests/package/check.sh"),
    ("kubernetes", "cargo xtask package image; .ci/rig test"),
    ("kubernetes-power-offs", "cargo xtask package image; .ci/rig power-offs 50"),
    ("seeds-1", ".ci/lab simulate --seeds 25000 --from $SEED"),
    ("seeds-2", ".ci/lab simulate --seeds 25000 --from $(($SEED + 25000))"),
    ("seeds-3", ".ci/lab simulate --seeds 25000 --from $(($SEED + 50000))"),
    ("seeds-4", ".ci/lab simulate --seeds 25000 --from $(($SEED + 75000))"),
    ("reconciler", ".ci/soak-tests reconciler"),
    (
        "reconciler-seeds-1",
        "POLLUX_CLUSTER_FIRST_SEED=1 POLLUX_CLUSTER_SEEDS=50000 \
         cargo test --release -p pollux-cluster --test simulation",
    ),
    (
        "reconciler-seeds-2",
        "POLLUX_CLUSTER_FIRST_SEED=50001 POLLUX_CLUSTER_SEEDS=50000 \
         cargo test --release -p pollux-cluster --test simulation",
    ),
    ("model", "cargo run --release -p pollux-sim --example model -- --depth-first"),
    ("model-start", "cargo run --release -p pollux-sim --example start"),
    ("mutants-model", "cargo xtask mutants model"),
    ("mutants-sim", "cargo xtask mutants sim"),
    ("mutants-reconciler", "cargo xtask mutants reconciler"),
    ("mutants-other", "cargo xtask mutants protocol starts rules replica"),
    ("mutants-remus", "cargo xtask mutants remus-model remus-sim remus-join-sim"),
    ("fuzz-1", "SEED=$SEED .ci/fuzz 600 api config kubernetes mailbox oci snapshot_index view virtio_rng"),
    ("fuzz-2", "SEED=$SEED .ci/fuzz 600 boot daemon kvm_state native orbit switch virtio_blk volume"),
    (
        "fuzz-3",
        "SEED=$SEED .ci/fuzz 600 channel devices label native_snapshot resync translation virtio_console volume_archive",
    ),
    ("fuzz-4", "SEED=$SEED .ci/fuzz 600 checkpoint handshake libos network runner trust virtio_net witness"),
    ("fuzz-5", "SEED=$SEED .ci/fuzz 600 compose jit logfile observer snapshot upload virtio_race"),
    ("fuzz-6", "SEED=$SEED .ci/fuzz 600 agent boot_config copy http registry"),
    ("chaos", ".ci/lab chaos --minutes 55 --seed $SEED --plots target/soak/chaos"),
    ("chaos-cpus", ".ci/lab chaos --cpus 2 --minutes 35 --seed $SEED"),
    ("chaos-vm", ".ci/lab chaos --workloads redis-vm --minutes 30 --seed $SEED"),
    ("chaos-directory", ".ci/lab chaos --store directory --minutes 30 --seed $SEED"),
    ("chaos-two-backups", ".ci/lab chaos --store witness --backups 2 --minutes 30 --seed $SEED"),
    (
        "cluster-gap",
        "for case in follower leader clone-target; do .ci/lab cluster gap $case --seed $SEED || exit; done",
    ),
    ("failovers", ".ci/lab cluster failovers --plots target/soak/failovers"),
    ("cluster-double", ".ci/lab cluster double --seed $SEED"),
    ("many-workloads", ".ci/lab cluster many-workloads"),
    ("overload", "taskset -c 0,1 .ci/lab cluster overload"),
    ("kvm", "POLLUX_NESTED_CPUS=2 .ci/lab kvm-check"),
    ("papers", ".ci/lab papers --quick --out target/papers"),
    ("bench-native", ".ci/lab bench native --out target/bench"),
    ("bench-reprotect", ".ci/lab bench reprotect --out target/bench"),
    ("suite-stress", "cargo test --workspace --no-run; tests/suites/run.py stress"),
    ("suite-stress-cpus", "cargo test --workspace --no-run; tests/suites/run.py stress --cpus 2"),
    ("suite-go", "cargo test --workspace --no-run; tests/suites/run.py go"),
    ("suite-redis", "cargo test --workspace --no-run; tests/suites/run.py redis"),
    ("suite-postgres", "cargo test --workspace --no-run; tests/suites/run.py postgres"),
    ("suite-python", "cargo test --workspace --no-run; tests/suites/run.py python"),
];

/// The result of one step, as it appears in the data file.
#[derive(Serialize, Deserialize)]
struct Record {
    step: String,
    /// The shell command with the seed filled in, for repeating the step.
    command: String,
    /// `None` for a step that takes no seed.
    seed: Option<u64>,
    duration_s: u64,
    outcome: Outcome,
    /// The git commit that was tested.
    commit: String,
}

#[derive(Serialize, Deserialize, PartialEq, Clone, Copy)]
#[serde(rename_all = "lowercase")]
enum Outcome {
    Passed,
    Failed,
}

/// Prints the steps.
pub(crate) fn list() {
    for (name, command) in STEPS {
        println!("{name:16} {command}");
    }
}

/// Runs the named steps, or all that have not passed. Fails if any step failed.
pub(crate) fn run(root: &Path, names: &[&str]) -> Result<()> {
    let find = |name: &&str| {
        let step = STEPS.iter().find(|step| step.0 == *name).copied();
        step.with_context(|| format!("cannot run step {name}: no such step\nhint: cargo xtask soak --list"))
    };
    let mut steps: Vec<Step> = names.iter().map(find).collect::<Result<_>>()?;
    let changes = git(root, &["status", "--porcelain", "--untracked-files=no", "--", ":!docs", ":!*.md"])?;
    ensure!(changes.is_empty(), "cannot record a soak of modified files:\n{changes}\nhint: commit them");
    let commit = git(root, &["rev-parse", "HEAD"])?;
    let results = root.join(RESULTS);
    if names.is_empty() {
        steps = remaining_steps(STEPS, &read_records(&results)?);
        println!("soak: {} of {} steps remain", steps.len(), STEPS.len());
    }
    // libFuzzer takes a seed of 32 bits, and chooses its own for 0.
    let seed = RandomState::new().hash_one(0) % (1 << 30) + 1;
    run_steps(root, &steps, seed, &commit, &results)
}

/// Formats the content of [`RESULTS`] as a Markdown table with one row for each step.
pub(crate) fn table(data: &serde_json::Value) -> Option<String> {
    let records = Vec::<Record>::deserialize(data).ok()?;
    let mut table = "| Step | Outcome | Earlier failures | Minutes | Commit |\n|---|---|---:|---:|---|\n".to_owned();
    let mut not_run = Vec::new();
    for (name, _) in STEPS {
        let runs = Vec::from_iter(records.iter().filter(|record| record.step == *name));
        let Some((last, earlier)) = runs.split_last() else {
            not_run.push(format!("`{name}`"));
            continue;
        };
        let outcome = match last.outcome {
            Outcome::Passed => "passed",
            Outcome::Failed => "**failed**",
        };
        let failures = earlier.iter().filter(|record| record.outcome == Outcome::Failed).count();
        let minutes = last.duration_s.div_ceil(60);
        table += &format!("| `{name}` | {outcome} | {failures} | {minutes} | `{:.8}` |\n", last.commit);
    }
    if !not_run.is_empty() {
        table += &format!("| {} | **not run** | | | |\n", not_run.join(", "));
    }
    Some(table)
}

fn git(root: &Path, args: &[&str]) -> Result<String> {
    let output = Command::new("git").args(args).current_dir(root).output().context("cannot run git")?;
    ensure!(output.status.success(), "git {} has failed: {}", args[0], String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

fn read_records(path: &Path) -> Result<Vec<Record>> {
    if !path.exists() {
        return Ok(Vec::new());
    }
    let bytes = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_slice(&bytes).with_context(|| format!("cannot parse {}", path.display()))
}

/// Returns the steps whose last run has not passed.
fn remaining_steps(steps: &[Step], records: &[Record]) -> Vec<Step> {
    let outcome = |name: &str| records.iter().rfind(|record| record.step == name).map(|record| record.outcome);
    steps.iter().filter(|(name, _)| outcome(name) != Some(Outcome::Passed)).copied().collect()
}

/// Appends a record. Another soak may run other steps at the same time.
fn append_record(results: &Path, record: Record) -> Result<()> {
    let directory = File::open(results.parent().context("the path has no directory")?)?;
    directory.lock()?;
    let mut records = read_records(results)?;
    records.push(record);
    let text = serde_json::to_string_pretty(&records)? + "\n";
    Ok(pollux_fs::replace(results, 0o644, text.as_bytes())?)
}

/// Appends the outcomes to `results`. An earlier failure stays on record.
fn run_steps(root: &Path, steps: &[Step], seed: u64, commit: &str, results: &Path) -> Result<()> {
    for &(step, template) in steps {
        let command = template.replace("$SEED", &seed.to_string());
        println!("\n=== {step}: {command}");
        let start = Instant::now();
        let status = Command::new("sh").args(["-euc", &command]).current_dir(root).status();
        let outcome = if status.context("cannot run sh")?.success() { Outcome::Passed } else { Outcome::Failed };
        let seed = template.contains("$SEED").then_some(seed);
        let duration_s = start.elapsed().as_secs();
        let record = Record { step: step.into(), command, seed, duration_s, outcome, commit: commit.into() };
        append_record(results, record).with_context(|| format!("cannot write {}", results.display()))?;
    }
    let failed = Vec::from_iter(remaining_steps(steps, &read_records(results)?).into_iter().map(|(name, _)| name));
    println!("\n=== {} of {} steps passed; results: {RESULTS}", steps.len() - failed.len(), steps.len());
    ensure!(failed.is_empty(), "soak: failed steps: {}", failed.join(" "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_step_is_recorded_and_only_that_one_remains() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let root = directory.path();
        let results = directory.path().join("results.json");
        let steps = [("first", "false; true"), ("second", "test $SEED = 7")];
        let error = run_steps(root, &steps, 7, "abc", &results).expect_err("the first step fails");
        assert_eq!(error.to_string(), "soak: failed steps: first");
        let records: serde_json::Value =
            serde_json::from_slice(&std::fs::read(&results).expect("read the results file"))
                .expect("parse the results");
        assert!(records[0]["outcome"] == "failed" && records[0]["seed"].is_null(), "{records}");
        assert!(records[1]["outcome"] == "passed" && records[1]["seed"] == 7, "{records}");
        assert!(records[1]["command"] == "test 7 = 7" && records[1]["commit"] == "abc", "{records}");
        let records = read_records(&results).expect("read the results");
        assert_eq!(remaining_steps(&steps, &records), steps[..1]);
        run_steps(root, &[("first", "true")], 7, "abc", &results).expect("the step passes now");
        let records = read_records(&results).expect("read the results");
        assert!(records.len() == 3 && remaining_steps(&steps, &records).is_empty());
    }

    #[test]
    fn table_shows_earlier_failures_and_missing_steps() {
        let record = |outcome: &str| {
            serde_json::json!({
                "step": "model", "command": "", "seed": null, "duration_s": 61, "outcome": outcome, "commit": "0123456789",
            })
        };
        let table = table(&serde_json::json!([record("failed"), record("passed")])).expect("format the table");
        let rows = Vec::from_iter(table.lines().skip(2));
        assert_eq!(rows[0], "| `model` | passed | 1 | 2 | `01234567` |");
        assert!(rows[1].contains("`idle`") && rows[1].contains("not run") && !rows[1].contains("`model`"));
    }

    #[test]
    fn every_checker_of_mutants_has_a_step() {
        let arguments = STEPS.iter().filter_map(|(_, command)| command.strip_prefix("cargo xtask mutants "));
        let named = std::collections::BTreeSet::from_iter(arguments.flat_map(str::split_whitespace));
        assert_eq!(named, crate::mutants::checker_names());
    }

    #[test]
    fn every_part_of_the_tests_has_a_step() {
        let script = include_str!("../../.ci/soak-tests");
        let parts = script.lines().filter_map(|line| line.strip_suffix(" ;;")?.split_once(") echo "));
        let parts = std::collections::BTreeSet::from_iter(parts.map(|(_, part)| part));
        let named = STEPS.iter().filter_map(|(_, command)| command.split_once(".ci/soak-tests "));
        assert_eq!(std::collections::BTreeSet::from_iter(named.map(|(_, part)| part)), parts);
    }

    #[test]
    fn every_fuzz_target_has_a_step() {
        let manifest = include_str!("../../fuzz/Cargo.toml");
        let targets = manifest.lines().filter_map(|line| line.strip_prefix("path = \"fuzz_targets/"));
        let targets = targets.map(|name| name.trim_end_matches(".rs\""));
        let arguments = STEPS.iter().filter_map(|(_, command)| command.strip_prefix("SEED=$SEED .ci/fuzz 600 "));
        let named = std::collections::BTreeSet::from_iter(arguments.flat_map(str::split_whitespace));
        assert_eq!(named, targets.collect());
    }

    #[test]
    fn unknown_step_is_rejected_before_any_step_runs() {
        let error = run(Path::new("/missing"), &["cross", "typo"]).expect_err("an unknown step must be rejected");
        assert!(error.to_string().contains("step typo"), "{error}");
    }
}
