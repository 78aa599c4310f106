//! Interface, address and route queries through netlink and the legacy `ioctl`s.
//!
//! The configuration is read-only, and no change notifications are sent.
//!
//! Source: netlink(7), rtnetlink(7), netdevice(7).

use crate::arch::{get_u32, get_u64};
use crate::context::{SyscallContext, SyscallResult};
use crate::errno::Errno;
use crate::file::Readiness;
use crate::kernel::Libos;
use crate::net::MTU;
use crate::socket::{AF_INET, AF_INET6, Address, Ip, Message};
use crate::socket_calls::encode_sockaddr;
use crate::wait_queue::WaitKey;
use alloc::vec::Vec;
use alloc::{format, vec};

/// Sizes of `struct nlmsghdr`, `struct ifreq` and an interface name.
const HEADER_BYTES: usize = 16;
const IFREQ_BYTES: usize = 40;
const NAME_BYTES: usize = 16;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// The response type (`RTM_NEW*`) is the request type minus 2.
const RTM_GETLINK: u16 = 18;
const RTM_GETADDR: u16 = 22;
const RTM_GETROUTE: u16 = 26;
const NLM_F_MULTI: u16 = 2;
const NLM_F_ACK: u16 = 4;
const NLM_F_DUMP: u16 = 0x300;
const IFLA_IFNAME: u16 = 3;
const SCOPE_LINK: u8 = 253;
const SCOPE_HOST: u8 = 254;
const QUEUE_LENGTH: u32 = 1000;

#[derive(Clone, Copy)]
struct Interface {
    index: u32,
    /// NUL-terminated.
    name: &'static [u8],
    /// `ARPHRD_…` and `IFF_…`.
    hardware_type: u16,
    flags: u32,
    mtu: u32,
    mac: [u8; 6],
    /// Address and prefix length.
    address: Option<([u8; 4], u8)>,
    gateway: Option<[u8; 4]>,
}

/// The flags mark the interface as up, running and with carrier.
const LOOPBACK: Interface = Interface {
    index: 1,
    name: b"lo\0",
    hardware_type: 772,
    flags: 0x1_0049,
    mtu: 65536,
    mac: [0; 6],
    address: Some(([127, 0, 0, 1], 8)),
    gateway: None,
};

/// Encodes a message's fixed part followed by its attributes.
fn encode_body(fixed: &[&[u8]], attributes: &[(u16, &[u8])]) -> Vec<u8> {
    let mut bytes = fixed.concat();
    for (kind, value) in attributes {
        bytes.extend([&(4 + value.len() as u16).to_le_bytes(), &kind.to_le_bytes(), *value].concat());
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }
    bytes
}

fn find_attribute(mut attributes: &[u8], requested: u16) -> Option<&[u8]> {
    loop {
        let head = u32::from_le_bytes(*attributes.first_chunk()?);
        let (len, kind) = (usize::from(head as u16), (head >> 16) as u16);
        let value = attributes.get(4..len)?;
        if kind == requested {
            return Some(value);
        }
        attributes = attributes.get(len.next_multiple_of(4)..)?;
    }
}

/// Returns the netmask, network address and broadcast address.
fn subnet((ip, prefix): ([u8; 4], u8)) -> [[u8; 4]; 3] {
    let (ip, host_mask) = (u32::from_be_bytes(ip), u32::MAX.checked_shr(prefix.into()).unwrap_or(0));
    [!host_mask, ip & !host_mask, ip | host_mask].map(u32::to_be_bytes)
}

fn socket_address(ip: [u8; 4]) -> Vec<u8> {
    encode_sockaddr(&Address::Inet(Ip::v4(ip), 0), AF_INET)
}

impl Interface {
    fn is_loopback(&self) -> bool {
        self.index == LOOPBACK.index
    }

    /// Encodes a `struct ifinfomsg` with these attributes: name, queue length, operational state, MTU, MAC address and
    /// broadcast address.
    fn encode_link(&self) -> Vec<u8> {
        let (state, broadcast_byte) = if self.is_loopback() { (0, 0) } else { (6, 0xff) };
        let [index, flags, mtu, queue] = [self.index, self.flags, self.mtu, QUEUE_LENGTH].map(u32::to_le_bytes);
        encode_body(
            &[&[0; 2], &self.hardware_type.to_le_bytes(), &index, &flags, &[0; 4]],
            &[
                (IFLA_IFNAME, self.name),
                (13, &queue),
                (16, &[state]),
                (4, &mtu),
                (1, &self.mac),
                (2, &[broadcast_byte; 6]),
            ],
        )
    }

