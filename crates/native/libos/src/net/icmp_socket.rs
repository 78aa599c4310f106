//! Ping sockets, and raw sockets for ICMP.
//!
//! A ping socket's port is the identifier of its echo requests. A raw socket's port is its protocol number.
//!
//! Source: icmp(7), raw(7); RFC 3542, section 3.

use crate::abi::Errno;
use crate::context::Context;
use crate::ids::SocketId;
use crate::net::Network;
use crate::net::address::{AF_INET, Address, Ip, NIC_INDEX};
use crate::net::ip::icmp::{HEADER_LEN, PathError, Version};
use crate::net::ip::packet::{Header, header_len, u16_at};
use crate::net::multicast::Group;
use crate::net::socket::{IcmpKind, PING_PORTS, SOCK_RAW, Socket};
use crate::net::transfer::SendOptions;
use alloc::vec::Vec;

const IDENTIFIER_OFFSET: usize = 4;
/// The type, the code and the checksum.
const MIN_MESSAGE_BYTES: usize = 4;

impl Socket {
    /// Returns the ICMP version of an ICMP socket.
    pub(crate) fn icmp_version(&self) -> Version {
        Version::of(Ip::any(self.family))
    }

    fn has_version_of(&self, ip: Ip) -> bool {
        (self.family == AF_INET) == ip.is_v4()
    }
}

impl Network {
    pub(super) fn send_icmp(
        &mut self,
        context: &mut Context,
        id: SocketId,
        to: Ip,
        bytes: &[u8],
        options: &SendOptions,
    ) -> Result<(), Errno> {
        let identifier = self.autobind(id)?;
        let socket = self.socket(id)?;
        let version = socket.icmp_version();
        let is_ping = socket.icmp == Some(IcmpKind::Ping);
        if bytes.len() > usize::from(u16::MAX) - if to.is_v4() { header_len(to) } else { 0 } {
            return Err(Errno::EMSGSIZE);
        }
        let is_echo_request = bytes.len() >= HEADER_LEN && bytes.starts_with(&[version.echo_request, 0]);
        if (is_ping && !is_echo_request) || bytes.len() < MIN_MESSAGE_BYTES || !socket.has_version_of(to) {
            return Err(Errno::EINVAL);
        }
        let route = self.route_datagram(context, socket, to.or_loopback(), version.protocol, options)?;
        let header = &route.header;
        let mut message = bytes.to_vec();
        if is_ping {
            message[IDENTIFIER_OFFSET..][..2].copy_from_slice(&identifier.to_be_bytes());
        }
        // The program computes the checksum only for a raw IPv4 socket.
        if is_ping || !to.is_v4() {
            header.fill_checksum(&mut message);
        }
        if route.uses_nic {
            let discovers_mtu = self.check_path(context, id, header, 0, message.len())?;
            self.with_ip(context, |ip, io| ip.send_packet(io, header, &message, discovers_mtu));
        } else {
            self.counters.add_local_packet(header.to, message.len());
        }
        *self.counters.ip(header.to).icmp_sent.entry(message[0]).or_default() += 1;
        if route.is_local {
            self.receive_local_icmp(context, header, &message, route.interface);
        }
        Ok(())
    }

    /// Delivers a message from this machine, and answers it if it is an echo request.
    fn receive_local_icmp(&mut self, context: &mut Context, header: &Header, message: &[u8], interface: u32) {
        *self.counters.ip(header.to).icmp_received.entry(message[0]).or_default() += 1;
        self.deliver_icmp(context, header, message, interface);
        let version = Version::of(header.to);
        let is_for_group = self.is_group_address(header.to);
        // As with Linux's `icmp_echo_ignore_broadcasts`.
        let is_ignored = is_for_group && header.to.is_v4();
        if message[0] != version.echo_request
            || message.len() < HEADER_LEN
            || is_ignored
            || header.checksum(message) != 0
        {
            return;
        }
        let reply_header =
            Header::new(if is_for_group { header.from } else { header.to }, header.from, header.protocol);
        let mut reply = message.to_vec();
        reply[0] = version.echo_reply;
        reply_header.fill_checksum(&mut reply);
        self.counters.add_local_packet(header.to, reply.len());
        *self.counters.ip(header.to).icmp_sent.entry(reply[0]).or_default() += 1;
        self.receive_local_icmp(context, &reply_header, &reply, interface);
    }

    /// Returns the raw sockets that exchange packets between two addresses.
    fn raw_sockets(&self, local: Ip, remote: Ip) -> impl Iterator<Item = (SocketId, &Socket)> {
        self.bound_to(SOCK_RAW, Version::of(local).protocol.into()).filter(move |(_, socket)| {
            let is_peer = !matches!(socket.remote, Address::Inet(peer, _) if peer != remote);
            is_peer && socket.is_bound_to(local)
        })
    }

    /// Returns the ping socket whose identifier an echo message has.
    fn find_ping_socket(&self, local: Ip, message: &[u8], interface: u32) -> Option<SocketId> {
        if message.len() < HEADER_LEN {
            return None;
        }
        let identifier = u16_at(message, IDENTIFIER_OFFSET)?;
        self.find_receiver(PING_PORTS, (local, identifier), (local, 0), interface)
    }

    /// Gives a message to all raw sockets that want it, and an echo reply also to its ping socket.
    pub(super) fn deliver_icmp(&mut self, context: &mut Context, header: &Header, message: &[u8], interface: u32) {
        let Some(&kind) = message.first() else { return };
        let to = header.to;
        let envelope = self.envelope_of(context, header, 0, interface);
        let wants = |socket: &Socket| {
            !socket.options.blocks_icmp_type(kind)
                && socket.options.allows_interface(interface)
                && (!to.is_multicast() || socket.admits_multicast(Group { interface, ip: to }, header.from))
        };
        let raw: Vec<SocketId> = self.raw_sockets(to, header.from).filter(|it| wants(it.1)).map(|it| it.0).collect();
        if !raw.is_empty() {
            let frame = header.frame(message, None);
            let packet = if to.is_v4() { frame.packet() } else { message };
            for id in raw {
                self.offer_datagram(context, id, packet, envelope.clone());
            }
        }
        if kind == Version::of(to).echo_reply
            && let Some(id) = self.find_ping_socket(to, message, interface)
            && header.checksum(message) == 0
        {
            self.offer_datagram(context, id, message, envelope);
        }
    }

    pub(super) fn handle_icmp_error(&mut self, context: &mut Context, error: &PathError) {
        let local = error.local.0;
        let remote = error.remote.0;
        let mut senders: Vec<SocketId> = self.raw_sockets(local, remote).map(|(id, _)| id).collect();
        if error.payload.first() == Some(&Version::of(local).echo_request) {
            senders.extend(self.find_ping_socket(local, &error.payload, NIC_INDEX));
        }
        for id in senders {
            self.report_path_error(context, id, error, Address::Inet(remote, 0), &error.payload);
        }
    }
}
