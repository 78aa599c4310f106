//! What the gateways of a cluster tell each other about their flows.
//!
//! A message is an Ethernet frame with a local EtherType (IEEE 802, 9.2.3), so that it takes the same route as the frames
//! of its flow and stays in order with them. Its MAC addresses encode the sender's address and the destination's.
//!
//! | Bytes | Field |
//! |---|---|
//! | 14 | the Ethernet header |
//! | 1 | the kind |
//! | 8, 4 | [`ListId::process`] and [`ListId::number`], little-endian |
//! | 4 | the guest's address |
//! | 9 | for a flow: 6 (TCP) or 17 (UDP), the guest's port, the remote address and port; for the end of a list: its length |

use crate::config::Proto;
use crate::gateway::mac_of;
use crate::mesh::address_of;
use std::net::{Ipv4Addr, SocketAddrV4};

const ETHERTYPE: [u8; 2] = [0x88, 0xb5];
const FRAME_BYTES: usize = 40;
const TCP: u8 = 6;
const UDP: u8 = 17;
const OPENED: u8 = 1;
const CLOSED: u8 = 2;
const LIST_END: u8 = 3;
const LIST_REQUEST: u8 = 4;
const CONFLICT: u8 = 5;
const ESTABLISHED: u8 = 6;

/// A TCP connection or a UDP mapping, as its guest sees it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct FlowKey {
    pub(crate) proto: Proto,
    pub(crate) guest: SocketAddrV4,
    pub(crate) remote: SocketAddrV4,
}

impl FlowKey {
    /// Returns the key of the NAT mapping that carries a guest port's datagrams to every destination.
    pub(crate) fn udp_mapping(guest: SocketAddrV4) -> Self {
        Self { proto: Proto::Udp, guest, remote: SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0) }
    }
}

/// A change of a gateway's own flows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FlowChange {
    Opened(FlowKey),
    /// In a list, in place of `Opened`: the guest has completed the connection's handshake.
    Established(FlowKey),
    Closed(FlowKey),
}

impl FlowChange {
    pub(crate) fn key(self) -> FlowKey {
        let (Self::Opened(key) | Self::Established(key) | Self::Closed(key)) = self;
        key
    }
}

/// Identifies one list of a gateway's flows for one guest, and the changes that follow it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ListId {
    /// Random for each gateway process.
    pub(crate) process: u64,
    /// Increases with each list of that process.
    pub(crate) number: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Message {
    /// To the primary's gateway.
    Change(ListId, FlowChange),
    /// To the primary's gateway: the sender has listed all its flows.
    ListEnd { list: ListId, guest: Ipv4Addr, length: u32 },
    /// From the primary's gateway, which lacks a complete list.
    ListRequest { guest: Ipv4Addr },
    /// From the primary's gateway: the flow belongs to another gateway.
    Conflict(FlowKey),
}

pub(crate) fn is_message(frame: &[u8]) -> bool {
    frame.get(12..14) == Some(&ETHERTYPE)
}

impl Message {
    pub(crate) fn encode(self, from: Ipv4Addr, to: Ipv4Addr) -> Vec<u8> {
        let (kind, list, guest) = match self {
            Self::Change(list, FlowChange::Opened(key)) => (OPENED, list, *key.guest.ip()),
            Self::Change(list, FlowChange::Established(key)) => (ESTABLISHED, list, *key.guest.ip()),
            Self::Change(list, FlowChange::Closed(key)) => (CLOSED, list, *key.guest.ip()),
            Self::ListEnd { list, guest, .. } => (LIST_END, list, guest),
            Self::ListRequest { guest } => (LIST_REQUEST, ListId::default(), guest),
            Self::Conflict(key) => (CONFLICT, ListId::default(), *key.guest.ip()),
        };
        let mut frame = Vec::with_capacity(FRAME_BYTES);
        frame.extend(mac_of(to));
        frame.extend(mac_of(from));
        frame.extend(ETHERTYPE);
        frame.push(kind);
        frame.extend(list.process.to_le_bytes());
        frame.extend(list.number.to_le_bytes());
        frame.extend(guest.octets());
        match self {
            Self::Change(_, change) => encode_key(change.key(), &mut frame),
            Self::Conflict(key) => encode_key(key, &mut frame),
            Self::ListEnd { length, .. } => frame.extend(length.to_le_bytes()),
            Self::ListRequest { .. } => {}
        }
        frame.resize(FRAME_BYTES, 0);
        frame
    }

    /// Returns the sender and the message, or `None` for any other frame.
    pub(crate) fn parse(frame: &[u8]) -> Option<(Ipv4Addr, Self)> {
        let frame = frame.first_chunk::<FRAME_BYTES>().filter(|frame| is_message(*frame))?;
        let sender = address_of(field(frame, 6))?;
        let list =
            ListId { process: u64::from_le_bytes(field(frame, 15)), number: u32::from_le_bytes(field(frame, 23)) };
        let guest = Ipv4Addr::from(field::<4>(frame, 27));
        let key = FlowKey {
            proto: if frame[31] == TCP { Proto::Tcp } else { Proto::Udp },
            guest: SocketAddrV4::new(guest, u16::from_le_bytes(field(frame, 32))),
            remote: SocketAddrV4::new(field::<4>(frame, 34).into(), u16::from_le_bytes(field(frame, 38))),
        };
        let message = match frame[14] {
            OPENED => Self::Change(list, FlowChange::Opened(key)),
            ESTABLISHED => Self::Change(list, FlowChange::Established(key)),
            CLOSED => Self::Change(list, FlowChange::Closed(key)),
            LIST_END => Self::ListEnd { list, guest, length: u32::from_le_bytes(field(frame, 31)) },
            LIST_REQUEST => Self::ListRequest { guest },
            CONFLICT => Self::Conflict(key),
            _ => return None,
        };
        Some((sender, message))
    }
}

fn encode_key(key: FlowKey, frame: &mut Vec<u8>) {
    frame.push(if key.proto == Proto::Tcp { TCP } else { UDP });
    frame.extend(key.guest.port().to_le_bytes());
    frame.extend(key.remote.ip().octets());
    frame.extend(key.remote.port().to_le_bytes());
}

fn field<const N: usize>(frame: &[u8; FRAME_BYTES], offset: usize) -> [u8; N] {
    std::array::from_fn(|index| frame[offset + index])
}
