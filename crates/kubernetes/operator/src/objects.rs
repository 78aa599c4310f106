//! The objects that run a set: its StatefulSet, and the account, the role, the secret and the disruption budget of the
//! pods. Performs no I/O.
//!
//! Invariant: the set owns every object, and nothing owns a PersistentVolumeClaim. Deleting a set deletes no data.

use crate::data::OWNER_LABEL;
use crate::pod_template;
use crate::ports::SetName;
use crate::resource::SET_LABEL;
use crate::workload::{Workload, claim_bytes};
use k8s_openapi::ByteString;
use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec, StatefulSetUpdateStrategy};
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::api::rbac::v1::{PolicyRule, Role, RoleBinding, RoleRef, Subject};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use pollux_api::spec::Volume;
use pollux_kubernetes::{API_VERSION, KIND, pod};
use ring::digest::{SHA256, digest};
use ring::hmac;
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The annotation of a StatefulSet with the digest of all that the operator has written for it.
pub(crate) const DIGEST_ANNOTATION: &str = "pollux.dev/digest";
/// The annotation of a StatefulSet with the specification of the set from which it was made.
pub(crate) const ACCEPTED_ANNOTATION: &str = "pollux.dev/accepted";
/// The label with the set's name on its transfer pod.
pub(crate) const TRANSFER_LABEL: &str = "pollux.dev/transfer";
/// The space for two versions of the image, and for the volumes' metadata.
const STORAGE_OVERHEAD: u64 = 2 << 30;

/// What all sets have in common.
#[derive(Clone, Debug)]
pub(crate) struct Installation {
    /// Pollux's own image.
    pub(crate) image: String,
    pub(crate) image_pull_policy: String,
    /// `NAME=VALUE` entries for the init container.
    pub(crate) registry_env: Vec<String>,
    /// The secret from which the gateways derive their key for each set.
    pub(crate) gateway_secret: Vec<u8>,
    /// The secret from which the sets' record keys are derived.
    pub(crate) seed: Vec<u8>,
}

/// Identifies a set.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Owner {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
}

impl Owner {
    /// Returns the metadata of an object that belongs to the set.
    pub(crate) fn metadata(&self, name: &str) -> ObjectMeta {
        let owner = OwnerReference {
            api_version: API_VERSION.into(),
            kind: KIND.into(),
            name: self.name.clone(),
            uid: self.uid.clone(),
            controller: Some(true),
            ..Default::default()
        };
        ObjectMeta {
            name: Some(name.into()),
            namespace: Some(self.namespace.clone()),
            labels: Some(self.labels()),
            owner_references: Some(vec![owner]),
            ..Default::default()
        }
    }

    fn labels(&self) -> BTreeMap<String, String> {
        [(SET_LABEL.into(), self.name.clone())].into()
    }

    /// Selects the set's pods.
    pub(crate) fn selector(&self) -> LabelSelector {
        LabelSelector { match_labels: Some(self.labels()), match_expressions: None }
    }

    pub(crate) fn set_name(&self) -> SetName {
        SetName { namespace: self.namespace.clone(), name: self.name.clone() }
    }

    /// The name of the set's StatefulSet and of its Service. The plain workload has the set's own name.
    pub(crate) fn object_name(&self) -> String {
        format!("{}-pollux", self.name)
    }

    pub(crate) fn transfer_pod_name(&self) -> String {
        format!("{}-transfer", self.private_name())
    }

    /// The name of the objects that only this set uses. The garbage collector may still be deleting those of an earlier
    /// set with the same name.
    pub(crate) fn private_name(&self) -> String {
        format!("{}-pollux-{:.8}", self.name, self.uid)
    }
}

