//! Many small workloads on three hosts. After the host with the most primaries has lost power, all must serve again on
//! the same connections within [`MAX_GAP`], and be protected again within [`MAX_UNPROTECTED`].
//!
//! These limits need two cores that nothing else uses.

use super::deployment::{Deployment, HostStorage, Plan, StoreChoice};
use super::workload::{Access, Service, Workload};
use super::{Report, summarize};
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_api::WorkloadInfo;
use pollux_testbed::LocalCluster;
use serde_json::json;
use std::time::{Duration, Instant};

const HOSTS: usize = 3;
/// The longest time between two responses to one client, which includes [`CLIENT_PAUSE`].
const MAX_GAP: Duration = Duration::from_secs(1);
const MAX_UNPROTECTED: Duration = Duration::from_secs(30);
const CLIENT_PAUSE: Duration = Duration::from_millis(100);
/// How long the experiment waits for a figure that is beyond its limit.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Listing the workloads competes with the joins for the CPUs.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args, Debug)]
pub struct ManyArgs {
    /// The number of workloads, each a redis with a volume and a floating address
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u8).range(1..=200))]
    workloads: u8,
    /// The cluster's store. With `etcd`, the gap may include the election of a new leader
    #[arg(long, value_enum, default_value_t = StoreChoice::SingleEtcd)]
    store: StoreChoice,
}

pub fn run(args: &ManyArgs) -> Result<Report> {
    let mut redis = Workload::prepare(Service::Redis, Access::FloatingAddress)?;
    redis.volume_size = "32M".into();
    redis.flags.push("--memory=64M".into());
    let mut workloads = Vec::new();
    for number in 0..args.workloads {
        let mut workload = redis.clone();
        workload.name = format!("w{number}");
        workloads.push(workload);
    }
    let plan = Plan {
        replica_hosts: HOSTS,
        store: args.store,
        storage: HostStorage::Temporary,
        workloads,
        pause: CLIENT_PAUSE,
    };
    Deployment::run(plan, measure)
}

fn measure(deployment: &Deployment) -> Result<Report> {
    let workloads = deployment.recover()?;
    let mut primaries = [0; HOSTS];
    for workload in &workloads {
        primaries[deployment.testbed.host_index(workload.primary.as_ref())?] += 1;
    }
    let failed_host = (0..HOSTS).max_by_key(|host| primaries[*host]).context("there are no hosts")?;
    tracing::info!("the hosts have {primaries:?} primaries; powering off {}", LocalCluster::host_name(failed_host));
    for client in &deployment.clients {
        client.take_gap();
    }

    let powered_off_at = Instant::now();
    deployment.testbed.power_off(&[failed_host])?;
    ensure!(deployment.is_serving(TIMEOUT)?, "a workload does not serve after {TIMEOUT:?}");
    wait_until_protected_without(deployment, failed_host)?;
    let until_protected = powered_off_at.elapsed();
    for client in &deployment.clients {
        deployment.testbed.check_protected(&client.name)?;
    }

    let gaps: Vec<_> = deployment.clients.iter().map(|client| client.take_gap()).collect();
    let longest_gap = gaps.iter().copied().max().unwrap_or_default();
    let disconnects = deployment.disconnects()?;
    let mut failures = Vec::new();
    if longest_gap > MAX_GAP {
        failures.push(format!("a client had no response for {longest_gap:.2?}; the limit is {MAX_GAP:?}"));
    }
    if until_protected > MAX_UNPROTECTED {
        failures.push(format!("all were protected after {until_protected:.1?}; the limit is {MAX_UNPROTECTED:?}"));
    }
    if disconnects > 0 {
        failures.push(format!("{disconnects} connections have ended"));
    }
    let figures = json!({
        "workloads": workloads.len(),
        "primaries_per_host": primaries,
        "failovers_before": workloads.iter().map(|workload| workload.failovers).sum::<u64>(),
        "gap": summarize(gaps),
        "all_protected_ms": until_protected.as_millis(),
        "disconnects": disconnects,
    });
    Ok(Report { figures, failures })
}

fn wait_until_protected_without(deployment: &Deployment, failed_host: usize) -> Result<()> {
    let daemon = deployment.testbed.client((failed_host + 1) % HOSTS).daemon();
    let failed_name = LocalCluster::host_name(failed_host);
    let is_protected = |info: &&WorkloadInfo| {
        info.has_requested_backups() && !info.primary.iter().chain(&info.backups).any(|host| *host == failed_name)
    };
    let started = Instant::now();
    loop {
        let protected = daemon.list()?.iter().filter(is_protected).count();
        if protected == deployment.clients.len() {
            return Ok(());
        }
        ensure!(started.elapsed() < TIMEOUT, "only {protected} workloads are protected after {TIMEOUT:?}");
        std::thread::sleep(POLL_INTERVAL);
    }
}
