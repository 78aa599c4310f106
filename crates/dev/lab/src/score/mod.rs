//! `pollux-lab score`: which faults of a real guest are named from outside, how soon, and what is named that is not so.
//!
//! ```text
//!  Debian, booted once ─► a copy for each round ─► a fault is typed ─► an observer looks once a second ─► table
//! ```
//!
//! A copy's time is that of its own steps, so that a round comes to the same on any host and at any load.
//!
//! Not here: how a fault is seen (`pollux-observer`), how a copy runs (`pollux-replay`).

mod faults;
mod guest;
mod round;

use anyhow::{Context, Result, ensure};
use clap::Args;
use faults::{FAULTS, Fault};
use guest::Base;
use pollux_demo::guest_files::DebianSource;
use round::{Calm, Outcome};
use std::fmt::Write;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Args, Clone, Debug)]
pub struct ScoreArgs {
    /// How often each fault is injected, each time at another instant, and every fourth time under load
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub repeats: u32,
    /// Only faults that say one of these words in their group or name
    #[arg(long, value_name = "WORD,...", value_delimiter = ',')]
    pub only: Vec<String>,
    /// Hours of ordinary work, of the guest's own time, in which nothing may be found
    #[arg(long, value_name = "HOURS", default_value_t = 0.0)]
    pub ordinary: f64,
    /// Rounds at a time [default: as many as there are processors]
    #[arg(long, value_name = "N")]
    pub jobs: Option<usize>,
    /// Seconds of the guest's time within which a fault is to be named
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    pub patience: u64,
    /// Write the table to this file, too
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    #[command(flatten)]
    pub debian: DebianSource,
}

/// One round: a fault and its number, or a part of the ordinary work.
enum Task {
    Fault(usize, u32),
    Ordinary(u64, u64),
}

/// Ordinary work is done in pieces of so many seconds.
const PIECE_S: u64 = 1800;

pub fn run(args: &ScoreArgs) -> Result<bool> {
    let is_meant = |fault: &Fault| {
        args.only.is_empty()
            || args
                .only
                .iter()
                .any(|word| fault.group.contains(word.as_str()) || fault.what.contains(word.as_str()))
    };
    let chosen: Vec<usize> = (0..FAULTS.len()).filter(|index| is_meant(&FAULTS[*index])).collect();
    let seconds = (args.ordinary * 3600.0) as u64;
    ensure!(!chosen.is_empty() || seconds > 0, "--only {}: there is no such fault", args.only.join(","));
    let base = guest::prepare(&args.debian)?;
    let mut tasks: Vec<Task> = (0..args.repeats)
        .flat_map(|round| chosen.iter().map(move |index| Task::Fault(*index, round)))
        .collect();
    let pieces = (0..seconds.div_ceil(PIECE_S)).map(|piece| (piece, PIECE_S.min(seconds - piece * PIECE_S)));
    tasks.extend(pieces.map(|(piece, seconds)| Task::Ordinary(piece, seconds)));
    let outcomes = in_parallel(args, &base, &tasks)?;
    let (text, is_good) = table(&chosen, &tasks, &outcomes, seconds)?;
    println!("{text}");
    if let Some(out) = &args.out {
        std::fs::write(out, text).with_context(|| format!("cannot write {}", out.display()))?;
    }
    Ok(is_good)
}

