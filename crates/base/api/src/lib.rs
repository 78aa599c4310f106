//! The control API of Pollux: the workload specification, typed status, requests, events and error codes, and a client.
//!
//! The command line, the daemon and the replicas share these types. Clients manage a cluster through the HTTP API of a
//! daemon ([`DaemonClient`]). The synchronous processes, which are replicas and gateways, serve [`Request`]s
//! in a simpler framing ([`wire`]), as do daemons among each other.
#![forbid(unsafe_code)]

pub mod allowlist;
pub mod archive;
mod client;
mod daemon;
mod error;
mod histogram;
mod launch;
mod management;
mod observation;
pub mod paths;
mod request;
mod response;
mod schema;
pub mod server;
pub mod shared_port;
mod snapshot_index;
pub mod spec;
mod status;
mod storage;
mod stream;
mod units;
mod volume;
pub mod wire;

pub use client::{Client, Connection, Endpoint, Route, WorkloadClient};
pub use daemon::{DaemonClient, MAX_JSON_BYTES, Remote, SESSION_PROTOCOL, enable_keepalive, fuzz_response};
pub use error::{Error, ErrorCode, describe};
pub use histogram::Histogram;
pub use launch::{ExitRecord, FloatingDevice, LabelId, Launch, LaunchHost, LaunchRole};
pub use management::*;
pub use observation::{FindingInfo, ObserverInfo, ReadRequest, ReadResponse, ReadValue};
pub use pollux_cluster::DiskFormat;
pub use pollux_cluster::{
    BackupPace, BranchId, Containment, DesiredState, Diagnosis, DiskCopy, DiskVersion, Event, EventKind, Exit,
    ExitReason, Health, HostName, Lineage, OperationNumber, Rollout, RolloutState, Run, SlowBackup, State, TaskResult,
    space, store_hint,
};
pub use pollux_view::{OutputHeader, OutputLog, OutputRecord, OutputStream};
pub use request::{
    ContainerAction, ExecRequest, Heartbeat, InspectSnapshotInfo, MAX_STDIN_BYTES, Membership, ReplicaRequest, Request,
    RunnerUpgrade, STDIN_WINDOW, Side, StoreAccess, StreamRequest, Task, WindowSize,
};
pub use response::{ExecEvent, FilePart, LogEvent, LogStart, Response, Returns, WatchEvent};
pub use snapshot_index::SnapshotIndex;
pub use spec::Spec;
pub use status::*;
pub use storage::{CHUNK_BYTES, HistoryListing, RecordingInfo, StorageRequest, receive_file, send_file};
pub use stream::{ChunkReader, ChunkWriter};
pub use units::{ByteSize, Interval, format_rfc3339, parse_duration};
pub use volume::{SpaceLimits, VolumeEntry, VolumeInfo, VolumeRequest, VolumeSettings, VolumeUsage};
