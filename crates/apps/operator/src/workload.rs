//! Maps a `ProtectedSet` onto the specification of a workload, or says which fields to change.
//!
//! The pod provides what kubelet resolves: the image, the command, the environment and the read-only mounts.

use crate::fields::{self, CONTAINER, Refusal};
use crate::resource::ProtectedSetSpec;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pollux_api::spec::{self, HealthCheck, Machine, Native, Protocol, Restart, Tmpfs, Update, Volume, VolumeMount};
use pollux_api::{ByteSize, Interval, Spec};
use pollux_kubernetes::parse_quantity;
use pollux_kubernetes::pod::{self, Probe};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;

/// The longest command of a probe, which is the longest argument on Linux.
const MAX_PROBE_BYTES: usize = 128 << 10;

const POD: &str = "spec.template.spec";
/// The default of `terminationGracePeriodSeconds`.
pub(crate) const GRACE_PERIOD_S: i64 = 30;
/// The granularity of a guest's memory.
const MEMORY_UNIT: u64 = 2 << 20;

type Checked<T> = Result<T, Refusal>;

/// A set that Pollux can run.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    pub(crate) set: ProtectedSetSpec,
    pub(crate) pod: core::PodSpec,
    pub(crate) container: core::Container,
    pub(crate) spec: Spec,
    pub(crate) startup_probe: Option<Probe>,
    pub(crate) readiness_probe: Option<Probe>,
    /// The sum of the requests of `volumeClaimTemplates`, each at least the size with which a volume starts.
    pub(crate) storage_bytes: u64,
}

fn require(condition: bool, field: impl Into<String>, cause: &str, hint: &str) -> Checked<()> {
    if condition { Ok(()) } else { Err(Refusal::new(field, cause, hint)) }
}

pub(crate) fn parse_bytes(quantity: &Quantity, field: impl Into<String>) -> Checked<u64> {
    let refusal = || Refusal::new(field, format!("{:?} is no quantity", quantity.0), "write one such as 512Mi");
    parse_quantity(&quantity.0).ok_or_else(refusal)
}

fn seconds(count: i64) -> Interval {
    Interval::millis(count.clamp(0, i32::MAX.into()).unsigned_abs() * 1000)
}

/// Some checks compare each element of a list with all others, and the sets of all namespaces wait for that.
fn check_list_lengths(value: &Value, field: &str) -> Checked<()> {
    const MAX_ELEMENTS: usize = 1000;
    if let Value::Array(elements) = value {
        if elements.len() > MAX_ELEMENTS {
            return Err(Refusal::new(field, format!("it has more than {MAX_ELEMENTS} elements"), "use fewer"));
        }
        for element in elements {
            check_list_lengths(element, field)?;
        }
    }
    for (name, child) in value.as_object().into_iter().flatten() {
        check_list_lengths(child, name)?;
    }
    Ok(())
}

impl Workload {
    /// `object` has the set's `spec`. Returns all unsupported fields, or else the first other problem.
    pub(crate) fn new(name: &str, object: &Value) -> Result<Self, Vec<Refusal>> {
        check_list_lengths(&object["spec"], "spec").map_err(|refusal| vec![refusal])?;
        let refusals = fields::unsupported_fields(object);
        if !refusals.is_empty() {
            return Err(refusals);
        }
        Self::parse(name, object).map_err(|refusal| vec![refusal])
    }

    fn parse(name: &str, object: &Value) -> Checked<Self> {
        let set = ProtectedSetSpec::deserialize(&object["spec"])
            .map_err(|error| Refusal::new("spec", error.to_string(), "write it as for a StatefulSet"))?;
        let pod = set.stateful.template.spec.clone().unwrap_or_default();
        let [container] = &pod.containers[..] else {
            let hint = "run other programs in pods of their own";
            return Err(Refusal::new(format!("{POD}.containers"), "a set has exactly one container", hint));
        };
        require(container.image.is_some(), format!("{CONTAINER}.image"), "it is missing", "name an image")?;
        let spec = Spec { name: name.into(), ..Spec::default() };
        let container = container.clone();
        let mut workload =
            Self { set, pod, container, spec, startup_probe: None, readiness_probe: None, storage_bytes: 0 };
        workload.check_selector()?;
        workload.check_variables()?;
        workload.map_protection()?;
        workload.map_memory()?;
        workload.map_parallel_threads();
        workload.check_cpu_limit()?;
        workload.map_network()?;
        workload.map_lifecycle()?;
        workload.map_security_context();
        workload.map_volumes()?;
        workload.validate()?;
        Ok(workload)
    }

