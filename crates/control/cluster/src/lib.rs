//! What a cluster of hosts wants of each VM, what its hosts say, and what to do next: sans-I/O.
//!
//! Every host feeds the same records to its own [`Steward`] and carries out the [`Step`]s that it is given. There is no
//! leader: the host on which a VM runs decides for it, and while it runs nowhere the one that has its newest disks. A
//! decision is a record that is written only if nobody has changed it, so two who decide at once do no harm; and none of
//! this is what keeps a VM from running twice. That is the arbiter's work, under every start, join and takeover.
//!
//! Order of calls: [`Steward::hear`] with all that was read, then [`Steward::next`] for each VM; the steps may fail, or
//! be carried out and their answers be lost, and are then simply given again.
//!
//! Not here: processes, sockets, the store, a clock (`pollux-daemon`); who may run a VM (`pollux-arbiter`).

#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod desired;
mod placement;
mod report;
mod steward;
mod task;
mod view;
mod why;

pub use desired::{
    Backup, Done, Event, FORMAT, Host, HostName, Protection, Task, TaskKind, Vm, VmName, Wanted,
};
pub use placement::{Obstacle, REPLICAS_PER_CPU_MAX, free_memory_bytes, may_host, place};
pub use report::{Place, Progress, Replica, Report, SPEAKS, Setback, Speaks};
pub use steward::{LOST_AFTER, PARTITION_PATIENCE, Step, Steward};
pub use view::{Standing, View};
pub use why::{State, Why};
