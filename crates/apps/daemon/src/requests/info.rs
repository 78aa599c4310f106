//! Converts the cluster's records into the status types of the API.

use crate::store::records::{StoredWorkload, WorkloadRecord};
use pollux_api::{FindingInfo, HostInfo, HostLoss, HostState, ObserverInfo, WorkloadInfo};
use pollux_arbiter::kv::StoreHealth;
use pollux_cluster::{ClusterView, Host, HostName, ReplicaState, StoreMember, StoreStatus};
use std::net::{SocketAddr, ToSocketAddrs};

/// Like [`workload_info`]. The API requires a specification, so a newer record is shown with the default one.
pub(crate) fn stored_workload_info(view: &ClusterView, stored: &StoredWorkload) -> WorkloadInfo {
    match stored {
        StoredWorkload::Known(record) => workload_info(view, record),
        StoredWorkload::Newer { .. } => {
            let state = stored.view_state().into_owned();
            workload_info(view, &WorkloadRecord { state, ..WorkloadRecord::default() })
        }
    }
}

pub(crate) fn workload_info(view: &ClusterView, record: &WorkloadRecord) -> WorkloadInfo {
    let state = &record.state;
    let primary = view.primary_host(&state.name);
    let backups = view.backup_hosts(state);
    let runner = primary.and_then(|host| view.replica(host, &state.name)?.runner.as_ref());
    let current_runner = primary.and_then(|host| view.reports.get(host)?.current_runner.as_ref());
    WorkloadInfo {
        name: state.name.0.clone(),
        kind: record.spec.machine.kind(),
        desired: state.requested.desired,
        diagnosis: view.diagnose(state),
        primary: primary.cloned(),
        is_changing: state.phase.start().is_some()
            || state.task.is_some()
            || state.backups.len() != backups.len()
            || state.pending_backup().is_some()
            || state.phase.awaits_backup()
            || view.is_leaving_store_host(state),
        is_stale: view.store.fault.is_some(),
        backups: backups.into_iter().cloned().collect(),
        processes: view.hosts_in_use(state).into_iter().cloned().collect(),
        task: state.task.as_ref().map(|task| task.number),
        address: crate::network::address_of(record),
        done: state.done.clone(),
        rollout: state.rollout.clone(),
        health: primary.and_then(|host| view.replica(host, &state.name)?.health.clone()),
        observer: record.spec.watch.as_ref().map(|_| observer_info(view, record)),
        runner: runner.cloned(),
        has_old_runner: runner.is_some() && runner != current_runner,
        restarts: state.restarts,
        failovers: state.failovers,
        runs: state.runs.clone(),
        created_ms: Some(record.created_ms),
        spec: record.spec.clone(),
    }
}

fn observer_info(view: &ClusterView, record: &WorkloadRecord) -> ObserverInfo {
    let mut info = ObserverInfo::default();
    for (host, replica) in view.replicas(&record.state.name) {
        let Some(observer) = &replica.observer else { continue };
        if observer.is_observing && (info.host.is_none() || view.observer_host(&record.state) == Some(host)) {
            info.host = Some(host.clone());
        }
        info.warnings.extend(observer.warning.iter().map(|warning| format!("{host}: {warning}")));
    }
    for open in record.observation.of_run(record.state.ended_number) {
        info.findings.push(FindingInfo {
            kind: open.id.kind.clone(),
            message: open.message.clone(),
            found_ms: open.found_ms,
        });
    }
    info
}

/// Converts the condition of the store's servers, and finds the cluster hosts that run them.
pub(crate) fn store_status(view: &ClusterView, health: StoreHealth) -> StoreStatus {
    if let Some(host) = &view.store_host {
        let member = StoreMember { address: host.0.clone(), host: Some(host.clone()), is_up: health.fault.is_none() };
        return StoreStatus { fault: health.fault, members: vec![member] };
    }
    let member = |(address, is_up): (String, bool)| {
        // Hosts that share the loopback interface are not separate machines.
        let ips: Vec<_> = address
            .to_socket_addrs()
            .into_iter()
            .flatten()
            .map(|address| address.ip())
            .filter(|ip| !ip.is_loopback())
            .collect();
        let host = view
            .hosts
            .values()
            .find(|host| host.address.parse::<SocketAddr>().is_ok_and(|address| ips.contains(&address.ip())));
        StoreMember { host: host.map(|host| host.name.clone()), address, is_up }
    };
    StoreStatus { fault: health.fault, members: health.members.into_iter().map(member).collect() }
}

/// Returns what would happen if `host` failed now.
pub(crate) fn host_loss(view: &ClusterView, host: &HostName) -> HostLoss {
    let mut loss = HostLoss { stops_store: !view.store.survives_loss_of(&[host]), ..HostLoss::default() };
    for (name, workload) in &view.workloads {
        let is_primary = view.primary_host(name) == Some(host);
        let backups = view.backup_hosts(workload);
        let could_serve = |backup: &&HostName| view.judge(backup, name).is_fit();
        let list = match (is_primary, backups.contains(&host)) {
            (false, false) => continue,
            _ if loss.stops_store => &mut loss.stops,
            (false, true) => &mut loss.loses_backup,
            _ if backups.iter().any(could_serve) => &mut loss.fails_over,
            _ => &mut loss.stops,
        };
        list.push(name.0.clone());
    }
    for (name, workload) in &view.workloads {
        let is_published = workload.requirements.has_published_ports && view.primary_host(name).is_some();
        if is_published && !view.is_draining(host) && !loss.stops.contains(&name.0) {
            loss.loses_clients.push(name.0.clone());
        }
    }
    loss
}

pub(crate) fn host(view: &ClusterView, host: &Host) -> HostInfo {
    let live_report = |name| if view.is_alive(name) { view.reports.get(name) } else { None };
    let report = live_report(&host.name);
    let replicas = report.into_iter().flat_map(|report| &report.replicas);
    let mut others = view.hosts.keys().filter_map(live_report);
    let fault = view.host_defect(&host.name).map(|defect| defect.to_string());
    HostInfo {
        name: host.name.clone(),
        address: host.address.clone(),
        rack: host.rack.clone(),
        state: match report {
            Some(_) if view.is_draining(&host.name) => HostState::Draining,
            _ if fault.is_some() => HostState::Faulty,
            Some(_) if view.is_suspect(&host.name) => HostState::Suspect,
            Some(_) => HostState::Up,
            None => HostState::Down,
        },
        fault,
        software: report.map(|report| report.software.clone()),
        compatible: report.is_none_or(|report| others.all(|other| report.versions.overlaps(other.versions))),
        memory_bytes: report.map(|report| report.memory_bytes),
        cpus: report.map(|report| report.cpus),
        unpromised_bytes: report.map(|report| report.unpromised_bytes),
        if_lost: report.map(|_| host_loss(view, &host.name)).unwrap_or_default(),
        api_url: view.reports.get(&host.name).and_then(|last| last.api_url.clone()),
        publish_address: report.and_then(|report| report.publish_address),
        joining: replicas
            .clone()
            .filter(|(_, replica)| matches!(replica.state, ReplicaState::Waiting | ReplicaState::Joining))
            .map(|(name, _)| name.0.clone())
            .collect(),
        workloads: replicas
            .filter(|(_, replica)| replica.state.has_process())
            .map(|(name, _)| name.0.clone())
            .collect(),
    }
}
