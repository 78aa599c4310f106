//! Socket addresses, and their `sockaddr` forms.
//!
//! Source: ip(7), ipv6(7), unix(7), netlink(7).

use crate::abi::{Errno, abi_structs};
use alloc::vec::Vec;
use core::net::{Ipv4Addr, Ipv6Addr};
use linux_raw_sys::{net, netlink};
use serde::{Deserialize, Serialize};
use zerocopy::{FromBytes, IntoBytes};

pub(crate) const AF_UNSPEC: u16 = net::AF_UNSPEC as u16;
pub(crate) const AF_UNIX: u16 = net::AF_UNIX as u16;
pub(crate) const AF_INET: u16 = net::AF_INET as u16;
pub(crate) const AF_INET6: u16 = net::AF_INET6 as u16;
pub(crate) const AF_NETLINK: u16 = net::AF_NETLINK as u16;
pub(super) const LOOPBACK_INDEX: u32 = 1;
/// The interface index of the NIC, which is the scope ID of link-local addresses.
pub(super) const NIC_INDEX: u32 = 2;

abi_structs! {
    struct SockaddrIn = net::sockaddr_in {
        family: u16,
        port: [u8; 2],
        ip: [u8; 4],
        padding: [u8; 8],
    }

    /// `sockaddr_in6` without its scope ID, which a program may omit (RFC 2133).
    struct ShortSockaddrIn6 {
        family: u16,
        port: [u8; 2],
        flow: u32,
        ip: [u8; 16],
    }

    struct SockaddrNl = netlink::sockaddr_nl {
        family: u16,
        padding: u16,
        port_id: u32,
        groups: u32,
    }
}

/// Decodes the structure at the start of `bytes`. Fails with `EINVAL` if they are too few.
pub(crate) fn decode<T: FromBytes>(bytes: &[u8]) -> Result<T, Errno> {
    T::read_from_prefix(bytes).map(|(value, _)| value).map_err(|_| Errno::EINVAL)
}

/// An IPv6 or IPv4-mapped address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Ip(pub(crate) [u8; 16]);

impl Ip {
    pub(crate) fn v4(octets: [u8; 4]) -> Self {
        Self(Ipv4Addr::from(octets).to_ipv6_mapped().octets())
    }

    /// Returns the wildcard address of a family.
    pub(crate) fn any(family: u16) -> Self {
        if family == AF_INET { Self::v4([0; 4]) } else { Self::default() }
    }

    pub(crate) fn as_v4(&self) -> Option<[u8; 4]> {
        Ipv6Addr::from(self.0).to_ipv4_mapped().map(|ip| ip.octets())
    }

    pub(crate) fn is_v4(&self) -> bool {
        self.as_v4().is_some()
    }

    /// `0.0.0.0` or `::`.
    pub(crate) fn is_any(&self) -> bool {
        self.0 == [0; 16] || self.as_v4() == Some([0; 4])
    }

    /// Maps the unspecified address to loopback, for use as a destination.
    pub(crate) fn or_loopback(self) -> Self {
        match self.as_v4() {
            _ if !self.is_any() => self,
            Some(_) => Self::v4(Ipv4Addr::LOCALHOST.octets()),
            None => Self(Ipv6Addr::LOCALHOST.octets()),
        }
    }

    pub(crate) fn is_multicast(&self) -> bool {
        self.as_v4().map_or(Ipv6Addr::from(self.0).is_multicast(), |ip| Ipv4Addr::from(ip).is_multicast())
    }

    /// Returns whether this is a group that every interface belongs to.
    pub(super) fn is_all_nodes(&self) -> bool {
        self.as_v4() == Some([224, 0, 0, 1])
            || matches!(Ipv6Addr::from(self.0).segments(), [0xff01 | 0xff02, 0, 0, 0, 0, 0, 0, 1])
    }

    /// Returns whether this is an IPv6 group whose datagrams never leave the machine.
    pub(crate) fn is_interface_local(&self) -> bool {
        self.0[0] == 0xff && self.0[1] & 0xf < 2
    }

    /// Returns whether this is an IPv6 address, unicast or multicast, that means something only on one link.
    pub(crate) fn is_link_local(&self) -> bool {
        matches!(self.0, [0xfe, 0x80..=0xbf, ..]) || (self.0[0] == 0xff && self.0[1] & 0xf == 2)
    }

