//! The part of the event loop that makes a switch one of a cluster's gateways: it executes commands, and routes frames
//! by their IPv4 destination (`mesh`) instead of switching them.
//!
//! The gateway answers every ARP request with its own MAC, which is the same on all hosts, so a guest's neighbor cache
//! stays valid when any workload moves.

use crate::config::Proto;
use crate::conntrack::{self, Message};
use crate::control::{Command, ControlStatus, Directory};
use crate::fabric::{PortId, frame_addresses};
use crate::gateway::mac_of;
use crate::gateway::packet::{self, ParsedFrame};
use crate::mesh::{self, Changes, Route};
use crate::poller::{Event, Token};
use crate::stream::Stream;
use crate::switch::Switch;
use smoltcp::wire::IpProtocol;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Instant;
use tracing::{debug, info};

/// Returns whether `frame` is a TCP segment other than an initial SYN.
fn continues_tcp_connection(frame: &[u8]) -> bool {
    let Some(ParsedFrame::Ipv4(packet)) = packet::parse(frame) else { return false };
    packet.protocol == IpProtocol::Tcp && packet::parse_tcp(&packet).is_some_and(|(_, _, syn)| syn.is_none())
}

impl Switch {
    pub(crate) fn execute(&mut self, command: Command, now: Instant) {
        match command {
            Command::Update(directory) => self.set_directory(directory, now),
            Command::AddLink(stream, peer) => self.add_link(stream, Some(peer), now),
            Command::AddIngressLink(stream) => self.add_link(stream, None, now),
            Command::Forward(client, guest) => self.gateway.accept_client(&self.poller, client, (guest, None), now),
            Command::Connect(client, guest, on_accept) => {
                if let Err(error) = self.gateway.accept_local(&self.poller, client, (guest, on_accept), now) {
                    debug!(%guest, %error, "rejected local connection");
                }
            }
            Command::Status(sender) => {
                let links = self.mesh.iter().flat_map(|mesh| mesh.links.values().cloned()).collect();
                let unbound = self.forwards.errors();
                let connections = self.gateway.connections();
                let relayed = self.mesh.iter().flat_map(|mesh| mesh.relayed_hosts()).collect();
                let _ = sender.send(ControlStatus { unbound, links, relayed, connections });
            }
            Command::Connections(sender) => _ = sender.send(self.gateway.open_connections()),
        }
    }

    fn set_directory(&mut self, directory: Directory, now: Instant) {
        let Directory { members, stopped, names, egress, internal, forwards, peers, gateways, draining, multihomed } =
            directory;
        let Some(mesh) = &mut self.mesh else { return };
        mesh.stopped = stopped;
        for guest in mesh.set_members(members) {
            self.gateway.reset_guest(guest, now);
        }
        let removed: Vec<_> =
            mesh.links.iter().filter(|(_, peer)| !peers.contains(*peer)).map(|(id, _)| id.0).collect();
        mesh.peers = peers;
        for id in removed {
            self.close_port(id, &"the host has left the cluster");
        }
        self.gateway.names = names;
        self.gateway.egress = egress;
        self.gateway.internal = internal;
        self.gateway.client_addresses.multihomed = multihomed;
        self.forwards.replace(&forwards, &mut self.gateway, &self.poller, now);
        self.forwards.set_draining(draining.contains(&self.config.source()), &mut self.gateway, &self.poller, now);
        if let Some(sharing) = &mut self.sharing {
            let tcp_forwards = forwards.iter().filter(|forward| forward.proto == Proto::Tcp);
            let ports = tcp_forwards.filter_map(|forward| Some(SocketAddrV4::new(forward.guest?, forward.guest_port)));
            sharing.conntrack.published = ports.collect();
            sharing.conntrack.draining = draining;
            sharing.gateways = gateways;
        }
        self.update_routes(now);
    }

    /// Without `peer`, the link is that of an ingress gateway.
    fn add_link(&mut self, stream: Stream, peer: Option<String>, now: Instant) {
        let id = self.add_port(stream, peer.clone().unwrap_or_else(|| "ingress".into()), now);
        let (Some(mesh), Some(port)) = (&mut self.mesh, self.ports.get_mut(&id)) else { return };
        match peer {
            Some(peer) => _ = mesh.links.insert(PortId(id), peer),
            None => _ = mesh.ingress_links.insert(PortId(id), None),
        }
        port.sends_hello_first = true;
        for advertisement in mesh.advertisements() {
            port.queue_registration(&advertisement);
        }
        // The handshake may have buffered the peer's first bytes, which the poller does not report.
        let event = Event { token: Token::Port(id), readable: true, writable: false, read_closed: false, error: false };
        self.handle_port_event(id, event, now);
        self.update_routes(now);
    }

