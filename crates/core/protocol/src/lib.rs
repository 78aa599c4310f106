//! The primary-backup replication protocol, as state machines without I/O. The inputs are messages, clock ticks and
//! primary-election results. The outputs are messages, released guest outputs and commands. The crate depends on
//! neither a machine nor a socket, and the caller passes in the time.
//!
//! [`Primary`] and [`Backup`] share one interface: `handle_*` methods report external events, other methods report what
//! this replica did, and `poll_*` methods return effects until `None`. `docs/internals/protocol.md` has the state
//! diagram.
//!
//! [`output_gate`] holds outputs until the backup has acknowledged the log. [`pairing`] is the handshake between two
//! hosts. [`shutdown`] decides whether an exiting replica records the exit in the shared store.
//!
//! Terms used throughout the crate:
//! - *Generation*: the workload's failover number.
//! - *Claim*: a replica's attempt to become primary for a generation. The *arbiter*, the shared store's election
//!   interface, grants each generation once.
//! - *LSN* (log sequence number): a record's position in the log.
//! - *Icount*: the machine's logical clock, counted in *steps* (instructions for a VM, syscalls for a native workload).
//! - *Output barrier*: a log record that the backup must acknowledge before earlier outputs are released.
//! - *Lease*: the period in which the backup cannot yet have timed out, so the primary may release outputs.
//! - *Service network*: the network on which clients reach the workload.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

pub mod backup;
mod claim;
pub mod exchange;
mod failure_detector;
pub mod hold_stats;
pub mod lag;
pub mod output_gate;
pub mod pairing;
mod peer;
pub mod primary;
mod replay_bound;
pub mod shutdown;
mod stall;
pub mod strategy;
mod timer;
mod types;

pub use backup::{Backup, BackupCommand, Checkpoint, EndlessStep};
pub use exchange::{LinkedBackup, Successor};
pub use hold_stats::{HoldStats, HoldSummary};
pub use output_gate::OutputGate;
pub use peer::PeerId;
pub use primary::{JoinLogStatus, MAX_BACKUPS, Primary, PrimaryCommand, Recipients};
pub use replay_bound::{BackupPace, DiskTimer};
pub use strategy::Strategy;
pub use types::{
    ClaimResult, GoodbyeReason, HaltReason, HostTime, JOIN_LOG_BUDGET_BYTES, JoinFailure, Message, ProtocolConfig,
    ProtocolStatus, Role, RunMode, output_buffer_bytes, part_buffer_bytes, record_buffer_bytes,
};
