//! The DHCP server. Performs no I/O; the caller supplies the time.
//!
//! ```text
//!  free ── offered ── leased ──► expired: kept for its MAC until another client needs it
//!            └─ not accepted ──────►┘
//! ```
//!
//! A guest keeps its address across restarts and failovers, and the first guest gets the first address. An
//! exhausted pool reuses the oldest expired lease whose address is not in use. After the switch restarts, a
//! guest can request its old address if it is still free.
//!
//! Invariants: addresses and MACs map one to one. There are at most [`MAX_LEASES`] leases, and
//! [`MAX_LEASES_PER_PORT`] per port. A client can make requests only for its own MAC. Source: RFC 2131, 4.3
//! (server behaviour), RFC 2132 (options).

use crate::config::{Config, MacAddr, Subnet};
use crate::fabric::PortId;
use smoltcp::wire::{DhcpMessageType as Message, DhcpOption, DhcpPacket, DhcpRepr, EthernetAddress};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

/// The server's and the client's UDP ports.
pub(crate) const SERVER_PORT: u16 = 67;
pub(crate) const CLIENT_PORT: u16 = 68;
/// Clients renew after half of this time.
const LEASE_TIME: Duration = Duration::from_secs(3600);
/// How long an offered address stays reserved.
const OFFER_TIME: Duration = Duration::from_secs(60);
/// How long an address is withheld after a client reports a conflict.
const DECLINE_HOLD_TIME: Duration = LEASE_TIME;
/// Includes expired leases.
const MAX_LEASES: usize = 1024;
/// Counts only unexpired leases.
const MAX_LEASES_PER_PORT: usize = 16;
/// The BOOTP message length. Some clients reject shorter messages (RFC 1542, 2.1).
const MIN_MESSAGE_BYTES: usize = 300;
/// The capacity of smoltcp's list.
const MAX_DNS_SERVERS: usize = 3;
const OPTION_DOMAIN_NAME: u8 = 15;

/// A reply's UDP payload and destination.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) mac: MacAddr,
    pub(crate) address: Ipv4Addr,
    pub(crate) payload: Vec<u8>,
    /// The binding that this reply confirms, if any.
    pub(crate) binding: Option<(Ipv4Addr, MacAddr)>,
}

/// The server and its leases.
#[derive(Debug)]
pub(crate) struct DhcpServer {
    subnet: Subnet,
    gateway: Ipv4Addr,
    dns: Option<Ipv4Addr>,
    options: Options,
    pool_start: Ipv4Addr,
    reserved: BTreeMap<MacAddr, Ipv4Addr>,
    leases: BTreeMap<Ipv4Addr, Lease>,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    /// `None` after a DHCPDECLINE.
    mac: Option<MacAddr>,
    port: PortId,
    expires_at: Instant,
}

struct RequestContext<'a> {
    mac: MacAddr,
    port: PortId,
    /// Returns whether a different MAC uses the address.
    is_taken: &'a dyn Fn(Ipv4Addr, MacAddr) -> bool,
    now: Instant,
}

impl DhcpServer {
    /// Creates the server, or returns `None` if DHCP is disabled.
    pub(crate) fn new(config: &Config, dns: Option<Ipv4Addr>) -> Option<Self> {
        Some(Self {
            subnet: config.subnet,
            gateway: config.gateway,
            dns,
            options: Options {
                server: config.gateway,
                router: Some(config.gateway),
                mask: config.subnet.mask(),
                dns: Vec::from_iter(dns),
                domain: None,
                lease_seconds: LEASE_TIME.as_secs() as u32,
            },
            pool_start: config.dhcp_first?,
            reserved: config.reservations.iter().copied().collect(),
            leases: BTreeMap::new(),
        })
    }

