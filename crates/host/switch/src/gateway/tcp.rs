//! The TCP proxy. Each flow copies bytes directly between a host socket and a smoltcp socket.
//!
//! ```text
//!  forward:  client ── host socket ═ flow ═ smoltcp ── guest
//!  outbound: server ── host socket ═ flow ═ smoltcp ── guest
//! ```
//!
//! A forward accepts the client first, then connects to the guest, and resets the client on failure. An
//! outbound flow holds the guest's SYN until the server accepts. On failure, the SYN goes to smoltcp, which
//! has no matching socket and sends RST.
//!
//! Invariants: data waits only in the two bounded socket buffers, so back-pressure propagates. Half-close and
//! reset propagate too. An open flow survives any period of guest inactivity, and therefore a failover.
//! Keepalives detect dead peers: always on the host side, and on the guest side after a half-close
//! ([`HALF_CLOSED_PROBE_INTERVAL`], [`HALF_CLOSED_TIMEOUT`]).

use crate::config::Config;
use crate::gateway::stack::{CLOCK_SPEEDUP, Stack};
use crate::poller::{Event, Interest, Poller, Token};
use crate::stats::{GatewayCounters, increment};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use smoltcp::iface::SocketHandle;
use smoltcp::socket::tcp::{Socket, SocketBuffer, State};
use smoltcp::wire::{IpEndpoint, IpListenEndpoint};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::time::{Duration, Instant};
use tracing::debug;

/// Timeout for connecting to a server on behalf of a guest.
const DIAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Keepalive interval and timeout for half-closed connections to a guest. The timeout exceeds any recoverable
/// outage.
const HALF_CLOSED_PROBE_INTERVAL: smoltcp::time::Duration = smoltcp::time::Duration::from_secs(30);
const HALF_CLOSED_TIMEOUT: smoltcp::time::Duration = smoltcp::time::Duration::from_secs(900);
/// Delays ACKs by one real millisecond so that they can piggyback on the client's next request. A separate ACK would
/// add one record per response to the replication log.
const ACK_DELAY: smoltcp::time::Duration = smoltcp::time::Duration::from_millis(CLOCK_SPEEDUP as u64);
/// TCP keepalive settings for host sockets.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_PROBES: u32 = 10;
/// How long a SYN may go unanswered before the gateway repeats ARP for the guest.
const ARP_RETRY_DELAY: Duration = Duration::from_secs(1);
/// First source port for forwarded connections. The range is large, so that a port is reused only after the
/// guest's TIME-WAIT.
const FIRST_PORT: u16 = 10_000;

/// The smallest socket address, for range queries.
const MIN_ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);

/// A connection's source and destination as the guest sees them.
type Tuple = (SocketAddrV4, SocketAddrV4);

#[derive(Debug)]
enum Phase {
    /// The host is connecting to the server while the guest's SYN is held.
    Dialing { syn: Vec<u8>, deadline: Instant },
    /// The TCP handshake with the guest is in progress.
    Opening { handle: SocketHandle, deadline: Instant },
    /// The connection is established.
    Open { handle: SocketHandle },
}

/// Which side opened a flow, with the resources to release when it ends.
#[derive(Clone, Copy, Debug)]
enum Origin {
    /// Opened by a guest.
    Guest(Tuple),
    /// Opened by a client of a forward: the gateway's source port and the guest's address.
    Forward(u16, SocketAddrV4),
}

#[derive(Debug)]
struct Flow {
    host: TcpStream,
    phase: Phase,
    origin: Origin,
    /// Edge-triggered readiness, cleared when the socket would block.
    readable: bool,
    writable: bool,
    /// The peer has closed its direction, so reading must continue after a short read.
    read_closed: bool,
    error: bool,
    /// Whether EOF from the host (or the guest) has been propagated.
    host_eof: bool,
    guest_eof: bool,
    started: Instant,
    /// Whether data or EOF was copied since the last pump.
    progressed: bool,
}

/// The state of a flow after a pump.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FlowStatus {
    Active,
    /// Both directions are closed.
    Done,
    /// The flow failed and must be reset.
    Failed(&'static str),
}

