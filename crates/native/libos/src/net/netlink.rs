//! Network interfaces, and queries for them and their addresses and routes through netlink.
//!
//! The configuration is read-only, and no change notifications are sent.
//!
//! Source: netlink(7), rtnetlink(7).

use crate::abi::{Errno, abi_structs};
use crate::context::{Context, Event};
use crate::ids::SocketId;
use crate::net::Network;
use crate::net::address::{AF_INET, AF_INET6, Address, Ip, LOOPBACK_INDEX, NIC_INDEX, decode};
use crate::net::buffers::DEFAULT_BUFFER_BYTES;
use crate::net::counters::LinkCounters;
use crate::net::ip::MTU;
use crate::net::ip::routes::Routes;
use crate::net::socket::{Envelope, Message};
use crate::table::Key;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::mem::offset_of;
use linux_raw_sys::if_arp::{ARPHRD_ETHER, ARPHRD_LOOPBACK};
use linux_raw_sys::net::net_device_flags::{
    IFF_BROADCAST, IFF_LOOPBACK, IFF_LOWER_UP, IFF_MULTICAST, IFF_RUNNING, IFF_UP,
};
use linux_raw_sys::net::{IF_OPER_UNKNOWN, IF_OPER_UP};
use linux_raw_sys::netlink::rt_class_t::RT_TABLE_MAIN;
use linux_raw_sys::netlink::rt_scope_t::{self, RT_SCOPE_HOST, RT_SCOPE_LINK, RT_SCOPE_UNIVERSE};
use linux_raw_sys::netlink::rtattr_type_t::{RTA_DST, RTA_GATEWAY, RTA_OIF, RTA_PREFSRC};
use linux_raw_sys::netlink::{
    self, IFA_ADDRESS, IFA_BROADCAST, IFA_F_PERMANENT, IFA_LABEL, IFA_LOCAL, IFLA_ADDRESS, IFLA_BROADCAST, IFLA_IFNAME,
    IFLA_MTU, IFLA_OPERSTATE, IFLA_STATS, IFLA_STATS64, IFLA_TXQLEN, NLM_F_ACK, NLM_F_DUMP, NLM_F_MULTI, NLMSG_ALIGNTO,
    NLMSG_DONE, NLMSG_ERROR, NLMSG_MIN_TYPE, RTN_LOCAL, RTN_UNICAST, RTPROT_KERNEL,
};
use zerocopy::{Immutable, IntoBytes};

const RTM_GETLINK: u16 = netlink::RTM_GETLINK as u16;
const RTM_GETADDR: u16 = netlink::RTM_GETADDR as u16;
const RTM_GETROUTE: u16 = netlink::RTM_GETROUTE as u16;
/// Message types come in groups of `RTM_NEW*`, `RTM_DEL*`, `RTM_GET*` and `RTM_SET*`.
const TYPES_PER_GROUP: u16 = 4;
const GET_IN_GROUP: u16 = RTM_GETLINK - netlink::RTM_NEWLINK as u16;
const ALIGNMENT: usize = NLMSG_ALIGNTO as usize;
const ACTIVE: u32 = IFF_UP as u32 | IFF_RUNNING as u32 | IFF_LOWER_UP as u32;
pub(crate) const QUEUE_LENGTH: u32 = 1000;