    /// Handles a DHCP message from `sender`. `is_taken` returns whether a different MAC uses an address.
    pub(crate) fn handle(
        &mut self,
        payload: &[u8],
        sender: (PortId, MacAddr),
        is_taken: impl Fn(Ipv4Addr, MacAddr) -> bool,
        now: Instant,
    ) -> Option<Reply> {
        let packet = DhcpPacket::new_checked(payload).ok()?;
        let request = DhcpRepr::parse(&packet).ok()?;
        let (port, mac) = sender;
        if request.client_hardware_address.0 != mac || !EthernetAddress(mac).is_unicast() {
            return None;
        }
        let context = RequestContext { mac, port, is_taken: &is_taken, now };
        match request.message_type {
            Message::Discover => {
                let address = self.address_for(&context, request.requested_ip, OFFER_TIME)?;
                Some(self.options.reply(&request, Message::Offer, Some(address)))
            }
            Message::Request => self.handle_request(&request, &context),
            Message::Inform => Some(self.options.reply(&request, Message::Ack, None)),
            Message::Decline => {
                self.decline(&context, request.requested_ip);
                None
            }
            Message::Release => {
                // Expire the lease but keep it, because the client may return.
                if let Some(lease) = self.lease_of(mac).and_then(|address| self.leases.get_mut(&address)) {
                    lease.expires_at = now;
                }
                None
            }
            _ => None,
        }
    }

    /// Handles DHCPREQUEST: accepting an offer, renewing or rebooting (RFC 2131, 4.3.2).
    fn handle_request(&mut self, request: &DhcpRepr<'_>, context: &RequestContext<'_>) -> Option<Reply> {
        if request.server_identifier.is_some_and(|server| server != self.gateway) {
            return None;
        }
        let wanted = request.requested_ip.unwrap_or(request.client_ip);
        match self.address_for(context, Some(wanted), LEASE_TIME) {
            Some(address) if address == wanted => Some(self.options.reply(request, Message::Ack, Some(address))),
            _ => Some(self.options.reply(request, Message::Nak, None)),
        }
    }

    fn lease_of(&self, mac: MacAddr) -> Option<Ipv4Addr> {
        self.leases.iter().find(|(_, lease)| lease.mac == Some(mac)).map(|(&address, _)| address)
    }

    /// Leases an address for at least `duration`. In order of preference: the client's current lease, its reservation,
    /// the requested address, the first unused address, the oldest expired lease.
    fn address_for(
        &mut self,
        context: &RequestContext<'_>,
        requested: Option<Ipv4Addr>,
        duration: Duration,
    ) -> Option<Ipv4Addr> {
        let RequestContext { mac, port, now, .. } = *context;
        let expires_at = now + duration;
        let old = self.lease_of(mac);
        if let Some(address) = old
            && !(context.is_taken)(address, mac)
            && let Some(lease) = self.leases.get_mut(&address)
        {
            lease.port = port;
            lease.expires_at = lease.expires_at.max(expires_at);
            return Some(address);
        }
        let is_other_lease_on_port =
            |lease: &&Lease| lease.port == port && lease.expires_at > now && lease.mac != Some(mac);
        if self.leases.values().filter(is_other_lease_on_port).count() >= MAX_LEASES_PER_PORT {
            return None;
        }
        let free = |address: &Ipv4Addr| self.is_free(context, *address);
        let reserved = self.reserved.get(&mac).copied().filter(|address| {
            !(context.is_taken)(*address, mac) && self.leases.get(address).is_none_or(|l| l.expires_at <= now)
        });
        let requested = requested.filter(|address| *address >= self.pool_start).filter(free);
        let address = reserved.or(requested).or_else(|| self.first_free(context))?;
        if self.leases.len() >= MAX_LEASES && !self.leases.contains_key(&address) {
            let oldest = self.leases.iter().filter(|(_, lease)| lease.expires_at <= now);
            let oldest = oldest.min_by_key(|(_, lease)| lease.expires_at).map(|(&address, _)| address)?;
            self.leases.remove(&oldest);
        }
        if let Some(old) = old {
            self.leases.remove(&old);
        }
        self.leases.insert(address, Lease { mac: Some(mac), port, expires_at });
        Some(address)
    }

