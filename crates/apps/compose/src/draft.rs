//! A service whose keys have been read, before it is known which services share a workload.

use crate::project::{Dependency, GeneratedFile, Service};
use crate::yaml::{Invalid, Node, Parsed};
use pollux_api::spec::{Container, MountRequest, Port, Resolver};
use pollux_api::{ByteSize, Interval};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// What all services of a project can refer to.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    pub(crate) project: &'a str,
    pub(crate) directory: &'a Path,
    pub(crate) top: &'a Node,
}

impl<'a> Scope<'a> {
    /// Returns the top-level definition of the volume, network, config or secret `name`, which `user` refers to.
    pub(crate) fn definition(self, kind: &str, name: &str, user: &Node) -> Parsed<&'a Node> {
        let missing =
            || user.invalid(format!("{name:?} is not defined"), format!("add it to the top-level key `{kind}`"));
        self.top.get(kind).and_then(|all| all.entry(name)).ok_or_else(missing)
    }

    /// Returns the name outside the project of the volume or network `key`, and whether it is external.
    pub(crate) fn external_name(self, key: &str, definition: &Node) -> Parsed<(String, bool)> {
        let legacy = definition.get("external").filter(|external| external.is_map());
        let is_external = legacy.is_some() || definition.is_set("external")?;
        let name =
            definition.get("name").or(legacy.and_then(|legacy| legacy.get("name"))).map(Node::text).transpose()?;
        let default = if is_external { key.into() } else { format!("{}_{key}", self.project) };
        Ok((name.unwrap_or(default), is_external))
    }
}

/// Returns the error for a key that asks for access to the host.
pub(crate) fn host_access(node: &Node, what: &str, hint: &str) -> Invalid {
    node.invalid(format!("{what}, which a workload that moves between hosts cannot have"), hint)
}

/// A reference from one service to another.
#[derive(Clone)]
pub(crate) struct Reference<'a> {
    pub(crate) service: String,
    pub(crate) node: &'a Node,
}

/// A service's place on one network.
pub(crate) struct Membership {
    /// The group of aliases on the cluster network.
    pub(crate) group: String,
    pub(crate) aliases: Vec<String>,
    pub(crate) is_internal: bool,
}

/// The key `network_mode`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum NetworkMode {
    /// The service is on its `networks`.
    #[default]
    Networks,
    None,
    /// It uses the network stack of another service.
    Shared,
}

pub(crate) struct Draft<'a> {
    pub(crate) node: &'a Node,
    pub(crate) service: Service,
    /// It has the service's name, and no mounts yet.
    pub(crate) container: Container,
    pub(crate) container_name: Option<String>,
    pub(crate) hostname: Option<String>,
    pub(crate) labels: BTreeMap<String, String>,
    /// A later mount has replaced an earlier one with its target.
    pub(crate) mounts: Vec<MountRequest>,
    pub(crate) generated_files: BTreeMap<PathBuf, GeneratedFile>,
    /// The services whose mounts it also has, each with whether they are read-only.
    pub(crate) volumes_from: Vec<(Reference<'a>, bool)>,
    /// The services with which it shares a namespace.
    pub(crate) joins: Vec<Reference<'a>>,
    pub(crate) depends_on: Vec<(Reference<'a>, Dependency)>,
    /// The further names under which it reaches other services.
    pub(crate) links: Vec<(Reference<'a>, String)>,
    pub(crate) network_mode: NetworkMode,
    pub(crate) networks: Vec<Membership>,
    pub(crate) ports: Vec<Port>,
    /// The ports that `ports` and `expose` say it listens on, such as `80/tcp`.
    pub(crate) listening_ports: BTreeSet<String>,
    pub(crate) resolver: Resolver,
    pub(crate) sysctls: BTreeMap<String, String>,
    pub(crate) memory: Option<ByteSize>,
    pub(crate) cpus: Option<f64>,
    pub(crate) log_size: Option<ByteSize>,
    pub(crate) stop_timeout: Option<Interval>,
    pub(crate) replicas: usize,
    pub(crate) notes: Vec<String>,
}

impl<'a> Draft<'a> {
    pub(crate) fn new(name: &str, node: &'a Node) -> Self {
        Self {
            node,
            service: Service { name: name.into(), ..Service::default() },
            container: Container { name: name.into(), ..Container::default() },
            container_name: None,
            hostname: None,
            labels: BTreeMap::new(),
            mounts: Vec::new(),
            generated_files: BTreeMap::new(),
            volumes_from: Vec::new(),
            joins: Vec::new(),
            depends_on: Vec::new(),
            links: Vec::new(),
            network_mode: NetworkMode::default(),
            networks: Vec::new(),
            ports: Vec::new(),
            listening_ports: BTreeSet::new(),
            resolver: Resolver::default(),
            sysctls: BTreeMap::new(),
            memory: None,
            cpus: None,
            log_size: None,
            stop_timeout: None,
            replicas: 1,
            notes: Vec::new(),
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.service.name
    }

    /// Records a difference from Docker.
    pub(crate) fn note(&mut self, text: impl std::fmt::Display) {
        self.notes.push(format!("{}: {text}", self.service.name));
    }

    /// Adds a mount, which replaces an earlier one with the same target.
    pub(crate) fn add_mount(&mut self, mut request: MountRequest) {
        if request.mount.target.starts_with('/') {
            request.mount.target = pollux_api::spec::normalize_target(&request.mount.target);
        }
        self.mounts.retain(|earlier| earlier.mount.target != request.mount.target);
        self.mounts.push(request);
    }

    /// Makes the service start after another one, unless `depends_on` says more.
    pub(crate) fn start_after(&mut self, other: Reference<'a>) {
        if self.depends_on.iter().all(|(known, _)| known.service != other.service) {
            let condition = pollux_api::spec::Condition::Started;
            self.depends_on.push((other, Dependency { condition, is_required: true, restarts: true }));
        }
    }
}
