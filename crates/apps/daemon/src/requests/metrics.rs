//! The daemon's metrics, in the text format of Prometheus, version 0.0.4. Every scraper and `promtool` read it.
//!
//! Every host has the series of all hosts and workloads, so they remain while a workload or its host is down. The series
//! of a replica come from its own host. No label contains text from a guest, which could create unlimited series.

use crate::requests::handler::Handler;
use crate::requests::info;
use crate::store::records::{Store, now_ms};
use pollux_api::{DesiredState, Health, Histogram, HostInfo, HostState, ReplicaStatus, State, WorkloadInfo};
use pollux_cluster::{ClusterView, HostReport, Integrity, VolumeRecord};
use pollux_replica::LimitKind;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use std::fmt;
use std::os::unix::fs::MetadataExt;

pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The type of a metric, and the function that returns its value, if it has one.
enum Value<T> {
    Gauge(fn(&T) -> Option<f64>),
    Counter(fn(&T) -> Option<u64>),
    Histogram(fn(&T) -> Option<Histogram>),
    /// A counter for each value of a second label, which has this name.
    Counters(&'static str, fn(&T) -> Vec<(&'static str, u64)>),
}
use Value::{Counter, Gauge};

/// The name without the prefix `pollux_` and a counter's suffix `_total`, the help text, and the value.
type Metric<T> = (&'static str, &'static str, Value<T>);

/// A workload, with the gaps of its failovers and its switchovers to this host.
type Workload = (WorkloadInfo, [Histogram; 2]);
/// `None` if the process does not respond.
type Replica = Option<ReplicaStatus>;

fn flag(is_set: bool) -> Option<f64> {
    Some(is_set.into())
}

const DAEMON: [Metric<bool>; 1] = [(
    "store_up",
    "1 if the store could decide a failover; otherwise the series of hosts and workloads are old",
    Gauge(|up| flag(*up)),
)];

const HOSTS: [Metric<HostInfo>; 4] = [
    ("host_up", "1 if the host's daemon sends heartbeats", Gauge(|h| flag(h.is_up()))),
    ("host_faulty", "1 if the host's disk or its link does not work", Gauge(|h| flag(h.fault.is_some()))),
    ("host_draining", "1 if the host is up and accepts no replicas", Gauge(|h| flag(h.state == HostState::Draining))),
    (
        "host_workloads_at_risk",
        "The workloads that would stop if the host failed",
        Gauge(|h| Some(h.if_lost.stops.len() as f64)),
    ),
];

const HOST_SPACE: [Metric<HostReport>; 1] = [(
    "host_unpromised_bytes",
    "The host's free space that is not promised to a volume or a disk, rounded down",
    Gauge(|report| Some(report.unpromised_bytes as f64)),
)];

/// The state of a volume at one scrape.
#[derive(Debug)]
struct Volume {
    size_bytes: Option<u64>,
    /// Of this host's copy.
    allocated_bytes: Option<u64>,
    missing_copies: usize,
    damaged_copies: usize,
}

const VOLUMES: [Metric<Volume>; 4] = [
    ("volume_size_bytes", "The volume's size, unless it grows as needed", Gauge(|v| Some(v.size_bytes? as f64))),
    (
        "volume_allocated_bytes",
        "The space that this host's copy takes: the files, their metadata, and up to a sixth more",
        Gauge(|v| Some(v.allocated_bytes? as f64)),
    ),
    (
        "volume_missing_copies",
        "How many more copies the volume should have; 0 while its workload runs",
        Gauge(|v| Some(v.missing_copies as f64)),
    ),
    (
        "volume_damaged_copies",
        "The copies in which a scrub has found damage; 0 while its workload runs",
        Gauge(|v| Some(v.damaged_copies as f64)),
    ),
];

