//! ICMP for both IP versions: echo, and errors in both directions.
//!
//! Source: RFC 792; RFC 1122, 3.2.2; RFC 4443; RFC 1191. Linux's `icmp_err_convert` gives the error numbers.

use crate::abi::Errno;
use crate::net::address::Ip;
use crate::net::ip::packet::{Header, ICMP, ICMPV6, Packet, bytes_at, header_len, u16_at, u32_at};
use crate::net::ip::routes::{MIN_MTU_V6, min_mtu};
use crate::net::ip::{Datagram, Event, Io, IpLayer, MILLISECOND};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

pub(crate) const HEADER_LEN: usize = 8;
const MAX_ERROR_BYTES_V4: usize = 576;
/// The rate limit for errors.
const ERROR_INTERVAL: u64 = MILLISECOND;
const ERROR_BURST: u64 = 50;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Problem {
    /// The packet exceeds this MTU.
    TooBig(usize),
    /// The destination refuses the packet.
    Hard(Errno),
    /// The destination cannot be reached at present.
    Soft(Errno),
}

/// The numbers that differ between ICMP and ICMPv6. Errors are a type and a code.
#[derive(Clone, Copy)]
pub(crate) struct Version {
    pub(crate) protocol: u8,
    pub(crate) echo_request: u8,
    pub(crate) echo_reply: u8,
    host_unreachable: [u8; 2],
    port_unreachable: [u8; 2],
}

impl Version {
    pub(crate) fn of(ip: Ip) -> Self {
        if ip.is_v4() {
            Self { protocol: ICMP, echo_request: 8, echo_reply: 0, host_unreachable: [3, 1], port_unreachable: [3, 3] }
        } else {
            Self {
                protocol: ICMPV6,
                echo_request: 128,
                echo_reply: 129,
                host_unreachable: [1, 3],
                port_unreachable: [1, 4],
            }
        }
    }
}

/// The sender and the header of an ICMP error.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ErrorMessage {
    pub(crate) from: Ip,
    pub(crate) kind: u8,
    pub(crate) code: u8,
    /// The MTU, or the position of an invalid byte.
    pub(crate) value: u32,
}

impl ErrorMessage {
    /// Returns `None` if the type is not that of an error.
    fn problem(&self) -> Option<Problem> {
        let too_big = |mtu: u32| Problem::TooBig((mtu as usize).max(min_mtu(self.from)));
        Some(match (Version::of(self.from).protocol, self.kind, self.code) {
            (ICMP, 3, 4) => too_big(self.value & 0xffff),
            (ICMPV6, 2, _) => too_big(self.value),
            (ICMP, 3, 3) | (ICMPV6, 1, 4) => Problem::Hard(Errno::ECONNREFUSED),
            (ICMP, 3, 2) => Problem::Hard(Errno::ENOPROTOOPT),
            (ICMP, 3, 6 | 9) => Problem::Hard(Errno::ENETUNREACH),
            (ICMP, 3, 7 | 8 | 10 | 13..=15) => Problem::Hard(Errno::EHOSTUNREACH),
            (ICMPV6, 1, 1 | 5 | 6) => Problem::Hard(Errno::EACCES),
            (ICMP, 12, _) | (ICMPV6, 4, _) => Problem::Hard(Errno::EPROTO),
            (ICMP, 3, 0 | 11) | (ICMPV6, 1, 0) => Problem::Soft(Errno::ENETUNREACH),
            (ICMP, 3 | 11, _) | (ICMPV6, 1 | 3, _) => Problem::Soft(Errno::EHOSTUNREACH),
            _ => return None,
        })
    }
}

/// A report that a packet of this machine was not delivered.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PathError {
    pub(crate) problem: Problem,
    pub(crate) message: ErrorMessage,
    pub(crate) protocol: u8,
    /// The addresses, and the ports if the protocol has any.
    pub(crate) local: (Ip, u16),
    pub(crate) remote: (Ip, u16),
    /// The sequence number, if the protocol is TCP.
    pub(crate) sequence: u32,
    /// The start of the packet's payload.
    #[serde(with = "serde_bytes")]
    pub(crate) payload: Vec<u8>,
}

impl PathError {
    fn about(packet: &Packet<'_>, message: ErrorMessage) -> Option<Self> {
        let &Packet { header, fragment, payload } = packet;
        fragment.is_none_or(|fragment| fragment.offset == 0).then_some(Self {
            problem: message.problem()?,
            message,
            protocol: header.protocol,
            local: (header.from, u16_at(payload, 0)?),
            remote: (header.to, u16_at(payload, 2)?),
            sequence: u32_at(payload, 4)?,
            payload: payload[..payload.len().min(MIN_MTU_V6)].to_vec(),
        })
    }

