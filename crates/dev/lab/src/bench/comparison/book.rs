//! `bench book`: the runs of `bench native` that the README and the book's section on servers show.

use super::environment::{CpuLayout, Environment};
use super::system::System;
use super::{ComparisonArgs, measure_rows, rows};
use anyhow::Result;
use clap::{Args, ValueEnum};
use pollux_demo::guest_files::DebianSource;
use std::path::Path;

struct Run {
    file: &'static str,
    layout: CpuLayout,
    rows: &'static str,
    omitted_systems: &'static [System],
}

const RUNS: [Run; 2] = [
    Run {
        file: "release.json",
        layout: CpuLayout::OneCore,
        rows: "pgbench,pgbench-select,pgbench-32,node,go,java,redis-1,redis-50,download,nginx",
        omitted_systems: &[System::Journal, System::Remus],
    },
    Run {
        file: "spare-core.json",
        layout: CpuLayout::SpareCore,
        rows: "pgbench-select,pgbench-32,node,go",
        omitted_systems: &[System::Remus, System::Published],
    },
];

#[derive(Args, Clone, Debug)]
pub struct BookArgs {
    /// Number of starts of each server; the tables show medians
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// How long each load runs, after a warm-up
    #[arg(long, default_value = "2s")]
    duration: pollux_api::Interval,
    #[command(flatten)]
    debian: DebianSource,
}

/// Prints the tables and writes the file of each run. Returns false if a measurement failed.
pub fn measure_book(args: &BookArgs, out: &Path) -> Result<bool> {
    let environment = Environment::prepare(&rows::select(&[]), &args.debian)?;
    let mut succeeded = true;
    for run in RUNS {
        let mut systems = System::value_variants().to_vec();
        systems.retain(|system| !run.omitted_systems.contains(system));
        let args = ComparisonArgs {
            only: run.rows.split(',').map(String::from).collect(),
            systems,
            rounds: args.rounds,
            duration: args.duration,
            layout: run.layout,
            debian: args.debian.clone(),
        };
        succeeded &= measure_rows(&rows::select(&args.only), &args, &environment, &out.join(run.file))?;
    }
    Ok(succeeded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_exists() {
        for name in RUNS.iter().flat_map(|run| run.rows.split(',')) {
            assert_eq!(rows::select(&[name.into()]).len(), 1, "{name}");
        }
    }
}
