//! Packet parsing and construction with smoltcp's `wire` module, for traffic that bypasses the stack.
//!
//! The parsers take untrusted input and return `None` if it is malformed.

use crate::config::MacAddr;
use crate::gateway::fragments::{FragmentData, split_payload};
use crate::gateway::stack::{FRAME_BYTES, Queues};
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    ArpOperation, ArpPacket, ArpRepr, EthernetAddress, EthernetFrame, EthernetProtocol, EthernetRepr, IpAddress,
    IpProtocol, Ipv4Packet, Ipv4Repr, TcpControl, TcpPacket, TcpRepr, TcpSeqNumber, UdpPacket, UdpRepr,
};
use std::net::{Ipv4Addr, SocketAddrV4};

/// Bytes before an IPv4 packet's payload: Ethernet and IPv4 headers.
const IP_HEADER_BYTES: usize = 14 + 20;
/// Bytes before a UDP datagram's payload: Ethernet, IPv4 and UDP headers.
const UDP_HEADER_BYTES: usize = IP_HEADER_BYTES + 8;
/// The longest UDP payload that fits a guest's frame. Longer ones are fragmented.
pub(crate) const MAX_UNFRAGMENTED_UDP_PAYLOAD: usize = FRAME_BYTES - UDP_HEADER_BYTES;
/// The longest UDP payload that fits an IPv4 packet.
pub(crate) const MAX_UDP_PAYLOAD: usize = 65_535 - 20 - 8;
/// EtherType of reverse ARP, with which hypervisors announce a MAC (RFC 903; QEMU sends the same).
const ETHERTYPE_RARP: u16 = 0x8035;
/// TTL of packets from the gateway.
const HOP_LIMIT: u8 = 64;

/// The ARP fields that the gateway uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Arp {
    pub(crate) is_request: bool,
    pub(crate) sender_mac: MacAddr,
    pub(crate) sender: Ipv4Addr,
    pub(crate) target: Ipv4Addr,
}

/// An IPv4 packet's addresses, protocol and payload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Packet<'a> {
    pub(crate) source: Ipv4Addr,
    pub(crate) destination: Ipv4Addr,
    pub(crate) protocol: IpProtocol,
    pub(crate) payload: &'a [u8],
}

/// An IPv4 fragment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fragment<'a> {
    /// The header fields and this fragment's payload.
    pub(crate) packet: Packet<'a>,
    pub(crate) ident: u16,
    pub(crate) data: FragmentData<'a>,
}

/// A frame received by the gateway.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ParsedFrame<'a> {
    Arp(Arp),
    Ipv4(Packet<'a>),
    Fragment(Fragment<'a>),
    /// A MAC address announcement.
    Rarp,
    Other,
}

/// Classifies a frame. Returns `None` if it is malformed.
pub(crate) fn parse(frame: &[u8]) -> Option<ParsedFrame<'_>> {
    let frame = EthernetFrame::new_checked(frame).ok()?;
    match frame.ethertype() {
        EthernetProtocol::Arp => {
            let packet = ArpPacket::new_checked(frame.payload()).ok()?;
            let ArpRepr::EthernetIpv4 {
                operation,
                source_hardware_addr,
                source_protocol_addr,
                target_protocol_addr,
                ..
            } = ArpRepr::parse(&packet).ok()?
            else {
                return None;
            };
            Some(ParsedFrame::Arp(Arp {
                is_request: operation == ArpOperation::Request,
                sender_mac: source_hardware_addr.0,
                sender: source_protocol_addr,
                target: target_protocol_addr,
            }))
        }
        EthernetProtocol::Ipv4 => {
            let packet = Ipv4Packet::new_checked(frame.payload()).ok()?;
            // Validate manually, because smoltcp's `Ipv4Repr` rejects fragments.
            if packet.version() != 4 || packet.header_len() < 20 || !packet.verify_checksum() {
                return None;
            }
            let offset = packet.frag_offset();
            let more_fragments = packet.more_frags();
            let bytes = packet.payload();
            let ipv4 = Packet {
                source: packet.src_addr(),
                destination: packet.dst_addr(),
                protocol: packet.next_header(),
                payload: bytes,
            };
            if !more_fragments && offset == 0 {
                return Some(ParsedFrame::Ipv4(ipv4));
            }
            let header = usize::from(packet.header_len());
            let data = FragmentData { header_len: header, offset: usize::from(offset), more_fragments, bytes };
            Some(ParsedFrame::Fragment(Fragment { packet: ipv4, ident: packet.ident(), data }))
        }
        EthernetProtocol::Unknown(ETHERTYPE_RARP) => Some(ParsedFrame::Rarp),
        _ => Some(ParsedFrame::Other),
    }
}

