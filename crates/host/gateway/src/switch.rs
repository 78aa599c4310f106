//! The switch's event loop.
//!
//! Each iteration reads ports and host sockets, polls the gateway, switches the resulting frames and flushes
//! each port once. A request therefore crosses the switch in one iteration, with one write.
//!
//! Only the poller blocks, and each iteration does a bounded amount of work.

use crate::config::{Config, Forward};
use crate::conntrack::FlowChange;
use crate::control::{CommandQueue, Control};
use crate::fabric::{Fabric, LearnResult, PortId, Verdict, frame_addresses};
use crate::flow_sharing::FlowSharing;
use crate::forwards::Forwards;
use crate::gateway::{self, Gateway};
use crate::mesh::Mesh;
use crate::poller::{Event, Interest, Poller, Token};
use crate::port::Port;
use crate::stats::Stats;
use crate::stream::{Listener, Stream};
use crate::wire::PortMessage;
use pollux_types::Hint;
use rustix::event::{EventfdFlags, eventfd};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::{info, warn};

/// How long to stop accepting after running out of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// A gap this long between iterations means that the process stalled: with connected ports, the loop runs at
/// least once per [`HEARTBEAT_INTERVAL`].
const STALL_THRESHOLD: Duration = Duration::from_secs(2);
/// Connections accepted from one listener per iteration.
const MAX_ACCEPT_BATCH: usize = 64;

/// An error that prevents the switch from starting or running.
#[derive(Debug, thiserror::Error)]
pub enum SwitchError {
    /// The configuration is invalid.
    #[error("invalid switch configuration: {0}")]
    Config(String),
    /// An address cannot be bound.
    #[error("cannot listen on {addr}: {source}")]
    Bind {
        /// The requested address.
        addr: String,
        /// The I/O error.
        source: io::Error,
    },
    /// An essential system call failed.
    #[error("cannot run the switch: {0}")]
    Io(#[from] io::Error),
}

impl From<rustix::io::Errno> for SwitchError {
    fn from(errno: rustix::io::Errno) -> Self {
        Self::Io(errno.into())
    }
}

/// Stops a running switch from any thread. Cheap to clone.
#[derive(Clone, Debug)]
pub struct StopHandle {
    event: Arc<OwnedFd>,
}

impl StopHandle {
    /// Creates a handle that is not yet triggered.
    ///
    /// Fails as `eventfd(2)` does.
    pub fn new() -> io::Result<Self> {
        Ok(Self { event: Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?) })
    }

    /// Stops every switch that runs with this handle. The handle stays triggered.
    pub fn stop(&self) {
        // Fails only if the counter is full, in which case a wakeup is already pending.
        let _ = rustix::io::write(&*self.event, &1u64.to_ne_bytes());
    }
}

/// The addresses that a switch has bound, including ports chosen by the kernel.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BoundAddresses {
    /// The socket that ports connect to.
    pub listen: PathBuf,
    /// The host side of each forward, in the configuration's order.
    pub forwards: Vec<SocketAddr>,
}

/// A switch with bound addresses. Start it with [`Switch::run`].
#[derive(Debug)]
pub struct Switch {
    bound: BoundAddresses,
    pub(crate) config: Config,
    stats: Stats,
    pub(crate) poller: Poller,
    listener: Listener,
    commands: CommandQueue,
    pub(crate) forwards: Forwards,
    fabric: Fabric,
    /// Replaces the fabric in a cluster.
    pub(crate) mesh: Option<Mesh>,
    /// Set for the gateway of a cluster's member.
    pub(crate) sharing: Option<FlowSharing>,
    /// Reusable buffer for the changes of the gateway's flows.
    pub(crate) flow_changes: Vec<FlowChange>,
    pub(crate) gateway: Gateway,
    pub(crate) ports: BTreeMap<u64, Port>,
    next_port: u64,
    last_iteration: Instant,
    /// Set while accepting is paused for lack of descriptors.
    accept_resume_at: Option<Instant>,
    /// Reusable buffer for the frames read from one port.
    batch: FrameBatch,
}

