//! Routing between the gateways of a cluster. Performs no I/O.
//!
//! A primary registers its workload and generation (failover number) on a port of its own host's gateway. Each gateway
//! advertises its own address and these registrations on its links to all other gateways, as [`MacRegistration`]s whose
//! MAC encodes the IPv4 address; generation 0 withdraws one. Nothing is learned from traffic, and nothing is flooded.
//!
//! Invariants: an address leads to the newest generation that is attached anywhere, and only if the directory gives
//! that address to that workload's name. A guest can use only its own source address. A frame crosses at most one link.

use crate::config::{MacAddr, Subnet};
use crate::fabric::PortId;
use crate::gateway::mac_of;
use crate::wire::MacRegistration;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// Where an address is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Route {
    /// At a replica on this host, whose NIC has this MAC.
    Local(PortId, MacAddr),
    Link(PortId),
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
}

#[derive(Debug)]
pub(crate) struct Mesh {
    address: Ipv4Addr,
    subnet: Subnet,
    members: BTreeMap<Ipv4Addr, Vec<u8>>,
    /// The host at the other end of each link. Two gateways that connect at the same time have two links.
    pub(crate) links: BTreeMap<PortId, String>,
    local: BTreeMap<PortId, MacRegistration>,
    remote: BTreeMap<(Ipv4Addr, PortId), MacRegistration>,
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
            local: Default::default(),
            remote: Default::default(),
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
        old.into_keys().collect()
    }

    pub(crate) fn register(&mut self, port: PortId, registration: MacRegistration) {
        if !self.links.contains_key(&port) {
            self.local.insert(port, registration);
        } else if let Some(address) = address_of(registration.mac).filter(|address| self.subnet.has_host(*address)) {
            match registration.generation {
                0 => self.remote.remove(&(address, port)),
                _ => self.remote.insert((address, port), registration),
            };
        }
    }

    pub(crate) fn remove_port(&mut self, port: PortId) {
        self.local.remove(&port);
        self.links.remove(&port);
        self.remote.retain(|(_, link), _| *link != port);
    }

    /// Returns what to send on a new link.
    pub(crate) fn advertisements(&self) -> impl Iterator<Item = MacRegistration> {
        [nameless(self.address, 1)].into_iter().chain(self.advertised.values().cloned())
    }

    /// Returns true the first time that it is called for a workload.
    pub(crate) fn is_first_contact(&mut self, address: Ipv4Addr) -> bool {
        self.reached.insert(address)
    }

    /// Recomputes the routes. Among equal generations the newest port wins, because an older one may be dead.
    pub(crate) fn update(&mut self) -> Changes {
        let addresses: BTreeMap<_, _> = self.members.iter().map(|(address, name)| (name, *address)).collect();
        let mut candidates = Vec::new();
        for (port, local) in &self.local {
            let route = Route::Local(*port, local.mac);
            candidates.extend(addresses.get(&local.workload).map(|address| (*address, *port, route, local)));
        }
        for ((address, port), remote) in &self.remote {
            let is_gateway = remote.workload.is_empty() && *address != self.address;
            if self.members.get(address).map_or(is_gateway, |member| *member == remote.workload) {
                candidates.push((*address, *port, Route::Link(*port), remote));
            }
        }
        candidates.sort_by_key(|(_, port, _, registration)| (registration.generation, *port));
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
        Changes { moved, booted, advertisements }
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
        old.remove_port(REPLICA);
        new.remove_port(REPLICA);
        advertise(&mut new, &mut old);
        old.update();
        assert_eq!(old.route(DB), None);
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
