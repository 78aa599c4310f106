//! What a replica reports about the volumes of a native workload.

use serde::{Deserialize, Serialize};

/// The sizes of a volume as of its last commit, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeUsage {
    pub capacity: u64,
    /// The part of the capacity that files take.
    pub used: u64,
    /// What the image takes on the host.
    pub on_disk: u64,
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

/// A request about one volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum VolumeRequest {
    /// Returns the capacity and the space in use.
    Usage,
    /// Lists a path in the volume: the next part of the entries, after the name `after`.
    List { path: String, after: Option<String> },
    /// Sets the capacity in bytes, and returns once the primary has written it.
    Resize { capacity: u64 },
}
