//! Builds Ethernet frames from fuzzer input: a protocol, its fields, optional corruption, and usually valid
//! lengths and checksums.
//!
//! Sources: RFC 826 (ARP), 791 (IPv4), 768 (UDP), 9293 (TCP), 792 (ICMP), 2131 (DHCP).

use crate::Choices;
use std::net::Ipv4Addr;

type Mac = [u8; 6];

/// The addresses on the test network.
#[derive(Clone, Copy, Debug)]
pub struct Topology {
    /// The gateway's MAC and IP address.
    pub gateway: (Mac, Ipv4Addr),
    /// The TCP and the UDP port at the gateway's address that lead to the target's own sockets.
    pub host_ports: [u16; 2],
    /// The port that clients are forwarded to.
    pub guest_port: u16,
}

/// The gateway's last segment on a connection: its port, the guest's port, its next sequence number and its
/// acknowledgement number.
pub type TcpState = (u16, u16, u32, u32);

fn be16(bytes: &[u8], at: usize) -> u16 {
    bytes.get(at..at + 2).map_or(0, |b| u16::from_be_bytes([b[0], b[1]]))
}

fn be32(bytes: &[u8], at: usize) -> u32 {
    u32::from(be16(bytes, at)) << 16 | u32::from(be16(bytes, at + 2))
}

/// Records the gateway's last segment on each connection.
pub fn track_tcp(frame: &[u8], connections: &mut Vec<TcpState>) {
    if be16(frame, 12) != 0x800 || frame.get(23) != Some(&6) || frame.len() < 54 {
        return;
    }
    let flags = frame[47];
    let payload = usize::from(be16(frame, 16)).saturating_sub(20 + usize::from(frame[46] >> 4) * 4);
    let next = be32(frame, 38).wrapping_add(payload as u32 + u32::from(flags & 1) + u32::from(flags >> 1 & 1));
    let ports = (be16(frame, 34), be16(frame, 36));
    connections.retain(|other| (other.0, other.1) != ports);
    connections.push((ports.0, ports.1, next, be32(frame, 42)));
    if connections.len() > 8 {
        connections.remove(0);
    }
}

/// Returns whether a frame can reach only the guests, the gateway and the target's own sockets.
pub fn stays_on_host(frame: &[u8], topology: &Topology) -> bool {
    if be16(frame, 12) != 0x800 {
        return true;
    }
    let Some(to) = frame.get(30..34) else { return true };
    let protocol = frame[23];
    if !matches!(protocol, 6 | 17) || to[0] >= 224 || (to[..3] == [10, 0, 2] && to[3] != 2 && to[3] != 3) {
        return true;
    }
    let segment = 14 + 4 * usize::from(frame[14] & 15);
    // Only a plain SYN makes the gateway open a connection.
    if protocol == 6 && frame.get(segment + 13).is_none_or(|flags| flags & 0x17 != 2) {
        return true;
    }
    let port = be16(frame, segment + 2);
    to[..3] == [10, 0, 2] && (port == 67 || port == 53 || port == topology.host_ports[usize::from(protocol == 17)])
}

/// Builds a frame from the guest `guest_index`.
pub fn frame(choices: &mut Choices<'_>, guest_index: u8, topology: &Topology, connections: &[TcpState]) -> Vec<u8> {
    let frame_kind = choices.u8();
    let source_mac: Mac = [0x52, 0x54, 0, 0, 0, if frame_kind & 0x80 == 0 { guest_index + 1 } else { 1 }];
    let address = Ipv4Addr::new(10, 0, 2, if frame_kind & 0x40 == 0 { 15 } else { choices.u8() });
    let from = (source_mac, address);
    let mut frame = match frame_kind & 7 {
        0 | 1 => tcp(choices, from, topology, connections),
        2 => udp(choices, from, topology),
        3 => dhcp(choices, from, topology),
        4 => arp(choices, from, topology),
        5 => icmp(choices, from, topology),
        6 => udp(choices, from, topology),
        _ => return [&header(choices, from.0, topology, ether_type(frame_kind)), choices.bytes()].concat(),
    };
    if frame_kind & 0x38 == 0x38 {
        return corrupt_frame(choices, frame);
    }
    if frame_kind & 8 != 0 {
        frame = corrupt_frame(choices, frame);
        repair_checksums(&mut frame);
    }
    frame
}

fn ether_type(frame_kind: u8) -> u16 {
    [0x800, 0x806, 0x8035, 0x86dd][usize::from(frame_kind >> 3 & 3)]
}

