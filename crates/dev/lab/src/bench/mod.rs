//! `pollux-lab bench`: the measuring harness. Every subcommand prints a table and writes its samples as JSON.
//!
//! `bench vm` runs a fixed set of guest workloads on Pollux and on QEMU, timed side by side.
//!
//! ```text
//!   round ─► for each system: one boot ─► each workload: once to warm up, then --repeats times, timed by the host
//!   all rounds ─► medians ─► ratios to QEMU ─► table, bench.json, bench.md, bench.svg
//! ```
//!
//! Systems take turns in every round, so that what else happens on the host meets all of them alike. The host times
//! what lies between two marker lines on the guest's console: a guest's clock need not be the host's.
//! Not here: what the numbers mean (`docs/performance.md`).

mod builds;
mod chart;
mod console;
mod guest;
mod native;
mod report;
pub(crate) mod results;
mod series;
mod services;
pub(crate) mod system;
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
    /// Where the results are written
    #[arg(long, global = true, value_name = "DIR", default_value = "bench-results")]
    out: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Clone, Debug)]
enum Command {
    /// Time guest workloads on Pollux and on QEMU, in turns (bench.json, bench.md, bench.svg)
    #[command(after_help = workload::HELP.as_str())]
    Vm(VmArgs),
    /// Compare the CPU time of several builds, or of QEMU, which share one CPU (builds.json)
    Builds(builds::BuildsArgs),
    /// Compare native workloads, alone and protected, with the host's kernel (native.json)
    Native(services::ServiceArgs),
    /// Measure the time to a new backup, and the pauses during the copy (reprotect.json)
    Reprotect {
        /// Run redis natively instead of in a VM
        #[arg(long)]
        native: bool,
        #[command(flatten)]
        args: services::ServiceArgs,
    },
}

#[derive(Args, Clone, Debug)]
struct VmArgs {
    /// Only these systems [default: pollux, protected, and qemu, icount, record and native where they are there]
    #[arg(long, value_enum, value_name = "NAME,...", value_delimiter = ',')]
    engines: Vec<System>,
    /// The slow ones as well: the interpreter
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
    /// How often every system is booted; the systems take turns
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub rounds: u32,
    /// Timed runs of each workload in a boot, after one to warm up
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub repeats: u32,
    /// Only these workloads [default: all]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub only: Vec<String>,
    /// Build no Debian guest: boot this kernel with Pollux's own programs alone (no Debian packages are timed)
    #[arg(long, value_name = "FILE")]
    pub kernel: Option<PathBuf>,
    #[command(flatten)]
    pub debian: DebianSource,
    /// How long a boot, or one run of a workload, may take
    #[arg(long, value_name = "DURATION", default_value = "5m")]
    pub timeout: pollux_api::Interval,
}

/// What is run: on which systems, which workloads, how often.
pub struct Plan {
    systems: Vec<System>,
    workloads: Vec<&'static Workload>,
    rounds: u32,
    repeats: u32,
    timeout: Duration,
}

impl Plan {
    fn new(args: &GuestArgs, systems: Vec<System>) -> Result<Self> {
        let mut workloads = workload::chosen(&args.only)?;
        if args.kernel.is_some() || systems == [System::Native] {
            workloads.retain(|w| w.is_ours());
            ensure!(!workloads.is_empty(), "there, only Pollux's own workloads can be run, such as integer");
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
        Command::Native(args) => services::native(args, out),
        Command::Reprotect { native, args } => services::reprotect(args, *native, out),
    }
}

fn run_vm(args: &VmArgs, out: &Path) -> Result<bool> {
    let plan = Plan::new(&args.guest, system::chosen(&args.engines, args.all)?)?;
    let guest = guest::Guest::find(&args.guest, &plan)?;
    let mut results = Results::new(load());
    for round in 1..=plan.rounds {
        for &system in &plan.systems {
            say(&format!("round {round} of {}: {}", plan.rounds, system.title()));
            match system.measure(&guest, &plan) {
                Ok(pass) => results.add(system, pass),
                Err(error) => {
                    results.fault(format!("{}, round {round}: {}", describe(&error), system.title()))
                }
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
    say(&format!("bench.json, bench.md and bench.svg are in {}", out.display()));
    for fault in &report.faults {
        eprintln!("bench: FAILED: {fault}");
    }
    Ok(report.faults.is_empty())
}

/// How busy the host is.
fn load() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split_whitespace().take(3).collect::<Vec<_>>().join(" ")
}

fn say(text: &str) {
    eprintln!("bench: {text}");
}