    fn native(&mut self) -> &mut Native {
        match &mut self.spec.machine {
            Machine::Native(native) => native,
            Machine::Riscv(_) | Machine::Kvm(_) => unreachable!("the default machine is the native one"),
        }
    }

    /// The number of pods: the primary, the backups and a spare.
    pub(crate) fn pod_count(&self) -> u8 {
        self.spec.protection.backups + 2
    }

    pub(crate) fn should_run(&self) -> bool {
        self.set.stateful.replicas != Some(0)
    }

    pub(crate) fn claim_templates(&self) -> &[core::PersistentVolumeClaim] {
        self.set.stateful.volume_claim_templates.as_deref().unwrap_or_default()
    }

    /// The names of the claim templates, in ascending order.
    pub(crate) fn volume_names(&self) -> Vec<String> {
        let mut names: Vec<_> = self.claim_templates().iter().filter_map(|claim| claim.metadata.name.clone()).collect();
        names.sort();
        names
    }

    pub(crate) fn template_labels(&self) -> BTreeMap<String, String> {
        self.set.stateful.template.metadata.clone().unwrap_or_default().labels.unwrap_or_default()
    }

    fn check_selector(&self) -> Checked<()> {
        let stateful = &self.set.stateful;
        let labels = self.template_labels();
        let selector = kube::core::Selector::try_from(stateful.selector.clone());
        let matches = selector
            .is_ok_and(|selector| !selector.selects_all() && kube::core::SelectorExt::matches(&selector, &labels));
        require(matches, "spec.selector", "it does not select the template", "repeat spec.template.metadata.labels")
    }

    fn check_variables(&self) -> Checked<()> {
        for (index, variable) in self.container.env.iter().flatten().enumerate() {
            let field = format!("{CONTAINER}.env[{index}]");
            let is_free = !pod::OWN_VARIABLES.contains(&&*variable.name);
            require(is_free, format!("{field}.name"), "Pollux sets this variable", "choose another name")?;
            let source = variable.value_from.as_ref().and_then(|source| source.field_ref.as_ref());
            let is_address = source.is_some_and(|source| source.field_path.starts_with("status.podIP"));
            let hint = "listen on 0.0.0.0, and announce the name of a Service";
            require(!is_address, format!("{field}.valueFrom.fieldRef"), "the workload moves between pods", hint)?;
        }
        Ok(())
    }

    fn map_protection(&mut self) -> Checked<()> {
        let own = self.set.protection.clone();
        let invalid = |key: &str, cause: String, hint| Refusal::new(format!("spec.protection.{key}"), cause, hint);
        let protection = &mut self.spec.protection;
        protection.enabled = Some(true);
        protection.backups = own.backups.unwrap_or(1);
        if let Some(text) = own.failure_timeout {
            protection.failure_timeout =
                text.parse().map_err(|cause| invalid("failureTimeout", cause, "correct it"))?;
        }
        if let Some(text) = own.strategy {
            let parsed = serde_json::from_value(text.into());
            let hint = "write lockstep, checkpoint or remus";
            protection.strategy = parsed.map_err(|_| invalid("strategy", "there is no such strategy".into(), hint))?;
        }
        if let Some(text) = own.cpu_model {
            let parsed = serde_json::from_value(text.into());
            self.native().cpu = parsed.map_err(|error| invalid("cpuModel", error.to_string(), "choose one of them"))?;
        }
        Ok(())
    }

    fn map_memory(&mut self) -> Checked<()> {
        let resources = self.container.resources.clone().unwrap_or_default();
        for (kind, quantities) in [("requests", resources.requests), ("limits", resources.limits)] {
            if let Some(quantity) = quantities.unwrap_or_default().get("memory") {
                let bytes = parse_bytes(quantity, format!("{CONTAINER}.resources.{kind}.memory"))?;
                // A container may use more than it requests, and a guest cannot.
                if kind == "limits" || bytes > self.spec.memory_bytes() {
                    self.spec.memory = Some(ByteSize(bytes.next_multiple_of(MEMORY_UNIT)));
                }
            }
        }
        Ok(())
    }

    fn map_parallel_threads(&mut self) {
        self.native().parallel_threads = self.set.protection.parallel_threads.map(u32::from);
        if self.set.protection.strategy.is_none() {
            self.spec.protection.strategy = self.spec.machine.default_strategy();
        }
    }

