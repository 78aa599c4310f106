//! Routing between the gateways of a cluster. Performs no I/O.
//!
//! A primary registers its workload and generation (failover number) on a port of its own host's gateway. Each gateway
//! advertises its own address and these registrations on its links to all other gateways, as [`MacRegistration`]s whose
//! MAC encodes the IPv4 address; generation 0 withdraws one. Nothing is learned from traffic, and nothing is flooded.
//!
//! A gateway that has no link to a host asks all others to *relay* for it. Each one that has such a link confirms the
//! request, repeats that host's advertisements, and forwards frames in both directions. These messages are registrations
//! too, whose MAC has another prefix.
//!
//! An *ingress gateway* has links to the members' gateways without being a member. It advertises only its own address,
//! which lies outside the subnet, and takes no part in relaying.
//!
//! Invariants: an address leads to the newest generation that is attached anywhere, and only if the directory gives
//! that address to that workload's name. A guest can use only its own source address. A relay forwards only over a
//! direct route, and never repeats what another relay has advertised.

use crate::config::{MacAddr, Subnet};
use crate::fabric::PortId;
use crate::gateway::mac_of;
use crate::wire::MacRegistration;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// The MAC of a request to relay for the host that the registration names, and of the confirmation.
const RELAY_REQUEST: MacAddr = [0x52, 0x57, 0, 0, 0, 0];
const RELAY_OFFER: MacAddr = [0x52, 0x58, 0, 0, 0, 0];
/// The second byte of the MAC in an advertisement that a relay repeats.
const RELAYED_PREFIX: u8 = 0x56;
/// The most requests, and the most confirmations, that a gateway keeps from all links.
const MAX_RELAY_ENTRIES: usize = 1 << 16;
/// The bound of [`Mesh::gateways`]. Kubernetes supports 5,000 nodes.
const MAX_GATEWAYS: usize = 1 << 13;

/// Where an address is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Route {
    /// At a replica on this host, whose NIC has this MAC.
    Local(PortId, MacAddr),
    /// On the host at the other end of this link.
    Link(PortId),
    /// On a host to which the other end of this link relays.
    Relayed(PortId),
}

/// The result of [`Mesh::update`].
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// The workloads that have a new route.
    pub(crate) moved: Vec<(Ipv4Addr, Route)>,
    /// The workloads whose guest has started anew, and so has none of its earlier connections.
    pub(crate) booted: Vec<Ipv4Addr>,
    /// What to send on every link.
    pub(crate) advertisements: Vec<MacRegistration>,
    /// What to send on one link.
    pub(crate) relay_messages: Vec<(PortId, MacRegistration)>,
}

#[derive(Debug)]
pub(crate) struct Mesh {
    address: Ipv4Addr,
    subnet: Subnet,
    members: BTreeMap<Ipv4Addr, Vec<u8>>,
    /// The host at the other end of each link. Two gateways that connect at the same time have two links.
    pub(crate) links: BTreeMap<PortId, String>,
    /// The links of ingress gateways, each with that gateway's address once it is known.
    pub(crate) ingress_links: BTreeMap<PortId, Option<Ipv4Addr>>,
    /// The addresses of the other gateways, configured or learned. Without a route, their clients may still be connected.
    pub(crate) gateways: BTreeSet<Ipv4Addr>,
    local: BTreeMap<PortId, MacRegistration>,
    remote: BTreeMap<(Ipv4Addr, PortId), MacRegistration>,
    /// Like `remote`, for the advertisements that a relay has repeated.
    relayed: BTreeMap<(Ipv4Addr, PortId), MacRegistration>,
    /// The names of the other hosts.
    pub(crate) peers: BTreeSet<String>,
    /// The hosts for which the other end of each link has requested a relay, and those for which it relays.
    relay_requests: BTreeSet<(PortId, String)>,
    relay_offers: BTreeSet<(PortId, String)>,
    /// The relay messages that were sent and not withdrawn, by link, MAC and name.
    relay_messages: BTreeMap<(PortId, MacAddr, Vec<u8>), MacRegistration>,
    advertised: BTreeMap<Ipv4Addr, MacRegistration>,
    routes: BTreeMap<Ipv4Addr, Route>,
    /// The workloads that have had a route since this process started.
    reached: BTreeSet<Ipv4Addr>,
    /// The process that last started each address's guest.
    boots: BTreeMap<Ipv4Addr, [u8; 8]>,
    /// See [`crate::Directory::stopped`].
    pub(crate) stopped: BTreeSet<Ipv4Addr>,
}