abi_structs! {
    struct Header = netlink::nlmsghdr {
        len: u32,
        kind: u16,
        flags: u16,
        sequence: u32,
        port_id: u32,
    }

    struct AttributeHeader = netlink::rtattr {
        len: u16,
        kind: u16,
    }

    struct LinkInfo = netlink::ifinfomsg {
        family: u16,
        hardware_type: u16,
        index: u32,
        flags: u32,
        change: u32,
    }

    struct AddressInfo = netlink::ifaddrmsg {
        family: u8,
        prefix: u8,
        flags: u8,
        scope: u8,
        index: u32,
    }

    struct RouteInfo = netlink::rtmsg {
        family: u8,
        prefix: u8,
        source_prefix: u8,
        traffic_class: u8,
        table: u8,
        protocol: u8,
        scope: u8,
        kind: u8,
        flags: u32,
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Interface {
    pub(crate) index: u32,
    /// NUL-terminated.
    pub(crate) name: &'static [u8],
    /// `ARPHRD_*` and `IFF_*`.
    pub(crate) hardware_type: u16,
    pub(crate) flags: u32,
    pub(crate) mtu: u32,
    pub(crate) mac: [u8; 6],
    /// Address and prefix length.
    pub(crate) address: Option<([u8; 4], u8)>,
    pub(super) gateway: Option<[u8; 4]>,
}

const LOOPBACK: Interface = Interface {
    index: LOOPBACK_INDEX,
    name: b"lo\0",
    hardware_type: ARPHRD_LOOPBACK as u16,
    flags: ACTIVE | IFF_LOOPBACK as u32,
    mtu: 65536,
    mac: [0; 6],
    address: Some(([127, 0, 0, 1], 8)),
    gateway: None,
};

pub(crate) struct Subnet {
    pub(crate) mask: [u8; 4],
    pub(super) network: [u8; 4],
    pub(crate) broadcast: [u8; 4],
}

impl Subnet {
    pub(crate) fn of((ip, prefix): ([u8; 4], u8)) -> Self {
        let ip = u32::from_be_bytes(ip);
        let hosts = u32::MAX.checked_shr(prefix.into()).unwrap_or(0);
        let [mask, network, broadcast] = [!hosts, ip & !hosts, ip | hosts].map(u32::to_be_bytes);
        Self { mask, network, broadcast }
    }
}

pub(super) fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| alloc::format!("{byte:02x}")).join(":")
}

/// Encodes a message's fixed part followed by its attributes.
fn encode_body(fixed: impl IntoBytes + Immutable, attributes: &[(u16, &[u8])]) -> Vec<u8> {
    let mut bytes = fixed.as_bytes().to_vec();
    for &(kind, value) in attributes {
        bytes.extend(AttributeHeader { len: (size_of::<AttributeHeader>() + value.len()) as u16, kind }.as_bytes());
        bytes.extend(value);
        bytes.resize(bytes.len().next_multiple_of(ALIGNMENT), 0);
    }
    bytes
}

/// Finds an attribute in a request whose fixed part is a `T`.
fn find_attribute<T>(request: &[u8], kind: u16) -> Option<&[u8]> {
    let mut rest = request.get(size_of::<T>()..)?;
    loop {
        let header: AttributeHeader = decode(rest).ok()?;
        let value = rest.get(size_of::<AttributeHeader>()..header.len.into())?;
        if header.kind == kind {
            return Some(value);
        }
        rest = rest.get(usize::from(header.len).next_multiple_of(ALIGNMENT)..)?;
    }
}

impl Interface {
    pub(crate) fn is_loopback(&self) -> bool {
        self.index == LOOPBACK.index
    }

    /// Returns the name without its NUL byte.
    pub(super) fn label(&self) -> String {
        String::from_utf8_lossy(self.name).trim_end_matches('\0').into()
    }

    pub(crate) fn mac_text(&self) -> String {
        format_mac(self.mac)
    }

    fn encode_link(&self, counters: LinkCounters) -> Vec<u8> {
        let LinkCounters { received, sent, received_multicast } = counters;
        let mut statistics = [0; size_of::<netlink::rtnl_link_stats64>() / size_of::<u64>()];
        statistics[..4].copy_from_slice(&[received.packets, sent.packets, received.bytes, sent.bytes]);
        statistics[offset_of!(netlink::rtnl_link_stats64, multicast) / size_of::<u64>()] = received_multicast;
        let short_statistics = statistics.map(|count| count as u32);
        let (state, broadcast_byte) = if self.is_loopback() { (IF_OPER_UNKNOWN, 0) } else { (IF_OPER_UP, u8::MAX) };
        let &Self { hardware_type, index, flags, .. } = self;
        encode_body(
            LinkInfo { hardware_type, index, flags, ..LinkInfo::default() },
            &[
                (IFLA_IFNAME as u16, self.name),
                (IFLA_TXQLEN as u16, QUEUE_LENGTH.as_bytes()),
                (IFLA_OPERSTATE as u16, &[state as u8]),
                (IFLA_MTU as u16, self.mtu.as_bytes()),
                (IFLA_ADDRESS as u16, &self.mac),
                (IFLA_BROADCAST as u16, &[broadcast_byte; 6]),
                (IFLA_STATS64 as u16, statistics.as_bytes()),
                (IFLA_STATS as u16, &short_statistics.as_bytes()[..size_of::<netlink::rtnl_link_stats>()]),
            ],
        )
    }

