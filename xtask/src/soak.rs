//! `cargo xtask soak`: the one check that a release needs beside CI. It has the steps that take too long for CI, or that
//! need more of the network than a package mirror.
//!
//! The soak runs each of [`STEPS`] that has not passed on the current commit, so the same command resumes it. Every step
//! runs even if an earlier one has failed. The results are in [`RESULTS`].
//!
//! Invariant: a pass never hides a failure. A failure is open until its record has a resolution.

mod steps;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;
use steps::{STEPS, Step};

/// A JSON array of [`Record`]s, relative to the workspace root: every failure, and the last pass of each step.
const RESULTS: &str = "docs/data/soak.json";

/// The directory of the steps' output, relative to the workspace root.
const LOGS: &str = "target/soak";

/// How many lines of a failed step's output are printed.
const TAIL_LINES: usize = 30;

/// The pathspecs of the files that the soak tests.
const TESTED_FILES: [&str; 2] = [":!docs", ":!*.md"];

/// The result of one run of a step, as it appears in the data file.
#[derive(Serialize, Deserialize)]
struct Record {
    step: String,
    /// The value of `$SEED`, or `None` for a step that takes no seed.
    seed: Option<u64>,
    duration_s: u64,
    outcome: Outcome,
    /// The last commit that had changed [`TESTED_FILES`].
    commit: String,
    /// The cause of a failure and its fix, or the evidence that it no longer occurs. A developer adds this to the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    resolution: Option<String>,
}

impl Record {
    fn is_open_failure(&self) -> bool {
        self.outcome == Outcome::Failed && self.resolution.is_none()
    }

    fn is_pass_of(&self, step: &str) -> bool {
        self.outcome == Outcome::Passed && self.step == step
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
    for step in STEPS {
        println!("{}: {}", step.name, step.description);
        for command in step.commands {
            println!("    {command}");
        }
    }
}

/// Runs the named steps, or without a name those that have not passed on the current commit. Fails if that commit then
/// has an open failure.
pub(crate) fn run(root: &Path, names: &[&str]) -> Result<()> {
    let mut steps = find_steps(names)?;
    let _lock = lock_machine()?;
    let commit = current_commit(root)?;
    let results = root.join(RESULTS);
    if names.is_empty() {
        steps = remaining_steps(&read_records(&results)?, &commit);
    }
    for step in steps {
        let record = run_step(root, step, random_seed(), &commit)?;
        ensure!(current_commit(root)? == commit, "cannot record {}: the code has changed meanwhile", step.name);
        add_record(&results, record).with_context(|| format!("cannot write {}", results.display()))?;
    }
    report(&read_records(&results)?, &commit)
}

/// Excludes other soaks until the file is closed. Some steps need all CPU time to meet their limits.
fn lock_machine() -> Result<File> {
    let path = std::env::temp_dir().join("pollux-soak.lock");
    let file = File::open(&path).or_else(|_| File::create_new(&path));
    let file = file.with_context(|| format!("cannot open {}", path.display()))?;
    file.try_lock().context("cannot start a soak beside another one")?;
    Ok(file)
}

fn find_steps(names: &[&str]) -> Result<Vec<&'static Step>> {
    let find = |name: &&str| {
        let step = STEPS.iter().find(|step| step.name == *name);
        step.with_context(|| format!("cannot run step {name}: no such step\nhint: cargo xtask soak --list"))
    };
    names.iter().map(find).collect()
}

/// Returns the steps that have not passed on `commit`.
fn remaining_steps(records: &[Record], commit: &str) -> Vec<&'static Step> {
    let has_passed = |step: &Step| records.iter().any(|record| record.is_pass_of(step.name) && record.commit == commit);
    STEPS.iter().filter(|step| !has_passed(step)).collect()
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

/// Runs the commands of a step until one fails. Their output goes to a file in [`LOGS`], which no later run replaces.
fn run_step(root: &Path, step: &Step, seed: u64, commit: &str) -> Result<Record> {
    let path = Path::new(LOGS).join(format!("{}-{seed}.log", step.name));
    println!("=== {}: {} ({})", step.name, step.description, path.display());
    std::fs::create_dir_all(root.join(LOGS))?;
    let log = File::create(root.join(&path)).with_context(|| format!("cannot create {}", path.display()))?;
    let script = step.commands.join("\n");
    let mut shell = Command::new("sh");
    shell.args(["-eux", "-c", &script]).current_dir(root).env("SEED", seed.to_string());
    shell.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);

    let start = Instant::now();
    let status = shell.status().context("cannot run sh")?;
    let duration_s = start.elapsed().as_secs();
    let outcome = if status.success() { Outcome::Passed } else { Outcome::Failed };
    match outcome {
        Outcome::Passed => println!("passed in {duration_s} s"),
        Outcome::Failed => println!("{}\nFAILED after {duration_s} s", read_tail(&root.join(&path))?),
    }
    let seed = script.contains("$SEED").then_some(seed);
    Ok(Record { step: step.name.into(), seed, duration_s, outcome, commit: commit.into(), resolution: None })
}

