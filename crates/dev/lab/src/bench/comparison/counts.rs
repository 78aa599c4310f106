//! `bench counts`: what a protected request through a gateway costs, in figures that depend little on the machine's speed.
//!
//! With one client, no two requests share a batch. Timers and preemptions only add to a count, so the least of several
//! rounds is the result.

use super::counters::{Figures, SEEKS};
use super::environment::{CpuLayout, Environment};
use super::interleave::{Quantities, Servers};
use super::system::System;
use super::{rows, write_json};
use anyhow::{Context, Result};
use clap::Args;
use pollux_demo::guest_files::DebianSource;
use std::path::{Path, PathBuf};
use std::time::Duration;

const ROW: &str = "redis-1";
const MIN_ROUNDS: usize = 3;
/// Further rounds follow while a count is too high. They cannot lower what every request costs.
const MAX_ROUNDS: usize = 15;
const DURATION: Duration = Duration::from_secs(2);
/// A count may exceed the recorded one by this fraction and this number together.
const RELATIVE_TOLERANCE: f64 = 0.15;
const ABSOLUTE_TOLERANCE: f64 = 0.5;

#[derive(Args, Clone, Debug)]
pub struct CountsArgs {
    /// Fail if a count exceeds the one in this file, which an earlier run has written
    #[arg(long, value_name = "FILE")]
    check: Option<PathBuf>,
    #[command(flatten)]
    debian: DebianSource,
}

/// Prints the counts, and writes `request-counts.json`. Returns false if one exceeds the recorded one.
pub fn count(args: &CountsArgs, out: &Path) -> Result<bool> {
    let mut recorded = Figures::new();
    if let Some(path) = &args.check {
        let bytes = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        recorded = serde_json::from_slice(&bytes).with_context(|| format!("cannot parse {}", path.display()))?;
    }
    let rows = rows::select(&[ROW.into()]);
    let environment = Environment::prepare(&rows, &args.debian)?;
    let builds = [pollux_demo::processes::binary()?];
    let mut counts = Figures::new();
    for round in 0..MAX_ROUNDS {
        if round >= MIN_ROUNDS && regressions(&counts, &recorded).is_empty() {
            break;
        }
        let mut servers = Servers::start(rows[0], System::Published, CpuLayout::OneCore, &builds, &environment)?;
        let samples = servers.measure(rows[0], Quantities::Counts, 1, DURATION)?;
        let figures = Figures::from_iter(samples.into_iter().map(|(name, values)| (name, values[0][0])));
        for (name, value) in without_seeks(&figures) {
            // A daemon has no part in a request.
            if !name.ends_with("daemon") {
                let least = counts.entry(name).or_insert(f64::INFINITY);
                *least = least.min((value * 10.0).round() / 10.0);
            }
        }
    }
    println!("| {ROW} | For each request |\n|---|---:|");
    for (name, value) in &counts {
        println!("| {name} | {value:.1} |");
    }
    write_json(&out.join("request-counts.json"), &serde_json::json!(counts))?;
    let regressions = regressions(&counts, &recorded);
    for regression in &regressions {
        crate::bench::log(&format!("FAILED: {regression}"));
    }
    Ok(regressions.is_empty())
}

/// A worker seeks when it scans its memory file. That count for each request varies threefold with the machine's speed.
fn without_seeks(figures: &Figures) -> Figures {
    let mut result = figures.clone();
    for (name, seeks) in figures {
        if let Some(process) = name.strip_prefix(SEEKS) {
            result.remove(name);
            *result.entry(format!("syscalls{process}")).or_default() -= seeks;
        }
    }
    result
}

fn regressions(counts: &Figures, recorded: &Figures) -> Vec<String> {
    let mut found = Vec::new();
    for (name, &expected) in recorded {
        let count = counts.get(name).copied().unwrap_or(0.0);
        if count > expected * (1.0 + RELATIVE_TOLERANCE) + ABSOLUTE_TOLERANCE {
            found.push(format!("{name}: {count} for each request instead of {expected}"));
        } else if count == 0.0 && expected > ABSOLUTE_TOLERANCE {
            found.push(format!("{name}: nothing was counted instead of {expected}"));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeks_are_subtracted_from_the_syscalls() {
        let figures =
            Figures::from([("seeks: primary workers".into(), 4.0), ("syscalls: primary workers".into(), 6.0)]);
        assert_eq!(without_seeks(&figures), Figures::from([("syscalls: primary workers".into(), 2.0)]));
    }

    #[test]
    fn higher_and_missing_counts_are_regressions() {
        let figures = |value| Figures::from([("syscalls".to_owned(), value)]);
        for (count, expected) in [(1.0, 0), (3.5, 0), (4.0, 1), (0.0, 1)] {
            assert_eq!(regressions(&figures(count), &figures(3.0)).len(), expected, "{count}");
        }
        assert_eq!(regressions(&Figures::new(), &figures(3.0)).len(), 1);
    }
}