    fn encode_addresses(&self, has_ipv6_loopback: bool) -> Vec<Vec<u8>> {
        let Some(address @ (ip, prefix)) = self.address else { return Vec::new() };
        let scope = if self.is_loopback() { RT_SCOPE_HOST } else { RT_SCOPE_UNIVERSE } as u8;
        let v4 = AddressInfo { family: AF_INET as u8, prefix, flags: IFA_F_PERMANENT as u8, scope, index: self.index };
        let common = [(IFA_ADDRESS as u16, &ip[..]), (IFA_LOCAL as u16, &ip), (IFA_LABEL as u16, self.name)];
        if self.is_loopback() {
            let v6 = AddressInfo { family: AF_INET6 as u8, prefix: u128::BITS as u8, ..v4 };
            let v6 =
                has_ipv6_loopback.then(|| encode_body(v6, &[(IFA_ADDRESS as u16, &Ip::default().or_loopback().0)]));
            [encode_body(v4, &common)].into_iter().chain(v6).collect()
        } else {
            let broadcast = Subnet::of(address).broadcast;
            vec![encode_body(v4, &[&common[..], &[(IFA_BROADCAST as u16, &broadcast)]].concat())]
        }
    }

    /// Encodes a route through this interface.
    fn encode_route(&self, (to, prefix): ([u8; 4], u8), scope: rt_scope_t, gateway: Option<[u8; 4]>) -> Vec<u8> {
        let info = RouteInfo {
            family: AF_INET as u8,
            prefix,
            table: RT_TABLE_MAIN as u8,
            protocol: RTPROT_KERNEL as u8,
            scope: scope as u8,
            kind: if self.is_loopback() { RTN_LOCAL } else { RTN_UNICAST } as u8,
            ..RouteInfo::default()
        };
        let (source, _) = self.address.unwrap_or_default();
        let mut attributes = Vec::new();
        attributes.extend((prefix > 0).then_some((RTA_DST as u16, &to[..])));
        attributes.extend(gateway.as_ref().map(|gateway| (RTA_GATEWAY as u16, &gateway[..])));
        attributes.extend([(RTA_PREFSRC as u16, &source[..]), (RTA_OIF as u16, self.index.as_bytes())]);
        encode_body(info, &attributes)
    }

    /// Encodes the routes of the main table.
    fn encode_routes(&self) -> Vec<Vec<u8>> {
        let Some(address @ (_, prefix)) = self.address else { return Vec::new() };
        if self.is_loopback() {
            return Vec::new();
        }
        let default = self.gateway.map(|gateway| self.encode_route(([0; 4], 0), RT_SCOPE_UNIVERSE, Some(gateway)));
        default
            .into_iter()
            .chain([self.encode_route((Subnet::of(address).network, prefix), RT_SCOPE_LINK, None)])
            .collect()
    }
}

fn encode_ipv6_addresses(routes: &Routes) -> impl Iterator<Item = Vec<u8>> {
    routes.addresses.iter().map(|entry| {
        let (flags, scope) =
            if entry.ip.is_link_local() { (IFA_F_PERMANENT as u8, RT_SCOPE_LINK) } else { (0, RT_SCOPE_UNIVERSE) };
        let info =
            AddressInfo { family: AF_INET6 as u8, prefix: entry.prefix, flags, scope: scope as u8, index: NIC_INDEX };
        encode_body(info, &[(IFA_ADDRESS as u16, &entry.ip.0)])
    })
}

