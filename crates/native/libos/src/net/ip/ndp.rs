//! Neighbor discovery and stateless address autoconfiguration for IPv6.
//!
//! An address is used at once, and given up if another host claims it in response to the probe (RFC 4429).
//!
//! Source: RFC 4861; RFC 4862; RFC 4291, appendix A.

use crate::net::address::Ip;
use crate::net::ip::groups::MLD_QUERY;
use crate::net::ip::packet::{Header, ICMPV6, Mac, bytes_at, u16_at, u32_at};
use crate::net::ip::routes::{Entry, MIN_MTU_V6};
use crate::net::ip::{Event, Io, IpLayer, MTU, SECOND};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

const ROUTER_SOLICITATION: u8 = 133;
const ROUTER_ADVERTISEMENT: u8 = 134;
const NEIGHBOR_SOLICITATION: u8 = 135;
const NEIGHBOR_ADVERTISEMENT: u8 = 136;

const SOURCE_ADDRESS_OPTION: u8 = 1;
const TARGET_ADDRESS_OPTION: u8 = 2;
const PREFIX_OPTION: u8 = 3;
const MTU_OPTION: u8 = 5;

const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;
const ON_LINK: u8 = 0x80;
const AUTONOMOUS: u8 = 0x40;

/// Proves that a message has not passed a router.
const HOP_LIMIT: u8 = 255;
const PREFIX_BITS: u8 = 64;
/// The limit for each of addresses, prefixes and routers.
const MAX_ENTRIES: usize = 16;
const MAX_SOLICITATIONS: u8 = 3;
const SOLICITATION_INTERVAL: u64 = 4 * SECOND;
const DUPLICATE_DETECTION_TIME: u64 = SECOND;
/// An advertisement cannot shorten an address's life below this (RFC 4862, 5.5.3).
const MIN_REMAINING_LIFETIME: u64 = 7200 * SECOND;

pub(super) const fn link_multicast(group: u128) -> Ip {
    Ip((0xff02 << 112 | group).to_be_bytes())
}

const ALL_NODES: Ip = link_multicast(1);
const ALL_ROUTERS: Ip = link_multicast(2);
const LINK_LOCAL_PREFIX: Ip = Ip((0xfe80u128 << 112).to_be_bytes());

pub(super) fn solicited_node(ip: Ip) -> Ip {
    link_multicast(0x1_ff00_0000 | u128::from_be_bytes(ip.0) & 0xff_ffff)
}

/// The timers of autoconfiguration.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Autoconfiguration {
    /// When the next router solicitation is due, and how many were sent.
    pub(super) solicitation: Option<(u64, u8)>,
    /// Until when another host's claim removes an address.
    tentative_until: u64,
}

/// Splits options into their types and bytes. Returns `None` if one is malformed.
fn parse_options(mut bytes: &[u8]) -> Option<Vec<(u8, &[u8])>> {
    let mut options = Vec::new();
    while let &[kind, words, ..] = bytes {
        if words == 0 {
            return None;
        }
        let (option, rest) = bytes.split_at_checked(8 * usize::from(words))?;
        options.push((kind, option));
        bytes = rest;
    }
    Some(options)
}

fn find_mac(options: &[(u8, &[u8])], kind: u8) -> Option<Mac> {
    bytes_at(options.iter().find(|option| option.0 == kind)?.1, 2).filter(|mac: &Mac| mac[0] & 1 == 0)
}

fn expiry(now: u64, seconds: u32) -> u64 {
    if seconds == u32::MAX { u64::MAX } else { now.saturating_add(u64::from(seconds) * SECOND) }
}

/// Adds or replaces an entry. Returns whether it was added.
fn update(entries: &mut Vec<Entry>, new: Entry, now: u64) -> bool {
    if let Some(old) = entries.iter_mut().find(|old| (old.ip, old.prefix) == (new.ip, new.prefix)) {
        *old = new;
        return false;
    }
    let is_added = entries.len() < MAX_ENTRIES && new.valid_until > now;
    entries.extend(is_added.then_some(new));
    is_added
}

