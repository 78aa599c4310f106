//! The host half: the node's ports for real, and what it takes to start and end a replica on an ordinary Linux host.
//!
//! Map: [`ports`] joins the rest; [`drive`] is the loop; [`pairing`] happens before it, and [`recruit`] beside it;
//! [`control`] and [`status`] are what an operator sees. `unsafe` lives in [`sys`] only.

pub mod arbiter;
mod attached;
pub mod auto;
mod backlog;
pub mod clock;
pub mod console;
pub mod control;
pub mod copying;
pub mod disk;
pub mod disk_fault;
pub mod drive;
pub mod events;
pub mod exit;
pub mod fence;
pub mod image;
pub mod journal;
pub mod link;
pub mod listen;
mod lock;
pub mod mark;
mod memory;
pub mod mirror;
pub mod net;
pub mod orbit;
pub mod outfile;
pub mod outlet;
mod pace;
mod packing;
pub mod pairing;
pub mod ports;
pub mod proof;
mod rate;
pub mod recorder;
pub mod recruit;
pub mod seat;
pub mod status;
pub mod sys;
pub mod verify;
pub mod volume;
mod warm;
mod why;

pub use why::why;
