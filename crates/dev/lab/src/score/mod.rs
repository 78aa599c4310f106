//! `pollux-lab score`: measures which faults in a real guest the observer (`pollux observe`) detects, how quickly, and
//! how many false alarms it raises.
//!
//! ```text
//!  Debian, booted once ─► a copy per round ─► inject a fault ─► scan once per second ─► table
//! ```
//!
//! A copy's clock derives from its instruction count, so results do not depend on the host or its load.
//! `pollux-observer` implements the detectors, and `pollux-replay` runs the copies. With `--native`, each round
//! starts a workload and runs in real time.

mod faults;
mod guest;
mod native;
mod round;

use anyhow::{Context, Result, ensure};
use clap::Args;
use faults::{FAULTS, Fault, HARMLESS_LOADS};
use guest::BaseSnapshot;
use pollux_demo::guest_files::DebianSource;
use round::{Baseline, Outcome};
use std::fmt::Write;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Args, Clone, Debug)]
pub struct ScoreArgs {
    /// Use a native workload instead of a VM, and the faults that need no guest kernel
    #[arg(long, conflicts_with = "ordinary")]
    pub native: bool,
    /// Injections per fault; in a VM each at a different time, and every fourth under load
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub repeats: u32,
    /// Select faults whose group or name contains one of these words; `harmless` is a group too
    #[arg(long, value_name = "WORD,...", value_delimiter = ',')]
    pub only: Vec<String>,
    /// Hours of guest time with normal workloads, in which any finding is a false alarm
    #[arg(long, value_name = "HOURS", default_value_t = 0.0)]
    pub ordinary: f64,
    /// Rounds to run in parallel [default: the number of processors]
    #[arg(long, value_name = "N")]
    pub jobs: Option<usize>,
    /// Seconds of guest time within which a fault must be detected
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    pub timeout: u64,
    /// Also write the table to this file
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    #[command(flatten)]
    pub debian: DebianSource,
}

/// A unit of work: a fault index and round number, the index of a harmless load, or a segment of normal workload
/// and its duration.
enum Task {
    Fault(usize, u32),
    Harmless(usize),
    NormalWorkload(u64, u64),
}

/// What each task starts from.
enum Base {
    Vm(Box<BaseSnapshot>),
    Native(native::NativeImage),
}

/// Length of one segment of normal workload, in seconds of guest time.
const SEGMENT_S: u64 = 1800;

pub fn run(args: &ScoreArgs) -> Result<bool> {
    let is_named = |group: &str, description: &str| {
        args.only.is_empty() || args.only.iter().any(|term| group.contains(term) || description.contains(term))
    };
    let is_selected =
        |fault: &Fault| is_named(fault.group, fault.description) && (!args.native || fault.applies_to_native());
    let harmless: Vec<Task> = (0..HARMLESS_LOADS.len())
        .filter(|load| is_named("harmless", HARMLESS_LOADS[*load].0))
        .map(Task::Harmless)
        .collect();
    let selected: Vec<usize> = (0..FAULTS.len()).filter(|index| is_selected(&FAULTS[*index])).collect();
    let seconds = (args.ordinary * 3600.0) as u64;
    ensure!(
        !selected.is_empty() || !harmless.is_empty() || seconds > 0,
        "no fault matches --only {}",
        args.only.join(",")
    );
    let base = match args.native {
        true => Base::Native(native::prepare(&args.debian)?),
        false => Base::Vm(Box::new(guest::prepare(&args.debian)?)),
    };
    let mut tasks: Vec<Task> =
        (0..args.repeats).flat_map(|round| selected.iter().map(move |index| Task::Fault(*index, round))).collect();
    tasks.extend(harmless);
    let segments =
        (0..seconds.div_ceil(SEGMENT_S)).map(|segment| (segment, SEGMENT_S.min(seconds - segment * SEGMENT_S)));
    tasks.extend(segments.map(|(segment, seconds)| Task::NormalWorkload(segment, seconds)));
    let outcomes = run_tasks_in_parallel(args, &base, &tasks)?;
    let (text, passed) = format_results(&selected, &tasks, &outcomes, seconds)?;
    println!("{text}");
    if let Some(out) = &args.out {
        std::fs::write(out, text).with_context(|| format!("cannot write {}", out.display()))?;
    }
    Ok(passed)
}

/// `cached` is the baseline of this thread's last task.
fn run_task(task: &Task, base: &Base, cached: &mut Option<Baseline>, timeout_s: u64) -> Result<Outcome> {
    let previous = cached.take();
    let baseline = |base, round| previous.filter(|it| it.round == round).map_or_else(|| Baseline::new(base, round), Ok);
    match (base, task) {
        (Base::Vm(base), Task::Fault(fault, round)) => {
            round::run(cached.insert(baseline(base, *round)?), &FAULTS[*fault], timeout_s)
        }
        (Base::Vm(base), Task::Harmless(load)) => {
            round::run_harmless(cached.insert(baseline(base, 0)?), HARMLESS_LOADS[*load].1)
        }
        (Base::Vm(base), Task::NormalWorkload(segment, seconds)) => {
            round::run_normal_workloads(base, *segment, *seconds)
        }
        (Base::Native(image), Task::Fault(fault, _)) => native::run(image, &FAULTS[*fault], timeout_s),
        (Base::Native(image), Task::Harmless(load)) => native::run_harmless(image, HARMLESS_LOADS[*load].1),
        (Base::Native(_), Task::NormalWorkload(..)) => anyhow::bail!("cannot use --ordinary with --native"),
    }
}