/// All TCP connections through the gateway.
#[derive(Debug)]
pub(crate) struct TcpFlows {
    flows: BTreeMap<u64, Flow>,
    by_tuple: BTreeMap<Tuple, u64>,
    ports: BTreeSet<u16>,
    /// Sockets that must send a reset before they are removed.
    aborting: Vec<SocketHandle>,
    /// Guests that refused or ignored a forwarded connection.
    failed_connects: Vec<SocketAddrV4>,
    next_id: u64,
    next_port: u16,
    max_flows: usize,
    max_flows_per_guest: usize,
    buffer_bytes: usize,
    connect_timeout: Duration,
    deadline: Option<Instant>,
    /// Whether a handshake with a guest was pending at the last pump.
    connecting: bool,
}

impl TcpFlows {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            flows: BTreeMap::new(),
            by_tuple: BTreeMap::new(),
            ports: BTreeSet::new(),
            aborting: Vec::new(),
            failed_connects: Vec::new(),
            next_id: 0,
            next_port: FIRST_PORT,
            max_flows: config.max_tcp_flows,
            max_flows_per_guest: config.max_tcp_flows_per_guest,
            buffer_bytes: config.tcp_buffer_bytes,
            connect_timeout: config.connect_timeout,
            deadline: None,
            connecting: false,
        }
    }

    pub(crate) fn has_capacity(&self) -> bool {
        self.flows.len() < self.max_flows
    }

    pub(crate) fn is_connecting(&self) -> bool {
        self.connecting
    }

    /// Returns the guests that have left a SYN unanswered for [`ARP_RETRY_DELAY`].
    pub(crate) fn unresponsive_guests(&self, now: Instant) -> BTreeSet<Ipv4Addr> {
        let is_overdue = |flow: &Flow| now.saturating_duration_since(flow.started) >= ARP_RETRY_DELAY;
        let pending_guest = |flow: &Flow| match (&flow.phase, flow.origin) {
            (Phase::Opening { .. }, Origin::Forward(_, guest)) if is_overdue(flow) => Some(*guest.ip()),
            _ => None,
        };
        self.flows.values().filter_map(pending_guest).collect()
    }

    /// Returns the guests that refused or ignored a forwarded connection since the last call.
    pub(crate) fn take_failed_connects(&mut self) -> Vec<SocketAddrV4> {
        std::mem::take(&mut self.failed_connects)
    }

    /// Returns the earliest connection deadline.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Connects to the guest for an accepted client. `endpoints` are the gateway's and the guest's addresses.
    pub(crate) fn open_forward(
        &mut self,
        stack: &mut Stack,
        poller: &Poller,
        host: TcpStream,
        endpoints: (Ipv4Addr, SocketAddrV4),
        now: Instant,
    ) -> io::Result<()> {
        let (gateway, guest) = endpoints;
        if self.flows.len() >= self.max_flows {
            reset_on_close(&host);
            return Err(io::Error::other("too many TCP connections"));
        }
        host.set_nonblocking(true)?;
        host.set_nodelay(true)?;
        enable_keepalive(&host)?;
        let id = self.next_id;
        poller.add(&host, Token::TcpFlow(id), Interest::EdgeTriggered)?;
        let port = self.allocate_port();
        let handle = stack.sockets.add(new_socket(self.buffer_bytes));
        let (sockets, context) = stack.sockets_and_context();
        let from = IpListenEndpoint { addr: Some(gateway.into()), port };
        let connected = sockets.get_mut::<Socket>(handle).connect(context, endpoint(guest), from);
        if connected.is_err() {
            sockets.remove(handle);
            reset_on_close(&host);
            return Err(io::Error::other("cannot connect to the guest"));
        }
        self.ports.insert(port);
        let phase = Phase::Opening { handle, deadline: now + self.connect_timeout };
        self.insert(Flow::new(host, phase, Origin::Forward(port, guest), now));
        Ok(())
    }

    /// Handles a guest's SYN in `frame` by connecting to `server`. If `server` is `None`, the guest gets a
    /// reset.
    pub(crate) fn handle_syn(
        &mut self,
        stack: &mut Stack,
        poller: &Poller,
        tuple: Tuple,
        frame: &[u8],
        server: Option<SocketAddr>,
        now: Instant,
    ) {
        if let Some(flow) = self.by_tuple.get(&tuple).and_then(|id| self.flows.get(id)) {
            // Ignore a retransmitted SYN while the host is still connecting.
            if !matches!(flow.phase, Phase::Dialing { .. }) {
                stack.push(frame);
            }
            return;
        }
        let Some(server) = server else { return stack.push(frame) };
        let guest = *tuple.0.ip();
        let guest_ips =
            self.by_tuple.range((SocketAddrV4::new(guest, 0), MIN_ADDRESS)..).map(|(tuple, _)| *tuple.0.ip());
        if !self.has_capacity() || guest_ips.take_while(|ip| *ip == guest).count() >= self.max_flows_per_guest {
            // Drop the SYN. The guest retries, and succeeds once another connection has closed.
            return;
        }
        let id = self.next_id;
        let dialed = dial(server).and_then(|host| {
            poller.add(&host, Token::TcpFlow(id), Interest::EdgeTriggered)?;
            Ok(host)
        });
        match dialed {
            Ok(host) => {
                let phase = Phase::Dialing { syn: frame.to_vec(), deadline: now + DIAL_TIMEOUT };
                self.by_tuple.insert(tuple, id);
                self.insert(Flow::new(host, phase, Origin::Guest(tuple), now));
            }
            Err(error) => {
                debug!(%server, %error, "outbound connection failed");
                stack.push(frame);
            }
        }
    }

    fn insert(&mut self, flow: Flow) {
        self.flows.insert(self.next_id, flow);
        self.next_id += 1;
    }

    fn allocate_port(&mut self) -> u16 {
        loop {
            let port = self.next_port;
            self.next_port = port.checked_add(1).unwrap_or(FIRST_PORT);
            // Terminates because there are more ports than flows (`Config::check`).
            if !self.ports.contains(&port) {
                return port;
            }
        }
    }

    /// Handles a poller event for a flow's host socket.
    pub(crate) fn handle_event(&mut self, stack: &mut Stack, id: u64, event: Event, now: Instant) {
        let Some(flow) = self.flows.get_mut(&id) else { return };
        flow.readable |= event.readable;
        flow.writable |= event.writable;
        flow.read_closed |= event.read_closed;
        flow.error |= event.error;
        if matches!(flow.phase, Phase::Dialing { .. }) && (event.writable || event.error) {
            self.finish_dial(stack, id, now);
        }
    }

    /// Passes the held SYN to smoltcp: to a new listener if the host connected, otherwise to provoke a reset.
    fn finish_dial(&mut self, stack: &mut Stack, id: u64, now: Instant) {
        let Some(flow) = self.flows.get_mut(&id) else { return };
        let (Phase::Dialing { syn, .. }, Origin::Guest(tuple)) = (&mut flow.phase, flow.origin) else {
            return;
        };
        let syn = std::mem::take(syn);
        let connected = matches!(sockopt::socket_error(&flow.host), Ok(Ok(())));
        let handle = connected.then(|| {
            let handle = stack.sockets.add(new_socket(self.buffer_bytes));
            // Cannot fail: the socket is new and the port is not 0.
            let _ = stack.sockets.get_mut::<Socket>(handle).listen(endpoint(tuple.1));
            handle
        });
        stack.push(&syn);
        let Some(handle) = handle else { return self.remove(id) };
        // Poll immediately, so that no other SYN for the same server takes this listener.
        stack.poll(now);
        flow.phase = Phase::Opening { handle, deadline: now + self.connect_timeout };
        let remote = stack.sockets.get_mut::<Socket>(handle).remote_endpoint();
        if remote != Some(endpoint(tuple.0)) {
            self.fail(stack, id, "the guest's SYN is invalid");
        }
    }

    fn remove(&mut self, id: u64) {
        match self.flows.remove(&id).map(|flow| flow.origin) {
            Some(Origin::Guest(tuple)) => {
                self.by_tuple.remove(&tuple);
            }
            Some(Origin::Forward(port, _)) => {
                self.ports.remove(&port);
            }
            None => {}
        }
    }

    /// Resets both ends of a flow and removes it.
    fn fail(&mut self, stack: &mut Stack, id: u64, reason: &'static str) {
        let Some(flow) = self.flows.get_mut(&id) else { return };
        debug!(origin = ?flow.origin, reason, "TCP connection failed");
        if let (Phase::Opening { .. }, Origin::Forward(_, guest)) = (&flow.phase, flow.origin)
            && !flow.error
        {
            self.failed_connects.push(guest);
        }
        reset_on_close(&flow.host);
        match &mut flow.phase {
            // There is no socket yet, so smoltcp answers the SYN with a reset.
            Phase::Dialing { syn, .. } => stack.push(syn),
            Phase::Opening { handle, .. } | Phase::Open { handle } => {
                stack.sockets.get_mut::<Socket>(*handle).abort();
                self.aborting.push(*handle);
            }
        }
        self.remove(id);
    }

    /// Copies data for all flows. Returns whether there was progress, in which case smoltcp needs polling.
    pub(crate) fn pump(&mut self, stack: &mut Stack, counters: &GatewayCounters, now: Instant) -> bool {
        for handle in self.aborting.drain(..) {
            stack.sockets.remove(handle);
        }
        let mut progressed = false;
        let mut finished = Vec::new();
        (self.deadline, self.connecting) = (None, false);
        for (&id, flow) in &mut self.flows {
            self.connecting |= matches!(flow.phase, Phase::Opening { .. });
            let status = flow.pump(stack, counters, now);
            progressed |= std::mem::take(&mut flow.progressed) || status != FlowStatus::Active;
            match status {
                FlowStatus::Active => self.deadline = [self.deadline, flow.deadline()].into_iter().flatten().min(),
                _ => finished.push((id, status)),
            }
        }
        for (id, status) in finished {
            match status {
                FlowStatus::Failed(reason) => {
                    increment(&counters.tcp_failed, 1);
                    self.fail(stack, id, reason);
                }
                _ => {
                    if let Some(Phase::Open { handle }) = self.flows.get(&id).map(|flow| &flow.phase) {
                        stack.sockets.remove(*handle);
                    }
                    self.remove(id);
                }
            }
        }
        progressed
    }
}

