//! Host I/O for a replica: the link to the peer, network interfaces, consoles, the clock and signals.
//!
//! The thread that runs the guest reads and writes the link and the NICs itself, without blocking ([`poller`]). Slow
//! sources have threads that send into one channel ([`events`]), and slow outputs go through a bounded [`queue`].
//! `unsafe` is confined to `sys`.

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
pub mod poller;
pub mod queue;
pub mod rate;
pub mod signals;
mod spin;
mod sys;

pub use sys::tap::{open as open_tap, open_for_guest as open_tap_for_guest};
pub use sys::tcp::{TcpStats, stats as tcp_stats};
