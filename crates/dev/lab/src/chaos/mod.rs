//! `pollux-lab chaos`: injects random faults into a cluster, one after another, and checks what the clients see. It
//! needs root.
//!
//! Each fault is repaired as a machine would come back. The workloads must then be protected again without a command of
//! an operator, unless the store is lost or the newest copy has lost writes.
//! No acknowledged write may be lost. A connection may end, and a workload may stop serving, only where
//! `docs/explanation/guarantees.md` allows it. All settings are the defaults.
//!
//! - [`fault`]: the faults, and which guarantees hold during each.
//! - [`round`]: one fault with its checks.
//! - [`inject`], [`operator`]: start and repair a fault, and run an operator's command.
//! - [`half_broken`]: a host with a bad disk or link, also during a drain or a reboot.
//! - [`procedure`], [`steps`]: sequences of a user's commands, and the loss of a host during one.
//! - [`wrong_data`]: the faults that leave a disk or the store with wrong content.
//! - [`history`], [`checker`]: concurrent redis clients, and the linearizability of what they saw.

mod checker;
mod fault;
mod half_broken;
mod history;
mod inject;
mod operator;
mod procedure;
mod round;
mod steps;
mod wrong_data;

use crate::cluster::deployment::{Deployment, HostStorage, Plan, StoreChoice};
use crate::cluster::resources::Resources;
use crate::cluster::workload::{Access, Service, Workload};
use crate::cluster::{Report, run_experiment, summarize};
use crate::link::Link;
use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use fault::Fault;
use pollux_sim::Rng;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const CLIENT_PAUSE: Duration = Duration::from_millis(20);

#[derive(Args, Debug)]
pub struct ChaosArgs {
    /// Chooses the faults and their timing [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Start no further fault after this time [default: end when each fault has been injected once]
    #[arg(long)]
    minutes: Option<f64>,
    /// Inject only these faults [default: all that apply, in a new random order each time]
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Inject all faults that apply, except these
    #[arg(long, value_delimiter = ',', conflicts_with = "faults")]
    except: Vec<Fault>,
    /// The cluster's store
    #[arg(long, value_enum, default_value_t = StoreChoice::Etcd)]
    store: StoreChoice,
    /// The workloads. Clients reach redis through a gateway, and PostgreSQL at a floating address
    #[arg(long, value_enum, value_delimiter = ',', default_value = "redis,postgres")]
    workloads: Vec<Service>,
    /// The backups of each workload. There is one host more than a workload has replicas
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=2))]
    backups: u8,
    /// The CPUs of each workload
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=8))]
    cpus: u8,
    /// Plot the use of memory, descriptors and disk space in this directory
    #[arg(long, value_name = "DIR")]
    plots: Option<std::path::PathBuf>,
}

/// What has happened in a run.
#[derive(Default)]
struct Statistics {
    repair_to_protected: BTreeMap<Fault, Vec<Duration>>,
    /// The gaps of the clients whose connections had to stay open.
    gaps: BTreeMap<Fault, Vec<Duration>>,
    commands: BTreeMap<String, u64>,
    /// The attempts that have failed, of the commands in procedures.
    repeated_commands: u64,
    /// The procedures during which a host has lost power.
    interrupted_procedures: u64,
    manual_recoveries: u64,
    /// The rounds in which no join was seen, so that only the backup was killed.
    missed_joins: u64,
    /// The operations whose linearizability was checked.
    operations: usize,
    /// The keys for which that check has reached its limit of states.
    undecided_keys: u64,
}

impl Statistics {
    fn count_command(&mut self, name: &str) {
        *self.commands.entry(name.into()).or_default() += 1;
    }
}

/// One run.
struct Chaos<'a> {
    args: &'a ChaosArgs,
    deployment: &'a Deployment,
    /// The link of each host for replicas.
    links: Vec<Link>,
    /// When a link has last stopped losing frames.
    link_repaired_at: Option<Instant>,
    random: Rng,
    /// The number of the current round, from 1.
    round: u64,
    statistics: Statistics,
}