    /// The pod's control group enforces the limit, so the workload's specification does not have it.
    fn check_cpu_limit(&self) -> Checked<()> {
        let limits = self.container.resources.clone().unwrap_or_default().limits.unwrap_or_default();
        let Some(Quantity(limit)) = limits.get("cpu") else { return Ok(()) };
        let field = format!("{CONTAINER}.resources.limits.cpu");
        let cause = format!("{limit:?} is no quantity");
        require(parse_quantity(limit).is_some(), field, &cause, "write one such as 2 or 500m")
    }

    fn map_network(&mut self) -> Checked<()> {
        let ip = Some(spec::InterfaceAddress { ip: pod::GUEST_ADDRESS, prefix: pod::SUBNET_PREFIX });
        self.spec.nets = vec![spec::Net { cluster: true, ip, ..spec::Net::default() }];
        // A pod reaches these: the services of its cloud and of its node.
        let link_local = spec::Destination { network: Some((Ipv4Addr::new(169, 254, 0, 0), 16)), port: None };
        self.spec.allow_egress = vec![link_local];
        for (index, port) in self.container.ports.iter().flatten().enumerate() {
            let field = format!("{CONTAINER}.ports[{index}]");
            let number = u16::try_from(port.container_port).unwrap_or(0);
            require(number != 0, format!("{field}.containerPort"), "it is no port", "write 1 to 65535")?;
            let is_free = ![pod::DAEMON_PORT, pod::LINK_PORT, pod::HTTP_PORT].contains(&number);
            require(is_free, format!("{field}.containerPort"), "Pollux uses this port", "choose another one")?;
            let protocol = match port.protocol.as_deref() {
                None | Some("TCP") => Protocol::Tcp,
                Some("UDP") => Protocol::Udp,
                Some(_) => {
                    return Err(Refusal::new(format!("{field}.protocol"), "it is not supported", "use TCP or UDP"));
                }
            };
            // The pod's own address and `kubectl port-forward` lead to the workload too.
            let published = spec::Port { host: (Ipv4Addr::UNSPECIFIED, number).into(), guest_port: number, protocol };
            if !self.spec.ports.contains(&published) {
                self.spec.ports.push(published);
            }
        }
        let mut hosts = Vec::new();
        for alias in self.pod.host_aliases.iter().flatten() {
            hosts.extend(alias.hostnames.iter().flatten().map(|name| format!("{name}={}", alias.ip)));
        }
        self.native().resolver.hosts = hosts;
        self.native().hostname = Some(format!("{}-0", self.spec.name));
        Ok(())
    }

