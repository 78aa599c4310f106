//! The few rtnetlink requests that a replica needs. Unlike sysfs, they always see the caller's network namespace.
//!
//! `netlink-packet-route` decodes every attribute of a link, and rejects the message if a kernel or a driver sends one in
//! an unexpected form (rust-netlink/netlink-packet-route #147, #151, #332). These requests run during a takeover, so they
//! read only the attributes that they need.
//!
//! Source: netlink(7), rtnetlink(7).

use pollux_gateway::IpNetwork;
use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, bind, recv, send, socket_with};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::OwnedFd;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const RTM_GETLINK: u16 = 18;
const RTM_SETLINK: u16 = 19;
const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
const RTM_GETROUTE: u16 = 26;
const NLM_F_REQUEST_AND_ACK: u16 = 0x5;
const NLM_F_DUMP: u16 = 0x300;
const NLM_F_CREATE_OR_REPLACE: u16 = 0x500;
const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
const IFLA_MASTER: u16 = 10;
const IFLA_LINKINFO: u16 = 18;
const IFLA_INFO_KIND: u16 = 1;
const RTA_DST: u16 = 1;
const RTA_OIF: u16 = 4;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const RT_TABLE_LOCAL: u8 = 255;
const RTN_LOCAL: u8 = 2;
const IFF_UP: u32 = 1;
const IFF_LOWER_UP: u32 = 1 << 16;
/// `RTMGRP_LINK`, and the groups `IFADDR` and `ROUTE` of IPv4 and of IPv6.
const MONITORED_GROUPS: u32 = 0x1 | 0x10 | 0x40 | 0x100 | 0x400;
/// The size of `struct nlmsghdr`, and of `struct ifinfomsg`.
const HEADER_BYTES: usize = 16;

/// A network device of this host.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Link {
    pub index: u32,
    pub name: String,
    /// The driver, such as `bridge`, `tun` or `macvtap`. Empty for hardware.
    pub kind: String,
    pub mac: [u8; 6],
    /// The index of its bridge.
    pub master: Option<u32>,
    pub is_up: bool,
    pub has_carrier: bool,
}

impl Link {
    /// Fails with `ENODEV` if there is no such device.
    pub fn by_name(name: &str) -> io::Result<Self> {
        Self::get(&[link_header(0, 0), attribute(IFLA_IFNAME, format!("{name}\0").as_bytes())].concat())
    }

    pub(super) fn by_index(index: u32) -> io::Result<Self> {
        Self::get(&link_header(index, 0))
    }

    fn get(body: &[u8]) -> io::Result<Self> {
        let link = request(RTM_GETLINK, 0, body)?.first().and_then(|message| Self::parse(message));
        link.ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Returns the ports of this bridge.
    pub(super) fn ports(&self) -> io::Result<Vec<Self>> {
        let body = [link_header(0, 0), attribute(IFLA_MASTER, &self.index.to_ne_bytes())].concat();
        Ok(request(RTM_GETLINK, NLM_F_DUMP, &body)?.iter().filter_map(|message| Self::parse(message)).collect())
    }

    pub(super) fn set_up(&self) -> io::Result<()> {
        request(RTM_SETLINK, 0, &link_header(self.index, IFF_UP)).map(drop)
    }

    pub(super) fn set_down(&self) -> io::Result<()> {
        // struct ifinfomsg, whose last word selects the flags to change.
        let header = [0, self.index, 0, IFF_UP].map(u32::to_ne_bytes).concat();
        request(RTM_SETLINK, 0, &header).map(drop)
    }

    /// Routes `address` to this device. Fails with `EPERM` without `CAP_NET_ADMIN`.
    pub fn replace_route(&self, address: Ipv4Addr) -> io::Result<()> {
        request(RTM_NEWROUTE, NLM_F_CREATE_OR_REPLACE, &self.route(address)).map(drop)
    }

    /// Removes the route of `address` to this device, if it exists.
    pub(super) fn delete_route(&self, address: Ipv4Addr) -> io::Result<()> {
        match request(RTM_DELROUTE, 0, &self.route(address)) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::SRCH) => Ok(()),
            result => result.map(drop),
        }
    }

    fn route(&self, address: Ipv4Addr) -> Vec<u8> {
        // struct rtmsg: AF_INET, /32, the main table, RTPROT_STATIC, RT_SCOPE_LINK, RTN_UNICAST.
        let header = vec![2, 32, 0, 0, 254, 4, 253, 1, 0, 0, 0, 0];
        [header, attribute(RTA_DST, &address.octets()), attribute(RTA_OIF, &self.index.to_ne_bytes())].concat()
    }

    fn parse(message: &[u8]) -> Option<Self> {
        let flags = word(message, 8)?;
        let rest = message.get(HEADER_BYTES..)?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end_matches('\0').to_owned();
        Some(Self {
            index: word(message, 4)?,
            name: text(find(rest, IFLA_IFNAME)?),
            kind: find(rest, IFLA_LINKINFO).and_then(|info| find(info, IFLA_INFO_KIND)).map(text).unwrap_or_default(),
            mac: find(rest, IFLA_ADDRESS).and_then(|mac| mac.try_into().ok()).unwrap_or_default(),
            master: find(rest, IFLA_MASTER).and_then(|master| word(master, 0)),
            is_up: flags & IFF_UP != 0,
            has_carrier: flags & IFF_LOWER_UP != 0,
        })
    }
}

