//! Host I/O for a replica: the link to the peer, network interfaces, consoles, the clock and signals.
//!
//! Each input source has a thread that sends into one channel ([`events`]), and each output goes through a bounded
//! [`queue`], so the thread that runs the guest never blocks on a descriptor. `unsafe` is confined to `sys`.

mod backlog;
pub mod clock;
pub mod console;
pub mod console_clients;
pub mod events;
pub mod fence;
pub mod files;
pub mod link;
pub mod lock;
pub mod net;
pub mod outfile;
pub mod queue;
pub mod rate;
pub mod signals;
mod sys;

pub use sys::tap::open as open_tap;
