//! Deterministic simulator. It runs a complete deployment (a primary and a backup, spare hosts, the production protocol
//! and replication loop, disks, links, the store that elects the primary, clients) in one thread and in virtual time,
//! with fault injection and property checkers.
//!
//! Hand-written tests miss bugs that depend on event order. A seed and a commit reproduce a run byte for byte, so these
//! two values are a complete failure report.
//!
//! The replication loop is generic over its host interfaces. `pollux-host` implements them for real hosts and
//! [`host_io`] implements them here, so the simulator runs the production loop.
//!
//! - [`plan`]: derives a scenario from a seed.
//! - [`operator`]: starts the VM and gives it a new backup when it has none.
//! - [`pairing`]: connects a primary to a backup, at VM start or while the VM runs.
//! - [`deploy`], [`host`]: process setup and per-host state.
//! - [`simulation`]: the complete state and the event queue.
//! - [`links`], [`link`], [`net`], [`disk`], [`store`]: components that can fail; [`inject`] applies the faults.
//! - [`client`]: generates requests.
//! - [`check`]: property checkers.
//! - [`shrink`]: minimizes a failing fault schedule.
//! - [`model`]: exhaustive model checking of the production protocol code.
//!
//! Invariant: the simulator uses no real clock, threads or unordered collections, and all randomness comes from
//! [`random`].
#![forbid(unsafe_code)]

mod check;
mod client;
mod clock;
mod deploy;
mod disk;
mod exchange;
mod fault;
mod host;
mod host_io;
mod image;
mod inject;
mod link;
mod links;
mod machines;
pub mod model;
mod net;
mod operator;
mod pairing;
mod plan;
mod random;
mod run;
mod seeds;
mod service;
mod shrink;
mod simulation;
mod store;
mod timeline;

pub use check::Violation;
pub use check::linearizability::{Effect, Operation, is_linearizable};
pub use fault::{Direction, DiskFault, Fault, FaultKind, OperatorCommand, TimeBase};
pub use machines::MachineKind;
pub use machines::guest::BootedGuest;
pub use plan::{GUEST_SEED_INTERVAL, Plan, SPARE_SEED_INTERVAL, StrategyKind};
pub use random::Rng;
pub use run::Stats;
pub use run::{Report, run};
pub use seeds::{Totals, run_seeds};
pub use shrink::shrink;
