//! The commands that list, start, stop and remove workloads.

use crate::errors;
use crate::global::GlobalArgs;
use crate::output::{confirm, format_age, or_dash};
use crate::upload;
use crate::wait::{self, POLL_INTERVAL, WaitArgs};
use anyhow::Result;
use clap::Args;
use pollux_api::allowlist::Allowlist;
use pollux_api::spec::Signal;
use pollux_api::{
    DesiredState, Error, ErrorCode, Interval, ReplicaRequest, Route, Run, State, WorkloadClient, WorkloadInfo,
};
use std::time::{Duration, Instant};

/// Timeout for a process to exit after its stop timeout.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
const SIGKILL: Signal = Signal(9);
/// How often `wait` asks for the state.
const WAIT_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Args, Debug)]
pub struct NameArgs {
    /// The workload
    pub name: String,
}

#[derive(Args, Clone, Debug)]
pub struct StopArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// How long the guest may take to shut down before it is stopped [default: its stop-timeout]
    #[arg(short, long, alias = "time", value_name = "DURATION|SECONDS", value_parser = crate::time_args::parse_timeout, allow_negative_numbers = true)]
    timeout: Option<Interval>,
    /// Kill the workload at once; for a VM, that is like a power loss
    #[arg(short, long, conflicts_with = "timeout")]
    force: bool,
}

#[derive(Args, Clone, Debug)]
pub struct RmArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// Stop the workload first if it is running
    #[arg(short, long)]
    force: bool,
    /// Also delete its anonymous volumes, such as the disks of a VM; named volumes stay
    #[arg(short, long)]
    volumes: bool,
    /// Delete them without a question
    #[arg(short, long, requires = "volumes")]
    yes: bool,
}

#[derive(Args, Debug)]
pub struct NamesArgs {
    /// The workloads
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
}

#[derive(Args, Debug)]
pub struct KillArgs {
    #[command(flatten)]
    workloads: NamesArgs,
    /// The signal for the first process; after SIGKILL or the stop-signal, the workload is not restarted
    #[arg(short, long, default_value_t = SIGKILL)]
    signal: Signal,
    /// Signal only this container, whose restart policy then applies; without it, SIGKILL ends all containers
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
}

// The arguments of a command for one workload, and the names of further workloads.
#[derive(Args, Debug)]
pub struct Several<T: Args> {
    #[command(flatten)]
    first: T,
    /// Further workloads
    #[arg(value_name = "NAME")]
    others: Vec<String>,
}

impl AsMut<WaitArgs> for WaitArgs {
    fn as_mut(&mut self) -> &mut WaitArgs {
        self
    }
}

impl AsMut<WaitArgs> for StopArgs {
    fn as_mut(&mut self) -> &mut WaitArgs {
        &mut self.wait
    }
}

impl AsMut<WaitArgs> for RmArgs {
    fn as_mut(&mut self) -> &mut WaitArgs {
        &mut self.wait
    }
}

impl<T: Args + AsMut<WaitArgs>> Several<T> {
    /// Runs `command` for each workload; see [`for_each_name`].
    pub fn run(mut self, verb: &str, command: fn(&T, &GlobalArgs) -> Result<()>, global: &GlobalArgs) -> Result<u8> {
        self.others.insert(0, self.first.as_mut().name.clone());
        for_each_name(&self.others, verb, global, |name| {
            self.first.as_mut().name = name.into();
            command(&self.first, global)
        })
    }
}

