//! The objects that run a set: its StatefulSet, and the account, the role, the secret and the disruption budget of the
//! pods. Performs no I/O.
//!
//! Invariant: the set owns every object, and nothing owns a PersistentVolumeClaim. Deleting a set deletes no data.

use crate::ports::SetName;
use crate::resource::SET_LABEL;
use crate::workload::Workload;
use k8s_openapi::ByteString;
use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec};
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::api::rbac::v1::{PolicyRule, Role, RoleBinding, RoleRef, Subject};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use k8s_openapi::jiff::Timestamp;
use pollux_kubernetes::pod::{self, PodConfig};
use pollux_kubernetes::{API_VERSION, KIND, parse_quantity};
use ring::digest::{SHA256, digest};
use ring::hmac;
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;

/// The annotation of a StatefulSet with the digest of all that the operator has written for it.
pub(crate) const DIGEST_ANNOTATION: &str = "pollux.dev/digest";
/// The annotation of a StatefulSet with the specification of the set from which it was made.
pub(crate) const ACCEPTED_ANNOTATION: &str = "pollux.dev/accepted";
/// What a pod needs beside its guest: the agent, the daemon, the gateway, the replica and the cache of its volumes.
const MEMORY_OVERHEAD: u64 = 256 << 20;
/// The space for two versions of the image, and for the volumes' metadata.
const STORAGE_OVERHEAD: u64 = 2 << 30;
/// The user of Pollux's own image.
const IMAGE_USER: i64 = 65532;
/// How long a replica may take to exit after its guest has.
const EXIT_TIMEOUT_S: u64 = 15;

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
    fn selector(&self) -> LabelSelector {
        LabelSelector { match_labels: Some(self.labels()), match_expressions: None }
    }

    /// The name of the objects that only this set uses. The garbage collector may still be deleting those of an earlier
    /// set with the same name.
    fn private_name(&self) -> String {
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
    short_digest(&(&owner.uid, &workload.set.stateful.template, &workload.set.protection))
}

fn strings(items: &[&str]) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}