const WORKLOADS: [Metric<Workload>; 16] = [
    ("workload_desired", "1 if the workload should run", Gauge(|(w, _)| flag(w.desired == DesiredState::Running))),
    ("workload_running", "1 if the workload has a primary", Gauge(|(w, _)| flag(w.primary.is_some()))),
    (
        "workload_protected",
        "1 if the workload serves, and would survive the loss of any one host",
        Gauge(|(w, _)| flag(w.diagnosis.state == State::Protected)),
    ),
    (
        "workload_degraded",
        "1 if the workload runs, but some clients are not served or a takeover might fail",
        Gauge(|(w, _)| flag(w.diagnosis.state == State::Degraded)),
    ),
    (
        "workload_crash_loop",
        "1 if the workload keeps exiting or failing its health check",
        Gauge(|(w, _)| flag(w.diagnosis.state == State::CrashLoop)),
    ),
    (
        "workload_reverted",
        "1 if the workload's last change has failed, and was reverted",
        Gauge(|(w, _)| {
            flag(w.rollout.as_ref().is_some_and(|rollout| rollout.state == pollux_api::RolloutState::Reverted))
        }),
    ),
    (
        "workload_desired_backups",
        "The backups that the specification asks for",
        Gauge(|(w, _)| Some(w.desired_backups() as f64)),
    ),
    ("workload_backups", "The backups that could take over", Gauge(|(w, _)| Some(w.backups.len() as f64))),
    (
        "workload_healthy",
        "1 if the health check passes; absent without a check",
        Gauge(|(w, _)| flag(w.spec.health_check().map(|_| w.health == Some(Health::Healthy))?)),
    ),
    (
        "workload_observed",
        "1 if the workload's observer works; absent without a `[watch]`",
        Gauge(|(w, _)| flag(w.observer.as_ref()?.host.is_some())),
    ),
    (
        "findings",
        "The unresolved problems that the observer has found; absent without a `[watch]`",
        Gauge(|(w, _)| Some(w.observer.as_ref()?.findings.len() as f64)),
    ),
    (
        "workload_snapshot_interval_seconds",
        "The time between two scheduled snapshots; absent without them",
        Gauge(|(w, _)| Some(w.spec.history.as_ref()?.snapshot_interval?.0.as_secs_f64())),
    ),
    ("workload_restarts", "Automatic restarts", Counter(|(w, _)| Some(w.restarts))),
    ("workload_failovers", "Takeovers that no operator has requested", Counter(|(w, _)| Some(w.failovers))),
    (
        "failover_gap_seconds",
        "For each failover to this host, the time from the old primary's last message until the guest ran again",
        Value::Histogram(|(_, gaps)| Some(gaps[0])),
    ),
    (
        "switchover_gap_seconds",
        "The same for each switchover to this host",
        Value::Histogram(|(_, gaps)| Some(gaps[1])),
    ),
];

/// Returns the count of each limit of a native workload. A series that appeared with its first count would not rise.
fn limits_reached(replica: &Replica) -> Vec<(&'static str, u64)> {
    let Some(status) = replica.as_ref().filter(|status| status.runner.is_some()) else { return Vec::new() };
    let count = |name: &str| status.limits_reached.get(name).copied().unwrap_or(0);
    LimitKind::ALL.iter().map(|kind| (kind.name(), count(kind.name()))).collect()
}

const REPLICAS: [Metric<Replica>; 19] = [
    ("up", "1 if the replica responds", Gauge(|s| flag(s.is_some()))),
    (
        "primary",
        "1 if the replica is the primary, with or without a backup",
        Gauge(|s| flag(s.as_ref()?.role.is_primary())),
    ),
    (
        "paired",
        "1 if the replica is a backup, or a primary that has one",
        Gauge(|s| flag(s.as_ref()?.role.is_paired())),
    ),
    ("paused", "1 if an operator has paused the guest", Gauge(|s| flag(s.as_ref()?.paused))),
    (
        "generation",
        "The workload's generation, which increases with each failover",
        Gauge(|s| Some(s.as_ref()?.generation as f64)),
    ),
    (
        "limit_reached",
        "How often a native workload has reached the limit that the label `limit` names",
        Value::Counters("limit", limits_reached),
    ),
    (
        "lag_seconds",
        "Periodic samples of how far the backup's execution is behind this primary's",
        Value::Histogram(|s| Some(s.as_ref()?.log.lag_histogram)),
    ),
    (
        "output_delay_seconds",
        "How long each output has waited for the backup's acknowledgement",
        Value::Histogram(|s| Some(s.as_ref()?.outputs.hold_histogram)),
    ),
    (
        "held_outputs",
        "Outputs that wait for the backup's acknowledgement",
        Gauge(|s| Some(s.as_ref()?.outputs.held as f64)),
    ),
    (
        "hung_disks",
        "Disks with a request older than disk-timeout",
        Gauge(|s| Some(s.as_ref()?.devices.disks_hung.len() as f64)),
    ),
    (
        "damaged_files",
        "Files in volumes that are damaged and that no replica could repair; at most 10",
        Gauge(|s| Some(s.as_ref()?.devices.damaged_files.len() as f64)),
    ),
    (
        "repaired_blocks",
        "Damaged blocks that were replaced with another replica's",
        Counter(|s| Some(s.as_ref()?.devices.repaired_blocks)),
    ),
    (
        "claim_possible",
        "1 if the replica could write a claim to the store, as a failover needs",
        Gauge(|s| Some(f64::from(s.as_ref()?.store_fault.is_none()))),
    ),
    (
        "interfaces_down",
        "Network interfaces that are disconnected",
        Gauge(|s| Some(s.as_ref()?.devices.nets_down.len() as f64)),
    ),
    (
        "restore_point_age_seconds",
        "The age of the newest scheduled snapshot on this host; absent without one",
        Gauge(|s| Some(now_ms().saturating_sub(s.as_ref()?.history.restore_point_ms?) as f64 / 1e3)),
    ),
    ("steps", "Instructions of a VM, or syscalls of a native workload", Counter(|s| Some(s.as_ref()?.machine.icount))),
    ("sent_bytes", "Bytes sent to the other replicas", Counter(|s| Some(s.as_ref()?.log.sent_bytes))),
    ("dropped_packets", "Packets dropped on this host", Counter(|s| Some(s.as_ref()?.devices.packets_dropped))),
    ("guest_reboots", "Reboots of the guest", Counter(|s| Some(s.as_ref()?.machine.reboots))),
];

