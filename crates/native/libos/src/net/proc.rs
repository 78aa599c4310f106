//! The text of the files in `/proc/net` that list sockets, addresses, routes, neighbors and multicast groups.
//!
//! Source: proc_net(5); Linux, `Documentation/networking/proc_net_tcp.rst`.

use crate::context::Context;
use crate::ids::SocketId;
use crate::net::Network;
use crate::net::address::{AF_INET, AF_UNIX, Address, Ip, NIC_INDEX};
use crate::net::netlink::{Subnet, format_mac};
use crate::net::socket::{SOCK_STREAM, Socket, SocketState, Transport};
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use core::net::Ipv4Addr;

// The flags of routes and neighbors.
const RTF_UP: u32 = 1;
const RTF_GATEWAY: u32 = 2;
const ATF_COMPLETE: u32 = 2;
/// The flag of a listening UNIX socket, and two of its states.
const SO_ACCEPTCON: u32 = 1 << 16;
const SS_UNCONNECTED: u8 = 1;
const SS_CONNECTED: u8 = 3;

/// Linux's numbers for the states of TCP, which it also uses for UDP.
#[derive(Clone, Copy)]
pub(crate) enum TcpState {
    Established = 1,
    SynSent = 2,
    SynReceived = 3,
    FinWait1 = 4,
    FinWait2 = 5,
    Close = 7,
    CloseWait = 8,
    LastAck = 9,
    Listen = 10,
    Closing = 11,
}

impl Network {
    pub(crate) fn tcp_state(&self, socket: &Socket) -> TcpState {
        if let Transport::Tcp(id) = socket.transport
            && let Some(tcp) = self.tcp(id)
        {
            return tcp.state();
        }
        match (&socket.state, socket.peer_finished, socket.is_write_shut) {
            (SocketState::Listening { .. }, ..) => TcpState::Listen,
            (SocketState::Idle, ..) | (_, true, true) => TcpState::Close,
            (SocketState::Connecting, ..) => TcpState::SynSent,
            (_, true, false) => TcpState::CloseWait,
            (_, false, true) => TcpState::FinWait2,
            (_, false, false) => TcpState::Established,
        }
    }
}

/// Formats an address as words of 32 bits in the CPU's byte order, and a port.
fn endpoint(address: &Address, family: u16) -> String {
    let (ip, port) = if let Address::Inet(ip, port) = *address { (ip, port) } else { (Ip::any(family), 0) };
    let words = ip.0.as_chunks().0.iter().skip(if family == AF_INET { 3 } else { 0 });
    words.map(|word| format!("{:08X}", u32::from_le_bytes(*word))).collect::<String>() + &format!(":{port:04X}")
}

impl Network {
    /// Returns the text of `/proc/net/if_inet6`.
    pub(crate) fn list_ipv6_addresses(&self, context: &Context) -> String {
        let on_nic = self.routes().into_iter().flat_map(|routes| &routes.addresses).map(|entry| {
            let ip = u128::from_be_bytes(entry.ip.0);
            let scope_and_flags = if entry.ip.is_link_local() { "20 80" } else { "00 00" };
            format!("\n{ip:032x} {NIC_INDEX:02x} {:02x} {scope_and_flags}     eth0", entry.prefix)
        });
        let on_loopback = context.sysctls.has_ipv6_on_loopback.then(|| format!("{:032x} 01 80 10 80       lo", 1));
        on_loopback.into_iter().chain(on_nic).collect::<String>().trim_start().into()
    }

    /// Returns the Internet sockets of a port space that `/proc/net` shows.
    pub(super) fn listed_sockets(&self, family: u16, space: u32) -> impl Iterator<Item = (SocketId, &Socket)> {
        self.sockets.iter().filter(move |(_, socket)| {
            (socket.family, socket.port_space()) == (family, space)
                && socket.port().is_some()
                && (space != SOCK_STREAM || socket.state != SocketState::Idle)
        })
    }

    /// `/proc/net/tcp`, `udp`, `raw`, `icmp` and their IPv6 variants.
    pub(crate) fn list_sockets(&self, family: u16, space: u32) -> String {
        let is_tcp = space == SOCK_STREAM;
        let mut text = String::from(
            "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode",
        );
        text += if is_tcp { "\n" } else { " ref pointer drops\n" };
        for (slot, (id, socket)) in self.listed_sockets(family, space).enumerate() {
            let [local, remote] = [&socket.local, &socket.remote].map(|address| endpoint(address, family));
            let unread = match &socket.state {
                SocketState::Listening { queue, .. } => queue.len(),
                _ if is_tcp => self.socket_readable_bytes(id),
                _ => socket.recv_queue_bytes,
            };
            let unsent = self.socket_unsent_bytes(id).unwrap_or(0);
            let has_default_peer = !is_tcp && socket.remote != Address::None;
            let state = if has_default_peer { TcpState::Established } else { self.tcp_state(socket) } as u8;
            let owner = socket.owner;
            let ino = id.inode();
            let drops = if is_tcp { String::new() } else { format!(" {}", socket.dropped) };
            text += &format!(
                "{slot:4}: {local} {remote} {state:02X} {unsent:08X}:{unread:08X} 00:00000000 00000000 \
                 {owner:5}        0 {ino} 1 0000000000000000{drops}\n"
            );
        }
        text
    }

