//! The pods of a set, and its transfer pod. Performs no I/O. [`pollux_kubernetes::pod`] describes their layout.

use crate::data::{PURPOSE_ANNOTATION, purpose};
use crate::objects::{Installation, Owner, TRANSFER_LABEL, revision, strings};
use crate::workload::{Claim, Container, Workload};
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pollux_kubernetes::DataPhase;
use pollux_kubernetes::pod::{self, PodConfig};
use serde_json::json;

/// The pod's volume at [`pod::STATE_DIR`].
pub(crate) const STATE_VOLUME: &str = "pollux";
const BIN_VOLUME: &str = "pollux-bin";
const TEMP_VOLUME: &str = "pollux-tmp";
const CREDENTIALS_VOLUME: &str = "pollux-credentials";
const PULL_SECRETS_VOLUME: &str = "pollux-pull-secrets";
/// The user of Pollux's own image.
const IMAGE_USER: i64 = 65532;
/// How long a replica may take to exit after its guest has.
const EXIT_TIMEOUT_S: u64 = 15;

pub(crate) fn set_pod(owner: &Owner, workload: &Workload, installation: &Installation) -> core::PodTemplateSpec {
    let metadata = workload.set.stateful.template.metadata.clone().unwrap_or_default();
    let mut annotations = metadata.annotations.unwrap_or_default();
    // Kubectl would otherwise mention the init containers with every command.
    annotations.insert("kubectl.kubernetes.io/default-container".into(), workload.containers[0].source.name.clone());
    annotations.extend(workload.literals.clone());
    let metadata =
        ObjectMeta { labels: Some(workload.pod_labels()), annotations: Some(annotations), ..Default::default() };

    let mut spec = base_pod(workload);
    spread_pods(&mut spec, &workload.set.stateful.selector, owner);
    let grace_period_s = pod::DRAIN_TIMEOUT_S + workload.spec.stop_timeout.0.as_secs() + EXIT_TIMEOUT_S;
    spec.termination_grace_period_seconds = Some(grace_period_s.try_into().unwrap_or(i64::MAX));
    let mut volumes = workload.projected_volumes();
    volumes.extend(common_volumes(owner, &["token", "ca.crt", pod::RECORD_KEY_FILE]));
    if workload.claims.is_empty() {
        volumes.push(empty_dir(STATE_VOLUME));
    }
    let config = pod_config(owner, workload, installation);
    let mut init = init_container(workload, installation, &config);
    if let Some(volume) = pull_secrets(workload) {
        volumes.push(volume);
        init.volume_mounts.get_or_insert_default().push(read_only_mount(PULL_SECRETS_VOLUME, pod::PULL_SECRETS_DIR));
    }
    let mut init_containers = vec![init];
    for container in &workload.containers[1..] {
        let command = ["pod-container", &container.source.name];
        init_containers.push(user_container(workload, container, &command, &config));
    }
    spec.volumes = Some(volumes);
    spec.init_containers = Some(init_containers);
    spec.containers = vec![agent_container(workload, &config)];
    core::PodTemplateSpec { metadata: Some(metadata), spec: Some(spec) }
}

/// Returns the pod that has `claims`. It runs as the first container does, so it may read and write the same files.
pub(crate) fn transfer_pod(
    owner: &Owner,
    workload: &Workload,
    installation: &Installation,
    claims: &[Claim],
    phase: DataPhase,
) -> core::Pod {
    let is_writable = phase == DataPhase::Exporting;
    let mut volumes = common_volumes(owner, &[pod::RECORD_KEY_FILE]);
    let mut mounts = vec![
        read_only_mount(BIN_VOLUME, pod::BIN_DIR),
        writable_mount(TEMP_VOLUME, pod::TEMP_DIR),
        read_only_mount(CREDENTIALS_VOLUME, pod::CREDENTIALS_DIR),
    ];
    for claim in claims {
        // With a read-only source, kubelet would not apply `fsGroup`, as it does for the plain pod.
        let source = core::PersistentVolumeClaimVolumeSource { claim_name: claim.name.clone(), read_only: None };
        let name = claim.volume.clone();
        volumes.push(core::Volume { name, persistent_volume_claim: Some(source), ..Default::default() });
        let mount = writable_mount(&claim.volume, &format!("{}/{}", pod::CLAIMS_DIR, claim.volume));
        mounts.push(core::VolumeMount { read_only: Some(!is_writable), ..mount });
    }
    let mut command = strings(&[pod::PROGRAM, "serve", "claims"]);
    if is_writable {
        command.push("--writable".into());
    }
    let first = workload.containers[0].source.clone();
    let tcp_socket = core::TCPSocketAction { port: IntOrString::Int(pod::TRANSFER_PORT.into()), host: None };
    let container = core::Container {
        name: "transfer".into(),
        image: first.image,
        image_pull_policy: first.image_pull_policy,
        security_context: first.security_context,
        command: Some(command),
        env: Some(vec![field_variable(pod::POD_IP_VARIABLE, "status.podIP")]),
        resources: Some(workload.resources.clone()),
        volume_mounts: Some(mounts),
        readiness_probe: Some(core::Probe {
            tcp_socket: Some(tcp_socket),
            period_seconds: Some(2),
            ..Default::default()
        }),
        termination_message_policy: Some("FallbackToLogsOnError".into()),
        ..Default::default()
    };
    let mut config = pod_config(owner, workload, installation);
    // The init container then asks no registry.
    config.containers.clear();
    let mut spec = base_pod(workload);
    // The claims decide the node.
    spec.affinity =
        spec.affinity.map(|affinity| core::Affinity { node_affinity: affinity.node_affinity, ..Default::default() });
    spec.topology_spread_constraints = None;
    spec.automount_service_account_token = Some(false);
    spec.termination_grace_period_seconds = Some(1);
    spec.volumes = Some(volumes);
    spec.init_containers = Some(vec![init_container(workload, installation, &config)]);
    spec.containers = vec![container];
    let mut metadata = owner.metadata(&owner.transfer_pod_name());
    metadata.labels = Some([(TRANSFER_LABEL.into(), owner.name.clone())].into());
    metadata.annotations = Some([(PURPOSE_ANNOTATION.into(), purpose(phase, &config.revision))].into());
    core::Pod { metadata, spec: Some(spec), status: None }
}

