//! Decides which services run as one workload, and builds the specification of each workload.
//!
//! Services that share a volume or a namespace must be on one host at every moment. They become the containers of one
//! workload. So does a service that depends on one of them and that another of them depends on.

use crate::draft::{Draft, NetworkMode, Reference, Scope};
use crate::project::{Dependency, PROJECT_LABEL, SERVICE_LABEL, Workload, shared_volume_name};
use crate::settings;
use crate::yaml::{Findings, Invalid, Node, Parsed};
use pollux_api::spec::{
    Container, Cpus, Machine, MountSource, Native, Net, Restart, SpecError, WritablePaths, host_volume_name,
};
use pollux_api::{ByteSize, Interval, Spec};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Docker's default of `stop_grace_period`.
const DEFAULT_STOP_TIMEOUT: Interval = Interval::millis(10_000);
/// The limits and the granularity of a workload's memory, in bytes.
const MIN_MEMORY_BYTES: u64 = 16 << 20;
const MAX_MEMORY_BYTES: u64 = 64 << 30;
const MEMORY_UNIT_BYTES: u64 = 2 << 20;
/// The longest label of a DNS name (RFC 1035, 2.3.4).
const MAX_LABEL_BYTES: usize = 63;
/// Parts of the specification's keys, each with the key of a service that sets it.
const KEY_SOURCES: [(&str, &str); 17] = [
    ("hostname", "hostname"),
    ("env", "environment"),
    ("secret", "secrets"),
    ("volume", "volumes"),
    ("bind", "volumes"),
    ("tmpfs", "tmpfs"),
    ("ports", "ports"),
    ("aliases", "networks"),
    ("health", "healthcheck"),
    ("labels", "labels"),
    ("cap-add", "cap_add"),
    ("cap-drop", "cap_drop"),
    ("ulimits", "ulimits"),
    ("sysctls", "sysctls"),
    ("resolver", "dns"),
    ("name", "container_name"),
    ("", "x-pollux"),
];

/// The services of a project, sorted by name. An index into `drafts` identifies one.
struct Services<'a> {
    scope: Scope<'a>,
    drafts: Vec<Draft<'a>>,
    writable: WritablePaths,
    /// The services that each service depends on.
    dependencies: Vec<BTreeMap<usize, Dependency>>,
    /// The first service of each service's workload.
    leaders: Vec<usize>,
    /// The aliases that `links` give each service.
    link_aliases: Vec<Vec<String>>,
}

/// Returns the workloads of `drafts`, each after those that it depends on.
pub(crate) fn assemble<'a>(scope: Scope<'a>, mut drafts: Vec<Draft<'a>>, findings: &mut Findings) -> Vec<Workload> {
    drafts.sort_by(|a, b| a.name().cmp(b.name()));
    let count = drafts.len();
    let mut services = Services {
        scope,
        drafts,
        writable: WritablePaths::default(),
        dependencies: vec![BTreeMap::new(); count],
        leaders: (0..count).collect(),
        link_aliases: vec![Vec::new(); count],
    };
    services.resolve_references(findings);
    let Some(order) = findings.check(services.start_order()) else { return Vec::new() };
    for index in order {
        services.inherit_mounts(index);
    }
    services.writable = WritablePaths::new(services.drafts.iter().flat_map(|draft| &draft.mounts));
    services.join_users_of_volumes();
    let mut workloads = Vec::<Workload>::new();
    for leader in services.workload_order() {
        for workload in services.workloads(leader, findings) {
            if let Some(other) = workloads.iter().find(|other| other.spec.name == workload.spec.name) {
                let cause = format!("{} has the same name", other.services[0].name);
                findings.errors.push(services.drafts[leader].node.invalid(cause, "choose another `container_name`"));
            }
            workloads.push(workload);
        }
    }
    workloads
}

/// Returns the name of a group of aliases, which must be one label of a DNS name.
fn group_label(name: &str) -> String {
    let label = name.replace('.', "_");
    if label.len() <= MAX_LABEL_BYTES { label } else { host_volume_name("net", Path::new(&label)) }
}

