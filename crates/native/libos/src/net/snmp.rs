//! The text of the files in `/proc/net` that show counters.
//!
//! The columns of Linux that the stack does not count are 0 in `snmp`, and missing in the other files.
//!
//! Source: proc_net(5); Linux, `Documentation/networking/snmp_counter.rst`.

use crate::context::Context;
use crate::net::Network;
use crate::net::address::{AF_INET, AF_INET6, AF_UNIX};
use crate::net::counters::LinkCounters;
use crate::net::netlink::Interface;
use crate::net::options::DEFAULT_HOP_LIMIT;
use crate::net::proc::TcpState;
use crate::net::socket::{SOCK_DGRAM, SOCK_RAW, SOCK_STREAM, Socket};
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

const PAGE_BYTES: usize = 4096;
/// The value of `Forwarding` for a host.
const NOT_FORWARDING: u64 = 2;

/// The names of ICMP's message types, in Linux's order.
const ICMP_TYPES: [(&str, u8); 11] = [
    ("DestUnreachs", 3),
    ("TimeExcds", 11),
    ("ParmProbs", 12),
    ("SrcQuenchs", 4),
    ("Redirects", 5),
    ("Echos", 8),
    ("EchoReps", 0),
    ("Timestamps", 13),
    ("TimestampReps", 14),
    ("AddrMasks", 17),
    ("AddrMaskReps", 18),
];
const ICMPV6_TYPES: [(&str, u8); 15] = [
    ("DestUnreachs", 1),
    ("PktTooBigs", 2),
    ("TimeExcds", 3),
    ("ParmProblems", 4),
    ("Echos", 128),
    ("EchoReplies", 129),
    ("GroupMembQueries", 130),
    ("GroupMembResponses", 131),
    ("GroupMembReductions", 132),
    ("RouterSolicits", 133),
    ("RouterAdvertisements", 134),
    ("NeighborSolicits", 135),
    ("NeighborAdvertisements", 136),
    ("Redirects", 137),
    ("MLDv2Reports", 143),
];

/// The counters of one protocol.
struct Section {
    protocol: &'static str,
    counters: Vec<(String, i64)>,
}

impl Section {
    fn new(protocol: &'static str, counters: &[(&str, u64)]) -> Self {
        let mut section = Self { protocol, counters: Vec::new() };
        for &(name, value) in counters {
            section.add(name.into(), value);
        }
        section
    }

    fn add(&mut self, name: String, value: u64) {
        self.counters.push((name, value.cast_signed()));
    }

    fn add_icmp_types(&mut self, direction: &str, types: &[(&str, u8)], counts: &BTreeMap<u8, u64>) {
        for (name, kind) in types {
            self.add(format!("{direction}{name}"), counts.get(kind).copied().unwrap_or(0));
        }
    }

    /// Returns a line of names and a line of values.
    fn as_rows(&self) -> String {
        let names: String = self.counters.iter().map(|(name, _)| format!(" {name}")).collect();
        let values: String = self.counters.iter().map(|(_, value)| format!(" {value}")).collect();
        format!("{0}:{names}\n{0}:{values}\n", self.protocol)
    }

    /// Returns a line for each counter.
    fn as_list(&self) -> String {
        self.counters.iter().map(|(name, value)| format!("{:<32}\t{value}\n", [self.protocol, name].concat())).collect()
    }
}

impl Network {
    pub(crate) fn link_counters(&self, interface: &Interface) -> LinkCounters {
        let counters = &self.counters;
        match interface.is_loopback() {
            true => LinkCounters { received: counters.loopback, sent: counters.loopback, received_multicast: 0 },
            false => counters.nic,
        }
    }

    /// `/proc/net/dev`.
    pub(crate) fn list_link_counters(&self) -> String {
        let mut text = String::from(
            "Inter-|   Receive                                                |  Transmit\n \
             face |bytes    packets errs drop fifo frame compressed multicast|\
             bytes    packets errs drop fifo colls carrier compressed\n",
        );
        for interface in self.interfaces() {
            let LinkCounters { received, sent, received_multicast } = self.link_counters(&interface);
            text += &format!(
                "{:>6}: {:7} {:7}    0    0    0     0          0 {received_multicast:9} \
                 {:8} {:7}    0    0    0     0       0          0\n",
                interface.label(),
                received.bytes,
                received.packets,
                sent.bytes,
                sent.packets
            );
        }
        text
    }

