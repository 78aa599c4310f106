//! The custom resource `ProtectedSet`: the specification of a StatefulSet or a Deployment, and the table `protection`.

use k8s_openapi::api::apps::v1::{DeploymentStrategy, StatefulSetSpec};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use kube::CustomResource;
use kube::api::{ApiResource, DynamicObject};
use pollux_kubernetes::SetStatus;
use pollux_kubernetes::pod::ImageCommand;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The label with the set's name on every object that the operator creates for it.
pub(crate) const SET_LABEL: &str = "pollux.dev/set";
/// The names of the set's own objects, and the labels that Kubernetes derives from those, must fit into 63 characters.
pub(crate) const MAX_NAME_LENGTH: usize = 45;

/// One pod whose workload survives the loss of its node, with its memory and its connections.
#[derive(CustomResource, Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[kube(group = "pollux.dev", version = "v1alpha1", kind = "ProtectedSet", namespaced, status = "SetStatus")]
#[kube(shortname = "pset", category = "all")]
#[kube(scale(spec_replicas_path = ".spec.replicas", status_replicas_path = ".status.replicas"))]
#[kube(doc = "One pod whose workload survives the loss of its node, with its memory and its connections.")]
#[kube(printcolumn = r#"{"name": "State", "type": "string", "jsonPath": ".status.state"}"#)]
#[kube(printcolumn = r#"{"name": "Primary", "type": "string", "jsonPath": ".status.primary"}"#)]
#[kube(printcolumn = r#"{"name": "Backup", "type": "string", "jsonPath": ".status.backup"}"#)]
#[kube(printcolumn = r#"{"name": "Failovers", "type": "integer", "jsonPath": ".status.failovers"}"#)]
#[kube(printcolumn = r#"{"name": "Restarts", "type": "integer", "jsonPath": ".status.restarts", "priority": 1}"#)]
#[kube(printcolumn = r#"{"name": "Pod", "type": "string", "jsonPath": ".status.primaryPod", "priority": 1}"#)]
#[kube(printcolumn = r#"{"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"}"#)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ProtectedSetSpec {
    #[serde(flatten)]
    pub(crate) stateful: StatefulSetSpec,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) strategy: Option<DeploymentStrategy>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) progress_deadline_seconds: Option<i32>,
    #[serde(default)]
    pub(crate) protection: Protection,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) watch: Option<Watch>,
    /// The entry point, the command and the stop signal of each image, by its name in the template. `kubectl pollux
    /// convert` writes them. A pod reads those of other images from the registry, if its container has no `command`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) image_commands: BTreeMap<String, ImageCommand>,
}

/// How the workload is protected. The keys are those of Pollux's table `protection`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Protection {
    /// The number of backups. The set has two more pods, each on a node of its own: the primary and a spare.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 2))]
    pub(crate) backups: Option<u8>,
    /// How long a replica may be silent before it counts as failed, such as `1s`. The default is 300ms.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failure_timeout: Option<String>,
    /// How the backup is kept identical: `lockstep`, `checkpoint` or `remus`. The default is `lockstep`. With parallel
    /// threads, `remus` is the default and the only choice.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) strategy: Option<String>,
    /// How many threads run at once, whatever the container's CPU limit. Above 1, each response waits for a checkpoint,
    /// which is much slower for short requests. The default is 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 32))]
    pub(crate) parallel_threads: Option<u8>,
    /// The CPU features that the workload sees, and that every node of the set needs: `x86-64-v2`, `x86-64-v3`, `host` for
    /// those of the node on which it starts, or by default `cluster` for those that its pods share at that time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cpu_model: Option<String>,
    /// The storage class of the pods' claims. The default is that of the workload's first claim. It cannot change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) storage_class_name: Option<String>,
}

/// Makes the backup's pod observe the workload. The keys are those of Pollux's table `watch`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Watch {
    /// The time between two checks. The default is 1s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) interval: Option<String>,
    /// How long a request may wait before it counts as hung. The default is 10s.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) hung: Option<String>,
    /// Reactions, each `KIND=restart` or `KIND=webhook:URL`. YAML 1.1 reads Pollux's key `on` as a boolean.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) actions: Vec<String>,
    /// Findings that are left out, each `KIND` or `KIND=TEXT`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) ignore: Vec<String>,
}

/// Sets are watched as plain JSON, so that one which cannot be parsed does not hide all others.
pub(crate) fn api_resource() -> ApiResource {
    ApiResource::erase::<ProtectedSet>(&())
}

/// Returns the template of a set, which need not be accepted. It is empty if it cannot be parsed.
pub(crate) fn template(set: &DynamicObject) -> PodTemplateSpec {
    let template = set.data.pointer("/spec/template");
    template.and_then(|template| PodTemplateSpec::deserialize(template).ok()).unwrap_or_default()
}