fn in_parallel(args: &ScoreArgs, base: &Base, tasks: &[Task]) -> Result<Vec<Outcome>> {
    let jobs = args.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
    let (next, outcomes) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    let work = || -> Result<()> {
        let mut last: Option<Calm> = None;
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(task) = tasks.get(index) else { return Ok(()) };
            let outcome = match task {
                Task::Fault(fault, round) => {
                    let calm = last
                        .take()
                        .filter(|calm| calm.round == *round)
                        .map_or_else(|| Calm::new(base, *round), Ok)?;
                    round::run(last.insert(calm), &FAULTS[*fault], args.patience)?
                }
                Task::Ordinary(piece, seconds) => round::ordinary(base, *piece, *seconds)?,
            };
            tell(task, &outcome);
            outcomes.lock().unwrap_or_else(std::sync::PoisonError::into_inner).push((index, outcome));
        }
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..jobs.max(1)).map(|_| scope.spawn(work)).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().map_err(|_| anyhow::anyhow!("a round has panicked"))?)
    })?;
    let mut outcomes = outcomes.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner);
    outcomes.sort_by_key(|(index, _)| *index);
    Ok(outcomes.into_iter().map(|(_, outcome)| outcome).collect())
}

fn tell(task: &Task, outcome: &Outcome) {
    let what = match task {
        Task::Fault(fault, round) => format!("{}, round {round}", FAULTS[*fault].what),
        Task::Ordinary(piece, seconds) => format!("ordinary work, piece {piece}, {seconds} s"),
    };
    let named = outcome.named_s.map_or_else(String::new, |seconds| format!(": named after {seconds:.0} s"));
    eprintln!("score: {what}{named}");
    outcome.wrong.iter().for_each(|wrong| eprintln!("score:   {wrong}"));
}

fn median(mut all: Vec<f64>) -> f64 {
    all.sort_by(f64::total_cmp);
    all.get(all.len() / 2).copied().unwrap_or(f64::NAN)
}

/// The table, and whether it is as it should be: 95 of 100 named, and no false alarm.
fn table(chosen: &[usize], tasks: &[Task], outcomes: &[Outcome], seconds: u64) -> Result<(String, bool)> {
    let mut text = String::from(
        "| group | fault | named | after, s | named besides, wrongly |\n|---|---|---:|---:|---:|\n",
    );
    let (mut named_all, mut all, mut wrong_all) = (0, 0, 0);
    let is_alarm = |wrong: &&String| !wrong.starts_with("it was not named");
    for index in chosen {
        let own = tasks
            .iter()
            .zip(outcomes)
            .filter(|(task, _)| matches!(task, Task::Fault(fault, _) if fault == index));
        let own: Vec<&Outcome> = own.map(|(_, outcome)| outcome).collect();
        let named: Vec<f64> = own.iter().filter_map(|outcome| outcome.named_s).collect();
        let wrong = own.iter().flat_map(|outcome| &outcome.wrong).filter(is_alarm).count();
        (named_all, all, wrong_all) = (named_all + named.len(), all + own.len(), wrong_all + wrong);
        let Fault { group, what, .. } = &FAULTS[*index];
        writeln!(
            text,
            "| {group} | {what} | {} of {} | {:.0} | {wrong} |",
            named.len(),
            own.len(),
            median(named)
        )?;
    }
    let looks: u32 = outcomes.iter().map(|outcome| outcome.looks).sum();
    let looked: f64 = outcomes.iter().map(|outcome| outcome.looked.as_secs_f64()).sum();
    let ordinary = tasks.iter().zip(outcomes).filter(|(task, _)| matches!(task, Task::Ordinary(..)));
    let alarms: usize = ordinary.map(|(_, outcome)| outcome.wrong.len()).sum();
    writeln!(
        text,
        "\n{named_all} of {all} faults were named, and {wrong_all} times something that was not so."
    )?;
    if seconds > 0 {
        let busy = outcomes.iter().map(|outcome| outcome.busy_s).sum::<u64>() as f64 / 3600.0;
        writeln!(
            text,
            "{:.1} hours of ordinary life, {busy:.1} of them at work: {alarms} false alarms.",
            seconds as f64 / 3600.0
        )?;
    }
    writeln!(text, "A look took {:.0} ms on average.", looked * 1000.0 / f64::from(looks.max(1)))?;
    Ok((text, named_all * 100 >= all * 95 && wrong_all == 0 && alarms == 0))
}