/// The objects that must exist before the pods, other than [`secret`].
#[derive(Serialize)]
pub(crate) struct Prerequisites {
    pub(crate) account: core::ServiceAccount,
    pub(crate) role: Role,
    pub(crate) binding: RoleBinding,
    pub(crate) budget: PodDisruptionBudget,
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
    let budget = PodDisruptionBudgetSpec {
        max_unavailable: Some(IntOrString::Int(1)),
        selector: Some(owner.selector()),
        ..Default::default()
    };
    Prerequisites {
        account: core::ServiceAccount { metadata: metadata.clone(), ..Default::default() },
        role: Role { metadata: metadata.clone(), rules: Some(rules) },
        binding: RoleBinding { metadata: metadata.clone(), role_ref, subjects: Some(vec![subject]) },
        budget: PodDisruptionBudget { metadata, spec: Some(budget), status: None },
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

pub(crate) fn stateful_set(owner: &Owner, workload: &Workload, installation: &Installation) -> StatefulSet {
    let requested = &workload.set.stateful;
    let spec = StatefulSetSpec {
        replicas: Some(if workload.should_run() { workload.pod_count().into() } else { 0 }),
        // A workload with volumes starts only once all its pods are up.
        pod_management_policy: Some("Parallel".into()),
        min_ready_seconds: requested.min_ready_seconds,
        revision_history_limit: requested.revision_history_limit,
        selector: owner.selector(),
        template: core::PodTemplateSpec {
            metadata: Some(pod_metadata(owner, workload)),
            spec: Some(pod_spec(owner, workload, installation)),
        },
        volume_claim_templates: claim_template(workload).map(|claim| vec![claim]),
        ..Default::default()
    };
    let mut metadata = owner.metadata(&owner.name);
    let accepted = json!({ "spec": workload.set }).to_string();
    let digest = short_digest(&(&spec, &accepted, prerequisites(owner)));
    metadata.annotations = Some([(DIGEST_ANNOTATION.into(), digest), (ACCEPTED_ANNOTATION.into(), accepted)].into());
    StatefulSet { metadata, spec: Some(spec), status: None }
}

fn mebibytes(count: u64) -> Quantity {
    Quantity(format!("{count}Mi"))
}

/// Returns the one claim that holds all volumes of a pod, if the workload has any.
fn claim_template(workload: &Workload) -> Option<core::PersistentVolumeClaim> {
    let mut claim = workload.claim_templates().first()?.clone();
    // A host promises a volume 85/64 of its capacity, for its logs and the freed blocks that it keeps.
    let bytes = (workload.storage_bytes / 8).saturating_mul(11).saturating_add(STORAGE_OVERHEAD);
    let requests = Some([("storage".into(), mebibytes(bytes.div_ceil(1 << 20)))].into());
    claim.metadata.name = Some("pollux".into());
    claim.spec.get_or_insert_default().resources = Some(core::VolumeResourceRequirements { requests, limits: None });
    claim.status = None;
    Some(claim)
}

/// The pods lack the labels of the set's selector. A Service would otherwise send its clients to them, and not to the
/// gateway of the client's own node.
pub(crate) fn pod_labels(owner: &Owner, workload: &Workload) -> BTreeMap<String, String> {
    let selector = &workload.set.stateful.selector;
    let mut labels = workload.template_labels();
    let selected = selector.match_labels.iter().flat_map(|labels| labels.keys());
    for key in selected.chain(selector.match_expressions.iter().flatten().map(|expression| &expression.key)) {
        labels.remove(key);
    }
    labels.insert(SET_LABEL.into(), owner.name.clone());
    labels
}

fn pod_metadata(owner: &Owner, workload: &Workload) -> ObjectMeta {
    let metadata = workload.set.stateful.template.metadata.clone().unwrap_or_default();
    let mut annotations = metadata.annotations.unwrap_or_default();
    // Kubectl would otherwise mention the init container with every command.
    annotations.insert("kubectl.kubernetes.io/default-container".into(), workload.container.name.clone());
    ObjectMeta { labels: Some(pod_labels(owner, workload)), annotations: Some(annotations), ..Default::default() }
}

/// Gives each pod a node of its own. The rules that spread the pods of `selector` then apply to the set's pods.
fn spread_pods(spec: &mut core::PodSpec, selector: &LabelSelector, owner: &Owner) {
    let replace = |found: &mut Option<LabelSelector>| {
        if found.as_ref() == Some(selector) {
            *found = Some(owner.selector());
        }
    };
    for constraint in spec.topology_spread_constraints.iter_mut().flatten() {
        replace(&mut constraint.label_selector);
    }
    let anti_affinity = spec.affinity.get_or_insert_default().pod_anti_affinity.get_or_insert_default();
    for preferred in anti_affinity.preferred_during_scheduling_ignored_during_execution.iter_mut().flatten() {
        replace(&mut preferred.pod_affinity_term.label_selector);
    }
    let required = anti_affinity.required_during_scheduling_ignored_during_execution.get_or_insert_default();
    for term in required.iter_mut() {
        replace(&mut term.label_selector);
    }
    required.push(core::PodAffinityTerm {
        topology_key: "kubernetes.io/hostname".into(),
        label_selector: Some(owner.selector()),
        ..Default::default()
    });
}

fn pod_spec(owner: &Owner, workload: &Workload, installation: &Installation) -> core::PodSpec {
    let mut spec = workload.pod.clone();
    spread_pods(&mut spec, &workload.set.stateful.selector, owner);
    spec.node_selector.get_or_insert_default().insert("kubernetes.io/arch".into(), "amd64".into());
    let grace_period_s = pod::DRAIN_TIMEOUT_S + workload.spec.stop_timeout.0.as_secs() + EXIT_TIMEOUT_S;
    spec.termination_grace_period_seconds = Some(grace_period_s.try_into().unwrap_or(i64::MAX));
    spec.volumes = Some(volumes(owner, workload));
    let container = container(owner, workload, installation);
    spec.init_containers = Some(vec![init_container(workload, installation, container.resources.clone())]);
    spec.containers = vec![container];
    spec
}

fn key_to_path(key: &str, path: &str) -> core::KeyToPath {
    core::KeyToPath { key: key.into(), path: path.into(), mode: None }
}

fn pull_secrets(workload: &Workload) -> Vec<core::VolumeProjection> {
    if has_command(workload) {
        return Vec::new();
    }
    let mut sources = Vec::new();
    for core::LocalObjectReference { name } in workload.pod.image_pull_secrets.iter().flatten() {
        let items = Some(vec![key_to_path(".dockerconfigjson", name)]);
        let secret = core::SecretProjection { name: name.clone(), optional: Some(true), items };
        sources.push(core::VolumeProjection { secret: Some(secret), ..Default::default() });
    }
    sources
}

fn volumes(owner: &Owner, workload: &Workload) -> Vec<core::Volume> {
    let named = |name: &str| core::Volume { name: name.into(), ..Default::default() };
    let empty_dir = |name: &str| core::Volume { empty_dir: Some(Default::default()), ..named(name) };
    let requested = workload.pod.volumes.iter().flatten();
    let mut volumes = Vec::from_iter(requested.filter_map(|volume| workload.projected_volume(&volume.name)).cloned());
    // Kubelet waits until each of these keys exists.
    let items = ["token", "ca.crt", pod::RECORD_KEY_FILE].map(|key| key_to_path(key, key));
    let secret = core::SecretVolumeSource {
        secret_name: Some(owner.private_name()),
        items: Some(items.into()),
        ..Default::default()
    };
    volumes.push(core::Volume { secret: Some(secret), ..named("pollux-credentials") });
    volumes.push(empty_dir("pollux-bin"));
    volumes.push(empty_dir("pollux-tmp"));
    if workload.claim_templates().is_empty() {
        volumes.push(empty_dir("pollux"));
    }
    let sources = pull_secrets(workload);
    if !sources.is_empty() {
        let projected = core::ProjectedVolumeSource { sources: Some(sources), ..Default::default() };
        volumes.push(core::Volume { projected: Some(projected), ..named("pollux-pull-secrets") });
    }
    volumes
}

fn writable_mount(name: &str, path: &str) -> core::VolumeMount {
    core::VolumeMount { name: name.into(), mount_path: path.into(), ..Default::default() }
}

fn read_only_mount(name: &str, path: &str) -> core::VolumeMount {
    core::VolumeMount { read_only: Some(true), ..writable_mount(name, path) }
}

fn env_var(name: &str, value: &str) -> core::EnvVar {
    core::EnvVar { name: name.into(), value: Some(value.into()), value_from: None }
}

fn has_command(workload: &Workload) -> bool {
    workload.container.command.as_ref().is_some_and(|command| !command.is_empty())
}

/// It has the container's resources, so that it adds nothing to the pod's, and passes the same quotas.
fn init_container(
    workload: &Workload,
    installation: &Installation,
    resources: Option<core::ResourceRequirements>,
) -> core::Container {
    let mut args = vec!["serve", "init-pod"];
    if !has_command(workload) {
        args.extend(["--image", workload.container.image.as_deref().unwrap_or_default()]);
    }
    let mut mounts = vec![writable_mount("pollux-bin", pod::BIN_DIR)];
    if !pull_secrets(workload).is_empty() {
        mounts.push(read_only_mount("pollux-pull-secrets", pod::PULL_SECRETS_DIR));
    }
    let variables = installation.registry_env.iter().filter_map(|entry| entry.split_once('='));
    let is_root = workload.pod.security_context.as_ref().is_some_and(|context| context.run_as_user == Some(0));
    core::Container {
        name: "pollux-init".into(),
        image: Some(installation.image.clone()),
        image_pull_policy: Some(installation.image_pull_policy.clone()),
        command: Some(strings(&["/usr/bin/pollux"])),
        args: Some(strings(&args)),
        env: Some(variables.map(|(name, value)| env_var(name, value)).collect()),
        volume_mounts: Some(mounts),
        resources,
        termination_message_policy: Some("FallbackToLogsOnError".into()),
        security_context: Some(core::SecurityContext {
            run_as_non_root: Some(true),
            run_as_user: is_root.then_some(IMAGE_USER),
            allow_privilege_escalation: Some(false),
            read_only_root_filesystem: Some(true),
            capabilities: Some(core::Capabilities { add: None, drop: Some(strings(&["ALL"])) }),
            seccomp_profile: Some(core::SeccompProfile { type_: "RuntimeDefault".into(), localhost_profile: None }),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn container(owner: &Owner, workload: &Workload, installation: &Installation) -> core::Container {
    let mut container = workload.container.clone();
    let mut command = strings(&[pod::PROGRAM, "serve", "pod", "--"]);
    command.extend(container.command.unwrap_or_default());
    container.command = Some(command);
    container.env = Some(environment(owner, workload, installation));
    container.ports.get_or_insert_default().push(core::ContainerPort {
        name: Some("pollux-metrics".into()),
        container_port: pod::HTTP_PORT.into(),
        ..Default::default()
    });
    let mounts = container.volume_mounts.get_or_insert_default();
    mounts.retain(|mount| workload.projected_volume(&mount.name).is_some());
    mounts.extend([
        writable_mount("pollux", pod::STATE_DIR),
        read_only_mount("pollux-bin", pod::BIN_DIR),
        writable_mount("pollux-tmp", pod::TEMP_DIR),
        read_only_mount("pollux-credentials", pod::CREDENTIALS_DIR),
    ]);
    container.liveness_probe = None;
    container.startup_probe = None;
    container.lifecycle = None;
    let get = core::HTTPGetAction {
        path: Some("/ready".into()),
        port: IntOrString::Int(pod::HTTP_PORT.into()),
        ..Default::default()
    };
    container.readiness_probe = Some(core::Probe {
        http_get: Some(get),
        period_seconds: Some(2),
        timeout_seconds: Some(5),
        failure_threshold: Some(2),
        ..Default::default()
    });
    // The condition PodsReady then has the agent's error.
    container.termination_message_policy = Some("FallbackToLogsOnError".into());
    if workload.spec.memory.is_some() {
        let resources = container.resources.get_or_insert_default();
        let request = mebibytes((workload.spec.memory_bytes() + MEMORY_OVERHEAD) >> 20);
        resources.requests.get_or_insert_default().insert("memory".into(), request);
        if let Some(limit) = resources.limits.as_mut().and_then(|limits| limits.get_mut("memory")) {
            *limit = mebibytes(workload.spec.replica_memory_limit() >> 20);
        }
    }
    container
}

fn environment(owner: &Owner, workload: &Workload, installation: &Installation) -> Vec<core::EnvVar> {
    let mut variables = Vec::new();
    for variable in workload.container.env.iter().flatten() {
        let source = variable.value_from.clone().unwrap_or_default();
        let is_name = source.field_ref.is_some_and(|field| field.field_path == "metadata.name");
        let memory = source.resource_field_ref.filter(|field| field.resource.ends_with(".memory"));
        let divisor =
            memory.map(|field| field.divisor.and_then(|divisor| parse_quantity(&divisor.0)).unwrap_or(1).max(1));
        // The guest must see neither the name of a particular pod, nor the memory that Pollux adds.
        let value = match divisor {
            Some(divisor) => Some(workload.spec.memory_bytes().div_ceil(divisor).to_string()),
            None => is_name.then(|| format!("{}-0", owner.name)),
        };
        variables.push(value.map_or_else(|| variable.clone(), |value| env_var(&variable.name, &value)));
    }
    let set = SetName { namespace: owner.namespace.clone(), name: owner.name.clone() };
    let config = PodConfig {
        uid: owner.uid.clone(),
        revision: revision(owner, workload),
        pods: workload.pod_count(),
        gateway_key: set.gateway_key(&installation.gateway_secret).public.to_string(),
        spec: workload.spec.clone(),
        has_command: has_command(workload),
        fs_group: workload.pod.security_context.as_ref().and_then(|context| context.fs_group?.try_into().ok()),
        startup_probe: workload.startup_probe.clone(),
        readiness_probe: workload.readiness_probe.clone(),
    };
    // Kubelet would expand `$(NAME)` in the JSON text.
    let config = json!(config).to_string().replace('$', "\\u0024");
    variables.push(env_var(pod::CONFIG_VARIABLE, &config));
    variables.push(env_var(pod::HOST_DIR_VARIABLE, pod::HOST_DIR));
    for (name, path) in [
        (pod::POD_NAME_VARIABLE, "metadata.name"),
        (pod::NAMESPACE_VARIABLE, "metadata.namespace"),
        (pod::NODE_NAME_VARIABLE, "spec.nodeName"),
        (pod::POD_IP_VARIABLE, "status.podIP"),
    ] {
        let field = core::ObjectFieldSelector { field_path: path.into(), api_version: None };
        let source = core::EnvVarSource { field_ref: Some(field), ..Default::default() };
        variables.push(core::EnvVar { name: name.into(), value: None, value_from: Some(source) });
    }
    variables
}
