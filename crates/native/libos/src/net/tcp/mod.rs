//! TCP, for peers beyond the NIC.
//!
//! A [`Connection`](connection::Connection) is sans-I/O, and knows no sockets. Its state is plain data. Times are
//! nanoseconds of virtual time. `docs/internals/tcp-ip.md` gives an overview.

mod buffer;
pub(crate) mod connection;
mod cubic;
pub(crate) mod info;
mod input;
pub(crate) mod liveness;
mod output;
mod path_mtu;
mod receiver;
mod recovery;
mod rtt;
mod scoreboard;
pub(crate) mod segment;
pub(crate) mod sequence;
pub(crate) mod time_wait;

use crate::net::address::Ip;
use serde::{Deserialize, Serialize};

/// The addresses and ports that identify a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Endpoints {
    pub(crate) local: (Ip, u16),
    pub(crate) remote: (Ip, u16),
}

/// Ports come first, because they differ most often and are cheap to compare.
impl Ord for Endpoints {
    fn cmp(&self, other: &Self) -> core::cmp::Ordering {
        let ports = (self.remote.1, self.local.1).cmp(&(other.remote.1, other.local.1));
        ports.then_with(|| (&self.remote.0, &self.local.0).cmp(&(&other.remote.0, &other.local.0)))
    }
}

impl PartialOrd for Endpoints {
    fn partial_cmp(&self, other: &Self) -> Option<core::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// Converts a sequence number to the offset from `initial` that is closest to `near`. Returns `None` if that would be
/// before the start.
fn unwrap(sequence: u32, initial: u32, near: u64) -> Option<u64> {
    near.checked_add_signed((sequence.wrapping_sub(initial).wrapping_sub(near as u32) as i32).into())
}
