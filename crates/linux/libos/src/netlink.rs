//! How programs learn the machine's interfaces, addresses and routes: netlink's dumps, and the `ioctl`s of old.
//!
//! Nothing can be changed, and who listens for changes hears none.
//!
//! Source: netlink(7), rtnetlink(7), netdevice(7).

use crate::arch::{get_u32, get_u64};
use crate::errno::Errno;
use crate::file::Ready;
use crate::kernel::Libos;
use crate::net::MTU;
use crate::socket::{AF_INET, AF_INET6, Address, Ip, Message};
use crate::socket_calls::address_bytes;
use crate::turn::{Answer, Turn};
use crate::waits::Key;
use alloc::vec::Vec;
use alloc::{format, vec};

/// `struct nlmsghdr`, and `struct ifreq` with the name that it begins with.
const HEAD_BYTES: usize = 16;
const IFREQ_BYTES: usize = 40;
const NAME_BYTES: usize = 16;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// Each is answered with the kind that is two less, `RTM_NEW…`.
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
    /// With its zero.
    name: &'static [u8],
    /// `ARPHRD_…` and `IFF_…`.
    hardware: u16,
    flags: u32,
    mtu: u32,
    mac: [u8; 6],
    /// With the length of its prefix.
    address: Option<([u8; 4], u8)>,
    gateway: Option<[u8; 4]>,
}

/// Up, running, and with a carrier.
const LOOPBACK: Interface = Interface {
    index: 1,
    name: b"lo\0",
    hardware: 772,
    flags: 0x1_0049,
    mtu: 65536,
    mac: [0; 6],
    address: Some(([127, 0, 0, 1], 8)),
    gateway: None,
};

/// A message's fixed part, and its attributes by their numbers.
fn body(fixed: &[&[u8]], attributes: &[(u16, &[u8])]) -> Vec<u8> {
    let mut bytes = fixed.concat();
    for (kind, value) in attributes {
        bytes.extend([&(4 + value.len() as u16).to_le_bytes(), &kind.to_le_bytes(), *value].concat());
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }
    bytes
}

fn attribute(mut all: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let head = u32::from_le_bytes(*all.first_chunk()?);
        let (len, kind) = (usize::from(head as u16), (head >> 16) as u16);
        let value = all.get(4..len)?;
        if kind == wanted {
            return Some(value);
        }
        all = all.get(len.next_multiple_of(4)..)?;
    }
}

/// Mask, network and broadcast address.
fn subnet((ip, prefix): ([u8; 4], u8)) -> [[u8; 4]; 3] {
    let (ip, hosts) = (u32::from_be_bytes(ip), u32::MAX.checked_shr(prefix.into()).unwrap_or(0));
    [!hosts, ip & !hosts, ip | hosts].map(u32::to_be_bytes)
}

fn socket_address(ip: [u8; 4]) -> Vec<u8> {
    address_bytes(&Address::Inet(Ip::v4(ip), 0), AF_INET)
}

impl Interface {
    fn is_loopback(&self) -> bool {
        self.index == LOOPBACK.index
    }

    /// `struct ifinfomsg`; name, queue, state, MTU, address, broadcast address.
    fn link(&self) -> Vec<u8> {
        let (state, all) = if self.is_loopback() { (0, 0) } else { (6, 0xff) };
        let [index, flags, mtu, queue] =
            [self.index, self.flags, self.mtu, QUEUE_LENGTH].map(u32::to_le_bytes);
        body(
            &[&[0; 2], &self.hardware.to_le_bytes(), &index, &flags, &[0; 4]],
            &[
                (IFLA_IFNAME, self.name),
                (13, &queue),
                (16, &[state]),
                (4, &mtu),
                (1, &self.mac),
                (2, &[all; 6]),
            ],
        )
    }