fn encode_ipv6_route(to: Ip, prefix: u8, gateway: Option<Ip>, source: Option<Ip>) -> Vec<u8> {
    let table = RT_TABLE_MAIN as u8;
    let protocol = RTPROT_KERNEL as u8;
    let kind = RTN_UNICAST as u8;
    let info = RouteInfo { family: AF_INET6 as u8, prefix, table, protocol, kind, ..RouteInfo::default() };
    let index = if to.is_loopback() { LOOPBACK.index } else { NIC_INDEX };
    let addresses = [(RTA_DST, (prefix > 0).then_some(to)), (RTA_GATEWAY, gateway), (RTA_PREFSRC, source)];
    let addresses = addresses.iter().filter_map(|(kind, ip)| Some((*kind as u16, &ip.as_ref()?.0[..])));
    encode_body(info, &addresses.chain([(RTA_OIF as u16, index.as_bytes())]).collect::<Vec<_>>())
}

fn encode_ipv6_routes(routes: &Routes) -> impl Iterator<Item = Vec<u8>> {
    let on_link = routes.prefixes.iter().map(|entry| encode_ipv6_route(entry.ip, entry.prefix, None, None));
    on_link.chain(routes.routers.iter().map(|router| encode_ipv6_route(Ip::default(), 0, Some(router.ip), None)))
}

impl Network {
    pub(crate) fn interfaces(&self) -> impl Iterator<Item = Interface> + use<> {
        let nic = self.nic.as_ref().map(|nic| Interface {
            index: NIC_INDEX,
            name: b"eth0\0",
            hardware_type: ARPHRD_ETHER as u16,
            flags: ACTIVE | IFF_BROADCAST as u32 | IFF_MULTICAST as u32,
            mtu: MTU as u32,
            mac: nic.ip.mac,
            address: nic.ip.routes.v4.map(|config| (config.address, config.prefix)),
            gateway: nic.ip.routes.v4.and_then(|config| config.gateway),
        });
        [LOOPBACK].into_iter().chain(nic)
    }

    /// Returns the interface that carries packets to `ip`.
    pub(crate) fn interface_to(&self, ip: Ip) -> Interface {
        if ip.is_loopback() { LOOPBACK } else { self.interfaces().last().unwrap_or(LOOPBACK) }
    }

    /// Binds an unbound netlink socket to a port ID, choosing one if `requested` is 0. Returns the socket's
    /// port ID.
    pub(crate) fn bind_netlink(&mut self, id: SocketId, requested: u32) -> Result<u32, Errno> {
        let socket = self.socket_mut(id)?;
        if let Address::Netlink(port_id) = socket.local {
            return Ok(port_id);
        }
        let port_id = if requested == 0 { !id.index() } else { requested };
        socket.local = Address::Netlink(port_id);
        Ok(port_id)
    }

    /// Answers a request for the route to one address.
    fn find_route(&self, context: &Context, request: &[u8]) -> Result<Vec<u8>, Errno> {
        let to = find_attribute::<RouteInfo>(request, RTA_DST as u16).unwrap_or(&[0; 4]);
        if let Ok(to) = to.try_into().map(Ip) {
            let source = self.source_for(context, to).ok_or(Errno::ENETUNREACH)?;
            let gateway = self.routes().and_then(|routes| routes.next_hop(to)).filter(|&hop| hop != to && to != source);
            return Ok(encode_ipv6_route(to, u128::BITS as u8, gateway, Some(source)));
        }
        let to: [u8; 4] = to.try_into().map_err(|_| Errno::ENETUNREACH)?;
        let interface = self.interface_to(Ip::v4(to).or_loopback());
        let own @ (_, prefix) = interface.address.ok_or(Errno::ENETUNREACH)?;
        let is_direct = Subnet::of((to, prefix)).network == Subnet::of(own).network;
        let gateway = if is_direct { None } else { Some(interface.gateway.ok_or(Errno::ENETUNREACH)?) };
        Ok(interface.encode_route((to, u32::BITS as u8), RT_SCOPE_UNIVERSE, gateway))
    }