fn read_tail(path: &Path) -> Result<String> {
    let bytes = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let text = String::from_utf8_lossy(&bytes);
    let lines = Vec::from_iter(text.lines());
    Ok(lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n"))
}

/// Prints how far the soak of `commit` is, and all open failures. Fails if one of them belongs to `commit`.
fn report(records: &[Record], commit: &str) -> Result<()> {
    let passed = STEPS.len() - remaining_steps(records, commit).len();
    println!("\nsoak: {passed} of {} steps have passed on {commit:.8}; see {RESULTS}", STEPS.len());
    let mut failed = Vec::new();
    for record in records.iter().filter(|record| record.is_open_failure()) {
        println!("open failure of {} on {:.8}", record.step, record.commit);
        if record.commit == commit {
            failed.push(record.step.as_str());
        }
    }
    ensure!(failed.is_empty(), "soak: failed steps: {}", failed.join(" "));
    Ok(())
}

/// Formats the content of [`RESULTS`] as a Markdown table with one row for each step.
pub(crate) fn table(data: &serde_json::Value) -> Option<String> {
    let records = Vec::<Record>::deserialize(data).ok()?;
    let mut table = "| Step | What it checks | Last pass | Minutes | Open failures |\n".to_owned();
    table += "|---|---|---|---:|---|\n";
    let mut total_s = 0;
    for Step { name, description, .. } in STEPS {
        let mut last_pass = "**none** | ".to_owned();
        if let Some(pass) = records.iter().rfind(|record| record.is_pass_of(name)) {
            last_pass = format!("`{:.8}` | {}", pass.commit, pass.duration_s.div_ceil(60));
            total_s += pass.duration_s;
        }
        let open = records.iter().filter(|record| record.step == *name && record.is_open_failure());
        let open = Vec::from_iter(open.map(|record| format!("**`{:.8}`**", record.commit))).join(", ");
        table += &format!("| `{name}` | {description} | {last_pass} | {open} |\n");
    }
    table += &format!("| All passes | | | {} | |\n", total_s.div_ceil(60));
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

/// A pass replaces the earlier pass of its step. A failure stays on record.
fn add_record(results: &Path, record: Record) -> Result<()> {
    let mut records = read_records(results)?;
    if record.outcome == Outcome::Passed {
        records.retain(|earlier| !earlier.is_pass_of(&record.step));
    }
    records.push(record);
    let text = serde_json::to_string_pretty(&records)? + "\n";
    Ok(pollux_fs::replace(results, 0o644, text.as_bytes())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(step: &str, outcome: Outcome, commit: &str) -> Record {
        Record { step: step.into(), seed: None, duration_s: 61, outcome, commit: commit.into(), resolution: None }
    }

    #[test]
    fn step_ends_at_its_first_failed_command_and_keeps_its_output() {
        let root = tempfile::tempdir().expect("create a temporary directory");
        let run = |commands| {
            let step = Step { name: "step", description: "", commands };
            run_step(root.path(), &step, 7, "abc").expect("run the step")
        };
        let passed = run(&["test $SEED = 7"]);
        assert!(passed.outcome == Outcome::Passed && passed.seed == Some(7));
        let failed = run(&["expr 40 + 2", "false", "expr 40 + 3"]);
        assert!(failed.outcome == Outcome::Failed && failed.seed.is_none());
        let log = read_tail(&root.path().join(LOGS).join("step-7.log")).expect("read the log");
        assert!(log.contains("42") && !log.contains("43"), "{log}");
    }

    #[test]
    fn pass_replaces_a_pass_and_does_not_hide_a_failure_of_its_commit() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let results = directory.path().join("results.json");
        for (outcome, commit) in [(Outcome::Passed, "old"), (Outcome::Failed, "abc"), (Outcome::Passed, "abc")] {
            add_record(&results, record("model", outcome, commit)).expect("write the results");
        }
        let records = read_records(&results).expect("read the results");
        assert_eq!(Vec::from_iter(records.iter().map(|record| &record.commit)), ["abc", "abc"]);
        let error = report(&records, "abc").expect_err("the failure is open");
        assert_eq!(error.to_string(), "soak: failed steps: model");
        report(&records, "def").expect("another commit has no failure");
    }

    #[test]
    fn second_run_continues_with_the_steps_that_have_not_passed_on_this_commit() {
        let records = [
            record("model", Outcome::Passed, "abc"),
            record("seeds", Outcome::Passed, "old"),
            record("fuzz", Outcome::Failed, "abc"),
        ];
        let remaining = Vec::from_iter(remaining_steps(&records, "abc").iter().map(|step| step.name));
        assert_eq!(remaining.len(), STEPS.len() - 1);
        assert!(!remaining.contains(&"model"));
    }

    #[test]
    fn table_shows_a_failure_until_it_has_a_resolution() {
        let format = |records: &[Record]| table(&serde_json::json!(records)).expect("format the table");
        let mut records = [record("model", Outcome::Failed, "abc"), record("model", Outcome::Passed, "def")];
        assert!(format(&records).contains("| `def` | 2 | **`abc`** |"));
        assert!(format(&records).contains("| **none** |  |  |"));
        records[0].resolution = Some("fixed".into());
        assert!(format(&records).contains("| `def` | 2 |  |"));
    }

    #[test]
    fn every_record_belongs_to_a_step() {
        let records: Vec<Record> = serde_json::from_str(include_str!("../../docs/data/soak.json")).expect("parse it");
        let names = Vec::from_iter(records.iter().map(|record| record.step.as_str()));
        find_steps(&names).expect("the table omits the failures of an unknown step");
    }

    #[test]
    fn unknown_step_is_rejected_before_any_step_runs() {
        let error = run(Path::new("/missing"), &["model", "typo"]).expect_err("an unknown step must be rejected");
        assert!(error.to_string().contains("step typo"), "{error}");
    }
}
