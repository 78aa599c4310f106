//! `pollux-lab cluster`: measures how a whole cluster reacts to the loss of hosts and to overload. It needs root.
//!
//! Every experiment uses the shipped commands with their default settings, prints its figures as JSON on the standard
//! output, and logs its progress on the standard error. `pollux-lab chaos` uses the same [`deployment`], [`workload`]
//! and [`client`].

pub mod client;
pub mod deployment;
mod many;
mod overload;
mod power;
mod reboot;
pub mod resources;
mod upgrade;
pub mod workload;

use anyhow::Result;
use clap::{Args, Subcommand};
use pollux_sim::Rng;
use serde_json::{Value, json};
use std::time::Duration;

#[derive(Args, Debug)]
pub struct ClusterArgs {
    /// Chooses the timing of the faults [default: random]
    #[arg(long, global = true)]
    seed: Option<u64>,
    #[command(subcommand)]
    experiment: Experiment,
}

#[derive(Subcommand, Debug)]
enum Experiment {
    /// Power off the primary's host, and measure the client's gap and the time until redis has a backup again
    Gap(power::GapArgs),
    /// Power off two of four hosts at once, while redis has two backups
    Double {
        #[arg(long, default_value_t = 50)]
        rounds: usize,
    },
    /// Kill the primary of redis many times, and check that nothing grows
    Failovers(power::FailoversArgs),
    /// Change the runner of PostgreSQL while pgbench runs, and measure the pauses
    RunnerUpgrade(upgrade::UpgradeArgs),
    /// Reboot each of three hosts under a large PostgreSQL database, and check that it always has a backup
    Reboot(reboot::RebootArgs),
    /// Power off one of three hosts that run many small workloads
    ManyWorkloads(many::ManyArgs),
    /// Check that busy loops on the same CPUs cause no failover, and that power-offs are still survived
    Overload(overload::OverloadArgs),
}

/// The result of an experiment that has run to its end.
pub struct Report {
    /// A JSON object.
    pub figures: Value,
    /// The checks that have failed.
    pub failures: Vec<String>,
}

/// Returns whether every check passed.
pub fn run(args: &ClusterArgs) -> Result<bool> {
    run_experiment(args.seed, |random| match &args.experiment {
        Experiment::Gap(args) => power::measure_gap(args, random),
        Experiment::Double { rounds } => power::fail_two_hosts(*rounds, random),
        Experiment::Failovers(args) => power::repeat_failovers(args),
        Experiment::RunnerUpgrade(args) => upgrade::run(args),
        Experiment::Reboot(args) => reboot::run(args),
        Experiment::ManyWorkloads(args) => many::run(args),
        Experiment::Overload(args) => overload::run(args),
    })
}

/// Runs `experiment` in a mount namespace, and prints its report. Returns whether every check passed.
pub fn run_experiment(seed: Option<u64>, experiment: impl FnOnce(Rng) -> Result<Report>) -> Result<bool> {
    crate::isolate::unshare_mounts()?;
    let seed = seed.unwrap_or_else(|| pollux_io::clock::now().0 % 1_000_000);
    tracing::info!("seed {seed}");
    let result = experiment(Rng::new(seed, "cluster"));
    let Report { mut figures, failures } = result.inspect_err(|_| tracing::error!("repeat with --seed {seed}"))?;
    figures["load_average"] = crate::bench::load_average().into();
    figures["cpus"] = std::thread::available_parallelism()?.get().into();
    figures["time_scale"] = pollux_testbed::time_scale().into();
    figures["seed"] = seed.into();
    figures["failures"] = failures.clone().into();
    println!("{figures:#}");
    for failure in &failures {
        tracing::error!("{failure}");
    }
    Ok(failures.is_empty())
}

/// Returns the count, median, 99th percentile (nearest rank) and maximum of `samples`.
pub fn summarize(mut samples: Vec<Duration>) -> Value {
    samples.sort();
    let ms = |percent: usize| samples.get((samples.len() * percent).div_ceil(100).max(1) - 1).map(|at| at.as_millis());
    json!({ "count": samples.len(), "p50_ms": ms(50), "p99_ms": ms(99), "max_ms": ms(100) })
}

pub fn sleep_up_to(random: &mut Rng, limit: Duration) {
    std::thread::sleep(Duration::from_millis(random.below(limit.as_millis() as u64)));
}