/// Verifies a UDP checksum and returns the ports and the payload.
pub(crate) fn parse_udp<'a>(packet: &Packet<'a>) -> Option<(u16, u16, &'a [u8])> {
    let datagram = UdpPacket::new_checked(packet.payload).ok()?;
    let source = IpAddress::Ipv4(packet.source);
    let destination = IpAddress::Ipv4(packet.destination);
    let repr = UdpRepr::parse(&datagram, &source, &destination, &ChecksumCapabilities::default()).ok()?;
    Some((repr.src_port, repr.dst_port, datagram.payload()))
}

/// Returns a segment's ports, and its sequence number if it is an initial SYN. Does not verify the checksum.
pub(crate) fn parse_tcp(packet: &Packet<'_>) -> Option<(u16, u16, Option<i32>)> {
    let segment = TcpPacket::new_checked(packet.payload).ok()?;
    let is_initial_syn = segment.syn() && !segment.ack() && !segment.rst() && !segment.fin();
    (segment.src_port() != 0 && segment.dst_port() != 0)
        .then(|| (segment.src_port(), segment.dst_port(), is_initial_syn.then(|| segment.seq_number().0)))
}

/// Returns the source and the destination of an IPv4 frame, without validating it.
pub(crate) fn ipv4_addresses(frame: &[u8]) -> Option<(Ipv4Addr, Ipv4Addr)> {
    let address = |at: usize| Some(Ipv4Addr::from(*frame.get(at..)?.first_chunk::<4>()?));
    (frame.get(12..14)? == [8, 0]).then_some((address(26)?, address(30)?))
}

/// The fields of an IPv4 packet that identify its flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FlowPacket {
    Tcp {
        source: SocketAddrV4,
        destination: SocketAddrV4,
        has_syn: bool,
        has_ack: bool,
    },
    /// `fragment_ident` is set in the first fragment of a datagram.
    Udp {
        source: SocketAddrV4,
        destination: SocketAddrV4,
        fragment_ident: Option<u16>,
    },
    LaterFragment {
        ident: u16,
    },
}

/// Returns `None` for a frame that is neither TCP nor UDP. Verifies no checksum.
pub(crate) fn parse_flow(frame: &[u8]) -> Option<FlowPacket> {
    let (source, destination) = ipv4_addresses(frame)?;
    let packet = Ipv4Packet::new_checked(&frame[14..]).ok()?;
    if packet.frag_offset() != 0 {
        return Some(FlowPacket::LaterFragment { ident: packet.ident() });
    }
    let [a, b, c, d] = *packet.payload().first_chunk()?;
    let source = SocketAddrV4::new(source, u16::from_be_bytes([a, b]));
    let destination = SocketAddrV4::new(destination, u16::from_be_bytes([c, d]));
    match packet.next_header() {
        IpProtocol::Tcp => {
            let segment = TcpPacket::new_checked(packet.payload()).ok()?;
            Some(FlowPacket::Tcp { source, destination, has_syn: segment.syn(), has_ack: segment.ack() })
        }
        IpProtocol::Udp => {
            Some(FlowPacket::Udp { source, destination, fragment_ident: packet.more_frags().then(|| packet.ident()) })
        }
        _ => None,
    }
}