/// The inverse of [`mac_of`].
pub(crate) fn address_of(mac: MacAddr) -> Option<Ipv4Addr> {
    let [_, _, octets @ ..] = mac;
    Some(octets.into()).filter(|address| mac_of(*address) == mac)
}

/// Returns the advertisement of a gateway (generation 1), or a withdrawal (generation 0).
fn nameless(address: Ipv4Addr, generation: u64) -> MacRegistration {
    MacRegistration { generation, instance: [0; 8], mac: mac_of(address), has_booted: false, workload: Vec::new() }
}

impl Mesh {
    /// `address` is this gateway's own.
    pub(crate) fn new(address: Ipv4Addr, subnet: Subnet) -> Self {
        Self {
            address,
            subnet,
            members: Default::default(),
            links: Default::default(),
            ingress_links: Default::default(),
            gateways: Default::default(),
            local: Default::default(),
            remote: Default::default(),
            relayed: Default::default(),
            peers: Default::default(),
            relay_requests: Default::default(),
            relay_offers: Default::default(),
            relay_messages: Default::default(),
            advertised: Default::default(),
            routes: Default::default(),
            reached: Default::default(),
            boots: Default::default(),
            stopped: Default::default(),
        }
    }

    pub(crate) fn route(&self, address: Ipv4Addr) -> Option<Route> {
        self.routes.get(&address).copied()
    }

    /// Returns the addresses of all workloads.
    pub(crate) fn members(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.members.keys().copied()
    }

    /// Returns the workloads whose primaries are on this host.
    pub(crate) fn local_guests(&self) -> BTreeSet<Ipv4Addr> {
        self.advertised.keys().filter(|guest| matches!(self.route(**guest), Some(Route::Local(..)))).copied().collect()
    }

    /// Returns the gateways of the other members that have a route.
    pub(crate) fn routed_gateways(&self) -> BTreeSet<Ipv4Addr> {
        let is_gateway = |address: &Ipv4Addr| self.subnet.contains(*address) && !self.members.contains_key(address);
        self.routes.keys().copied().filter(is_gateway).collect()
    }

    /// Returns whether `port` has a replica of the workload with `address`, of any generation.
    pub(crate) fn is_registered_for(&self, port: PortId, address: Ipv4Addr) -> bool {
        self.local.get(&port).is_some_and(|local| self.members.get(&address) == Some(&local.workload))
    }

    /// Returns whether `address` belongs to a workload that has no route now but should run, as during a failover.
    pub(crate) fn is_awaited(&self, address: Ipv4Addr) -> bool {
        self.members.contains_key(&address) && self.route(address).is_none() && !self.stopped.contains(&address)
    }

    /// Replaces the directory. Returns the addresses that have lost their workload.
    pub(crate) fn set_members(&mut self, members: BTreeMap<String, Ipv4Addr>) -> Vec<Ipv4Addr> {
        let members = members.into_iter().map(|(name, address)| (address, name.into_bytes())).collect();
        let mut old = std::mem::replace(&mut self.members, members);
        old.retain(|address, name| self.members.get(address) != Some(name));
        self.reached.retain(|address| !old.contains_key(address));
        self.gateways.retain(|address| !self.members.contains_key(address));
        old.into_keys().collect()
    }

    pub(crate) fn register(&mut self, port: PortId, registration: MacRegistration) {
        if let Some(known) = self.ingress_links.get_mut(&port) {
            let address = address_of(registration.mac).filter(|address| !self.subnet.contains(*address));
            if known.is_none() && registration.workload.is_empty() {
                *known = address;
            }
            return;
        }
        if !self.links.contains_key(&port) {
            self.local.insert(port, registration);
            return;
        }
        let mut mac = registration.mac;
        if let RELAY_REQUEST | RELAY_OFFER = mac {
            let entries = if mac == RELAY_REQUEST { &mut self.relay_requests } else { &mut self.relay_offers };
            let entry = (port, String::from_utf8_lossy(&registration.workload).into_owned());
            if registration.generation == 0 {
                entries.remove(&entry);
            } else if entries.len() < MAX_RELAY_ENTRIES {
                entries.insert(entry);
            }
            return;
        }
        let mut table = &mut self.remote;
        if mac[1] == RELAYED_PREFIX {
            mac[1] = mac_of(self.address)[1];
            table = &mut self.relayed;
        }
        if let Some(address) = address_of(mac).filter(|address| self.subnet.has_host(*address)) {
            match registration.generation {
                0 => table.remove(&(address, port)),
                _ => table.insert((address, port), registration),
            };
        }
    }

