//! The status of a `ProtectedSet`.
//!
//! The pod with the primary writes what the workload does, so the status is current without the operator. The operator
//! writes what it has made of the specification, and reports a workload whose pods cannot. Each writer changes the
//! status that it has read, on the condition that the resource is unchanged.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::time::SystemTime;

/// The most characters in the message of a condition.
const MAX_MESSAGE_CHARS: usize = 8192;

/// The state of the workload.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SetStatus {
    /// The `metadata.generation` that the operator has last processed.
    pub observed_generation: Option<i64>,
    /// 1 while the set has pods, and otherwise 0.
    pub replicas: Option<i32>,
    /// A digest of the template that the workload should run.
    pub revision: Option<String>,
    /// The digest with which the guest that runs now was started.
    pub running_revision: Option<String>,
    /// Where the current data is. The workload runs only in the phase InSet.
    pub data: Option<DataPhase>,
    /// The claims of the plain workload that the operator has found before the import.
    #[serde(default)]
    pub plain_claims: Vec<String>,
    /// The pod that has the claims during an import or an export.
    pub transfer: Option<Transfer>,
    /// The ID of the last transfer that is complete and durable.
    pub completed_transfer: Option<String>,
    /// Protected, Protecting, Unprotected, Degraded, Blocked, Starting, Restarting, CrashLoop, Stopping, Stopped, Down,
    /// Pending or Invalid. The conditions have the cause.
    pub state: Option<String>,
    /// The node that runs the workload.
    pub primary: Option<String>,
    /// The pod on that node.
    pub primary_pod: Option<String>,
    /// The nodes of the backups that could take over now, separated by commas.
    pub backup: Option<String>,
    /// The primary's generation, which increases with each start, takeover and loss of a backup.
    pub generation: Option<i64>,
    /// The number of takeovers after a failure.
    pub failovers: Option<i64>,
    /// How often the workload was started again, and so has lost its memory.
    pub restarts: Option<i64>,
    /// When the fields from `state` to `restarts` last changed.
    pub update_time: Option<String>,
    /// The number of the pods' last event that was reported as an Event.
    pub last_event: Option<i64>,
    /// The pods, for the gateways of the nodes.
    #[serde(default)]
    pub members: Vec<Member>,
    /// Accepted, Differences, Waiting, PodsReady, Applied, Available, Ready, Protected and ParallelThreads.
    #[serde(default)]
    pub conditions: Vec<Condition>,
}

/// Where the current data of a set is. The operator decides it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, schemars::JsonSchema)]
pub enum DataPhase {
    /// In the claims of the plain workload, from which the pods copy it.
    Importing,
    /// In the set's volumes, if it has any.
    InSet,
    /// In the set's volumes. The pods stop the workload, and copy the data to the claims of the plain workload.
    Exporting,
    /// In the claims of the plain workload. The set has no pods.
    Released,
}

/// A pod that has the claims of the plain workload.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Transfer {
    /// The pod's UID.
    pub id: String,
    /// The pod's IP address.
    pub ip: String,
    /// The volumes to copy.
    pub volumes: Vec<String>,
}

/// A pod of the set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Member {
    /// The pod's name.
    pub name: String,
    /// The pod's IP address.
    pub ip: String,
    /// The public key with which the pod authenticates itself.
    pub key: String,
}

/// One aspect of the state, as in `meta.k8s.io/v1`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Condition {
    /// The aspect.
    #[serde(rename = "type")]
    pub kind: String,
    /// True or False.
    pub status: String,
    /// One word for programs.
    pub reason: String,
    /// The cause, and what to change.
    pub message: String,
    /// When `status` last changed.
    pub last_transition_time: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConditionKind {
    /// The operator can honour the specification.
    Accepted,
    /// The message lists what the workload does differently from a pod. It is no fault.
    Differences,
    /// The data cannot move to or from the set yet. The condition exists only while that is so.
    Waiting,
    /// All pods of the set are ready.
    PodsReady,
    /// The workload has the current template.
    Applied,
    /// The workload runs with any template, and passes its readiness probes. It decides the Services' endpoints.
    Available,
    /// The current generation is accepted and applied, and serves through its Services. Only the operator makes it true.
    Ready,
    /// The workload serves, and would survive the loss of any one node.
    Protected,
    /// The workload's threads run in parallel. Neither value is a fault.
    ParallelThreads,
}

fn now() -> String {
    pollux_api::format_rfc3339(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(), 0)
}

impl SetStatus {
    /// Returns the condition, if a writer has set it.
    #[must_use]
    pub fn condition(&self, kind: ConditionKind) -> Option<&Condition> {
        let kind = format!("{kind:?}");
        self.conditions.iter().find(|condition| condition.kind == kind)
    }

    /// Returns whether the condition exists and holds.
    #[must_use]
    pub fn is_true(&self, kind: ConditionKind) -> bool {
        self.condition(kind).is_some_and(|condition| condition.status == "True")
    }

    pub fn remove_condition(&mut self, kind: ConditionKind) {
        let kind = format!("{kind:?}");
        self.conditions.retain(|condition| condition.kind != kind);
    }

    /// Adds or replaces a condition. It keeps its time unless `holds` has changed.
    pub fn set_condition(&mut self, kind: ConditionKind, holds: bool, reason: &str, message: &str) {
        let mut new = Condition {
            kind: format!("{kind:?}"),
            status: if holds { "True" } else { "False" }.into(),
            reason: reason.into(),
            message: message.chars().take(MAX_MESSAGE_CHARS).collect(),
            last_transition_time: now(),
        };
        let Some(old) = self.conditions.iter_mut().find(|old| old.kind == new.kind) else {
            self.conditions.push(new);
            return;
        };
        if old.status == new.status {
            new.last_transition_time.clone_from(&old.last_transition_time);
        }
        *old = new;
    }