/// Frames stored contiguously in one buffer.
#[derive(Debug, Default)]
struct FrameBatch {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl Switch {
    /// Checks `config` and binds all its addresses. Ports can connect from then on.
    ///
    /// Fails with `Config` if `config` is invalid, with `Bind` if an address cannot be bound, and with `Io` if the
    /// event loop cannot be set up.
    pub fn bind(config: Config) -> Result<Self, SwitchError> {
        config.check().map_err(SwitchError::Config)?;
        let now = Instant::now();
        let stats = Stats::default();
        let poller = Poller::new()?;
        let listener = Listener::bind(&config.listen)
            .map_err(|source| SwitchError::Bind { addr: config.listen.display().to_string(), source })?;
        poller.add(&listener, Token::Listener, Interest::Read)?;
        let mut gateway = Gateway::new(config.clone(), stats.clone(), now);
        let mut bound = BoundAddresses { listen: config.listen.clone(), forwards: Vec::new() };
        let commands = CommandQueue::new()?;
        poller.add(&commands, Token::Control, Interest::Read)?;
        let mut forwards = Forwards::default();
        for forward in &config.forwards {
            let with_guest = Forward { guest: forward.guest.or(config.default_guest()), ..*forward };
            let host = forwards.bind(with_guest, &mut gateway, &poller, now);
            bound.forwards.push(host.map_err(|source| SwitchError::Bind { addr: forward.to_string(), source })?);
        }
        let mut mesh = config.cluster_address.map(|address| Mesh::new(address, config.subnet));
        if let Some(mesh) = &mut mesh {
            mesh.gateways.extend(&config.other_gateways);
        }
        info!(listen = %bound.listen.display(), gateway = %config.gateway, "switch is ready");
        Ok(Self {
            bound,
            stats,
            poller,
            listener,
            forwards,
            fabric: Fabric::new(gateway::mac_of(config.gateway)),
            gateway,
            ports: BTreeMap::new(),
            next_port: PortId::GATEWAY.0 + 1,
            commands,
            mesh,
            sharing: FlowSharing::new(&config, now),
            flow_changes: Vec::new(),
            config,
            last_iteration: now,
            accept_resume_at: None,
            batch: FrameBatch::default(),
        })
    }

    /// Returns the bound addresses.
    #[must_use]
    pub fn bound(&self) -> &BoundAddresses {
        &self.bound
    }

    /// Returns the handle through which a cluster's gateway is configured.
    #[must_use]
    pub fn control(&self) -> Control {
        self.commands.control.clone()
    }

    /// Returns a handle to the counters.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.stats.clone()
    }

    /// Runs the event loop until `stop_handle` is triggered.
    ///
    /// Fails with `Io` if polling fails.
    pub fn run(mut self, stop_handle: &StopHandle) -> Result<(), SwitchError> {
        self.poller.add(&*stop_handle.event, Token::Stop, Interest::Read)?;
        let mut events = Vec::new();
        loop {
            let timeout = self.next_timeout(Instant::now());
            self.wait(timeout, &mut events)?;
            if !self.run_iteration(&events, Instant::now()) {
                info!("switch is stopping");
                self.reset_members(Instant::now());
                return Ok(());
            }
        }
    }

    /// Waits for events, up to `timeout`.
    pub(crate) fn wait(&self, timeout: Option<Duration>, events: &mut Vec<Event>) -> io::Result<()> {
        self.poller.wait(timeout, events)
    }

    /// Handles `events` and due timers. Returns `false` if a stop was requested.
    pub(crate) fn run_iteration(&mut self, events: &[Event], now: Instant) -> bool {
        self.stats.count_iteration();
        for &event in events {
            if event.token == Token::Stop {
                return false;
            }
            self.handle_event(event, now);
        }
        self.run_timers(now);
        self.gateway.poll_dns(&self.poller, now);
        self.gateway.poll(now);
        let is_present = |guest, mac: Option<_>| match &self.mesh {
            Some(mesh) => mesh.route(guest).is_some(),
            None => mac.is_some_and(|mac| self.fabric.port_of(mac).is_some()),
        };
        self.gateway.probe_guests(is_present, !self.ports.is_empty(), now);
        self.forwards.poll(&mut self.gateway, &self.poller, now);
        self.forwards.update_pauses(self.accept_resume_at.is_some(), &self.gateway, &self.poller);
        if let Some(sharing) = &mut self.sharing {
            sharing.conntrack.poll(now);
        }
        self.switch_gateway_frames(now);
        self.flush_ports();
        true
    }

    /// Resets the connections of a cluster's workloads, so that neither end has to wait for a timeout.
    fn reset_members(&mut self, now: Instant) {
        for guest in self.mesh.iter().flat_map(Mesh::members) {
            self.gateway.reset_guest(guest, now);
        }
        self.switch_gateway_frames(now);
        self.flush_ports();
    }