    pub(crate) fn remove_port(&mut self, port: PortId) {
        self.local.remove(&port);
        self.links.remove(&port);
        self.ingress_links.remove(&port);
        self.remote.retain(|(_, link), _| *link != port);
        self.relayed.retain(|(_, link), _| *link != port);
        self.relay_requests.retain(|(link, _)| *link != port);
        self.relay_offers.retain(|(link, _)| *link != port);
        self.relay_messages.retain(|(link, ..), _| *link != port);
    }

    /// Returns the hosts to which another gateway relays.
    pub(crate) fn relayed_hosts(&self) -> impl Iterator<Item = String> {
        self.relay_offers.iter().map(|(_, host)| host.clone())
    }

    /// Returns whether the gateway at the link `from` has requested a relay to the host at the link `to`.
    pub(crate) fn may_relay(&self, from: PortId, to: PortId) -> bool {
        self.links.get(&to).is_some_and(|host| self.relay_requests.contains(&(from, host.clone())))
    }

    /// Returns the relay messages that each link should have received.
    fn wanted_relay_messages(&self) -> Vec<(PortId, MacRegistration)> {
        let about =
            |host: &String, mac| MacRegistration { mac, workload: host.clone().into(), ..nameless(self.address, 1) };
        let linked: BTreeSet<_> = self.links.values().collect();
        let mut messages = Vec::new();
        for host in self.peers.iter().filter(|host| !linked.contains(host)) {
            messages.extend(self.links.keys().map(|link| (*link, about(host, RELAY_REQUEST))));
        }
        for (link, host) in self.relay_requests.iter().filter(|(_, host)| linked.contains(host)) {
            messages.push((*link, about(host, RELAY_OFFER)));
            for (_, remote) in self.remote.iter().filter(|((_, from), _)| self.links.get(from) == Some(host)) {
                let mut repeated = remote.clone();
                repeated.mac[1] = RELAYED_PREFIX;
                messages.push((*link, repeated));
            }
        }
        messages
    }

    /// Returns the withdrawals and the new relay messages since the last call.
    fn update_relay_messages(&mut self) -> Vec<(PortId, MacRegistration)> {
        let mut wanted = self.wanted_relay_messages();
        // Of two hosts that advertise a workload, the one with the newer generation counts.
        wanted.sort_by_key(|(_, message)| message.generation);
        let wanted = wanted
            .into_iter()
            .map(|(link, announcement)| ((link, announcement.mac, announcement.workload.clone()), announcement))
            .collect();
        let sent = std::mem::replace(&mut self.relay_messages, wanted);
        let mut changes = Vec::new();
        for ((link, ..), old) in sent.iter().filter(|(key, _)| !self.relay_messages.contains_key(*key)) {
            changes.push((*link, MacRegistration { generation: 0, ..old.clone() }));
        }
        for ((link, ..), new) in self.relay_messages.iter().filter(|(key, new)| sent.get(*key) != Some(*new)) {
            changes.push((*link, new.clone()));
        }
        changes
    }

    /// Returns what to send on a new link.
    pub(crate) fn advertisements(&self) -> impl Iterator<Item = MacRegistration> {
        [nameless(self.address, 1)].into_iter().chain(self.advertised.values().cloned())
    }

    /// Returns true the first time that it is called for a workload.
    pub(crate) fn is_first_contact(&mut self, address: Ipv4Addr) -> bool {
        self.reached.insert(address)
    }