/// Sorts `nodes` so that each comes after those that `needs` returns for it. Fails with the nodes that wait for a cycle.
fn sort(mut pending: Vec<usize>, needs: impl Fn(usize) -> BTreeSet<usize>) -> Result<Vec<usize>, Vec<usize>> {
    let mut sorted = Vec::new();
    while !pending.is_empty() {
        match pending.iter().position(|node| needs(*node).iter().all(|needed| sorted.contains(needed))) {
            Some(ready) => sorted.push(pending.remove(ready)),
            None => return Err(pending),
        }
    }
    Ok(sorted)
}

impl Services<'_> {
    fn find(&self, reference: &Reference<'_>) -> Parsed<usize> {
        let name = &reference.service;
        let by_name = self.drafts.iter().position(|draft| draft.name() == name);
        let found =
            by_name.or_else(|| self.drafts.iter().position(|draft| draft.container_name.as_ref() == Some(name)));
        found.ok_or_else(|| match self.scope.definition("services", name, reference.node) {
            Ok(_) => reference.node.invalid(format!("the profiles of {name} are not active"), "add --profile"),
            Err(error) => error,
        })
    }

    fn resolve_references(&mut self, findings: &mut Findings) {
        for index in 0..self.drafts.len() {
            for (reference, dependency) in self.drafts[index].depends_on.clone() {
                match self.find(&reference) {
                    Ok(other) => _ = self.dependencies[index].insert(other, dependency),
                    Err(error) if dependency.is_required => findings.errors.push(error),
                    Err(_) => {}
                }
            }
            // Each of these is also a dependency, whose error is reported above.
            for reference in self.drafts[index].joins.clone() {
                if let Ok(other) = self.find(&reference) {
                    self.join(index, other);
                }
            }
            for (reference, alias) in self.drafts[index].links.clone() {
                let Ok(other) = self.find(&reference) else { continue };
                let name = self.drafts[index].name();
                let group = group_label(&format!("{}_link_{name}_{alias}", self.scope.project));
                self.link_aliases[index].push(format!("{name}.{group}"));
                self.link_aliases[other].push(format!("{alias}.{group}"));
            }
        }
    }

    fn start_order(&self) -> Parsed<Vec<usize>> {
        let needs = |index: usize| self.dependencies[index].keys().copied().collect();
        sort((0..self.drafts.len()).collect(), needs).map_err(|waiting| {
            let node = self.drafts[waiting[0]].node;
            node.get("depends_on").unwrap_or(node).invalid("the dependencies form a cycle", "remove one")
        })
    }

    /// Applies `volumes_from`. The services that it names must have inherited their mounts already.
    fn inherit_mounts(&mut self, index: usize) {
        for (reference, is_read_only) in self.drafts[index].volumes_from.clone() {
            let Ok(other) = self.find(&reference) else { continue };
            let owner = self.drafts[other].name().to_owned();
            let mut inherited = Vec::new();
            for request in &mut self.drafts[other].mounts {
                // Only a name says that two mounts have the same volume.
                if request.source == MountSource::Anonymous {
                    request.source =
                        MountSource::Named(shared_volume_name(self.scope.project, &owner, &request.mount.target));
                }
                if !matches!(request.source, MountSource::Tmpfs(_)) {
                    inherited.push(request.clone());
                }
            }
            for mut request in inherited {
                request.mount.read_only |= is_read_only;
                if self.drafts[index].mounts.iter().all(|existing| existing.mount.target != request.mount.target) {
                    self.drafts[index].mounts.push(request);
                }
            }
        }
    }

    /// Puts two services, and all that share a workload with either, into one workload.
    fn join(&mut self, a: usize, b: usize) {
        let joined = [self.leaders[a], self.leaders[b]];
        for leader in self.leaders.iter_mut().filter(|leader| joined.contains(leader)) {
            *leader = joined[0].min(joined[1]);
        }
    }

    fn members(&self, leader: usize) -> Vec<usize> {
        (0..self.drafts.len()).filter(|index| self.leaders[*index] == leader).collect()
    }

    /// Returns the name of the volume for a writable path. It does not change if the project's directory moves.
    fn volume_name(&self, path: &Path) -> String {
        match path.strip_prefix(self.scope.directory) {
            Ok(relative) => host_volume_name(self.scope.project, relative),
            Err(_) => host_volume_name("host", path),
        }
    }

    /// Returns the container of a service with its mounts, whose volumes are added to `native`.
    fn container(&self, index: usize, name: &str, native: &mut Native) -> Container {
        let draft = &self.drafts[index];
        let mut container = Container { name: name.into(), ..draft.container.clone() };
        let mut requests = draft.mounts.clone();
        // The order in the file has no meaning, and must not change the specification.
        requests.sort_by(|a, b| a.mount.target.cmp(&b.mount.target));
        for request in requests {
            request.add_to(&mut container, &mut native.volumes, &self.writable, &|path| self.volume_name(path));
        }
        container.binds.sort_by(|a, b| a.target.cmp(&b.target));
        container
    }

    fn join_users_of_volumes(&mut self) {
        let mut first_users = BTreeMap::new();
        for index in 0..self.drafts.len() {
            let mut native = Native::default();
            self.container(index, "", &mut native);
            for name in native.volumes.into_iter().filter_map(|volume| volume.name) {
                let first = *first_users.entry(name).or_insert(index);
                self.join(first, index);
            }
        }
    }

    /// Returns the leaders of the other workloads that the one of `leader` depends on.
    fn needed_workloads(&self, leader: usize) -> BTreeSet<usize> {
        let needed = self.members(leader).into_iter().flat_map(|member| self.dependencies[member].keys());
        needed.map(|other| self.leaders[*other]).filter(|other| *other != leader).collect()
    }

    /// Returns the leaders in the order of their starts, after joining the workloads that depend on each other.
    fn workload_order(&mut self) -> Vec<usize> {
        loop {
            let leaders = BTreeSet::from_iter(self.leaders.iter().copied());
            let waiting = match sort(leaders.into_iter().collect(), |leader| self.needed_workloads(leader)) {
                Ok(order) => return order,
                Err(waiting) => waiting,
            };
            // Each waiting workload needs another waiting one, so this path ends in a cycle.
            let next = |leader| self.needed_workloads(leader).into_iter().find(|needed| waiting.contains(needed));
            let mut path = std::iter::successors(Some(waiting[0]), |leader| next(*leader)).skip(waiting.len());
            let (a, b) = path.next().zip(path.next()).expect("the path has no end");
            self.join(a, b);
        }
    }

    /// Returns the workload of `leader`, or one for each replica of its only service.
    fn workloads(&self, leader: usize, findings: &mut Findings) -> Vec<Workload> {
        let members = self.members(leader);
        let drafts = Vec::from_iter(members.iter().map(|member| &self.drafts[*member]));
        let mut notes = Vec::from_iter(drafts.iter().flat_map(|draft| draft.notes.clone()));
        let mut spec = self.spec(&members, &mut notes);
        for settings in [self.scope.top].into_iter().chain(drafts.iter().map(|draft| draft.node)) {
            if let Some(settings) = settings.get("x-pollux") {
                findings.check(settings::apply(settings, &mut spec));
            }
        }
        findings.check(check_ports(&drafts));
        findings.check(check_replicas(&drafts, &spec));
        findings.check(validate(&spec).map_err(|error| locate(error, &drafts)));
        let mut depends_on = BTreeMap::<String, Dependency>::new();
        for (other, dependency) in members.iter().flat_map(|member| &self.dependencies[*member]) {
            if self.leaders[*other] != leader {
                let known = depends_on.entry(self.drafts[*other].name().into()).or_insert(*dependency);
                known.condition = known.condition.max(dependency.condition);
                known.is_required |= dependency.is_required;
                known.restarts |= dependency.restarts;
            }
        }
        let services = drafts.iter().map(|draft| draft.service.clone()).collect();
        let generated_files = drafts.iter().flat_map(|draft| draft.generated_files.clone()).collect();
        let replicas = drafts[0].replicas;
        if replicas > 1 {
            notes.push(format!("{}: its name resolves to one of its {replicas} replicas", drafts[0].name()));
        }
        let mut workloads =
            vec![Workload { services, depends_on, generated_files, is_replica: false, notes, spec }; replicas];
        for (number, workload) in (1..).zip(&mut workloads).skip(1) {
            workload.spec.name = format!("{}-{number}", workload.spec.name);
            workload.is_replica = true;
            workload.notes.clear();
        }
        workloads
    }

    fn spec(&self, members: &[usize], notes: &mut Vec<String>) -> Spec {
        let drafts = Vec::from_iter(members.iter().map(|member| &self.drafts[*member]));
        let names = Vec::from_iter(drafts.iter().map(|draft| draft.name()));
        let default_name = || format!("{}-{}", self.scope.project, names[0]);
        let mut spec = Spec { name: drafts[0].container_name.clone().unwrap_or_else(default_name), ..Spec::default() };
        let mut native = Native::default();
        let mut containers = Vec::new();
        for member in members {
            let name = if members.len() == 1 { "" } else { self.drafts[*member].name() };
            let mut container = self.container(*member, name, &mut native);
            for (other, dependency) in self.dependencies[*member].iter().filter(|(other, _)| members.contains(other)) {
                container.depends_on.insert(self.drafts[*other].name().into(), dependency.condition);
            }
            for bind in container.binds.iter().filter(|bind| self.writable.root_of(&bind.host.path, false).is_some()) {
                notes.push(format!(
                    "{}: {} is the host's file, without what services write to it",
                    self.drafts[*member].name(),
                    bind.target
                ));
            }
            containers.push(container);
        }
        // A workload with several containers ends only when none of them is restarted, or when all its replicas are lost.
        let restarts =
            containers.iter().any(|container| container.restart.is_some_and(|restart| restart != Restart::No));
        spec.restart = Some(if restarts { Restart::OnFailure } else { Restart::No });
        if let [single] = &containers[..] {
            spec.restart = single.restart.or(Some(Restart::No));
            spec.stop_signal = single.stop_signal;
            spec.health.clone_from(&single.health);
        } else {
            notes.push(format!(
                "{}: they share files or a namespace, and so run as the one workload {}, with one address, one host name, \
                 one memory limit and the networks of all; they must listen on different ports, and a change restarts all",
                names.join(", "),
                spec.name
            ));
        }
        native.set_containers(containers);
        spec.stop_timeout = drafts
            .iter()
            .map(|draft| draft.stop_timeout.unwrap_or(DEFAULT_STOP_TIMEOUT))
            .max()
            .unwrap_or(DEFAULT_STOP_TIMEOUT);
        for draft in &drafts {
            spec.labels.extend(draft.labels.clone());
            native.sysctls.extend(draft.sysctls.clone());
            native.hostname = native.hostname.or(draft.hostname.clone());
            native.log_size = native.log_size.max(draft.log_size);
            extend_unique(&mut native.resolver.hosts, &draft.resolver.hosts);
            extend_unique(&mut native.resolver.servers, &draft.resolver.servers);
            extend_unique(&mut native.resolver.search, &draft.resolver.search);
            extend_unique(&mut native.resolver.options, &draft.resolver.options);
        }
        spec.labels.insert(PROJECT_LABEL.into(), self.scope.project.into());
        spec.labels.insert(SERVICE_LABEL.into(), names.join(","));
        let cpus: Option<f64> = drafts.iter().map(|draft| draft.cpus).sum();
        native.cpus = cpus.and_then(|cpus| Cpus::try_from(cpus.clamp(0.1, Cpus::MAX)).ok());
        spec.machine = Machine::Native(native);
        set_memory(&drafts, &mut spec, notes);
        self.set_network(members, &mut spec, notes);
        spec
    }

    fn set_network(&self, members: &[usize], spec: &mut Spec, notes: &mut Vec<String>) {
        let drafts = Vec::from_iter(members.iter().map(|member| &self.drafts[*member]));
        let networks = Vec::from_iter(drafts.iter().flat_map(|draft| &draft.networks));
        if networks.is_empty() && drafts.iter().any(|draft| draft.network_mode == NetworkMode::None) {
            spec.nets = vec![Net::default()];
            return;
        }
        let mut aliases = BTreeSet::from_iter(members.iter().flat_map(|member| self.link_aliases[*member].clone()));
        for draft in &drafts {
            let further = draft.container_name.iter().filter(|name| **name != spec.name).chain(&draft.hostname);
            let names = Vec::from_iter(further.chain([&draft.service.name]));
            for network in &draft.networks {
                let group = group_label(&network.group);
                aliases.extend(names.iter().copied().chain(&network.aliases).map(|name| format!("{name}.{group}")));
            }
            spec.ports.extend(&draft.ports);
        }
        spec.aliases = aliases.into_iter().collect();
        spec.isolate = true;
        spec.internal = networks.iter().all(|network| network.is_internal);
        spec.ports.sort_by_key(|port| (port.guest_port, port.to_string()));
        if spec.internal && !std::mem::take(&mut spec.ports).is_empty() {
            notes.push(format!(
                "{}: as under Docker, a service with only internal networks publishes no port",
                spec.name
            ));
        }
    }
}

