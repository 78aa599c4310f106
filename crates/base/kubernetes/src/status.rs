//! The status of a `ProtectedSet`.
//!
//! The pod with the primary writes what the workload does, so the status is current without the operator. The operator
//! writes what it has made of the specification, and reports a workload whose pods cannot. Each writer changes the
//! status that it has read, on the condition that the resource is unchanged.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::time::SystemTime;

/// The most characters in the message of a condition.
const MAX_MESSAGE_CHARS: usize = 2048;

/// The state of the workload.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct SetStatus {
    /// The `metadata.generation` that the operator has last processed.
    pub observed_generation: Option<i64>,
    /// 1 while the set has pods, and otherwise 0.
    pub replicas: Option<i32>,
    /// A digest of the template that the workload should run.
    pub revision: Option<String>,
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
    /// Accepted, PodsReady, Applied, Ready and Protected.
    #[serde(default)]
    pub conditions: Vec<Condition>,
}

/// A pod of the set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Member {
    /// The pod's name.
    pub name: String,
    /// The pod's IP address.
    pub ip: String,
    /// The public key with which the pod authenticates itself.
    pub key: String,
}

/// One aspect of the state, as in `meta.k8s.io/v1`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
    /// All pods of the set are ready.
    PodsReady,
    /// The workload has the current template.
    Applied,
    /// The workload runs, and passes its readiness probe.
    Ready,
    /// The workload serves, and would survive the loss of any one node.
    Protected,
    /// The workload's threads run in parallel. Neither value is a fault.
    ParallelThreads,
}

fn now() -> String {
    humantime::format_rfc3339_seconds(SystemTime::now()).to_string()
}

impl SetStatus {
    /// Returns whether the condition exists and holds.
    #[must_use]
    pub fn is_true(&self, kind: ConditionKind) -> bool {
        let kind = format!("{kind:?}");
        self.conditions.iter().any(|condition| condition.kind == kind && condition.status == "True")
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
        self.set_condition(ConditionKind::Ready, false, state, message);
        self.set_condition(ConditionKind::Protected, false, state, message);
    }

    /// Returns the JSON merge patch that replaces `old` with this status, or `None` if they are equal. The API server
    /// refuses it unless the set still has `resource_version`.
    #[must_use]
    pub fn patch_from(mut self, old: &Self, resource_version: &str) -> Option<Value> {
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

        new.set_condition(ConditionKind::Ready, false, "Starting", "");
        assert_eq!(new.conditions[0].last_transition_time, "2020-01-01T00:00:00Z");
        new.set_condition(ConditionKind::Ready, true, "Running", "");
        assert_ne!(new.conditions[0].last_transition_time, "2020-01-01T00:00:00Z");
        assert!(new.is_true(ConditionKind::Ready) && !new.is_true(ConditionKind::Protected));
        let patch = new.patch_from(&old, "7").expect("the status has changed");
        assert_eq!(patch["metadata"]["resourceVersion"], "7");
        assert_eq!(patch["status"].get("primary"), Some(&Value::Null), "a merge patch removes a field with null");
    }
}