    /// Recomputes the routes. Among equal generations a direct route wins, and then the newest port, because an older
    /// one may be dead.
    pub(crate) fn update(&mut self) -> Changes {
        let addresses: BTreeMap<_, _> = self.members.iter().map(|(address, name)| (name, *address)).collect();
        let mut candidates = Vec::new();
        for (port, local) in &self.local {
            let route = Route::Local(*port, local.mac);
            candidates.extend(addresses.get(&local.workload).map(|address| (*address, *port, route, local)));
        }
        let direct = self.remote.iter().map(|(key, remote)| (key, Route::Link(key.1), remote));
        let relayed = self.relayed.iter().map(|(key, remote)| (key, Route::Relayed(key.1), remote));
        for ((address, port), route, remote) in direct.chain(relayed) {
            let is_gateway = remote.workload.is_empty() && *address != self.address;
            if self.members.get(address).map_or(is_gateway, |member| *member == remote.workload) {
                candidates.push((*address, *port, route, remote));
            }
        }
        candidates.sort_by_key(|(_, port, route, announcement)| {
            (announcement.generation, !matches!(route, Route::Relayed(_)), *port)
        });
        let mut routes = BTreeMap::new();
        let mut newest = BTreeMap::new();
        let mut advertised = BTreeMap::new();
        for (address, _, route, registration) in candidates {
            routes.insert(address, route);
            newest.insert(address, registration);
            if let Route::Local(..) = route {
                let mac = mac_of(address);
                let generation = registration.generation.max(1);
                advertised.insert(address, MacRegistration { mac, generation, ..registration.clone() });
            }
        }
        for (port, address) in &self.ingress_links {
            routes.extend(address.map(|address| (address, Route::Link(*port))));
        }
        self.gateways.extend(routes.keys().filter(|address| !self.members.contains_key(address)));
        while self.gateways.len() > MAX_GATEWAYS {
            self.gateways.pop_first();
        }
        newest.retain(|address, newest| {
            newest.has_booted && self.boots.insert(*address, newest.instance) != Some(newest.instance)
        });
        let booted = newest.into_keys().collect();
        let is_moved = |(address, route): &(Ipv4Addr, Route)| {
            self.members.contains_key(address) && self.route(*address) != Some(*route)
        };
        let moved = routes.clone().into_iter().filter(is_moved).collect();
        let withdrawn = self.advertised.keys().filter(|address| !advertised.contains_key(*address));
        let changed = advertised.iter().filter(|(address, new)| self.advertised.get(*address) != Some(*new));
        let advertisements =
            withdrawn.map(|address| nameless(*address, 0)).chain(changed.map(|(_, new)| new.clone())).collect();
        self.routes = routes;
        self.advertised = advertised;
        Changes { moved, booted, advertisements, relay_messages: self.update_relay_messages() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DB: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 15);
    const LINK: PortId = PortId(1);
    const REPLICA: PortId = PortId(2);

    fn mesh(last_octet: u8, member: &str) -> Mesh {
        let mut mesh = Mesh::new(Ipv4Addr::new(10, 0, 2, last_octet), "10.0.2.0/24".parse().unwrap());
        mesh.set_members([(member.into(), DB)].into());
        mesh.links.insert(LINK, "peer".into());
        mesh
    }

    fn attach(mesh: &mut Mesh, generation: u64) {
        mesh.register(
            REPLICA,
            MacRegistration { has_booted: false, generation, instance: [0; 8], mac: [2; 6], workload: b"db".into() },
        );
    }

    fn advertise(from: &mut Mesh, to: &mut Mesh) {
        for advertisement in from.update().advertisements {
            to.register(LINK, advertisement);
        }
    }

    #[test]
    fn address_leads_to_the_newest_generation() {
        let mut old = mesh(254, "db");
        let mut new = mesh(253, "db");
        attach(&mut new, 2);
        attach(&mut old, 1);
        advertise(&mut new, &mut old);
        advertise(&mut old, &mut new);
        assert_eq!(new.update().moved, []);
        assert_eq!([old.route(DB), new.route(DB)], [Some(Route::Link(LINK)), Some(Route::Local(REPLICA, [2; 6]))]);
        assert!(old.is_registered_for(REPLICA, DB) && !old.is_registered_for(REPLICA, new.address));
        old.remove_port(REPLICA);
        new.remove_port(REPLICA);
        advertise(&mut new, &mut old);
        old.update();
        assert_eq!(old.route(DB), None);
    }

    #[test]
    fn ingress_gateway_follows_a_workload_and_attracts_only_its_own_address() {
        const OUTSIDE: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 2);
        let mut member = mesh(254, "db");
        member.links.clear();
        member.ingress_links.insert(LINK, None);
        attach(&mut member, 1);
        let mut ingress = mesh(253, "db");
        advertise(&mut member, &mut ingress);
        ingress.update();
        assert_eq!(ingress.route(DB), Some(Route::Link(LINK)));

        // It claims an address of the subnet, and a newer generation of the workload.
        attach(&mut ingress, 2);
        ingress.update();
        for advertisement in ingress.advertisements() {
            member.register(LINK, advertisement);
        }
        member.update();
        assert_eq!((member.route(DB), member.ingress_links[&LINK]), (Some(Route::Local(REPLICA, [2; 6])), None));

        let mut ingress = Mesh::new(OUTSIDE, member.subnet);
        ingress.update();
        for advertisement in ingress.advertisements() {
            member.register(LINK, advertisement);
        }
        member.update();
        assert_eq!(member.route(OUTSIDE), Some(Route::Link(LINK)));
        member.remove_port(LINK);
        member.update();
        assert!(member.route(OUTSIDE).is_none() && member.gateways.contains(&OUTSIDE));
    }

