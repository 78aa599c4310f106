//! The decision logic of a cluster, without I/O: desired state, host reports, and the reconciler that compares them.
//!
//! Every host reads the same records from the shared store, feeds them to its own [`Reconciler`] and executes the
//! [`Step`]s that it returns. There is no leader. The host of a workload's primary makes the decisions for that
//! workload; if there is no primary, the host with the newest disks does. A decision is a compare-and-swap of the
//! workload's record, so concurrent decisions are harmless. This crate does not prevent split brain: primary election
//! (`pollux-arbiter`) does, whenever a workload starts, gains a backup or fails over.
//!
//! Call [`Reconciler::observe`] with all records, then [`Reconciler::next_step`] for each workload. A step may fail or
//! its result may be lost; the reconciler then returns it again.
//!
//! `pollux-daemon` supplies the processes, the sockets, the store and the clock.

#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod desired;
mod diagnosis;
mod placement;
mod reconciler;
mod report;
mod task;
mod view;

pub use desired::{
    BackupAssignment, DesiredState, Event, EventKind, Host, HostName, RECORD_FORMAT, Requirements, Task, TaskKind,
    TaskResult, WorkloadName, WorkloadState,
};
pub use diagnosis::{Diagnosis, State};
pub use placement::{MAX_REPLICAS_PER_CPU, RejectReason, check_eligible, choose_host, free_memory_bytes};
pub use reconciler::{HOST_TIMEOUT, PARTITION_TIMEOUT, Reconciler, Step};
pub use report::{
    CloneProgress, FailedAttempt, HostReport, ReplicaReport, ReplicaState, SUPPORTED_VERSIONS, VersionRange,
};
pub use view::{ClaimState, ClusterView};
