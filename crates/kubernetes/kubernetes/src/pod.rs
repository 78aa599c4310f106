//! The layout of a set's pods, and the configuration that the operator gives them.
//!
//! An init container first copies `pollux` into [`BIN_DIR`]. Each container of the template then runs with its own image,
//! variables and user, but with a command of Pollux:
//!
//! | Container of the template | In the pod | Command |
//! |---|---|---|
//! | the first of `containers` | the only container | `pollux serve pod -- COMMAND`, the agent |
//! | each other one | an init container | `pollux serve pod-container NAME -- COMMAND`, which describes it in [`TEMP_DIR`] |
//!
//! A *transfer pod* has the claims of a plain workload, and runs `pollux serve claims`.

use pollux_api::Spec;
use pollux_api::spec::HealthCheck;
use serde::{Deserialize, Serialize};
use std::net::Ipv4Addr;

/// Contains all mounts that Pollux adds to the user's container.
pub const ROOT_DIR: &str = "/.pollux";
/// Has the program `pollux`, and what the init container has learned about the image.
pub const BIN_DIR: &str = "/.pollux/bin";
pub const PROGRAM: &str = "/.pollux/bin/pollux";
/// The pod's persistent volume, or an `emptyDir` if the set has no claims.
pub const STATE_DIR: &str = "/.pollux/state";
/// The daemon's state directory.
pub const HOST_DIR: &str = "/.pollux/state/host";
pub const TEMP_DIR: &str = "/.pollux/tmp";
/// In the agent's container, has the [`ProjectedMount`]s of all containers.
pub const MOUNTS_DIR: &str = "/.pollux/mounts";
/// In a transfer pod, has one claim for each of [`crate::Transfer::volumes`], under that name.
pub const CLAIMS_DIR: &str = "/.pollux/claims";
/// Has `token` and `ca.crt` for the API server, and [`RECORD_KEY_FILE`].
pub const CREDENTIALS_DIR: &str = "/.pollux/credentials";
/// The 32 bytes with which the pods authenticate and encrypt their records.
pub const RECORD_KEY_FILE: &str = "record.key";
/// In the init container, has one file for each of the pod's `imagePullSecrets`.
pub const PULL_SECRETS_DIR: &str = "/.pollux/pull-secrets";
/// In the guest, has each volume as a whole. That mount gives a new volume its directories and their owner.
pub const VOLUMES_DIR: &str = "/.pollux/volumes";
/// The workload's ephemeral volume, which has one directory for each `emptyDir`.
pub const SCRATCH_VOLUME: &str = "pollux-scratch";

/// The variable with the [`PodConfig`] as JSON.
pub const CONFIG_VARIABLE: &str = "POLLUX_POD_CONFIG";
pub const POD_NAME_VARIABLE: &str = "POLLUX_POD_NAME";
pub const POD_IP_VARIABLE: &str = "POLLUX_POD_IP";
pub const NAMESPACE_VARIABLE: &str = "POLLUX_POD_NAMESPACE";
pub const NODE_NAME_VARIABLE: &str = "POLLUX_POD_NODE";
pub const HOST_DIR_VARIABLE: &str = "POLLUX_HOST_DIR";
/// The variables that the container has, and the guest has not.
pub const OWN_VARIABLES: [&str; 6] =
    [CONFIG_VARIABLE, POD_NAME_VARIABLE, POD_IP_VARIABLE, NAMESPACE_VARIABLE, NODE_NAME_VARIABLE, HOST_DIR_VARIABLE];

/// The TCP ports of the daemon, of the links to the pod's gateway, and of `/ready` and `/metrics`.
pub const DAEMON_PORT: u16 = 7877;
pub const LINK_PORT: u16 = 7878;
pub const HTTP_PORT: u16 = 7879;
/// The TCP port of a transfer pod.
pub const TRANSFER_PORT: u16 = 7877;

/// The guest's network. It is reserved for benchmarks (RFC 2544), so no pod and no Service has such an address.
pub const SUBNET: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
pub const SUBNET_PREFIX: u8 = 23;
pub const ROUTER_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 2);
pub const GUEST_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 15);

/// The label of the workload that has its [`PodConfig::revision`].
pub const REVISION_LABEL: &str = "pollux.dev/revision";
/// How long a terminating pod may take to move its replica to another pod, in seconds.
pub const DRAIN_TIMEOUT_S: u64 = 600;

/// What a pod cannot learn from its own container. It is the same for all pods of a set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodConfig {
    /// The UID of the set.
    pub uid: String,
    /// A digest of the user's part of the pod. The guest restarts when it changes, and not for a new version of Pollux.
    pub revision: String,
    /// The number of pods.
    pub pods: u8,
    /// The public key that the nodes' gateways use for this set.
    pub gateway_key: String,
    /// The workload, which has the set's name and one named container for each of `containers`, in the same order. The
    /// pod adds each one's root file system, command, environment, user and working directory, and the resolver.
    pub spec: Spec,
    /// The template's `containers`, and then its `initContainers`. The first one is the agent's.
    pub containers: Vec<ContainerConfig>,
    /// The group that owns new volumes.
    pub fs_group: Option<u32>,
    /// The label between the host name and the namespace in the workload's DNS name, if it has one.
    pub subdomain: Option<String>,
}

/// What [`PodConfig::spec`] cannot say about a container.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ContainerConfig {
    pub name: String,
    /// The image, as the template names it.
    pub image: String,
    /// Whether the container's arguments start with a program. Otherwise the image's entry point comes first.
    pub has_command: bool,
    /// What the conversion has read from the registry. Without it, the init container asks the registry.
    pub image_command: Option<ImageCommand>,
    /// The container with the same image and user whose root file system this one shares. That one has `None`.
    pub root_of: Option<String>,
    /// Whether the container must exit before others start. Each other one must run for the workload to be ready.
    pub runs_once: bool,
    pub mounts: Vec<ProjectedMount>,
    pub startup_probe: Option<Probe>,
    pub readiness_probe: Option<Probe>,
}

/// The part of an image's configuration that a pod cannot observe (OCI Image Format, "Image Configuration").
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ImageCommand {
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    /// Empty for `SIGTERM`.
    pub stop_signal: String,
}

/// A read-only mount that kubelet fills: a ConfigMap, a Secret, a token or the downward API.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProjectedMount {
    /// The file or directory below [`MOUNTS_DIR`] in the agent's container.
    pub source: String,
    /// The mount point in the guest's container.
    pub target: String,
}

/// A probe of a container.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Probe {
    /// Its `start_period` is `initialDelaySeconds`, and its `retries` are `failureThreshold`.
    pub check: HealthCheck,
    /// How many consecutive successes end a failure.
    pub success_threshold: u32,
}
