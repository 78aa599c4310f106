//! Writes the workload's state into the status of its set, and the cluster's events as Events of the set.
//!
//! Invariant: nothing is written unless something has changed.

use super::set::{self, ProtectedSet};
use super::{Observation, Pod, probes, workload};
use anyhow::Result;
use pollux_api::spec::Machine;
use pollux_api::{Bottleneck, Diagnosis, EventKind, HostName, LoggedEvent, State, WorkloadInfo};
use pollux_kubernetes::{API_VERSION, ConditionKind, KIND, Member, SetStatus};
use pollux_store::kubernetes::Method;
use serde_json::json;
use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

/// How long the workload must have had no primary before the status says so. That takes it out of its Services, which
/// a failover must not do.
const NO_PRIMARY_DELAY: Duration = Duration::from_secs(4);
/// The most events that are reported at a time. Older ones are left out.
const MAX_EVENTS: usize = 20;

const WARNINGS: [EventKind; 14] = [
    EventKind::StartFailed,
    EventKind::Restarted,
    EventKind::ChangeFailed,
    EventKind::SetAside,
    EventKind::StoreRestored,
    EventKind::RecordRepaired,
    EventKind::HostCloned,
    EventKind::BackupFailed,
    EventKind::FellBack,
    EventKind::Unprotected,
    EventKind::TaskFailed,
    EventKind::Finding,
    EventKind::LimitReached,
    EventKind::HostDown,
];

#[derive(Debug, Default)]
pub struct Reporter {
    /// Since when the workload has had no primary.
    no_primary_since: Option<Instant>,
    /// Whether the status has said so in that time.
    was_loss_reported: bool,
}

impl Reporter {
    /// `failure` is why this pod could not create or change the workload.
    pub fn report(
        &mut self,
        pod: &Pod,
        set: &ProtectedSet,
        observation: &Observation,
        failure: Option<&str>,
    ) -> Result<()> {
        let old = &set.status;
        if !self.speaks_for_set(pod, old, observation) {
            return Ok(());
        }
        let mut new = old.clone();
        new.members = members(pod, observation)?;
        match &observation.workload {
            Some(info) => describe_workload(pod, observation, info, &mut new),
            None => describe_creation(pod, observation, failure, &mut new),
        }
        if let Some(message) = failure {
            new.set_condition(ConditionKind::Applied, false, "Refused", message);
        }
        new.last_event = report_events(pod, old)?;
        if let Some(failovers) = new.failovers.filter(|count| *count > old.failovers.unwrap_or(0)) {
            let text = format!("the backup on {} has taken over", new.primary.as_deref().unwrap_or("another node"));
            create_event(pod, &format!("failover-{failovers}"), "Warning", "Failover", &text, SystemTime::now())?;
        }
        let Some(patch) = new.patch_from(old, &set.metadata.resource_version) else { return Ok(()) };
        let response = pod.api.request(Method::Patch, &format!("{}/status", set::object_path(pod)), Some(&patch))?;
        // After a conflict, the watch brings the newer status.
        if !response.is_conflict() {
            response.check()?;
            self.was_loss_reported |= observation.primary().is_none();
        }
        Ok(())
    }

    fn speaks_for_set(&mut self, pod: &Pod, status: &SetStatus, observation: &Observation) -> bool {
        if observation.primary().is_some() {
            *self = Self::default();
            return observation.is_leader(pod);
        }
        self.was_loss_reported |= status.primary_pod.is_none() && self.no_primary_since.is_some();
        let waited = self.no_primary_since.get_or_insert_with(Instant::now).elapsed();
        // Otherwise the operator reports the loss, if Kubernetes finds it too.
        let is_sure = match &status.primary_pod {
            Some(primary) if *primary == pod.name.0 => waited > NO_PRIMARY_DELAY,
            // That primary has written the status again, so it reaches the API server, although not this pod.
            Some(_) if self.was_loss_reported => false,
            Some(_) => waited > NO_PRIMARY_DELAY && observation.sees_majority(pod),
            None => true,
        };
        is_sure && observation.is_leader(pod)
    }
}

fn members(pod: &Pod, observation: &Observation) -> Result<Vec<Member>> {
    let trust = pod.dir.trust();
    let known = trust.known_peers()?;
    let mut members = Vec::new();
    for host in &observation.hosts {
        let key =
            if host.name == pod.name { Some(trust.key()?) } else { known.by_name(&host.name.0).map(|peer| peer.key) };
        if let (Some(key), Ok(address)) = (key, host.address.parse::<SocketAddr>()) {
            members.push(Member { name: host.name.0.clone(), ip: address.ip().to_string(), key: key.to_string() });
        }
    }
    Ok(members)
}

fn describe_creation(pod: &Pod, observation: &Observation, failure: Option<&str>, status: &mut SetStatus) {
    let waiting = match workload::missing_pods(pod, observation) {
        0 => "the workload is being created".into(),
        count => format!("the workload waits for {count} more pods; the condition PodsReady has the cause"),
    };
    status.set_not_running("Pending", failure.unwrap_or(&waiting));
}

