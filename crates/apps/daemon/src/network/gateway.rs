//! The gateway process of a host: publishes the workloads' ports, and keeps a link to the gateway of every other host.
//!
//! It gets the links of other gateways through its daemon's port. Either side connects
//! when there is no link, so a restarted gateway does not wait for the retries of the others.

use super::lock;
use super::plan::{self, API_SOCKET, PLAN_FILE, PORT_SOCKET, Peer, Plan};
use super::subnet::Subnet;
use crate::host::config::{Config, HostDir};
use pollux_api::server::{self, HandlerResult};
use pollux_api::shared_port::{self, SharedListener};
use pollux_api::{ConnectionGroup, Error, ErrorCode, GatewayStatus, HostConnections, Request, wire};
use pollux_fs::FileVersion;
use pollux_gateway::{Control, Remote, StopHandle, Switch};
use pollux_replica::broker::Broker;
use pollux_replica::confinement::{self, GatewayFiles};
use pollux_replica::egress::AddressSource;
use pollux_replica::{ErrorExt, error_line};
use pollux_trust::{Accepted, ConnectError, HANDSHAKE_TIMEOUT, HandshakeLimit, PendingPeer, Role, Service, Stream};
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Interval between checks of the plan and of the links.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the event loop may take to report its state.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const LINK_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum time between two attempts to connect to one host.
const LINK_RETRY_INTERVAL: Duration = Duration::from_millis(900);
/// How long the gateway keeps forwarding after a termination signal. The host's primaries hand over meanwhile, and a
/// frame that is lost then costs a retransmission timeout.
const EXIT_DELAY: Duration = Duration::from_secs(1);
/// Connections from the addresses of members that have not authenticated.
const MAX_HANDSHAKES: usize = 128;
const MAX_CONNECTION_GROUPS: usize = 1000;
/// Replicas on this host, and links.
const MAX_PORTS: usize = 2048;

#[derive(Debug)]
struct Gateway {
    dir: HostDir,
    control: Control,
    address: Ipv4Addr,
    max_connections: usize,
    handshakes: HandshakeLimit,
    /// The plan, and the version of its file.
    plan: Mutex<(Plan, FileVersion)>,
    /// Why the last attempt failed, for each host whose gateway runs.
    link_errors: Mutex<BTreeMap<String, String>>,
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name.into()).spawn(run)
}

/// Confines this process as the gateway of the host with the state directory `dir`. It must have one thread.
///
/// Fails as [`confinement::confine_gateway`] does.
pub fn confine_gateway(dir: &HostDir) -> Result<Broker, Error> {
    let links = shared_port::socket_path(dir.path(), shared_port::GATEWAY);
    let files = GatewayFiles {
        trust_dir: dir.trust().directory().into(),
        directory: plan::path(dir, ""),
        sockets: vec![plan::path(dir, PORT_SOCKET), plan::path(dir, API_SOCKET), links],
    };
    confinement::confine_gateway(files).map_err(|error| Error::from_chain(error.as_ref()))
}