fn run_tasks_in_parallel(args: &ScoreArgs, base: &Base, tasks: &[Task]) -> Result<Vec<Outcome>> {
    let jobs = args.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
    let next = AtomicUsize::new(0);
    let outcomes = Mutex::new(Vec::new());
    let worker = || -> Result<()> {
        let mut cached_baseline: Option<Baseline> = None;
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(task) = tasks.get(index) else { return Ok(()) };
            let outcome = run_task(task, base, &mut cached_baseline, args.timeout)?;
            log_outcome(task, &outcome);
            outcomes.lock().unwrap_or_else(std::sync::PoisonError::into_inner).push((index, outcome));
        }
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..jobs.max(1)).map(|_| scope.spawn(worker)).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().map_err(|_| anyhow::anyhow!("a worker thread panicked"))?)
    })?;
    let mut outcomes = outcomes.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner);
    outcomes.sort_by_key(|(index, _)| *index);
    Ok(outcomes.into_iter().map(|(_, outcome)| outcome).collect())
}

fn log_outcome(task: &Task, outcome: &Outcome) {
    let label = match task {
        Task::Fault(fault, round) => format!("{}, round {round}", FAULTS[*fault].description),
        Task::Harmless(load) => format!("harmless: {}", HARMLESS_LOADS[*load].0),
        Task::NormalWorkload(segment, seconds) => format!("normal workload, segment {segment}, {seconds} s"),
    };
    let detected = outcome.detected_s.map_or_else(String::new, |seconds| format!(": detected after {seconds:.0} s"));
    eprintln!("score: {label}{detected}");
    for finding in outcome.false_findings.iter() {
        eprintln!("score:   {finding}");
    }
}

fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

/// Returns the result table, and whether at least 95% of faults were detected without any false alarm.
fn format_results(
    selected: &[usize],
    tasks: &[Task],
    outcomes: &[Outcome],
    normal_seconds: u64,
) -> Result<(String, bool)> {
    let mut text = String::from("| group | fault | detected | after, s | false findings |\n|---|---|---:|---:|---:|\n");
    let mut total_detected = 0;
    let mut total_injected = 0;
    let mut total_false = 0;
    let is_alarm = |false_findings: &&String| !false_findings.starts_with("not detected");
    for index in selected {
        let fault_outcomes =
            tasks.iter().zip(outcomes).filter(|(task, _)| matches!(task, Task::Fault(fault, _) if fault == index));
        let fault_outcomes: Vec<&Outcome> = fault_outcomes.map(|(_, outcome)| outcome).collect();
        let detected: Vec<f64> = fault_outcomes.iter().filter_map(|outcome| outcome.detected_s).collect();
        let false_findings = fault_outcomes.iter().flat_map(|outcome| &outcome.false_findings).filter(is_alarm).count();
        total_detected += detected.len();
        total_injected += fault_outcomes.len();
        total_false += false_findings;
        let Fault { group, description: label, .. } = &FAULTS[*index];
        writeln!(
            text,
            "| {group} | {label} | {} of {} | {} | {false_findings} |",
            detected.len(),
            fault_outcomes.len(),
            median(detected).map_or("-".into(), |seconds| format!("{seconds:.0}"))
        )?;
    }
    for (task, Outcome { false_findings, .. }) in tasks.iter().zip(outcomes) {
        if let Task::Harmless(load) = task {
            total_false += false_findings.len();
            writeln!(text, "| harmless | {} | - | - | {} |", HARMLESS_LOADS[*load].0, false_findings.len())?;
        }
    }
    let scans: u32 = outcomes.iter().map(|outcome| outcome.scans).sum();
    let scan_seconds: f64 = outcomes.iter().map(|outcome| outcome.scan_time.as_secs_f64()).sum();
    let normal_runs = tasks.iter().zip(outcomes).filter(|(task, _)| matches!(task, Task::NormalWorkload(..)));
    let alarms: usize = normal_runs.map(|(_, outcome)| outcome.false_findings.len()).sum();
    writeln!(text, "\n{total_detected} of {total_injected} faults were detected, with {total_false} false findings.")?;
    if normal_seconds > 0 {
        let busy_hours = outcomes.iter().map(|outcome| outcome.busy_s).sum::<u64>() as f64 / 3600.0;
        writeln!(
            text,
            "{:.1} hours of normal operation, {busy_hours:.1} of them busy: {alarms} false alarms.",
            normal_seconds as f64 / 3600.0
        )?;
    }
    if scans > 0 {
        writeln!(text, "A scan took {:.0} ms on average.", scan_seconds * 1000.0 / f64::from(scans))?;
    }
    Ok((text, total_detected * 100 >= total_injected * 95 && total_false == 0 && alarms == 0))
}
