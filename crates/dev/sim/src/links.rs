//! The full mesh of links between hosts, and the handling of their endpoints. Each new pair gets a new
//! connection.
//!
//! Invariant: data sent on a replaced connection is never delivered.
//!
//! See [`crate::link`] for delays and corruption, and [`crate::pairing`] for the handshake.

use crate::fault::{Direction, HOST_NAMES, HostId, peer_of};
use crate::link::Pipe;
use crate::random::Rng;
use crate::simulation::{SimEvent, Simulation};
use pollux_codec::message::WireMessage;
use pollux_replication::Event;
use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

/// All links, in both directions.
#[derive(Debug)]
pub(crate) struct Links {
    pipes: BTreeMap<Direction, Pipe>,
    seed: u64,
}

/// Identifies one direction of a connection, to tag data in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Connection {
    pub(crate) direction: Direction,
    id: u64,
}

impl Links {
    /// Creates unconnected links between all hosts.
    pub(crate) fn new(seed: u64, hosts: usize, delay_ns: (u64, u64)) -> Self {
        let mut pipes = BTreeMap::new();
        for from in 0..hosts {
            for to in (0..hosts).filter(|to| *to != from) {
                let direction = Direction { from, to };
                pipes.insert(direction, Pipe::new(delay_ns, connection_rng(seed, direction, 1)));
            }
        }
        Self { pipes, seed }
    }

    /// Connects two hosts, replacing any previous connection without notifying them.
    pub(crate) fn connect(&mut self, direction: Direction) {
        for direction in [direction, direction.reverse()] {
            let random = connection_rng(self.seed, direction, self[direction].connection_id + 1);
            self[direction].connect(random);
        }
    }

    /// Returns the current connection in `direction`.
    pub(crate) fn connection(&self, direction: Direction) -> Connection {
        Connection { direction, id: self[direction].connection_id }
    }

    /// Returns whether `connection` is still current.
    pub(crate) fn is_current(&self, connection: Connection) -> bool {
        self.connection(connection.direction) == connection
    }

    pub(crate) fn directions(&self) -> Vec<Direction> {
        self.pipes.keys().copied().collect()
    }

    pub(crate) fn directions_from(&self, host: HostId) -> Vec<Direction> {
        self.pipes.keys().copied().filter(|direction| direction.from == host).collect()
    }

    /// Returns whether records sent to `host` were lost while later ones arrived.
    pub(crate) fn has_gap_to(&self, host: HostId) -> bool {
        self.pipes.iter().any(|(direction, pipe)| direction.to == host && pipe.has_gap)
    }
}

impl Index<Direction> for Links {
    type Output = Pipe;
    fn index(&self, direction: Direction) -> &Pipe {
        self.pipes.get(&direction).expect("the plan refers only to existing hosts")
    }
}

impl IndexMut<Direction> for Links {
    fn index_mut(&mut self, direction: Direction) -> &mut Pipe {
        self.pipes.get_mut(&direction).expect("the plan refers only to existing hosts")
    }
}

/// Returns the RNG of a connection. The initial pair's first connection has a shorter stream name, on which
/// existing seeds depend.
fn connection_rng(seed: u64, direction: Direction, number: u64) -> Rng {
    match direction {
        Direction { from, to } if number == 1 && from.max(to) == 1 => Rng::new(seed, &format!("pipe {from}")),
        Direction { from, to } => Rng::new(seed, &format!("pipe {from} to {to}, connection {number}")),
    }
}

impl Simulation {
    /// Sends a message at `at_ns`. Returns false if there is no connection.
    pub(crate) fn send_wire(&mut self, at_ns: u64, direction: Direction, message_on_wire: &WireMessage) -> bool {
        let is_open = self.links[direction].sender_open;
        if is_open {
            let connection = self.links.connection(direction);
            for (arrival, chunk) in self.links[direction].send(at_ns, message_on_wire.encode_chunked()) {
                self.schedule(arrival, SimEvent::LinkBytes(connection, chunk));
            }
        }
        is_open
    }