/// Returns a short digest of `value`.
pub(crate) fn short_digest(value: &impl Serialize) -> String {
    let hash = digest(&SHA256, json!(value).to_string().as_bytes());
    hash.as_ref()[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the digest of the fields whose change restarts the guest. A new set that finds the volumes of an earlier one
/// has another revision, so it does not run with that one's variables.
pub(crate) fn revision(owner: &Owner, workload: &Workload) -> String {
    let set = &workload.set;
    short_digest(&(&owner.uid, &set.stateful.template, workload.subdomain(), &set.protection, &set.watch))
}

pub(crate) fn strings(items: &[&str]) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}

/// The objects that must exist before the pods, other than [`secret`].
#[derive(Serialize)]
pub(crate) struct Prerequisites {
    pub(crate) account: core::ServiceAccount,
    pub(crate) role: Role,
    pub(crate) binding: RoleBinding,
}

pub(crate) fn prerequisites(owner: &Owner) -> Prerequisites {
    let name = owner.private_name();
    let metadata = owner.metadata(&name);
    let rule = |group: &str, resource: &str, verbs: &[&str]| PolicyRule {
        api_groups: Some(vec![group.into()]),
        resources: Some(vec![resource.into()]),
        verbs: strings(verbs),
        ..Default::default()
    };
    let own_set = |resource: &str, verbs: &[&str]| PolicyRule {
        resource_names: Some(vec![owner.name.clone()]),
        ..rule("pollux.dev", resource, verbs)
    };
    let rules = vec![
        rule("pollux.dev", "storerecords", &["get", "list", "watch", "create", "update", "delete"]),
        own_set("protectedsets", &["get", "list", "watch"]),
        own_set("protectedsets/status", &["patch"]),
        rule("", "events", &["create"]),
    ];
    let role_ref = RoleRef { api_group: "rbac.authorization.k8s.io".into(), kind: "Role".into(), name: name.clone() };
    let subject =
        Subject { api_group: None, kind: "ServiceAccount".into(), name, namespace: Some(owner.namespace.clone()) };
    Prerequisites {
        account: core::ServiceAccount { metadata: metadata.clone(), ..Default::default() },
        role: Role { metadata: metadata.clone(), rules: Some(rules) },
        binding: RoleBinding { metadata, role_ref, subjects: Some(vec![subject]) },
    }
}

/// Returns the secret to which Kubernetes adds a token. The pods run as the user's service account, whose token the guest
/// gets, and which must not be able to write a claim. A secret that was deleted gets the same record key again.
pub(crate) fn secret(owner: &Owner, installation: &Installation) -> core::Secret {
    let record_key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &installation.seed), owner.uid.as_bytes());
    let name = owner.private_name();
    let mut metadata = owner.metadata(&name);
    metadata.annotations = Some([("kubernetes.io/service-account.name".into(), name)].into());
    core::Secret {
        metadata,
        type_: Some("kubernetes.io/service-account-token".into()),
        data: Some([(pod::RECORD_KEY_FILE.into(), ByteString(record_key.as_ref().into()))].into()),
        ..Default::default()
    }
}

/// Returns the Event for a refusal. Its name follows from the text, so that it is reported once.
pub(crate) fn refusal_event(owner: &Owner, reason: &str, message: &str) -> core::Event {
    let Owner { namespace, name, uid } = owner.clone();
    let now = Timestamp::now();
    core::Event {
        metadata: ObjectMeta {
            name: Some(format!("{name}.{uid}.{}", short_digest(&message))),
            namespace: Some(namespace.clone()),
            ..Default::default()
        },
        involved_object: core::ObjectReference {
            api_version: Some(API_VERSION.into()),
            kind: Some(KIND.into()),
            namespace: Some(namespace),
            name: Some(name),
            uid: Some(uid),
            ..Default::default()
        },
        type_: Some("Warning".into()),
        reason: Some(reason.into()),
        message: Some(message.into()),
        source: Some(core::EventSource { component: Some("pollux-operator".into()), host: None }),
        first_timestamp: Some(Time(now)),
        last_timestamp: Some(Time(now)),
        count: Some(1),
        ..Default::default()
    }
}

/// `claim` is the template of the pods' claims. The StatefulSet has pods if `has_pods`.
pub(crate) fn stateful_set(
    owner: &Owner,
    workload: &Workload,
    installation: &Installation,
    claim: Option<core::PersistentVolumeClaim>,
    has_pods: bool,
) -> StatefulSet {
    let requested = &workload.set.stateful;
    let on_delete = StatefulSetUpdateStrategy { type_: Some("OnDelete".into()), rolling_update: None };
    let spec = StatefulSetSpec {
        replicas: Some(if has_pods { workload.pod_count().into() } else { 0 }),
        // A workload with volumes starts only once all its pods are up.
        pod_management_policy: Some("Parallel".into()),
        min_ready_seconds: requested.min_ready_seconds,
        revision_history_limit: requested.revision_history_limit,
        update_strategy: workload.updates_on_delete().then_some(on_delete),
        selector: owner.selector(),
        template: pod_template::set_pod(owner, workload, installation),
        volume_claim_templates: claim.map(|claim| vec![claim]),
        ..Default::default()
    };
    let mut metadata = owner.metadata(&owner.object_name());
    let accepted = json!({ "spec": workload.set }).to_string();
    let digest = short_digest(&(&spec.template, &accepted, prerequisites(owner)));
    metadata.annotations = Some([(DIGEST_ANNOTATION.into(), digest), (ACCEPTED_ANNOTATION.into(), accepted)].into());
    StatefulSet { metadata, spec: Some(spec), status: None }
}