/// Returns whether every check passed.
pub fn run(args: &ChaosArgs) -> Result<bool> {
    let faults = select_faults(args)?;
    run_experiment(args.seed, |mut random| {
        Deployment::run(plan(args)?, |deployment| {
            let mut links = Vec::new();
            for host in deployment.replica_hosts() {
                links.push(Link::create(deployment.network.clone(), host, random.below(1 << 32))?);
            }
            let statistics = Statistics::default();
            Chaos { args, deployment, links, link_repaired_at: None, random, round: 0, statistics }.run(&faults)
        })
    })
}

fn select_faults(args: &ChaosArgs) -> Result<Vec<Fault>> {
    if args.faults.is_empty() {
        let mut faults = Fault::value_variants().to_vec();
        faults.retain(|fault| fault.applies_to(args) && !args.except.contains(fault));
        ensure!(!faults.is_empty(), "cannot inject faults: --except leaves none");
        return Ok(faults);
    }
    for fault in &args.faults {
        ensure!(
            fault.applies_to(args),
            "cannot inject {fault:?} with these values of --store, --backups and --workloads"
        );
    }
    Ok(args.faults.clone())
}

fn plan(args: &ChaosArgs) -> Result<Plan> {
    let mut workloads = Vec::new();
    for &service in &args.workloads {
        let access = if service == Service::Postgres { Access::FloatingAddress } else { Access::Gateway };
        let mut workload = Workload::prepare(service, access)?;
        workload.flags.push(format!("--backups={}", args.backups));
        if args.cpus > 1 {
            let flag = if workload.service.is_native() { "--parallel-threads" } else { "--cpus" };
            workload.flags.push(format!("{flag}={}", args.cpus));
        }
        workloads.push(workload);
    }
    let replica_hosts = usize::from(args.backups) + 2;
    Ok(Plan { replica_hosts, store: args.store, storage: HostStorage::Breakable, workloads, pause: CLIENT_PAUSE })
}

impl Chaos<'_> {
    /// Returns a random number below `count`.
    fn choose(&mut self, count: usize) -> usize {
        self.random.below(count as u64) as usize
    }

    fn is_finished(&self, started: Instant, faults: &[Fault]) -> bool {
        match self.args.minutes {
            Some(minutes) => started.elapsed().as_secs_f64() >= minutes * 60.0,
            // No fault is repeated before all have been injected.
            None => self.round >= faults.len() as u64,
        }
    }

    fn run(mut self, faults: &[Fault]) -> Result<Report> {
        self.deployment.recover()?;
        self.save_store()?;
        let started = Instant::now();
        let mut remaining = Vec::new();
        let mut resources = Resources::new();
        while !self.is_finished(started, faults) {
            resources.poll(&self.deployment.testbed);
            if remaining.is_empty() {
                remaining = faults.to_vec();
            }
            let fault = remaining.swap_remove(self.choose(remaining.len()));
            self.round += 1;
            self.run_round(fault).with_context(|| format!("round {}, {fault:?}", self.round))?;
        }
        if let Some(directory) = &self.args.plots {
            resources.draw(directory)?;
        }
        let statistics = self.statistics;
        let mut figures = json!({
            "seconds": started.elapsed().as_secs(),
            "faults": self.round,
            "commands": statistics.commands,
            "repeated_commands": statistics.repeated_commands,
            "interrupted_procedures": statistics.interrupted_procedures,
            "manual_recoveries": statistics.manual_recoveries,
            "resources": resources.samples,
            "missed_joins": statistics.missed_joins,
            "linearizability": { "operations": statistics.operations, "undecided_keys": statistics.undecided_keys },
        });
        for (fault, times) in statistics.repair_to_protected {
            figures["repair_to_protected"][format!("{fault:?}")] = summarize(times);
        }
        for (fault, gaps) in statistics.gaps {
            figures["gap"][format!("{fault:?}")] = summarize(gaps);
        }
        for client in &self.deployment.clients {
            let seen = client.observations()?;
            figures[&client.name] = json!({ "responses": seen.responses, "disconnects": seen.disconnects });
        }
        Ok(Report { figures, failures: Vec::new() })
    }
}
