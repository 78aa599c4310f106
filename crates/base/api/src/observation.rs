//! The state of a workload's observer, and reads of a process's memory.

use pollux_cluster::HostName;
use serde::{Deserialize, Serialize};

/// The observer that the cluster runs for a workload's `[watch]`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ObserverInfo {
    /// The host on which its checks succeed. `None` if the workload is not being observed.
    pub host: Option<HostName>,
    /// What does not work, each after the name of its host.
    pub warnings: Vec<String>,
    /// The unresolved findings of the current run, oldest first.
    pub findings: Vec<FindingInfo>,
}

/// A problem that an observer has found in a guest.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FindingInfo {
    /// A stable identifier, such as `deadlock`.
    pub kind: String,
    /// As of its discovery. The guest controls this text.
    pub message: String,
    /// Milliseconds since 1970.
    pub found_ms: u64,
}

/// Values to read from one process, all at one instant.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReadRequest {
    /// A process ID, or a name as in `/proc/PID/comm`, which selects the oldest such process.
    pub process: String,
    /// 1 to 256 expressions, such as `counter:u32` or `[server+16]:str`.
    pub values: Vec<String>,
}

/// The response to a [`ReadRequest`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReadResponse {
    pub pid: u32,
    /// The instant of all values.
    pub icount: u64,
    /// How far that instant was behind the primary. `None` in a snapshot or a recording.
    pub age_ms: Option<u64>,
    /// In the order of the request.
    pub values: Vec<ReadValue>,
}

/// One value, or why it could not be read.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReadValue {
    pub expression: String,
    /// The value's address in the process.
    pub address: Option<u64>,
    /// A number or a string. Bytes are a string of hexadecimal digits.
    pub value: Option<serde_json::Value>,
    pub error: Option<String>,
}