    /// Returns the time until the next timer.
    fn next_timeout(&self, now: Instant) -> Option<Duration> {
        let port = self.ports.values().map(Port::next_deadline).min();
        let conntrack = self.sharing.as_ref().and_then(|sharing| sharing.conntrack.deadline());
        let due = [port, conntrack, self.accept_resume_at, self.forwards.retry_at].into_iter().flatten().min();
        let due = due.map(|due| due.saturating_duration_since(now));
        [due, self.gateway.next_timeout(now)].into_iter().flatten().min()
    }

    fn handle_event(&mut self, event: Event, now: Instant) {
        match event.token {
            Token::Stop => {}
            Token::Control => {
                for command in self.commands.take() {
                    self.execute(command, now);
                }
            }
            Token::Listener => self.accept_ports(now),
            Token::Port(id) => self.handle_port_event(id, event, now),
            Token::TcpForward(index) => self.accept_clients(index, now),
            Token::UdpForward(index) => self.gateway.handle_udp_forward_event(index, now),
            Token::TcpFlow(id) => self.gateway.handle_tcp_event(id, event, now),
            Token::UdpFlow(id) => self.gateway.handle_udp_event(id, now),
            Token::DnsQuery(id) => self.gateway.handle_dns_event(&self.poller, id, now),
        }
    }

    fn accept_ports(&mut self, now: Instant) {
        for _ in 0..MAX_ACCEPT_BATCH {
            let stream = match self.listener.accept() {
                Ok(stream) => stream,
                Err(error) => return self.accept_failed(error, now),
            };
            if self.ports.len() >= self.config.max_ports {
                warn!(max_ports = self.config.max_ports, "rejected port: port limit reached");
                continue;
            }
            self.add_port(stream, "unix".into(), now);
        }
    }

    pub(crate) fn add_port(&mut self, stream: Stream, peer: String, now: Instant) -> u64 {
        let id = self.next_port;
        self.next_port += 1;
        let counters = self.stats.add_port(id, peer);
        let port = Port::new(stream, Token::Port(id), counters, self.config.port_queue_bytes, now);
        let registered = port.register(&self.poller);
        self.ports.insert(id, port);
        if let Err(error) = registered {
            self.close_port(id, &error);
        }
        id
    }

    fn accept_clients(&mut self, index: usize, now: Instant) {
        for _ in 0..MAX_ACCEPT_BATCH {
            if let Err(error) = self.forwards.accept(index, &mut self.gateway, &self.poller, now) {
                return self.accept_failed(error, now);
            }
        }
    }

