//! The commands that list, start, stop and remove workloads.

use super::recover;
use crate::global::GlobalArgs;
use crate::output::{confirm, format_age, or_dash};
use crate::wait::{self, POLL_INTERVAL, WaitArgs};
use anyhow::{Result, ensure};
use clap::Args;
use pollux_api::{
    DesiredState, Error, ErrorCode, Interval, ReplicaRequest, Request, State, WorkloadClient, WorkloadInfo,
};
use std::time::{Duration, Instant};

/// Timeout for a process to exit after its stop timeout, and for the hosts to remove a workload's files.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Args, Debug)]
pub struct NameArgs {
    /// The workload
    pub name: String,
}

#[derive(Args, Debug)]
pub struct StopArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// How long the guest may take to shut down before it is stopped [default: its stop-timeout]
    #[arg(short, long, value_name = "DURATION")]
    timeout: Option<Interval>,
    /// Stop the guest at once, like a power loss
    #[arg(short, long, conflicts_with = "timeout")]
    force: bool,
}

#[derive(Args, Debug)]
pub struct RmArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Stop the workload first if it is running
    #[arg(short, long)]
    force: bool,
    /// Also delete all copies of its volumes and disks
    #[arg(short, long)]
    volumes: bool,
    /// Delete them without a question
    #[arg(short, long, requires = "volumes")]
    yes: bool,
}

pub fn list(global: &GlobalArgs) -> Result<()> {
    let client = global.client();
    let mut workloads = if client.is_in_cluster() { client.daemon().list()? } else { Vec::new() };
    // Omit a workload that exits meanwhile or hangs; `pollux status` shows hung ones.
    let info = |workload: WorkloadClient| workload.with_timeout(Some(Duration::from_secs(1))).info().ok();
    workloads.extend(client.foreground_workloads()?.into_iter().filter_map(info));
    let workloads = Vec::from_iter(workloads.into_iter().map(WorkloadInfo::with_hidden_env));
    let header = ["NAME", "KIND", "STATE", "PRIMARY", "BACKUP", "ADDRESS", "RESTARTS", "FAILOVERS", "AGE"];
    global.print_table(&workloads, header, |info| {
        let backups = info.backups.iter().map(ToString::to_string).reduce(|list, host| format!("{list},{host}"));
        [
            info.name.clone(),
            info.kind.to_string(),
            info.diagnosis.state.to_string(),
            or_dash(info.primary.as_ref()),
            or_dash(backups),
            or_dash(info.address),
            info.restarts.to_string(),
            info.failovers.to_string(),
            or_dash(info.created_ms.map(format_age)),
        ]
    })
}

pub fn inspect(args: &NameArgs, global: &GlobalArgs) -> Result<()> {
    let spec = global.workload(&args.name)?.info()?.spec.without_image_copy();
    global.print(&spec, spec.to_toml()?.trim_end())
}

pub fn start(args: &WaitArgs, global: &GlobalArgs) -> Result<()> {
    global.workload(&args.name)?.endpoint.call(&Request::Start { name: args.name.clone() })?;
    args.wait_and_print(global, "start", WorkloadInfo::has_requested_backups)
}

pub fn stop(args: &StopArgs, global: &GlobalArgs) -> Result<()> {
    match stop_and_wait(&args.wait, args.timeout(), global)? {
        Some(info) => wait::print(global, &info),
        None => global.print_message(format_args!("{}: stopped", args.wait.name)),
    }
}

impl StopArgs {
    fn timeout(&self) -> Option<Interval> {
        if self.force { Some(Interval::millis(0)) } else { self.timeout }
    }
}

