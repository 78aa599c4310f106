//! Maps the containers of a template, with their order, probes and hooks.
//!
//! Source: Kubernetes, "Init Containers", "Sidecar Containers" and "Container Lifecycle Hooks".

use super::{Workload, seconds};
use crate::fields::{Checked, Findings, POD, Refusal, require};
use k8s_openapi::api::core::v1 as core;
use pollux_api::spec::{self, Condition, HealthCheck, Hook, Restart};
use pollux_kubernetes::pod::{self, ContainerConfig, Probe};
use std::collections::BTreeMap;

/// The longest command of a probe, which is the longest argument on Linux.
const MAX_EXPANDED_BYTES: usize = 128 << 10;

/// A container or an init container of the template.
#[derive(Clone, Debug)]
pub(crate) struct Container {
    /// With the literals of the downward API in its variables.
    pub(crate) source: core::Container,
    /// Its path in the set.
    pub(super) field: String,
    pub(super) is_init: bool,
    pub(crate) config: ContainerConfig,
    /// The mounts of the agent's container that provide [`ContainerConfig::mounts`].
    pub(crate) projected_mounts: Vec<core::VolumeMount>,
}

impl Container {
    pub(super) fn all_of(pod: &core::PodSpec) -> Vec<Self> {
        let mut all = Vec::new();
        for (index, source) in pod.containers.iter().enumerate() {
            all.push(Self::new(source, format!("{POD}.containers[{index}]"), false));
        }
        for (index, source) in pod.init_containers.iter().flatten().enumerate() {
            all.push(Self::new(source, format!("{POD}.initContainers[{index}]"), true));
        }
        all
    }

    fn new(source: &core::Container, field: String, is_init: bool) -> Self {
        let config = ContainerConfig {
            name: source.name.clone(),
            image: source.image.clone().unwrap_or_default(),
            has_command: source.command.as_ref().is_some_and(|command| !command.is_empty()),
            runs_once: is_init && source.restart_policy.as_deref() != Some("Always"),
            ..ContainerConfig::default()
        };
        Self { source: source.clone(), field, is_init, config, projected_mounts: Vec::new() }
    }

    /// Whether both find the same files in their root. A container packs only what it may read.
    fn has_root_of(&self, other: &Self) -> bool {
        let identity = |container: &Self| {
            let context = container.source.security_context.clone().unwrap_or_default();
            (context.run_as_user, context.run_as_group, context.capabilities)
        };
        self.config.image == other.config.image && identity(self) == identity(other)
    }

    /// Returns the variables whose values are in the template.
    pub(super) fn literal_variables(&self) -> BTreeMap<&str, &str> {
        let mut values = BTreeMap::new();
        for variable in self.source.env.iter().flatten() {
            if variable.value_from.is_none() {
                values.insert(variable.name.as_str(), variable.value.as_deref().unwrap_or_default());
            }
        }
        values
    }
}

/// Replaces each `$(NAME)` that `values` has, as kubelet does in the command of a probe. A value is not expanded again.
/// Returns `None` if the result would exceed [`MAX_EXPANDED_BYTES`].
pub(super) fn expand_variables(words: &[String], values: &BTreeMap<&str, &str>) -> Option<Vec<String>> {
    if words.iter().map(String::len).sum::<usize>() > MAX_EXPANDED_BYTES {
        return None;
    }
    let mut expanded_words = Vec::new();
    let mut free_bytes = MAX_EXPANDED_BYTES;
    for word in words {
        let mut parts = word.split("$(");
        let mut expanded = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            match part.split_once(')').and_then(|(name, rest)| Some([*values.get(name)?, rest])) {
                Some(replacement) => expanded.extend(replacement),
                None => expanded.extend(["$(", part]),
            }
            if expanded.len() > free_bytes {
                return None;
            }
        }
        free_bytes = free_bytes.checked_sub(expanded.len())?;
        expanded_words.push(expanded);
    }
    Some(expanded_words)
}

