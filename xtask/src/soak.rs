//! `cargo xtask soak`: the checks that take too long for CI, or that need more of the network than a package mirror.
//!
//! The soak runs in rounds on the current commit, as TigerBeetle's `cfo.zig` does. A round runs [`RANDOM_STEPS`] with a
//! new seed, and the other step that has waited longest. Seeds, the fuzzers' corpus and the results in [`RESULTS`]
//! accumulate. Every step runs even if an earlier one failed.
//!
//! Invariant: a pass never hides a failure. A failure is open until its record has a resolution.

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

/// The steps of every round. Each run tries other inputs.
const RANDOM_STEPS: [&str; 4] = ["seeds", "reconciler-seeds", "fuzz", "chaos-short"];

/// What the release check runs after [`RANDOM_STEPS`]. Both must fit into two hours on two cores.
const RELEASE_STEPS: [&str; 19] = [
    "advisories",
    "oldest-rust",
    "cross",
    "tests-api",
    "tests-cluster",
    "tests-observers",
    "tests-other",
    "tests-seeds",
    "matrix",
    "faults",
    "debian",
    "demo-vm",
    "package",
    "examples",
    "volumes-of-rc1",
    "volumes-of-rc2",
    "model-start",
    "cluster-double",
    "many-workloads",
];

/// The pathspecs of the files that the soak tests.
const TESTED_FILES: [&str; 2] = [":!docs", ":!*.md"];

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
    (
        "tests-seeds",
        "POLLUX_JIT_SEEDS=160 POLLUX_VOLUME_SEEDS=20 POLLUX_GUESTS=60 cargo test --workspace --lib --bins --test '*' -- \
         random::jit_ volume_is_crash_consistent random_syscalls_never_panic_or_hang",
    ),
    ("matrix", ".ci/soak-tests matrix"),
    ("idle", "POLLUX_TEST_TIME_SCALE=400 RUST_TEST_NOCAPTURE=1 .ci/soak-tests idle"),
    (
        "faults",
        "POLLUX_FAULT_SEED=$SEED POLLUX_FAULT_ROUNDS=50 cargo test --test end_to_end faults:: -- --include-ignored",
    ),
    ("debian", "POLLUX_FAULT_ROUNDS=10 .ci/soak-tests debian"),
    ("demo-vm", "cargo run --release -- demo --vm --no-fallback"),
    ("package", "cargo xtask package; tests/package/check.sh"),
    ("examples", "cargo build --release -p pollux; cargo xtask follow examples/*/README.md"),
    ("volumes-of-rc1", "cargo build --release -p pollux; tests/package/from-rc1.sh"),
    (
        "volumes-of-rc2",
        "cargo build --release -p pollux; tests/package/from-rc1.sh df08fb00d2098b6636e303db31d03b60ecc6fa0d",
    ),
    ("separate-kernels", "cargo xtask package; tests/package/separate-kernels.sh"),
    ("kubernetes", "cargo xtask package image; .ci/rig test"),
    ("kubernetes-power-offs", "cargo xtask package image; .ci/rig power-offs 50"),
    ("seeds", ".ci/lab simulate --seeds 1000 --from $SEED"),
    ("reconciler", ".ci/soak-tests reconciler"),
    (
        "reconciler-seeds",
        "POLLUX_CLUSTER_FIRST_SEED=$SEED POLLUX_CLUSTER_SEEDS=2000 \
         cargo test --release -p pollux-cluster --test simulation",
    ),
    ("model", "cargo run --release -p pollux-sim --example model -- --depth-first"),
    ("model-start", "cargo run --release -p pollux-sim --example start"),
    ("mutants-model", "cargo xtask mutants model"),
    ("mutants-sim", "cargo xtask mutants sim"),
    ("mutants-reconciler", "cargo xtask mutants reconciler"),
    ("mutants-other", "cargo xtask mutants protocol starts rules replication"),
    ("mutants-remus", "cargo xtask mutants remus-model remus-sim remus-join-sim"),
    // Without a list, the script runs every target.
    ("fuzz", "SEED=$SEED .ci/fuzz 20"),
    ("chaos-short", ".ci/lab chaos --minutes 5 --seed $SEED"),
    ("chaos", ".ci/lab chaos --minutes 55 --seed $SEED --plots target/soak/chaos"),
    ("chaos-cpus", ".ci/lab chaos --cpus 2 --minutes 35 --seed $SEED"),
    ("chaos-vm", ".ci/lab chaos --workloads redis-vm --minutes 30 --seed $SEED"),
    ("chaos-directory", ".ci/lab chaos --store directory --minutes 30 --seed $SEED"),
    ("chaos-two-backups", ".ci/lab chaos --store witness --backups 2 --minutes 30 --seed $SEED"),
    ("cluster-gap", "for case in follower leader join-target; do .ci/lab cluster gap $case --seed $SEED || exit; done"),
    ("failovers", ".ci/lab cluster failovers --plots target/soak/failovers"),
    ("cluster-double", ".ci/lab cluster double --seed $SEED"),
    ("cluster-reboot", ".ci/lab cluster reboot"),
    ("many-workloads", ".ci/lab cluster many-workloads"),
    ("overload", "taskset -c 0,1 .ci/lab cluster overload"),
    ("kvm", "POLLUX_NESTED_CPUS=2 .ci/lab kvm-check"),
    ("generic-cpus", ".ci/generic-cpus"),
    ("papers", ".ci/lab papers --quick --out target/papers"),
    ("bench-native", ".ci/lab bench native --layout spare-core --out target/bench"),
    ("instructions", ".ci/instructions"),
    ("bench-scaling", ".ci/lab bench scaling --out target/bench"),
    ("bench-join", ".ci/lab bench join --out target/bench"),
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
    /// The last commit that had changed [`TESTED_FILES`].
    commit: String,
    /// The cause of a failure and its fix. A developer adds this to the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    resolution: Option<String>,
}