/// Runs this host's gateway until the daemon removes its plan, or the host leaves its cluster.
///
/// Fails if the host has no gateway address, if the plan or the address file cannot be read, if a socket cannot be
/// bound or a thread cannot be started, or if the switch fails.
pub fn run_gateway(config: &Config, dir: HostDir) -> io::Result<()> {
    let address = config.network.gateway.ok_or_else(|| io::Error::other("this host has no gateway address"))?;
    let mut switch = pollux_gateway::Config::new(plan::path(&dir, PORT_SOCKET));
    let subnet = Subnet::of(address);
    switch.subnet = pollux_gateway::Subnet { network: address.ip, prefix: address.prefix };
    switch.gateway = subnet.router().ip;
    switch.dns = Some(subnet.resolver());
    switch.cluster_address = Some(address.ip);
    switch.other_gateways = subnet.gateways().map(|gateway| gateway.ip).filter(|ip| *ip != address.ip).collect();
    switch.dhcp_first = None;
    switch.addresses =
        AddressSource { host_dir: dir.path().into(), lists_interfaces: true, ports: Vec::new() }.watch()?;
    switch.max_ports = MAX_PORTS;
    pollux_replica::publish::fit_to_descriptor_limit(&mut switch);
    let max_connections = switch.max_tcp_flows;
    let switch = Switch::bind(switch).map_err(io::Error::other)?;
    let listener = SharedListener::bind(dir.path(), shared_port::GATEWAY)?;
    let plan = Default::default();
    let handshakes = HandshakeLimit::new(MAX_HANDSHAKES, Some(dir.trust()))?;
    let gateway = Arc::new(Gateway {
        dir,
        control: switch.control(),
        address: address.ip,
        max_connections,
        handshakes,
        plan,
        link_errors: Default::default(),
    });
    gateway.reload()?;
    let api = gateway.clone();
    let acceptor = gateway.clone();
    let stop_handle = StopHandle::new()?;
    let _server = server::serve(&plan::path(&gateway.dir, API_SOCKET), move |request, client| {
        api.handle(&request, client.get_ref())
    })?;
    spawn("accept", move || acceptor.accept_links(|| listener.accept()))?;
    if let Some(port) = config.network.ingress_port {
        let ip = config.address.parse::<SocketAddr>().map_err(io::Error::other)?.ip();
        let listener = TcpListener::bind((ip, port))?;
        let acceptor = gateway.clone();
        spawn("accept", move || acceptor.accept_links(|| listener.accept()))?;
    }
    let mut signals = pollux_io::signals::termination_signals().map_err(io::Error::other)?;
    let stop = stop_handle.clone();
    spawn("signals", move || {
        signals.forever().next();
        std::thread::sleep(EXIT_DELAY);
        stop.stop();
    })?;
    let stop = stop_handle.clone();
    spawn("links", move || {
        gateway.maintain_links();
        stop.stop();
    })?;
    switch.run(&stop_handle).map_err(io::Error::other)
}

impl Gateway {
    /// Applies the plan if its file has changed.
    fn reload(&self) -> io::Result<()> {
        let mut plan = lock(&self.plan);
        let version = FileVersion::of(&plan::path(&self.dir, PLAN_FILE))?;
        if plan.1 != version {
            *plan = (Plan::read(&self.dir)?, version);
            self.control.update(plan.0.to_directory());
        }
        Ok(())
    }

    fn handle(&self, request: &Request, client: &UnixStream) -> HandlerResult {
        let to_api_error = |error: io::Error| Error::from_chain(&error);
        match request {
            // The daemon sends this request after it has changed the plan.
            Request::GatewayStatus(returns) => {
                returns.respond(&self.reload().and_then(|()| self.status()).map_err(to_api_error)?).map(Some)
            }
            Request::GatewayConnections(returns) => {
                returns.respond(&self.reload().and_then(|()| self.connections()).map_err(to_api_error)?).map(Some)
            }
            Request::Dial { guest } => {
                let on_accept = wire::encode(&(), &[]).map_err(to_api_error)?;
                self.control.connect(client.try_clone().map_err(to_api_error)?, *guest, on_accept);
                Ok(None)
            }
            _ => Err(Error::new(ErrorCode::InvalidRequest, "a gateway does not serve this request")),
        }
    }

    fn status(&self) -> io::Result<GatewayStatus> {
        let status = self.control.status(STATUS_TIMEOUT).ok_or(io::ErrorKind::TimedOut)?;
        let plan = &lock(&self.plan).0;
        let mut unreachable = lock(&self.link_errors);
        unreachable.retain(|host, _| plan.peers.contains_key(host) && !status.links.contains(host));
        let unpublished = status.unbound.into_iter().filter_map(|(forward, cause)| {
            let (name, _) = plan.workloads.iter().find(|(_, workload)| workload.address == forward.guest)?;
            Some((name.clone(), format!("cannot listen on {}: {cause}", forward.host)))
        });
        Ok(GatewayStatus {
            pid: std::process::id(),
            links: status.links.into_iter().collect(),
            relayed: status.relayed.into_iter().collect(),
            unreachable: unreachable.clone().into_iter().collect(),
            unpublished: unpublished.collect(),
            connections: status.connections,
            max_connections: self.max_connections,
        })
    }