fn map_hook(handler: Option<core::LifecycleHandler>) -> Option<Hook> {
    let handler = handler?;
    if let Some(sleep) = handler.sleep.filter(|sleep| sleep.seconds > 0) {
        return Some(Hook { command: Vec::new(), sleep: Some(seconds(sleep.seconds)) });
    }
    Some(Hook { command: handler.exec?.command?, sleep: None })
}

fn check_container(container: &Container, findings: &mut Findings) {
    let Container { source, field, config, .. } = container;
    findings.check(require(!config.image.is_empty(), format!("{field}.image"), "it is missing", "name an image"));
    findings.check(require(source.name != "pollux-init", format!("{field}.name"), "Pollux uses it", "choose another"));
    let is_always = matches!(source.restart_policy.as_deref(), None | Some("" | "Always"));
    findings.check(require(is_always, format!("{field}.restartPolicy"), "only Always is supported", "remove it"));
    for (index, variable) in source.env.iter().flatten().enumerate() {
        let is_free = !pod::OWN_VARIABLES.contains(&&*variable.name);
        let field = format!("{field}.env[{index}].name");
        findings.check(require(is_free, field, "Pollux sets this variable", "choose another name"));
    }
    if source.stdin == Some(true) {
        findings.differs("Standard input is open, but `kubectl attach` does not reach it");
    }
    if container.is_init && source.startup_probe.is_some() {
        findings.differs(format!("Later containers start before the startup probe of {} has succeeded", source.name));
    }
}

impl Workload {
    pub(super) fn map_containers(&mut self, findings: &mut Findings) {
        for index in 0..self.containers.len() {
            let container = self.containers[index].clone();
            check_container(&container, findings);
            let mut mapped = self.map_container(&container, findings);
            mapped.depends_on = self.dependencies(index);
            if !container.config.runs_once && mapped.depends_on.values().any(|other| *other == Condition::Started) {
                let name = &mapped.name;
                findings
                    .differs(format!("{name} stops before those it started after, within half of the grace period"));
            }
            let mut probe =
                |name, probe: &Option<core::Probe>| findings.check(self.map_probe(&container, name, probe.as_ref()?));
            let startup_probe = probe("startupProbe", &container.source.startup_probe);
            let readiness_probe = probe("readinessProbe", &container.source.readiness_probe);
            mapped.health = probe("livenessProbe", &container.source.liveness_probe).map(|probe| probe.check);
            if let (Some(health), Some(Probe { check, .. })) = (&mut mapped.health, &startup_probe) {
                let startup_s =
                    check.interval.0.as_secs().saturating_mul(check.retries.into()) + check.start_period.0.as_secs();
                health.start_period = seconds(startup_s.saturating_add(health.start_period.0.as_secs()).cast_signed());
            }
            self.native().containers.push(mapped);

            let same_root = self.containers[..index].iter().find(|other| container.has_root_of(other));
            self.containers[index].config = ContainerConfig {
                root_of: same_root.map(|other| other.source.name.clone()),
                image_command: self.set.image_commands.get(&container.config.image).cloned(),
                startup_probe,
                readiness_probe,
                ..container.config
            };
        }
    }

    /// The pod's process has the user and the groups, and passes them on.
    fn map_container(&self, container: &Container, findings: &mut Findings) -> spec::Container {
        let source = container.source.clone();
        let context = source.security_context.unwrap_or_default();
        let capabilities = context.capabilities.unwrap_or_default();
        let runtime = spec::Runtime {
            init: self.pod.share_process_namespace == Some(true),
            tty: source.tty == Some(true),
            stdin_open: source.stdin == Some(true),
            read_only: context.read_only_root_filesystem == Some(true),
            no_new_privileges: context.allow_privilege_escalation == Some(false),
            cap_add: capabilities.add.unwrap_or_default(),
            cap_drop: capabilities.drop.unwrap_or_default(),
            ..spec::Runtime::default()
        };
        let lifecycle = source.lifecycle.unwrap_or_default();
        let mut stop_signal = None;
        if let Some(text) = lifecycle.stop_signal {
            let refuse = |cause| Refusal::new(format!("{}.lifecycle.stopSignal", container.field), cause, "correct it");
            stop_signal = findings.check(text.parse().map_err(refuse));
        }
        spec::Container {
            name: source.name,
            restart: Some(if container.config.runs_once { Restart::OnFailure } else { Restart::Always }),
            post_start: map_hook(lifecycle.post_start),
            pre_stop: map_hook(lifecycle.pre_stop),
            stop_signal,
            runtime,
            ..spec::Container::default()
        }
    }

