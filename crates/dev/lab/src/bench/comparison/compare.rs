//! `bench compare`: the speed and the costs of a protected request on several builds, relative to the first.

use super::alternation::{measure_round, row_names};
use super::environment::{CpuLayout, Environment};
use super::ratio::Ratio;
use super::rows::{self, Row};
use super::system::System;
use super::{median, number, write_json};
use anyhow::{Context, Result};
use clap::Args;
use pollux_demo::guest_files::DebianSource;
use serde_json::json;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The table omits a figure that is below this on every build.
const MIN_SHOWN: f64 = 0.05;

#[derive(Args, Clone, Debug)]
pub struct CompareArgs {
    /// Paths of pollux binaries; ratios are relative to the first
    #[arg(required = true, num_args = 2..)]
    builds: Vec<PathBuf>,
    /// Rows to measure
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = row_names(), default_value = "redis-50")]
    only: Vec<String>,
    /// Number of starts of each build's cluster; four times as many halve the confidence intervals
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(2..=1000))]
    rounds: u32,
    /// How long each build has the load in each round, after a warm-up
    #[arg(long, default_value = "1s")]
    duration: pollux_api::Interval,
    /// The CPUs of the server's host
    #[arg(long, default_value = "one-core")]
    layout: CpuLayout,
    #[command(flatten)]
    debian: DebianSource,
}

/// For each figure and each build, the value in each round.
type Samples = BTreeMap<String, Vec<Vec<f64>>>;

/// Prints a table for each row, and writes `compare.json`. A difference is no failure.
pub fn compare(args: &CompareArgs, out: &Path) -> Result<bool> {
    let mut builds = Vec::new();
    for build in &args.builds {
        builds.push(build.canonicalize().with_context(|| format!("cannot find the build {}", build.display()))?);
    }
    let rows = rows::select(&args.only);
    let environment = Environment::prepare(&rows, &args.debian)?;
    let mut data = json!({ "builds": args.builds, "host": environment.host });
    for row in rows {
        let samples = measure_row(row, &builds, args, &environment)?;
        print_table(row, &args.builds, &samples);
        for (figure, values) in samples {
            let ratios = Vec::from_iter(values[1..].iter().map(|other| Ratio::of(other, &values[0])));
            data["rows"][row.name][figure] = json!({ "samples": values, "ratios": ratios });
        }
        write_json(&out.join("compare.json"), &data)?;
    }
    Ok(true)
}

fn measure_row(row: &Row, builds: &[PathBuf], args: &CompareArgs, environment: &Environment) -> Result<Samples> {
    let mut samples = Samples::new();
    for round in 0..args.rounds as usize {
        crate::bench::log(&format!("{}: round {} of {}", row.name, round + 1, args.rounds));
        // Each build is the first equally often.
        let first = round % builds.len();
        let mut ordered = builds.to_vec();
        ordered.rotate_left(first);
        let mut results = measure_round(row, System::Protected, args.layout, &ordered, args.duration.0, environment)?;
        results.rotate_right(first);
        for (build, figures) in results.into_iter().enumerate() {
            for (figure, value) in figures {
                samples.entry(figure).or_insert_with(|| vec![Vec::new(); builds.len()])[build].push(value);
            }
        }
    }
    Ok(samples)
}

fn print_table(row: &Row, builds: &[PathBuf], samples: &Samples) {
    print!("\n| {}: median for each request | {} |", row.name, builds[0].display());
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
