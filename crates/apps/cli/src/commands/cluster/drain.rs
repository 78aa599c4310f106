//! `pollux cluster drain`: prepares a host for maintenance.

use crate::global::GlobalArgs;
use crate::wait::{self, POLL_INTERVAL};
use anyhow::Result;
use clap::Args;
use pollux_api::{DaemonClient, Error, ErrorCode, HostConnections, HostName, Interval};
use std::fmt::Write;
use std::time::{Duration, Instant};

/// How long a host's gateway may take to learn of a drain, or of its end.
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between two requests for the connections that remain.
const CONNECTIONS_INTERVAL: Duration = Duration::from_millis(500);
const MAX_PRINTED_GROUPS: usize = 20;

#[derive(Args, Debug)]
pub struct DrainArgs {
    /// The host
    host: String,
    /// Allow replicas and connections on the host again
    #[arg(long, conflicts_with_all = ["no_wait", "wait_for_connections"])]
    undo: bool,
    /// Return once the cluster has accepted the request
    #[arg(long, conflicts_with = "wait_for_connections")]
    no_wait: bool,
    /// Also wait until the host has no connections, and fail if some remain after this time
    #[arg(long, value_name = "DURATION")]
    wait_for_connections: Option<Interval>,
}

/// By default, waits until the host has no replicas and the moved workloads have new backups, so that the host can be
/// switched off without leaving a workload unprotected.
pub fn run(args: DrainArgs, global: &GlobalArgs) -> Result<()> {
    let host = HostName(args.host);
    let daemon = global.daemon()?;
    if args.undo {
        daemon.undo_drain(&host)?;
        wait_until_open(&daemon, &host)?;
        if let Some(fault) = fault_of(&daemon, &host)? {
            return global.print_message(format_args!("{host} is no longer drained, but it is faulty: {fault}"));
        }
        return global.print_message(format_args!("{host} accepts replicas and connections again"));
    }
    let job = daemon.drain(&host)?;
    if args.no_wait {
        return global.print_message(format_args!("{host} is being drained"));
    }
    wait::for_job(&daemon, job)?;
    warn_of_stopped_workloads(&daemon, &host)?;
    let connections = match wait_for_connections(&daemon, &host, args.wait_for_connections) {
        Err(error) if error.code == ErrorCode::Unreachable && args.wait_for_connections.is_none() => {
            tracing::warn!("{}", error.message);
            return global.print_message(format_args!("{host} has no replicas"));
        }
        result => result?,
    };
    let message = describe(&host, &connections)?;
    if let Some(timeout) = args.wait_for_connections
        && !connections.groups.is_empty()
    {
        let error = Error::new(ErrorCode::StateNotReached, format!("cannot wait longer than {timeout}: {message}"));
        return Err(error
            .hint("the host stays drained; close these connections, or let them end with the host")
            .into());
    }
    global.print(&serde_json::json!({ "message": message, "connections": connections }), &message)
}

/// Returns why `host` is faulty. Its daemon may then be unable to tell its gateway of a drain, or of its end.
fn fault_of(daemon: &DaemonClient, host: &HostName) -> Result<Option<String>, Error> {
    Ok(daemon.hosts()?.hosts.into_iter().find(|info| info.name == *host).and_then(|info| info.fault))
}

/// Waits until `host` accepts clients again, so that a script can drain the next one. A host that is down or faulty does so
/// later.
fn wait_until_open(daemon: &DaemonClient, host: &HostName) -> Result<(), Error> {
    let started = Instant::now();
    while daemon.connections(host).is_ok_and(|connections| connections.accepts_clients == Some(false)) {
        if fault_of(daemon, host)?.is_some() {
            break;
        }
        if started.elapsed() > GATEWAY_TIMEOUT {
            let error = Error::new(ErrorCode::StateNotReached, format!("{host} still refuses new connections"));
            return Err(error.hint("check that it reaches the store, and does not shut down"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn warn_of_stopped_workloads(daemon: &DaemonClient, host: &HostName) -> Result<()> {
    for name in daemon.list()?.into_iter().filter(|info| info.primary.is_none()).map(|info| info.name) {
        let newest = daemon.copies(&name)?.into_iter().next();
        if newest.is_some_and(|newest| newest.host == *host && newest.copy.is_some() && newest.set_aside.is_none()) {
            tracing::warn!(
                "{host} still has the newest disks of {name}, which does not run; `pollux start {name}` moves them"
            );
        }
    }
    Ok(())
}

/// Waits until `host` refuses clients, and then at most `timeout` until it has no connections. Returns those that remain.
fn wait_for_connections(
    daemon: &DaemonClient,
    host: &HostName,
    timeout: Option<Interval>,
) -> Result<HostConnections, Error> {
    let started = Instant::now();
    loop {
        let connections = daemon.connections(host)?;
        if connections.accepts_clients == Some(true) && fault_of(daemon, host)?.is_none() {
            if started.elapsed() > GATEWAY_TIMEOUT {
                let error = Error::new(ErrorCode::StateNotReached, format!("{host} still accepts new connections"));
                return Err(error.hint("check that it reaches the store, and that the drain was not undone"));
            }
            std::thread::sleep(POLL_INTERVAL);
        } else if connections.groups.is_empty() || timeout.is_none_or(|timeout| started.elapsed() >= timeout.0) {
            return Ok(connections);
        } else {
            std::thread::sleep(CONNECTIONS_INTERVAL);
        }
    }
}

fn describe(host: &HostName, connections: &HostConnections) -> Result<String> {
    if connections.groups.is_empty() {
        return Ok(format!("{host} has no replicas and no connections"));
    }
    let HostConnections { inbound, outbound, groups, .. } = connections;
    let mut text = format!(
        "{host} has no replicas; {inbound} inbound and {outbound} outbound connections stay open until it goes down"
    );
    for group in groups.iter().take(MAX_PRINTED_GROUPS) {
        let (from, to) =
            if group.is_outbound { (&group.workload, &group.remote) } else { (&group.remote, &group.workload) };
        write!(text, "\n{:>7} from {from} to {to}, port {}", group.count, group.port)?;
    }
    if groups.len() > MAX_PRINTED_GROUPS {
        text.push_str("\n--json lists more");
    }
    Ok(text)
}