    fn first_free(&self, context: &RequestContext<'_>) -> Option<Ipv4Addr> {
        let pool = self.pool_start.to_bits()..self.subnet.broadcast().to_bits();
        // Bound the scan in large subnets.
        let mut pool = pool.map(Ipv4Addr::from).take(2 * MAX_LEASES);
        let unused = pool.find(|address| !self.leases.contains_key(address) && self.is_free(context, *address));
        unused.or_else(|| {
            let expired = self.leases.iter().filter(|(address, _)| self.is_free(context, **address));
            expired.min_by_key(|(_, lease)| lease.expires_at).map(|(&address, _)| address)
        })
    }

    fn is_free(&self, context: &RequestContext<'_>, address: Ipv4Addr) -> bool {
        let is_gateway = address == self.gateway || Some(address) == self.dns;
        let reserved = self.reserved.values().any(|&reserved| reserved == address);
        let leased = self.leases.get(&address).is_some_and(|lease| lease.expires_at > context.now);
        self.subnet.has_host(address)
            && !is_gateway
            && !reserved
            && !leased
            && !(context.is_taken)(address, context.mac)
    }

    fn decline(&mut self, context: &RequestContext<'_>, address: Option<Ipv4Addr>) {
        if let Some(lease) = address.and_then(|address| self.leases.get_mut(&address))
            && lease.mac == Some(context.mac)
        {
            lease.mac = None;
            lease.expires_at = context.now + DECLINE_HOLD_TIME;
        }
    }
}

/// What a reply tells a client besides its address.
#[derive(Debug)]
pub(super) struct Options {
    pub(super) server: Ipv4Addr,
    pub(super) router: Option<Ipv4Addr>,
    pub(super) mask: Ipv4Addr,
    pub(super) dns: Vec<Ipv4Addr>,
    pub(super) domain: Option<&'static str>,
    pub(super) lease_seconds: u32,
}

