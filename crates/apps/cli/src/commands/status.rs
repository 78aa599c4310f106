//! `pollux status`: shows one workload in detail, or the replicas on this host.

use super::protection;
use crate::global::GlobalArgs;
use crate::listeners::{ClosedPorts, closed_ports};
use crate::output::{format_time, or_dash, sanitize};
use anyhow::Result;
use clap::Args;
use pollux_api::spec::Machine;
use pollux_api::{
    ExitReason, Health, ReplicaRequest, ReplicaStatus, Role, RolloutState, Run, State, StoreFault, UnsupportedSyscall,
    WorkloadClient, WorkloadInfo,
};
use serde::Serialize;
use std::time::Duration;

/// The exit status if the command has worked, but has found a problem. `systemctl status` uses the same.
pub const EXIT_PROBLEM: u8 = 3;
/// How long a local process may take to respond. All replicas are queried in parallel.
const TIMEOUT: Option<Duration> = Some(Duration::from_secs(1));

#[derive(Args, Debug)]
pub struct StatusArgs {
    /// The workload [default: all replicas on this host]
    pub name: Option<String>,
    /// Show the backup's status instead of the primary's
    #[arg(long, requires = "name")]
    backup: bool,
}

#[derive(Serialize)]
struct WorkloadDetail {
    #[serde(flatten)]
    info: WorkloadInfo,
    replica: Option<ReplicaStatus>,
    unsupported: Vec<UnsupportedSyscall>,
    /// Empty unless a native workload has shown its sockets.
    closed_ports: Vec<ClosedPorts>,
}

/// `replica` is `None` if the process does not respond.
#[derive(Serialize)]
struct LocalReplica {
    instance: String,
    replica: Option<ReplicaStatus>,
}

/// Whether a workload is in the state that its specification and the operator ask for.
fn is_as_requested(info: &WorkloadInfo) -> bool {
    let has_failed = |run: &Run| run.exit.is_none_or(|exit| exit.status != 0 && exit.reason == ExitReason::Guest);
    match info.diagnosis.state {
        State::Protected => true,
        State::Unprotected => info.spec.protection.enabled != Some(true),
        State::Stopped => !info.runs.last().is_some_and(|run| has_failed(run) && run.cause == info.diagnosis.cause),
        _ => false,
    }
}

/// Returns the published ports of a running workload that no client can use.
fn find_closed_ports(workload: &WorkloadClient, info: &WorkloadInfo) -> Vec<ClosedPorts> {
    if info.spec.ports.is_empty() || !matches!(info.spec.machine, Machine::Native(_)) {
        return Vec::new();
    }
    // The rest of the status is still useful if the guest is busy, or the caller may not observe it.
    let sockets = pollux_diagnose::native_sockets(&workload.clone().with_timeout(TIMEOUT));
    sockets.map(|sockets| closed_ports(&info.spec.ports, &sockets)).unwrap_or_default()
}

pub fn run(args: &StatusArgs, global: &GlobalArgs) -> Result<u8> {
    let Some(name) = &args.name else { return show_host(global).map(|()| 0) };
    let workload = WorkloadClient { side: protection::replica_side(args.backup), ..global.workload(name)? };
    let info = workload.info()?;
    let replica = workload.status().ok();
    let closed_ports = if replica.is_some() { find_closed_ports(&workload, &info) } else { Vec::new() };
    // Only a running native workload (sandboxed Linux process) reports unsupported syscalls.
    let unsupported = match replica {
        Some(_) => workload.with_timeout(TIMEOUT).query(ReplicaRequest::Unsupported).unwrap_or_default(),
        None => Vec::new(),
    };
    let detail = WorkloadDetail { info: info.redacted(), replica, unsupported, closed_ports };
    global.print(&detail, describe(&detail).join("\n"))?;
    Ok(if is_as_requested(&detail.info) { 0 } else { EXIT_PROBLEM })
}

fn format_ms(ns: u64) -> String {
    format!("{:.1} ms", ns as f64 / 1e6)
}

