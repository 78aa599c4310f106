//! The commands that change whether a workload has a backup, and where its replicas are.

use crate::global::GlobalArgs;
use crate::protection_args::StrategyArgs;
use crate::wait::WaitArgs;
use anyhow::Result;
use clap::Args;
use pollux_api::{HostName, ProtectionRequest, Side, Task};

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

pub fn test_failover(args: &TestFailoverArgs, global: &GlobalArgs) -> Result<()> {
    args.wait
        .submit(global, |daemon| daemon.queue_task(&args.wait.name, &Task::Kill { side: replica_side(args.backup) }))
}
