//! The memberships of sockets in multicast groups, and the interface that multicast uses.
//!
//! Without a NIC, or while it has no address, the loopback interface is the default. Linux would have no route then.
//!
//! Source: ip(7), ipv6(7); RFC 3678.

use crate::abi::Errno;
use crate::context::Context;
use crate::ids::SocketId;
use crate::net::Network;
use crate::net::address::{Ip, LOOPBACK_INDEX, NIC_INDEX};
use crate::net::ip::groups::{Interest, MAX_REPORTED_SOURCES};
use crate::net::socket::Socket;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use linux_raw_sys::net::{IP_MULTICAST_ALL, IPV6_MULTICAST_ALL, IPV6_MULTICAST_IF, SOL_IP, SOL_IPV6};
use serde::{Deserialize, Serialize};

/// The most memberships of all sockets together.
const MAX_MEMBERSHIPS: usize = 4096;
/// Linux's defaults for the IPv4 groups of a socket, and for the sources of a membership.
pub(crate) const IGMP_MAX_MEMBERSHIPS: usize = 20;
pub(crate) const IGMP_MAX_SOURCES: usize = 10;
pub(crate) const MLD_MAX_SOURCES: usize = 64;

/// A group on the interface with this index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Group {
    pub(crate) interface: u32,
    pub(crate) ip: Ip,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum FilterMode {
    Include,
    Exclude,
}

/// The senders whose datagrams a member gets.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SourceFilter {
    mode: FilterMode,
    sources: Vec<Ip>,
}

impl SourceFilter {
    fn admits(&self, source: Ip) -> bool {
        self.sources.contains(&source) == (self.mode == FilterMode::Include)
    }
}

#[derive(Clone, Copy)]
pub(crate) enum MembershipChange {
    Join,
    Leave,
    AddSource(FilterMode, Ip),
    RemoveSource(FilterMode, Ip),
}

impl Socket {
    /// Returns whether the socket wants a datagram that the group's interface has accepted.
    pub(super) fn admits_multicast(&self, group: Group, source: Ip) -> bool {
        let (level, name) = if group.ip.is_v4() { (SOL_IP, IP_MULTICAST_ALL) } else { (SOL_IPV6, IPV6_MULTICAST_ALL) };
        match self.groups.get(&group) {
            Some(filter) => filter.admits(source),
            None => self.options.get(level, name) == Some(1),
        }
    }

    /// Returns the filter that results from a change, or `None` if the socket is no member after it.
    fn changed_filter(&self, group: Group, change: MembershipChange) -> Result<Option<SourceFilter>, Errno> {
        let old = self.groups.get(&group);
        let (mode, source) = match (change, old) {
            (MembershipChange::Join, Some(_)) => return Err(Errno::EADDRINUSE),
            (MembershipChange::Join, None) => {
                return Ok(Some(SourceFilter { mode: FilterMode::Exclude, sources: Vec::new() }));
            }
            (MembershipChange::Leave, Some(_)) => return Ok(None),
            (MembershipChange::Leave, None) => return Err(Errno::EADDRNOTAVAIL),
            (MembershipChange::AddSource(mode @ FilterMode::Include, source), None) => (mode, source),
            (_, None) => return Err(Errno::EINVAL),
            (MembershipChange::AddSource(mode, source) | MembershipChange::RemoveSource(mode, source), _) => {
                (mode, source)
            }
        };
        if old.is_some_and(|old| old.mode != mode && !old.sources.is_empty()) {
            return Err(Errno::EINVAL);
        }
        let mut sources = old.map(|old| old.sources.clone()).unwrap_or_default();
        let max_sources = if group.ip.is_v4() { IGMP_MAX_SOURCES } else { MLD_MAX_SOURCES };
        match (change, sources.contains(&source)) {
            (MembershipChange::AddSource(..), _) if sources.len() >= max_sources => return Err(Errno::ENOBUFS),
            (MembershipChange::AddSource(..), false) => sources.push(source),
            (MembershipChange::RemoveSource(..), true) => sources.retain(|&other| other != source),
            _ => return Err(Errno::EADDRNOTAVAIL),
        }
        let is_member = mode == FilterMode::Exclude || !sources.is_empty();
        Ok(is_member.then_some(SourceFilter { mode, sources }))
    }
}

impl Network {
    /// Fails with `ENODEV` unless an interface has this index.
    pub(crate) fn check_interface(&self, index: u32) -> Result<(), Errno> {
        if self.interfaces().any(|interface| interface.index == index) { Ok(()) } else { Err(Errno::ENODEV) }
    }

