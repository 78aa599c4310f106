//! Carries the connections of this node's clients to one set.
//!
//! A tunnel is an ingress gateway of `pollux-gateway`: a TCP stack, with a TLS link to the gateway in each of the set's
//! pods. It follows the newest generation that a pod advertises.
//!
//! Invariant: each set has its own switch, its own key and its own trusted keys, so its users cannot affect another set.

use crate::ports::SetName;
use anyhow::Result;
use pollux_gateway::{Control, Directory, Forward, Proto, StopHandle, Subnet, Switch};
use pollux_kubernetes::Member;
use pollux_kubernetes::pod::{GUEST_ADDRESS, LINK_PORT, ROUTER_ADDRESS, SUBNET, SUBNET_PREFIX};
use pollux_trust::{KnownPeers, Peer, Role, Service, Trust};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, TcpStream};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// How long a tunnel stays open after its last client has arrived, unless it has connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the links are checked, and the connections are counted.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const LINK_TIMEOUT: Duration = Duration::from_secs(3);
/// A set has at most four pods. Its users could write any number into its status.
pub(super) const MAX_MEMBERS: usize = 4;

/// This gateway, as the sets see it.
pub(super) struct Identity {
    pub(super) ip: Ipv4Addr,
    /// See [`SetName::gateway_key`].
    pub(super) secret: Vec<u8>,
}

/// Where a tunnel leads.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Route {
    pub(super) members: Vec<Member>,
    /// Whether the set is stopped or deleted, so that its clients are reset.
    pub(super) is_stopped: bool,
    /// The guest's port for each UDP port of the gateway.
    pub(super) udp_ports: BTreeMap<u16, u16>,
}

/// Dropping it closes the links, and ends the threads.
pub(super) struct Tunnel {
    control: Control,
    routes: Sender<Route>,
    /// The number of TCP connections at the last count, and the clients that have arrived since.
    connections: Arc<AtomicUsize>,
    udp_ports: AtomicUsize,
    last_client_at: Instant,
}

impl Tunnel {
    pub(super) fn open(set: &SetName, identity: &Identity, route: Route) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let key_path = directory.path().join("key.pem");
        let mut key_file = File::options().write(true).create_new(true).mode(0o600).open(key_path)?;
        key_file.write_all(set.gateway_key(&identity.secret).pem.as_bytes())?;
        let switch = Switch::bind(pollux_gateway::Config {
            subnet: Subnet { network: SUBNET, prefix: SUBNET_PREFIX },
            gateway: ROUTER_ADDRESS,
            cluster_address: Some(identity.ip),
            dns: None,
            dhcp_first: None,
            // A guest reaches the outside from its own pod, whose network policies apply.
            nat: false,
            // A pod accepts only frames with this gateway's own address.
            shows_clients: false,
            ..pollux_gateway::Config::new(directory.path().join("ports.sock"))
        })?;
        let (routes, new_routes) = channel();
        let links = Links {
            set: set.clone(),
            ip: identity.ip,
            control: switch.control(),
            stop: StopHandle::new()?,
            trust: Trust::at(directory.path()),
            _directory: directory,
            members: BTreeMap::new(),
            attempts: BTreeMap::new(),
            connections: Arc::default(),
        };
        let tunnel = Self {
            control: switch.control(),
            routes,
            connections: links.connections.clone(),
            udp_ports: AtomicUsize::new(0),
            last_client_at: Instant::now(),
        };
        let stop = links.stop.clone();
        Builder::new().name("switch".into()).spawn(move || switch.run(&stop))?;
        Builder::new().name("links".into()).spawn(move || links.run(&new_routes))?;
        tunnel.set_route(route);
        Ok(tunnel)
    }

    pub(super) fn set_route(&self, route: Route) {
        self.udp_ports.store(route.udp_ports.len(), Ordering::Relaxed);
        // The receiver ends only after this sender.
        let _ = self.routes.send(route);
    }

    /// Connects `client` to `port` of the guest. It waits up to five seconds for a link to the primary.
    pub(super) fn forward(&mut self, client: TcpStream, port: u16) {
        self.last_client_at = Instant::now();
        self.control.forward(client, SocketAddrV4::new(GUEST_ADDRESS, port));
        self.connections.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of TCP connections. It may include some that have just ended.
    pub(super) fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// Whether closing it would affect no client.
    pub(super) fn is_dispensable(&self) -> bool {
        self.is_unused() && self.udp_ports.load(Ordering::Relaxed) == 0
    }

    /// Whether it has no TCP connection.
    pub(super) fn is_unused(&self) -> bool {
        let is_counted = self.last_client_at.elapsed() > 2 * (POLL_INTERVAL + STATUS_TIMEOUT);
        is_counted && self.connections.load(Ordering::Relaxed) == 0
    }

    /// Whether it can be closed.
    pub(super) fn is_idle(&self) -> bool {
        self.is_dispensable() && self.last_client_at.elapsed() > IDLE_TIMEOUT
    }
}

