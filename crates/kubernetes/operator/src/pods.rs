//! Explains why the pods of a set are not ready, and reports a workload whose pods cannot. Performs no I/O.

use crate::resource::SET_LABEL;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodCondition, PodSpec};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use pollux_kubernetes::SetStatus;

/// The reasons for which a container waits during every normal start.
const NORMAL_WAITS: [&str; 2] = ["ContainerCreating", "PodInitializing"];

fn condition<'a>(pod: &'a Pod, kind: &str) -> Option<&'a PodCondition> {
    pod.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == kind)
}

pub(crate) fn is_ready(pod: &Pod) -> bool {
    condition(pod, "Ready").is_some_and(|ready| ready.status == "True")
}

pub(crate) fn has_ended(pod: &Pod) -> bool {
    matches!(pod.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed"))
}

/// Returns the names of the claims that `pod` has.
pub(crate) fn claim_names(pod: &PodSpec) -> Vec<&str> {
    let sources = pod.volumes.iter().flatten().filter_map(|volume| volume.persistent_volume_claim.as_ref());
    sources.map(|source| source.claim_name.as_str()).collect()
}

fn container_problem(container: &ContainerStatus) -> Option<String> {
    let waiting = container.state.as_ref()?.waiting.as_ref()?;
    let reason = waiting.reason.as_deref().filter(|reason| !NORMAL_WAITS.contains(reason))?;
    let last_words = container.last_state.as_ref().and_then(|state| state.terminated.as_ref()?.message.as_deref());
    let message = last_words.or(waiting.message.as_deref()).unwrap_or_default().trim();
    let lines: Vec<&str> = message.lines().collect();
    Some(format!("{reason}: {}", lines.join("; ")))
}

/// Returns why `pod` is not ready, if its own status says so. Otherwise only an Event can.
pub(crate) fn problem(pod: &Pod) -> Option<String> {
    let name = pod.name_any();
    if let Some(scheduled) = condition(pod, "PodScheduled").filter(|scheduled| scheduled.status == "False") {
        let cause = scheduled.message.as_deref().unwrap_or_default();
        let reminder =
            if pod.labels().contains_key(SET_LABEL) { ", and each pod of a set needs one of its own" } else { "" };
        return Some(format!("{name} has no node{reminder}: {cause}"));
    }
    let status = pod.status.as_ref()?;
    let mut containers = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    containers.find_map(container_problem).map(|problem| format!("{name} cannot start: {problem}"))
}

/// Returns whether `status` describes a workload that has ended with its pods, so that none of them can say so.
///
/// A pod that has written the status after it ceased to be ready is alive, and only its kubelet has failed.
pub(crate) fn is_status_orphaned(status: &SetStatus, pods: &[Pod]) -> bool {
    let written_at = status.update_time.as_ref().and_then(|text| text.parse::<Timestamp>().ok());
    let may_be_alive = |pod: &Pod| {
        let changed_at = condition(pod, "Ready").and_then(|ready| Some(ready.last_transition_time.as_ref()?.0));
        is_ready(pod) || (changed_at.is_some() && changed_at <= written_at)
    };
    let mut writers = pods.iter().filter(|pod| status.primary_pod.as_ref().is_none_or(|name| pod.name_any() == *name));
    !writers.any(may_be_alive)
}
