//! Maps a `ProtectedSet` onto the specification of a workload, or says which fields to change. Performs no I/O.
//!
//! The pod provides what kubelet resolves: the images, the commands, the environments and the read-only mounts.
//!
//! Invariant: each field is honoured, refused, or named in [`Workload::differences`].

mod containers;
mod downward;
mod resources;
mod volumes;

pub(crate) use containers::Container;
pub(crate) use volumes::{Claim, claim_bytes};

use crate::fields::{self, Checked, Findings, POD, Refusal, require};
use crate::ports::SetName;
use crate::resource::{MAX_NAME_LENGTH, ProtectedSetSpec, SET_LABEL};
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::core::{Selector, SelectorExt};
use pollux_api::spec::{self, Machine, Native, Protocol, Restart, Update};
use pollux_api::{Interval, Spec};
use pollux_kubernetes::pod;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// The default of `terminationGracePeriodSeconds`.
pub(crate) const GRACE_PERIOD_S: i64 = 30;
/// Some checks compare each element of a list with all others, and the sets of all namespaces wait for that.
pub(crate) const MAX_ELEMENTS: usize = 1000;
/// The most elements of `containers`, and of `initContainers`.
pub(crate) const MAX_CONTAINERS: usize = 16;

/// On the template: the values of `allow-egress`, separated by commas.
const ALLOW_EGRESS_ANNOTATION: &str = "pollux.dev/allow-egress";
/// The most JSON text of a set's specification, which an annotation must hold.
const MAX_SET_BYTES: usize = 200 << 10;
/// The most JSON text of what the pods get in one variable. Linux allows 128 KiB, and `$` takes six bytes.
const MAX_CONFIG_BYTES: usize = 100 << 10;

pub(crate) type Labels = BTreeMap<String, String>;

/// A set that Pollux can run.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    pub(crate) name: SetName,
    pub(crate) set: ProtectedSetSpec,
    /// The template's pod, with the literals of [`downward`] in its volumes.
    pub(crate) pod: core::PodSpec,
    /// The template's `containers`, and then its `initContainers`. `spec` has the same order.
    pub(crate) containers: Vec<Container>,
    pub(crate) spec: Spec,
    /// The claims that a plain workload would have.
    pub(crate) claims: Vec<Claim>,
    /// What the agent's container requests, and its limits.
    pub(crate) resources: core::ResourceRequirements,
    /// The annotations from which the volumes of the downward API read their literals.
    pub(crate) literals: BTreeMap<String, String>,
    /// What the workload does differently from a pod.
    pub(crate) differences: Vec<String>,
}

fn seconds(count: i64) -> Interval {
    Interval::millis(count.clamp(0, i32::MAX.into()).unsigned_abs() * 1000)
}

/// Adds the labels that a StatefulSet with the name `set` gives its first pod.
pub(crate) fn with_pod_identity(mut labels: Labels, set: &str) -> Labels {
    labels.insert("statefulset.kubernetes.io/pod-name".into(), format!("{set}-0"));
    labels.insert("apps.kubernetes.io/pod-index".into(), "0".into());
    labels
}

