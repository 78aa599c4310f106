//! Finds the socket for a datagram or a new connection, without visiting the other sockets of its port.
//!
//! Invariant: a TCP listener and a bound UDP or ping socket are each in one group, which [`Socket::receiver_key`] names.
//! [`Network::update_receiver`] must follow every change of their addresses, their device or their listening.
//!
//! Source: ip(7), ipv6(7); socket(7), `SO_REUSEPORT` and `SO_BINDTODEVICE`.

use crate::ids::SocketId;
use crate::net::Network;
use crate::net::address::{Address, Ip};
use crate::net::socket::{PING_PORTS, SOCK_DGRAM, SOCK_STREAM, Socket};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use linux_raw_sys::net::{SO_REUSEPORT, SOL_SOCKET};
use serde::{Deserialize, Serialize};

/// 2^32 divided by the golden ratio.
const HASH_MULTIPLIER: u32 = 0x9e37_79b9;

/// The local addresses for which a socket receives.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
enum Destination {
    Exact(Ip),
    AnyV4,
    AnyV6,
    Any,
}

/// The packets to a port that a socket wants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
struct Selector {
    /// An interface index, or 0 for all.
    device: u32,
    peer: Option<(Ip, u16)>,
    destination: Destination,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct ReceiverKey {
    space: u32,
    port: u16,
    selector: Selector,
}

/// The groups of equal sockets, by port space and port. Each is sorted, and not empty.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Receivers {
    ports: BTreeMap<(u32, u16), BTreeMap<Selector, Vec<SocketId>>>,
}

impl Receivers {
    fn insert(&mut self, key: ReceiverKey, id: SocketId) {
        let group = self.ports.entry((key.space, key.port)).or_default().entry(key.selector).or_default();
        let index = group.binary_search(&id).expect_err("a socket is in one group");
        group.insert(index, id);
    }

    pub(super) fn remove(&mut self, key: ReceiverKey, id: SocketId) {
        let groups = self.ports.get_mut(&(key.space, key.port)).expect("a receiver's port is listed");
        let group = groups.get_mut(&key.selector).expect("a receiver's group is listed");
        let index = group.binary_search(&id).expect("a receiver is in its group");
        group.remove(index);
        if group.is_empty() {
            groups.remove(&key.selector);
        }
        if groups.is_empty() {
            self.ports.remove(&(key.space, key.port));
        }
    }

    /// Connected sockets win over others, then exact addresses over wildcards, then bound devices.
    fn find(&self, space: u32, (ip, port): (Ip, u16), from: (Ip, u16), interface: u32) -> Option<&[SocketId]> {
        let groups = self.ports.get(&(space, port))?;
        let of_version = if ip.is_v4() { Destination::AnyV4 } else { Destination::AnyV6 };
        for peer in [Some(from), None] {
            for destination in [Destination::Exact(ip), of_version, Destination::Any] {
                for device in [interface, 0] {
                    if let Some(group) = groups.get(&Selector { device, peer, destination }) {
                        return Some(group);
                    }
                }
            }
        }
        None
    }
}

impl Socket {
    fn wanted_packets(&self) -> Option<ReceiverKey> {
        let Address::Inet(ip, port) = self.local else { return None };
        let space = self.port_space();
        let peer = match (space, &self.remote) {
            (SOCK_DGRAM, &Address::Inet(ip, port)) => Some((ip, port)),
            (SOCK_DGRAM | PING_PORTS, _) => None,
            (SOCK_STREAM, _) if self.is_listening() => None,
            _ => return None,
        };
        let destination = match (ip.is_any(), ip.is_v4()) {
            (false, _) => Destination::Exact(ip),
            (true, true) => Destination::AnyV4,
            (true, false) if self.is_v6_only() || space == PING_PORTS => Destination::AnyV6,
            (true, false) => Destination::Any,
        };
        Some(ReceiverKey { space, port, selector: Selector { device: self.options.device, peer, destination } })
    }
}

impl Network {
    /// Moves a socket to the group that its state calls for.
    pub(crate) fn update_receiver(&mut self, id: SocketId) {
        let Some(socket) = self.sockets.get_mut(id) else { return };
        if let Some(old) = socket.receiver_key {
            self.receivers.remove(old, id);
        }
        socket.receiver_key = socket.wanted_packets();
        if let Some(new) = socket.receiver_key {
            self.receivers.insert(new, id);
        }
    }

    /// Selects the socket for a packet that has arrived on `interface`. The source port chooses among equal sockets with
    /// `SO_REUSEPORT`.
    pub(super) fn find_receiver(&self, space: u32, to: (Ip, u16), from: (Ip, u16), interface: u32) -> Option<SocketId> {
        let group = self.receivers.find(space, to, from, interface)?;
        let first = *group.first()?;
        if !self.sockets.get(first)?.options.is_on(SOL_SOCKET, SO_REUSEPORT) {
            return Some(first);
        }
        // Linux's clients use only even ports, so the remainder of the port itself would not spread them.
        let hash = u32::from(from.1).wrapping_mul(HASH_MULTIPLIER) >> u16::BITS;
        Some(group[hash as usize % group.len()])
    }
}
