//! Writes the status of the set, and the cluster's events as Events of the set.
//!
//! Invariant: nothing is written unless something has changed.

use crate::observation::Observation;
use crate::{Pod, set, status};
use anyhow::Result;
use pollux_api::{EventKind, LoggedEvent};
use pollux_kubernetes::{API_VERSION, KIND, Member, SetStatus};
use pollux_store::kubernetes::Method;
use serde_json::json;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

/// The most events that are reported at a time. Older ones are left out.
const MAX_EVENTS: usize = 20;

const WARNINGS: [EventKind; 15] = [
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
    EventKind::ActionFailed,
    EventKind::LimitReached,
    EventKind::HostDown,
];

/// Returns whether the set now has the status that follows from `observation`. After a conflict, the watch brings the
/// newer one. `failure` is why this pod's last step has failed.
pub(crate) fn write(pod: &Pod, observation: &Observation, failure: Option<&str>) -> Result<bool> {
    let old = &observation.set.status;
    let mut new = status::describe(&pod.config, observation, failure);
    new.members = members(pod, observation)?;
    new.last_event = report_events(pod, old)?;
    if let Some(info) = &observation.workload
        && new.failovers > old.failovers.or(Some(0))
    {
        // A workload that is created again counts from 0.
        let id = format!("failover-{}-{}", info.created_ms.unwrap_or(0), info.failovers);
        let text = format!("the backup on {} has taken over", new.primary.as_deref().unwrap_or("another node"));
        create_event(pod, &id, "Warning", "Failover", &text, SystemTime::now())?;
    }
    Ok(set::write_status(pod, &observation.set, new)?)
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
    let since_1970 = at.min(SystemTime::now()).duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let time = pollux_api::format_rfc3339(since_1970, 0);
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
