//! Limits the handshakes that the gateway has in progress with one port of a guest.
//!
//! A forward accepts clients faster than a guest may. Their SYNs would overflow the guest's table of handshakes, and be
//! repeated together. The guest would then respond with SYN cookies, and may drop the end of such a handshake, which
//! leaves a silent client connected to nothing. The other clients therefore wait here, in order of arrival.
//!
//! Invariant: a flow waits only while its port has [`MAX_HANDSHAKES`] in progress.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;

/// Half of what a native workload's listener keeps state for.
pub(super) const MAX_HANDSHAKES: usize = 128;

/// Flows by their IDs, which ascend with time.
#[derive(Debug, Default)]
struct Port {
    started: BTreeSet<u64>,
    waiting: BTreeSet<u64>,
}

/// The clients' flows that the guest has yet to accept.
#[derive(Debug, Default)]
pub(super) struct Handshakes {
    ports: BTreeMap<SocketAddrV4, Port>,
}

impl Handshakes {
    /// Adds a flow. Returns whether its handshake may start now.
    pub(super) fn add(&mut self, guest: SocketAddrV4, id: u64) -> bool {
        let port = self.ports.entry(guest).or_default();
        let may_start = port.started.len() < MAX_HANDSHAKES;
        if may_start {
            assert!(port.waiting.is_empty(), "flows wait only for a port at its limit");
            port.started.insert(id);
        } else {
            port.waiting.insert(id);
        }
        may_start
    }

    /// Removes a flow, if it is here. Returns the flow whose handshake must start instead.
    pub(super) fn remove(&mut self, guest: SocketAddrV4, id: u64) -> Option<u64> {
        let port = self.ports.get_mut(&guest)?;
        port.waiting.remove(&id);
        let next = if port.started.remove(&id) { port.waiting.pop_first() } else { None };
        port.started.extend(next);
        if port.started.is_empty() {
            self.ports.remove(&guest);
        }
        next
    }

    /// Removes and returns the flows that wait for a port.
    pub(super) fn take_waiting(&mut self, guest: SocketAddrV4) -> BTreeSet<u64> {
        self.ports.get_mut(&guest).map(|port| std::mem::take(&mut port.waiting)).unwrap_or_default()
    }
}