impl Flow {
    fn new(host: TcpStream, phase: Phase, origin: Origin, now: Instant) -> Self {
        Self {
            host,
            phase,
            origin,
            readable: false,
            writable: false,
            read_closed: false,
            error: false,
            host_eof: false,
            guest_eof: false,
            started: now,
            progressed: false,
        }
    }

    fn mark_progress(&mut self) {
        self.progressed = true;
    }

    fn deadline(&self) -> Option<Instant> {
        match self.phase {
            Phase::Dialing { deadline, .. } | Phase::Opening { deadline, .. } => Some(deadline),
            Phase::Open { .. } => None,
        }
    }

    fn pump(&mut self, stack: &mut Stack, counters: &GatewayCounters, now: Instant) -> FlowStatus {
        if self.deadline().is_some_and(|deadline| now >= deadline) {
            return FlowStatus::Failed("connection timed out");
        }
        let handle = match self.phase {
            Phase::Dialing { .. } => return FlowStatus::Active,
            Phase::Opening { handle, .. } => match stack.sockets.get_mut::<Socket>(handle).state() {
                State::SynSent | State::SynReceived if self.error => return FlowStatus::Failed("client disconnected"),
                State::SynSent | State::SynReceived => return FlowStatus::Active,
                State::Closed | State::Listen => return FlowStatus::Failed("refused by the guest"),
                _ => {
                    increment(&counters.tcp_opened, 1);
                    self.phase = Phase::Open { handle };
                    handle
                }
            },
            Phase::Open { handle } => handle,
        };
        let socket = stack.sockets.get_mut::<Socket>(handle);
        if self.error {
            return FlowStatus::Failed("reset on the host side");
        }
        let copy_result = self.copy_to_host(socket).and_then(|()| self.copy_to_guest(socket));
        if copy_result.is_err() {
            return FlowStatus::Failed("reset on the host side");
        }
        match (socket.state(), self.host_eof && self.guest_eof) {
            (State::Closed | State::TimeWait, true) => FlowStatus::Done,
            (State::Closed | State::Listen | State::TimeWait, false) if !socket.can_recv() => {
                FlowStatus::Failed("reset by the guest")
            }
            _ => FlowStatus::Active,
        }
    }