/// Changes up to three bytes, and may truncate or extend the frame.
fn corrupt_frame(choices: &mut Choices<'_>, mut frame: Vec<u8>) -> Vec<u8> {
    let selector = choices.u8();
    for _ in 0..selector & 3 {
        let at = choices.below(frame.len().min(256) as u64) as usize;
        frame[at] = choices.u8();
    }
    match selector >> 5 {
        0 => frame.truncate(usize::from(choices.u16()) % (frame.len() + 1)),
        1 => frame.resize(frame.len() + usize::from(choices.u16()) % 2000, selector),
        _ => {}
    }
    frame
}

fn header(choices: &mut Choices<'_>, source_mac: Mac, topology: &Topology, kind: u16) -> [u8; 14] {
    let to = match choices.below(8) {
        0..5 => topology.gateway.0,
        5 => [0xff; 6],
        6 => [0x52, 0x54, 0, 0, 0, choices.u8()],
        _ => [choices.u8(), 0, 0, 0, 0, 9],
    };
    let source_mac = if choices.one_in(16) { topology.gateway.0 } else { source_mac };
    let mut header = [0; 14];
    header[..6].copy_from_slice(&to);
    header[6..12].copy_from_slice(&source_mac);
    header[12..].copy_from_slice(&kind.to_be_bytes());
    header
}

fn ipv4(
    choices: &mut Choices<'_>,
    from: (Mac, Ipv4Addr),
    to: Ipv4Addr,
    topology: &Topology,
    protocol: u8,
    body: &[u8],
) -> Vec<u8> {
    let mut frame = header(choices, from.0, topology, 0x800).to_vec();
    let len = (20 + body.len()) as u16;
    frame.extend_from_slice(&[0x45, 0]);
    frame.extend_from_slice(&len.to_be_bytes());
    frame.extend_from_slice(&[0, 0, 0, 0, 64, protocol, 0, 0]);
    frame.extend_from_slice(&from.1.octets());
    frame.extend_from_slice(&to.octets());
    frame.extend_from_slice(body);
    repair_checksums(&mut frame);
    frame
}

/// Builds a segment of a known or a new connection, with nearly correct values in every field.
fn tcp(choices: &mut Choices<'_>, from: (Mac, Ipv4Addr), topology: &Topology, connections: &[TcpState]) -> Vec<u8> {
    let selector = choices.u8();
    let connection = if selector & 0x40 == 0 { connections.get(usize::from(selector & 7)).copied() } else { None };
    let (to_port, own_port, ack, seq) =
        connection.unwrap_or((topology.host_ports[0], 1000 + u16::from(selector & 7), 0, 77));
    let random_delta = |choices: &mut Choices<'_>| {
        if choices.one_in(4) { u32::from(choices.u16()).wrapping_sub(4000) } else { 0 }
    };
    let flags = match (connection, choices.u8()) {
        (None, flags) if flags & 0x80 == 0 => 2,
        (Some(_), 0..0x60) => 0x10,
        (Some(_), 0x60..0x80) => 0x12,
        (_, flags) => flags & 0x3f,
    };
    let payload = if selector & 0x10 == 0 { 0 } else { choices.u16() % 1461 };
    let options = if selector & 0x20 == 0 { &[][..] } else { choices.take(12) };
    let mut body = Vec::new();
    body.extend_from_slice(&own_port.to_be_bytes());
    body.extend_from_slice(&to_port.to_be_bytes());
    body.extend_from_slice(&seq.wrapping_add(random_delta(choices)).to_be_bytes());
    body.extend_from_slice(&ack.wrapping_add(random_delta(choices)).to_be_bytes());
    let words = 5 + options.len().div_ceil(4);
    body.extend_from_slice(&[(words << 4) as u8, flags]);
    body.extend_from_slice(&if selector & 0x80 == 0 { 8192 } else { choices.u16() }.to_be_bytes());
    body.extend_from_slice(&[0; 4]);
    body.extend_from_slice(options);
    body.resize(4 * words, 0);
    body.resize(4 * words + usize::from(payload), selector);
    ipv4(choices, from, topology.gateway.1, topology, 6, &body)
}

fn udp_body(ports: (u16, u16), payload: &[u8]) -> Vec<u8> {
    let mut body = Vec::new();
    body.extend_from_slice(&ports.0.to_be_bytes());
    body.extend_from_slice(&ports.1.to_be_bytes());
    body.extend_from_slice(&((8 + payload.len()) as u16).to_be_bytes());
    body.extend_from_slice(&[0; 2]);
    body.extend_from_slice(payload);
    body
}