impl Options {
    /// Builds a reply and chooses its destination (RFC 2131, table 3 and 4.1).
    pub(super) fn reply(&self, request: &DhcpRepr<'_>, message: Message, address: Option<Ipv4Addr>) -> Reply {
        let is_nak = message == Message::Nak;
        let domain = self.domain.map(|name| DhcpOption { kind: OPTION_DOMAIN_NAME, data: name.as_bytes() });
        let repr = DhcpRepr {
            message_type: message,
            transaction_id: request.transaction_id,
            secs: 0,
            client_hardware_address: request.client_hardware_address,
            client_ip: if is_nak { Ipv4Addr::UNSPECIFIED } else { request.client_ip },
            your_ip: address.unwrap_or(Ipv4Addr::UNSPECIFIED),
            server_ip: Ipv4Addr::UNSPECIFIED,
            router: if is_nak { None } else { self.router },
            subnet_mask: (!is_nak).then_some(self.mask),
            relay_agent_ip: Ipv4Addr::UNSPECIFIED,
            broadcast: request.broadcast,
            requested_ip: None,
            client_identifier: request.client_identifier,
            server_identifier: Some(self.server),
            parameter_request_list: None,
            dns_servers: (!is_nak && !self.dns.is_empty())
                .then(|| self.dns.iter().copied().take(MAX_DNS_SERVERS).collect()),
            max_size: None,
            lease_duration: address.map(|_| self.lease_seconds),
            renew_duration: None,
            rebind_duration: None,
            additional_options: domain.as_slice(),
        };
        let mut payload = vec![0; repr.buffer_len().max(MIN_MESSAGE_BYTES)];
        // Cannot fail: the buffer was sized for this message.
        let _ = repr.emit(&mut DhcpPacket::new_unchecked(&mut payload[..]));
        let mac = request.client_hardware_address.0;
        let binding = if message == Message::Ack { address.map(|address| (address, mac)) } else { None };
        let unicast = if request.client_ip.is_unspecified() { address } else { Some(request.client_ip) };
        match unicast {
            Some(address) if !is_nak && !request.broadcast => Reply { mac, address, payload, binding },
            _ => Reply { mac: [0xff; 6], address: Ipv4Addr::BROADCAST, payload, binding },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fixture {
        server: DhcpServer,
        now: Instant,
        /// An address in use without a lease.
        address_in_use: Option<Ipv4Addr>,
    }

    fn server(change: impl FnOnce(&mut Config)) -> Fixture {
        let mut config = Config::new("unused".into());
        change(&mut config);
        let server = DhcpServer::new(&config, config.dns).unwrap();
        Fixture { server, now: Instant::now(), address_in_use: None }
    }

    /// Sends a message from a guest that has its own port.
    fn exchange(
        fixture: &mut Fixture,
        message: Message,
        last_octet: u8,
        requested: Option<Ipv4Addr>,
    ) -> Option<(Message, Ipv4Addr)> {
        exchange_on_port(fixture, PortId(last_octet.into()), message, last_octet, requested)
    }

    fn exchange_on_port(
        Fixture { server, now, address_in_use }: &mut Fixture,
        port: PortId,
        message: Message,
        last_octet: u8,
        requested: Option<Ipv4Addr>,
    ) -> Option<(Message, Ipv4Addr)> {
        let repr = DhcpRepr {
            message_type: message,
            transaction_id: 7,
            secs: 0,
            client_hardware_address: EthernetAddress([2, 0, 0, 0, 0, last_octet]),
            client_ip: Ipv4Addr::UNSPECIFIED,
            your_ip: Ipv4Addr::UNSPECIFIED,
            server_ip: Ipv4Addr::UNSPECIFIED,
            router: None,
            subnet_mask: None,
            relay_agent_ip: Ipv4Addr::UNSPECIFIED,
            broadcast: false,
            requested_ip: requested,
            client_identifier: None,
            server_identifier: None,
            parameter_request_list: None,
            dns_servers: None,
            max_size: None,
            lease_duration: None,
            renew_duration: None,
            rebind_duration: None,
            additional_options: &[],
        };
        let mut bytes = vec![0; repr.buffer_len()];
        repr.emit(&mut DhcpPacket::new_unchecked(&mut bytes[..])).unwrap();
        assert!(
            server.handle(&bytes, (port, [2; 6]), |_, _| false, *now).is_none(),
            "a request for another MAC is ignored"
        );
        let is_taken = |address, _| Some(address) == *address_in_use;
        let reply = server.handle(&bytes, (port, [2, 0, 0, 0, 0, last_octet]), is_taken, *now)?;
        assert!(reply.payload.len() >= MIN_MESSAGE_BYTES);
        let packet = DhcpPacket::new_checked(&reply.payload[..]).unwrap();
        let repr = DhcpRepr::parse(&packet).unwrap();
        assert_eq!(repr.transaction_id, 7);
        Some((repr.message_type, repr.your_ip))
    }

    fn ip(last_octet: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, 2, last_octet)
    }

    #[test]
    fn first_guest_keeps_first_address() {
        let mut server = server(|_| {});
        assert_eq!(exchange(&mut server, Message::Discover, 1, None), Some((Message::Offer, ip(15))));
        assert_eq!(exchange(&mut server, Message::Discover, 2, None), Some((Message::Offer, ip(16))));
        assert_eq!(exchange(&mut server, Message::Request, 1, Some(ip(15))), Some((Message::Ack, ip(15))));
        assert_eq!(exchange(&mut server, Message::Discover, 1, Some(ip(77))), Some((Message::Offer, ip(15))));
    }

    #[test]
    fn request_is_granted_only_for_free_address() {
        let mut server = server(|_| {});
        exchange(&mut server, Message::Discover, 1, None);
        let refused = Some((Message::Nak, Ipv4Addr::UNSPECIFIED));
        assert_eq!(exchange(&mut server, Message::Request, 2, Some(ip(15))), refused);
        assert_eq!(exchange(&mut server, Message::Request, 3, Some(ip(40))), Some((Message::Ack, ip(40))));
        for special_octet in [0, 2, 3, 255] {
            assert_eq!(exchange(&mut server, Message::Request, 4, Some(ip(special_octet))), refused);
        }
    }

    #[test]
    fn reservation_is_exclusive() {
        let mut server = server(|config| config.reservations = vec![([2, 0, 0, 0, 0, 9], ip(15))]);
        assert_eq!(exchange(&mut server, Message::Discover, 1, Some(ip(15))), Some((Message::Offer, ip(16))));
        assert_eq!(exchange(&mut server, Message::Discover, 9, None), Some((Message::Offer, ip(15))));
    }

    #[test]
    fn declined_address_is_not_offered_again() {
        let mut server = server(|_| {});
        exchange(&mut server, Message::Discover, 1, None);
        assert_eq!(exchange(&mut server, Message::Decline, 1, Some(ip(15))), None);
        assert_eq!(exchange(&mut server, Message::Discover, 1, None), Some((Message::Offer, ip(16))));
    }

    fn acquire_lease(server: &mut Fixture, guest: u8) -> Option<Ipv4Addr> {
        let (_, address) = exchange(server, Message::Discover, guest, None)?;
        assert_eq!(exchange(server, Message::Request, guest, Some(address)), Some((Message::Ack, address)));
        Some(address)
    }

    #[test]
    fn full_pool_reuses_only_expired_leases() {
        let mut server = server(|config| config.subnet.prefix = 27);
        for guest in 1..=16 {
            assert_eq!(acquire_lease(&mut server, guest), Some(ip(14 + guest)));
        }
        assert_eq!(acquire_lease(&mut server, 17), None);
        server.now += LEASE_TIME / 2;
        for guest in 2..=16 {
            let renewed = exchange(&mut server, Message::Request, guest, Some(ip(14 + guest)));
            assert_eq!(renewed, Some((Message::Ack, ip(14 + guest))));
        }
        server.now += LEASE_TIME / 2;
        assert_eq!(acquire_lease(&mut server, 17), Some(ip(15)), "the only lease that was not renewed");
        assert_eq!(acquire_lease(&mut server, 1), None);
    }

    #[test]
    fn expired_lease_is_kept_until_needed() {
        let mut server = server(|_| {});
        assert_eq!(acquire_lease(&mut server, 1), Some(ip(15)));
        server.now += 2 * LEASE_TIME;
        assert_eq!(acquire_lease(&mut server, 2), Some(ip(16)));
        assert_eq!(acquire_lease(&mut server, 1), Some(ip(15)));
        assert_eq!(exchange(&mut server, Message::Release, 1, None), None);
        assert_eq!(exchange(&mut server, Message::Request, 3, Some(ip(15))), Some((Message::Ack, ip(15))));
    }

    #[test]
    fn address_in_use_is_not_reassigned() {
        let mut server = server(|config| config.subnet.prefix = 27);
        for guest in 1..=16 {
            acquire_lease(&mut server, guest);
        }
        server.now += 2 * LEASE_TIME;
        server.address_in_use = Some(ip(15));
        assert_eq!(acquire_lease(&mut server, 17), Some(ip(16)));
        assert_eq!(exchange(&mut server, Message::Request, 18, Some(ip(15))).unwrap().0, Message::Nak);
    }

    #[test]
    fn offers_expire_and_are_limited_per_port() {
        let mut server = server(|_| {});
        for guest in 1..=MAX_LEASES_PER_PORT as u8 {
            assert!(exchange_on_port(&mut server, PortId(1), Message::Discover, guest, None).is_some());
        }
        assert_eq!(exchange_on_port(&mut server, PortId(1), Message::Discover, 99, None), None);
        assert!(exchange_on_port(&mut server, PortId(2), Message::Discover, 98, None).is_some());
        server.now += OFFER_TIME;
        assert!(exchange_on_port(&mut server, PortId(1), Message::Discover, 99, None).is_some());
    }
}