    /// Sends a keepalive to each peer that monitors the replica on `host`.
    pub(crate) fn send_keepalives(&mut self, host: HostId) {
        for direction in self.links.directions_from(host) {
            let Some(replicator) = &self.hosts[host].replicator else { return };
            if replicator.is_monitored_by(peer_of(direction.to)) {
                self.send_wire(self.now, direction, &WireMessage::Keepalive);
            }
        }
    }

    /// Delivers bytes to the receiver.
    pub(crate) fn receive_bytes(&mut self, connection: Connection, bytes: &[u8]) {
        let direction = connection.direction;
        let pipe = &self.links[direction];
        let is_newest = self.links.is_current(connection);
        let lost = pipe.lost_from_ns.is_some_and(|from| self.now >= from);
        if !is_newest || !pipe.receiver_open || lost {
            return;
        }
        self.links[direction].decoder.push(bytes);
        let mut got_message = false;
        loop {
            match self.links[direction].decoder.poll() {
                // Reported below, like a part of a message.
                Ok(Some(WireMessage::Keepalive)) => {}
                Ok(Some(message_on_wire)) => match self.deliver_to_pairing(direction, message_on_wire) {
                    None => got_message = true,
                    Some(WireMessage::Protocol(message)) => {
                        got_message = true;
                        self.deliver_event(direction.to, Event::Message(peer_of(direction.from), message));
                    }
                    Some(_) => break,
                },
                Ok(None) => {
                    if !got_message {
                        self.deliver_event(direction.to, Event::SignOfLife(peer_of(direction.from)));
                    }
                    return;
                }
                Err(error) => {
                    let line = format_args!("received corrupt data: {error}");
                    self.timeline.log(self.now, HOST_NAMES[direction.to], line);
                    break;
                }
            }
        }
        self.handle_link_lost(direction);
    }

    /// Delivers a connection close to the receiver.
    pub(crate) fn handle_connection_closed(&mut self, connection: Connection) {
        if self.links.is_current(connection) {
            self.handle_link_lost(connection.direction);
        }
    }

    /// Notifies the receiver that the link is down and closes its sending half.
    pub(crate) fn handle_link_lost(&mut self, direction: Direction) {
        if std::mem::take(&mut self.links[direction].receiver_open) {
            self.timeline.log(self.now, HOST_NAMES[direction.to], format_args!("has lost the link"));
            if !self.close_pairing_channel(direction) {
                self.deliver_event(direction.to, Event::LinkLost(peer_of(direction.from)));
            }
            self.close_link(direction.reverse());
        }
    }

    /// Closes the sender's end. The receiver sees the close after all earlier data.
    pub(crate) fn close_link(&mut self, direction: Direction) {
        self.links[direction.reverse()].receiver_open = false;
        if std::mem::take(&mut self.links[direction].sender_open) {
            let at = self.links[direction].arrival_ns(self.now);
            let connection = self.links.connection(direction);
            self.schedule(at, SimEvent::LinkClosed(connection));
        }
    }

    /// Closes the links of an exited process. After a power loss, data in flight is dropped and the peers are
    /// not notified.
    pub(crate) fn close_host_links(&mut self, host: HostId, power_loss: bool) {
        for direction in self.links.directions_from(host) {
            if power_loss {
                self.links[direction].lost_from_ns = Some(self.now);
                self.links[direction].sender_open = false;
                self.links[direction.reverse()].receiver_open = false;
            } else {
                self.close_link(direction);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reconnect_invalidates_old_connection() {
        let mut links = Links::new(1, 3, (1, 2));
        let direction = Direction { from: 0, to: 2 };
        let other = Direction { from: 0, to: 1 };
        assert!(!links[direction].sender_open && !links[direction.reverse()].receiver_open, "links start unconnected");
        links.connect(direction);
        links[direction].cut_until_ns = 5;
        let old = links.connection(direction);
        assert!(links.is_current(old) && links[direction.reverse()].sender_open);
        links.connect(direction.reverse());
        assert!(!links.is_current(old) && links.is_current(links.connection(direction)));
        assert_eq!(links[direction].cut_until_ns, 5, "link faults persist");
        assert!(!links[other].sender_open, "each pair of hosts has its own link");
    }
}