    /// Returns the error for a packet whose next hop does not respond.
    pub(super) fn host_unreachable(packet: &[u8]) -> Option<Self> {
        let packet = Packet::parse(packet, true)?;
        let [kind, code] = Version::of(packet.header.to).host_unreachable;
        Self::about(&packet, ErrorMessage { from: packet.header.from, kind, code, value: 0 })
    }

    /// Returns the error for a datagram from the first port to the second, which no local socket has.
    pub(crate) fn port_unreachable(header: &Header, ports: [u16; 2]) -> Self {
        let [kind, code] = Version::of(header.to).port_unreachable;
        Self {
            problem: Problem::Hard(Errno::ECONNREFUSED),
            message: ErrorMessage { from: header.to, kind, code, value: 0 },
            protocol: header.protocol,
            local: (header.from, ports[0]),
            remote: (header.to, ports[1]),
            sequence: 0,
            payload: Vec::new(),
        }
    }
}

impl IpLayer {
    /// Fills in the checksum of a message, and sends it.
    pub(super) fn send_icmp(&mut self, io: &mut Io<'_>, header: Header, mut message: Vec<u8>) {
        header.fill_checksum(&mut message);
        *io.counters.ip(header.to).icmp_sent.entry(message[0]).or_default() += 1;
        self.send_packet(io, &header, &message, true);
    }

    /// Processes a message. Returns whether it is intact.
    pub(super) fn receive_icmp(&mut self, io: &mut Io<'_>, header: &Header, message: &[u8]) -> bool {
        let counters = io.counters.ip(header.to);
        if message.len() < HEADER_LEN || header.checksum(message) != 0 {
            counters.icmp_checksum_errors += 1;
            return false;
        }
        *counters.icmp_received.entry(message[0]).or_default() += 1;
        self.handle_icmp(io, header, message);
        true
    }

    /// Returns `None` if the message is ignored.
    fn handle_icmp(&mut self, io: &mut Io<'_>, header: &Header, message: &[u8]) -> Option<()> {
        let [kind, code] = bytes_at(message, 0)?;
        let error_message = ErrorMessage { from: header.from, kind, code, value: u32_at(message, 4)? };
        if error_message.problem().is_some() {
            let error = PathError::about(&Packet::parse(&message[HEADER_LEN..], true)?, error_message)?;
            let is_ours = self.routes.has_address(error.local.0) && error.local.0.is_v4() == header.to.is_v4();
            self.events.extend(is_ours.then_some(Event::Error(error)));
            return Some(());
        }
        let (reply, from) = match (header.protocol, kind) {
            (ICMP, 8) | (ICMPV6, 128) if header.from.is_any() => return None,
            (ICMP, 8) if self.routes.has_address(header.to) => (0, header.to),
            (ICMPV6, 128) if header.to.is_multicast() => (129, self.routes.source_for(header.from, io.now)?),
            (ICMPV6, 128) => (129, header.to),
            (ICMPV6, _) => return self.handle_ndp(io, header, message),
            _ => return None,
        };
        self.send_icmp(
            io,
            Header::new(from, header.from, header.protocol),
            [&[reply, 0, 0, 0], &message[4..]].concat(),
        );
        Some(())
    }

    /// Tells the sender of a datagram that no socket has its port.
    pub(crate) fn reject_port(&mut self, io: &mut Io<'_>, datagram: &Datagram<'_>) {
        let [kind, code] = Version::of(datagram.header.to).port_unreachable;
        self.send_error(io, datagram, [kind, code, 0]);
    }

    pub(super) fn reject_protocol(&mut self, io: &mut Io<'_>, datagram: &Datagram<'_>) {
        const NEXT_HEADER_OFFSET: u8 = 6;
        self.send_error(io, datagram, if datagram.header.to.is_v4() { [3, 2, 0] } else { [4, 1, NEXT_HEADER_OFFSET] });
    }

    fn send_error(&mut self, io: &mut Io<'_>, datagram: &Datagram<'_>, [kind, code, pointer]: [u8; 3]) {
        let Datagram { header, payload } = datagram;
        let next_error_at = self.next_error_at.max(io.now);
        if !self.routes.has_address(header.to) || next_error_at - io.now >= ERROR_BURST * ERROR_INTERVAL {
            return;
        }
        self.next_error_at = next_error_at.saturating_add(ERROR_INTERVAL);
        let (protocol, max) = if header.to.is_v4() { (ICMP, MAX_ERROR_BYTES_V4) } else { (ICMPV6, MIN_MTU_V6) };
        let quoted_header = header.start_frame(payload.len(), None);
        let quoted = &payload[..payload.len().min(max - 2 * header_len(header.to) - HEADER_LEN)];
        let message = [&[kind, code, 0, 0, 0, 0, 0, pointer], quoted_header.packet(), quoted].concat();
        self.send_icmp(io, Header::new(header.to, header.from, protocol), message);
    }
}