    fn connections(&self) -> io::Result<HostConnections> {
        // The event loop has received this plan before the request.
        let plan = lock(&self.plan).0.clone();
        let counts = self.control.connections(STATUS_TIMEOUT).ok_or(io::ErrorKind::TimedOut)?;
        let names = BTreeMap::from_iter(plan.workloads.iter().map(|(name, workload)| (workload.address, name)));
        let accepts_clients = Some(!plan.draining.contains(&self.address));
        let mut connections = HostConnections { accepts_clients, ..HostConnections::default() };
        for (connection, count) in counts {
            let (remote, port, total) = match connection.remote {
                Remote::Client { ip, port } => (ip.to_string(), port, &mut connections.inbound),
                Remote::Server(server) => (server.ip().to_string(), server.port(), &mut connections.outbound),
            };
            *total += count;
            let is_outbound = matches!(connection.remote, Remote::Server(_));
            let name = names.get(&Some(connection.guest));
            let workload = name.map_or_else(|| connection.guest.to_string(), |name| name.to_string());
            connections.groups.push(ConnectionGroup { workload, is_outbound, remote, port, count });
        }
        connections.groups.sort_by_key(|group| std::cmp::Reverse(group.count));
        connections.groups.truncate(MAX_CONNECTION_GROUPS);
        Ok(connections)
    }

    fn accept_links(self: Arc<Self>, accept: impl Fn() -> io::Result<(TcpStream, SocketAddr)>) {
        let gateway = self.clone();
        self.handshakes.serve("handshake", accept, move |socket, peer: &PendingPeer| {
            if let Err(error) = gateway.accept_link(socket, peer)
                && peer.may_log()
            {
                tracing::info!(peer_address = %peer.address(), error = %error_line(&error), "cannot accept a link");
            }
        })
    }

    fn accept_link(&self, socket: TcpStream, peer: &PendingPeer) -> io::Result<()> {
        let trust = self.dir.trust();
        let accepted = trust.accept(socket, Service::GatewayLink, HANDSHAKE_TIMEOUT).map_err(io::Error::other)?;
        peer.mark_authenticated()?;
        match accepted {
            Accepted::Stream(link) if link.peer().has_any_role(&[Role::Host]) => self.add_link(link),
            Accepted::Stream(link) => self.control.add_ingress_link(link),
            Accepted::Joined(_) => Ok(()),
        }
    }

    fn add_link(&self, link: Stream) -> io::Result<()> {
        // The lock orders this call with the update that removes the host.
        let plan = &lock(&self.plan).0;
        let key = link.peer().key.to_string();
        let member = plan.peers.iter().find(|(_, peer)| peer.key == key);
        self.control.add_link(link, member.ok_or_else(|| io::Error::other("the peer is not a member"))?.0.clone())
    }

    /// Connects to the hosts without a link. Returns when the gateway must exit.
    fn maintain_links(self: Arc<Self>) {
        let mut attempts = BTreeMap::<String, (JoinHandle<()>, Instant)>::new();
        loop {
            let is_plan_gone = self.reload().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
            if is_plan_gone || self.dir.has_left_cluster() {
                return;
            }
            attempts.retain(|_, (thread, started)| !thread.is_finished() || started.elapsed() < LINK_RETRY_INTERVAL);
            let Some(status) = self.control.status(STATUS_TIMEOUT) else { continue };
            let mut missing = lock(&self.plan).0.peers.clone();
            missing.retain(|host, _| !status.links.contains(host) && !attempts.contains_key(host));
            for (host, peer) in missing {
                let gateway = self.clone();
                let name = host.clone();
                let thread = spawn("connect", move || gateway.connect(name, &peer));
                attempts.extend(thread.map(|thread| (host, (thread, Instant::now()))));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn connect(&self, host: String, peer: &Peer) {
        // A host whose daemon or gateway is down is not a fault of this host. The daemon reports a lasting lack of a route.
        let Ok(socket) = shared_port::connect(&format!("{}/{}", peer.address, shared_port::GATEWAY), LINK_TIMEOUT)
        else {
            lock(&self.link_errors).remove(&host);
            return;
        };
        let error = match self.dir.trust().connect_on(socket, Service::GatewayLink, LINK_TIMEOUT) {
            Ok(link) => self.add_link(link).err().map(|error| error_line(&error)),
            Err(ConnectError::Handshake { .. }) => None,
            Err(error) => Some(error_line(&error)),
        };
        match error {
            Some(cause) => lock(&self.link_errors).insert(host, cause),
            None => lock(&self.link_errors).remove(&host),
        };
    }
}
