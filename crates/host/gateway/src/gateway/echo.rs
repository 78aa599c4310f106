//! The frames with which a replica checks that a floating address reaches its neighbors.
//!
//! Source: RFC 826; RFC 792, "Echo or Echo Reply Message".

use super::packet::{self, ParsedFrame};
use super::stack::Queues;
use crate::config::MacAddr;
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{Icmpv4Message, Icmpv4Packet, Icmpv4Repr, IpProtocol};
use std::net::Ipv4Addr;

/// Tells these requests from the guest's own.
const PAYLOAD: &[u8] = b"pollux: is this address reachable?";
/// The offset of the protocol in a frame with an IPv4 packet.
const PROTOCOL_OFFSET: usize = 23;

/// Builds an echo request from the MAC and IPv4 address `from` to `to`.
#[must_use]
pub fn request(from: (MacAddr, Ipv4Addr), to: (MacAddr, Ipv4Addr)) -> Vec<u8> {
    let echo = Icmpv4Repr::EchoRequest { ident: 0, seq_no: 0, data: PAYLOAD };
    let mut queues = Queues::default();
    packet::emit_ipv4(&mut queues, (to.0, from.0), IpProtocol::Icmp, (from.1, to.1), echo.buffer_len(), |packet| {
        echo.emit(&mut Icmpv4Packet::new_unchecked(packet.payload_mut()), &ChecksumCapabilities::default());
    });
    queues.next_outbound().expect("a frame was queued")
}

/// Returns the sender of a reply to a [`request`], or `None` for any other frame.
#[must_use]
pub fn parse_reply(frame: &[u8]) -> Option<Ipv4Addr> {
    // Almost all frames are rejected here, before any checksum is computed.
    if frame.get(PROTOCOL_OFFSET) != Some(&IpProtocol::Icmp.into()) {
        return None;
    }
    let ParsedFrame::Ipv4(packet) = packet::parse(frame)? else { return None };
    let message = Icmpv4Packet::new_checked(packet.payload).ok()?;
    (message.msg_type() == Icmpv4Message::EchoReply && message.data() == PAYLOAD).then_some(packet.source)
}

/// Returns the MAC and IPv4 address of the sender of an ARP reply, or `None` for any other frame.
#[must_use]
pub fn parse_arp_reply(frame: &[u8]) -> Option<(MacAddr, Ipv4Addr)> {
    if packet::ipv4_addresses(frame).is_some() {
        return None;
    }
    let ParsedFrame::Arp(arp) = packet::parse(frame)? else { return None };
    (!arp.is_request).then_some((arp.sender_mac, arp.sender))
}