/// Returns the template's pod, without the settings that apply to the guest.
fn base_pod(workload: &Workload) -> core::PodSpec {
    let mut spec = workload.pod.clone();
    spec.node_selector.get_or_insert_default().insert("kubernetes.io/arch".into(), "amd64".into());
    spec.hostname = None;
    spec.subdomain = None;
    spec.share_process_namespace = None;
    spec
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

fn key_to_path(key: &str, path: &str) -> core::KeyToPath {
    core::KeyToPath { key: key.into(), path: path.into(), mode: None }
}

fn empty_dir(name: &str) -> core::Volume {
    core::Volume { name: name.into(), empty_dir: Some(Default::default()), ..Default::default() }
}

/// Kubelet waits until the set's secret has each of `credentials`.
fn common_volumes(owner: &Owner, credentials: &[&str]) -> Vec<core::Volume> {
    let secret = core::SecretVolumeSource {
        secret_name: Some(owner.private_name()),
        items: Some(credentials.iter().map(|key| key_to_path(key, key)).collect()),
        ..Default::default()
    };
    let credentials = core::Volume { name: CREDENTIALS_VOLUME.into(), secret: Some(secret), ..Default::default() };
    vec![credentials, empty_dir(BIN_VOLUME), empty_dir(TEMP_VOLUME)]
}

/// Returns the volume with the pod's pull secrets, if the init container must ask a registry.
fn pull_secrets(workload: &Workload) -> Option<core::Volume> {
    let is_known = |container: &Container| container.config.has_command || container.config.image_command.is_some();
    let mut sources = Vec::new();
    for core::LocalObjectReference { name } in workload.pod.image_pull_secrets.iter().flatten() {
        let items = Some(vec![key_to_path(".dockerconfigjson", name)]);
        let secret = core::SecretProjection { name: name.clone(), optional: Some(true), items };
        sources.push(core::VolumeProjection { secret: Some(secret), ..Default::default() });
    }
    if sources.is_empty() || workload.containers.iter().all(is_known) {
        return None;
    }
    let projected = core::ProjectedVolumeSource { sources: Some(sources), ..Default::default() };
    Some(core::Volume { name: PULL_SECRETS_VOLUME.into(), projected: Some(projected), ..Default::default() })
}

fn writable_mount(name: &str, path: &str) -> core::VolumeMount {
    core::VolumeMount { name: name.into(), mount_path: path.into(), ..Default::default() }
}

fn read_only_mount(name: &str, path: &str) -> core::VolumeMount {
    core::VolumeMount { read_only: Some(true), ..writable_mount(name, path) }
}

fn literal_variable(name: &str, value: &str) -> core::EnvVar {
    core::EnvVar { name: name.into(), value: Some(value.into()), value_from: None }
}

fn field_variable(name: &str, path: &str) -> core::EnvVar {
    let field = core::ObjectFieldSelector { field_path: path.into(), api_version: None };
    let source = core::EnvVarSource { field_ref: Some(field), ..Default::default() };
    core::EnvVar { name: name.into(), value: None, value_from: Some(source) }
}

fn pod_config(owner: &Owner, workload: &Workload, installation: &Installation) -> PodConfig {
    PodConfig {
        uid: owner.uid.clone(),
        revision: revision(owner, workload),
        pods: workload.pod_count(),
        gateway_key: owner.set_name().gateway_key(&installation.gateway_secret).public.to_string(),
        spec: workload.spec.clone(),
        containers: workload.containers.iter().map(|container| container.config.clone()).collect(),
        fs_group: workload.pod.security_context.as_ref().and_then(|context| context.fs_group?.try_into().ok()),
        subdomain: workload.subdomain(),
    }
}

fn config_variable(config: &PodConfig) -> core::EnvVar {
    // Kubelet would expand `$(NAME)` in the JSON text.
    literal_variable(pod::CONFIG_VARIABLE, &json!(config).to_string().replace('$', "\\u0024"))
}

/// Every container has the same resources, so that none adds to the pod's, and all pass the same quotas.
fn init_container(workload: &Workload, installation: &Installation, config: &PodConfig) -> core::Container {
    let mut variables = vec![config_variable(config)];
    for (name, value) in installation.registry_env.iter().filter_map(|entry| entry.split_once('=')) {
        variables.push(literal_variable(name, value));
    }
    let is_root = workload.pod.security_context.as_ref().is_some_and(|context| context.run_as_user == Some(0));
    core::Container {
        name: "pollux-init".into(),
        image: Some(installation.image.clone()),
        image_pull_policy: Some(installation.image_pull_policy.clone()),
        command: Some(strings(&["/usr/bin/pollux", "serve", "init-pod"])),
        env: Some(variables),
        volume_mounts: Some(vec![writable_mount(BIN_VOLUME, pod::BIN_DIR)]),
        resources: Some(workload.resources.clone()),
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

/// Returns `container` with only what kubelet must resolve. It runs `pollux serve ARGS -- COMMAND`.
fn user_container(workload: &Workload, container: &Container, args: &[&str], config: &PodConfig) -> core::Container {
    let source = container.source.clone();
    let mut command = strings(&[&[pod::PROGRAM, "serve"], args, &["--"]].concat());
    command.extend(source.command.unwrap_or_default());
    let mut variables = source.env.unwrap_or_default();
    variables.push(config_variable(config));
    core::Container {
        name: source.name,
        image: source.image,
        image_pull_policy: source.image_pull_policy,
        command: Some(command),
        args: source.args,
        working_dir: source.working_dir,
        env: Some(variables),
        env_from: source.env_from,
        security_context: source.security_context,
        resources: Some(workload.resources.clone()),
        volume_mounts: Some(vec![
            read_only_mount(BIN_VOLUME, pod::BIN_DIR),
            writable_mount(TEMP_VOLUME, pod::TEMP_DIR),
        ]),
        // The condition PodsReady then has the error.
        termination_message_policy: Some("FallbackToLogsOnError".into()),
        ..Default::default()
    }
}

fn agent_container(workload: &Workload, config: &PodConfig) -> core::Container {
    let mut agent = user_container(workload, &workload.containers[0], &["pod"], config);
    agent.env.get_or_insert_default().extend([
        literal_variable(pod::HOST_DIR_VARIABLE, pod::HOST_DIR),
        field_variable(pod::POD_NAME_VARIABLE, "metadata.name"),
        field_variable(pod::NAMESPACE_VARIABLE, "metadata.namespace"),
        field_variable(pod::NODE_NAME_VARIABLE, "spec.nodeName"),
        field_variable(pod::POD_IP_VARIABLE, "status.podIP"),
    ]);
    let mounts = agent.volume_mounts.get_or_insert_default();
    mounts.push(writable_mount(STATE_VOLUME, pod::STATE_DIR));
    mounts.push(read_only_mount(CREDENTIALS_VOLUME, pod::CREDENTIALS_DIR));
    let metrics_name = Some("pollux-metrics".into());
    let mut ports =
        vec![core::ContainerPort { name: metrics_name, container_port: pod::HTTP_PORT.into(), ..Default::default() }];
    for container in &workload.containers {
        mounts.extend_from_slice(&container.projected_mounts);
        for port in container.source.ports.iter().flatten() {
            let protocol = Some(port.protocol.clone().unwrap_or("TCP".into()));
            let is_listed = |other: &core::ContainerPort| {
                (other.name.is_some() && other.name == port.name)
                    || (other.container_port == port.container_port && other.protocol == protocol)
            };
            if !ports.iter().any(is_listed) {
                ports.push(core::ContainerPort { protocol, ..port.clone() });
            }
        }
    }
    agent.ports = Some(ports);
    let get = core::HTTPGetAction {
        path: Some("/ready".into()),
        port: IntOrString::Int(pod::HTTP_PORT.into()),
        ..Default::default()
    };
    agent.readiness_probe = Some(core::Probe {
        http_get: Some(get),
        period_seconds: Some(2),
        timeout_seconds: Some(5),
        failure_threshold: Some(2),
        ..Default::default()
    });
    agent
}