/// A guest's response to a SYN.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SynResponse {
    /// SYN-ACK.
    Accepted,
    /// RST.
    Refused,
}

/// Returns the ports and the type of a response to a SYN.
pub(crate) fn parse_syn_response(packet: &Packet<'_>) -> Option<(u16, u16, SynResponse)> {
    let segment = TcpPacket::new_checked(packet.payload).ok()?;
    let source = IpAddress::Ipv4(packet.source);
    let destination = IpAddress::Ipv4(packet.destination);
    let response = match (segment.rst(), segment.syn() && segment.ack()) {
        (true, _) => SynResponse::Refused,
        (false, true) => SynResponse::Accepted,
        (false, false) => return None,
    };
    let checksum_ok = segment.verify_checksum(&source, &destination);
    checksum_ok.then(|| (segment.src_port(), segment.dst_port(), response))
}

/// Queues an IPv4 packet whose payload of `payload_bytes` is written by `fill`; `macs` are destination and source.
pub(super) fn emit_ipv4(
    queues: &mut Queues,
    macs: (MacAddr, MacAddr),
    protocol: IpProtocol,
    (src_addr, dst_addr): (Ipv4Addr, Ipv4Addr),
    payload_bytes: usize,
    fill: impl FnOnce(&mut Ipv4Packet<&mut [u8]>),
) {
    let ip = Ipv4Repr { src_addr, dst_addr, next_header: protocol, payload_len: payload_bytes, hop_limit: HOP_LIMIT };
    queues.emit(IP_HEADER_BYTES + payload_bytes, |bytes| {
        let mut frame = EthernetFrame::new_unchecked(bytes);
        ethernet(macs, EthernetProtocol::Ipv4).emit(&mut frame);
        let mut packet = Ipv4Packet::new_unchecked(frame.payload_mut());
        ip.emit(&mut packet, &ChecksumCapabilities::default());
        fill(&mut packet);
    });
}

/// Queues a probe SYN.
pub(crate) fn emit_syn(
    queues: &mut Queues,
    macs: (MacAddr, MacAddr),
    from: SocketAddrV4,
    to: SocketAddrV4,
    sequence: u32,
) {
    let tcp = TcpRepr {
        src_port: from.port(),
        dst_port: to.port(),
        control: TcpControl::Syn,
        seq_number: TcpSeqNumber(sequence.cast_signed()),
        ack_number: None,
        window_len: u16::MAX,
        window_scale: None,
        max_seg_size: None,
        sack_permitted: false,
        sack_ranges: [None; 3],
        timestamp: None,
        payload: &[],
    };
    emit_ipv4(queues, macs, IpProtocol::Tcp, (*from.ip(), *to.ip()), tcp.buffer_len(), |packet| {
        let source = IpAddress::Ipv4(*from.ip());
        let destination = IpAddress::Ipv4(*to.ip());
        let mut segment = TcpPacket::new_unchecked(packet.payload_mut());
        tcp.emit(&mut segment, &source, &destination, &ChecksumCapabilities::default());
    });
}

/// Queues a UDP datagram; the caller has checked that the payload fits a frame.
pub(crate) fn emit_udp(
    queues: &mut Queues,
    macs: (MacAddr, MacAddr),
    from: SocketAddrV4,
    to: SocketAddrV4,
    payload: &[u8],
) {
    let bytes = UDP_HEADER_BYTES - IP_HEADER_BYTES + payload.len();
    emit_ipv4(queues, macs, IpProtocol::Udp, (*from.ip(), *to.ip()), bytes, |packet| {
        write_udp(packet.payload_mut(), from, to, payload);
    });
}

