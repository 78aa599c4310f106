//! Experiments that power off the hosts of a workload's replicas, while one client keeps its connection.

use super::deployment::{Deployment, HostStorage, Plan, StoreChoice};
use super::resources::Resources;
use super::workload::{Access, Service, Workload};
use super::{Report, sleep_up_to, summarize};
use crate::process::run_tool;
use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use pollux_api::Role;
use pollux_sim::Rng;
use pollux_testbed::{Testbed, wait_until};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// How long the workload may take to serve again, or to get a backup.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Twice the claims that are retained, because the last replicas may not have deleted any.
const MAX_CLAIMS: usize = 128;

#[derive(Args, Debug)]
pub struct GapArgs {
    /// What else the power-off hits
    #[arg(value_enum)]
    case: Case,
    #[arg(long, default_value_t = 100)]
    rounds: usize,
}

#[derive(Args, Debug)]
pub struct FailoversArgs {
    #[arg(long, default_value_t = 5000)]
    rounds: usize,
    /// Plot the use of memory, descriptors and disk space in this directory
    #[arg(long, value_name = "DIR")]
    plots: Option<std::path::PathBuf>,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Case {
    /// A follower of etcd
    Follower,
    /// The leader of etcd
    Leader,
    /// The first target of the join, which is limited to 32 MiB/s. There are four hosts, and etcd runs on none
    JoinTarget,
}

/// Measurements of the first workload of a deployment.
#[derive(Default)]
pub struct Samples {
    gaps: Vec<Duration>,
    until_backup: Vec<Duration>,
}

impl Samples {
    /// Runs `fault`, and waits until the workload serves and has a backup. Fails if its client loses the connection.
    pub fn measure(&mut self, deployment: &Deployment, fault: impl FnOnce() -> Result<()>) -> Result<()> {
        let round = self.gaps.len() + 1;
        let client = &deployment.clients[0];
        let disconnects = deployment.disconnects()?;
        let started = Instant::now();
        client.take_gap();
        fault()?;
        wait_until(OUTAGE_TIMEOUT, || Ok(has_backup(&deployment.testbed, &client.name).then_some(())))
            .with_context(|| format!("round {round}: {} has no new backup", client.name))?;
        let until_backup = started.elapsed();
        ensure!(deployment.is_serving(OUTAGE_TIMEOUT)?, "round {round}: {} does not serve", client.name);
        ensure!(deployment.disconnects()? == disconnects, "round {round}: the client has lost its connection");
        let gap = client.take_gap();
        tracing::info!("round {round}: gap {gap:.1?}, a backup after {until_backup:.1?}");
        self.gaps.push(gap);
        self.until_backup.push(until_backup);
        Ok(())
    }

