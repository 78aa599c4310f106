//! Reboots each of three hosts in turn, while pgbench writes to a large PostgreSQL database.
//!
//! The workload must have a backup in every sample, and its clients must keep their connections.

use super::deployment::{Deployment, HostStorage, Plan, StoreChoice};
use super::workload::{Access, Service, Workload};
use super::{Report, summarize};
use crate::postgres::Connection;
use crate::process::{Process, run_tool};
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_api::{ByteSize, Role};
use pollux_testbed::LocalCluster;
use serde_json::{Value, json};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

const HOSTS: usize = 3;
const CLIENT_PAUSE: Duration = Duration::from_millis(5);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// How long the clients run before each reboot.
const WARM_UP: Duration = Duration::from_secs(5);
/// A little less than what pgbench's tables and indexes take for each unit of `--scale`.
const BYTES_PER_SCALE: u64 = 15_500_000;
/// The volume's space for the write-ahead log and for new rows.
const SPARE_BYTES: u64 = 1 << 30;

#[derive(Args, Debug)]
pub struct RebootArgs {
    /// The size of the database. Each host keeps a copy in /var/tmp
    #[arg(long, default_value = "4G")]
    size: ByteSize,
}

#[derive(Default)]
struct Samples {
    /// The time since the previous sample, for each one.
    intervals: Vec<Duration>,
    without_backup: u64,
}

pub fn run(args: &RebootArgs) -> Result<Report> {
    let mut postgres = Workload::prepare(Service::Postgres, Access::FloatingAddress)?;
    // The creation of the index needs temporary files.
    let volume_bytes = args.size.0 + args.size.0 / 4 + SPARE_BYTES;
    postgres.volume_size = format!("{}M", volume_bytes >> 20);
    let plan = Plan {
        replica_hosts: HOSTS,
        store: StoreChoice::Etcd,
        storage: HostStorage::Disk,
        workloads: vec![postgres],
        pause: CLIENT_PAUSE,
    };
    Deployment::run(plan, |deployment| measure(deployment, args))
}

fn measure(deployment: &Deployment, args: &RebootArgs) -> Result<Report> {
    let url = format!("postgresql://postgres@{}/postgres", deployment.clients[0].address);
    deployment.recover()?;
    let database_bytes = load(deployment, &url, args.size)?;
    let mut command = Command::new("pgbench");
    command.args(["--no-vacuum", "--client=4", "--time=86400", &url]).stdout(Stdio::null());
    let mut pgbench = Process::spawn(&mut command)?;
    deployment.recover()?;
    let transactions_before = query_number(deployment, "select count(*) from pgbench_history")?;
    deployment.clients[0].take_gap();

    let (reboots, samples) = std::thread::scope(|scope| {
        let (stop, stop_requests) = mpsc::channel();
        let sampler = scope.spawn(move || take_samples(deployment, &stop_requests));
        let reboots = reboot_all(deployment);
        drop(stop);
        (reboots, sampler.join())
    });
    let reboots = reboots?;
    let samples = samples.ok().context("the sampling thread has panicked")?;

    let mut failures = Vec::new();
    if samples.without_backup > 0 {
        failures.push(format!("{} of {} samples have no backup", samples.without_backup, samples.intervals.len()));
    }
    if !pgbench.is_running() || deployment.disconnects()? > 0 {
        failures.push("a client has lost its connection".into());
    }
    // The client has seen each of its rows once. This shows that the last primary still has all of them.
    let missing_rows = query_number(deployment, "select max(n) - count(*) from t")?;
    if missing_rows > 0 {
        failures.push(format!("{missing_rows} acknowledged rows are missing"));
    }
    let transactions = query_number(deployment, "select count(*) from pgbench_history")? - transactions_before;
    let figures = json!({
        "database_bytes": database_bytes,
        "samples": samples.intervals.len(),
        "samples_without_backup": samples.without_backup,
        "sample_interval": summarize(samples.intervals),
        "reboots": reboots,
        "pgbench_transactions": transactions,
        "responses": deployment.clients[0].observations()?.responses,
    });
    Ok(Report { figures, failures })
}