    /// `struct ifaddrmsg`, permanent; address, local address, label, broadcast address.
    fn addresses(&self) -> Vec<Vec<u8>> {
        let Some(address @ (ip, prefix)) = self.address else { return Vec::new() };
        let scope = if self.is_loopback() { SCOPE_HOST } else { 0 };
        let of = |family: u16, prefix, attributes: &[(u16, &[u8])]| {
            body(&[&[family as u8, prefix, 0x80, scope], &self.index.to_le_bytes()], attributes)
        };
        if self.is_loopback() {
            vec![
                of(AF_INET, prefix, &[(1, &ip), (2, &ip), (3, self.name)]),
                of(AF_INET6, 128, &[(1, &1u128.to_be_bytes())]),
            ]
        } else {
            vec![of(AF_INET, prefix, &[(1, &ip), (2, &ip), (3, self.name), (4, &subnet(address)[2])])]
        }
    }

    /// `struct rtmsg`, unicast, of the main table; gateway (5) or destination (1), source (7), interface (4).
    fn routes(&self) -> Vec<Vec<u8>> {
        let Some(address @ (ip, prefix)) = self.address.filter(|_| !self.is_loopback()) else {
            return Vec::new();
        };
        let of = |prefix, scope, kind, to: [u8; 4]| {
            body(
                &[&[AF_INET as u8, prefix, 0, 0, 254, 2, scope, 1], &[0; 4]],
                &[(kind, &to), (7, &ip), (4, &self.index.to_le_bytes())],
            )
        };
        self.gateway
            .map(|gateway| of(0, 0, 5, gateway))
            .into_iter()
            .chain([of(prefix, SCOPE_LINK, 1, subnet(address)[1])])
            .collect()
    }

    /// `struct ifreq`.
    fn with(&self, value: &[u8]) -> [u8; IFREQ_BYTES] {
        let mut bytes = [0; IFREQ_BYTES];
        bytes[..self.name.len()].copy_from_slice(self.name);
        bytes[NAME_BYTES..][..value.len()].copy_from_slice(value);
        bytes
    }
}

impl Libos {
    fn interfaces(&self) -> impl Iterator<Item = Interface> + use<> {
        let card = self.sockets.net.as_ref().map(|net| {
            let (mac, address, gateway) = (net.mac(), net.own_address(), net.gateway());
            Interface {
                index: 2,
                name: b"eth0\0",
                hardware: 1,
                flags: 0x1_1043,
                mtu: MTU as u32,
                mac,
                address,
                gateway,
            }
        });
        [LOOPBACK].into_iter().chain(card)
    }

    /// Gives a netlink socket the number that it wants, or with 0 any, unless it has one.
    pub(crate) fn bind_netlink(&mut self, id: u32, wanted: u32) -> Result<u32, Errno> {
        let socket = self.socket_mut(id)?;
        if let Address::Netlink(number) = socket.local {
            return Ok(number);
        }
        let number = if wanted == 0 { !id } else { wanted };
        socket.local = Address::Netlink(number);
        Ok(number)
    }

    fn route_answers(&self, kind: u16, is_dump: bool, request: &[u8]) -> Result<Vec<Vec<u8>>, Errno> {
        let family = request.first().copied().unwrap_or(0);
        let is_meant = |answer: &Vec<u8>| family == 0 || answer[0] == family;
        let mut all = self.interfaces();
        Ok(match (kind, is_dump) {
            (RTM_GETLINK, true) => all.map(|one| one.link()).collect(),
            (RTM_GETADDR, true) => all.flat_map(|one| one.addresses()).filter(is_meant).collect(),
            (RTM_GETROUTE, true) => all.flat_map(|one| one.routes()).filter(is_meant).collect(),
            (RTM_GETLINK, false) => {
                let name = attribute(request.get(16..).ok_or(Errno::EINVAL)?, IFLA_IFNAME);
                vec![
                    all.find(|one| one.index == get_u32(request, 4) || Some(one.name) == name)
                        .ok_or(Errno::ENODEV)?
                        .link(),
                ]
            }
            // Rules, neighbours, queues: there are none to list.
            (_, true) if kind % 4 == 2 => Vec::new(),
            _ => return Err(Errno::EOPNOTSUPP),
        })
    }

