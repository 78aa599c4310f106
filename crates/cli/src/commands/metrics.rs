//! `pollux status --prometheus`: what instances say of themselves, as metrics.
//!
//! Source: Prometheus, *Exposition formats*, version 0.0.4. No label holds a guest's words: it could make series without end.

use pollux_api::ReplicaStatus;

/// A name behind `pollux_`, what it says, and its value if an instance has one.
type Metric = (&'static str, &'static str, fn(&ReplicaStatus) -> Option<f64>);

const UP: &str = "up";
const METRICS: [Metric; 14] = [
    (UP, "Whether the instance answers", |_| Some(1.0)),
    ("live", "Whether it runs the VM", |s| Some(s.role.is_running().into())),
    ("protected", "Whether it is one of a pair", |s| Some(s.role.is_paired().into())),
    ("paused", "Whether its guest is paused", |s| Some(s.paused.into())),
    ("generation", "The VM's generation, which rises with each failover", |s| Some(s.generation as f64)),
    ("findings", "What is wrong in the guest; absent without an observer", |s| {
        Some(s.findings.as_ref()?.len() as f64)
    }),
    ("lag_seconds", "How far the backup is behind", |s| Some(s.log.lag_ns as f64 / 1e9)),
    ("held_outputs", "Outputs that wait for the backup", |s| Some(s.outputs.held as f64)),
    ("hung_disks", "Disks that do not answer", |s| Some(s.devices.disks_hung.len() as f64)),
    ("lost_networks", "Cards that reach no network", |s| Some(s.devices.nets_down.len() as f64)),
    ("steps_total", "Steps of the machine", |s| Some(s.machine.icount as f64)),
    ("sent_bytes_total", "Bytes sent to the other side", |s| Some(s.log.sent_bytes as f64)),
    ("dropped_packets_total", "Packets lost on this host", |s| Some(s.devices.packets_dropped as f64)),
    ("guest_restarts_total", "Reboots of the guest", |s| Some(s.machine.reboots as f64)),
];

/// Of instances by name; one without a status does not answer.
pub fn text(instances: &[(&str, Option<&ReplicaStatus>)]) -> String {
    let mut text = String::new();
    for (metric, help, of) in METRICS {
        let kind = if metric.ends_with("_total") { "counter" } else { "gauge" };
        text += &format!("# HELP pollux_{metric} {help}.\n# TYPE pollux_{metric} {kind}\n");
        for (name, status) in instances {
            if let Some(value) = status.map_or((metric == UP).then_some(0.0), of) {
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
    fn an_unwatched_guest_has_no_findings_metric_and_a_hung_replica_is_down() {
        let watched = ReplicaStatus { findings: Some(vec!["hung".into()]), ..ReplicaStatus::default() };
        let text = text(&[
            ("watched", Some(&watched)),
            ("other", Some(&ReplicaStatus::default())),
            ("h\"angs", None),
        ]);
        let lines = |word| text.lines().filter(|line| line.contains(word)).collect::<Vec<_>>();
        assert_eq!(lines("findings{"), [r#"pollux_findings{name="watched"} 1"#]);
        assert_eq!(lines("angs"), [r#"pollux_up{name="h\"angs"} 0"#]);
    }
}
