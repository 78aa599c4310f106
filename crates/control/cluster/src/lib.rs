//! What a cluster of hosts wants of each VM, what its hosts say, and what to do next: sans-I/O.
//!
//! Every host feeds the same records to its own [`Reconciler`] and carries out the [`Step`]s that it is given. There is no
//! leader: the host on which a VM runs decides for it, and while it runs nowhere the one that has its newest disks. A
//! decision is a record that is written only if nobody has changed it, so two who decide at once do no harm; and none of
//! this is what keeps a VM from running twice. That is the arbiter's work, under every start, join and takeover.
//!
//! Order of calls: [`Reconciler::hear`] with all that was read, then [`Reconciler::next`] for each VM; the steps may fail, or
//! be carried out and their answers be lost, and are then simply given again.
//!
//! Not here: processes, sockets, the store, a clock (`pollux-daemon`); who may run a VM (`pollux-arbiter`).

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
    Backup, DesiredState, Done, Event, EventKind, FORMAT, Host, HostName, Needs, Task, TaskKind, Vm, VmName,
};
pub use diagnosis::{Diagnosis, State};
pub use placement::{REPLICAS_PER_CPU_MAX, RejectReason, free_memory_bytes, may_host, place};
pub use reconciler::{LOST_AFTER, PARTITION_PATIENCE, Reconciler, Step};
pub use report::{FailedAttempt, Progress, Replica, ReplicaState, Report, SPEAKS, VersionRange};
pub use view::{Standing, View};