impl<T> Value<T> {
    /// Returns the whole name of the metric that has `name` in a table.
    fn full_name(&self, name: &str) -> String {
        let suffix = if matches!(self, Counter(_) | Self::Counters(..)) { "_total" } else { "" };
        format!("pollux_{name}{suffix}")
    }

    fn metric_type(&self) -> MetricType {
        match self {
            Gauge(_) => MetricType::Gauge,
            Counter(_) | Self::Counters(..) => MetricType::Counter,
            Self::Histogram(_) => MetricType::Histogram,
        }
    }
}

/// Returns the name, the type and the meaning of each metric, grouped by what its series describe.
#[must_use]
pub fn describe_metrics() -> [(&'static str, Vec<[String; 3]>); 5] {
    fn rows<T>(metrics: &[Metric<T>]) -> Vec<[String; 3]> {
        let row = |(name, help, value): &Metric<T>| {
            [value.full_name(name), value.metric_type().as_str().into(), (*help).into()]
        };
        metrics.iter().map(row).collect()
    }
    [
        ("The daemon", rows(&DAEMON)),
        ("Each host of the cluster, with the label `host`", [rows(&HOSTS), rows(&HOST_SPACE)].concat()),
        ("Each volume of the cluster, with the label `volume`", rows(&VOLUMES)),
        ("Each workload of the cluster, with the label `name`", rows(&WORKLOADS)),
        ("Each replica on this host, with the label `name`", rows(&REPLICAS)),
    ]
}

/// The state at one scrape. Each subject has the value of its label.
#[derive(Debug, Default)]
struct Scrape {
    is_store_up: bool,
    hosts: Vec<(String, HostInfo)>,
    reports: Vec<(String, HostReport)>,
    volumes: Vec<(String, Volume)>,
    workloads: Vec<(String, Workload)>,
    replicas: Vec<(String, Replica)>,
}

fn encode<T>(
    encoder: &mut DescriptorEncoder<'_>,
    metrics: &[Metric<T>],
    label: Option<&str>,
    subjects: &[(String, T)],
) -> fmt::Result {
    for (name, help, value) in metrics {
        // The library writes OpenMetrics, which describes a counter without its suffix `_total`, and adds that to each
        // sample. Here the description has the suffix, so the samples are written as a gauge's, which get none.
        let name = value.full_name(name);
        let mut family = encoder.encode_descriptor(&name, help, None, value.metric_type())?;
        for (subject_name, subject) in subjects {
            // Names of hosts, volumes and workloads have no character that needs an escape.
            let labels = Vec::from_iter(label.map(|label| (label, subject_name.as_str())));
            if let Value::Counters(second_label, values) = value {
                for (label_value, count) in values(subject) {
                    let labels = [&labels[..], &[(*second_label, label_value)]].concat();
                    family.encode_family(&labels)?.encode_gauge(&count)?;
                }
                continue;
            }
            let mut series = family.encode_family(&labels)?;
            match value {
                Value::Counters(..) => None,
                Gauge(value) => value(subject).map(|value| series.encode_gauge(&value)),
                Counter(value) => value(subject).map(|value| series.encode_gauge(&value)),
                Value::Histogram(value) => value(subject).map(|histogram| {
                    let sum = histogram.sum_ns as f64 / 1e9;
                    let count = histogram.counts.iter().sum();
                    series.encode_histogram::<NoLabelSet>(sum, count, &histogram.buckets(), None)
                }),
            }
            .transpose()?;
        }
    }
    Ok(())
}

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        encode(&mut encoder, &DAEMON, None, &[(String::new(), self.is_store_up)])?;
        encode(&mut encoder, &HOSTS, Some("host"), &self.hosts)?;
        encode(&mut encoder, &HOST_SPACE, Some("host"), &self.reports)?;
        encode(&mut encoder, &VOLUMES, Some("volume"), &self.volumes)?;
        encode(&mut encoder, &WORKLOADS, Some("name"), &self.workloads)?;
        encode(&mut encoder, &REPLICAS, Some("name"), &self.replicas)
    }
}