    /// Kubelet starts the init containers in order, and then the others, each after the `postStart` hooks before it.
    fn dependencies(&self, index: usize) -> BTreeMap<String, Condition> {
        let container = &self.containers[index];
        let mut dependencies = BTreeMap::new();
        for (other_index, other) in self.containers.iter().enumerate() {
            let hook = other.source.lifecycle.clone().and_then(|lifecycle| map_hook(lifecycle.post_start));
            let must_wait = match (container.is_init, other.is_init) {
                (true, true) => other_index < index,
                (true, false) => false,
                (false, true) => true,
                (false, false) => other_index < index && hook.is_some(),
            };
            if must_wait {
                let condition =
                    if other.config.runs_once { Condition::CompletedSuccessfully } else { Condition::Started };
                dependencies.insert(other.source.name.clone(), condition);
            }
        }
        dependencies
    }

    fn map_probe(&self, container: &Container, name: &str, probe: &core::Probe) -> Checked<Probe> {
        let field = format!("{}.{name}", container.field);
        let port_number = |handler: &str, port| {
            let refusal =
                || Refusal::new(format!("{field}.{handler}.port"), "there is no such port", "write its number");
            self.port_number(port).ok_or_else(refusal)
        };
        let positive = |value: Option<i32>, default| value.filter(|value| *value > 0).unwrap_or(default).unsigned_abs();
        let mut check = HealthCheck {
            interval: seconds(positive(probe.period_seconds, 10).into()),
            timeout: seconds(positive(probe.timeout_seconds, 1).into()),
            retries: positive(probe.failure_threshold, 3),
            start_period: seconds(probe.initial_delay_seconds.unwrap_or(0).into()),
            ..HealthCheck::default()
        };
        match (&probe.exec, &probe.http_get, &probe.tcp_socket) {
            (Some(core::ExecAction { command: Some(command) }), None, None) if !command.is_empty() => {
                let refuse = || Refusal::new(format!("{field}.exec.command"), "it is too long", "run a script instead");
                check.command = expand_variables(command, &container.literal_variables()).ok_or_else(refuse)?;
            }
            (None, Some(http), None) => {
                let path = http.path.as_deref().unwrap_or_default().trim_start_matches('/');
                let target = format!("{}/{path}", port_number("httpGet", &http.port)?).parse();
                let refuse = |cause| Refusal::new(format!("{field}.httpGet.path"), cause, "percent-encode it");
                check.http = Some(target.map_err(refuse)?);
                check.tls = http.scheme.as_deref() == Some("HTTPS");
                for header in http.http_headers.iter().flatten() {
                    check.headers.push(format!("{}: {}", header.name, header.value));
                }
            }
            (None, None, Some(tcp)) => check.tcp = Some(port_number("tcpSocket", &tcp.port)?),
            _ => return Err(Refusal::new(field, "it needs exactly one handler", "use exec, httpGet or tcpSocket")),
        }
        let success_threshold = positive(probe.success_threshold, 1);
        let is_valid = success_threshold == 1 || name == "readinessProbe";
        require(is_valid, format!("{field}.successThreshold"), "it must be 1", "remove it")?;
        Ok(Probe { check, success_threshold })
    }
}