impl Record {
    fn is_open_failure(&self) -> bool {
        self.outcome == Outcome::Failed && self.resolution.is_none()
    }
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

/// Runs `count` rounds, each on the commit that is then checked out. Fails if one of these has an open failure.
pub(crate) fn run_rounds(root: &Path, count: u32) -> Result<()> {
    let results = root.join(RESULTS);
    let _lock = lock_machine()?;
    let mut commits = Vec::new();
    for _ in 0..count {
        let steps = find_steps(&next_round(&read_records(&results)?))?;
        let commit = current_commit(root)?;
        run_steps(root, &steps, random_seed(), &commit, &results)?;
        commits.push(commit);
    }
    report(&read_records(&results)?, &commits)
}

/// Runs the release check. Fails if the current commit has an open failure.
pub(crate) fn check_release(root: &Path) -> Result<()> {
    let start = Instant::now();
    let result = run(root, &[&RANDOM_STEPS[..], &RELEASE_STEPS].concat());
    println!("soak: the release check took {} minutes", start.elapsed().as_secs().div_ceil(60));
    result
}

/// Runs the named steps. Fails if the current commit has an open failure.
pub(crate) fn run(root: &Path, names: &[&str]) -> Result<()> {
    let steps = find_steps(names)?;
    let _lock = lock_machine()?;
    let commit = current_commit(root)?;
    let results = root.join(RESULTS);
    run_steps(root, &steps, random_seed(), &commit, &results)?;
    report(&read_records(&results)?, &[commit])
}

/// Excludes other soaks until the file is closed. Some steps need all CPU time to meet their limits.
fn lock_machine() -> Result<File> {
    let path = std::env::temp_dir().join("pollux-soak.lock");
    let file = File::open(&path).or_else(|_| File::create_new(&path));
    let file = file.with_context(|| format!("cannot open {}", path.display()))?;
    file.try_lock().context("cannot start a soak beside another one")?;
    Ok(file)
}

fn find_steps(names: &[&str]) -> Result<Vec<Step>> {
    let find = |name: &&str| {
        let step = STEPS.iter().find(|step| step.0 == *name).copied();
        step.with_context(|| format!("cannot run step {name}: no such step\nhint: cargo xtask soak --list"))
    };
    names.iter().map(find).collect()
}

fn next_round(records: &[Record]) -> Vec<&'static str> {
    let others = STEPS.iter().map(|(name, _)| *name).filter(|name| !RANDOM_STEPS.contains(name));
    let least_recent = others.min_by_key(|name| records.iter().rposition(|record| record.step == *name));
    RANDOM_STEPS.into_iter().chain(least_recent).collect()
}

/// libFuzzer takes a seed of 32 bits, and chooses its own for 0.
fn random_seed() -> u64 {
    RandomState::new().hash_one(0) % (1 << 30) + 1
}

/// A commit of the results or of other documents does not count, because it leaves the same code to test.
fn current_commit(root: &Path) -> Result<String> {
    let changes = git(root, &[&["status", "--porcelain", "--untracked-files=no", "--"][..], &TESTED_FILES].concat())?;
    ensure!(changes.is_empty(), "cannot record a soak of modified files:\n{changes}\nhint: commit them");
    git(root, &[&["log", "-1", "--format=%H", "--"][..], &TESTED_FILES].concat())
}

/// Prints all open failures. Fails if one belongs to `commits`.
fn report(records: &[Record], commits: &[String]) -> Result<()> {
    println!("\n=== results: {RESULTS}");
    let mut failed = Vec::new();
    for record in records.iter().filter(|record| record.is_open_failure()) {
        println!("open failure of {} on {:.8}: {}", record.step, record.commit, record.command);
        if commits.contains(&record.commit) {
            failed.push(record.step.as_str());
        }
    }
    ensure!(failed.is_empty(), "soak: failed steps: {}", failed.join(" "));
    Ok(())
}