fn extend_unique<T: Clone + PartialEq>(list: &mut Vec<T>, others: &[T]) {
    for other in others {
        if !list.contains(other) {
            list.push(other.clone());
        }
    }
}

/// Gives the workload the sum of its services' limits. Those without a limit share the default of a workload.
fn set_memory(drafts: &[&Draft<'_>], spec: &mut Spec, notes: &mut Vec<String>) {
    let mut bytes = drafts.iter().filter_map(|draft| draft.memory).fold(0, |sum: u64, size| sum.saturating_add(size.0));
    if drafts.iter().any(|draft| draft.memory.is_none()) {
        bytes = bytes.saturating_add(spec.memory_bytes());
        let size = ByteSize(bytes.min(MAX_MEMORY_BYTES).next_multiple_of(MEMORY_UNIT_BYTES));
        notes.push(format!("{}: it has {size} of memory; `mem_limit` changes that", spec.name));
    }
    spec.memory = Some(ByteSize(bytes.clamp(MIN_MEMORY_BYTES, MAX_MEMORY_BYTES).next_multiple_of(MEMORY_UNIT_BYTES)));
}

/// Fails if two services of one workload are known to listen on the same port.
fn check_ports(drafts: &[&Draft<'_>]) -> Parsed<()> {
    // The service whose network stack another one uses also publishes that one's ports.
    let separate = Vec::from_iter(drafts.iter().filter(|draft| draft.network_mode != NetworkMode::Shared));
    for (index, draft) in separate.iter().enumerate() {
        for other in &separate[..index] {
            if let Some(port) = draft.listening_ports.intersection(&other.listening_ports).next() {
                let cause = format!(
                    "it shares files, and so a network stack, with {}, and both listen on {port}",
                    other.name()
                );
                return Err(draft.node.invalid(cause, "make one of them listen on another port"));
            }
        }
    }
    Ok(())
}

fn check_replicas(drafts: &[&Draft<'_>], spec: &Spec) -> Parsed<()> {
    let Some(scaled) = drafts.iter().find(|draft| draft.replicas != 1) else { return Ok(()) };
    let has_named_volume = spec.machine.volumes().iter().any(|volume| volume.name.is_some());
    if drafts.len() > 1 || (scaled.replicas > 1 && has_named_volume) {
        let hint = "leave the number out; Pollux keeps a backup of the one replica";
        return Err(scaled.node.invalid("the replicas of a service cannot share a volume or a namespace", hint));
    }
    Ok(())
}

/// Checks a specification as it will be once its images have been pulled.
fn validate(spec: &Spec) -> Result<(), SpecError> {
    let mut spec = spec.clone();
    let mut checks = Vec::from_iter(&mut spec.health);
    if let Machine::Native(native) = &mut spec.machine {
        let mut containers = native.all_containers();
        for container in &mut containers {
            container.rootfs = Some("rootfs.tar".into());
            // The image may have the check that another container waits for.
            container.health.get_or_insert_default();
        }
        native.set_containers(containers);
        checks.extend(native.containers.iter_mut().filter_map(|container| container.health.as_mut()));
    }
    for health in checks.into_iter().filter(|health| !health.disable) {
        health.command.push("true".into());
    }
    spec.validate_managed()
}

/// Finds the key of a service that has caused an error in the specification.
fn locate(SpecError { key, cause, hint }: SpecError, drafts: &[&Draft<'_>]) -> Invalid {
    let sources =
        KEY_SOURCES.iter().filter(|(part, _)| part.is_empty() || key.split('.').any(|segment| segment == *part));
    let mut nodes = sources.flat_map(|(_, source)| drafts.iter().filter_map(|draft| draft.node.get(source)));
    let node: &Node = nodes.next().unwrap_or(drafts[0].node);
    node.invalid(format!("{key}: {cause}"), hint)
}