fn check_list_lengths(value: &Value, field: &str) -> Checked<()> {
    if let Value::Array(elements) = value {
        let limit = if matches!(field, "containers" | "initContainers") { MAX_CONTAINERS } else { MAX_ELEMENTS };
        if elements.len() > limit {
            return Err(Refusal::new(field, format!("it has more than {limit} elements"), "use fewer"));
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

fn check_name(name: &str) -> Checked<()> {
    let is_valid = name.len() <= MAX_NAME_LENGTH
        && name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
    let hint = format!("start with a letter, and use at most {MAX_NAME_LENGTH} lower-case letters, digits and '-'");
    require(is_valid, "metadata.name", "a set cannot have this name", &hint)
}

impl Workload {
    /// `object` has the set's `spec`. The error has all refusals.
    pub(crate) fn new(name: &SetName, object: &Value) -> Result<Self, Vec<Refusal>> {
        check_list_lengths(&object["spec"], "spec").map_err(|refusal| vec![refusal])?;
        let is_small = object["spec"].to_string().len() <= MAX_SET_BYTES;
        require(is_small, "spec", "it is too large", "move scripts into a ConfigMap")
            .map_err(|refusal| vec![refusal])?;
        let mut findings = Findings { refusals: fields::unsupported_fields(object), differences: Vec::new() };
        findings.check(check_name(&name.name));
        let Some(mut workload) = findings.check(Self::parse(name, object)) else { return Err(findings.refusals) };
        workload.check_selector(&mut findings);
        workload.check_updates(&mut findings);
        findings.check(workload.map_protection());
        findings.check(workload.map_watch());
        workload.map_pod(&mut findings);
        workload.map_resources(&mut findings);
        workload.resolve_downward_api(&mut findings);
        workload.map_containers(&mut findings);
        workload.map_volumes(&mut findings);
        // Its refusals would otherwise be consequences of the others.
        if findings.refusals.is_empty() {
            findings.check(workload.validate());
        }
        if !findings.refusals.is_empty() {
            return Err(findings.refusals);
        }
        workload.differences = findings.differences;
        Ok(workload)
    }

    fn parse(name: &SetName, object: &Value) -> Checked<Self> {
        let set = ProtectedSetSpec::deserialize(&object["spec"])
            .map_err(|error| Refusal::new("spec", error.to_string(), "write it as for a StatefulSet"))?;
        let pod = set.stateful.template.spec.clone().unwrap_or_default();
        require(!pod.containers.is_empty(), format!("{POD}.containers"), "it is empty", "add a container")?;
        Ok(Self {
            name: name.clone(),
            containers: Container::all_of(&pod),
            spec: Spec { name: name.name.clone(), ..Spec::default() },
            set,
            pod,
            claims: Vec::new(),
            resources: core::ResourceRequirements::default(),
            literals: BTreeMap::new(),
            differences: Vec::new(),
        })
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

    /// The name that the pod of a StatefulSet would have.
    pub(crate) fn pod_name(&self) -> String {
        format!("{}-0", self.name.name)
    }

    fn service_name(&self) -> Option<String> {
        self.set.stateful.service_name.clone().filter(|name| !name.is_empty())
    }

    /// A StatefulSet replaces the host name and the subdomain of its template.
    pub(crate) fn hostname(&self) -> String {
        match &self.pod.hostname {
            Some(hostname) if !hostname.is_empty() && self.service_name().is_none() => hostname.clone(),
            _ => self.pod_name(),
        }
    }

    pub(crate) fn subdomain(&self) -> Option<String> {
        self.service_name().or(self.pod.subdomain.clone()).filter(|name| !name.is_empty())
    }

    /// Returns the labels that the pod of a StatefulSet would have.
    pub(crate) fn template_labels(&self) -> Labels {
        let labels = self.set.stateful.template.metadata.clone().unwrap_or_default().labels.unwrap_or_default();
        with_pod_identity(labels, &self.name.name)
    }

    /// The pods lack the labels of the set's selector. A Service would otherwise send its clients to them, and not to the
    /// gateway of the client's own node.
    pub(crate) fn pod_labels(&self) -> Labels {
        let selector = &self.set.stateful.selector;
        let mut labels = self.set.stateful.template.metadata.clone().unwrap_or_default().labels.unwrap_or_default();
        let selected = selector.match_labels.iter().flat_map(|labels| labels.keys());
        for key in selected.chain(selector.match_expressions.iter().flatten().map(|expression| &expression.key)) {
            labels.remove(key);
        }
        labels.insert(SET_LABEL.into(), self.name.name.clone());
        labels
    }

    /// Returns the number of a port that a probe, a Service or a policy names.
    pub(crate) fn port_number(&self, port: &IntOrString) -> Option<u16> {
        let number = match port {
            IntOrString::Int(number) => *number,
            IntOrString::String(name) => {
                let mut ports = self.containers.iter().flat_map(|container| container.source.ports.iter().flatten());
                ports.find(|port| port.name.as_ref() == Some(name))?.container_port
            }
        };
        u16::try_from(number).ok().filter(|number| *number != 0)
    }

    fn check_selector(&self, findings: &mut Findings) {
        let selector = Selector::try_from(self.set.stateful.selector.clone());
        let matches =
            selector.is_ok_and(|selector| !selector.selects_all() && selector.matches(&self.template_labels()));
        let hint = "repeat spec.template.metadata.labels";
        findings.check(require(matches, "spec.selector", "it does not select the template", hint));
        findings.differs(format!(
            "The pods lack the labels of spec.selector, so affinities, monitors and the policies of other namespaces \
             must select {SET_LABEL}={}",
            self.name.name
        ));
        findings.differs("The workload sees a gateway's address in place of each client's");
    }

    fn check_updates(&self, findings: &mut Findings) {
        let is_single = matches!(self.set.stateful.replicas, None | Some(0 | 1));
        let hint = "write 1; backups do not count";
        findings.check(require(is_single, "spec.replicas", "a set has at most one replica", hint));
        if self.set.strategy.as_ref().is_some_and(|strategy| strategy.type_.as_deref() != Some("Recreate")) {
            findings.differs("A new template stops the workload before it starts it, as the strategy Recreate does");
        }
        if self.set.progress_deadline_seconds.is_some() {
            findings.differs("progressDeadlineSeconds has no effect: Ready stays false until an update is complete");
        }
        if self.updates_on_delete() {
            findings.differs("With OnDelete, a new template or a new Pollux waits until you delete each pod in turn");
        }
    }

    pub(crate) fn updates_on_delete(&self) -> bool {
        self.set.stateful.update_strategy.as_ref().is_some_and(|strategy| strategy.type_.as_deref() == Some("OnDelete"))
    }

    fn map_protection(&mut self) -> Checked<()> {
        let wanted = self.set.protection.clone();
        let invalid = |key: &str, cause: String, hint| Refusal::new(format!("spec.protection.{key}"), cause, hint);
        self.native().parallel_threads = wanted.parallel_threads.map(u32::from);
        let default_strategy = self.spec.machine.default_strategy();
        let protection = &mut self.spec.protection;
        protection.enabled = Some(true);
        protection.strategy = default_strategy;
        let backups = wanted.backups.unwrap_or(1);
        require(matches!(backups, 1 | 2), "spec.protection.backups", "it is out of range", "write 1 or 2")?;
        protection.backups = backups;
        if let Some(text) = wanted.failure_timeout {
            protection.failure_timeout =
                text.parse().map_err(|cause| invalid("failureTimeout", cause, "correct it"))?;
        }
        if let Some(text) = wanted.strategy {
            let parsed = serde_json::from_value(text.into());
            let hint = "write lockstep, checkpoint or remus";
            protection.strategy = parsed.map_err(|_| invalid("strategy", "there is no such strategy".into(), hint))?;
        }
        if let Some(text) = wanted.cpu_model {
            let parsed = serde_json::from_value(text.into());
            self.native().cpu = parsed.map_err(|error| invalid("cpuModel", error.to_string(), "choose one of them"))?;
        }
        Ok(())
    }

    fn map_watch(&mut self) -> Checked<()> {
        let Some(wanted) = self.set.watch.clone() else { return Ok(()) };
        let invalid = |key: &str, cause: String, hint| Refusal::new(format!("spec.watch.{key}"), cause, hint);
        let hint = "write KIND=restart or KIND=webhook:http://…";
        for text in &wanted.actions {
            let reaction: spec::Reaction = text.parse().map_err(|cause| invalid("actions", cause, hint))?;
            if !matches!(reaction.action, spec::Action::Restart | spec::Action::Webhook(_)) {
                return Err(invalid("actions", format!("a set has no action {}", reaction.action.verb()), hint));
            }
        }
        let parse = |key, text: Option<String>| {
            text.map(|text| text.parse()).transpose().map_err(|cause| invalid(key, cause, "correct it"))
        };
        self.spec.watch = Some(spec::Watch {
            interval: parse("interval", wanted.interval)?,
            hung: parse("hung", wanted.hung)?,
            on: wanted.actions,
            ignore: wanted.ignore,
            ..spec::Watch::default()
        });
        Ok(())
    }

    /// Returns the restricted destinations, such as a cloud's metadata service, that the template opens.
    fn allowed_egress(&self) -> Checked<Vec<spec::Destination>> {
        let annotations = self.set.stateful.template.metadata.as_ref().and_then(|meta| meta.annotations.as_ref());
        let Some(list) = annotations.and_then(|all| all.get(ALLOW_EGRESS_ANNOTATION)) else { return Ok(Vec::new()) };
        let invalid = |cause: String| {
            let field = format!("spec.template.metadata.annotations['{ALLOW_EGRESS_ANNOTATION}']");
            Refusal::new(field, cause, "write IP[/PREFIX][:PORT], and separate several with commas")
        };
        list.split(',').map(|entry| entry.trim().parse().map_err(invalid)).collect()
    }

    /// Maps what all containers share.
    fn map_pod(&mut self, findings: &mut Findings) {
        self.spec.restart = Some(Restart::Always);
        // As with a StatefulSet, a template stays until the user changes it.
        self.spec.update = Some(Update { auto_revert: false, ..Update::default() });
        self.spec.stop_timeout = seconds(self.pod.termination_grace_period_seconds.unwrap_or(GRACE_PERIOD_S));
        let ip = Some(spec::InterfaceAddress { ip: pod::GUEST_ADDRESS, prefix: pod::SUBNET_PREFIX });
        self.spec.nets = vec![spec::Net { cluster: true, ip, ..spec::Net::default() }];
        self.spec.allow_egress = findings.check(self.allowed_egress()).unwrap_or_default();
        for Container { source, field, .. } in &self.containers {
            for (index, port) in source.ports.iter().flatten().enumerate() {
                if let Some(published) = findings.check(published_port(port, &format!("{field}.ports[{index}]")))
                    && !self.spec.ports.contains(&published)
                {
                    self.spec.ports.push(published);
                }
            }
        }
        let mut hosts = Vec::new();
        for alias in self.pod.host_aliases.iter().flatten() {
            hosts.extend(alias.hostnames.iter().flatten().map(|name| format!("{name}={}", alias.ip)));
        }
        self.native().resolver.hosts = hosts;
        self.native().hostname = Some(self.hostname());
        let sysctls = self.pod.security_context.clone().unwrap_or_default().sysctls.unwrap_or_default();
        self.native().sysctls = sysctls.into_iter().map(|sysctl| (sysctl.name, sysctl.value)).collect();
        if self.pod.containers.len() > 1 {
            findings.differs("Each container has a /dev/shm of its own");
        }
        if self.pod.share_process_namespace == Some(true) {
            let field = format!("{POD}.shareProcessNamespace");
            let cause = "containers cannot see each other's processes";
            findings.check(require(self.pod.containers.len() == 1, field, cause, "remove it"));
            findings.differs("Despite shareProcessNamespace, each container's program has the PID 1");
        }
    }

    /// Applies the rules of every specification, with stand-ins for what the pod adds.
    fn validate(&self) -> Checked<()> {
        let configs = Vec::from_iter(self.containers.iter().map(|container| &container.config));
        let text = serde_json::json!([self.spec, configs]).to_string();
        let is_small = text.len() + 5 * text.matches('$').count() <= MAX_CONFIG_BYTES;
        require(is_small, POD, "its probes, hooks and mounts are too large", "move scripts into a ConfigMap")?;
        let mut complete = self.clone();
        for container in &mut complete.native().containers {
            container.rootfs = Some("rootfs.tar".into());
            container.command = vec!["program".into()];
        }
        complete.spec.validate_managed().map_err(|error| {
            let fields = [
                ("memory", format!("{POD}.containers[*].resources.limits.memory")),
                ("protection.failure-timeout", "spec.protection.failureTimeout".into()),
                ("protection", "spec.protection".into()),
                ("machine.native.container.runtime", format!("{POD}.containers[*].securityContext")),
                ("machine.native.sysctls", format!("{POD}.securityContext.sysctls")),
                ("machine.native.resolver", format!("{POD}.hostAliases")),
                ("machine.native.volume", format!("{POD}.containers[*].volumeMounts")),
                ("machine.native.container.tmpfs", format!("{POD}.containers[*].volumeMounts")),
            ];
            let field = fields.into_iter().find(|(key, _)| error.key.starts_with(key)).map(|(_, field)| field);
            Refusal::new(field.unwrap_or_else(|| format!("spec.template ({})", error.key)), error.cause, error.hint)
        })
    }
}

/// The pod's own address and `kubectl port-forward` lead to the workload too.
fn published_port(port: &core::ContainerPort, field: &str) -> Checked<spec::Port> {
    let number = u16::try_from(port.container_port).unwrap_or(0);
    require(number != 0, format!("{field}.containerPort"), "it is no port", "write 1 to 65535")?;
    let is_free = ![pod::DAEMON_PORT, pod::LINK_PORT, pod::HTTP_PORT].contains(&number);
    require(is_free, format!("{field}.containerPort"), "Pollux uses this port", "choose another one")?;
    let protocol = match port.protocol.as_deref() {
        None | Some("TCP") => Protocol::Tcp,
        Some("UDP") => Protocol::Udp,
        Some(_) => return Err(Refusal::new(format!("{field}.protocol"), "it is not supported", "use TCP or UDP")),
    };
    Ok(spec::Port { host: (Ipv4Addr::UNSPECIFIED, number).into(), guest_port: number, protocol })
}