    /// `/proc/net/softnet_stat`. Packets wait in no queue, so its other columns are 0.
    pub(crate) fn count_processed_packets(&self) -> String {
        let counters = &self.counters;
        format!("{:08x}{}", (counters.loopback.packets + counters.nic.received.packets) as u32, " 00000000".repeat(12))
    }

    fn udp_section(&self, family: u16) -> Section {
        let counters = &self.counters;
        let ip = if family == AF_INET { &counters.v4 } else { &counters.v6 };
        Section::new(
            if family == AF_INET { "Udp" } else { "Udp6" },
            &[
                ("InDatagrams", ip.udp_received),
                ("NoPorts", ip.udp_without_port),
                ("InErrors", ip.udp_dropped),
                ("OutDatagrams", ip.udp_sent),
                ("RcvbufErrors", ip.udp_dropped),
                ("SndbufErrors", 0),
                ("InCsumErrors", 0),
            ],
        )
    }

    fn tcp_section(&self) -> Section {
        let tcp = &self.counters.tcp;
        let is_established = |socket: &&Socket| {
            socket.kind == SOCK_STREAM
                && socket.family != AF_UNIX
                && matches!(self.tcp_state(socket), TcpState::Established | TcpState::CloseWait)
        };
        let established = self.sockets.iter().map(|(_, socket)| socket).filter(is_established).count();
        Section::new(
            "Tcp",
            &[
                ("RtoAlgorithm", 1),
                ("RtoMin", 200),
                ("RtoMax", 120_000),
                ("MaxConn", (-1i64).cast_unsigned()),
                ("ActiveOpens", tcp.active_opens),
                ("PassiveOpens", tcp.passive_opens),
                ("AttemptFails", tcp.failed_attempts),
                ("EstabResets", tcp.established_resets),
                ("CurrEstab", established as u64),
                ("InSegs", tcp.segments_received),
                ("OutSegs", tcp.segments_sent),
                ("RetransSegs", tcp.segments_retransmitted),
                ("InErrs", 0),
                ("OutRsts", tcp.resets_sent),
                ("InCsumErrors", 0),
            ],
        )
    }

    /// `/proc/net/snmp`. Some readers rely on the order of its columns.
    pub(crate) fn list_ipv4_counters(&self) -> String {
        let ip = &self.counters.v4;
        let general = Section::new(
            "Ip",
            &[
                ("Forwarding", NOT_FORWARDING),
                ("DefaultTTL", DEFAULT_HOP_LIMIT as u64),
                ("InReceives", ip.received.packets),
                ("InHdrErrors", ip.header_errors),
                ("InAddrErrors", ip.address_errors),
                ("ForwDatagrams", 0),
                ("InUnknownProtos", ip.unknown_protocols),
                ("InDiscards", 0),
                ("InDelivers", ip.delivered),
                ("OutRequests", (ip.sent.packets + ip.fragmented).saturating_sub(ip.fragments_sent)),
                ("OutDiscards", 0),
                ("OutNoRoutes", 0),
                ("ReasmTimeout", 0),
                ("ReasmReqds", ip.fragments_received),
                ("ReasmOKs", ip.reassembled),
                ("ReasmFails", 0),
                ("FragOKs", ip.fragmented),
                ("FragFails", 0),
                ("FragCreates", ip.fragments_sent),
            ],
        );
        let errors = ip.icmp_checksum_errors;
        let received = ip.icmp_received.values().sum::<u64>() + errors;
        let mut icmp = Section::new("Icmp", &[("InMsgs", received), ("InErrors", errors), ("InCsumErrors", errors)]);
        icmp.add_icmp_types("In", &ICMP_TYPES, &ip.icmp_received);
        icmp.add("OutMsgs".into(), ip.icmp_sent.values().sum());
        icmp.add("OutErrors".into(), 0);
        icmp.add_icmp_types("Out", &ICMP_TYPES, &ip.icmp_sent);
        [general, icmp, self.tcp_section(), self.udp_section(AF_INET)].iter().map(Section::as_rows).collect()
    }