    /// Encodes one `struct ifaddrmsg` per address, flagged as permanent. The attributes are address (1), local address
    /// (2), label (3) and broadcast address (4).
    fn encode_addresses(&self) -> Vec<Vec<u8>> {
        let Some(address @ (ip, prefix)) = self.address else { return Vec::new() };
        let scope = if self.is_loopback() { SCOPE_HOST } else { 0 };
        let encode = |family: u16, prefix, attributes: &[(u16, &[u8])]| {
            encode_body(&[&[family as u8, prefix, 0x80, scope], &self.index.to_le_bytes()], attributes)
        };
        if self.is_loopback() {
            vec![
                encode(AF_INET, prefix, &[(1, &ip), (2, &ip), (3, self.name)]),
                encode(AF_INET6, 128, &[(1, &1u128.to_be_bytes())]),
            ]
        } else {
            vec![encode(AF_INET, prefix, &[(1, &ip), (2, &ip), (3, self.name), (4, &subnet(address)[2])])]
        }
    }

    /// Encodes one `struct rtmsg` per unicast route of the main table. The attributes are gateway (5) or destination
    /// (1), source (7) and interface (4).
    fn encode_routes(&self) -> Vec<Vec<u8>> {
        let Some(address @ (ip, prefix)) = self.address.filter(|_| !self.is_loopback()) else {
            return Vec::new();
        };
        let encode = |prefix, scope, kind, to: [u8; 4]| {
            encode_body(
                &[&[AF_INET as u8, prefix, 0, 0, 254, 2, scope, 1], &[0; 4]],
                &[(kind, &to), (7, &ip), (4, &self.index.to_le_bytes())],
            )
        };
        self.gateway
            .map(|gateway| encode(0, 0, 5, gateway))
            .into_iter()
            .chain([encode(prefix, SCOPE_LINK, 1, subnet(address)[1])])
            .collect()
    }

    /// Encodes a `struct ifreq` with this interface's name and `value`.
    fn encode_ifreq(&self, value: &[u8]) -> [u8; IFREQ_BYTES] {
        let mut bytes = [0; IFREQ_BYTES];
        bytes[..self.name.len()].copy_from_slice(self.name);
        bytes[NAME_BYTES..][..value.len()].copy_from_slice(value);
        bytes
    }
}

impl Libos {
    fn interfaces(&self) -> impl Iterator<Item = Interface> + use<> {
        let nic = self.sockets.net.as_ref().map(|net| {
            let (mac, address, gateway) = (net.mac(), net.local_address(), net.gateway());
            Interface {
                index: 2,
                name: b"eth0\0",
                hardware_type: 1,
                flags: 0x1_1043,
                mtu: MTU as u32,
                mac,
                address,
                gateway,
            }
        });
        [LOOPBACK].into_iter().chain(nic)
    }

    /// Binds an unbound netlink socket to a port ID, choosing one if `requested` is 0. Returns the socket's
    /// port ID.
    pub(crate) fn bind_netlink(&mut self, id: u32, requested: u32) -> Result<u32, Errno> {
        let socket = self.socket_mut(id)?;
        if let Address::Netlink(port_id) = socket.local {
            return Ok(port_id);
        }
        let port_id = if requested == 0 { !id } else { requested };
        socket.local = Address::Netlink(port_id);
        Ok(port_id)
    }

    fn route_responses(&self, kind: u16, is_dump: bool, request: &[u8]) -> Result<Vec<Vec<u8>>, Errno> {
        let family = request.first().copied().unwrap_or(0);
        let matches_family = |response: &Vec<u8>| family == 0 || response[0] == family;
        let mut interfaces = self.interfaces();
        Ok(match (kind, is_dump) {
            (RTM_GETLINK, true) => interfaces.map(|interface| interface.encode_link()).collect(),
            (RTM_GETADDR, true) => {
                interfaces.flat_map(|interface| interface.encode_addresses()).filter(matches_family).collect()
            }
            (RTM_GETROUTE, true) => {
                interfaces.flat_map(|interface| interface.encode_routes()).filter(matches_family).collect()
            }
            (RTM_GETLINK, false) => {
                let name = find_attribute(request.get(16..).ok_or(Errno::EINVAL)?, IFLA_IFNAME);
                vec![
                    interfaces
                        .find(|interface| interface.index == get_u32(request, 4) || Some(interface.name) == name)
                        .ok_or(Errno::ENODEV)?
                        .encode_link(),
                ]
            }
            // Other dumps (rules, neighbours, qdiscs) are empty.
            (_, true) if kind % 4 == 2 => Vec::new(),
            _ => return Err(Errno::EOPNOTSUPP),
        })
    }

