//! The socket options that join multicast groups and choose their interface.
//!
//! Source: ip(7), ipv6(7); RFC 3678.

use crate::abi::{Errno, abi_structs};
use crate::ids::SocketId;
use crate::net::address::{AF_INET, AF_INET6, Address, Ip, decode};
use crate::net::multicast::FilterMode::{Exclude, Include};
use crate::net::multicast::{Group, MembershipChange};
use crate::net::socket::SOCK_STREAM;
use crate::syscall::context::SyscallContext;
use linux_raw_sys::net::*;

/// An index that no interface has.
const UNKNOWN_INTERFACE: u32 = u32::MAX;

abi_structs! {
    /// `ip_mreq` is the same without the index.
    struct Ipv4Request = ip_mreqn {
        group: [u8; 4],
        local: [u8; 4],
        interface: u32,
    }

    struct Ipv4SourceRequest = ip_mreq_source {
        group: [u8; 4],
        local: [u8; 4],
        source: [u8; 4],
    }

    struct Ipv6Request = ipv6_mreq {
        group: [u8; 16],
        interface: u32,
    }

    struct GroupRequest = group_req {
        interface: u32,
        padding: u32,
        group: [u8; 128],
    }

    struct SourceRequest = group_source_req {
        request: GroupRequest,
        source: [u8; 128],
    }
}

/// Returns whether an option changes a membership.
pub(super) fn is_membership_option(level: u32, name: u32) -> bool {
    matches!(
        (level, name),
        (SOL_IP, IP_ADD_MEMBERSHIP..=IP_DROP_SOURCE_MEMBERSHIP)
            | (SOL_IPV6, IPV6_ADD_MEMBERSHIP | IPV6_DROP_MEMBERSHIP)
            | (SOL_IP | SOL_IPV6, MCAST_JOIN_GROUP..=MCAST_LEAVE_SOURCE_GROUP)
    )
}

/// Decodes an `ip_mreqn` or an `ip_mreq`.
fn decode_ipv4_request(bytes: &[u8]) -> Result<Ipv4Request, Errno> {
    decode(bytes)
        .or_else(|_| decode(bytes).map(|[group, local]: [[u8; 4]; 2]| Ipv4Request { group, local, interface: 0 }))
}

/// Decodes a `sockaddr_storage` of the level's IP version.
fn decode_address(level: u32, bytes: &[u8]) -> Result<Ip, Errno> {
    match Address::parse(bytes, if level == SOL_IP { AF_INET } else { AF_INET6 }) {
        Ok(Address::Inet(ip, _)) if ip.is_v4() == (level == SOL_IP) => Ok(ip),
        _ => Err(Errno::EADDRNOTAVAIL),
    }
}

fn source_change(name: u32, source: Ip) -> MembershipChange {
    match name {
        IP_ADD_SOURCE_MEMBERSHIP | MCAST_JOIN_SOURCE_GROUP => MembershipChange::AddSource(Include, source),
        IP_DROP_SOURCE_MEMBERSHIP | MCAST_LEAVE_SOURCE_GROUP => MembershipChange::RemoveSource(Include, source),
        IP_BLOCK_SOURCE | MCAST_BLOCK_SOURCE => MembershipChange::AddSource(Exclude, source),
        _ => MembershipChange::RemoveSource(Exclude, source),
    }
}

impl SyscallContext<'_> {
    /// Returns the interface that a request names by its index or its address, or 0 for neither.
    fn requested_interface(&self, request: Ipv4Request) -> u32 {
        if request.interface != 0 || request.local == [0; 4] {
            return request.interface;
        }
        self.os.network.interface_with(&self.os.context, Ip::v4(request.local)).unwrap_or(UNKNOWN_INTERFACE)
    }

    pub(super) fn set_membership_option(
        &mut self,
        id: SocketId,
        level: u32,
        name: u32,
        addr: u64,
        len: usize,
    ) -> Result<(), Errno> {
        let bytes = self.read(addr, len.min(size_of::<SourceRequest>()))?;
        let is_join = matches!(name, IP_ADD_MEMBERSHIP | IPV6_ADD_MEMBERSHIP | MCAST_JOIN_GROUP);
        let mut change = if is_join { MembershipChange::Join } else { MembershipChange::Leave };
        let group = match name {
            IP_ADD_MEMBERSHIP | IP_DROP_MEMBERSHIP | IPV6_ADD_MEMBERSHIP | IPV6_DROP_MEMBERSHIP
                if self.os.network.socket(id)?.kind == SOCK_STREAM =>
            {
                return Err(Errno::EPROTO);
            }
            IP_ADD_MEMBERSHIP | IP_DROP_MEMBERSHIP => {
                let request = decode_ipv4_request(&bytes)?;
                Group { interface: self.requested_interface(request), ip: Ip::v4(request.group) }
            }
            IPV6_ADD_MEMBERSHIP | IPV6_DROP_MEMBERSHIP => match decode::<Ipv6Request>(&bytes)? {
                request if Ip(request.group).is_v4() => return Err(Errno::EINVAL),
                request => Group { interface: request.interface, ip: Ip(request.group) },
            },
            MCAST_JOIN_GROUP | MCAST_LEAVE_GROUP => {
                let request: GroupRequest = decode(&bytes)?;
                Group { interface: request.interface, ip: decode_address(level, &request.group)? }
            }
            IP_UNBLOCK_SOURCE..=IP_DROP_SOURCE_MEMBERSHIP => {
                let Ipv4SourceRequest { group, local, source } = decode(&bytes)?;
                change = source_change(name, Ip::v4(source));
                Group {
                    interface: self.requested_interface(Ipv4Request { group, local, interface: 0 }),
                    ip: Ip::v4(group),
                }
            }
            _ => {
                let SourceRequest { request, source } = decode(&bytes)?;
                change = source_change(name, decode_address(level, &source)?);
                Group { interface: request.interface, ip: decode_address(level, &request.group)? }
            }
        };
        self.os.network.change_membership(&mut self.os.context, id, group, change)
    }

    /// Sets `IP_MULTICAST_IF` from an `in_addr`, an `ip_mreq` or an `ip_mreqn`.
    pub(super) fn set_multicast_interface(&mut self, id: SocketId, addr: u64, len: usize) -> Result<(), Errno> {
        if self.os.network.socket(id)?.kind == SOCK_STREAM {
            return Err(Errno::EINVAL);
        }
        let bytes = self.read(addr, len.min(size_of::<Ipv4Request>()))?;
        let request = match decode_ipv4_request(&bytes) {
            Ok(request) => request,
            Err(_) => Ipv4Request { local: decode(&bytes)?, ..Ipv4Request::default() },
        };
        let interface = self.requested_interface(request);
        if interface != 0 {
            self.os.network.check_interface(interface).map_err(|_| Errno::EADDRNOTAVAIL)?;
        }
        let options = &mut self.os.network.socket_mut(id)?.options;
        options.multicast_interface = interface;
        options.multicast_source = request.local;
        Ok(())
    }
}
