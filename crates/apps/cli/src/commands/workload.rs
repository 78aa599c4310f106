//! The commands that list, start, stop and remove workloads.

use crate::global::GlobalArgs;
use crate::output::{confirm, format_age, or_dash};
use crate::wait::{self, POLL_INTERVAL, WaitArgs};
use anyhow::Result;
use clap::Args;
use pollux_api::{DesiredState, Error, ErrorCode, Interval, ReplicaRequest, Route, WorkloadClient, WorkloadInfo};
use std::time::{Duration, Instant};

/// Timeout for a process to exit after its stop timeout.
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
    #[arg(short, long, alias = "time", value_name = "DURATION|SECONDS", value_parser = crate::time_args::parse_timeout, allow_negative_numbers = true)]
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
    print_list(all(global)?, global)
}

/// Returns the workloads of the cluster, and those in the foreground.
pub fn all(global: &GlobalArgs) -> Result<Vec<WorkloadInfo>> {
    let client = global.client();
    let mut workloads = if client.is_in_cluster() { client.daemon().list()? } else { Vec::new() };
    // Omit a workload that exits meanwhile or hangs; `pollux status` shows hung ones.
    let info = |workload: WorkloadClient| workload.with_timeout(Some(Duration::from_secs(1))).info().ok();
    workloads.extend(client.foreground_workloads()?.into_iter().filter_map(info));
    Ok(workloads)
}

pub fn print_list(workloads: Vec<WorkloadInfo>, global: &GlobalArgs) -> Result<()> {
    let workloads = Vec::from_iter(workloads.into_iter().map(WorkloadInfo::with_hidden_env));
    let header = ["NAME", "KIND", "STATE", "PRIMARY", "BACKUP", "ADDRESS", "RESTARTS", "FAILOVERS", "AGE"];
    global.print_table(&workloads, header, |info| {
        let backups = info.backups.iter().map(ToString::to_string).reduce(|list, host| format!("{list},{host}"));
        [
            info.name.clone(),
            format!("{}{}", info.kind, if info.has_old_runner { " (old runner)" } else { "" }),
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
    args.submit(global, |daemon| daemon.start(&args.name))
}

pub fn stop(args: &StopArgs, global: &GlobalArgs) -> Result<()> {
    let workload = global.workload(&args.wait.name)?;
    if workload.daemon().is_ok() {
        return args.wait.submit(global, |daemon| daemon.stop(&workload.name, args.timeout()));
    }
    match stop_replica(&workload, args)? {
        Some(info) => wait::print(global, &info),
        None => global.print_message(format_args!("{}: stopped", workload.name)),
    }
}

impl StopArgs {
    fn timeout(&self) -> Option<Interval> {
        if self.force { Some(Interval::millis(0)) } else { self.timeout }
    }
}

/// Stops a workload that no daemon manages. Returns its state if its process has not exited yet.
fn stop_replica(workload: &WorkloadClient, args: &StopArgs) -> Result<Option<WorkloadInfo>> {
    let limit = args.timeout().map_or_else(|| workload.spec().map(|spec| spec.stop_timeout), Ok)?.0;
    // A replica may exit before it responds.
    let result = workload.stop(args.timeout());
    let started = Instant::now();
    let limit = if result.is_ok() { limit + EXIT_TIMEOUT } else { EXIT_TIMEOUT / 4 };
    while matches!(&workload.route, Route::Replica(endpoint) if endpoint.is_listening()) {
        if args.wait.no_wait && result.is_ok() {
            return Ok(workload.info().ok());
        }
        if started.elapsed() > limit {
            result?;
            let message = format!("cannot stop {}: its process has not exited", workload.name);
            return Err(Error::new(ErrorCode::StateNotReached, message).into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(None)
}

pub fn restart(args: &StopArgs, global: &GlobalArgs) -> Result<()> {
    args.wait.submit(global, |daemon| daemon.restart(&args.wait.name, args.timeout()))
}

pub fn remove(args: &RmArgs, global: &GlobalArgs) -> Result<()> {
    let name = &args.wait.name;
    let workload = global.workload(&args.wait.name)?;
    let daemon = workload.daemon()?;
    let info = workload.info()?;
    let earlier = daemon.copies(name)?;
    let has_data = earlier.iter().any(|copy| copy.copy.is_some() && copy.set_aside.is_none());
    if args.volumes && has_data && !args.yes && (args.force || info.desired != DesiredState::Running) {
        confirm(&format!("remove {name}"), "the last copy of its data is deleted")?;
    }
    if args.force && info.desired != DesiredState::Deleted {
        // A host that is down cannot confirm the stop. The removal fails if the workload is known to run.
        let _ = wait::for_job(daemon, daemon.stop(name, Some(Interval::millis(0)))?);
    }
    let job = daemon.remove(name, args.volumes)?;
    if args.wait.no_wait {
        return global.print_message(format_args!("{name}: being removed"));
    }
    wait::for_job(daemon, job)?;
    let is_new = |copy: &pollux_api::CopyInfo| {
        earlier.iter().all(|old| (&old.host, &old.set_aside) != (&copy.host, &copy.set_aside))
    };
    let kept = daemon.copies(name).unwrap_or_default().into_iter().find(is_new);
    let place = kept.and_then(|copy| Some(format!("; its data is kept on {} in {}", copy.host, copy.set_aside?)));
    global.print_message(format_args!("{name}: removed{}", place.unwrap_or_default()))
}

pub fn set_paused(args: &NameArgs, paused: bool, global: &GlobalArgs) -> Result<()> {
    global.workload(&args.name)?.call(ReplicaRequest::Pause { paused })?;
    global.print_message(format_args!("{}: {}", args.name, if paused { "paused" } else { "resumed" }))
}