/// Stops a workload and returns its state. Returns `None` for a foreground workload, which no longer exists after it
/// stops.
fn stop_and_wait(args: &WaitArgs, timeout: Option<Interval>, global: &GlobalArgs) -> Result<Option<WorkloadInfo>> {
    let workload = global.workload(&args.name)?;
    let is_managed = workload.endpoint.socket() == global.client().daemon().socket();
    let limit = match timeout {
        None if !is_managed => workload.spec()?.stop_timeout.0,
        _ => timeout.map_or(Duration::ZERO, |timeout| timeout.0),
    };
    let stop_result = workload.endpoint.call(&Request::Stop { name: args.name.clone(), timeout });
    if is_managed {
        stop_result?;
        let is_done = |info: &WorkloadInfo| {
            args.no_wait || info.diagnosis.state == State::Stopped || info.desired == DesiredState::Running
        };
        let info = wait::until(&workload, "stop", is_done)?;
        let message = format!("cannot stop {}: another command has started it again", args.name);
        ensure!(info.desired != DesiredState::Running, Error::new(ErrorCode::StateNotReached, message));
        return Ok(Some(info));
    }
    // A replica may exit before it responds.
    let limit = if stop_result.is_ok() { limit + EXIT_TIMEOUT } else { EXIT_TIMEOUT / 4 };
    let started = Instant::now();
    while workload.endpoint.is_listening() {
        if args.no_wait && stop_result.is_ok() {
            return Ok(workload.info().ok());
        }
        if started.elapsed() > limit {
            stop_result?;
            let message = format!("cannot stop {}: its process has not exited", args.name);
            return Err(Error::new(ErrorCode::StateNotReached, message).into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(None)
}

/// Fails unless a daemon manages the workload. A foreground workload could be stopped, but not started again.
pub fn require_managed(name: &str, global: &GlobalArgs) -> Result<WorkloadClient> {
    let workload = global.workload(name)?;
    workload.endpoint.list()?;
    Ok(workload)
}

pub fn restart(args: &StopArgs, global: &GlobalArgs) -> Result<()> {
    let request = Request::Restart { name: args.wait.name.clone(), timeout: args.timeout() };
    global.workload(&args.wait.name)?.endpoint.call(&request)?;
    args.wait.wait_and_print(global, "restart", WorkloadInfo::has_requested_backups)
}

pub fn remove(args: &RmArgs, global: &GlobalArgs) -> Result<()> {
    let name = &args.wait.name;
    let workload = require_managed(name, global)?;
    let (info, earlier) = (workload.info()?, recover::copies(name, global)?);
    let has_data = earlier.iter().any(|copy| copy.copy.is_some() && copy.set_aside.is_none());
    if args.volumes && has_data && !args.yes && (args.force || info.desired != DesiredState::Running) {
        confirm(&format!("remove {name}"), "the last copy of its data is deleted")?;
    }
    if args.force {
        let is_done = |info: &WorkloadInfo| {
            info.primary.is_none() && (info.diagnosis.state == State::Stopped || info.diagnosis.hint.is_some())
        };
        workload.endpoint.call(&Request::Stop { name: name.clone(), timeout: Some(Interval::millis(0)) })?;
        wait::until(&workload, "stop", is_done)?;
    }
    workload.endpoint.call(&Request::Remove { name: name.clone(), delete_data: args.volumes })?;
    if args.wait.no_wait {
        return global.print_message(format_args!("{name}: being removed"));
    }
    let started = Instant::now();
    while !workload.info().is_err_and(|error| error.code == ErrorCode::NotFound) {
        if started.elapsed() > EXIT_TIMEOUT {
            let message = format!("cannot remove {name} yet: a host that is down still has its files");
            let hint = "they are removed when that host returns, or after `pollux cluster remove HOST --force`, which gives up the data on it";
            return Err(Error::new(ErrorCode::StateNotReached, message).hint(hint).into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let is_new = |copy: &pollux_api::CopyInfo| {
        earlier.iter().all(|old| (&old.host, &old.set_aside) != (&copy.host, &copy.set_aside))
    };
    let kept = recover::copies(name, global).unwrap_or_default().into_iter().find(is_new);
    let place = kept.and_then(|copy| Some(format!("; its data is kept on {} in {}", copy.host, copy.set_aside?)));
    global.print_message(format_args!("{name}: removed{}", place.unwrap_or_default()))
}

pub fn set_paused(args: &NameArgs, paused: bool, global: &GlobalArgs) -> Result<()> {
    global.workload(&args.name)?.call(ReplicaRequest::Pause { paused })?;
    global.print_message(format_args!("{}: {}", args.name, if paused { "paused" } else { "resumed" }))
}