/// Lets the server generate pgbench's tables, and returns the size of the database in bytes.
fn load(deployment: &Deployment, url: &str, size: ByteSize) -> Result<u64> {
    let started = Instant::now();
    let scale = size.0.div_ceil(BYTES_PER_SCALE);
    tracing::info!("loading the database at scale {scale}");
    run_tool("pgbench", &["--initialize", "--init-steps=dtGp", &format!("--scale={scale}"), url])?;
    let bytes = query_number(deployment, "select pg_database_size('postgres')")?;
    ensure!(bytes >= size.0, "cannot load {size}: the database has only {bytes} bytes");
    tracing::info!("loaded {} MiB in {:.1?}", bytes >> 20, started.elapsed());
    Ok(bytes)
}

fn query_number(deployment: &Deployment, sql: &str) -> Result<u64> {
    let mut connection = Connection::open(TcpStream::connect(deployment.clients[0].address)?)?;
    let value = connection.query(sql)?;
    value.parse().with_context(|| format!("cannot parse the result of `{sql}`: {value:?}"))
}

/// Reboots each host once, and returns the figures of each reboot.
fn reboot_all(deployment: &Deployment) -> Result<Vec<Value>> {
    let mut remaining: Vec<_> = deployment.replica_hosts().collect();
    let mut reboots = Vec::new();
    while !remaining.is_empty() {
        std::thread::sleep(WARM_UP);
        let placement = deployment.testbed.placement(&deployment.recover()?[0])?;
        // The reboot of a host without a replica tests little, so the primary's host is first and the backup's second.
        let host = placement.iter().copied().find(|host| remaining.contains(host)).unwrap_or(remaining[0]);
        remaining.retain(|other| *other != host);
        reboots.push(reboot(deployment, host, &placement)?);
    }
    Ok(reboots)
}

fn reboot(deployment: &Deployment, host: usize, placement: &[usize]) -> Result<Value> {
    let name = LocalCluster::host_name(host);
    let replica = match placement.iter().position(|other| *other == host) {
        Some(0) => "primary",
        Some(_) => "backup",
        None => "none",
    };
    let client = &deployment.clients[0];
    let gap_before = client.take_gap();
    tracing::info!("rebooting {name}; its replica: {replica}");
    let started = Instant::now();
    deployment.shut_down(&[host], true)?;
    let shutdown = started.elapsed();
    deployment.recover()?;
    let total = started.elapsed();
    let gap = client.take_gap();
    tracing::info!("  protected after {total:.1?}; longest gap {gap:.1?}");
    Ok(json!({
        "host": name,
        "replica": replica,
        "shutdown_ms": shutdown.as_millis(),
        "total_ms": total.as_millis(),
        "longest_gap_ms": gap.as_millis(),
        "longest_gap_before_ms": gap_before.as_millis(),
    }))
}

/// Asks the replicas for their roles until the channel closes.
fn take_samples(deployment: &Deployment, stop_requests: &mpsc::Receiver<()>) -> Samples {
    let mut samples = Samples::default();
    let mut previous_roles = Vec::new();
    let mut sampled_at = Instant::now();
    while stop_requests.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let replicas = deployment.testbed.replicas(&deployment.clients[0].name);
        let roles: Vec<_> = replicas.iter().map(|(_, status)| status.role).collect();
        samples.intervals.push(sampled_at.elapsed());
        sampled_at = Instant::now();
        if !has_backup(&roles) {
            samples.without_backup += 1;
        }
        if roles != previous_roles {
            let hosts: Vec<_> = replicas.iter().map(|(host, _)| LocalCluster::host_name(*host).0).collect();
            tracing::info!("  {hosts:?} have the roles {roles:?}");
        }
        previous_roles = roles;
    }
    samples
}

/// Whether two replicas have the workload's whole state, and none runs alone.
///
/// The replicas are asked one after another, so the roles of a handover appear in any combination.
fn has_backup(roles: &[Role]) -> bool {
    let is_complete = |role: &&Role| {
        matches!(role, Role::Primary | Role::HandingOver | Role::Backup | Role::Claiming | Role::Draining)
    };
    roles.iter().filter(is_complete).count() >= 2 && !roles.contains(&Role::Unprotected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_second_replica_is_a_backup() {
        assert!(has_backup(&[Role::Primary, Role::Backup, Role::Joining]));
        assert!(has_backup(&[Role::HandingOver, Role::Claiming]));
        assert!(!has_backup(&[Role::Primary, Role::Joining]));
        assert!(!has_backup(&[Role::Halted, Role::Draining]));
        assert!(!has_backup(&[Role::Unprotected, Role::HandingOver, Role::Backup]));
    }
}