    pub(crate) fn handle_netlink_request(&mut self, id: u32, bytes: &[u8]) -> Result<usize, Errno> {
        let (port_id, mut rest) = (self.bind_netlink(id, 0)?, bytes);
        while let Some(head) = rest.first_chunk::<HEADER_BYTES>()
            && let Some(request) = rest.get(HEADER_BYTES..get_u32(head, 0) as usize)
        {
            let (kind, flags) = (get_u32(head, 4) as u16, (get_u32(head, 4) >> 16) as u16);
            let is_dump = flags & NLM_F_DUMP != 0;
            let ack = |code: i32| (NLMSG_ERROR, 0, [&code.to_le_bytes()[..], head].concat());
            let responses = match self.route_responses(kind, is_dump, request) {
                Ok(bodies) => {
                    let multi = if is_dump { NLM_F_MULTI } else { 0 };
                    let end = if is_dump {
                        Some((NLMSG_DONE, multi, vec![0; 4]))
                    } else {
                        (flags & NLM_F_ACK != 0).then(|| ack(0))
                    };
                    bodies.into_iter().map(|body| (kind - 2, multi, body)).chain(end).collect()
                }
                Err(errno) => vec![ack(-i32::from(errno.0))],
            };
            for (kind, flags, body) in responses {
                let words = [
                    (HEADER_BYTES + body.len()) as u32,
                    u32::from(kind) | u32::from(flags) << 16,
                    get_u32(head, 8),
                    port_id,
                ];
                self.queue_netlink_response(id, [words.map(u32::to_le_bytes).as_flattened(), &body].concat())?;
            }
            rest = rest.get((HEADER_BYTES + request.len()).next_multiple_of(4)..).unwrap_or_default();
        }
        Ok(bytes.len())
    }

    fn queue_netlink_response(&mut self, id: u32, bytes: Vec<u8>) -> Result<(), Errno> {
        let socket = self.socket_mut(id)?;
        if !socket.has_space(bytes.len()) {
            return Err(Errno::ENOBUFS);
        }
        socket.recv_queue_bytes += bytes.len();
        socket.recv_queue.push_back(Message { bytes: bytes.into(), from: Address::Netlink(0), ..Message::default() });
        self.notify(WaitKey::Socket(id), Readiness::IN);
        Ok(())
    }
}

impl SyscallContext<'_> {
    /// Implements the `SIOCGIF*` requests.
    pub(crate) fn interface_ioctl(&mut self, request: u64, user_addr: u64) -> SyscallResult {
        const NAME: u64 = 0x8910;
        const CONF: u64 = 0x8912;
        const FLAGS: u64 = 0x8913;
        const ADDR: u64 = 0x8915;
        const BRDADDR: u64 = 0x8919;
        const NETMASK: u64 = 0x891b;
        const MTU: u64 = 0x8921;
        const HWADDR: u64 = 0x8927;
        const INDEX: u64 = 0x8933;
        const TXQLEN: u64 = 0x8942;
        if request == CONF {
            return self.list_interfaces(user_addr);
        }
        let ifreq = self.read(user_addr, IFREQ_BYTES)?;
        let matches_target = |interface: &Interface| {
            if request == NAME {
                interface.index == get_u32(&ifreq, NAME_BYTES)
            } else {
                ifreq.starts_with(interface.name)
            }
        };
        let interface = self.os.interfaces().find(matches_target).ok_or(Errno::ENODEV)?;
        let address = interface.address.ok_or(Errno::EADDRNOTAVAIL);
        let response = match request {
            NAME | INDEX => interface.encode_ifreq(&interface.index.to_le_bytes()),
            FLAGS => interface.encode_ifreq(&(interface.flags as u16).to_le_bytes()),
            ADDR => interface.encode_ifreq(&socket_address(address?.0)),
            BRDADDR => interface.encode_ifreq(&socket_address(if interface.is_loopback() {
                [0; 4]
            } else {
                subnet(address?)[2]
            })),
            NETMASK => interface.encode_ifreq(&socket_address(subnet(address?)[0])),
            MTU => interface.encode_ifreq(&interface.mtu.to_le_bytes()),
            HWADDR => interface.encode_ifreq(&[&interface.hardware_type.to_le_bytes()[..], &interface.mac].concat()),
            TXQLEN => interface.encode_ifreq(&QUEUE_LENGTH.to_le_bytes()),
            _ => {
                self.report_unsupported(format!("ioctl({request:#x})"), [0, request, user_addr, 0, 0, 0]);
                return Err(Errno::ENOTTY.into());
            }
        };
        self.write(user_addr, &response)?;
        Ok(0)
    }

    /// Implements `SIOCGIFCONF`. With a null buffer, reports only the required size.
    fn list_interfaces(&mut self, user_addr: u64) -> SyscallResult {
        let ifconf = self.read(user_addr, 16)?;
        let (space_left, to) = ((get_u32(&ifconf, 0) as i32).max(0) as usize, get_u64(&ifconf, 8));
        let mut entries: Vec<_> = self
            .os
            .interfaces()
            .filter_map(|interface| Some(interface.encode_ifreq(&socket_address(interface.address?.0))))
            .collect();
        if to != 0 {
            entries.truncate(space_left / IFREQ_BYTES);
            self.write(to, entries.as_flattened())?;
        }
        self.write_u32(user_addr, (entries.len() * IFREQ_BYTES) as u32)?;
        Ok(0)
    }
}