    /// Applies a change of the directory, the ports or their registrations.
    pub(crate) fn update_routes(&mut self, now: Instant) {
        let Some(mesh) = &mut self.mesh else { return };
        let Changes { moved, booted, advertisements, relay_messages } = mesh.update();
        for guest in booted.iter().chain(mesh.stopped.iter().filter(|guest| mesh.route(**guest).is_none())) {
            self.gateway.reset_guest(*guest, now);
        }
        for link in mesh.links.keys().chain(mesh.ingress_links.keys()) {
            let Some(port) = self.ports.get_mut(&link.0) else { continue };
            for advertisement in advertisements.iter() {
                port.queue_registration(advertisement);
            }
        }
        for (link, message) in relay_messages {
            if let Some(port) = self.ports.get_mut(&link.0) {
                port.queue_registration(&message);
            }
        }
        if let Some(sharing) = &mut self.sharing {
            sharing.conntrack.update(&mesh.local_guests(), &mesh.routed_gateways(), &sharing.gateways, now);
        }
        for (guest, route) in &moved {
            info!(%guest, ?route, "workload has a new route");
            // The guest may have connections that no gateway has any more.
            if let Route::Local(..) = route {
                self.gateway.announce(self.config.gateway, *guest);
            }
            // The guest may still have connections from an earlier process with this gateway's address.
            if mesh.is_first_contact(*guest) {
                self.gateway.announce(self.config.source(), *guest);
            }
            self.gateway.guest_reachable(*guest, now);
            self.gateway.probe_outbound(*guest);
        }
        for (guest, _) in moved {
            self.list_flows(guest, now);
        }
    }

    pub(crate) fn route_frame(&mut self, from: PortId, frame: &mut [u8], now: Instant) {
        let (Some(mesh), Some((destination_mac, _))) = (&self.mesh, frame_addresses(frame)) else { return };
        let addresses = packet::ipv4_addresses(frame);
        if let Some(address) = mesh.ingress_links.get(&from) {
            if addresses.is_some_and(|(source, _)| Some(source) != *address) || conntrack::is_message(frame) {
                return self.drop_forged(from, "an address that its gateway does not have", frame, now);
            }
        } else if from != PortId::GATEWAY && !mesh.links.contains_key(&from) {
            return self.route_guest_frame(from, frame, now);
        }
        // The MAC encodes the destination of an ARP packet, of a message, and of a frame for the owner of a flow.
        let is_known = |address: &Ipv4Addr| mesh.route(*address).is_some() || *address == self.config.source();
        let destination = addresses.map(|(_, to)| to).filter(is_known).or(mesh::address_of(destination_mac));
        if let Some(destination) = destination {
            self.forward_frame(from, destination, frame, now);
        }
    }

    fn route_guest_frame(&mut self, from: PortId, frame: &mut [u8], now: Instant) {
        let Some(mesh) = &mut self.mesh else { return };
        let addresses = packet::ipv4_addresses(frame);
        let source = match addresses {
            Some((source, _)) => source,
            None => match packet::parse(frame) {
                Some(ParsedFrame::Arp(arp)) => arp.sender,
                _ => return,
            },
        };
        if source.is_unspecified() {
            return;
        }
        if !matches!(mesh.route(source), Some(Route::Local(port, _)) if port == from) {
            // The route to a new primary can arrive before the last frames of the old one.
            if mesh.is_registered_for(from, source) {
                return;
            }
            return self.drop_forged(from, "an address that its workload does not have", frame, now);
        }
        // The gateway refuses a connection to another group, as it does for an address that no workload has.
        let destination = match addresses {
            Some((_, destination)) if !self.gateway.names.are_separated(source, destination) => destination,
            _ => return self.gateway.handle_frame(&self.poller, from, frame, now),
        };
        if mesh.route(destination).is_some() {
            // The next gateway must not take a MAC of the guest's choice for a destination.
            frame[..6].copy_from_slice(&mac_of(destination));
            return self.forward_frame(from, destination, frame, now);
        }
        // The gateway would reset the connection. The sender retransmits until the peer's backup has taken over.
        if mesh.is_awaited(destination) {
            return;
        }
        // Likewise, the guest retransmits until that gateway has a link or a relay again.
        if mesh.gateways.contains(&destination) {
            if continues_tcp_connection(frame) {
                return;
            }
            // The address of an ingress gateway may belong to another host now.
            if !self.config.subnet.contains(destination) {
                mesh.gateways.remove(&destination);
            }
        }
        self.route_to_owner(from, frame, now);
    }

    /// Passes a frame on towards `destination`, which is a workload or a gateway.
    pub(crate) fn forward_frame(&mut self, from: PortId, destination: Ipv4Addr, frame: &mut [u8], now: Instant) {
        let Some(mesh) = &self.mesh else { return };
        let is_from_link = mesh.links.contains_key(&from) || mesh.ingress_links.contains_key(&from);
        let own = self.config.source();
        let router_mac = mac_of(self.config.gateway);
        let route = mesh.route(destination);
        let is_message = conntrack::is_message(frame);
        if is_message && (destination == own || matches!(route, Some(Route::Local(..)))) {
            if let Some((sender, message)) = Message::parse(frame) {
                self.handle_message(sender, message, now);
            }
            return;
        }
        if !is_from_link {
            frame[6..12].copy_from_slice(&mac_of(own));
        }
        let port = match route {
            Some(Route::Local(port, mac)) => {
                if !self.admit_frame(from, destination, frame) {
                    return;
                }
                frame[..6].copy_from_slice(&mac);
                frame[6..12].copy_from_slice(&router_mac);
                port
            }
            Some(Route::Link(port) | Route::Relayed(port)) if !is_from_link => port,
            Some(Route::Link(port)) if mesh.may_relay(from, port) => port,
            None if is_from_link && destination == own => {
                frame[..6].copy_from_slice(&router_mac);
                return self.gateway.handle_frame(&self.poller, from, frame, now);
            }
            _ => return,
        };
        match self.ports.get_mut(&port.0) {
            Some(port) if is_message => port.queue_message(frame),
            Some(port) => port.queue(frame),
            None => {}
        }
    }
}
