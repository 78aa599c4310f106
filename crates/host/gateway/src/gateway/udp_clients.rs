//! The UDP clients of one guest. Each gets a port of the gateway, to which the guest sends its responses unless it sees the
//! client's own address.
//!
//! Invariant: a port goes to another client only after [`MIN_IDLE`] without a datagram. Otherwise a flood of new clients
//! could receive the responses for earlier ones.

use crate::conntrack::{FlowChange, FlowKey};
use crate::gateway::udp_socket::Peer;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

const FIRST_PORT: u16 = 10_000;
/// As long as a resolver waits for a response; see resolv.conf(5).
const MIN_IDLE: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Client {
    /// The index of the forward that it has sent to.
    pub(super) forward: usize,
    pub(super) peer: Peer,
    /// Set if the guest sees the client's own address and port.
    pub(super) key: Option<FlowKey>,
}

#[derive(Clone, Copy, Debug)]
struct Mapping {
    client: Client,
    last_used: Instant,
}

#[derive(Debug)]
pub(super) struct UdpClients {
    by_port: BTreeMap<u16, Mapping>,
    by_client: BTreeMap<Client, u16>,
    by_key: BTreeMap<FlowKey, u16>,
    /// The keys that have been added and removed since the caller has last taken them.
    pub(super) changes: Vec<FlowChange>,
    by_last_use: BTreeSet<(Instant, u16)>,
    /// The one that has been free for the longest time comes first.
    free_ports: VecDeque<u16>,
}

impl UdpClients {
    pub(super) fn new() -> Self {
        Self {
            by_port: BTreeMap::new(),
            by_client: BTreeMap::new(),
            by_key: BTreeMap::new(),
            changes: Vec::new(),
            by_last_use: BTreeSet::new(),
            free_ports: (FIRST_PORT..=u16::MAX).collect(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_port.is_empty()
    }

    pub(super) fn client_at(&self, port: u16) -> Option<Client> {
        self.by_port.get(&port).map(|mapping| mapping.client)
    }

    pub(super) fn client_with(&self, key: FlowKey) -> Option<Client> {
        self.client_at(*self.by_key.get(&key)?)
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = FlowKey> {
        self.by_key.keys().copied()
    }

    /// Removes the client with `key`, if there is one.
    pub(super) fn remove_key(&mut self, key: FlowKey) {
        if let Some(&port) = self.by_key.get(&key) {
            self.remove(port);
        }
    }

    /// Records a datagram from or to `client`, and returns its port. Returns `None` if no port is available.
    pub(super) fn record_use(&mut self, client: Client, now: Instant) -> Option<u16> {
        let port = match self.by_client.get(&client) {
            Some(&port) => port,
            None => self.allocate_port(client, now)?,
        };
        if let Some(old) = self.by_port.insert(port, Mapping { client, last_used: now }) {
            self.by_last_use.remove(&(old.last_used, port));
        }
        self.by_last_use.insert((now, port));
        Some(port)
    }

    fn allocate_port(&mut self, client: Client, now: Instant) -> Option<u16> {
        // One socket of a client may send to two addresses that lead to one port of the guest.
        if let Some(key) = client.key {
            self.remove_key(key);
        }
        if self.free_ports.is_empty() {
            self.remove_oldest(MIN_IDLE, now);
        }
        let port = self.free_ports.pop_front()?;
        self.by_client.insert(client, port);
        if let Some(key) = client.key {
            self.by_key.insert(key, port);
            self.changes.push(FlowChange::Opened(key));
        }
        Some(port)
    }

    /// Removes the clients that have been idle for `timeout`.
    pub(super) fn expire(&mut self, timeout: Duration, now: Instant) {
        while self.remove_oldest(timeout, now) {}
    }

    /// Returns false if no client has been idle for `min_idle`.
    fn remove_oldest(&mut self, min_idle: Duration, now: Instant) -> bool {
        let Some(&(last_used, port)) = self.by_last_use.first() else { return false };
        if now < last_used + min_idle {
            return false;
        }
        self.remove(port);
        true
    }

    fn remove(&mut self, port: u16) {
        let mapping = self.by_port.remove(&port).expect("a port that is in use has a client");
        self.by_last_use.remove(&(mapping.last_used, port));
        self.by_client.remove(&mapping.client);
        if let Some(key) = mapping.client.key {
            self.by_key.remove(&key);
            self.changes.push(FlowChange::Closed(key));
        }
        self.free_ports.push_back(port);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(number: u16) -> Client {
        Client { forward: 0, peer: Peer { address: ([192, 0, 2, 1], number).into(), local: None }, key: None }
    }

    #[test]
    fn flood_takes_a_port_only_from_an_idle_client() {
        let start = Instant::now();
        let mut clients = UdpClients::new();
        let active_port = clients.record_use(client(0), start).unwrap();
        let idle_port = clients.record_use(client(1), start).unwrap();
        let later = start + MIN_IDLE / 2;
        for number in 2..=u16::MAX {
            let has_port = clients.record_use(client(number), later).is_some();
            assert_eq!(has_port, number <= u16::MAX - FIRST_PORT);
        }
        assert_eq!(clients.client_at(idle_port), Some(client(1)));
        assert_eq!(clients.record_use(client(0), later), Some(active_port));
        assert_eq!(clients.record_use(client(u16::MAX), start + MIN_IDLE), Some(idle_port));
        assert_eq!(clients.record_use(client(1), start + MIN_IDLE), None);
        clients.expire(MIN_IDLE, start + 2 * MIN_IDLE);
        assert!(clients.is_empty() && clients.by_client.is_empty());
    }
}