    /// Copies from smoltcp's receive buffer to the host socket.
    fn copy_to_host(&mut self, socket: &mut Socket<'static>) -> io::Result<()> {
        while self.writable && socket.can_recv() {
            let host = &mut &self.host;
            let written = socket.recv(|bytes| match host.write(bytes) {
                Ok(n) => (n, Ok(n)),
                Err(error) => (0, Err(error)),
            });
            match written {
                Ok(Ok(_)) => self.mark_progress(),
                Ok(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => self.writable = false,
                Ok(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(Err(error)) => return Err(error),
                Err(_) => break,
            }
        }
        let fin_received =
            matches!(socket.state(), State::CloseWait | State::Closing | State::LastAck | State::TimeWait);
        if fin_received && !socket.can_recv() && !self.guest_eof {
            self.guest_eof = true;
            self.mark_progress();
            enable_half_closed_probes(socket);
            // Fails only if the peer has already disconnected.
            let _ = self.host.shutdown(std::net::Shutdown::Write);
        }
        Ok(())
    }

    /// Copies from the host socket to smoltcp's send buffer.
    fn copy_to_guest(&mut self, socket: &mut Socket<'static>) -> io::Result<()> {
        while self.readable && !self.host_eof && socket.can_send() {
            let host = &mut &self.host;
            let read = socket.send(|space| match host.read(space) {
                Ok(n) => (n, Ok((n, space.len()))),
                Err(error) => (0, Err(error)),
            });
            match read {
                Ok(Ok((0, _))) => {
                    self.host_eof = true;
                    self.mark_progress();
                    socket.close();
                    enable_half_closed_probes(socket);
                }
                Ok(Ok((n, space))) => {
                    self.mark_progress();
                    // A short read means that the socket is drained, except for a pending EOF (epoll(7),
                    // question 9).
                    self.readable = n == space || self.read_closed;
                }
                Ok(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => self.readable = false,
                Ok(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(Err(error)) => return Err(error),
                Err(_) => break,
            }
        }
        Ok(())
    }
}

/// Creates a socket without Nagle's algorithm or a timeout. This module enforces timeouts in real time.
fn new_socket(buffer_bytes: usize) -> Socket<'static> {
    let buffer = || SocketBuffer::new(vec![0; buffer_bytes]);
    let mut socket = Socket::new(buffer(), buffer());
    socket.set_nagle_enabled(false);
    socket.set_ack_delay(Some(ACK_DELAY));
    socket.set_timeout(None);
    socket
}

fn endpoint(address: SocketAddrV4) -> IpEndpoint {
    IpEndpoint::new((*address.ip()).into(), address.port())
}

/// Makes closing `host` send RST instead of FIN.
fn reset_on_close(host: &TcpStream) {
    // On failure the peer sees FIN instead, which also ends the flow.
    let _ = sockopt::set_socket_linger(host, Some(Duration::ZERO));
}

/// Starts a non-blocking connect to `server`.
fn dial(server: SocketAddr) -> io::Result<TcpStream> {
    let family = if server.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
    match rustix::net::connect(&socket, &server) {
        Ok(()) | Err(rustix::io::Errno::INPROGRESS) => {}
        Err(errno) => return Err(errno.into()),
    }
    let host = TcpStream::from(socket);
    host.set_nodelay(true)?;
    enable_keepalive(&host)?;
    Ok(host)
}

/// Enables TCP keepalive on a host socket.
fn enable_keepalive(host: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(host, true)?;
    sockopt::set_tcp_keepidle(host, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(host, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(host, KEEPALIVE_PROBES)?;
    Ok(())
}

/// Enables keepalives to detect that the guest has dropped a half-closed connection.
fn enable_half_closed_probes(socket: &mut Socket<'static>) {
    // The socket is removed after the guest's FIN, so the ACK must not be delayed.
    socket.set_ack_delay(None);
    socket.set_keep_alive(Some(HALF_CLOSED_PROBE_INTERVAL));
    socket.set_timeout(Some(HALF_CLOSED_TIMEOUT));
}