    fn route_responses(
        &self,
        context: &Context,
        kind: u16,
        is_dump: bool,
        request: &[u8],
    ) -> Result<Vec<Vec<u8>>, Errno> {
        // Every request and response starts with an address family.
        let matches_family = |response: &Vec<u8>| request.first().is_none_or(|&it| it == 0 || response[0] == it);
        let mut interfaces = self.interfaces();
        Ok(match (kind, is_dump) {
            (RTM_GETLINK, true) => {
                interfaces.map(|interface| interface.encode_link(self.link_counters(&interface))).collect()
            }
            (RTM_GETADDR, true) => {
                let v6 = self.routes().into_iter().flat_map(encode_ipv6_addresses);
                interfaces
                    .flat_map(|it| it.encode_addresses(context.sysctls.has_ipv6_on_loopback))
                    .chain(v6)
                    .filter(matches_family)
                    .collect()
            }
            (RTM_GETROUTE, true) => {
                let v6 = self.routes().into_iter().flat_map(encode_ipv6_routes);
                interfaces.flat_map(|it| it.encode_routes()).chain(v6).filter(matches_family).collect()
            }
            (RTM_GETLINK, false) => {
                let index = decode::<LinkInfo>(request)?.index;
                let name = find_attribute::<LinkInfo>(request, IFLA_IFNAME as u16);
                let found = interfaces.find(|interface| interface.index == index || Some(interface.name) == name);
                let found = found.ok_or(Errno::ENODEV)?;
                vec![found.encode_link(self.link_counters(&found))]
            }
            (RTM_GETROUTE, false) => vec![self.find_route(context, request)?],
            // Other dumps (rules, neighbours, queueing disciplines) are empty.
            (_, true) => Vec::new(),
            _ => return Err(Errno::EOPNOTSUPP),
        })
    }

    pub(super) fn handle_netlink_request(
        &mut self,
        context: &mut Context,
        id: SocketId,
        mut rest: &[u8],
    ) -> Result<(), Errno> {
        let port_id = self.bind_netlink(id, 0)?;
        while let Ok(header) = decode::<Header>(rest)
            && let Some(request) = rest.get(size_of::<Header>()..header.len as usize)
        {
            let kind = header.kind;
            let flags = u32::from(header.flags);
            let is_dump = flags & NLM_F_DUMP != 0 && kind % TYPES_PER_GROUP == GET_IN_GROUP;
            let multi = if is_dump { NLM_F_MULTI as u16 } else { 0 };
            let ack = |code: i32| (NLMSG_ERROR as u16, 0, [code.as_bytes(), header.as_bytes()].concat());
            let bodies = if kind < NLMSG_MIN_TYPE as u16 {
                Ok(Vec::new())
            } else {
                self.route_responses(context, kind, is_dump, request)
            };
            let end = match bodies {
                Ok(_) if is_dump => Some((NLMSG_DONE as u16, multi, 0i32.as_bytes().to_vec())),
                Ok(_) => (flags & NLM_F_ACK != 0).then(|| ack(0)),
                Err(errno) => Some(ack(-i32::from(errno.0))),
            };
            if bodies == Err(Errno::EOPNOTSUPP) {
                context.emit(Event::Unsupported(alloc::format!("netlink(message type {kind})")));
            }
            let responses = bodies.into_iter().flatten().map(|body| (kind - GET_IN_GROUP, multi, body));
            for (kind, flags, body) in responses.chain(end) {
                let header = Header { len: (size_of::<Header>() + body.len()) as u32, kind, flags, port_id, ..header };
                self.queue_netlink_response(context, id, [header.as_bytes(), &body].concat())?;
            }
            rest = rest.get((header.len as usize).next_multiple_of(ALIGNMENT)..).unwrap_or_default();
        }
        Ok(())
    }

    pub(crate) fn queue_netlink_response(
        &mut self,
        context: &mut Context,
        id: SocketId,
        bytes: Vec<u8>,
    ) -> Result<(), Errno> {
        let socket = self.socket(id)?;
        // A dump is queued at once, so a small `SO_RCVBUF` must not cut it short.
        if !socket.has_space(bytes.len(), socket.datagram_capacity().max(DEFAULT_BUFFER_BYTES)) {
            return Err(Errno::ENOBUFS);
        }
        let envelope = Envelope { from: Address::Netlink(0), time_ns: context.wall_clock(), ..Envelope::default() };
        self.deliver(context, id, Message { bytes: bytes.into(), envelope, ..Message::default() });
        Ok(())
    }
}