    pub fn into_figures(self, deployment: &Deployment) -> Result<Value> {
        let seen = deployment.clients[0].observations()?;
        Ok(json!({
            "gap": summarize(self.gaps),
            "until_backup": summarize(self.until_backup),
            "responses": seen.responses,
            "disconnects": seen.disconnects,
        }))
    }
}

/// Whether a primary counts a backup on a host that is on.
fn has_backup(testbed: &Testbed, name: &str) -> bool {
    let replicas: Vec<_> = testbed.replicas(name).into_iter().map(|(_, status)| status).collect();
    let is_counted = |address: &String| replicas.iter().any(|primary| primary.backups.contains(address));
    replicas.iter().any(|status| status.role == Role::Backup && status.listen.as_ref().is_some_and(is_counted))
}

fn redis_plan(replica_hosts: usize, store: StoreChoice, flags: &[&str]) -> Result<Plan> {
    let mut redis = Workload::prepare(Service::Redis, Access::FloatingAddress)?;
    redis.flags = flags.iter().map(ToString::to_string).collect();
    Ok(Plan {
        replica_hosts,
        store,
        storage: HostStorage::Temporary,
        workloads: vec![redis],
        pause: Duration::from_millis(5),
    })
}

/// Waits until redis is protected and then for a random time. Returns the hosts of its replicas, the primary's first.
fn prepare(deployment: &Deployment, random: &mut Rng) -> Result<Vec<usize>> {
    deployment.recover()?;
    sleep_up_to(random, Duration::from_millis(500));
    let workloads = deployment.recover()?;
    deployment.testbed.placement(&workloads[0])
}

fn finish(deployment: &Deployment, samples: Samples) -> Result<Report> {
    deployment.recover()?;
    Ok(Report { figures: samples.into_figures(deployment)?, failures: Vec::new() })
}

fn move_leader(testbed: &Testbed, to: usize) -> Result<()> {
    let etcd = testbed.store().etcd()?;
    let status = run_tool("etcdctl", &["--endpoints", &etcd.endpoint(to), "endpoint", "status"])?;
    let id = status.split(", ").nth(1).context("cannot read the ID of an etcd member")?;
    wait_until(OUTAGE_TIMEOUT, || {
        let Some(leader) = etcd.leader() else { return Ok(None) };
        if leader == to {
            return Ok(Some(()));
        }
        if let Err(error) = run_tool("etcdctl", &["--endpoints", &etcd.endpoint(leader), "move-leader", id]) {
            tracing::info!("  trying again: {error}");
        }
        Ok(None)
    })
}

pub fn measure_gap(args: &GapArgs, mut random: Rng) -> Result<Report> {
    let plan = match args.case {
        Case::JoinTarget => redis_plan(4, StoreChoice::SingleEtcd, &["--join-bandwidth=32M"])?,
        Case::Follower | Case::Leader => redis_plan(3, StoreChoice::Etcd, &[])?,
    };
    Deployment::run(plan, |deployment| {
        let testbed = &deployment.testbed;
        let mut samples = Samples::default();
        while samples.gaps.len() < args.rounds {
            let workloads = deployment.recover()?;
            let primary = testbed.placement(&workloads[0])?[0];
            match args.case {
                Case::Follower => move_leader(testbed, (primary + 1 + random.below(2) as usize) % 3)?,
                Case::Leader => move_leader(testbed, primary)?,
                Case::JoinTarget => {}
            }
            if prepare(deployment, &mut random)?[0] != primary {
                continue;
            }
            samples.measure(deployment, || {
                testbed.power_off(&[primary])?;
                if args.case == Case::JoinTarget {
                    let target = deployment.wait_for_join(&workloads[0].name, 1, OUTAGE_TIMEOUT)?;
                    testbed.power_off(&[target])?;
                }
                Ok(())
            })?;
        }
        finish(deployment, samples)
    })
}

/// Powers off each pair of the three replicas' hosts in turn.
pub fn fail_two_hosts(rounds: usize, mut random: Rng) -> Result<Report> {
    Deployment::run(redis_plan(4, StoreChoice::SingleEtcd, &["--backups=2"])?, |deployment| {
        let mut samples = Samples::default();
        for round in 0..rounds {
            let mut hosts = prepare(deployment, &mut random)?;
            hosts.remove(2 - round % 3);
            samples.measure(deployment, || deployment.testbed.power_off(&hosts))?;
        }
        finish(deployment, samples)
    })
}

/// Kills only the primary's process, so that the daemons and gateways run from the first failover to the last.
pub fn repeat_failovers(args: &FailoversArgs) -> Result<Report> {
    let mut plan = redis_plan(3, StoreChoice::SingleEtcd, &[])?;
    plan.workloads[0].access = Access::Gateway;
    Deployment::run(plan, |deployment| {
        let testbed = &deployment.testbed;
        let name = &deployment.clients[0].name;
        let mut samples = Samples::default();
        let mut resources = Resources::new();
        deployment.recover()?;
        for _ in 0..args.rounds {
            resources.poll(testbed);
            let find_primary = || testbed.replicas(name).into_iter().find(|(_, status)| status.role == Role::Primary);
            let (_, old) = wait_until(OUTAGE_TIMEOUT, || Ok(find_primary())).context("redis has no primary")?;
            samples.measure(deployment, || {
                crate::process::kill(old.pid)?;
                wait_until(OUTAGE_TIMEOUT, || Ok(find_primary().filter(|(_, new)| new.generation > old.generation)))?;
                Ok(())
            })?;
        }
        if let Some(directory) = &args.plots {
            resources.draw(directory)?;
        }
        let mut report = finish(deployment, samples)?;
        let endpoint = testbed.store().etcd()?.endpoint(0);
        let keys = run_tool("etcdctl", &["--endpoints", &endpoint, "get", "--prefix", "--keys-only", ""])?;
        let claims = keys.matches("/claims/").count();
        let set_aside = resources.samples.last().map_or(0, |sample| sample.set_aside);
        if claims > MAX_CLAIMS || set_aside > 0 {
            report.failures.push(format!("the store has {claims} claims, and {set_aside} copies were set aside"));
        }
        report.figures["claims"] = claims.into();
        report.figures["keys"] = keys.split_whitespace().count().into();
        report.figures["resources"] = json!(resources.samples);
        Ok(report)
    })
}
