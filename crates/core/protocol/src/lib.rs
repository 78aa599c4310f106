//! The replication protocol as state machines without I/O. The inputs are messages, clock ticks and arbiter
//! responses. The outputs are messages, released guest outputs and commands. The crate depends on neither a
//! machine nor a socket, and the caller passes in the time.
//!
//! [`Primary`] and [`Backup`] share one interface: `handle_*` methods report external events, other methods
//! report what this replica did, and `poll_*` methods return effects until `None`.
//! `docs/internals/protocol.md` has the state diagram.
//!
//! [`output_gate`] implements the output rule, [`pairing`] the handshake between two hosts, and [`shutdown`]
//! the rule for retiring a generation.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

pub mod backup;
mod claim;
mod failure_detector;
pub mod hold_stats;
pub mod lag;
pub mod output_gate;
pub mod pairing;
mod peer;
pub mod primary;
pub mod shutdown;
mod stall;
pub mod strategy;
mod timer;
mod types;

pub use backup::{Backup, BackupCommand, Checkpoint};
pub use hold_stats::{HoldStats, HoldSummary};
pub use output_gate::OutputGate;
pub use peer::PeerId;
pub use primary::{Primary, PrimaryCommand};
pub use strategy::Strategy;
pub use types::{
    ClaimResult, GoodbyeReason, HaltReason, HostTime, JoinFailure, Message, ProtocolConfig, ProtocolStatus, Role,
    RunMode, output_weight, part_weight, record_weight,
};
