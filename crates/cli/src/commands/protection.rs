//! The commands that change whether a workload has a backup, and where its replicas are.

use crate::global::GlobalArgs;
use crate::spec_args::StrategyArgs;
use crate::wait::{self, WaitArgs};
use anyhow::Result;
use clap::Args;
use pollux_api::{DesiredState, Error, ErrorCode, HostName, Request, Response, Side, Task, WorkloadInfo};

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

/// Whether a protection change has taken effect. For a stopped workload, storing the setting is enough.
fn is_applied(info: &WorkloadInfo) -> bool {
    info.desired != DesiredState::Running || info.has_requested_backups()
}

pub fn protect(args: &ProtectArgs, global: &GlobalArgs) -> Result<()> {
    let workload = global.workload(&args.wait.name)?;
    let strategy = args.strategy.applied_to(workload.info()?.spec.protection.strategy());
    if strategy.is_some() && workload.status().is_ok_and(|status| status.paused) {
        let message = format!("cannot change the strategy of {}: it is paused", workload.name);
        return Err(Error::new(ErrorCode::WrongState, message).hint("use `pollux vm resume`").into());
    }
    workload.endpoint.call(&Request::Protect { name: workload.name.clone(), enabled: true, strategy })?;
    args.wait.wait_and_print(global, "protect", |info| {
        let expected = info.spec.protection.strategy().with_defaults();
        is_applied(info)
            && (info.primary.is_none() || workload.status().is_ok_and(|status| status.strategy == expected))
    })
}

pub fn unprotect(args: &WaitArgs, global: &GlobalArgs) -> Result<()> {
    let request = Request::Protect { name: args.name.clone(), enabled: false, strategy: None };
    global.workload(&args.name)?.endpoint.call(&request)?;
    args.wait_and_print(global, "unprotect", is_applied)
}

pub fn switchover(args: &WaitArgs, global: &GlobalArgs) -> Result<()> {
    run_task(args, "switch over", Task::Switchover, global)
}

pub fn migrate(args: &MigrateArgs, global: &GlobalArgs) -> Result<()> {
    run_task(
        &args.wait,
        "migrate",
        Task::Migrate { side: replica_side(args.backup), to: HostName(args.to.clone()) },
        global,
    )
}

pub fn test_failover(args: &TestFailoverArgs, global: &GlobalArgs) -> Result<()> {
    run_task(&args.wait, "test", Task::Kill { side: replica_side(args.backup) }, global)
}

/// Submits a task. Waits until it has failed, or has succeeded and the workload again has the protection that its
/// specification requires.
fn run_task(args: &WaitArgs, verb: &str, task: Task, global: &GlobalArgs) -> Result<()> {
    let workload = global.workload(&args.name)?;
    let number = match workload.endpoint.call(&Request::Task { name: args.name.clone(), task })? {
        Response::Task(number) => number,
        other => return Err(other.into_unexpected_error().into()),
    };
    let failure = |info: &WorkloadInfo| info.done.clone().filter(|done| done.task == number)?.failure;
    let is_finished =
        |info: &WorkloadInfo| failure(info).is_some() || info.has_finished_task(number) && info.has_requested_backups();
    let info = wait::until(&workload, verb, |info| args.no_wait || is_finished(info))?;
    match failure(&info) {
        Some(cause) => {
            Err(Error::new(ErrorCode::StateNotReached, format!("cannot {verb} {}: {cause}", args.name)).into())
        }
        None => wait::print(global, &info),
    }
}
