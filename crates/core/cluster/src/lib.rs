//! The decision logic of a cluster, without I/O: desired state, host reports, and the reconciler that compares them.
//!
//! Every host reads the same records from the shared store, feeds them to its own [`Reconciler`] and executes the
//! [`Step`]s that it returns. There is no leader. The host of a workload's primary makes the decisions for that
//! workload; if there is no primary, the host with the newest disks does. A decision is a compare-and-swap of the
//! workload's record, so concurrent decisions are harmless. This crate does not prevent split brain: primary election
//! (`pollux-arbiter`) does, whenever a workload starts, gains a backup or fails over.
//!
//! Call [`Reconciler::observe`] with all records and [`Reconciler::observe_volumes`] with the host's images, then
//! [`Reconciler::volume_steps`], and [`Reconciler::next_step`] for each workload. A step may fail or
//! its result may be lost; the reconciler then returns it again.
//!
//! `pollux-daemon` supplies the processes, the sockets, the store and the clock.

#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;
// Only the derived schemas use it.
#[cfg(feature = "openapi")]
#[macro_use]
extern crate std;

mod backup_wait;
mod backups;
mod copies;
mod cpus;
mod desired;
mod diagnosis;
mod equal_copies;
mod fitness;
mod forks;
mod handover;
mod invariants;
mod lineage;
mod numbers;
mod observation;
mod phase;
mod placement;
mod reachability;
mod reconciler;
mod report;
mod restore;
mod rollout;
mod shutdown;
pub mod space;
mod start;
mod store_host;
mod task;
mod view;
mod volumes;

pub use backup_wait::MAX_BACKUP_WAIT;
pub use backups::{BALANCE_DIFFERENCE, SLOW_RETRY_DELAY};
pub use copies::Recovery;
pub use desired::{
    BackupAssignment, DesiredState, EXTENDED_FORMAT, Event, EventKind, Host, HostName, MAX_RUNS, RECORD_FORMAT,
    Requested, Requirements, RestartPolicy, Run, Task, TaskKind, TaskResult, WorkloadName, WorkloadState,
};
pub use diagnosis::{Diagnosis, Problem, State, store_hint};
pub use equal_copies::FinalDisks;
pub use fitness::{Defect, DiskCondition, Evidence, Fitness, HostEvidence, LinkFault};
pub use forks::Fork;
pub use lineage::{BranchId, Containment, DiskVersion, Lineage, MAX_ANCESTORS};
pub use numbers::{OperationNumber, RecordId};
pub use observation::{FindingId, Observation, ObserverDuty, ObserverReport, OpenFinding, Opening};
pub use phase::{BackupWait, Phase};
pub use placement::{
    MAX_JOINS_PER_HOST, MAX_REPLICAS_PER_CPU, MAX_REPORT_ENTRIES, RejectReason, Replicas, check_eligible, choose_host,
    has_report_space,
};
pub use pollux_types::CpuFeatures;
pub use reachability::UNREACHABLE_RETRY_DELAY;
pub use reconciler::{CRASH_FREE_RUN, Reconciler, Step};
pub use report::{
    BackupPace, DiskCopy, Exit, ExitReason, FailedAttempt, Health, HostFault, HostReport, JoinProgress, ReplicaFault,
    ReplicaReport, ReplicaState, SUPPORTED_VERSIONS, SetAsideCopy, SlowBackup, VersionRange,
};
pub use restore::{RecordName, SeenRecords, StoreAge, StoreEvidence};
pub use rollout::{Rollout, RolloutState};
pub use shutdown::{Departure, RETURN_TIMEOUT};
pub use start::{MAX_RESTART_DELAY, PARTITION_TIMEOUT, REPORT_DELAY};
pub use store_host::{StoreResumption, is_forced_move_noticed};
pub use view::{ClaimState, ClusterView, StoreMember, StoreStatus};
pub use volumes::{
    Attachment, DiskFormat, Integrity, LocalCopy, LocalVolume, Owner, PlannedVolumeStep, VolumeContent, VolumeCopy,
    VolumeKey, VolumeRecord, VolumeStep, VolumeUser, WANTED_COPIES,
};