    /// Pauses accepting when descriptors or memory run out, because the listener would otherwise spin.
    fn accept_failed(&mut self, error: io::Error, now: Instant) {
        use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted, WouldBlock};
        if matches!(error.kind(), WouldBlock | Interrupted | ConnectionAborted | ConnectionReset) {
            return;
        }
        warn!(%error, "accept failed; pausing for {} ms", ACCEPT_PAUSE.as_millis());
        self.accept_resume_at = Some(now + ACCEPT_PAUSE);
        self.set_listener_interest(Interest::Disabled);
    }

    fn set_listener_interest(&self, interest: Interest) {
        if let Err(error) = self.poller.modify(&self.listener, Token::Listener, interest) {
            warn!(%error, "cannot update the listener's epoll interest");
        }
    }

    /// Reads a port and switches its frames.
    pub(crate) fn handle_port_event(&mut self, id: u64, event: Event, now: Instant) {
        let Some(port) = self.ports.get_mut(&id) else { return };
        if event.writable {
            port.unblock(&self.poller);
        }
        if !event.readable {
            return;
        }
        let had_hello = port.hello_received();
        let mut batch = std::mem::take(&mut self.batch);
        let mut registrations = Vec::new();
        let read = port.read(now, |message| match message {
            PortMessage::Frame(frame) => batch.push(frame),
            PortMessage::Registration(registration) => registrations.push(registration),
        });
        if !had_hello && port.hello_received() {
            info!(port = id, peer = port.peer(), "port connected");
        }
        if let Some(mesh) = self.mesh.as_mut()
            && !registrations.is_empty()
        {
            for registration in registrations {
                mesh.register(PortId(id), registration);
            }
            self.update_routes(now);
        } else if let Some(registration) = registrations.pop() {
            self.fabric.register_mac(PortId(id), registration);
        }
        let mut start = 0;
        for &end in &batch.ends {
            self.switch_frame(PortId(id), &mut batch.bytes[start..end], now);
            start = end;
        }
        batch.clear();
        self.batch = batch;
        if let Err(reason) = read {
            self.close_port(id, &reason.to_line());
        }
    }

    fn switch_frame(&mut self, from: PortId, frame: &mut [u8], now: Instant) {
        if self.mesh.is_some() {
            return self.route_frame(from, frame, now);
        }
        let (verdict, learned) = self.fabric.forward(from, frame, now);
        if learned == LearnResult::Moved
            && let Some((_, source)) = frame_addresses(frame)
        {
            self.gateway.guest_moved(source, now);
        }
        let admitted = match (from, learned) {
            (PortId::GATEWAY, _) => Ok(()),
            (_, LearnResult::Refused) => Err("a MAC that the port does not own"),
            _ => self.gateway.owners.check_sender(&self.fabric, from, frame, now),
        };
        if let Err(impersonated) = admitted {
            return self.drop_forged(from, impersonated, frame, now);
        }
        match verdict {
            Verdict::To(PortId::GATEWAY) => self.gateway.handle_frame(&self.poller, from, frame, now),
            Verdict::To(PortId(to)) => {
                if let Some(port) = self.ports.get_mut(&to) {
                    port.queue(frame);
                }
            }
            Verdict::Flood { gateway } => {
                if gateway {
                    self.gateway.handle_frame(&self.poller, from, frame, now);
                }
                let others = self.ports.iter_mut().filter(|(id, port)| **id != from.0 && port.hello_received());
                for (_, port) in others {
                    port.queue(frame);
                }
            }
            Verdict::Drop => {}
        }
    }

    /// Counts a spoofed frame and logs it, with rate limiting.
    pub(crate) fn drop_forged(&mut self, from: PortId, impersonated: &'static str, frame: &[u8], now: Instant) {
        let Some(port) = self.ports.get_mut(&from.0) else { return };
        if let Some(suppressed) = port.record_forged(now) {
            let source = frame_addresses(frame).map(|(_, source)| gateway::MacHex(source));
            warn!(
                port = from.0,
                peer = port.peer(),
                ?source,
                suppressed,
                "dropped a frame that impersonates {impersonated}"
            );
        }
    }

    fn run_timers(&mut self, now: Instant) {
        if self.accept_resume_at.is_some_and(|resume_at| now >= resume_at) {
            self.accept_resume_at = None;
            self.set_listener_interest(Interest::Read);
        }
        let stalled = now.saturating_duration_since(self.last_iteration) >= STALL_THRESHOLD;
        self.last_iteration = now;
        if self.ports.values().all(|port| now < port.next_deadline()) {
            return;
        }
        let mut timed_out = Vec::new();
        for (&id, port) in &mut self.ports {
            if stalled {
                port.reset_timeouts(now);
            }
            if let Err(reason) = port.keep_alive(now) {
                timed_out.push((id, reason));
            }
        }
        for (id, reason) in timed_out {
            self.close_port(id, &reason);
        }
    }

    /// Switches the gateway's outgoing frames.
    fn switch_gateway_frames(&mut self, now: Instant) {
        loop {
            // A flow must be known before its first frame arrives.
            self.share_flows(now);
            let Some(mut frame) = self.gateway.next_frame() else { return };
            self.switch_frame(PortId::GATEWAY, &mut frame, now);
            self.gateway.recycle(frame);
        }
    }

    fn flush_ports(&mut self) {
        let mut broken = Vec::new();
        for (&id, port) in &mut self.ports {
            if let Err(reason) = port.flush(&self.poller) {
                broken.push((id, reason));
            }
        }
        for (id, reason) in broken {
            self.close_port(id, &reason);
        }
    }

    pub(crate) fn close_port(&mut self, id: u64, reason: &dyn std::fmt::Display) {
        if let Some(port) = self.ports.remove(&id) {
            let now = Instant::now();
            self.fabric.remove_port(PortId(id), now);
            self.gateway.owners.prune(&self.fabric, now);
            self.stats.remove_port(id);
            if let Some(mesh) = &mut self.mesh {
                mesh.remove_port(PortId(id));
            }
            self.update_routes(now);
            if port.hello_received() {
                info!(port = id, peer = port.peer(), %reason, "port disconnected");
            } else {
                warn!(peer = port.peer(), %reason, "connection closed before the hello");
            }
        }
    }
}

impl FrameBatch {
    fn push(&mut self, frame: &[u8]) {
        self.bytes.extend_from_slice(frame);
        self.ends.push(self.bytes.len());
    }

    fn clear(&mut self) {
        self.bytes.clear();
        self.ends.clear();
    }
}

/// Binds and runs a switch until `stop_handle` is triggered. Use [`Switch::bind`] to get the bound addresses.
///
/// Fails as [`Switch::bind`] and [`Switch::run`] do.
pub fn run(config: Config, stop_handle: &StopHandle) -> Result<(), SwitchError> {
    Switch::bind(config)?.run(stop_handle)
}
