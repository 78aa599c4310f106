//! The custom resource `ProtectedSet`: the specification of a StatefulSet, and the table `protection`.

use k8s_openapi::api::apps::v1::StatefulSetSpec;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use kube::CustomResource;
use kube::api::{ApiResource, DynamicObject};
use pollux_kubernetes::SetStatus;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The label with the set's name on every object that the operator creates for it.
pub(crate) const SET_LABEL: &str = "pollux.dev/set";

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
pub(crate) struct ProtectedSetSpec {
    #[serde(flatten)]
    pub(crate) stateful: StatefulSetSpec,
    #[serde(default)]
    pub(crate) protection: Protection,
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

/// Returns the content of `packaging/helm/pollux/crds/protectedsets.json`.
#[cfg(test)]
pub(crate) fn definition() -> serde_json::Value {
    use kube::CustomResourceExt;
    use serde_json::{Value, json};

    /// Kubernetes' own descriptions would make the definition too large for `kubectl apply`.
    fn remove_descriptions(schema: &mut Value) {
        let Some(schema) = schema.as_object_mut() else { return };
        schema.remove("description");
        for (keyword, value) in schema {
            match (&**keyword, value) {
                ("properties", Value::Object(properties)) => {
                    for property in properties.values_mut() {
                        remove_descriptions(property);
                    }
                }
                ("items" | "additionalProperties", schema) => remove_descriptions(schema),
                _ => {}
            }
        }
    }

    let mut definition = serde_json::to_value(ProtectedSet::crd()).expect("a definition is JSON");
    let root = &mut definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    root["x-kubernetes-validations"] = json!([{
        "rule": "self.metadata.name.matches('^[a-z]([-a-z0-9]{0,44}[a-z0-9])?$')",
        "message": "the name must start with a letter, and have at most 46 lower-case letters, digits and '-'",
    }]);
    let spec = &mut root["properties"]["spec"]["properties"];
    for (name, schema) in spec.as_object_mut().expect("the specification is an object") {
        if name != "protection" {
            remove_descriptions(schema);
            schema["description"] = format!("As `kubectl explain statefulset.spec.{name}` says.").into();
        }
    }
    spec["replicas"]["description"] = "1 runs the workload, and 0 stops it. Its backups do not count.".into();
    spec["replicas"]["default"] = 1.into();
    spec["replicas"]["minimum"] = 0.into();
    spec["replicas"]["maximum"] = 1.into();
    spec["protection"]["default"] = json!({});
    let backups = &mut spec["protection"]["properties"]["backups"];
    backups["default"] = 1.into();
    backups["x-kubernetes-validations"] = json!([{ "rule": "self == oldSelf", "message": "it cannot change" }]);
    definition
}
