//! Address resolution for IPv4.
//!
//! Source: RFC 826; RFC 5227, 3, for announcements.

use crate::net::address::Ip;
use crate::net::ip::packet::{ETHERTYPE_ARP, Frame, Mac};
use crate::net::ip::{BROADCAST_MAC, Event, Io, IpLayer};
use smoltcp::wire::{ArpOperation, ArpPacket, ArpRepr, EthernetAddress};

impl IpLayer {
    /// Sends a reply to `requester`, or without one broadcasts a request.
    pub(super) fn send_arp(&self, io: &mut Io<'_>, target: [u8; 4], requester: Option<Mac>) {
        let Some(own) = self.routes.v4 else { return };
        let message = ArpRepr::EthernetIpv4 {
            operation: if requester.is_some() { ArpOperation::Reply } else { ArpOperation::Request },
            source_hardware_addr: EthernetAddress(self.mac),
            source_protocol_addr: own.address.into(),
            target_hardware_addr: EthernetAddress(requester.unwrap_or_default()),
            target_protocol_addr: target.into(),
        };
        let mut frame = Frame::zeroed(message.buffer_len(), message.buffer_len());
        message.emit(&mut ArpPacket::new_unchecked(frame.packet_mut()));
        self.emit(io, requester.unwrap_or(BROADCAST_MAC), ETHERTYPE_ARP, frame);
    }

    pub(super) fn handle_arp(&mut self, io: &mut Io<'_>, bytes: &[u8]) {
        let Ok(ArpRepr::EthernetIpv4 {
            operation,
            source_hardware_addr: mac,
            source_protocol_addr: source,
            target_protocol_addr: target,
            ..
        }) = ArpPacket::new_checked(bytes).and_then(|packet| ArpRepr::parse(&packet))
        else {
            return;
        };
        let from = Ip::v4(source.octets());
        let is_for_us = self.routes.has_address(Ip::v4(target.octets()));
        if !mac.is_unicast() || (!self.routes.is_peer(from) && !from.is_any()) {
            return;
        }
        if is_for_us && operation == ArpOperation::Request {
            self.send_arp(io, source.octets(), Some(mac.0));
        }
        let is_known = self.neighbors.contains(from);
        if is_known || (is_for_us && !from.is_any()) {
            self.learn_neighbor(io, from, mac.0);
        }
        if is_known && source == target {
            self.events.push_back(Event::Announced(from));
        }
    }
}