impl IpLayer {
    /// Returns the address with this NIC's modified EUI-64 identifier.
    pub(super) fn address_in(&self, prefix: Ip) -> Ip {
        let [a, b, c, d, e, f] = self.mac;
        let mut ip = prefix;
        ip.0[8..].copy_from_slice(&[a ^ 2, b, c, 0xff, 0xfe, d, e, f]);
        ip
    }

    pub(super) fn link_local_address(&self) -> Ip {
        self.address_in(LINK_LOCAL_PREFIX)
    }

    pub(super) fn start_ipv6(&mut self, io: &mut Io<'_>) {
        let ip = self.link_local_address();
        let forever = u64::MAX;
        self.add_address(io, Entry { ip, prefix: PREFIX_BITS, valid_until: forever, preferred_until: forever });
        self.autoconfiguration.solicitation = Some((io.now, 0));
    }

    /// Tells switches and neighbors where this machine's addresses are now.
    pub(super) fn announce_ipv6(&mut self, io: &mut Io<'_>) {
        for entry in self.routes.addresses.clone() {
            self.advertise(io, entry.ip, ALL_NODES, OVERRIDE);
        }
        if self.routes.routers.is_empty() {
            self.autoconfiguration.solicitation = Some((io.now, MAX_SOLICITATIONS - 1));
        }
    }

    fn add_address(&mut self, io: &mut Io<'_>, entry: Entry) {
        if update(&mut self.routes.addresses, entry, io.now) {
            self.autoconfiguration.tentative_until = io.now.saturating_add(DUPLICATE_DETECTION_TIME);
            let probe = [&[NEIGHBOR_SOLICITATION, 0, 0, 0, 0, 0, 0, 0][..], &entry.ip.0].concat();
            self.send_ndp(io, Ip::default(), solicited_node(entry.ip), probe);
        }
    }

    fn send_ndp(&mut self, io: &mut Io<'_>, from: Ip, to: Ip, message: Vec<u8>) {
        self.send_icmp(io, Header { hop_limit: HOP_LIMIT, ..Header::new(from, to, ICMPV6) }, message);
    }

    pub(super) fn solicit_router_if_due(&mut self, io: &mut Io<'_>) {
        let Some((_, count)) = self.autoconfiguration.solicitation.take_if(|(time, _)| *time <= io.now) else { return };
        let next = (io.now.saturating_add(SOLICITATION_INTERVAL), count + 1);
        self.autoconfiguration.solicitation = (next.1 < MAX_SOLICITATIONS).then_some(next);
        let message = [&[ROUTER_SOLICITATION, 0, 0, 0, 0, 0, 0, 0, SOURCE_ADDRESS_OPTION, 1][..], &self.mac].concat();
        self.send_ndp(io, self.link_local_address(), ALL_ROUTERS, message);
    }