    pub(crate) fn is_loopback(&self) -> bool {
        self.as_v4().map_or(Ipv6Addr::from(self.0).is_loopback(), |ip| Ipv4Addr::from(ip).is_loopback())
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) enum Address {
    /// No address, or `AF_UNSPEC`.
    #[default]
    None,
    /// A path, or an abstract name that starts with a NUL byte. An empty name asks `bind` to choose one.
    Unix(#[serde(with = "serde_bytes")] Vec<u8>),
    Inet(Ip, u16),
    /// A port ID, where 0 is the kernel.
    Netlink(u32),
}

impl Address {
    /// Decodes a `sockaddr` that was given to a socket of `family`.
    pub(crate) fn parse(bytes: &[u8], family: u16) -> Result<Self, Errno> {
        let (given, name) = u16::read_from_prefix(bytes).map_err(|_| Errno::EINVAL)?;
        match (given, family) {
            (AF_UNSPEC, _) => Ok(Self::None),
            (AF_UNIX, AF_UNIX) if bytes.len() <= size_of::<net::sockaddr_un>() => {
                let end = name.iter().position(|&byte| byte == 0).filter(|&end| end > 0);
                Ok(Self::Unix(name[..end.unwrap_or(name.len())].to_vec()))
            }
            (AF_INET, AF_INET | AF_INET6) => {
                decode(bytes).map(|SockaddrIn { ip, port, .. }| Self::Inet(Ip::v4(ip), u16::from_be_bytes(port)))
            }
            (AF_INET6, AF_INET6) => {
                decode(bytes).map(|ShortSockaddrIn6 { ip, port, .. }| Self::Inet(Ip(ip), u16::from_be_bytes(port)))
            }
            (AF_NETLINK, AF_NETLINK) => decode(bytes).map(|SockaddrNl { port_id, .. }| Self::Netlink(port_id)),
            (_, AF_UNIX | AF_NETLINK) => Err(Errno::EINVAL),
            _ if bytes.len() < size_of::<SockaddrIn>() => Err(Errno::EINVAL),
            _ => Err(Errno::EAFNOSUPPORT),
        }
    }

    /// Returns the interface index in a `sockaddr_in6`, if its address has a meaning only on one interface.
    pub(crate) fn parse_scope(bytes: &[u8]) -> Option<u32> {
        let (address, scope) = ShortSockaddrIn6::read_from_prefix(bytes).ok()?;
        let ip = Ip(address.ip);
        let has_scope = address.family == AF_INET6 && (ip.is_link_local() || ip.is_interface_local());
        decode(scope).ok().filter(|&index| has_scope && index != 0)
    }

    /// Encodes the `sockaddr` that a socket of `family` reports.
    pub(crate) fn encode(&self, family: u16) -> Vec<u8> {
        match (self, family) {
            (Self::Unix(name), _) => {
                let terminator: &[u8] = if name.starts_with(&[0]) { &[] } else { &[0] };
                [family.as_bytes(), name, terminator].concat()
            }
            (Self::Inet(ip, port), AF_INET) => {
                let ip = ip.as_v4().unwrap_or_default();
                SockaddrIn { family, port: port.to_be_bytes(), ip, padding: [0; 8] }.as_bytes().to_vec()
            }
            (Self::Inet(ip, port), _) => {
                let address = ShortSockaddrIn6 { family, port: port.to_be_bytes(), flow: 0, ip: ip.0 };
                let scope = if ip.is_link_local() { NIC_INDEX } else { 0 };
                [address.as_bytes(), scope.as_bytes()].concat()
            }
            (&Self::Netlink(port_id), _) => SockaddrNl { family, port_id, ..Default::default() }.as_bytes().to_vec(),
            (Self::None, AF_NETLINK) => Self::Netlink(0).encode(family),
            (Self::None, AF_INET | AF_INET6) => Self::Inet(Ip::any(family), 0).encode(family),
            (Self::None, _) => family.as_bytes().to_vec(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_survive_encoding() {
        for (address, family) in [
            (Address::Unix(b"/run/a".to_vec()), AF_UNIX),
            (Address::Unix(b"\0a\0b".to_vec()), AF_UNIX),
            (Address::Inet(Ip::v4([10, 0, 0, 1]), 80), AF_INET),
            (Address::Inet(Ip::default().or_loopback(), 53), AF_INET6),
            (Address::Netlink(7), AF_NETLINK),
        ] {
            assert_eq!(Address::parse(&address.encode(family), family), Ok(address));
        }
    }
}