/// Formats the content of [`RESULTS`] as a Markdown table with one row for each step.
pub(crate) fn table(data: &serde_json::Value) -> Option<String> {
    let records = Vec::<Record>::deserialize(data).ok()?;
    let mut table = "| Step | Runs | Passes | Minutes in all | Last pass | Open failures |\n".to_owned();
    table += "|---|---:|---:|---:|---|---|\n";
    for (name, _) in STEPS {
        let runs = Vec::from_iter(records.iter().filter(|record| record.step == *name));
        let passes = Vec::from_iter(runs.iter().filter(|record| record.outcome == Outcome::Passed));
        let minutes = runs.iter().map(|record| record.duration_s).sum::<u64>().div_ceil(60);
        let last_pass = passes.last().map_or_else(|| "**none**".into(), |record| format!("`{:.8}`", record.commit));
        let open = runs.iter().filter(|record| record.is_open_failure());
        let open = Vec::from_iter(open.map(|record| format!("**`{:.8}`**", record.commit))).join(", ");
        table += &format!("| `{name}` | {} | {} | {minutes} | {last_pass} | {open} |\n", runs.len(), passes.len());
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

fn append_record(results: &Path, record: Record) -> Result<()> {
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
        let record =
            Record { step: step.into(), command, seed, duration_s, outcome, commit: commit.into(), resolution: None };
        append_record(results, record).with_context(|| format!("cannot write {}", results.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pass_does_not_hide_a_failure_of_its_commit() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let root = directory.path();
        let results = directory.path().join("results.json");
        let steps = [("first", "false; true"), ("second", "test $SEED = 7")];
        run_steps(root, &steps, 7, "abc", &results).expect("run the steps");
        let records: serde_json::Value =
            serde_json::from_slice(&std::fs::read(&results).expect("read the results file"))
                .expect("parse the results");
        assert!(records[0]["outcome"] == "failed" && records[0]["seed"].is_null(), "{records}");
        assert!(records[1]["outcome"] == "passed" && records[1]["seed"] == 7, "{records}");
        assert!(records[1]["command"] == "test 7 = 7" && records[1]["commit"] == "abc", "{records}");
        run_steps(root, &[("first", "true")], 7, "abc", &results).expect("run the step again");
        let records = read_records(&results).expect("read the results");
        let error = report(&records, &["abc".into()]).expect_err("the failure is open");
        assert_eq!(error.to_string(), "soak: failed steps: first");
        report(&records, &["def".into()]).expect("another commit has no failure");
    }

    fn record(step: &str, outcome: Outcome, commit: &str) -> Record {
        let command = String::new();
        Record {
            step: step.into(),
            command,
            seed: None,
            duration_s: 61,
            outcome,
            commit: commit.into(),
            resolution: None,
        }
    }

    #[test]
    fn table_shows_a_failure_until_it_has_a_resolution() {
        let format = |records: &[Record]| table(&serde_json::json!(records)).expect("format the table");
        let mut records = [record("model", Outcome::Failed, "abc"), record("model", Outcome::Passed, "def")];
        assert!(format(&records).contains("| `model` | 2 | 1 | 3 | `def` | **`abc`** |"));
        assert!(format(&records).contains("| `idle` | 0 | 0 | 0 | **none** |  |"));
        records[0].resolution = Some("fixed".into());
        assert!(format(&records).contains("| `model` | 2 | 1 | 3 | `def` |  |"));
    }

    #[test]
    fn rounds_repeat_the_random_steps_and_take_the_others_in_turn() {
        let rounds = 2 * (STEPS.len() - RANDOM_STEPS.len());
        let mut records = Vec::new();
        for _ in 0..rounds {
            let round = next_round(&records);
            records.extend(round.iter().map(|step| record(step, Outcome::Failed, "abc")));
        }
        for (name, command) in STEPS {
            let runs = records.iter().filter(|record| record.step == *name).count();
            if RANDOM_STEPS.contains(name) {
                assert!(runs == rounds && command.contains("$SEED"), "{name}");
            } else {
                assert_eq!(runs, 2, "{name}");
            }
        }
    }

    #[test]
    fn every_record_and_every_name_belongs_to_a_step() {
        let records: Vec<Record> = serde_json::from_str(include_str!("../../docs/data/soak.json")).expect("parse it");
        let names = records.iter().map(|record| record.step.as_str()).chain(RANDOM_STEPS).chain(RELEASE_STEPS);
        find_steps(&Vec::from_iter(names)).expect("the table omits the failures of an unknown step");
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
    fn unknown_step_is_rejected_before_any_step_runs() {
        let error = run(Path::new("/missing"), &["cross", "typo"]).expect_err("an unknown step must be rejected");
        assert!(error.to_string().contains("step typo"), "{error}");
    }
}
