//! `pollux-lab bench`: the benchmark harness. Every subcommand prints a table and writes its samples as JSON.
//!
//! `bench vm` times a fixed set of guest workloads on Pollux and on QEMU.
//!
//! ```text
//!   round ─► for each system: one boot ─► each workload: once to warm up, then --repeats times, timed by the host
//!   all rounds ─► medians ─► ratios to QEMU ─► table, bench.json, bench.md, bench.svg
//! ```
//!
//! Systems alternate within each round, so background load on the host affects them equally. The host
//! measures the time between marker lines on the guest's console, because the guest's clock may differ from
//! real time. See `docs/explanation/performance.md` for the results.

mod builds;
mod comparison;
mod console;
mod guest;
mod native;
mod report;
pub(crate) mod results;
mod scaling;
mod series;
mod services;
mod system;
mod volume;
mod workload;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use pollux_api::describe;
use pollux_demo::guest_files::DebianSource;
use results::Results;
use std::path::{Path, PathBuf};
use std::time::Duration;
use system::System;
use workload::Workload;

#[derive(Args, Clone, Debug)]
pub struct BenchArgs {
    /// Output directory
    #[arg(long, global = true, value_name = "DIR", default_value = "bench-results")]
    out: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Clone, Debug)]
enum Command {
    /// Time guest workloads on Pollux and QEMU (bench.json, bench.md, bench.svg)
    #[command(after_help = workload::HELP.as_str())]
    Vm(VmArgs),
    /// Compare the CPU time of a VM on several builds, or on QEMU, on one shared CPU (builds.json)
    Builds(builds::BuildsArgs),
    /// Compare native workloads with a Linux container, gVisor and a PostgreSQL standby; needs root (native.json)
    Native(comparison::ComparisonArgs),
    /// Measure the servers that the README and the book show, in both layouts; needs root (release.json, spare-core.json)
    Book(comparison::BookArgs),
    /// Compare builds on native workloads, with confidence intervals; needs root (compare.json)
    Compare(comparison::CompareArgs),
    /// Plot the throughput of PostgreSQL against the number of clients, on several builds; needs root (sweep.json, sweep.svg)
    Sweep(comparison::SweepArgs),
    /// Compare the speed at which a backup replays a log with that at which a primary has written it; needs root (replay.json)
    Replay(comparison::ReplayArgs),
    /// Count the syscalls, context switches, page faults, allocations and log bytes of a protected request; needs root (request-counts.json)
    Counts(comparison::CountsArgs),
    /// Compare the volume of an unprotected and of a protected workload with the host's file system (volume.json)
    Volume(volume::VolumeArgs),
    /// Compare the cost of operations with the host's kernel, beside more and more objects (scaling.json, scaling.svg)
    Scaling(scaling::ScalingArgs),
    /// Measure the time to a new backup, and the pauses during the copy (join.json)
    Join {
        /// Run redis natively instead of in a VM
        #[arg(long)]
        native: bool,
        #[command(flatten)]
        args: services::ServiceArgs,
    },
}

#[derive(Args, Clone, Debug)]
struct VmArgs {
    /// Systems to measure [default: pollux, protected, and qemu, icount, record and native if available]
    #[arg(long, value_enum, value_name = "NAME,...", value_delimiter = ',')]
    engines: Vec<System>,
    /// Include the slow interpreter
    #[arg(long, conflicts_with = "engines")]
    all: bool,
    /// Print the results as JSON instead of the table
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    guest: GuestArgs,
}

#[derive(Args, Clone, Debug)]
pub struct GuestArgs {
    /// Number of boots per system
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub rounds: u32,
    /// Timed runs of each workload per boot, after one warm-up run
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub repeats: u32,
    /// Workloads to run [default: all]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub only: Vec<String>,
    /// Boot this kernel with only the built-in workloads instead of building a Debian guest
    #[arg(long, value_name = "FILE")]
    pub kernel: Option<PathBuf>,
    #[command(flatten)]
    pub debian: DebianSource,
    /// Timeout for a boot or one workload run
    #[arg(long, value_name = "DURATION", default_value = "5m")]
    pub timeout: pollux_api::Interval,
}

/// The systems, workloads and repetitions of a benchmark run.
pub struct Plan {
    systems: Vec<System>,
    workloads: Vec<&'static Workload>,
    rounds: u32,
    repeats: u32,
    timeout: Duration,
}

impl Plan {
    fn new(args: &GuestArgs, systems: Vec<System>) -> Result<Self> {
        let mut workloads = workload::select(&args.only)?;
        if args.kernel.is_some() || systems == [System::Native] {
            workloads.retain(|w| w.is_built_in());
            ensure!(
                !workloads.is_empty(),
                "cannot run the selected workloads without a Debian guest\n\
                 hint: select a built-in workload, such as integer"
            );
        }
        Ok(Self { systems, workloads, rounds: args.rounds, repeats: args.repeats, timeout: args.timeout.0 })
    }
}

pub fn run(args: &BenchArgs) -> Result<bool> {
    let out = &args.out;
    std::fs::create_dir_all(out).with_context(|| format!("cannot create {}", out.display()))?;
    match &args.command {
        Command::Vm(args) => run_vm(args, out),
        Command::Builds(args) => builds::run(args, out),
        Command::Native(args) => comparison::run(args, out),
        Command::Book(args) => comparison::measure_book(args, out),
        Command::Compare(args) => comparison::compare(args, out),
        Command::Sweep(args) => comparison::sweep(args, out),
        Command::Replay(args) => comparison::measure_replay(args, out),
        Command::Counts(args) => comparison::count(args, out),
        Command::Volume(args) => volume::run(args, out),
        Command::Scaling(args) => scaling::run(args, out),
        Command::Join { native, args } => services::bench_join(args, *native, out),
    }
}

fn run_vm(args: &VmArgs, out: &Path) -> Result<bool> {
    let plan = Plan::new(&args.guest, system::select(&args.engines, args.all)?)?;
    let guest = guest::Guest::prepare(&args.guest, &plan)?;
    let mut results = Results::new(load_average());
    for round in 1..=plan.rounds {
        for &system in &plan.systems {
            log(&format!("round {round} of {}: {}", plan.rounds, system.title()));
            match system.measure(&guest, &plan) {
                Ok(boot_result) => results.add(system, boot_result),
                Err(error) => results.add_failure(format!("{}, round {round}: {}", describe(&error), system.title())),
            }
        }
    }
    let report = report::Report::new(&plan, &guest, &results);
    report.write(out)?;
    if args.json {
        println!("{}", report.json());
    } else {
        println!("{}", report.table());
    }
    log(&format!("wrote bench.json, bench.md and bench.svg to {}", out.display()));
    for failure in &report.failures {
        eprintln!("bench: FAILED: {failure}");
    }
    Ok(report.failures.is_empty())
}

/// Returns the host's 1, 5 and 15 minute load averages.
pub fn load_average() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split_whitespace().take(3).collect::<Vec<_>>().join(" ")
}

fn log(text: &str) {
    eprintln!("bench: {text}");
}
