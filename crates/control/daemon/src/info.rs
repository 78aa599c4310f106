//! Converts the cluster's records into the status types of the API.

use crate::records::WorkloadRecord;
use pollux_api::{HostInfo, HostState, WorkloadInfo};
use pollux_cluster::{ClusterView, Host, HostName};

pub(crate) fn workload_info(view: &ClusterView, record: &WorkloadRecord) -> WorkloadInfo {
    let state = &record.state;
    let has_process =
        |host: &&HostName| view.replica(host, &state.name).is_some_and(|replica| replica.state.has_process());
    WorkloadInfo {
        name: state.name.0.clone(),
        kind: record.spec.machine.kind(),
        desired: state.desired,
        diagnosis: view.diagnose(state),
        primary: view.primary_host(&state.name).cloned(),
        backup: state.backup.as_ref().map(|backup| backup.host.clone()),
        processes: view.reports.keys().filter(has_process).cloned().collect(),
        task: state.task.as_ref().map(|task| task.number),
        address: crate::network::address_of(record),
        done: state.done.clone(),
        spec: record.spec.clone(),
    }
}

pub(crate) fn host(view: &ClusterView, host: &Host) -> HostInfo {
    let live_report = |name| view.reports.get(name).filter(|_| view.is_alive(name));
    let report = live_report(&host.name);
    let replicas = report.into_iter().flat_map(|report| &report.replicas);
    let mut others = view.hosts.keys().filter_map(live_report);
    HostInfo {
        name: host.name.clone(),
        address: host.address.clone(),
        rack: host.rack.clone(),
        state: match report {
            None => HostState::Down,
            Some(_) if host.draining => HostState::Draining,
            Some(_) => HostState::Up,
        },
        software: report.map(|report| report.software.clone()),
        compatible: report.is_none_or(|own| others.all(|other| own.versions.overlaps(other.versions))),
        memory_bytes: report.map(|report| report.memory_bytes),
        cpus: report.map(|report| report.cpus),
        workloads: replicas.filter(|replica| replica.state.has_process()).map(|replica| replica.vm.0.clone()).collect(),
    }
}