    /// `/proc/net/snmp6`.
    pub(crate) fn list_ipv6_counters(&self) -> String {
        let ip = &self.counters.v6;
        let general = Section::new(
            "Ip6",
            &[
                ("InReceives", ip.received.packets),
                ("InHdrErrors", ip.header_errors),
                ("InAddrErrors", ip.address_errors),
                ("InUnknownProtos", ip.unknown_protocols),
                ("InDelivers", ip.delivered),
                ("OutRequests", (ip.sent.packets + ip.fragmented).saturating_sub(ip.fragments_sent)),
                ("ReasmReqds", ip.fragments_received),
                ("ReasmOKs", ip.reassembled),
                ("FragOKs", ip.fragmented),
                ("FragCreates", ip.fragments_sent),
                ("InOctets", ip.received.bytes),
                ("OutOctets", ip.sent.bytes),
            ],
        );
        let errors = ip.icmp_checksum_errors;
        let received = ip.icmp_received.values().sum::<u64>() + errors;
        let sent = ip.icmp_sent.values().sum();
        let totals = [("InMsgs", received), ("InErrors", errors), ("OutMsgs", sent), ("InCsumErrors", errors)];
        let mut icmp = Section::new("Icmp6", &totals);
        icmp.add_icmp_types("In", &ICMPV6_TYPES, &ip.icmp_received);
        icmp.add_icmp_types("Out", &ICMPV6_TYPES, &ip.icmp_sent);
        [general, icmp, self.udp_section(AF_INET6)].iter().map(Section::as_list).collect()
    }

    /// `/proc/net/netstat`.
    pub(crate) fn list_extended_counters(&self) -> String {
        let counters = &self.counters;
        let tcp = [
            ("SyncookiesSent", counters.tcp.cookies_sent),
            ("SyncookiesRecv", counters.tcp.cookies_received),
            ("ListenOverflows", counters.tcp.listen_overflows),
            ("ListenDrops", counters.tcp.listen_overflows),
        ];
        let ip = [("InOctets", counters.v4.received.bytes), ("OutOctets", counters.v4.sent.bytes)];
        Section::new("TcpExt", &tcp).as_rows() + &Section::new("IpExt", &ip).as_rows()
    }

    /// `/proc/net/sockstat`.
    pub(crate) fn summarize_ipv4_sockets(&self, context: &Context) -> String {
        let [tcp, udp, raw] =
            [SOCK_STREAM, SOCK_DGRAM, SOCK_RAW].map(|space| self.listed_sockets(AF_INET, space).count());
        let of_space = |space| {
            let sockets = self.sockets.iter().map(|(_, socket)| socket);
            sockets.filter(move |socket| matches!(socket.family, AF_INET | AF_INET6) && socket.port_space() == space)
        };
        let queued_bytes = |space| of_space(space).map(|socket| socket.recv_queue_bytes).sum::<usize>();
        let connections = self.nic.as_ref().map(|nic| &nic.connections);
        let orphans = connections.map_or(0, |it| it.orphan_count());
        let time_wait = connections.map_or(0, |it| it.time_wait.count(context.now.0));
        let tcp_pages = (queued_bytes(SOCK_STREAM) + connections.map_or(0, |it| it.memory)).div_ceil(PAGE_BYTES);
        format!(
            "sockets: used {}\nTCP: inuse {tcp} orphan {orphans} tw {time_wait} alloc {} mem {tcp_pages}\n\
             UDP: inuse {udp} mem {}\nUDPLITE: inuse 0\nRAW: inuse {raw}\n",
            self.sockets.len(),
            of_space(SOCK_STREAM).count() + orphans,
            queued_bytes(SOCK_DGRAM).div_ceil(PAGE_BYTES),
        )
    }

    /// `/proc/net/sockstat6`.
    pub(crate) fn summarize_ipv6_sockets(&self) -> String {
        let [tcp, udp, raw] =
            [SOCK_STREAM, SOCK_DGRAM, SOCK_RAW].map(|space| self.listed_sockets(AF_INET6, space).count());
        format!("TCP6: inuse {tcp}\nUDP6: inuse {udp}\nUDPLITE6: inuse 0\nRAW6: inuse {raw}\n")
    }
}
