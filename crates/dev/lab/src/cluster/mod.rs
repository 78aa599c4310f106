//! `pollux-lab cluster`: faults in a whole cluster, which must recover without an operator. It needs root.
//!
//! Every experiment uses the shipped commands with their default settings, prints its results as JSON on the standard
//! output, and logs its progress on the standard error. [`testbed`] has the hosts, [`client`] the services and their
//! checks, [`chaos`] the random faults, and [`power`] the experiments that only power hosts off.

mod chaos;
mod client;
mod power;
mod testbed;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use pollux_sim::Rng;
use std::os::unix::process::CommandExt;

/// Set in the process that has a mount namespace of its own.
const UNSHARED_ENV: &str = "POLLUX_LAB_UNSHARED";

#[derive(Args, Debug)]
pub struct ClusterArgs {
    /// Chooses the faults and their timing [default: random]
    #[arg(long, global = true)]
    seed: Option<u64>,
    /// Count a lost connection or an outage, and do not fail. On an overloaded machine, a false failover can leave a
    /// workload without a backup just before a fault. Lost data always fails the run
    #[arg(long, global = true)]
    allow_interruptions: bool,
    #[command(subcommand)]
    experiment: Experiment,
}

#[derive(Subcommand, Debug)]
enum Experiment {
    /// Inject random faults into three hosts that run etcd, redis and PostgreSQL
    Chaos(chaos::ChaosArgs),
    /// Power off the primary's host, and measure the client's gap and the time until redis has a backup again
    Gap(power::GapArgs),
    /// Power off two of four hosts at once, while redis has two backups
    Double {
        #[arg(long, default_value_t = 50)]
        rounds: usize,
    },
}

/// Returns whether every check passed.
pub fn run(args: &ClusterArgs) -> Result<bool> {
    if let Some(reason) =
        crate::chaos::network::unavailable_reason().or_else(pollux_store::test_cluster::unavailable_reason)
    {
        bail!("cannot run a cluster: {reason}");
    }
    // Mounts and network namespaces then disappear with the last process, however this one exits.
    if std::env::var_os(UNSHARED_ENV).is_none() {
        let script = r#"mkdir -p /run/netns && mount -t tmpfs tmpfs /run/netns && exec "$0" "$@""#;
        let mut command = std::process::Command::new("unshare");
        command.args(["--mount", "sh", "-c", script]).arg(std::env::current_exe()?).args(std::env::args_os().skip(1));
        bail!("cannot start `unshare`: {}", command.env(UNSHARED_ENV, "1").exec());
    }
    let seed = args.seed.unwrap_or_else(|| pollux_io::clock::now().0 % 1_000_000);
    tracing::info!("seed {seed}");
    let random = Rng::new(seed, "cluster");
    let (mut results, interruptions) = match &args.experiment {
        Experiment::Chaos(args) => chaos::run(args, random)?,
        Experiment::Gap(args) => power::measure_gap(args, random)?,
        Experiment::Double { rounds } => power::fail_two_hosts(*rounds, random)?,
    };
    let load = std::fs::read_to_string("/proc/loadavg")?;
    results["load_average"] = load.split(' ').take(3).collect::<Vec<_>>().join(" ").into();
    results["cpus"] = std::thread::available_parallelism()?.get().into();
    (results["seed"], results["interruptions"]) = (seed.into(), interruptions.clone().into());
    println!("{results:#}");
    tracing::info!("no acknowledged write was lost; {} unexpected interruptions", interruptions.len());
    Ok(interruptions.is_empty() || args.allow_interruptions)
}

/// Returns the count, median, 99th percentile (nearest rank) and maximum of `samples`.
fn summarize(mut samples: Vec<std::time::Duration>) -> serde_json::Value {
    samples.sort();
    let ms = |percent: usize| samples.get((samples.len() * percent).div_ceil(100).max(1) - 1).map(|at| at.as_millis());
    serde_json::json!({ "count": samples.len(), "p50_ms": ms(50), "p99_ms": ms(99), "max_ms": ms(100) })
}

fn sleep_up_to(random: &mut Rng, ms: u64) {
    std::thread::sleep(std::time::Duration::from_millis(random.below(ms)));
}
