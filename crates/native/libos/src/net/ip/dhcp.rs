//! The DHCP client.
//!
//! Source: RFC 2131, 4.4; RFC 2132.

use crate::net::address::Ip;
use crate::net::ip::packet::{Header, UDP};
use crate::net::ip::routes::Ipv4Config;
use crate::net::ip::{Event, Io, IpLayer, MTU, SECOND};
use alloc::vec;
use alloc::vec::Vec;
use core::net::Ipv4Addr;
use serde::{Deserialize, Serialize};
use smoltcp::wire::{DHCP_CLIENT_PORT, DHCP_SERVER_PORT, DhcpMessageType, DhcpPacket, DhcpRepr, EthernetAddress};

/// The subnet mask, the router and the DNS servers.
const PARAMETERS: [u8; 3] = [1, 3, 6];
/// Relays may drop shorter messages (RFC 1542, 2.1).
const MIN_MESSAGE_BYTES: usize = 300;
const MAX_BACKOFF: u32 = 6;
const MAX_REQUESTS: u32 = 4;
const MIN_RENEWAL_INTERVAL: u64 = 60 * SECOND;
const DEFAULT_LEASE_SECONDS: u32 = 120;

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
enum State {
    #[default]
    Selecting,
    Requesting {
        server: Ipv4Addr,
        address: Ipv4Addr,
    },
    Bound {
        server: Ipv4Addr,
        rebind_at: u64,
        expiry: u64,
    },
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct DhcpClient {
    state: State,
    transaction: u32,
    /// The messages sent in this state.
    attempts: u32,
    pub(super) send_at: u64,
    resolvers: Vec<Ipv4Addr>,
}

impl DhcpClient {
    /// Repeats an unanswered message now, unless there is a lease.
    pub(super) fn retry(&mut self, now: u64) {
        if !matches!(self.state, State::Bound { .. }) {
            self.send_at = now;
        }
    }
}

impl IpLayer {
    pub(super) fn send_dhcp_if_due(&mut self, io: &mut Io<'_>) {
        let Some(mut client) = self.dhcp.take_if(|client| client.send_at <= io.now) else { return };
        match client.state {
            State::Requesting { .. } if client.attempts >= MAX_REQUESTS => client = DhcpClient::default(),
            State::Bound { expiry, .. } if expiry <= io.now => {
                client = DhcpClient::default();
                self.routes.v4 = None;
            }
            _ => {}
        }
        if client.attempts == 0 && !matches!(client.state, State::Requesting { .. }) {
            client.transaction = self.next_id();
        }
        let own = self.routes.v4.map_or(Ipv4Addr::UNSPECIFIED, |config| config.address.into());
        let mut message = self.dhcp_request(client.transaction, own);
        let mut to = Ipv4Addr::BROADCAST;
        client.send_at = io.now.saturating_add(SECOND << client.attempts.min(MAX_BACKOFF));
        client.attempts = client.attempts.saturating_add(1);
        match client.state {
            State::Selecting => message.message_type = DhcpMessageType::Discover,
            State::Requesting { server, address } => {
                message.server_identifier = Some(server);
                message.requested_ip = Some(address);
            }
            State::Bound { server, rebind_at, expiry } => {
                let end = if io.now < rebind_at { rebind_at } else { expiry };
                to = if io.now < rebind_at { server } else { to };
                client.send_at = io.now.saturating_add(((end - io.now) / 2).max(MIN_RENEWAL_INTERVAL)).min(end);
            }
        }
        self.dhcp = Some(client);
        let mut bytes = vec![0; message.buffer_len().max(MIN_MESSAGE_BYTES)];
        if message.emit(&mut DhcpPacket::new_unchecked(&mut bytes)).is_ok() {
            let header = Header::new(Ip::v4(own.octets()), Ip::v4(to.octets()), UDP);
            self.send_udp(io, &header, [DHCP_CLIENT_PORT, DHCP_SERVER_PORT], &bytes, true);
        }
    }

    fn dhcp_request(&self, transaction_id: u32, client_ip: Ipv4Addr) -> DhcpRepr<'static> {
        DhcpRepr {
            message_type: DhcpMessageType::Request,
            transaction_id,
            secs: 0,
            client_hardware_address: EthernetAddress(self.mac),
            client_ip,
            your_ip: Ipv4Addr::UNSPECIFIED,
            server_ip: Ipv4Addr::UNSPECIFIED,
            router: None,
            subnet_mask: None,
            relay_agent_ip: Ipv4Addr::UNSPECIFIED,
            broadcast: false,
            requested_ip: None,
            client_identifier: Some(EthernetAddress(self.mac)),
            server_identifier: None,
            parameter_request_list: Some(&PARAMETERS),
            dns_servers: None,
            max_size: Some(MTU as u16),
            lease_duration: None,
            renew_duration: None,
            rebind_duration: None,
            additional_options: &[],
        }
    }

    /// Processes a server's message. Returns `None` if it is ignored.
    pub(super) fn handle_dhcp(&mut self, io: &mut Io<'_>, bytes: &[u8]) -> Option<()> {
        let packet = DhcpPacket::new_checked(bytes).ok()?;
        let message = DhcpRepr::parse(&packet).ok()?;
        let client = self.dhcp.as_mut()?;
        if (message.transaction_id, message.client_hardware_address.0) != (client.transaction, self.mac) {
            return None;
        }
        let server = message.server_identifier?;
        let address = message.your_ip;
        let is_usable =
            |ip: &Ipv4Addr| !(ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || ip.is_broadcast());
        match (client.state, message.message_type) {
            (State::Selecting, DhcpMessageType::Offer) if is_usable(&address) => {
                client.state = State::Requesting { server, address };
                client.attempts = 0;
                client.send_at = io.now;
                self.send_dhcp_if_due(io);
            }
            (State::Selecting, _) => return None,
            (_, DhcpMessageType::Ack) if is_usable(&address) => {
                let prefix = message.subnet_mask?.to_bits().leading_ones() as u8;
                let lease = u64::from(message.lease_duration.unwrap_or(DEFAULT_LEASE_SECONDS).max(2)) * SECOND;
                let time = |seconds: Option<u32>, default: u64| {
                    let given = seconds.map(|it| u64::from(it) * SECOND).filter(|it| (1..lease).contains(it));
                    io.now.saturating_add(given.unwrap_or(default))
                };
                let rebind_at = time(message.rebind_duration, lease / 8 * 7);
                let expiry = time(None, lease);
                client.state = State::Bound { server, rebind_at, expiry };
                client.attempts = 0;
                client.send_at = time(message.renew_duration, lease / 2);
                let gateway = message.router.filter(is_usable).map(|ip| ip.octets());
                let old = self.routes.v4.replace(Ipv4Config { address: address.octets(), prefix, gateway });
                let resolvers: Vec<_> = message.dns_servers.into_iter().flatten().collect();
                if old != self.routes.v4 || resolvers != client.resolvers {
                    client.resolvers.clone_from(&resolvers);
                    self.events.push_back(Event::Configured { resolvers });
                }
            }
            (_, DhcpMessageType::Nak) => {
                *client = DhcpClient { send_at: io.now.saturating_add(SECOND), ..DhcpClient::default() };
                self.routes.v4 = None;
            }
            _ => return None,
        }
        Some(())
    }
}