    fn map_lifecycle(&mut self) -> Checked<()> {
        self.spec.restart = Some(Restart::Always);
        // As with a StatefulSet, a template stays until the user changes it.
        self.spec.update = Some(Update { auto_revert: false, ..Update::default() });
        self.spec.stop_timeout = seconds(self.pod.termination_grace_period_seconds.unwrap_or(GRACE_PERIOD_S));
        if let Some(text) = self.container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.stop_signal.as_ref()) {
            let refuse = |cause| Refusal::new(format!("{CONTAINER}.lifecycle.stopSignal"), cause, "correct it");
            self.spec.stop_signal = Some(text.parse().map_err(refuse)?);
        }
        self.startup_probe = self.map_probe("startupProbe", self.container.startup_probe.as_ref())?;
        self.readiness_probe = self.map_probe("readinessProbe", self.container.readiness_probe.as_ref())?;
        self.spec.health =
            self.map_probe("livenessProbe", self.container.liveness_probe.as_ref())?.map(|probe| probe.check);
        if let (Some(health), Some(Probe { check, .. })) = (&mut self.spec.health, &self.startup_probe) {
            let startup_s =
                check.interval.0.as_secs().saturating_mul(check.retries.into()) + check.start_period.0.as_secs();
            health.start_period = seconds(startup_s.saturating_add(health.start_period.0.as_secs()).cast_signed());
        }
        Ok(())
    }

    /// Returns the number of a port that a probe or a Service names.
    pub(crate) fn port_number(&self, port: &IntOrString) -> Option<u16> {
        let number = match port {
            IntOrString::Int(number) => *number,
            IntOrString::String(name) => {
                self.container.ports.iter().flatten().find(|port| port.name.as_ref() == Some(name))?.container_port
            }
        };
        u16::try_from(number).ok().filter(|number| *number != 0)
    }

    fn map_probe(&self, name: &str, probe: Option<&core::Probe>) -> Checked<Option<Probe>> {
        let Some(probe) = probe else { return Ok(None) };
        let field = format!("{CONTAINER}.{name}");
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
                check.command = self.expand_variables(command).ok_or_else(refuse)?;
            }
            (None, Some(http), None) => {
                let path = http.path.as_deref().unwrap_or_default().trim_start_matches('/');
                let target = format!("{}/{path}", port_number("httpGet", &http.port)?).parse();
                let refuse = |cause| Refusal::new(format!("{field}.httpGet.path"), cause, "percent-encode it");
                check.http = Some(target.map_err(refuse)?);
            }
            (None, None, Some(tcp)) => check.tcp = Some(port_number("tcpSocket", &tcp.port)?),
            _ => return Err(Refusal::new(field, "it needs exactly one handler", "use exec, httpGet or tcpSocket")),
        }
        let success_threshold = positive(probe.success_threshold, 1);
        let is_valid = success_threshold == 1 || name == "readinessProbe";
        require(is_valid, format!("{field}.successThreshold"), "it must be 1", "remove it")?;
        Ok(Some(Probe { check, success_threshold }))
    }

    /// Replaces each `$(NAME)` whose variable has a literal value, as kubelet does in the command of a probe. A value is not
    /// expanded again. Returns `None` if the result would exceed [`MAX_PROBE_BYTES`].
    fn expand_variables(&self, command: &[String]) -> Option<Vec<String>> {
        let variables = self.container.env.iter().flatten();
        let values = BTreeMap::from_iter(
            variables.filter_map(|variable| Some((variable.name.as_str(), variable.value.as_deref()?))),
        );
        if command.iter().map(String::len).sum::<usize>() > MAX_PROBE_BYTES {
            return None;
        }
        let mut words = Vec::new();
        let mut free_bytes = MAX_PROBE_BYTES;
        for word in command {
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
            words.push(expanded);
        }
        Some(words)
    }

    /// The pod's process has the user and the groups, and passes them on.
    fn map_security_context(&mut self) {
        let context = self.container.security_context.clone().unwrap_or_default();
        let capabilities = context.capabilities.unwrap_or_default();
        let sysctls = self.pod.security_context.clone().unwrap_or_default().sysctls.unwrap_or_default();
        let native = self.native();
        native.runtime.read_only = context.read_only_root_filesystem == Some(true);
        native.runtime.no_new_privileges = context.allow_privilege_escalation == Some(false);
        native.runtime.cap_add = capabilities.add.unwrap_or_default();
        native.runtime.cap_drop = capabilities.drop.unwrap_or_default();
        native.sysctls = sysctls.into_iter().map(|sysctl| (sysctl.name, sysctl.value)).collect();
    }

    /// Returns the volume with this name if kubelet fills it, so that it stays a volume of the pod.
    pub(crate) fn projected_volume(&self, name: &str) -> Option<&core::Volume> {
        let is_claimed = self.claim_templates().iter().any(|claim| claim.metadata.name.as_deref() == Some(name));
        let is_projected = |volume: &&core::Volume| {
            volume.config_map.is_some()
                || volume.secret.is_some()
                || volume.projected.is_some()
                || volume.downward_api.is_some()
        };
        self.pod.volumes.iter().flatten().find(|volume| volume.name == name && !is_claimed).filter(is_projected)
    }

    fn map_volumes(&mut self) -> Checked<()> {
        for (index, claim) in self.claim_templates().to_vec().iter().enumerate() {
            self.map_claim_template(&format!("spec.volumeClaimTemplates[{index}]"), claim)?;
        }
        for (index, volume) in self.pod.volumes.iter().flatten().enumerate() {
            let is_free = !volume.name.starts_with("pollux");
            require(is_free, format!("{POD}.volumes[{index}].name"), "Pollux uses such names", "choose another one")?;
        }
        let mounts = self.container.volume_mounts.clone().unwrap_or_default();
        for (index, mount) in mounts.iter().enumerate() {
            let field = format!("{CONTAINER}.volumeMounts[{index}]");
            let path = Path::new(&mount.mount_path);
            let is_free = path.is_absolute() && !path.starts_with(pod::ROOT_DIR);
            require(is_free, format!("{field}.mountPath"), "it is relative, or Pollux uses it", "choose another path")?;
            let subpath = mount.sub_path.clone().filter(|path| !path.is_empty());
            let read_only = mount.read_only == Some(true);
            let target = mount.mount_path.clone();
            if let Some(volume) =
                self.native().volumes.iter_mut().find(|volume| volume.name.as_ref() == Some(&mount.name))
            {
                volume.mounts.insert(0, VolumeMount { target, subpath, read_only, no_copy: true, container: None });
                continue;
            }
            if self.projected_volume(&mount.name).is_some() {
                let is_special = spec::RESERVED_MOUNTS.iter().any(|reserved| path.starts_with(reserved))
                    || ["/etc/hosts", "/etc/hostname", "/etc/resolv.conf"].contains(&&*target);
                require(
                    !is_special,
                    format!("{field}.mountPath"),
                    "the library OS provides it",
                    "choose another path",
                )?;
                continue;
            }
            let volume = self.pod.volumes.iter().flatten().find(|volume| volume.name == mount.name).cloned();
            let volume =
                volume.ok_or_else(|| Refusal::new(format!("{field}.name"), "no volume has it", "define one"))?;
            let is_only =
                mounts.iter().filter(|other| other.name == mount.name && other.sub_path == mount.sub_path).count() == 1;
            let is_whole = |other: &core::VolumeMount| other.name == mount.name && other.sub_path.is_none();
            let is_separate = is_only && (subpath.is_none() || !mounts.iter().any(is_whole));
            require(is_separate, &field, "two mounts cannot share the files of an emptyDir", "mount it once")?;
            let size = volume.empty_dir.and_then(|empty_dir| empty_dir.size_limit);
            let size = size.map(|size| parse_bytes(&size, format!("{POD}.volumes: {}", mount.name))).transpose()?;
            let size = size.map(ByteSize);
            self.native().tmpfs.push(Tmpfs { target, size, mode: Some(0o777), exec: true, read_only, uid: 0, gid: 0 });
        }
        Ok(())
    }

    /// All volumes of a pod are files on one persistent volume, and grow as they need.
    fn map_claim_template(&mut self, field: &str, claim: &core::PersistentVolumeClaim) -> Checked<()> {
        let name = claim.metadata.name.clone().unwrap_or_default();
        require(!name.is_empty(), format!("{field}.metadata.name"), "it is missing", "name the volume")?;
        let mut own = claim.spec.clone().unwrap_or_default();
        let storage_field = format!("{field}.spec.resources.requests.storage");
        let request = own.resources.take().and_then(|resources| resources.requests?.remove("storage"));
        let request =
            request.ok_or_else(|| Refusal::new(&storage_field, "it is missing", "write a size such as 10Gi"))?;
        let bytes = parse_bytes(&request, storage_field)?.max(Volume::INITIAL_CAPACITY);
        self.storage_bytes = self.storage_bytes.saturating_add(bytes);
        let first = self.claim_templates()[0].spec.clone().unwrap_or_default();
        let is_alike = own == core::PersistentVolumeClaimSpec { resources: None, ..first };
        let hint = "give all templates the same storageClassName and accessModes";
        require(is_alike, format!("{field}.spec"), "the volumes of a pod share one claim", hint)?;
        let target = format!("{}/{name}", pod::VOLUMES_DIR);
        let mounts = vec![VolumeMount { target, read_only: true, ..VolumeMount::default() }];
        self.native().volumes.push(Volume { name: Some(name), mounts, ..Volume::default() });
        Ok(())
    }

    /// Applies the rules of every specification, with stand-ins for what the pod adds.
    fn validate(&self) -> Checked<()> {
        let mut complete = self.clone();
        complete.native().rootfs = Some("rootfs.tar".into());
        complete.native().command = vec!["program".into()];
        complete.spec.validate_managed().map_err(|error| {
            let fields = [
                ("memory", format!("{CONTAINER}.resources.limits.memory")),
                ("protection.failure-timeout", "spec.protection.failureTimeout".into()),
                ("protection", "spec.protection".into()),
                ("machine.native.runtime", format!("{CONTAINER}.securityContext")),
                ("machine.native.sysctls", format!("{POD}.securityContext.sysctls")),
                ("machine.native.resolver", format!("{POD}.hostAliases")),
                ("machine.native.volume", format!("{CONTAINER}.volumeMounts")),
                ("machine.native.tmpfs", format!("{CONTAINER}.volumeMounts")),
            ];
            let field = fields.into_iter().find(|(key, _)| error.key.starts_with(key)).map(|(_, field)| field);
            Refusal::new(field.unwrap_or_else(|| format!("spec.template ({})", error.key)), error.cause, error.hint)
        })
    }
}