/// Queues a UDP datagram as fragments. The payload must fit an IPv4 packet.
pub(crate) fn emit_udp_fragmented(
    queues: &mut Queues,
    macs: (MacAddr, MacAddr),
    from: SocketAddrV4,
    to: SocketAddrV4,
    payload: &[u8],
    ident: u16,
) {
    let mut datagram = vec![0; UDP_HEADER_BYTES - IP_HEADER_BYTES + payload.len()];
    write_udp(&mut datagram, from, to, payload);
    for (offset, more_fragments, bytes) in split_payload(&datagram, FRAME_BYTES - IP_HEADER_BYTES) {
        emit_ipv4(queues, macs, IpProtocol::Udp, (*from.ip(), *to.ip()), bytes.len(), |packet| {
            packet.set_ident(ident);
            packet.set_dont_frag(false);
            packet.set_more_frags(more_fragments);
            // The offset is below 65,536, like the datagram's length.
            packet.set_frag_offset(offset as u16);
            packet.fill_checksum();
            packet.payload_mut().copy_from_slice(bytes);
        });
    }
}

fn write_udp(buffer: &mut [u8], from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) {
    UdpRepr { src_port: from.port(), dst_port: to.port() }.emit(
        &mut UdpPacket::new_unchecked(buffer),
        &IpAddress::Ipv4(*from.ip()),
        &IpAddress::Ipv4(*to.ip()),
        payload.len(),
        |buffer| buffer.copy_from_slice(payload),
        &ChecksumCapabilities::default(),
    );
}

/// Queues an ARP request for `target`; `macs` are destination and source.
pub(crate) fn emit_arp_request(queues: &mut Queues, macs: (MacAddr, MacAddr), sender: Ipv4Addr, target: Ipv4Addr) {
    let repr = arp(ArpOperation::Request, (macs.1, sender), ([0; 6], target));
    queues.emit(14 + repr.buffer_len(), |bytes| write_arp(bytes, macs, &repr));
}

/// Queues an ARP reply from `source` to `to`, in a frame for `destination`.
pub(crate) fn emit_arp_reply(
    queues: &mut Queues,
    destination: MacAddr,
    source: (MacAddr, Ipv4Addr),
    to: (MacAddr, Ipv4Addr),
) {
    let repr = arp(ArpOperation::Reply, source, to);
    queues.emit(14 + repr.buffer_len(), |bytes| write_arp(bytes, (destination, source.0), &repr));
}

/// Builds an ARP reply from `source` to `to`.
pub(crate) fn arp_reply(source: (MacAddr, Ipv4Addr), to: (MacAddr, Ipv4Addr)) -> Vec<u8> {
    let repr = arp(ArpOperation::Reply, source, to);
    let mut bytes = vec![0; 14 + repr.buffer_len()];
    write_arp(&mut bytes, (to.0, source.0), &repr);
    bytes
}

fn arp(operation: ArpOperation, source: (MacAddr, Ipv4Addr), target: (MacAddr, Ipv4Addr)) -> ArpRepr {
    ArpRepr::EthernetIpv4 {
        operation,
        source_hardware_addr: EthernetAddress(source.0),
        source_protocol_addr: source.1,
        target_hardware_addr: EthernetAddress(target.0),
        target_protocol_addr: target.1,
    }
}

fn write_arp(bytes: &mut [u8], macs: (MacAddr, MacAddr), repr: &ArpRepr) {
    let mut frame = EthernetFrame::new_unchecked(bytes);
    ethernet(macs, EthernetProtocol::Arp).emit(&mut frame);
    repr.emit(&mut ArpPacket::new_unchecked(frame.payload_mut()));
}

/// An Ethernet header; `macs` are destination and source, in the order of the frame.
fn ethernet(macs: (MacAddr, MacAddr), ethertype: EthernetProtocol) -> EthernetRepr {
    EthernetRepr { dst_addr: EthernetAddress(macs.0), src_addr: EthernetAddress(macs.1), ethertype }
}