    /// Answers the requests that a netlink socket sends.
    pub(crate) fn ask_netlink(&mut self, id: u32, bytes: &[u8]) -> Result<usize, Errno> {
        let (number, mut rest) = (self.bind_netlink(id, 0)?, bytes);
        while let Some(head) = rest.first_chunk::<HEAD_BYTES>()
            && let Some(request) = rest.get(HEAD_BYTES..get_u32(head, 0) as usize)
        {
            let (kind, flags) = (get_u32(head, 4) as u16, (get_u32(head, 4) >> 16) as u16);
            let is_dump = flags & NLM_F_DUMP != 0;
            let verdict = |code: i32| (NLMSG_ERROR, 0, [&code.to_le_bytes()[..], head].concat());
            let answers = match self.route_answers(kind, is_dump, request) {
                Ok(all) => {
                    let multi = if is_dump { NLM_F_MULTI } else { 0 };
                    let end = if is_dump {
                        Some((NLMSG_DONE, multi, vec![0; 4]))
                    } else {
                        (flags & NLM_F_ACK != 0).then(|| verdict(0))
                    };
                    all.into_iter().map(|body| (kind - 2, multi, body)).chain(end).collect()
                }
                Err(errno) => vec![verdict(-i32::from(errno.0))],
            };
            for (kind, flags, body) in answers {
                let words = [
                    (HEAD_BYTES + body.len()) as u32,
                    u32::from(kind) | u32::from(flags) << 16,
                    get_u32(head, 8),
                    number,
                ];
                self.answer_netlink(id, [words.map(u32::to_le_bytes).as_flattened(), &body].concat())?;
            }
            rest = rest.get((HEAD_BYTES + request.len()).next_multiple_of(4)..).unwrap_or_default();
        }
        Ok(bytes.len())
    }

    fn answer_netlink(&mut self, id: u32, bytes: Vec<u8>) -> Result<(), Errno> {
        let socket = self.socket_mut(id)?;
        if !socket.has_room(bytes.len()) {
            return Err(Errno::ENOBUFS);
        }
        socket.inbox_bytes += bytes.len();
        socket.inbox.push_back(Message {
            bytes: bytes.into(),
            from: Address::Netlink(0),
            ..Message::default()
        });
        self.notify(Key::Socket(id), Ready::IN);
        Ok(())
    }
}

impl Turn<'_> {
    /// `SIOCGIF…`.
    pub(crate) fn interface_ioctl(&mut self, request: u64, place: u64) -> Answer {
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
            return self.list_interfaces(place);
        }
        let asked = self.read(place, IFREQ_BYTES)?;
        let is_meant = |one: &Interface| {
            if request == NAME {
                one.index == get_u32(&asked, NAME_BYTES)
            } else {
                asked.starts_with(one.name)
            }
        };
        let one = self.os.interfaces().find(is_meant).ok_or(Errno::ENODEV)?;
        let address = one.address.ok_or(Errno::EADDRNOTAVAIL);
        let answer = match request {
            NAME | INDEX => one.with(&one.index.to_le_bytes()),
            FLAGS => one.with(&(one.flags as u16).to_le_bytes()),
            ADDR => one.with(&socket_address(address?.0)),
            BRDADDR => {
                one.with(&socket_address(if one.is_loopback() { [0; 4] } else { subnet(address?)[2] }))
            }
            NETMASK => one.with(&socket_address(subnet(address?)[0])),
            MTU => one.with(&one.mtu.to_le_bytes()),
            HWADDR => one.with(&[&one.hardware.to_le_bytes()[..], &one.mac].concat()),
            TXQLEN => one.with(&QUEUE_LENGTH.to_le_bytes()),
            _ => {
                self.miss(format!("ioctl({request:#x})"), [0, request, place, 0, 0, 0]);
                return Err(Errno::ENOTTY.into());
            }
        };
        self.write(place, &answer)?;
        Ok(0)
    }

    /// Into a `struct ifconf`; without a buffer, how long one would have to be.
    fn list_interfaces(&mut self, place: u64) -> Answer {
        let asked = self.read(place, 16)?;
        let (room, to) = ((get_u32(&asked, 0) as i32).max(0) as usize, get_u64(&asked, 8));
        let mut all: Vec<_> =
            self.os.interfaces().filter_map(|one| Some(one.with(&socket_address(one.address?.0)))).collect();
        if to != 0 {
            all.truncate(room / IFREQ_BYTES);
            self.write(to, all.as_flattened())?;
        }
        self.write_u32(place, (all.len() * IFREQ_BYTES) as u32)?;
        Ok(0)
    }
}