/// Keeps a link to each pod of the set.
struct Links {
    set: SetName,
    ip: Ipv4Addr,
    control: Control,
    stop: StopHandle,
    trust: Trust,
    _directory: TempDir,
    /// The address of each pod, by the name of its link. That name changes with the address and the key.
    members: BTreeMap<String, IpAddr>,
    attempts: BTreeMap<String, JoinHandle<()>>,
    connections: Arc<AtomicUsize>,
}

impl Drop for Links {
    fn drop(&mut self) {
        self.stop.stop();
    }
}

impl Links {
    fn run(mut self, routes: &Receiver<Route>) {
        loop {
            match routes.recv_timeout(POLL_INTERVAL) {
                Ok(route) => self.apply(&route),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            // An attempt that has ended before the request of the status has its link in the response.
            self.attempts.retain(|_, thread| !thread.is_finished());
            let counted = self.connections.load(Ordering::Relaxed);
            let Some(status) = self.control.status(STATUS_TIMEOUT) else {
                // Without a count, the tunnel must not pass for unused.
                self.connections.fetch_max(1, Ordering::Relaxed);
                continue;
            };
            // The status may lack the clients that have arrived since its request.
            self.connections.fetch_add(status.connections, Ordering::Relaxed);
            self.connections.fetch_sub(counted, Ordering::Relaxed);
            for (name, ip) in self.members.clone() {
                if !status.links.contains(&name) && !self.attempts.contains_key(&name) {
                    self.connect(name, ip);
                }
            }
        }
    }

    fn apply(&mut self, route: &Route) {
        self.members.clear();
        let mut known = KnownPeers::default();
        for Member { name, ip, key } in route.members.iter().take(MAX_MEMBERS) {
            let (Ok(address), Ok(public_key)) = (ip.parse(), key.parse()) else { continue };
            let peer = Peer { name: name.clone(), roles: vec![Role::Host], key: public_key, addresses: Vec::new() };
            if known.add(peer).is_ok() {
                self.members.insert(format!("{name} at {ip} with {key}"), address);
            }
        }
        let replace = |old: &mut KnownPeers| {
            *old = known;
            Ok(())
        };
        if let Err(error) = self.trust.update_known(replace) {
            tracing::warn!(namespace = self.set.namespace, set = self.set.name, %error, "cannot store the pods' keys");
        }
        let forward = |(port, guest_port): (&u16, &u16)| Forward {
            proto: Proto::Udp,
            host: (self.ip, *port).into(),
            guest: Some(GUEST_ADDRESS),
            guest_port: *guest_port,
            proxy: None,
        };
        self.control.update(Directory {
            members: BTreeMap::from([(self.set.name.clone(), GUEST_ADDRESS)]),
            stopped: route.is_stopped.then_some(GUEST_ADDRESS).into_iter().collect(),
            forwards: route.udp_ports.iter().map(forward).collect(),
            peers: self.members.keys().cloned().collect(),
            ..Directory::default()
        });
    }

    fn connect(&mut self, name: String, ip: IpAddr) {
        let trust = self.trust.clone();
        let control = self.control.clone();
        let peer = name.clone();
        let connect = move || {
            let link = trust.connect((ip, LINK_PORT).into(), Service::GatewayLink, LINK_TIMEOUT);
            // A pod that is down is no fault of this node.
            if let Err(error) = link.map_err(std::io::Error::other).and_then(|link| control.add_link(link, peer)) {
                tracing::debug!(%ip, %error, "cannot open a link");
            }
        };
        match Builder::new().name("connect".into()).spawn(connect) {
            Ok(thread) => _ = self.attempts.insert(name, thread),
            Err(error) => tracing::warn!(%error, "cannot open a link"),
        }
    }
}