/// Returns the one claim that holds all volumes of a pod, or `None` if the workload has no claims. `sources` are those
/// of them that exist, whose size and class replace their templates'.
pub(crate) fn claim_template(
    workload: &Workload,
    sources: &[Arc<core::PersistentVolumeClaim>],
) -> Option<core::PersistentVolumeClaim> {
    let mut models = Vec::new();
    for claim in &workload.claims {
        let source = sources.iter().find(|source| source.name_any() == claim.name);
        models.extend(source.map(|source| &**source).or(claim.template.as_ref()));
    }
    let first = models.first()?.spec.clone().unwrap_or_default();
    let mut capacity_bytes = 0_u64;
    for model in models {
        capacity_bytes = capacity_bytes.saturating_add(claim_bytes(model).unwrap_or(0).max(Volume::INITIAL_CAPACITY));
    }
    if workload.spec.machine.volumes().iter().any(|volume| volume.ephemeral) {
        capacity_bytes = capacity_bytes.saturating_add(Volume::INITIAL_CAPACITY);
    }
    // A host promises a volume 85/64 of its capacity, for its logs and the freed blocks that it keeps.
    let bytes = (capacity_bytes / 8).saturating_mul(11).saturating_add(STORAGE_OVERHEAD);
    let requests = Some([("storage".into(), Quantity(format!("{}Mi", bytes.div_ceil(1 << 20))))].into());
    let chosen_class = workload.set.protection.storage_class_name.clone();
    let spec = core::PersistentVolumeClaimSpec {
        access_modes: if chosen_class.is_some() { Some(strings(&["ReadWriteOnce"])) } else { first.access_modes },
        resources: Some(core::VolumeResourceRequirements { requests, limits: None }),
        volume_attributes_class_name: if chosen_class.is_some() { None } else { first.volume_attributes_class_name },
        storage_class_name: chosen_class.or(first.storage_class_name),
        ..Default::default()
    };
    let metadata = ObjectMeta { name: Some(pod_template::STATE_VOLUME.into()), ..Default::default() };
    Some(core::PersistentVolumeClaim { metadata, spec: Some(spec), status: None })
}

/// Returns the claim that a StatefulSet would create from `template`.
pub(crate) fn plain_claim(
    workload: &Workload,
    name: &str,
    template: &core::PersistentVolumeClaim,
) -> core::PersistentVolumeClaim {
    let mut labels = template.labels().clone();
    labels.extend(workload.set.stateful.selector.match_labels.clone().unwrap_or_default());
    labels.insert(OWNER_LABEL.into(), workload.name.name.clone());
    let metadata = ObjectMeta {
        name: Some(name.into()),
        namespace: Some(workload.name.namespace.clone()),
        labels: Some(labels),
        annotations: template.metadata.annotations.clone(),
        ..Default::default()
    };
    core::PersistentVolumeClaim { metadata, spec: template.spec.clone(), status: None }
}

/// Lets one pod go at a time, or none.
pub(crate) fn budget(owner: &Owner, forbids_evictions: bool) -> PodDisruptionBudget {
    let spec = PodDisruptionBudgetSpec {
        max_unavailable: Some(IntOrString::Int(if forbids_evictions { 0 } else { 1 })),
        selector: Some(owner.selector()),
        ..Default::default()
    };
    let mut metadata = owner.metadata(&owner.private_name());
    metadata.annotations = Some([(DIGEST_ANNOTATION.into(), short_digest(&spec))].into());
    PodDisruptionBudget { metadata, spec: Some(spec), status: None }
}
