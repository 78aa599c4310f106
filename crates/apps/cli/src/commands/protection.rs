//! The commands that change whether a workload has a backup, and where its replicas are.

use super::events;
use crate::global::GlobalArgs;
use crate::output::sanitize;
use crate::protection_args::StrategyArgs;
use crate::wait::{self, WaitArgs};
use anyhow::Result;
use clap::Args;
use pollux_api::{EventKind, HostName, LoggedEvent, ProtectionRequest, Side, Takeover, Task, WorkloadInfo};
use serde::Serialize;

#[derive(Args, Debug)]
pub struct ProtectArgs {
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    strategy: StrategyArgs,
}

#[derive(Args, Debug)]
pub struct MigrateArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// The destination
    #[arg(long, value_name = "HOST")]
    to: String,
    /// Move the backup instead of the primary
    #[arg(long)]
    backup: bool,
}

#[derive(Args, Debug)]
pub struct TestFailoverArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Kill the backup instead of the primary
    #[arg(long)]
    backup: bool,
}

/// The replica that a `--backup` flag selects.
pub fn replica_side(backup: bool) -> Side {
    if backup { Side::Backup } else { Side::Primary }
}

pub fn protect(args: &ProtectArgs, global: &GlobalArgs) -> Result<()> {
    let name = &args.wait.name;
    args.wait.submit(global, |daemon| {
        let strategy = args.strategy.applied_to(daemon.workload(name)?.spec.protection.strategy());
        daemon.protect(name, ProtectionRequest { enabled: true, strategy })
    })
}

pub fn unprotect(args: &WaitArgs, global: &GlobalArgs) -> Result<()> {
    args.submit(global, |daemon| daemon.protect(&args.name, ProtectionRequest { enabled: false, strategy: None }))
}

pub fn switchover(args: &WaitArgs, global: &GlobalArgs) -> Result<()> {
    args.submit(global, |daemon| daemon.queue_task(&args.name, &Task::Switchover))
}

pub fn migrate(args: &MigrateArgs, global: &GlobalArgs) -> Result<()> {
    let task = Task::Migrate { side: replica_side(args.backup), to: HostName(args.to.clone()) };
    args.wait.submit(global, |daemon| daemon.queue_task(&args.wait.name, &task))
}

/// The output of `test-failover --json`.
#[derive(Serialize)]
struct FailoverResult {
    #[serde(flatten)]
    workload: WorkloadInfo,
    /// `None` if the event of the failover lacks its phases.
    takeover: Option<Takeover>,
}

pub fn test_failover(args: &TestFailoverArgs, global: &GlobalArgs) -> Result<()> {
    let name = &args.wait.name;
    let task = Task::Kill { side: replica_side(args.backup) };
    if args.backup || args.wait.no_wait {
        return args.wait.submit(global, |daemon| daemon.queue_task(name, &task));
    }
    let client = global.workload(name)?;
    let daemon = client.daemon()?;
    let last_event = daemon.events(0)?.last().map_or(0, |event| event.number);
    let job = wait::for_job(daemon, daemon.queue_task(name, &task)?)?;
    let workload = job.workload.map_or_else(|| client.info(), Ok)?.redacted();
    let is_failover = |event: &LoggedEvent| event.subject == *name && event.event.kind == EventKind::FailedOver;
    let failover = daemon.events(last_event)?.into_iter().find(is_failover);
    let takeover = failover.as_ref().and_then(|event| event.takeover);
    if takeover.is_none() {
        tracing::warn!("the cluster's events do not have the pause of this failover");
    }
    if global.json {
        return global.print(&FailoverResult { workload, takeover }, "");
    }
    if let Some(event) = &failover {
        println!("{}", sanitize(&events::describe(event)));
        let timeout = workload.spec.protection.failure_timeout;
        tracing::info!("if a host loses power, `detect` takes at least the failure timeout of {timeout}");
    }
    wait::print(global, &workload)
}