    /// Records that the workload does not run.
    pub fn set_not_running(&mut self, state: &str, message: &str) {
        self.state = Some(state.into());
        self.primary = None;
        self.primary_pod = None;
        self.backup = None;
        self.running_revision = None;
        self.set_condition(ConditionKind::Available, false, state, message);
        self.set_condition(ConditionKind::Protected, false, state, message);
    }

    /// Returns why the current generation does not serve, as a reason and a message.
    #[must_use]
    pub fn unready_cause(&self) -> Option<(String, String)> {
        if let Some(waiting) = self.condition(ConditionKind::Waiting)
            && self.is_true(ConditionKind::Accepted)
        {
            return Some(("Waiting".into(), waiting.message.clone()));
        }
        for kind in [ConditionKind::Accepted, ConditionKind::Available, ConditionKind::Applied] {
            match self.condition(kind) {
                Some(condition) if condition.status == "True" => {}
                Some(condition) => return Some((condition.reason.clone(), condition.message.clone())),
                None => return Some(("Pending".into(), "the workload has not started".into())),
            }
        }
        if self.data != Some(DataPhase::InSet) {
            return Some(("Releasing".into(), "the set gives its data back".into()));
        }
        if self.running_revision != self.revision {
            return Some(("Updating".into(), "the workload runs with an earlier template".into()));
        }
        None
    }

    /// Clears the conditions that must not outlast their causes, whichever writer has changed those.
    fn clear_dependent_conditions(&mut self) {
        let is_refused = self.condition(ConditionKind::Accepted).is_some_and(|accepted| accepted.status != "True");
        if is_refused && self.is_true(ConditionKind::Applied) {
            self.set_condition(ConditionKind::Applied, false, "Refused", "the condition Accepted has the cause");
        }
        if self.condition(ConditionKind::Ready).is_some()
            && let Some((reason, message)) = self.unready_cause()
        {
            self.set_condition(ConditionKind::Ready, false, &reason, &message);
        }
    }

    /// Returns the JSON merge patch that replaces `old` with this status, or `None` if they are equal. The API server
    /// refuses it unless the set still has `resource_version`.
    #[must_use]
    pub fn patch_from(mut self, old: &Self, resource_version: &str) -> Option<Value> {
        self.clear_dependent_conditions();
        // A condition that was set and then cleared again has not changed.
        for condition in &mut self.conditions {
            let is_same = |other: &&Condition| other.kind == condition.kind && other.status == condition.status;
            if let Some(same) = old.conditions.iter().find(is_same) {
                condition.last_transition_time.clone_from(&same.last_transition_time);
            }
        }
        if self == *old {
            return None;
        }
        if (&self.state, &self.primary_pod, self.generation) != (&old.state, &old.primary_pod, old.generation) {
            self.update_time = Some(now());
        }
        Some(json!({ "metadata": { "resourceVersion": resource_version }, "status": self }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unchanged_status_needs_no_write_and_a_condition_keeps_its_time() {
        let mut old = SetStatus::default();
        old.set_not_running("Down", "no pod is ready");
        old.conditions[0].last_transition_time = "2020-01-01T00:00:00Z".into();
        let mut new = old.clone();
        new.set_not_running("Down", "no pod is ready");
        assert_eq!(new.clone().patch_from(&old, "7"), None);

        new.set_condition(ConditionKind::Available, false, "Starting", "");
        assert_eq!(new.conditions[0].last_transition_time, "2020-01-01T00:00:00Z");
        new.set_condition(ConditionKind::Available, true, "Running", "");
        assert_ne!(new.conditions[0].last_transition_time, "2020-01-01T00:00:00Z");
        assert!(new.is_true(ConditionKind::Available) && !new.is_true(ConditionKind::Protected));
        let patch = new.patch_from(&old, "7").expect("the status has changed");
        assert_eq!(patch["metadata"]["resourceVersion"], "7");
        assert_eq!(patch["status"].get("primary"), Some(&Value::Null), "a merge patch removes a field with null");
    }

    fn ready_status() -> SetStatus {
        let revision = Some("1".to_owned());
        let data = Some(DataPhase::InSet);
        let mut status = SetStatus { running_revision: revision.clone(), revision, data, ..SetStatus::default() };
        for kind in [ConditionKind::Accepted, ConditionKind::Applied, ConditionKind::Available, ConditionKind::Ready] {
            status.set_condition(kind, true, "Reason", "");
        }
        status
    }

    #[test]
    fn ready_ends_with_each_of_its_causes() {
        let old = ready_status();
        assert_eq!(old.clone().patch_from(&old, "7"), None);
        let changes: [fn(&mut SetStatus); 4] = [
            |status| status.revision = Some("2".into()),
            |status| status.data = Some(DataPhase::Exporting),
            |status| status.set_not_running("Down", ""),
            |status| status.set_condition(ConditionKind::Accepted, false, "Invalid", ""),
        ];
        for change in changes {
            let mut new = old.clone();
            change(&mut new);
            let patch = new.patch_from(&old, "7").expect("the status has changed");
            assert!(!SetStatus::deserialize(&patch["status"]).expect("parse the status").is_true(ConditionKind::Ready));
        }
    }

    #[test]
    fn pod_does_not_rewrite_applied_while_a_change_is_refused() {
        let mut old = ready_status();
        old.set_condition(ConditionKind::Accepted, false, "Invalid", "");
        old.clear_dependent_conditions();
        old.conditions[1].last_transition_time = "2020-01-01T00:00:00Z".into();
        let mut new = old.clone();
        new.set_condition(ConditionKind::Applied, true, "Applied", "");
        assert_eq!(new.patch_from(&old, "7"), None);
    }
}