    #[test]
    fn host_without_a_link_is_reached_through_a_relay_until_that_loses_its_own() {
        const OTHER_LINK: PortId = PortId(3);
        let [mut client, mut relay, mut primary] = [254, 253, 252].map(|octet| mesh(octet, "db"));
        client.peers.insert("primary".into());
        relay.links.insert(OTHER_LINK, "primary".into());
        attach(&mut primary, 1);
        for advertisement in primary.update().advertisements {
            relay.register(OTHER_LINK, advertisement);
        }
        let exchange = |client: &mut Mesh, relay: &mut Mesh| {
            for (_, message) in client.update().relay_messages {
                relay.register(LINK, message);
            }
            for (_, message) in relay.update().relay_messages {
                client.register(LINK, message);
            }
            client.update();
        };
        assert!(!relay.may_relay(LINK, OTHER_LINK));
        exchange(&mut client, &mut relay);
        assert_eq!(client.route(DB), Some(Route::Relayed(LINK)));
        assert!(relay.may_relay(LINK, OTHER_LINK) && client.relayed_hosts().eq(["primary"]));
        relay.remove_port(OTHER_LINK);
        exchange(&mut client, &mut relay);
        assert_eq!((client.route(DB), client.relayed_hosts().count()), (None, 0));
    }

    #[test]
    fn gateway_stays_known_without_a_route_and_a_removed_workload_does_not() {
        let [mut own, mut peer] = [254, 253].map(|octet| mesh(octet, "db"));
        attach(&mut peer, 1);
        peer.update();
        for advertisement in peer.advertisements() {
            own.register(LINK, advertisement);
        }
        own.update();
        own.remove_port(LINK);
        own.set_members(BTreeMap::new());
        own.update();
        assert_eq!((own.route(peer.address), own.gateways), (None, [peer.address].into()));
    }

    #[test]
    fn workload_is_awaited_while_it_has_no_route_and_should_run() {
        let mut mesh = mesh(254, "db");
        assert!(mesh.is_awaited(DB) && !mesh.is_awaited(Ipv4Addr::new(10, 0, 2, 16)));
        attach(&mut mesh, 1);
        mesh.update();
        assert!(!mesh.is_awaited(DB));
        mesh.remove_port(REPLICA);
        mesh.update();
        assert!(mesh.is_awaited(DB));
        mesh.stopped.insert(DB);
        assert!(!mesh.is_awaited(DB));
    }

    #[test]
    fn stale_directory_never_leads_to_another_workload() {
        let mut stale = mesh(254, "removed");
        let mut current = mesh(253, "db");
        attach(&mut current, 1);
        advertise(&mut current, &mut stale);
        stale.update();
        assert_eq!(stale.route(DB), None);
        assert_eq!(stale.set_members([("db".into(), DB)].into()), [DB]);
        assert_eq!(stale.update().moved, [(DB, Route::Link(LINK))]);
    }
}