impl<S: Store> Handler<S> {
    fn measure_volume(&self, view: &ClusterView, volume: &VolumeRecord) -> Volume {
        let file = self.dir.volume_file(&volume.key());
        let damaged = volume.copies.values().filter(|copy| copy.integrity == Integrity::Damaged);
        Volume {
            size_bytes: volume.size,
            allocated_bytes: file.metadata().ok().map(|metadata| metadata.blocks().saturating_mul(512)),
            missing_copies: view.missing_copies(volume),
            damaged_copies: if view.is_final(volume) { damaged.count() } else { 0 },
        }
    }

    /// Returns the metrics. It takes up to 4 s if the store hangs, and 1 s more if a replica does.
    pub(crate) fn metrics(&mut self) -> String {
        let mut scrape = Scrape::default();
        if let Ok((view, snapshot)) = self.current_view() {
            let mut state = self.shared.lock();
            state.takeover_gaps.retain(|name, _| view.workloads.contains_key(name));
            let gaps = state.takeover_gaps.clone();
            drop(state);
            scrape.is_store_up = view.store.fault.is_none();
            scrape.hosts = view.hosts.values().map(|host| (host.name.0.clone(), info::host(&view, host))).collect();
            for (name, (_, record)) in &snapshot.records.workloads {
                let gaps = gaps.get(name).copied().unwrap_or_default();
                scrape.workloads.push((name.0.clone(), (info::stored_workload_info(&view, record), gaps)));
            }
            for volume in view.volumes.values().filter(|volume| !volume.is_deleted) {
                scrape.volumes.push((volume.name.clone(), self.measure_volume(&view, volume)));
            }
            scrape.reports = view.reports.into_iter().map(|(host, report)| (host.0, report)).collect();
        }
        let processes = self.dir.list_workloads().unwrap_or_default().into_iter().map(|name| self.dir.replica(&name));
        let processes: Vec<_> = processes.filter(|process| !process.is_dead()).collect();
        std::thread::scope(|scope| {
            let query = |process| {
                std::thread::Builder::new()
                    .spawn_scoped(scope, move || crate::host::process::ReplicaProcess::status(process).ok())
            };
            let threads: Vec<_> = processes.iter().map(query).collect();
            let statuses = threads.into_iter().map(|thread| thread.ok()?.join().ok()?);
            scrape.replicas = processes.iter().map(|process| process.name().0.clone()).zip(statuses).collect();
        });
        render(scrape)
    }
}

fn render(scrape: Scrape) -> String {
    let mut registry = Registry::default();
    let mut text = String::new();
    registry.register_collector(Box::new(scrape));
    // Writing to a string cannot fail.
    let _ = prometheus_client::encoding::text::encode_registry(&mut text, &registry);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn native_workload_has_a_series_for_each_limit() {
        let limits_reached = [("tasks".into(), 3)].into();
        let native = ReplicaStatus { runner: Some(String::new()), limits_reached, ..ReplicaStatus::default() };
        let replicas = vec![("db".into(), Some(native)), ("vm".into(), Some(ReplicaStatus::default()))];
        let text = render(Scrape { replicas, ..Scrape::default() });
        let series = Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix("pollux_limit_reached_total")));
        assert_eq!(series.len(), LimitKind::ALL.len(), "{text}");
        assert!(series.contains(&r#"{name="db",limit="tasks"} 3"#), "{text}");
    }

    #[test]
    fn only_a_replica_with_a_restore_point_reports_its_age() {
        let mut status = ReplicaStatus::default();
        status.history.restore_point_ms = Some(now_ms() - 3_600_000);
        let replicas = vec![("db".into(), Some(status)), ("other".into(), Some(ReplicaStatus::default()))];
        let text = render(Scrape { replicas, ..Scrape::default() });
        let series =
            Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix("pollux_restore_point_age_seconds")));
        assert_eq!(series.len(), 1, "{text}");
        let seconds: f64 = series[0].trim_start_matches(r#"{name="db"} "#).parse().expect("the value is a number");
        assert!((3500.0..7200.0).contains(&seconds), "{seconds}");
    }

    #[test]
    fn hung_replica_is_down() {
        let replicas = [("other", Some(ReplicaStatus::default())), ("hangs", None)];
        let text = render(Scrape {
            replicas: replicas.map(|(name, status)| (name.into(), status)).into(),
            ..Scrape::default()
        });
        let lines = |word| text.lines().filter(|line| line.contains(word)).collect::<Vec<_>>();
        assert_eq!(lines("hangs"), [r#"pollux_up{name="hangs"} 0.0"#]);
    }
}
