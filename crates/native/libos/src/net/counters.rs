//! The counters of the network stack. They only increase, and are the same on every replica.
//!
//! Traffic between local sockets has no packets. It counts on the loopback interface as one packet for each send, with
//! the headers that Linux would add.
//!
//! Source: RFC 4293 (IP and ICMP), RFC 4022 (TCP), RFC 4113 (UDP).

use crate::net::address::Ip;
use crate::net::ip::packet::{ETHERNET_HEADER_LEN, header_len};
use alloc::collections::BTreeMap;
use serde::{Deserialize, Serialize};

/// A TCP header with timestamps.
const LOCAL_TCP_HEADER_LEN: usize = 32;

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Flow {
    pub(crate) packets: u64,
    pub(crate) bytes: u64,
}

impl Flow {
    pub(super) fn add(&mut self, bytes: usize) {
        self.packets += 1;
        self.bytes += bytes as u64;
    }
}

/// Frames, with their Ethernet headers.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct LinkCounters {
    pub(crate) received: Flow,
    pub(crate) sent: Flow,
    pub(crate) received_multicast: u64,
}

/// The counters of one IP version.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct IpCounters {
    pub(super) received: Flow,
    pub(super) sent: Flow,
    pub(super) header_errors: u64,
    pub(super) address_errors: u64,
    pub(super) unknown_protocols: u64,
    pub(super) delivered: u64,
    pub(super) fragments_received: u64,
    pub(super) reassembled: u64,
    pub(super) fragmented: u64,
    pub(super) fragments_sent: u64,
    /// By message type.
    pub(super) icmp_received: BTreeMap<u8, u64>,
    pub(super) icmp_sent: BTreeMap<u8, u64>,
    pub(super) icmp_checksum_errors: u64,
    pub(super) udp_received: u64,
    pub(super) udp_sent: u64,
    pub(super) udp_without_port: u64,
    /// Datagrams for which a socket had no room.
    pub(super) udp_dropped: u64,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct TcpCounters {
    pub(super) active_opens: u64,
    pub(super) passive_opens: u64,
    pub(super) failed_attempts: u64,
    pub(super) established_resets: u64,
    pub(super) segments_received: u64,
    pub(super) segments_sent: u64,
    pub(super) segments_retransmitted: u64,
    pub(super) resets_sent: u64,
    pub(super) cookies_sent: u64,
    pub(super) cookies_received: u64,
    pub(super) listen_overflows: u64,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Counters {
    pub(super) loopback: Flow,
    pub(super) nic: LinkCounters,
    pub(super) v4: IpCounters,
    pub(super) v6: IpCounters,
    pub(super) tcp: TcpCounters,
}

impl Counters {
    /// Returns the counters for the version of an address.
    pub(super) fn ip(&mut self, address: Ip) -> &mut IpCounters {
        if address.is_v4() { &mut self.v4 } else { &mut self.v6 }
    }

    /// Counts a packet from this machine to itself. `payload_len` includes the transport header.
    pub(super) fn add_local_packet(&mut self, to: Ip, payload_len: usize) {
        let len = header_len(to) + payload_len;
        self.loopback.add(ETHERNET_HEADER_LEN + len);
        let ip = self.ip(to);
        ip.sent.add(len);
        ip.received.add(len);
        ip.delivered += 1;
    }

    pub(super) fn add_local_segment(&mut self, to: Ip, data_len: usize) {
        self.add_local_packet(to, LOCAL_TCP_HEADER_LEN + data_len);
        self.tcp.segments_sent += 1;
        self.tcp.segments_received += 1;
    }
}
