//! The headers of Ethernet, IPv4 and IPv6.
//!
//! Source: RFC 894; RFC 791; RFC 8200; RFC 1071 for checksums.

use crate::net::address::Ip;
use alloc::vec::Vec;
use pollux_types::Frames;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smoltcp::wire::{IPV4_HEADER_LEN, Ipv4Packet, checksum};

pub(crate) use smoltcp::wire::ETHERNET_HEADER_LEN;

pub(crate) type Mac = [u8; 6];

pub(super) const ETHERTYPE_IPV4: u16 = 0x0800;
pub(super) const ETHERTYPE_ARP: u16 = 0x0806;
pub(super) const ETHERTYPE_IPV6: u16 = 0x86dd;

pub(super) const HOP_BY_HOP: u8 = 0;
pub(crate) const ICMP: u8 = 1;
pub(super) const IGMP: u8 = 2;
pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;
const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
pub(crate) const ICMPV6: u8 = 58;
pub(super) const NO_NEXT_HEADER: u8 = 59;
const DESTINATION_OPTIONS: u8 = 60;

const PACKET_OFFSET: usize = Frames::HEADROOM_BYTES + ETHERNET_HEADER_LEN;
const IPV6_HEADER_LEN: usize = 40;
pub(super) const FRAGMENT_HEADER_LEN: usize = 8;

/// Returns the `N` bytes at `offset`.
pub(super) fn bytes_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

pub(crate) fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    bytes_at(bytes, offset).map(u16::from_be_bytes)
}

pub(super) fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    bytes_at(bytes, offset).map(u32::from_be_bytes)
}

/// Returns the size of the IP header of a packet to `to`.
pub(crate) fn header_len(to: Ip) -> usize {
    if to.is_v4() { IPV4_HEADER_LEN } else { IPV6_HEADER_LEN }
}

/// The fields that both IP versions have. The two addresses are of one version.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) from: Ip,
    pub(crate) to: Ip,
    pub(crate) protocol: u8,
    pub(crate) hop_limit: u8,
    pub(crate) traffic_class: u8,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Fragment {
    pub(super) id: u32,
    /// In bytes, and a multiple of 8.
    pub(super) offset: usize,
    pub(super) has_more: bool,
}

/// An outgoing frame whose Ethernet header is not yet filled in. Its buffer becomes a batch without a copy.
#[derive(Serialize, Deserialize)]
pub(crate) struct Frame {
    /// The packet starts at [`PACKET_OFFSET`].
    #[serde(serialize_with = "serialize_without_headroom", deserialize_with = "deserialize_with_headroom")]
    pub(crate) bytes: Vec<u8>,
    /// If set, the host divides the TCP payload into segments of this size.
    pub(crate) segment_bytes: Option<u16>,
}

fn serialize_without_headroom<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(&bytes[Frames::HEADROOM_BYTES..])
}

fn deserialize_with_headroom<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    let frame: Vec<u8> = serde_bytes::deserialize(deserializer)?;
    Ok([&[0; Frames::HEADROOM_BYTES], &frame[..]].concat())
}

impl Frame {
    /// Returns a frame whose packet has `len` zero bytes, and room for `capacity` bytes.
    pub(super) fn zeroed(len: usize, capacity: usize) -> Self {
        let mut bytes = Vec::with_capacity(PACKET_OFFSET + capacity);
        bytes.resize(PACKET_OFFSET + len, 0);
        Self { bytes, segment_bytes: None }
    }

    /// Returns the length on the link, in bytes.
    pub(crate) fn len(&self) -> usize {
        self.bytes.len() - Frames::HEADROOM_BYTES
    }

    /// Returns what follows the Ethernet header.
    pub(crate) fn packet(&self) -> &[u8] {
        &self.bytes[PACKET_OFFSET..]
    }

    pub(super) fn packet_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[PACKET_OFFSET..]
    }

    /// Fills in the Ethernet header.
    pub(super) fn finish(mut self, from: Mac, to: Mac, ethertype: u16) -> Frames {
        let header = &mut self.bytes[Frames::HEADROOM_BYTES..PACKET_OFFSET];
        header[..6].copy_from_slice(&to);
        header[6..12].copy_from_slice(&from);
        header[12..].copy_from_slice(&ethertype.to_be_bytes());
        Frames::with_headroom(self.bytes, self.segment_bytes)
    }
}

impl Header {
    pub(crate) fn new(from: Ip, to: Ip, protocol: u8) -> Self {
        Self { from, to, protocol, hop_limit: crate::net::options::DEFAULT_HOP_LIMIT as u8, traffic_class: 0 }
    }

    /// Returns the sum of the pseudo-header, not complemented.
    pub(crate) fn pseudo_sum(&self, payload_len: usize) -> u16 {
        let start = if self.to.is_v4() { 12 } else { 0 };
        let [from, to] = [&self.from, &self.to].map(|ip| checksum::data(&ip.0[start..]));
        checksum::combine(&[from, to, self.protocol.into(), payload_len as u16])
    }

    /// Returns the value for the payload's checksum field if that is zero, and 0 if it is already correct.
    pub(crate) fn checksum(&self, payload: &[u8]) -> u16 {
        let pseudo_sum = if matches!(self.protocol, ICMP | IGMP) { 0 } else { self.pseudo_sum(payload.len()) };
        !checksum::combine(&[pseudo_sum, checksum::data(payload)])
    }

    /// Sets the checksum of an ICMP or IGMP message, which has at least 4 bytes.
    pub(crate) fn fill_checksum(&self, message: &mut [u8]) {
        message[2..4].fill(0);
        let checksum = self.checksum(message);
        message[2..4].copy_from_slice(&checksum.to_be_bytes());
    }