    /// `/proc/net/unix`.
    pub(crate) fn list_unix_sockets(&self) -> String {
        let mut text = String::from("Num       RefCount Protocol Flags    Type St Inode Path\n");
        for (id, socket) in self.sockets.iter().filter(|(_, socket)| socket.family == AF_UNIX) {
            let flags = if socket.is_listening() { SO_ACCEPTCON } else { 0 };
            let state = if socket.state == SocketState::Connected { SS_CONNECTED } else { SS_UNCONNECTED };
            let name = match &socket.local {
                Address::Unix(name) => format!(" {}", String::from_utf8_lossy(name).replace('\0', "@")),
                _ => String::new(),
            };
            let kind = socket.kind;
            let ino = id.inode();
            text += &format!("0000000000000000: 00000002 00000000 {flags:08X} {kind:04X} {state:02X} {ino:5}{name}\n");
        }
        text
    }

    /// `/proc/net/route`.
    pub(crate) fn list_ipv4_routes(&self) -> String {
        let header = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT";
        let mut text = format!("{header:<127}\n");
        for interface in self.interfaces().filter(|interface| !interface.is_loopback()) {
            let Some(subnet) = interface.address.map(Subnet::of) else { continue };
            let line = |addresses: [[u8; 4]; 3], flags: u32| {
                let [to, gateway, mask] = addresses.map(u32::from_le_bytes);
                let name = interface.label();
                format!(
                    "{:<127}\n",
                    format!("{name}\t{to:08X}\t{gateway:08X}\t{flags:04X}\t0\t0\t0\t{mask:08X}\t0\t0\t0")
                )
            };
            if let Some(gateway) = interface.gateway {
                text += &line([[0; 4], gateway, [0; 4]], RTF_UP | RTF_GATEWAY);
            }
            text += &line([subnet.network, [0; 4], subnet.mask], RTF_UP);
        }
        text
    }

    /// `/proc/net/ipv6_route`.
    pub(crate) fn list_ipv6_routes(&self, context: &Context) -> String {
        let line = |to: Ip, prefix: u8, gateway: Ip, name: &str| {
            let flags = if gateway.is_any() { RTF_UP } else { RTF_UP | RTF_GATEWAY };
            let network = u128::from_be_bytes(to.0) & !u128::MAX.checked_shr(prefix.into()).unwrap_or(0);
            let gateway = u128::from_be_bytes(gateway.0);
            format!(
                "{network:032x} {prefix:02x} {:032x} 00 {gateway:032x} 00000100 00000001 00000000 \
                 {flags:08x} {name:>8}\n",
                0
            )
        };
        let none = Ip::default();
        let mut text = String::new();
        if context.sysctls.has_ipv6_on_loopback {
            text += &line(none.or_loopback(), u128::BITS as u8, none, "lo");
        }
        let Some(routes) = self.routes() else { return text };
        for entry in routes.addresses.iter().filter(|entry| entry.ip.is_link_local()).chain(&routes.prefixes) {
            text += &line(entry.ip, entry.prefix, none, "eth0");
        }
        for router in &routes.routers {
            text += &line(none, 0, router.ip, "eth0");
        }
        text
    }

    /// `/proc/net/arp`.
    pub(crate) fn list_neighbors(&self) -> String {
        let mut text = String::from("IP address       HW type     Flags       HW address            Mask     Device\n");
        for (ip, mac) in self.nic.iter().flat_map(|nic| nic.ip.neighbors()) {
            let Some(ip) = ip.as_v4().map(Ipv4Addr::from) else { continue };
            let flags = if mac.is_some() { ATF_COMPLETE } else { 0 };
            let mac = format_mac(mac.unwrap_or_default());
            text += &format!("{ip:<16} 0x1         {flags:<#11x} {mac}     *        eth0\n");
        }
        text
    }

    /// Returns the number of members of each group on an interface, in the IP version of `all_nodes`.
    fn group_sizes(&self, interface: u32, all_nodes: Ip) -> BTreeMap<Ip, usize> {
        let mut sizes = BTreeMap::from([(all_nodes, 1)]);
        for (group, _) in &self.members {
            if group.interface == interface && group.ip.is_v4() == all_nodes.is_v4() {
                *sizes.entry(group.ip).or_default() += 1;
            }
        }
        sizes
    }

    /// `/proc/net/igmp`.
    pub(crate) fn list_ipv4_groups(&self) -> String {
        let mut text = String::from("Idx\tDevice    : Count Querier\tGroup    Users Timer\tReporter\n");
        for interface in self.interfaces() {
            let groups = self.group_sizes(interface.index, Ip::v4([224, 0, 0, 1]));
            text += &format!("{}\t{:<10}: {:5}      V3\n", interface.index, interface.label(), groups.len());
            for (ip, members) in groups {
                let ip = u32::from_le_bytes(ip.as_v4().unwrap_or_default());
                text += &format!("\t\t\t\t{ip:08X} {members:5} 0:00000000\t\t0\n");
            }
        }
        text
    }

    /// `/proc/net/igmp6`.
    pub(crate) fn list_ipv6_groups(&self) -> String {
        let mut text = String::new();
        for interface in self.interfaces() {
            for (ip, members) in self.group_sizes(interface.index, Ip((0xff02u128 << 112 | 1).to_be_bytes())) {
                let ip = u128::from_be_bytes(ip.0);
                text += &format!("{:<4} {:<15} {ip:032x} {members:5} 00000004 0\n", interface.index, interface.label());
            }
        }
        text
    }
}