    pub(super) fn solicit_neighbor(&mut self, io: &mut Io<'_>, target: Ip) {
        let from = self.routes.source_for(target, io.now).unwrap_or(self.link_local_address());
        let start = [NEIGHBOR_SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
        let message = [&start[..], &target.0, &[SOURCE_ADDRESS_OPTION, 1], &self.mac].concat();
        self.send_ndp(io, from, solicited_node(target), message);
    }

    fn advertise(&mut self, io: &mut Io<'_>, target: Ip, to: Ip, flags: u8) {
        let start = [NEIGHBOR_ADVERTISEMENT, 0, 0, 0, flags, 0, 0, 0];
        self.send_ndp(io, target, to, [&start[..], &target.0, &[TARGET_ADDRESS_OPTION, 1], &self.mac].concat());
    }

    /// Processes an ICMPv6 message that is neither an error nor an echo request. Returns `None` if it is ignored.
    pub(super) fn handle_ndp(&mut self, io: &mut Io<'_>, header: &Header, message: &[u8]) -> Option<()> {
        let [kind, code, _, _, flags] = bytes_at(message, 0)?;
        match kind {
            MLD_QUERY => self.handle_query(io, header, message)?,
            _ if header.hop_limit != HOP_LIMIT || code != 0 => return None,
            ROUTER_ADVERTISEMENT if header.from.is_link_local() => self.handle_router(io, header.from, message)?,
            NEIGHBOR_SOLICITATION => {
                let target = bytes_at(message, 8).map(Ip).filter(|&ip| !ip.is_v4() && self.routes.has_address(ip))?;
                let mac = find_mac(&parse_options(&message[24..])?, SOURCE_ADDRESS_OPTION);
                if header.from.is_any() {
                    self.advertise(io, target, ALL_NODES, OVERRIDE);
                } else {
                    if let Some(mac) = mac {
                        self.learn_neighbor(io, header.from, mac);
                    }
                    self.advertise(io, target, header.from, SOLICITED | OVERRIDE);
                }
            }
            NEIGHBOR_ADVERTISEMENT => {
                let target = bytes_at(message, 8).map(Ip).filter(|ip| !ip.is_v4())?;
                let known = self.neighbors.mac(target);
                let mac = find_mac(&parse_options(&message[24..])?, TARGET_ADDRESS_OPTION).or(known)?;
                if io.now < self.autoconfiguration.tentative_until && mac != self.mac {
                    self.routes.addresses.retain(|entry| entry.ip != target);
                }
                if self.neighbors.contains(target) && (flags & OVERRIDE != 0 || known.is_none_or(|it| it == mac)) {
                    self.learn_neighbor(io, target, mac);
                    self.events.extend((flags & SOLICITED == 0).then_some(Event::Announced(target)));
                }
            }
            _ => return None,
        }
        Some(())
    }

    fn handle_router(&mut self, io: &mut Io<'_>, ip: Ip, message: &[u8]) -> Option<()> {
        let valid_until = expiry(io.now, u16_at(message, 6)?.into());
        let options = parse_options(message.get(16..)?)?;
        self.autoconfiguration.solicitation = None;
        update(&mut self.routes.routers, Entry { ip, prefix: 0, valid_until, preferred_until: valid_until }, io.now);
        if let Some(mac) = find_mac(&options, SOURCE_ADDRESS_OPTION) {
            self.learn_neighbor(io, ip, mac);
        }
        for (kind, option) in options {
            if kind == PREFIX_OPTION {
                self.handle_prefix(io, option);
            } else if kind == MTU_OPTION
                && let Some(mtu @ MIN_MTU_V6..=MTU) = u32_at(option, 4).map(|mtu| mtu as usize)
            {
                self.routes.mtu_v6 = Some(mtu);
            }
        }
        self.routes.handle_timeout(io.now);
        Some(())
    }

    fn handle_prefix(&mut self, io: &mut Io<'_>, option: &[u8]) -> Option<()> {
        let [prefix, flags] = bytes_at(option, 2)?;
        let ip = Ip(bytes_at(option, 16)?);
        let [valid_until, preferred_until] = [u32_at(option, 4)?, u32_at(option, 8)?].map(|it| expiry(io.now, it));
        if ip.is_link_local() || ip.is_multicast() || ip.0[0] == 0 || prefix > 128 || preferred_until > valid_until {
            return None;
        }
        let entry = Entry { ip, prefix, valid_until, preferred_until };
        if flags & ON_LINK != 0 {
            update(&mut self.routes.prefixes, entry, io.now);
        }
        if flags & AUTONOMOUS != 0 && prefix == PREFIX_BITS {
            let ip = self.address_in(ip);
            let old = self.routes.addresses.iter().find(|old| old.ip == ip).map_or(0, |old| old.valid_until);
            let valid_until = valid_until.max(old.min(io.now.saturating_add(MIN_REMAINING_LIFETIME)));
            self.add_address(io, Entry { ip, valid_until, ..entry });
        }
        Some(())
    }
}