    /// Returns a frame to which the caller appends `payload_len` bytes. Without `fragment`, routers must not divide it.
    pub(crate) fn start_frame(&self, payload_len: usize, fragment: Option<Fragment>) -> Frame {
        let mut frame = Frame::zeroed(0, IPV6_HEADER_LEN + FRAGMENT_HEADER_LEN + payload_len);
        let bytes = &mut frame.bytes;
        if let Some((from, to)) = self.from.as_v4().zip(self.to.as_v4()) {
            bytes.resize(PACKET_OFFSET + IPV4_HEADER_LEN, 0);
            let mut packet = Ipv4Packet::new_unchecked(&mut bytes[PACKET_OFFSET..]);
            packet.set_version(4);
            packet.set_header_len(IPV4_HEADER_LEN as u8);
            packet.set_dscp(self.traffic_class >> 2);
            packet.set_ecn(self.traffic_class & 3);
            packet.set_total_len((IPV4_HEADER_LEN + payload_len) as u16);
            packet.set_dont_frag(fragment.is_none());
            if let Some(Fragment { id, offset, has_more }) = fragment {
                packet.set_ident(id as u16);
                packet.set_more_frags(has_more);
                packet.set_frag_offset(offset as u16);
            }
            packet.set_hop_limit(self.hop_limit);
            packet.set_next_header(self.protocol.into());
            packet.set_src_addr(from.into());
            packet.set_dst_addr(to.into());
            packet.fill_checksum();
        } else {
            let (next, extension_len) = fragment.map_or((self.protocol, 0), |_| (FRAGMENT, FRAGMENT_HEADER_LEN));
            bytes.extend((6 << 28 | u32::from(self.traffic_class) << 20).to_be_bytes());
            bytes.extend(((extension_len + payload_len) as u16).to_be_bytes());
            bytes.extend([next, self.hop_limit]);
            bytes.extend(self.from.0);
            bytes.extend(self.to.0);
            if let Some(Fragment { id, offset, has_more }) = fragment {
                bytes.extend([self.protocol, 0]);
                bytes.extend((offset as u16 | u16::from(has_more)).to_be_bytes());
                bytes.extend(id.to_be_bytes());
            }
        }
        frame
    }

    pub(crate) fn frame(&self, payload: &[u8], fragment: Option<Fragment>) -> Frame {
        let mut frame = self.start_frame(payload.len(), fragment);
        frame.bytes.extend_from_slice(payload);
        frame
    }
}

pub(super) struct Packet<'a> {
    pub(super) header: Header,
    pub(super) fragment: Option<Fragment>,
    pub(super) payload: &'a [u8],
}

impl<'a> Packet<'a> {
    /// Parses an IP packet of either version. One that an ICMP error quotes may be truncated.
    pub(super) fn parse(bytes: &'a [u8], is_quoted: bool) -> Option<Self> {
        let up_to = |len: usize| bytes.get(..len).or(is_quoted.then_some(bytes));
        match bytes.first()? >> 4 {
            4 => Self::parse_v4(up_to(u16_at(bytes, 2)?.into())?, is_quoted),
            6 => Self::parse_v6(up_to(IPV6_HEADER_LEN + usize::from(u16_at(bytes, 4)?))?),
            _ => None,
        }
    }

    fn parse_v4(bytes: &'a [u8], is_quoted: bool) -> Option<Self> {
        let packet = Ipv4Packet::new_unchecked(bytes.get(..IPV4_HEADER_LEN)?);
        let (header_bytes, payload) = bytes.split_at_checked(packet.header_len().into())?;
        if header_bytes.len() < IPV4_HEADER_LEN || (!is_quoted && checksum::data(header_bytes) != u16::MAX) {
            return None;
        }
        let header = Header {
            from: Ip::v4(packet.src_addr().octets()),
            to: Ip::v4(packet.dst_addr().octets()),
            protocol: packet.next_header().into(),
            hop_limit: packet.hop_limit(),
            traffic_class: packet.dscp() << 2 | packet.ecn(),
        };
        let offset = packet.frag_offset().into();
        let has_more = packet.more_frags();
        let fragment = (has_more || offset > 0).then(|| Fragment { id: packet.ident().into(), offset, has_more });
        Some(Self { header, fragment, payload })
    }

    fn parse_v6(bytes: &'a [u8]) -> Option<Self> {
        let [protocol, hop_limit] = bytes_at(bytes, 6)?;
        let from = Ip(bytes_at(bytes, 8)?);
        let to = Ip(bytes_at(bytes, 24)?);
        // IPv4-mapped addresses would pass for those of IPv4 peers.
        if from.is_v4() || to.is_v4() {
            return None;
        }
        let header = Header { from, to, protocol, hop_limit, traffic_class: (u16_at(bytes, 0)? >> 4) as u8 };
        let mut packet = Self { header, fragment: None, payload: &bytes[IPV6_HEADER_LEN..] };
        while matches!(packet.header.protocol, HOP_BY_HOP | ROUTING | FRAGMENT | DESTINATION_OPTIONS)
            && packet.fragment.is_none()
        {
            let [next, extra_words, _, segments_left] = bytes_at(packet.payload, 0)?;
            let mut len = 8 + 8 * usize::from(extra_words);
            if packet.header.protocol == FRAGMENT {
                let field = u16_at(packet.payload, 2)?;
                let id = u32_at(packet.payload, 4)?;
                packet.fragment = Some(Fragment { id, offset: (field & !7).into(), has_more: field & 1 != 0 });
                len = FRAGMENT_HEADER_LEN;
            } else if packet.header.protocol == ROUTING && segments_left > 0 {
                return None;
            }
            packet.payload = packet.payload.get(len..)?;
            packet.header.protocol = next;
        }
        Some(packet)
    }
}
