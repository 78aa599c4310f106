//! Changes the runner of PostgreSQL, with a whole Debian root file system, while pgbench and a checking client run.

use super::deployment::{Deployment, HostStorage, Plan, StoreChoice};
use super::workload::{Access, Service, Workload};
use super::{Report, summarize};
use crate::process::{Process, run_tool};
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_api::RunnerUpgrade;
use pollux_demo::guest_files::DebianSource;
use pollux_testbed::{Testbed, wait_until};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

const NAME: &str = "postgres";
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long the client's gaps are observed with and without a change.
const WINDOW: Duration = Duration::from_millis(1500);

#[derive(Args, Debug)]
pub struct UpgradeArgs {
    /// The runner of another build, as `pollux runner ls` shows it. The workload alternates between it and the current one
    runner: PathBuf,
    #[arg(long, default_value_t = 20)]
    rounds: usize,
    #[arg(long, default_value_t = 1)]
    cpus: u8,
}

/// Returns the runner's digest.
fn import(testbed: &Testbed, runner: &Path) -> Result<String> {
    let file = std::path::absolute(runner)?.display().to_string();
    let mut message = String::new();
    for host in testbed.hosts() {
        message = testbed.run(host, &["runner", "import", &file])?;
    }
    Ok(message.split_whitespace().last().context("the import has printed no digest")?.into())
}

fn start_pgbench(deployment: &Deployment) -> Result<Process> {
    let address = deployment.published(0);
    let url = format!("postgresql://postgres@{address}/postgres");
    run_tool("pgbench", &["--initialize", "--scale=2", &url])?;
    Process::spawn(Command::new("pgbench").args(["--client=4", "--time=86400", &url]).stdout(Stdio::null()))
}

fn replica_pids(testbed: &Testbed) -> Vec<u32> {
    testbed.replicas(NAME).into_iter().map(|(_, status)| status.pid).collect()
}

pub fn run(args: &UpgradeArgs) -> Result<Report> {
    let mut postgres = Workload::prepare(Service::Postgres, Access::Gateway)?;
    postgres.set_root(&DebianSource::default().build_rootfs(&["postgresql"], &[])?);
    postgres.volume_size = "1G".into();
    postgres.flags.push(format!("--parallel-threads={}", args.cpus));
    let pause = Duration::from_millis(1);
    let plan = Plan {
        replica_hosts: 2,
        store: StoreChoice::Witness,
        storage: HostStorage::Temporary,
        workloads: vec![postgres],
        pause,
    };
    Deployment::run(plan, |deployment| measure(deployment, args))
}

fn measure(deployment: &Deployment, args: &UpgradeArgs) -> Result<Report> {
    let testbed = &deployment.testbed;
    let client = &deployment.clients[0];
    let own = deployment.recover()?[0].runner.clone().context("the workload has no runner")?;
    let runners = [import(testbed, &args.runner)?, own];
    ensure!(runners[0] != runners[1], "cannot measure an upgrade: {} is the current runner", args.runner.display());
    let mut pgbench = start_pgbench(deployment)?;
    deployment.recover()?;
    let pids = replica_pids(testbed);
    let mut pauses = Vec::new();
    let mut gaps = Vec::new();
    let mut usual_gaps = Vec::new();
    for runner in runners.iter().cycle().take(args.rounds) {
        client.take_gap();
        std::thread::sleep(WINDOW);
        usual_gaps.push(client.take_gap());
        let output = testbed.run(0, &["--json", "runner", "upgrade", NAME, "--to", runner])?;
        pauses.push(Duration::from_nanos(serde_json::from_str::<RunnerUpgrade>(&output)?.pause_ns));
        std::thread::sleep(WINDOW);
        gaps.push(client.take_gap());
        let has_runner = || testbed.replicas(NAME).iter().all(|(_, status)| status.runner.as_ref() == Some(runner));
        wait_until(TIMEOUT, || Ok(has_runner().then_some(()))).context("a replica has kept its runner")?;
        ensure!(replica_pids(testbed) == pids, "a replica was replaced");
        ensure!(pgbench.is_running() && deployment.disconnects()? == 0, "a client has lost its connection");
    }
    testbed.run(0, &["test-failover", NAME])?;
    deployment.recover()?;
    ensure!(pgbench.is_running() && deployment.disconnects()? == 0, "the backup has not continued the connections");
    let figures = json!({
        "workload_cpus": args.cpus,
        "pause": summarize(pauses),
        "longest_response_with_upgrade": summarize(gaps),
        "longest_response_without": summarize(usual_gaps),
    });
    Ok(Report { figures, failures: Vec::new() })
}