fn udp(choices: &mut Choices<'_>, from: (Mac, Ipv4Addr), topology: &Topology) -> Vec<u8> {
    let selector = choices.u8();
    let (to, port) = match selector & 3 {
        0 | 1 => (topology.gateway.1, topology.host_ports[1]),
        2 => (Ipv4Addr::new(10, 0, 2, 3), 53),
        _ => (Ipv4Addr::new(10, 0, 2, choices.u8()), choices.u16()),
    };
    let payload = if port == 53 {
        // The header of a query with one question (RFC 1035, section 4.1.1).
        [&[0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0], choices.bytes()].concat()
    } else {
        vec![selector; usize::from(choices.u16()) % 1600]
    };
    ipv4(choices, from, to, topology, 17, &udp_body((2000 + u16::from(selector >> 2 & 15), port), &payload))
}

/// Builds a DHCP request with options from the input.
fn dhcp(choices: &mut Choices<'_>, from: (Mac, Ipv4Addr), topology: &Topology) -> Vec<u8> {
    let selector = choices.u8();
    let mut payload = vec![0; 240];
    payload[..3].copy_from_slice(&[1, 1, 6]);
    payload[10] = selector & 0x80;
    if selector & 0x40 != 0 {
        payload[12..16].copy_from_slice(&from.1.octets());
    }
    payload[28..34].copy_from_slice(&[2, 0, 0, 0, selector & 7, choices.u8()]);
    payload[236..].copy_from_slice(&[99, 130, 83, 99]);
    payload.extend_from_slice(&[53, 1, 1 + (selector >> 3 & 7)]);
    if selector & 0x20 != 0 {
        payload.extend_from_slice(&[50, 4, 10, 0, 2, choices.u8()]);
    }
    payload.extend_from_slice(choices.bytes());
    payload.push(255);
    let to = if selector & 1 == 0 { Ipv4Addr::BROADCAST } else { topology.gateway.1 };
    let source = if selector & 2 == 0 { Ipv4Addr::UNSPECIFIED } else { from.1 };
    ipv4(choices, (from.0, source), to, topology, 17, &udp_body((68, 67), &payload))
}

fn arp(choices: &mut Choices<'_>, from: (Mac, Ipv4Addr), topology: &Topology) -> Vec<u8> {
    let mut frame = header(choices, from.0, topology, 0x806).to_vec();
    let selector = choices.u8();
    frame.extend_from_slice(&[0, 1, 8, 0, 6, 4, 0, 1 + (selector & 1)]);
    frame.extend_from_slice(&from.0);
    frame.extend_from_slice(&from.1.octets());
    frame.extend_from_slice(&[0; 6]);
    let target = if selector & 2 == 0 { topology.gateway.1 } else { Ipv4Addr::new(10, 0, 2, choices.u8()) };
    frame.extend_from_slice(&target.octets());
    frame
}

fn icmp(choices: &mut Choices<'_>, from: (Mac, Ipv4Addr), topology: &Topology) -> Vec<u8> {
    let selector = choices.u8();
    let mut body = vec![if selector & 1 == 0 { 8 } else { selector >> 1 }, 0, 0, 0];
    body.resize(4 + usize::from(choices.u16()) % 2000, selector);
    ipv4(choices, from, topology.gateway.1, topology, 1, &body)
}

fn sum(bytes: &[u8], start: u32) -> u32 {
    bytes.chunks(2).fold(start, |sum, pair| sum + (u32::from(pair[0]) << 8) + pair.get(1).map_or(0, |&b| u32::from(b)))
}

fn fold(mut sum: u32) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

/// Sets the total length and all checksums of an IPv4 packet to match its contents.
pub fn repair_checksums(frame: &mut [u8]) {
    if frame.len() < 34 || be16(frame, 12) != 0x800 {
        return;
    }
    let header_len = (4 * usize::from(frame[14] & 15)).clamp(20, frame.len() - 14);
    let packet = &mut frame[14..];
    let len = packet.len().min(0xffff);
    let packet = &mut packet[..len];
    packet[2..4].copy_from_slice(&(len as u16).to_be_bytes());
    packet[10..12].fill(0);
    let crc = fold(sum(&packet[..header_len], 0));
    packet[10..12].copy_from_slice(&crc.to_be_bytes());
    let at = match packet[9] {
        6 => 16,
        17 => 6,
        1 => 2,
        _ => return,
    };
    let body = len - header_len;
    if body < at + 2 {
        return;
    }
    let pseudo = if packet[9] == 1 { 0 } else { sum(&packet[12..20], u32::from(packet[9]) + body as u32) };
    if packet[9] == 17 {
        packet[header_len + 4..header_len + 6].copy_from_slice(&(body as u16).to_be_bytes());
    }
    packet[header_len + at..header_len + at + 2].fill(0);
    let crc = match fold(sum(&packet[header_len..], pseudo)) {
        0 if packet[9] == 17 => 0xffff,
        crc => crc,
    };
    packet[header_len + at..header_len + at + 2].copy_from_slice(&crc.to_be_bytes());
}