/// Returns the networks whose packets this host delivers to itself: the addresses of its interfaces, and those of `ip
/// route add local`.
///
/// Fails if the kernel refuses the request.
pub fn local_routes() -> io::Result<Vec<IpNetwork>> {
    let mut networks = Vec::new();
    for family in [AF_INET, AF_INET6] {
        let socket = open()?;
        // An older kernel sends all routes, which is only slower.
        let _ = crate::sys::netlink::enable_dump_filters(&socket);
        // struct rtmsg
        let header = [family, 0, 0, 0, RT_TABLE_LOCAL, 0, 0, RTN_LOCAL, 0, 0, 0, 0];
        match request_on(&socket, RTM_GETROUTE, NLM_F_DUMP, &header) {
            Ok(routes) => networks.extend(routes.iter().filter_map(|route| parse_local_route(route))),
            // The table does not exist before the first address does, and the kernel may lack IPv6.
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::OPNOTSUPP)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(networks)
}

/// A subscription to the changes of this host's devices, addresses and routes.
#[derive(Debug)]
pub struct NetworkMonitor(OwnedFd);

impl NetworkMonitor {
    /// Fails if the socket cannot be created.
    pub fn subscribe() -> io::Result<Self> {
        let socket = open()?;
        bind(&socket, &SocketAddrNetlink::new(0, MONITORED_GROUPS))?;
        Ok(Self(socket))
    }

    /// Returns whether anything may have changed since the previous call. Does not block.
    #[must_use]
    pub fn take_change(&self) -> bool {
        let mut has_changed = false;
        loop {
            // A short read discards the rest of the message.
            match recv(&self.0, &mut [0; HEADER_BYTES][..], RecvFlags::DONTWAIT) {
                Ok(_) => has_changed = true,
                Err(Errno::AGAIN) => return has_changed,
                // After `ENOBUFS`, messages were lost.
                Err(_) => return true,
            }
        }
    }
}

fn parse_local_route(message: &[u8]) -> Option<IpNetwork> {
    let (&[family, prefix, _, _, RT_TABLE_LOCAL, _, _, RTN_LOCAL, ..], rest) = message.split_first_chunk::<12>()?
    else {
        return None;
    };
    // A default route has no destination.
    let destination = find(rest, RTA_DST).unwrap_or(&[0; 16]);
    let address = match family {
        AF_INET => IpAddr::from(*destination.first_chunk::<4>()?),
        AF_INET6 => IpAddr::from(*destination.first_chunk::<16>()?),
        _ => return None,
    };
    Some(IpNetwork { address, prefix })
}

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// Builds a `struct ifinfomsg` that sets `flags`.
fn link_header(index: u32, flags: u32) -> Vec<u8> {
    [0, index, flags, flags].map(u32::to_ne_bytes).concat()
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = [&(4 + value.len() as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Returns the value of the attribute `kind`.
fn find(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let [a, b, c, d] = *attributes.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([a, b]));
        let value = attributes.get(4..length)?;
        // The top two bits are flags.
        if u16::from_ne_bytes([c, d]) & 0x3fff == kind {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

fn open() -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?)
}

/// Sends one request, and returns the bodies of the responses.
fn request(kind: u16, flags: u16, body: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    request_on(&open()?, kind, flags, body)
}

fn request_on(socket: &OwnedFd, kind: u16, flags: u16, body: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let length = (HEADER_BYTES + body.len()) as u32;
    let flags = flags | NLM_F_REQUEST_AND_ACK;
    let message = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], body].concat();
    send(socket, &message, SendFlags::empty())?;
    let mut responses = Vec::new();
    let mut buffer = [0; 32 << 10];
    loop {
        let (received, _) = rustix::io::retry_on_intr(|| recv(socket, &mut buffer[..], RecvFlags::empty()))?;
        let mut rest = &buffer[..received];
        while let Some(length) = word(rest, 0) {
            let body = rest.get(HEADER_BYTES..length as usize).ok_or(io::ErrorKind::InvalidData)?;
            match (u16::from_ne_bytes([rest[4], rest[5]]), word(body, 0).unwrap_or(0).cast_signed()) {
                (NLMSG_ERROR | NLMSG_DONE, 0) => return Ok(responses),
                (NLMSG_ERROR | NLMSG_DONE, error) => return Err(io::Error::from_raw_os_error(error.wrapping_neg())),
                _ => responses.push(body.to_vec()),
            }
            rest = rest.get((length as usize).next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_found_and_a_missing_device_is_not() {
        let loopback = Link::by_name("lo").expect("every namespace has a loopback device");
        assert_eq!(Link::by_index(loopback.index).expect("find it by index").name, "lo");
        assert_eq!(
            Link::by_name("no-such-device").unwrap_err().raw_os_error(),
            Some(rustix::io::Errno::NODEV.raw_os_error())
        );
    }

    #[test]
    fn local_routes_include_the_loopback_network() {
        let routes = local_routes().expect("list the routes");
        assert!(routes.contains(&IpNetwork { address: [127, 0, 0, 0].into(), prefix: 8 }), "{routes:?}");
    }
}
