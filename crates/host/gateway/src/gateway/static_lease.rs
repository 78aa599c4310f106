//! A DHCP server for one guest with a fixed address. A replica runs it at the guest's NIC, so that the address reaches
//! every kind of guest, on a network without a DHCP server.

use super::dhcp::{self, Options};
use super::packet::{self, ParsedFrame};
use super::stack::Queues;
use crate::config::{CLUSTER_DOMAIN, Subnet};
use smoltcp::wire::{DhcpMessageType as Message, DhcpPacket, DhcpRepr, IpProtocol};
use std::net::{Ipv4Addr, SocketAddrV4};

/// The server's address on a network without a router. The guest needs no route to it, because the lease never ends.
const LINK_LOCAL_SERVER: Ipv4Addr = Ipv4Addr::new(169, 254, 0, 1);

/// The address of a guest, and the settings of its network.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StaticLease {
    /// The guest's address.
    pub address: Ipv4Addr,
    /// The length of its network part, in bits.
    pub prefix: u8,
    /// The default route.
    pub router: Option<Ipv4Addr>,
    /// At most three resolvers.
    pub dns: Vec<Ipv4Addr>,
    /// Whether the guest is on a cluster network, and gets that network's search domain.
    pub in_cluster: bool,
}

impl StaticLease {
    /// Returns whether the guest's `frame` is for a DHCP server, and must not reach the network. Passes the response,
    /// if there is one, to `deliver`.
    pub fn intercept(&self, frame: &[u8], mut deliver: impl FnMut(Vec<u8>)) -> bool {
        // Almost all frames are rejected here, before any checksum is computed.
        let port_at = 14 + 4 * frame.get(14).map_or(0, |first| usize::from(first & 15)) + 2;
        if frame.get(port_at..port_at + 2) != Some(&dhcp::SERVER_PORT.to_be_bytes()) {
            return false;
        }
        let Some(ParsedFrame::Ipv4(ip)) = packet::parse(frame) else { return false };
        let datagram = if ip.protocol == IpProtocol::Udp { packet::parse_udp(&ip) } else { None };
        let Some((dhcp::CLIENT_PORT, _, payload)) = datagram else { return false };
        if let Some(response) = self.respond(payload) {
            deliver(response);
        }
        true
    }

    fn respond(&self, payload: &[u8]) -> Option<Vec<u8>> {
        let packet = DhcpPacket::new_checked(payload).ok()?;
        let request = DhcpRepr::parse(&packet).ok()?;
        let wants_this_address = request.requested_ip.unwrap_or(request.client_ip) == self.address;
        let (message, address) = match request.message_type {
            Message::Discover => (Message::Offer, Some(self.address)),
            Message::Request if wants_this_address => (Message::Ack, Some(self.address)),
            Message::Request => (Message::Nak, None),
            Message::Inform => (Message::Ack, None),
            _ => return None,
        };
        let options = Options {
            server: self.router.unwrap_or(LINK_LOCAL_SERVER),
            router: self.router,
            mask: Subnet { network: self.address, prefix: self.prefix }.mask(),
            dns: self.dns.clone(),
            domain: self.in_cluster.then_some(CLUSTER_DOMAIN),
            // Infinite (RFC 2131, 3.3).
            lease_seconds: u32::MAX,
        };
        let reply = options.reply(&request, message, address);
        let from = SocketAddrV4::new(options.server, dhcp::SERVER_PORT);
        let to = SocketAddrV4::new(reply.address, dhcp::CLIENT_PORT);
        let mut queues = Queues::default();
        packet::emit_udp(&mut queues, (reply.mac, super::mac_of(options.server)), from, to, &reply.payload);
        queues.next_outbound()
    }
}
