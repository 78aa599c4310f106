//! The control API of Pollux: the workload specification, typed status, requests, events and error codes, and a client.
//!
//! The command line, the daemon and the replicas share these types. One protocol ([`wire`]) carries every [`Request`]:
//! on the sockets of the daemon, of a replica and of a virtual network switch, and between daemons.
#![forbid(unsafe_code)]

mod client;
mod error;
pub mod paths;
mod request;
pub mod server;
pub mod spec;
mod status;
mod units;
pub mod wire;

pub use client::{Client, Connection, Endpoint, WorkloadClient};
pub use error::{Error, ErrorCode, describe};
pub use pollux_cluster::{
    DesiredState, Diagnosis, DiskCopy, Event, EventKind, Exit, ExitReason, Health, HostName, Run, State, TaskResult,
};
pub use request::{
    ExecRequest, InspectSnapshotInfo, Membership, ReplicaRequest, Request, Response, STDIN_WINDOW, Side, StreamRequest,
    Task,
};
pub use spec::Spec;
pub use status::*;
pub use units::{ByteSize, Interval};
