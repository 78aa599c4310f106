//! `pollux status --prometheus`: what instances say of themselves, as metrics.
//!
//! Source: Prometheus, *Exposition formats*, version 0.0.4. No label holds a guest's words: it could make series without end.

use pollux_host::status::Status;

/// A name behind `pollux_`, what it says, and its value if an instance has one.
type Metric = (&'static str, &'static str, fn(&Status) -> Option<f64>);

const UP: &str = "up";
const METRICS: [Metric; 14] = [
    (UP, "Whether the instance answers", |_| Some(1.0)),
    ("live", "Whether it runs the VM", |s| Some(matches!(s.role.as_str(), "solo" | "primary").into())),
    ("protected", "Whether it is one of a pair", |s| Some(s.protected.into())),
    ("paused", "Whether its guest is paused", |s| Some(s.paused.into())),
    ("generation", "The VM's generation, which rises with each failover", |s| Some(s.generation as f64)),
    ("findings", "What is wrong in the guest; absent if nobody watches", |s| {
        Some(s.fresh_findings()?.len() as f64)
    }),
    ("lag_seconds", "How far the backup is behind", |s| Some(s.lag_ns as f64 / 1e9)),
    ("held_outputs", "Outputs that wait for the backup", |s| Some(s.held as f64)),
    ("hung_disks", "Disks that do not answer", |s| Some(s.disks_hung.len() as f64)),
    ("lost_networks", "Cards that reach no network", |s| Some(s.nets_down.len() as f64)),
    ("steps_total", "Steps of the machine", |s| Some(s.icount as f64)),
    ("sent_bytes_total", "Bytes sent to the other side", |s| Some(s.log_bytes as f64)),
    ("dropped_packets_total", "Packets lost on this host", |s| Some(s.packets_dropped as f64)),
    ("guest_restarts_total", "Reboots of the guest", |s| Some(s.restarts as f64)),
];

/// Of instances by name; one without a status does not answer.
pub fn text(instances: &[(String, Option<Status>)]) -> String {
    let mut text = String::new();
    for (metric, help, of) in METRICS {
        let kind = if metric.ends_with("_total") { "counter" } else { "gauge" };
        text += &format!("# HELP pollux_{metric} {help}.\n# TYPE pollux_{metric} {kind}\n");
        for (name, status) in instances {
            if let Some(value) = status.as_ref().map_or((metric == UP).then_some(0.0), of) {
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
    fn a_guest_that_nobody_watches_is_not_called_well_and_an_instance_that_hangs_is_down() {
        let of =
            |findings_ms| Some(Status { findings: vec!["hung".into()], findings_ms, ..Status::default() });
        let text =
            text(&[("watched".into(), of(u64::MAX)), ("once".into(), of(1)), ("h\"angs".into(), None)]);
        let lines = |word| text.lines().filter(|line| line.contains(word)).collect::<Vec<_>>();
        assert_eq!(lines("findings{"), [r#"pollux_findings{name="watched"} 1"#]);
        assert_eq!(lines("angs"), [r#"pollux_up{name="h\"angs"} 0"#]);
    }
}