fn describe(WorkloadDetail { info, replica, unsupported, closed_ports }: &WorkloadDetail) -> Vec<String> {
    let state = crate::colour::state(info.diagnosis.state);
    let mut lines = vec![format!("{}: {state} ({})", info.name, sanitize(&info.diagnosis.cause))];
    let mut add_line = |label: &str, value: String| lines.push(format!("  {label:<12} {}", sanitize(&value)));
    add_line("kind", info.kind.to_string());
    if let Machine::Native(native) = &info.spec.machine {
        add_line("threads", native.describe_threads());
        if let Some(cpus) = native.cpus {
            add_line("CPU limit", format!("{}, where `pollux doctor` finds control groups", f64::from(cpus)));
        }
    }
    if let Some(runner) = &info.runner {
        let advice = format!(" (old; `pollux runner upgrade {}` moves it to the current one)", info.name);
        add_line("runner", format!("{runner:.12}{}", if info.has_old_runner { &advice } else { "" }));
    }
    if info.created_ms.is_some() {
        add_line("restarts", info.restarts.to_string());
        add_line("failovers", info.failovers.to_string());
    }
    if let Some(rollout) = &info.rollout {
        let cause = rollout.cause.as_deref().unwrap_or_default();
        match rollout.state {
            RolloutState::Pending => add_line("last change", "not healthy for long enough yet".into()),
            RolloutState::Reverted => add_line("last change", format!("reverted: {cause}")),
            RolloutState::Failed => add_line("last change", format!("failed: {cause}")),
            RolloutState::Succeeded => {}
        }
    }
    match &info.health {
        Some(Health::Starting) => add_line("health", "not checked yet".into()),
        Some(Health::NotReady(cause)) => add_line("health", format!("not ready: {cause}")),
        Some(Health::Healthy) => add_line("health", "healthy".into()),
        Some(Health::Unhealthy(cause)) => add_line("health", format!("unhealthy: {cause}")),
        None => {}
    }
    for Run { host, exit, cause, .. } in info.runs.iter().rev() {
        let end = exit.map(|exit| format!(" at {} (status {})", format_time(exit.at_ms), exit.status));
        add_line("earlier run", format!("ended on {host}{}: {cause}", end.unwrap_or_default()));
    }
    if let Some(status) = replica {
        for container in &status.containers {
            add_line("container", format!("{}: {container}", container.name));
        }
        let paused = if status.paused { ", paused" } else { "" };
        add_line("replica", format!("{}{paused}, generation {}, pid {}", status.role, status.generation, status.pid));
        if status.uses_temporary_remus {
            add_line("strategy", format!("remus while a thread computes, then {}", status.strategy));
        } else {
            add_line("strategy", status.strategy.to_string());
        }
        if status.strategy.kind != pollux_api::spec::StrategyKind::Remus && !status.uses_temporary_remus {
            let [lag, max] = [status.log.lag_ns, status.log.lag_max_ns].map(format_ms);
            add_line("backup lag", format!("{lag}, at most {max}"));
        }
        add_line(
            "output hold",
            format!("{} median, {} p99", format_ms(status.outputs.hold.p50_ns), format_ms(status.outputs.hold.p99_ns)),
        );
        if let Some(bottleneck) = status.bottleneck {
            add_line("advice", bottleneck.advice("`parallel-threads`"));
        }
        if let Some(address) = &info.address {
            add_line("address", address.to_string());
        }
        for (index, port) in info.spec.ports.iter().enumerate() {
            add_line("port", format!("{} -> {}", status.ports.get(index).unwrap_or(&port.host), port.guest_port));
        }
        for ports in closed_ports {
            add_line("warning", ports.to_string());
        }
        let faults =
            status.devices.net_faults.iter().chain(&status.devices.hook_error).chain(&status.devices.address_error);
        for cause in faults {
            add_line("fault", cause.clone());
        }
        for slot in status.devices.disks_hung.iter() {
            add_line("fault", format!("disk {slot} does not respond"));
        }
        if let Some(time) = status.history.gap_ms.map(crate::output::format_time) {
            let effect =
                if status.history.is_recording { "later instants need a new snapshot" } else { "nothing is recorded" };
            add_line("warning", format!("the history on the primary's host has a gap at {time}; {effect}"));
        }
        if let Some(cause) = &status.history.error {
            add_line("fault", format!("the history cannot be written: {cause}"));
        }
        if status.history.is_short_of_space {
            add_line("warning", "the history's disk is short of space, so its oldest data is removed early".into());
        }
        if let Some(cause) = &status.history.snapshot_error {
            add_line("warning", format!("no scheduled snapshot: {cause}"));
        }
        let age_s = status.findings_age_ms.unwrap_or(0) as f64 / 1000.0;
        for finding in status.findings.iter().flatten() {
            add_line("finding", format!("{finding} (as of {age_s:.1} s ago)"));
        }
    }
    if let Some(observer) = &info.observer {
        add_line("observer", observer.host.as_ref().map_or("not being observed".into(), |host| format!("on {host}")));
        for warning in &observer.warnings {
            add_line("warning", warning.clone());
        }
        for finding in &observer.findings {
            add_line(
                "finding",
                format!("{} [{}, since {}]", finding.message, finding.kind, format_time(finding.found_ms)),
            );
        }
    } else if info.spec.watch.is_some() && replica.as_ref().is_some_and(|status| status.findings.is_none()) {
        add_line(
            "observer",
            format!("not being observed; in the foreground, run `pollux observe {} watch`", info.name),
        );
    }
    for UnsupportedSyscall { syscall, program, args, count } in unsupported {
        add_line("unsupported", format!("{syscall} by {program}, {count} times, first with {args:x?}"));
    }
    lines.extend(info.diagnosis.hint.iter().map(|hint| crate::errors::hint_line(hint)));
    lines
}

