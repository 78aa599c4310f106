//! The multicast groups that the NIC receives, and the IGMP and MLD reports that make the network forward them.
//!
//! A report names one group. It asks for all sources unless every socket has listed the sources that it wants; the
//! sockets filter the rest.
//!
//! Source: RFC 3376 and RFC 2236 (IGMP); RFC 3810 and RFC 2710 (MLD).

use crate::net::address::Ip;
use crate::net::ip::ndp::{link_multicast, solicited_node};
use crate::net::ip::packet::{HOP_BY_HOP, Header, ICMPV6, IGMP, bytes_at};
use crate::net::ip::{Io, IpLayer, MILLISECOND, SECOND};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};
use smoltcp::wire::{IPV4_HEADER_LEN, Ipv4Packet};

/// The most sources in one report.
pub(crate) const MAX_REPORTED_SOURCES: usize = 64;
/// Beyond this, changes are reported only once.
const MAX_PENDING_CHANGES: usize = 4096;
const REPEAT_INTERVAL: u64 = SECOND;
/// The shortest maximum response time of IGMP. A response within it suits every query.
const MAX_RESPONSE_DELAY: u64 = 100 * MILLISECOND;
/// How long the older protocol is used after a query in that version.
const OLDER_QUERIER_TIMEOUT: u64 = 260 * SECOND;

const IGMP_QUERY: u8 = 0x11;
const IGMP_V2_REPORT: u8 = 0x16;
const IGMP_V2_LEAVE: u8 = 0x17;
const IGMP_V3_REPORT: u8 = 0x22;
const IGMP_V2_LEN: usize = 8;
pub(super) const MLD_QUERY: u8 = 130;
const MLD_V1_REPORT: u8 = 131;
const MLD_V1_DONE: u8 = 132;
const MLD_V2_REPORT: u8 = 143;
const MLD_V1_LEN: usize = 24;

const MODE_IS_INCLUDE: u8 = 1;
const MODE_IS_EXCLUDE: u8 = 2;
const CHANGE_TO_INCLUDE: u8 = 3;
const CHANGE_TO_EXCLUDE: u8 = 4;

const ALL_ROUTERS: u8 = 2;
const ALL_REPORT_ROUTERS: u8 = 22;
const ROUTER_ALERT_V4: [u8; 4] = [0x94, 4, 0, 0];
const ROUTER_ALERT_V6: [u8; 8] = [ICMPV6, 0, 5, 2, 0, 0, 1, 0];
const INTERNETWORK_CONTROL: u8 = 0xc0;

/// What the sockets together want of a group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Interest {
    AnySource,
    /// At most [`MAX_REPORTED_SOURCES`]. Without any, the group is left.
    Sources(Vec<Ip>),
}