/// Turns a hint for the administrator of hosts into one for the user of a set.
fn adapt_hint(hint: &str) -> String {
    let is_about_pods = ["pollux cluster token", "pollux serve daemon", "pollux runner import"];
    if is_about_pods.iter().any(|command| hint.contains(command)) {
        return "the condition PodsReady says which pod is missing".into();
    }
    if hint.contains("for example with `pollux apply`") {
        return "correct spec.template".into();
    }
    // A rollback would last only until the next change of the pods.
    let hint = hint.split("; `pollux rollback").next().unwrap_or(hint);
    hint.replace("`pollux ", "`kubectl pollux ")
}

fn describe_workload(pod: &Pod, observation: &Observation, info: &WorkloadInfo, status: &mut SetStatus) {
    let node_of = |name: &HostName| observation.hosts.iter().find(|host| host.name == *name)?.rack.clone();
    let Diagnosis { state, cause, hint } = &info.diagnosis;
    let state_name = format!("{state:?}");
    let message = hint.as_deref().map_or_else(|| cause.clone(), |hint| format!("{cause}; {}", adapt_hint(hint)));
    let backups: Vec<_> = info.backups.iter().filter_map(node_of).collect();
    status.state = Some(state_name.clone());
    status.primary = info.primary.as_ref().and_then(node_of);
    status.primary_pod = info.primary.as_ref().map(|name| name.0.clone());
    status.backup = (!backups.is_empty()).then(|| backups.join(","));
    status.failovers = info.failovers.try_into().ok();
    status.restarts = info.restarts.try_into().ok();
    let awaits_restart =
        *state == State::Restarting && info.primary.is_some() && !status.is_true(ConditionKind::Applied);
    if workload::has_revision(info, status.revision.as_ref()) && !awaits_restart {
        status.set_condition(ConditionKind::Applied, true, "Applied", "the workload has the current template");
    } else if status.is_true(ConditionKind::Applied) {
        let message = "the workload restarts with the new template once its primary is in a new pod";
        status.set_condition(ConditionKind::Applied, false, "Updating", message);
    }
    if info.primary.is_none() || matches!(state, State::Blocked | State::Starting) {
        status.set_condition(ConditionKind::Ready, false, &state_name, &message);
    } else if let Some(primary) = pod.local_primary() {
        status.generation = primary.generation.try_into().ok();
        describe_threads(&info.spec.machine, primary.bottleneck, status);
        match probes::readiness(pod, &primary) {
            Some(Ok(())) => status.set_condition(ConditionKind::Ready, true, "Running", "the workload serves"),
            Some(Err(cause)) => status.set_condition(ConditionKind::Ready, false, "ProbeFailed", &cause),
            // The result of the earlier primary holds until this one has its own.
            None => {}
        }
    }
    status.set_condition(ConditionKind::Protected, *state == State::Protected, &state_name, &message);
}

fn describe_threads(machine: &Machine, bottleneck: Option<Bottleneck>, status: &mut SetStatus) {
    let Machine::Native(native) = machine else { return };
    let is_parallel = native.cpu_count() > 1;
    let reason = match bottleneck {
        Some(Bottleneck::Checkpoints) => "WaitsForCheckpoints",
        Some(Bottleneck::OneCpu) => "WaitsForCpu",
        None if is_parallel => "SeveralCpus",
        None => "OneCpu",
    };
    let mut message = native.describe_threads();
    if let Some(bottleneck) = bottleneck {
        message = format!("{message}; {}", bottleneck.advice("spec.protection.parallelThreads"));
    }
    status.set_condition(ConditionKind::ParallelThreads, is_parallel, reason, &message);
}

/// Creates an Event for each new event of the cluster. Returns the number of the last one.
fn report_events(pod: &Pod, status: &SetStatus) -> Result<Option<i64>> {
    let events = pod.daemon.events(status.last_event.and_then(|number| number.try_into().ok()).unwrap_or(0))?;
    for LoggedEvent { number, at_ms, event, .. } in &events[events.len().saturating_sub(MAX_EVENTS)..] {
        let kind = if WARNINGS.contains(&event.kind) { "Warning" } else { "Normal" };
        let at = SystemTime::UNIX_EPOCH + Duration::from_millis(*at_ms);
        create_event(pod, &number.to_string(), kind, &format!("{:?}", event.kind), &event.text, at)?;
    }
    Ok(events.last().and_then(|last| last.number.try_into().ok()).or(status.last_event))
}

/// `id` makes the Event's name, so that two pods cannot both report it.
fn create_event(pod: &Pod, id: &str, kind: &str, reason: &str, text: &str, at: SystemTime) -> Result<()> {
    let namespace = &pod.store.namespace;
    let name = pod.workload_name();
    let uid = &pod.config.uid;
    let time = humantime::format_rfc3339_seconds(at.min(SystemTime::now())).to_string();
    let event = json!({
        "metadata": { "name": format!("{name}.{uid}.{id}") },
        "involvedObject": { "apiVersion": API_VERSION, "kind": KIND, "namespace": namespace, "name": name, "uid": uid },
        "type": kind,
        "reason": reason,
        "message": text,
        "source": { "component": "pollux", "host": pod.node },
        "firstTimestamp": time,
        "lastTimestamp": time,
        "count": 1,
    });
    let response = pod.api.request(Method::Post, &format!("/api/v1/namespaces/{namespace}/events"), Some(&event))?;
    // The status matters more than an Event, which a quota or the namespace's deletion may refuse.
    if let Some(error) = response.check().err()
        && !response.is_conflict()
    {
        tracing::warn!(%error, "cannot create an Event");
    }
    Ok(())
}
