//! `pollux status --prometheus`: the status of replicas as Prometheus metrics.
//!
//! Source: Prometheus, *Exposition formats*, version 0.0.4. No label contains text from a guest, which could
//! otherwise create unlimited series.

use pollux_api::{DesiredState, ReplicaStatus, State, WorkloadInfo};

/// The name without the prefix `pollux_`, the help text, and a function that returns the value, if any.
pub type Metric<T = ReplicaStatus> = (&'static str, &'static str, fn(&T) -> Option<f64>);

const UP: &str = "up";
pub const METRICS: [Metric; 14] = [
    (UP, "1 if the replica responds", |_| Some(1.0)),
    ("primary", "1 if the replica is the primary, with or without a backup", |s| Some(s.role.is_primary().into())),
    ("protected", "1 if the workload has both a primary and a backup", |s| Some(s.role.is_paired().into())),
    ("paused", "1 if an operator has paused the guest", |s| Some(s.paused.into())),
    ("generation", "The workload's generation, which increases with each failover", |s| Some(s.generation as f64)),
    ("findings", "Faults detected in the guest; absent unless `pollux observe watch` runs", |s| {
        Some(s.findings.as_ref()?.len() as f64)
    }),
    ("lag_seconds", "How far the backup's execution is behind the primary's", |s| Some(s.log.lag_ns as f64 / 1e9)),
    ("held_outputs", "Outputs that wait for the backup's acknowledgement", |s| Some(s.outputs.held as f64)),
    ("hung_disks", "Disks with a request older than disk-timeout", |s| Some(s.devices.disks_hung.len() as f64)),
    ("interfaces_down", "Network interfaces that are disconnected", |s| Some(s.devices.nets_down.len() as f64)),
    ("steps_total", "Instructions of a VM, or syscalls of a native workload", |s| Some(s.machine.icount as f64)),
    ("sent_bytes_total", "Bytes sent to the other replica", |s| Some(s.log.sent_bytes as f64)),
    ("dropped_packets_total", "Packets dropped on this host", |s| Some(s.devices.packets_dropped as f64)),
    ("guest_reboots_total", "Reboots of the guest", |s| Some(s.machine.reboots as f64)),
];

/// The metrics that every host of a cluster has for each workload, whether or not it runs.
pub const WORKLOAD_METRICS: [Metric<WorkloadInfo>; 6] = [
    ("workload_desired", "1 if the workload should run", |w| Some((w.desired == DesiredState::Running).into())),
    ("workload_running", "1 if the workload has a primary", |w| Some(w.primary.is_some().into())),
    ("workload_protected", "1 if the workload serves, and would survive the loss of any one host", |w| {
        Some((w.diagnosis.state == State::Protected).into())
    }),
    ("workload_backups", "The backups that could take over", |w| Some(w.backups.len() as f64)),
    ("workload_restarts_total", "Automatic restarts", |w| Some(w.restarts as f64)),
    ("workload_failovers_total", "Takeovers that no operator has requested", |w| Some(w.failovers as f64)),
];

/// The Prometheus type of a metric.
pub fn metric_type(metric: &str) -> &'static str {
    if metric.ends_with("_total") { "counter" } else { "gauge" }
}

/// Renders the metrics of named replicas. A replica without a status is reported as down.
pub fn render(replicas: &[(&str, Option<&ReplicaStatus>)]) -> String {
    render_metrics(&METRICS, replicas)
}

/// Renders the metrics of the workloads that are in a cluster.
pub fn render_workloads(workloads: &[WorkloadInfo]) -> String {
    let managed = workloads.iter().filter(|info| info.created_ms.is_some());
    render_metrics(&WORKLOAD_METRICS, &managed.map(|info| (&*info.name, Some(info))).collect::<Vec<_>>())
}

fn render_metrics<T>(metrics: &[Metric<T>], replicas: &[(&str, Option<&T>)]) -> String {
    let mut text = String::new();
    for &(metric, help, value_of) in metrics {
        let kind = metric_type(metric);
        text += &format!("# HELP pollux_{metric} {help}.\n# TYPE pollux_{metric} {kind}\n");
        for (name, status) in replicas {
            if let Some(value) = status.map_or((metric == UP).then_some(0.0), value_of) {
                let name = name.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
                text += &format!("pollux_{metric}{{name=\"{name}\"}} {value}\n");
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unwatched_guest_has_no_problems_metric_and_hung_replica_is_down() {
        let watched = ReplicaStatus { findings: Some(vec!["hung".into()]), ..ReplicaStatus::default() };
        let output =
            render(&[("watched", Some(&watched)), ("other", Some(&ReplicaStatus::default())), ("h\"angs", None)]);
        let lines = |word| output.lines().filter(|line| line.contains(word)).collect::<Vec<_>>();
        assert_eq!(lines("findings{"), [r#"pollux_findings{name="watched"} 1"#]);
        assert_eq!(lines("angs"), [r#"pollux_up{name="h\"angs"} 0"#]);
    }
}