/// Explains why the replicas cannot use the store. It needs no daemon.
fn warn_of_store(replicas: &[LocalReplica], global: &GlobalArgs) -> Result<()> {
    let lacks_store = |status: &ReplicaStatus| {
        status.role == Role::Claiming || matches!(status.store_fault, Some(StoreFault::Unusable(_)))
    };
    let Some(waiting) = replicas.iter().find(|local| local.replica.as_ref().is_some_and(lacks_store)) else {
        return Ok(());
    };
    if global.json {
        return Ok(());
    }
    let Some(config) = global.find_config()? else { return Ok(()) };
    let url = global.host_state_dir().store(&config)?.url();
    let hint = pollux_api::store_hint(url.host());
    println!("{} waits for the store, or cannot reach it", waiting.instance);
    println!("{}", crate::errors::hint_line(&hint));
    Ok(())
}

/// Says why this host has no replica to show, and what to do next.
fn describe_idle_host(global: &GlobalArgs) -> String {
    let hint = |text: &str| crate::errors::hint_line(&global.complete_hint(text.into()));
    if global.client().is_in_cluster() {
        return format!("no replica runs on this host\n{}", hint("`pollux ls` lists the workloads of all hosts"));
    }
    let dir = global.host_state_dir();
    let hint = hint("`pollux run -d IMAGE` starts a workload, and `pollux cluster join TOKEN` joins a cluster");
    format!("nothing runs on this host, and it is in no cluster: {} has no configuration\n{hint}", dir.path().display())
}

fn show_host(global: &GlobalArgs) -> Result<()> {
    let client = global.client();
    let workloads = client.local_replicas()?;
    if workloads.is_empty() && !global.json {
        println!("{}", describe_idle_host(global));
        return Ok(());
    }
    let replicas: Vec<LocalReplica> = std::thread::scope(|scope| {
        let spawn_query = |workload: WorkloadClient| {
            (workload.name.clone(), scope.spawn(|| workload.with_timeout(TIMEOUT).status().ok()))
        };
        let threads: Vec<_> = workloads.into_iter().map(spawn_query).collect();
        threads
            .into_iter()
            .map(|(instance, thread)| LocalReplica { instance, replica: thread.join().ok().flatten() })
            .collect()
    });
    let header = ["INSTANCE", "ROLE", "PROTECTION", "GENERATION", "ICOUNT", "LAG", "HELD"];
    global.print_table(&replicas, header, |LocalReplica { instance, replica }| {
        let cell = |show: fn(&ReplicaStatus) -> String| or_dash(replica.as_ref().map(show));
        [
            instance.clone(),
            replica.as_ref().map_or("not responding".into(), |status| status.role.to_string()),
            cell(|status| status.protection.to_string()),
            cell(|status| status.generation.to_string()),
            cell(|status| status.machine.icount.to_string()),
            cell(|status| format_ms(status.log.lag_ns)),
            cell(|status| status.outputs.held.to_string()),
        ]
    })?;
    warn_of_store(&replicas, global)
}