/// Calls `action` for each name, also after it has failed for one. Returns the exit status.
pub fn for_each_name(
    names: &[String],
    verb: &str,
    global: &GlobalArgs,
    mut action: impl FnMut(&str) -> Result<()>,
) -> Result<u8> {
    if let [name] = names {
        return action(name).map(|()| 0);
    }
    let mut status = 0;
    for name in names {
        if let Err(error) = action(name) {
            eprintln!("{}", errors::render(&errors::from_command(&error, &format!("{verb} {name}")), global.json));
            status = pollux_replica::exit::FAILED;
        }
    }
    Ok(status)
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
    let workloads = Vec::from_iter(workloads.into_iter().map(WorkloadInfo::redacted));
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

pub fn start(args: &WaitArgs, global: &GlobalArgs) -> Result<()> {
    let workload = global.workload(&args.name)?;
    if workload.info()?.desired == DesiredState::Stopped {
        upload::refresh_host_files(workload.daemon()?, &args.name)?;
    }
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
    let workload = global.workload(&args.wait.name)?;
    // The change has restarted a running workload.
    if upload::refresh_host_files(workload.daemon()?, &args.wait.name)? {
        return args.wait.submit(global, |daemon| daemon.start(&args.wait.name));
    }
    args.wait.submit(global, |daemon| daemon.restart(&args.wait.name, args.timeout()))
}

pub fn remove(args: &RmArgs, global: &GlobalArgs) -> Result<()> {
    let name = &args.wait.name;
    let workload = global.workload(&args.wait.name)?;
    let daemon = workload.daemon()?;
    let info = workload.info()?;
    let mut volumes = daemon.volumes(false)?;
    volumes.retain(|volume| volume.workload.as_ref() == Some(name));
    let has_data = volumes.iter().any(|volume| volume.is_anonymous);
    if args.volumes && has_data && !args.yes && (args.force || info.desired != DesiredState::Running) {
        confirm(&format!("remove {name}"), "the last copy of its data would be deleted")?;
    }
    if args.force && info.desired != DesiredState::Deleted {
        // A host that is down cannot confirm the stop. The removal fails if the workload is known to run.
        let _ = wait::for_job(daemon, daemon.stop(name, Some(Interval::millis(0)))?);
    }
    let job = daemon.remove(name, args.volumes)?;
    upload::save_allowlist(daemon, name, &Allowlist::new());
    if !args.wait.no_wait {
        wait::for_job(daemon, job)?;
    }
    if args.volumes {
        let deleted = volumes.iter().filter(|volume| volume.is_anonymous).map(|volume| volume.name.as_str());
        crate::commands::volume::objects::report_set_aside(daemon, deleted.chain([name.as_str()]));
    }
    if args.wait.no_wait {
        return global.print_message(format_args!("{name}: being removed"));
    }
    volumes.retain(|volume| !(args.volumes && volume.is_anonymous));
    let names = volumes.into_iter().map(|volume| volume.name).reduce(|list, name| format!("{list}, {name}"));
    let place = names.map(|names| format!("; its volumes stay: {names}"));
    global.print_message(format_args!("{name}: removed{}", place.unwrap_or_default()))
}

/// Like [`remove`]. With `--force`, as in Docker, a workload that does not exist is no error.
pub fn remove_if_present(args: &RmArgs, global: &GlobalArgs) -> Result<()> {
    let name = &args.wait.name;
    match global.workload(name).and_then(|workload| workload.info()) {
        Err(error) if args.force && error.code == ErrorCode::NotFound => {
            tracing::warn!("{}", error.message);
            Ok(())
        }
        _ => remove(args, global),
    }
}

pub fn kill(args: &KillArgs, global: &GlobalArgs) -> Result<u8> {
    for_each_name(&args.workloads.names, "kill", global, |name| {
        let workload = global.workload(name)?;
        let info = workload.info()?;
        let is_stopped = info.diagnosis.state == State::Stopped;
        anyhow::ensure!(
            !is_stopped,
            Error::new(ErrorCode::WrongState, format!("cannot kill {name}: it is not running"))
        );
        let request = ReplicaRequest::Signal { signal: args.signal, container: args.container.clone() };
        if args.signal != SIGKILL || args.container.is_some() {
            workload.call(request)?;
            return global.print_message(format_args!("{name}: {} sent", args.signal));
        }
        let wait = WaitArgs { name: name.into(), no_wait: false };
        stop(&StopArgs { wait, timeout: None, force: true }, global)
    })
}

/// Returns the exit status of a run. One whose replicas were all lost counts as killed.
pub fn exit_status(run: &Run) -> u8 {
    run.exit.map_or(128 + SIGKILL.0 as u8, |exit| exit.status)
}

/// Waits for the end of each workload's current run. A failover does not end it.
pub fn wait(args: &NamesArgs, global: &GlobalArgs) -> Result<u8> {
    for_each_name(&args.names, "wait for", global, |name| {
        let workload = global.workload(name)?;
        let daemon = workload.daemon()?;
        let mut info = daemon.workload(name)?;
        let earlier = info.runs.last().map(|run| run.number);
        loop {
            let ended = info.runs.iter().find(|run| Some(run.number) > earlier);
            if ended.is_some() || info.diagnosis.state == State::Stopped {
                let status = ended.or(info.runs.last()).map_or(0, exit_status);
                return global.print(&serde_json::json!({ "name": name, "exit_status": status }), status);
            }
            std::thread::sleep(WAIT_INTERVAL);
            match daemon.workload(name) {
                Ok(new) => info = new,
                // The daemon or the store restarts.
                Err(error) if matches!(error.code, ErrorCode::Unreachable | ErrorCode::StoreUnavailable) => {}
                Err(error) => return Err(error.into()),
            }
        }
    })
}

pub fn set_paused(args: &NamesArgs, paused: bool, global: &GlobalArgs) -> Result<u8> {
    for_each_name(&args.names, if paused { "pause" } else { "resume" }, global, |name| {
        global.workload(name)?.call(ReplicaRequest::Pause { paused })?;
        global.print_message(format_args!("{name}: {}", if paused { "paused" } else { "resumed" }))
    })
}