    /// Returns the index of the interface that has an address.
    pub(crate) fn interface_with(&self, context: &Context, ip: Ip) -> Option<u32> {
        (self.is_local_address(context, ip) && !ip.is_any()).then(|| self.interface_to(ip).index)
    }

    /// Returns the source address for datagrams to a group.
    pub(super) fn multicast_source(&self, context: &Context, group: Group) -> Option<Ip> {
        if group.interface == LOOPBACK_INDEX {
            return self.source_for(context, if group.ip.is_v4() { Ip::v4([0; 4]) } else { Ip::default() });
        }
        let routes = self.routes()?;
        let link_local = if group.ip.is_v4() { None } else { routes.addresses.first().map(|entry| entry.ip) };
        routes.source_for(group.ip, context.now.0).or(link_local)
    }

    fn default_multicast_interface(&self, context: &Context, ip: Ip) -> u32 {
        if self.multicast_source(context, Group { interface: NIC_INDEX, ip }).is_some() {
            NIC_INDEX
        } else {
            LOOPBACK_INDEX
        }
    }

    /// Returns the interface on which a socket sends to a group, unless the call names one.
    pub(super) fn multicast_interface(&self, context: &Context, socket: &Socket, ip: Ip, source: Option<Ip>) -> u32 {
        let chosen = match ip.is_v4() {
            _ if socket.options.device != 0 => socket.options.device,
            true => socket.options.multicast_interface,
            false => socket.options.get(SOL_IPV6, IPV6_MULTICAST_IF).unwrap_or(0) as u32,
        };
        if chosen != 0 {
            return chosen;
        }
        source
            .and_then(|source| self.interface_with(context, source))
            .unwrap_or_else(|| self.default_multicast_interface(context, ip))
    }

    /// Changes a socket's membership. With the interface index 0, it means an existing membership or else the default.
    pub(crate) fn change_membership(
        &mut self,
        context: &mut Context,
        id: SocketId,
        mut group: Group,
        change: MembershipChange,
    ) -> Result<(), Errno> {
        let socket = self.socket(id)?;
        let is_leaving = matches!(change, MembershipChange::Leave);
        if !group.ip.is_multicast() {
            return Err(if is_leaving && group.ip.is_v4() { Errno::EADDRNOTAVAIL } else { Errno::EINVAL });
        }
        if group.interface == 0 {
            let default = self.default_multicast_interface(context, group.ip);
            let joined = socket.groups.keys().filter(|joined| is_leaving && joined.ip == group.ip);
            group = joined.copied().next_back().unwrap_or(Group { interface: default, ..group });
        }
        if !is_leaving {
            self.check_interface(group.interface)?;
        }
        let Some(filter) = socket.changed_filter(group, change)? else {
            self.socket_mut(id)?.groups.remove(&group);
            self.remove_member(context, id, group);
            return Ok(());
        };
        let v4_count = socket.groups.keys().filter(|joined| joined.ip.is_v4()).count();
        let is_full = self.members.len() >= MAX_MEMBERSHIPS || (group.ip.is_v4() && v4_count >= IGMP_MAX_MEMBERSHIPS);
        if is_full && !socket.groups.contains_key(&group) {
            return Err(Errno::ENOBUFS);
        }
        self.socket_mut(id)?.groups.insert(group, filter);
        self.members.insert((group, id));
        self.update_interest(context, group);
        Ok(())
    }

    pub(super) fn remove_member(&mut self, context: &mut Context, id: SocketId, group: Group) {
        self.members.remove(&(group, id));
        self.update_interest(context, group);
    }

    fn filters_of(&self, group: Group) -> impl Iterator<Item = &SourceFilter> {
        let members = self.members.range((group, SocketId::MIN)..=(group, SocketId::MAX));
        members.filter_map(move |&(_, id)| self.sockets.get(id)?.groups.get(&group))
    }

    /// Returns whether the group's interface accepts a datagram from `source`.
    pub(super) fn accepts_multicast(&self, group: Group, source: Ip) -> bool {
        group.ip.is_all_nodes() || self.filters_of(group).any(|filter| filter.admits(source))
    }

    fn interest_in(&self, group: Group) -> Interest {
        let mut sources = BTreeSet::new();
        for filter in self.filters_of(group) {
            sources.extend(filter.sources.iter().copied());
            if filter.mode == FilterMode::Exclude || sources.len() > MAX_REPORTED_SOURCES {
                return Interest::AnySource;
            }
        }
        Interest::Sources(sources.into_iter().collect())
    }

    fn update_interest(&mut self, context: &mut Context, group: Group) {
        if group.interface == NIC_INDEX {
            let interest = self.interest_in(group);
            self.with_ip(context, |ip, io| ip.set_interest(io, group.ip, interest));
        }
    }
}
