//! `bench compare`: the speed and the costs of a request on several builds, relative to the first.

use super::environment::{CpuLayout, Environment};
use super::interleave::{Quantities, Samples, Servers};
use super::ratio::Ratio;
use super::rows::{self, ROWS, Row};
use super::system::System;
use super::{median, number, write_json};
use anyhow::Result;
use clap::Args;
use clap::builder::PossibleValuesParser;
use pollux_demo::guest_files::DebianSource;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// The table omits a figure that is below this on every build.
const MIN_SHOWN: f64 = 0.01;

#[derive(Args, Clone, Debug)]
pub struct CompareArgs {
    /// Paths of pollux binaries; ratios are relative to the first
    #[arg(required = true, num_args = 2..)]
    builds: Vec<PathBuf>,
    /// Rows to measure
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', default_value = "redis-50")]
    #[arg(value_parser = PossibleValuesParser::new(ROWS.iter().filter(|row| row.can_interleave()).map(|row| row.name)))]
    only: Vec<String>,
    /// Systems of Pollux to measure
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', default_value = "protected")]
    systems: Vec<System>,
    /// Number of samples of each build; four times as many halve the confidence intervals
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u32).range(2..=1000))]
    rounds: u32,
    /// Count syscalls, context switches, page faults, allocations and log bytes instead of times; needs a backup
    #[arg(long)]
    counts: bool,
    /// How long each sample lasts
    #[arg(long, default_value = "1s")]
    duration: pollux_api::Interval,
    /// The CPUs of the server's host
    #[arg(long, default_value = "one-core")]
    layout: CpuLayout,
    #[command(flatten)]
    debian: DebianSource,
}

/// Prints a table for each row and system, and writes `compare.json`. Returns false if a measurement failed; a
/// difference is no failure.
pub fn compare(args: &CompareArgs, out: &Path) -> Result<bool> {
    let rows = rows::select(&args.only);
    let environment = Environment::prepare(&rows, &args.debian)?;
    let mut data = json!({ "builds": args.builds, "host": environment.host, "layout": args.layout });
    let mut succeeded = true;
    for row in rows {
        for &system in args.systems.iter().filter(|system| system.applies_to(row)) {
            let system_name = format!("{system:?}").to_lowercase();
            let title = format!("{}, {system_name}", row.name);
            let samples = match measure(row, system, args, &environment) {
                Ok(samples) => samples,
                Err(error) => {
                    crate::bench::log(&format!("{title}: FAILED: {error:#}"));
                    succeeded = false;
                    continue;
                }
            };
            print_table(&title, &args.builds, &samples);
            for (figure, values) in samples {
                let ratios = Vec::from_iter(values[1..].iter().map(|other| Ratio::of(other, &values[0])));
                data["rows"][row.name][&system_name][figure] = json!({ "samples": values, "ratios": ratios });
            }
            write_json(&out.join("compare.json"), &data)?;
        }
    }
    Ok(succeeded)
}

fn measure(row: &Row, system: System, args: &CompareArgs, environment: &Environment) -> Result<Samples> {
    let start = Instant::now();
    let mut servers = Servers::start(row, system, args.layout, &args.builds, environment)?;
    crate::bench::log(&format!("{}, {system:?}: started in {:.1?}", row.name, start.elapsed()));
    let quantities = if args.counts { Quantities::Counts } else { Quantities::Times };
    servers.measure(row, quantities, args.rounds, args.duration.0)
}

fn print_table(title: &str, builds: &[PathBuf], samples: &Samples) {
    print!("\n| {title}: medians; costs are for each request | {} |", builds[0].display());
    for build in &builds[1..] {
        print!(" {} | Ratio (99% confidence) |", build.display());
    }
    println!("\n|---|---:|{}", "---:|---|".repeat(builds.len() - 1));
    for (figure, values) in samples {
        let medians = Vec::from_iter(values.iter().map(|values| median(values).unwrap_or(f64::NAN)));
        if !medians.iter().any(|median| *median >= MIN_SHOWN) {
            continue;
        }
        print!("| {figure} | {} |", number(medians[0]));
        for build in 1..builds.len() {
            let ratio = Ratio::of(&values[build], &values[0]).map_or("–".into(), |ratio| ratio.to_string());
            print!(" {} | {ratio} |", number(medians[build]));
        }
        println!();
    }
}
