//! The volumes of a cluster, and what a replica or a daemon reports about one.

use crate::Returns;
use crate::units::ByteSize;
use pollux_cluster::HostName;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The sizes of a volume as of its last commit, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct VolumeUsage {
    pub capacity: u64,
    /// The part of the capacity that files take.
    pub used: u64,
    /// What the volume file takes on the host.
    pub on_disk: u64,
}

/// How far the volumes of a workload may grow and shrink by themselves.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SpaceLimits {
    /// The space that each of its hosts can promise to all of them together.
    pub max_bytes: u64,
    /// The least capacity of each, in bytes.
    pub min_capacities: Vec<u64>,
}

/// A file in a volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeEntry {
    pub name: String,
    /// Type and permissions as `ls -l` shows them.
    pub mode: String,
    pub uid: u32,
    pub gid: u32,
    /// In bytes.
    pub size: u64,
    /// The target of a symbolic link.
    pub target: Option<String>,
}

/// A request for the files of one volume. A daemon routes it to the workload that runs with the volume, or else to the
/// host with its best copy. `path` is relative to the volume's root.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum VolumeRequest {
    /// Returns the capacity and the space in use.
    #[schema(value_type = ())]
    Usage(Returns<VolumeUsage>),
    /// Lists a path in the volume: the next part of the entries, after the name `after`.
    List {
        path: String,
        after: Option<String>,
        #[serde(skip)]
        returns: Returns<Vec<VolumeEntry>>,
    },
    /// Sets the capacity in bytes, and returns once that is written.
    Resize { capacity: u64 },
    /// Starts a session that copies the volume file as of one instant. Each message is `()`, with a frame of a resync as
    /// its payload.
    Read,
    /// Starts a session with a tar archive of `path` as of one instant, in [`crate::FilePart`]s. If that is no
    /// directory, its entry gets the name `file_name`. A replica does not serve this.
    Export { path: String, file_name: Option<String> },
    /// Starts a session that receives a volume file in [`crate::FilePart`]s, and sends `()` once that has
    /// replaced the content. No workload may run with the volume.
    Replace,
    /// Like `Replace`, with a tar archive of the files. Without a `capacity` in bytes, a volume with a size keeps it.
    Import { capacity: Option<u64> },
}

impl VolumeRequest {
    /// Whether the request changes the volume.
    #[must_use]
    pub fn is_write(&self) -> bool {
        matches!(self, Self::Resize { .. } | Self::Replace | Self::Import { .. })
    }
}

/// The settings of a new volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeSettings {
    /// Unique in the cluster. Letters, digits, `-`, `_` and `.`.
    pub name: String,
    /// The capacity. Without it, the volume grows as needed.
    #[serde(default)]
    pub size: Option<ByteSize>,
    /// Text for people and tools, by name.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
}

/// A volume of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct VolumeInfo {
    pub name: String,
    /// The workload that uses it, whether that runs or not.
    pub workload: Option<String>,
    /// Its mount points in that workload.
    pub targets: Vec<String>,
    /// The hosts that have its data.
    pub hosts: Vec<HostName>,
    /// Those of them that are down.
    #[serde(default)]
    pub down_hosts: Vec<HostName>,
    /// How many more copies it should have. 0 while its workload runs, whose state shows a missing backup.
    #[serde(default)]
    pub missing_copies: usize,
    pub labels: BTreeMap<String, String>,
    /// Milliseconds since 1970.
    pub created_ms: u64,
    /// Whether the cluster has chosen its name.
    pub is_anonymous: bool,
    /// The directory or file of a client's machine that it stands for.
    pub host_path: Option<String>,
    /// Whether that path was too large for later edits to be passed on.
    pub is_copied_once: bool,
    /// `null` if it grows as needed.
    pub size: Option<ByteSize>,
    /// `null` if it was not requested, or if no host has responded.
    pub usage: Option<VolumeUsage>,
}
