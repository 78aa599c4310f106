//! The containers of a native workload. Like those of a pod, they share a network interface, a host name and volumes.
//!
//! A workload with one container has that container's keys in `[machine.native]` itself.
//!
//! Source: Docker's reference, `docker container run`; The Compose Specification, "Services".

use super::lifecycle::{HealthCheck, Restart, Signal};
use super::machine::{Native, Secret};
use super::mounts::{Bind, Tmpfs};
use crate::units::Interval;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// One of several containers. A key that `[machine.native]` also has means the same here.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct Container {
    /// Unique in the workload. Letters, digits, `-`, `_` and `.`.
    pub name: String,
    /// A container image, instead of `rootfs`.
    pub image: Option<String>,
    /// The root file system: a directory or a tar archive.
    #[schema(value_type = Option<String>)]
    pub rootfs: Option<PathBuf>,
    /// A directory or a tar archive that is laid over the root file system.
    #[schema(value_type = Option<String>)]
    pub overlay: Option<PathBuf>,
    /// Arguments before `command`.
    pub entrypoint: Vec<String>,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// `NAME=VALUE` entries.
    pub env: Vec<String>,
    /// `USER[:GROUP]`, by name or number.
    pub user: Option<String>,
    /// The working directory.
    pub workdir: Option<String>,
    /// When the container is started again inside the running workload. The default is `no`. The workload exits once
    /// all its containers have exited for good.
    pub restart: Option<Restart>,
    /// The signal that asks the container's first process to exit. The default is `SIGTERM`.
    pub stop_signal: Option<Signal>,
    /// Runs at each start of the container, which counts as started only once this has ended. A failure kills the
    /// container.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub post_start: Option<Hook>,
    /// Runs before the stop signal is sent, and counts towards `stop-timeout`. A failure does not prevent the stop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pre_stop: Option<Hook>,
    /// The containers that must be in a condition before this one starts, by name. They stop after this one.
    pub depends_on: BTreeMap<String, Condition>,
    /// A check whose failure restarts the container, unless its `restart` is `no`.
    pub health: Option<HealthCheck>,
    /// Privileges and limits.
    #[serde(skip_serializing_if = "Runtime::is_default")]
    pub runtime: Runtime,
    /// Read-only files of the host.
    #[serde(rename = "bind")]
    pub binds: Vec<Bind>,
    /// Directories in memory.
    pub tmpfs: Vec<Tmpfs>,
    /// Files in `/run/secrets`.
    #[serde(rename = "secret")]
    pub secrets: Vec<Secret>,
}

/// A step in the start or the stop of a container. Exactly one of `command` and `sleep` is set.
///
/// Source: Kubernetes' documentation, "Container Lifecycle Hooks".
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct Hook {
    /// A program and its arguments. It runs in the container, with its user and environment, and must exit with status
    /// 0. Its output is discarded.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// A time to wait.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sleep: Option<Interval>,
}

/// What a container or a service waits for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Condition {
    /// The other one has started.
    Started,
    /// Its health check has succeeded.
    Healthy,
    /// It has exited with status 0.
    CompletedSuccessfully,
}

/// The privileges and limits of a container. They apply inside the library OS, and give no access to the host.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct Runtime {
    /// Reaps orphaned processes, as an init process before the program would. The program remains PID 1, but
    /// signals from its container have their default effect on it.
    pub init: bool,
    /// Gives the first process a terminal.
    pub tty: bool,
    /// Keeps the first process's standard input open: a read blocks instead of returning the end of the file.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stdin_open: bool,
    /// Makes writes to the root file system fail with `EROFS`.
    pub read_only: bool,
    /// Capabilities to add to root's default set, which includes Docker's, such as `NET_ADMIN`, or `ALL`.
    pub cap_add: Vec<String>,
    /// Capabilities to remove from that set, or `ALL`.
    pub cap_drop: Vec<String>,
    /// Makes set-user-ID bits and file capabilities have no effect.
    pub no_new_privileges: bool,
    /// Further supplementary groups, by name or number.
    pub group_add: Vec<String>,
    /// The most processes and threads.
    pub pids_limit: Option<u32>,
    /// Resource limits by Docker's names, such as `nofile`.
    pub ulimits: BTreeMap<String, Ulimit>,
}

/// A resource limit (getrlimit(2)). -1 means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Ulimit {
    /// The limit that applies.
    pub soft: i64,
    /// How far a process may raise that.
    pub hard: i64,
}

/// What the containers find in `/etc/hosts` and `/etc/resolv.conf`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct Resolver {
    /// Further entries of `/etc/hosts`, each `NAME=IP`. The first that is `HOSTNAME.DOMAIN` with the `ip` of a `net`
    /// gives the host name its address and its fully qualified name.
    pub hosts: Vec<String>,
    /// At most three DNS servers for all names other than those of the cluster network. The default is the host's.
    #[schema(value_type = Vec<String>)]
    pub servers: Vec<std::net::IpAddr>,
    /// Search domains.
    pub search: Vec<String>,
    /// Options of resolv.conf(5), such as `ndots:2`.
    pub options: Vec<String>,
}

impl Resolver {
    /// Returns the server to which the cluster network's gateway forwards queries. It cannot reach the guest's loopback.
    pub fn forwarded_server(&self) -> Option<std::net::IpAddr> {
        let mut servers = self.servers.iter().map(std::net::IpAddr::to_canonical);
        servers.find(|ip| !ip.is_loopback() && !ip.is_unspecified() && !ip.is_multicast())
    }
}

impl Runtime {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl Resolver {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl Native {
    /// Returns the `container` tables, or else the one container that the other keys describe. Its name is empty.
    #[must_use]
    pub fn all_containers(&self) -> Vec<Container> {
        if !self.containers.is_empty() {
            return self.containers.clone();
        }
        let Self { image, rootfs, overlay, entrypoint, command, env, user, workdir, .. } = self.clone();
        let Self { runtime, binds, tmpfs, secrets, .. } = self.clone();
        let program = Container { image, rootfs, overlay, entrypoint, command, env, user, ..Container::default() };
        vec![Container { workdir, runtime, binds, tmpfs, secrets, ..program }]
    }

    /// The inverse of [`Self::all_containers`]. Of a single container without a name, only the keys that
    /// `[machine.native]` has are kept.
    pub fn set_containers(&mut self, containers: Vec<Container>) {
        let single = match &containers[..] {
            [single] if single.name.is_empty() => single.clone(),
            _ => {
                self.containers = containers;
                return;
            }
        };
        self.image = single.image;
        self.rootfs = single.rootfs;
        self.overlay = single.overlay;
        self.entrypoint = single.entrypoint;
        self.command = single.command;
        self.env = single.env;
        self.user = single.user;
        self.workdir = single.workdir;
        self.runtime = single.runtime;
        self.binds = single.binds;
        self.tmpfs = single.tmpfs;
        self.secrets = single.secrets;
    }
}