impl Interest {
    const NONE: Self = Self::Sources(Vec::new());
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Reason {
    Change,
    Query,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Groups {
    joined: BTreeMap<Ip, Interest>,
    /// The reports that are due at `report_at`.
    pending: BTreeMap<Ip, Reason>,
    pub(super) report_at: Option<u64>,
    igmp_v2_until: u64,
    mld_v1_until: u64,
}

impl Groups {
    fn schedule(&mut self, group: Ip, reason: Reason, time: u64) {
        let pending = self.pending.entry(group).or_insert(reason);
        if reason == Reason::Change {
            *pending = reason;
        }
        self.report_at = Some(self.report_at.map_or(time, |earlier| earlier.min(time)));
    }
}

/// Returns the 4 or 16 bytes of an address.
fn octets(ip: &Ip) -> &[u8] {
    if ip.is_v4() { &ip.0[12..] } else { &ip.0 }
}

/// Returns the link's group with this last byte, in the IP version of `like`.
fn link_group(like: Ip, number: u8) -> Ip {
    if like.is_v4() { Ip::v4([224, 0, 0, number]) } else { link_multicast(number.into()) }
}

/// Encodes a report of IGMPv3 or MLDv2.
fn encode_report(group: Ip, interest: &Interest, reason: Reason) -> Vec<u8> {
    let (record_type, sources) = match (interest, reason) {
        (Interest::AnySource, Reason::Query) => (MODE_IS_EXCLUDE, &[][..]),
        (Interest::AnySource, Reason::Change) => (CHANGE_TO_EXCLUDE, &[][..]),
        (Interest::Sources(sources), Reason::Query) => (MODE_IS_INCLUDE, &sources[..]),
        (Interest::Sources(sources), Reason::Change) => (CHANGE_TO_INCLUDE, &sources[..]),
    };
    let kind = if group.is_v4() { IGMP_V3_REPORT } else { MLD_V2_REPORT };
    let mut message = Vec::from([kind, 0, 0, 0, 0, 0, 0, 1, record_type, 0, 0, sources.len() as u8]);
    message.extend(octets(&group));
    message.extend(sources.iter().flat_map(octets));
    message
}

/// Encodes a message of IGMPv2 or MLDv1.
fn encode_older_report(group: Ip, is_leaving: bool) -> Vec<u8> {
    let start: &[u8] = match group.is_v4() {
        true => &[if is_leaving { IGMP_V2_LEAVE } else { IGMP_V2_REPORT }, 0, 0, 0],
        false => &[if is_leaving { MLD_V1_DONE } else { MLD_V1_REPORT }, 0, 0, 0, 0, 0, 0, 0],
    };
    [start, octets(&group)].concat()
}

impl IpLayer {
    /// Returns the group through which neighbors find all IPv6 addresses of this NIC.
    fn own_solicited_node(&self) -> Ip {
        solicited_node(self.link_local_address())
    }

    pub(super) fn is_member(&self, group: Ip) -> bool {
        group.is_all_nodes() || group == self.own_solicited_node() || self.groups.joined.contains_key(&group)
    }

    /// Joins or leaves a group, or changes its sources.
    pub(crate) fn set_interest(&mut self, io: &mut Io<'_>, group: Ip, interest: Interest) {
        let is_unchanged = *self.groups.joined.get(&group).unwrap_or(&Interest::NONE) == interest;
        if is_unchanged || group.is_all_nodes() || group.is_interface_local() || group == self.own_solicited_node() {
            return;
        }
        if interest == Interest::NONE {
            self.groups.joined.remove(&group);
        } else {
            self.groups.joined.insert(group, interest);
        }
        self.report_group(io, group, Reason::Change);
        if self.groups.pending.len() < MAX_PENDING_CHANGES {
            self.groups.schedule(group, Reason::Change, io.now.saturating_add(REPEAT_INTERVAL));
        }
    }

    fn reported_groups(&self) -> Vec<Ip> {
        self.groups.joined.keys().copied().chain([self.own_solicited_node()]).collect()
    }

    /// Tells switches where the groups' member is now.
    pub(super) fn announce_groups(&mut self, io: &mut Io<'_>) {
        for group in self.reported_groups() {
            self.report_group(io, group, Reason::Change);
        }
    }

    pub(super) fn report_groups_if_due(&mut self, io: &mut Io<'_>) {
        if self.groups.report_at.take_if(|time| *time <= io.now).is_some() {
            for (group, reason) in core::mem::take(&mut self.groups.pending) {
                self.report_group(io, group, reason);
            }
        }
    }

    /// Schedules the responses to an IGMP or MLD query. Returns `None` if the message is ignored.
    pub(super) fn handle_query(&mut self, io: &mut Io<'_>, header: &Header, message: &[u8]) -> Option<()> {
        let is_v4 = header.to.is_v4();
        let is_query = if is_v4 { message.first() == Some(&IGMP_QUERY) } else { header.from.is_link_local() };
        if !is_query || header.checksum(message) != 0 {
            return None;
        }
        let queried = if is_v4 { Ip::v4(bytes_at(message, 4)?) } else { Ip(bytes_at(message, 8)?) };
        let older_until = io.now.saturating_add(OLDER_QUERIER_TIMEOUT);
        match (is_v4, message.len()) {
            (true, IGMP_V2_LEN) => self.groups.igmp_v2_until = older_until,
            (false, MLD_V1_LEN) => self.groups.mld_v1_until = older_until,
            _ => {}
        }
        let time = io.now.saturating_add(1 + u64::from(self.next_id()) % MAX_RESPONSE_DELAY);
        for group in self.reported_groups() {
            if group.is_v4() == is_v4 && (queried.is_any() || queried == group) {
                self.groups.schedule(group, Reason::Query, time);
            }
        }
        Some(())
    }

    fn report_group(&mut self, io: &mut Io<'_>, group: Ip, reason: Reason) {
        if !group.is_v4() && !self.has_ipv6 {
            return;
        }
        let unlisted = if group == self.own_solicited_node() { Interest::AnySource } else { Interest::NONE };
        let interest = self.groups.joined.get(&group).unwrap_or(&unlisted);
        let older_until = if group.is_v4() { self.groups.igmp_v2_until } else { self.groups.mld_v1_until };
        if io.now >= older_until {
            let message = encode_report(group, interest, reason);
            self.send_report(io, link_group(group, ALL_REPORT_ROUTERS), message);
        } else if *interest == Interest::NONE {
            self.send_report(io, link_group(group, ALL_ROUTERS), encode_older_report(group, true));
        } else {
            self.send_report(io, group, encode_older_report(group, false));
        }
    }

    /// Fills in the checksum of a message, and sends it with the router alert option.
    fn send_report(&mut self, io: &mut Io<'_>, to: Ip, mut message: Vec<u8>) {
        let own_v4 = Ip::v4(self.routes.v4.map_or([0; 4], |config| config.address));
        let header = match to.is_v4() {
            true => Header { from: own_v4, to, protocol: IGMP, hop_limit: 1, traffic_class: INTERNETWORK_CONTROL },
            false => Header { hop_limit: 1, ..Header::new(self.link_local_address(), to, ICMPV6) },
        };
        header.fill_checksum(&mut message);
        if to.is_v4() {
            let mut frame = header.frame(&[&ROUTER_ALERT_V4[..], &message].concat(), None);
            let mut packet = Ipv4Packet::new_unchecked(frame.packet_mut());
            packet.set_header_len((IPV4_HEADER_LEN + ROUTER_ALERT_V4.len()) as u8);
            packet.fill_checksum();
            self.send_frame(io, to, frame);
        } else {
            *io.counters.v6.icmp_sent.entry(message[0]).or_default() += 1;
            let payload = [&ROUTER_ALERT_V6[..], &message].concat();
            self.send_frame(io, to, Header { protocol: HOP_BY_HOP, ..header }.frame(&payload, None));
        }
    }
}
