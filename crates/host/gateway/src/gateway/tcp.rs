//! The TCP proxy. It keeps the table of flows, and decides which of them have work.
//!
//! ```text
//!  forward:  client ── host socket ═ flow ═ smoltcp ── guest
//!  outbound: server ── host socket ═ flow ═ smoltcp ── guest
//! ```
//!
//! A forward accepts the client first, then connects to the guest when its turn comes (`handshakes`), and resets
//! the client on failure. A guest that is present and does not respond is no failure: the client waits. An
//! outbound flow holds the guest's SYN until the server accepts. On failure, the SYN goes to smoltcp, which
//! has no matching socket and sends RST.
//!
//! Invariant: a flow is visited only for a frame, an event on its host socket or its timer, so idle flows add nothing
//! to the cost of a request.

use crate::config::{Config, MIN_TCP_BUFFER_BYTES, connection_share};
use crate::conntrack::FlowChange;
use crate::control::{OpenConnection, Remote};
use crate::gateway::flow::{Flow, Phase, Preamble, TIMED_OUT, Tuple};
use crate::gateway::handshakes::Handshakes;
use crate::gateway::host_socket::{self, HostSocket};
use crate::gateway::stack::Stack;
use crate::poller::{Event, Interest, Poller, Token};
use crate::stats::{GatewayCounters, increment};
use smoltcp::socket::tcp::State;
use smoltcp::wire::IpEndpoint;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::{Duration, Instant};
use tracing::debug;

/// Timeout for connecting to a server on behalf of a guest.
const DIAL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a SYN may go unanswered before the gateway checks that the guest is present, and repeats ARP for it.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a handshake with a guest that is present may take, unless a client is still connected. Linux's default
/// `tcp_syn_retries` gives the same; see tcp(7).
const SYN_TIMEOUT: Duration = Duration::from_secs(127);
/// First source port for forwarded connections. The range is large, so that a port is reused only after the
/// guest's TIME-WAIT.
const FIRST_PORT: u16 = 10_000;
/// How many source ports are skipped after a conflict. The other gateway probably has the next ones too.
const CONFLICT_STRIDE: u16 = 7919;
/// After this many, a client is reset: its address has used up almost all ports, at all gateways together.
pub(super) const MAX_CONFLICTS: u8 = 32;

/// A buffer is the window of a connection, which a protected guest moves once for each acknowledgement of its backup. Only
/// a flow that opens beside fewer flows than these gets full buffers. More would overflow the queue of the guest's port,
/// or take too much memory.
const MAX_FULL_FLOWS_PER_GUEST: usize = 4;
const MAX_FULL_FLOWS: usize = 128;
/// The other flows get this fraction, but at least [`MIN_TCP_BUFFER_BYTES`].
const SMALL_BUFFER_DIVISOR: usize = 4;

/// The flows of one guest.
#[derive(Clone, Copy, Debug, Default)]
struct FlowCounts {
    all: usize,
    /// Those that the guest has opened.
    outbound: usize,
}

/// The client of a forward.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientAddress {
    pub(crate) actual: IpAddr,
    /// The address that the guest sees.
    pub(crate) shown: Ipv4Addr,
}

/// All TCP connections through the gateway.
#[derive(Debug)]
pub(crate) struct TcpFlows {
    flows: HashMap<u64, Box<Flow>>,
    by_tuple: BTreeMap<Tuple, u64>,
    /// The flows that have work, each at most once.
    ready: VecDeque<u64>,
    timers: BTreeSet<(Instant, u64)>,
    counts: BTreeMap<Ipv4Addr, FlowCounts>,
    /// Guests that refused or ignored a forwarded connection.
    failed_connects: Vec<SocketAddrV4>,
    handshakes: Handshakes,
    /// The flows whose SYN a guest has left unanswered for [`RETRY_DELAY`].
    unanswered: BTreeMap<Ipv4Addr, BTreeSet<u64>>,
    next_id: u64,
    next_port: u16,
    /// The flows that have been opened and closed since the caller has last taken them.
    pub(crate) changes: Vec<FlowChange>,
    /// The gateway's own address.
    source: Ipv4Addr,
    max_flows: usize,
    max_flows_per_guest: usize,
    buffer_bytes: usize,
    connect_timeout: Duration,
}

impl TcpFlows {
    /// `seed` chooses the first source port, because a guest may still have the connections of an earlier process.
    pub(crate) fn new(config: &Config, seed: u64) -> Self {
        Self {
            flows: HashMap::new(),
            by_tuple: BTreeMap::new(),
            ready: VecDeque::new(),
            timers: BTreeSet::new(),
            counts: BTreeMap::new(),
            failed_connects: Vec::new(),
            handshakes: Handshakes::default(),
            unanswered: BTreeMap::new(),
            next_id: 0,
            next_port: FIRST_PORT + seed as u16 % (u16::MAX - FIRST_PORT),
            changes: Vec::new(),
            source: config.source(),
            max_flows: config.max_tcp_flows,
            max_flows_per_guest: config.max_tcp_flows_per_guest,
            buffer_bytes: config.tcp_buffer_bytes,
            connect_timeout: config.connect_timeout,
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.flows.len()
    }

    fn counts_of(&self, guest: Ipv4Addr) -> FlowCounts {
        self.counts.get(&guest).copied().unwrap_or_default()
    }

    fn max_share(&self) -> usize {
        connection_share(self.max_flows, self.flows.len())
    }

    pub(crate) fn has_capacity_for(&self, guest: Ipv4Addr) -> bool {
        self.counts_of(guest).all < self.max_share()
    }

    pub(crate) fn has_capacity_for_all(&self) -> bool {
        self.flows.len() < self.max_share()
    }

    /// Repeats the SYNs of flows whose guest is present, and renews their timeouts. It may be paused, or have a full
    /// backlog.
    pub(crate) fn retry_connects(&mut self, stack: &mut Stack, ids: BTreeSet<u64>, now: Instant) {
        for id in ids {
            let Some(flow) = self.flows.get_mut(&id) else { continue };
            let Phase::Opening { deadline, started_at } = &mut flow.phase else { continue };
            let has_client = flow.outbound_syn.is_none() && !flow.read_closed;
            if has_client || now < *started_at + SYN_TIMEOUT {
                *deadline = now + self.connect_timeout;
                flow.connection.force_retransmit();
                self.wake(id);
            } else {
                // This says nothing about the port, so its forward stays open for the other clients.
                flow.error = true;
                self.reset(stack, id, "the guest has not accepted", now);
            }
        }
    }

    /// Returns the flows whose SYN is unanswered, by guest. The guest's MAC address may be out of date.
    pub(crate) fn take_unanswered(&mut self) -> BTreeMap<Ipv4Addr, BTreeSet<u64>> {
        std::mem::take(&mut self.unanswered)
    }

    /// Returns the guests that refused or ignored a forwarded connection since the last call.
    pub(crate) fn take_failed_connects(&mut self) -> Vec<SocketAddrV4> {
        std::mem::take(&mut self.failed_connects)
    }

    /// Returns when [`TcpFlows::poll`] next has work.
    pub(crate) fn deadline(&self, now: Instant) -> Option<Instant> {
        let is_idle = self.ready.is_empty() && self.unanswered.is_empty();
        if is_idle { self.timers.first().map(|(at, _)| *at) } else { Some(now) }
    }

    /// Returns the token with which the host socket of the next flow must be registered, edge-triggered.
    pub(crate) fn next_token(&self) -> Token {
        Token::TcpFlow(self.next_id)
    }

    /// Returns the size of each buffer of the next flow of `guest`.
    fn buffer_bytes_for(&self, guest: Ipv4Addr) -> usize {
        if self.counts_of(guest).all < MAX_FULL_FLOWS_PER_GUEST && self.flows.len() < MAX_FULL_FLOWS {
            return self.buffer_bytes;
        }
        MIN_TCP_BUFFER_BYTES.max(self.buffer_bytes / SMALL_BUFFER_DIVISOR)
    }

    /// Connects to `guest` for a client, after the clients that have come before it.
    pub(crate) fn open_forward(
        &mut self,
        host: Box<dyn HostSocket>,
        client: ClientAddress,
        guest: SocketAddrV4,
        preamble: Preamble,
        now: Instant,
    ) -> io::Result<()> {
        let mut flow = self.new_inbound(host, client.shown, guest, preamble, now)?;
        flow.client = Some(client.actual);
        flow.phase = Phase::Waiting { since: now, is_due: self.handshakes.add(guest, self.next_id) };
        self.insert(flow);
        Ok(())
    }

    /// Connects to `guest` for a local process, such as a health check, which does not wait for the clients.
    pub(crate) fn open_local(
        &mut self,
        host: Box<dyn HostSocket>,
        guest: SocketAddrV4,
        preamble: Preamble,
        now: Instant,
    ) -> io::Result<()> {
        let flow = self.new_inbound(host, self.source, guest, preamble, now)?;
        self.insert(flow);
        Ok(())
    }

    /// Returns a flow that connects to `guest` when it is first served.
    fn new_inbound(
        &mut self,
        host: Box<dyn HostSocket>,
        source: Ipv4Addr,
        guest: SocketAddrV4,
        preamble: Preamble,
        now: Instant,
    ) -> io::Result<Flow> {
        // Not the guest's share: clients that use it up must not make its health check fail.
        if self.flows.len() >= self.max_flows {
            host.reset_on_close();
            return Err(io::Error::other("too many TCP connections"));
        }
        let tuple = self.allocate_tuple(guest, source);
        let phase = Phase::Waiting { since: now, is_due: true };
        let mut flow = Flow::new(host, tuple, phase, self.buffer_bytes_for(*guest.ip()));
        flow.preamble = preamble;
        Ok(flow)
    }

    /// Lets the next client of `guest` connect in the place of the flow `id`.
    fn end_handshake(&mut self, guest: SocketAddrV4, id: u64) {
        let Some(next) = self.handshakes.remove(guest, id) else { return };
        let flow = self.flows.get_mut(&next).expect("a flow that is removed no longer waits");
        if let Phase::Waiting { is_due, .. } = &mut flow.phase {
            *is_due = true;
        }
        self.wake(next);
    }

    fn allocate_tuple(&mut self, guest: SocketAddrV4, source: Ipv4Addr) -> Tuple {
        loop {
            let tuple = (guest, SocketAddrV4::new(source, self.next_port));
            self.next_port = self.next_port.checked_add(1).unwrap_or(FIRST_PORT);
            // Terminates because there are more ports than flows (`Config::check`).
            if !self.by_tuple.contains_key(&tuple) {
                return tuple;
            }
        }
    }

    /// Passes a guest's segment to its flow, or resets it.
    pub(crate) fn handle_segment(&mut self, stack: &mut Stack, tuple: Tuple, frame: &[u8], now: Instant) {
        let Some((id, flow)) = self.by_tuple.get(&tuple).and_then(|id| Some((*id, self.flows.get_mut(id)?))) else {
            return stack.respond(frame);
        };
        if !matches!(flow.phase, Phase::Dialing { .. }) {
            stack.receive(frame, &mut flow.connection, now);
            flow.record_frame(frame);
            self.wake(id);
        }
    }

    /// Handles a guest's SYN with the sequence number `sequence` by connecting to `server`.
    pub(crate) fn handle_syn(
        &mut self,
        stack: &mut Stack,
        poller: &Poller,
        (tuple, sequence): (Tuple, i32),
        frame: &[u8],
        server: SocketAddr,
        now: Instant,
    ) {
        if let Some((id, flow)) = self.by_tuple.get(&tuple).and_then(|id| Some((*id, self.flows.get(id)?))) {
            if flow.outbound_syn.is_none_or(|known| known == sequence) {
                return self.handle_segment(stack, tuple, frame, now);
            }
            // The guest has restarted, and uses the same port again.
            flow.host.reset_on_close();
            self.remove(id);
        }
        let guest = *tuple.0.ip();
        if !self.has_capacity_for(guest) || self.counts_of(guest).outbound >= self.max_flows_per_guest {
            // Drop the SYN. The guest retries, and succeeds once another connection has closed.
            return;
        }
        let register = |host| poller.add(&host, self.next_token(), Interest::EdgeTriggered).map(|()| host);
        match host_socket::dial(server).and_then(register) {
            Ok(host) => {
                let phase = Phase::Dialing { syn: frame.to_vec(), deadline: now + DIAL_TIMEOUT };
                let mut flow = Flow::new(Box::new(host), tuple, phase, self.buffer_bytes_for(guest));
                flow.outbound_syn = Some(sequence);
                self.insert(flow);
            }
            Err(error) => {
                debug!(%server, %error, "outbound connection failed");
                stack.respond(frame);
            }
        }
    }

    fn insert(&mut self, flow: Flow) {
        let counts = self.counts.entry(*flow.tuple.0.ip()).or_default();
        counts.all += 1;
        counts.outbound += usize::from(flow.outbound_syn.is_some());
        self.by_tuple.insert(flow.tuple, self.next_id);
        self.changes.push(FlowChange::Opened(flow.key()));
        self.flows.insert(self.next_id, Box::new(flow));
        self.wake(self.next_id);
        self.next_id += 1;
    }

    fn wake(&mut self, id: u64) {
        if self.flows.get_mut(&id).is_some_and(|flow| !std::mem::replace(&mut flow.is_queued, true)) {
            self.ready.push_back(id);
        }
    }

    /// Handles a poller event for a flow's host socket.
    pub(crate) fn handle_event(&mut self, stack: &mut Stack, id: u64, event: Event, now: Instant) {
        let Some(flow) = self.flows.get_mut(&id) else { return };
        flow.record_readiness(event);
        if let Phase::Dialing { syn, .. } = &flow.phase {
            if event.error {
                return self.reset(stack, id, "the server is unreachable", now);
            }
            if event.writable {
                // Cannot fail: the socket is new and the port is not 0.
                let _ = flow.connection.socket().listen(endpoint(flow.tuple.1));
                stack.receive(syn, &mut flow.connection, now);
                flow.phase = Phase::Opening { started_at: now, deadline: now + self.connect_timeout };
            }
        }
        self.wake(id);
    }

    fn remove(&mut self, id: u64) -> Option<Box<Flow>> {
        let flow = self.flows.remove(&id)?;
        self.by_tuple.remove(&flow.tuple);
        self.changes.push(FlowChange::Closed(flow.key()));
        self.end_handshake(flow.tuple.0, id);
        if let Some(at) = flow.timer {
            _ = self.timers.remove(&(at, id));
        }
        let guest = flow.tuple.0.ip();
        let counts = self.counts.get_mut(guest).expect("every flow is counted");
        counts.all -= 1;
        counts.outbound -= usize::from(flow.outbound_syn.is_some());
        if counts.all == 0 {
            self.counts.remove(guest);
        }
        Some(flow)
    }

    /// Resets both ends of a flow and removes it.
    fn reset(&mut self, stack: &mut Stack, id: u64, reason: &'static str, now: Instant) {
        let Some(mut flow) = self.remove(id) else { return };
        debug!(tuple = ?flow.tuple, reason, "TCP connection failed");
        flow.host.reset_on_close();
        match &flow.phase {
            Phase::Dialing { syn, .. } => return stack.respond(syn),
            Phase::Opening { .. } if flow.outbound_syn.is_none() && !flow.error => {
                self.failed_connects.push(flow.tuple.0);
            }
            _ => {}
        }
        flow.connection.socket().abort();
        stack.transmit(&mut flow.connection, now);
    }

    /// Returns the flows of `guest` that `filter` accepts.
    fn flows_of(&self, guest: Ipv4Addr, filter: impl Fn(&Flow) -> bool) -> Vec<u64> {
        let first = (SocketAddrV4::new(guest, 0), SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0));
        let flows = self.by_tuple.range(first..).take_while(|(tuple, _)| *tuple.0.ip() == guest);
        flows.map(|(_, id)| *id).filter(|id| self.flows.get(id).is_some_and(|flow| filter(flow))).collect()
    }

    /// Retransmits the data that `guest` has not acknowledged, without waiting for the timers.
    pub(crate) fn force_retransmit(&mut self, guest: Ipv4Addr) {
        for id in self.flows_of(guest, |flow| flow.timer.is_some()) {
            if let Some(flow) = self.flows.get_mut(&id) {
                flow.connection.force_retransmit();
            }
            self.wake(id);
        }
    }

    /// Probes the connections that `guest` has opened. It may have given them up while this gateway had no route to it, and
    /// their servers would never learn of that.
    pub(crate) fn probe_outbound(&mut self, guest: Ipv4Addr) {
        for id in self.flows_of(guest, |flow| flow.outbound_syn.is_some()) {
            if let Some(flow) = self.flows.get_mut(&id) {
                flow.is_probe_due = true;
            }
            self.wake(id);
        }
    }

    /// Returns the changes that would open all flows of `guest`.
    pub(crate) fn list(&self, guest: Ipv4Addr) -> Vec<FlowChange> {
        let to_change = |flow: &Flow| match flow.phase {
            Phase::Open => FlowChange::Established(flow.key()),
            _ => FlowChange::Opened(flow.key()),
        };
        self.flows_of(guest, |_| true).iter().map(|id| to_change(&self.flows[id])).collect()
    }

    /// Returns the number of connections with each client and server.
    pub(crate) fn connections(&self) -> BTreeMap<OpenConnection, usize> {
        let mut counts = BTreeMap::new();
        for flow in self.flows.values() {
            let (guest, server) = flow.tuple;
            let remote = match flow.client {
                Some(ip) => Remote::Client { ip, port: guest.port() },
                None if flow.outbound_syn.is_some() => Remote::Server(server),
                None => continue,
            };
            *counts.entry(OpenConnection { guest: *guest.ip(), remote }).or_default() += 1;
        }
        counts
    }

    /// Gives up a tuple that belongs to another gateway. A client that the guest has yet to accept gets another port.
    pub(crate) fn handle_conflict(&mut self, tuple: Tuple) {
        let Some(&id) = self.by_tuple.get(&tuple) else { return };
        let flow = &self.flows[&id];
        if flow.outbound_syn.is_some() || matches!(flow.phase, Phase::Open) || flow.conflicts == MAX_CONFLICTS {
            // The guest must get no reset, which would hit the other gateway's connection.
            flow.host.reset_on_close();
            self.remove(id);
            return;
        }
        self.next_port = FIRST_PORT + (self.next_port - FIRST_PORT + CONFLICT_STRIDE) % (u16::MAX - FIRST_PORT);
        let new_tuple = self.allocate_tuple(tuple.0, *tuple.1.ip());
        self.by_tuple.remove(&tuple);
        self.by_tuple.insert(new_tuple, id);
        let flow = self.flows.get_mut(&id).expect("every tuple has a flow");
        flow.restart_handshake(new_tuple);
        self.changes.push(FlowChange::Opened(flow.key()));
        self.wake(id);
    }

    /// Resets the flows of `guest`. A client keeps its flow if the guest has yet to accept it, or has closed it: the client
    /// may still be reading.
    pub(crate) fn reset_guest(&mut self, stack: &mut Stack, guest: Ipv4Addr, now: Instant) {
        let is_open =
            |flow: &Flow| matches!(flow.connection.state(), State::Established | State::FinWait1 | State::FinWait2);
        for id in self.flows_of(guest, |flow| flow.outbound_syn.is_some() || is_open(flow)) {
            self.reset(stack, id, "the guest has left", now);
        }
    }

    /// Serves the flows that have work, until the stack's queue is full.
    pub(crate) fn poll(&mut self, stack: &mut Stack, counters: &GatewayCounters, now: Instant) {
        while let Some(&(at, id)) = self.timers.first()
            && at <= now
        {
            self.timers.pop_first();
            self.wake(id);
        }
        while !stack.queues.is_full()
            && let Some(id) = self.ready.pop_front()
        {
            match self.serve(stack, id, counters, now) {
                Ok(false) => {}
                Ok(true) => drop(self.remove(id)),
                Err(reason) => {
                    // Only an absent guest lets a handshake time out. The clients behind it would fare no better.
                    let guest = self.flows.get(&id).filter(|flow| flow.outbound_syn.is_none()).map(|flow| flow.tuple.0);
                    let waiting = match guest {
                        Some(guest) if reason == TIMED_OUT => self.handshakes.take_waiting(guest),
                        _ => BTreeSet::new(),
                    };
                    for failed in waiting.into_iter().chain([id]) {
                        increment(&counters.tcp_failed, 1);
                        self.reset(stack, failed, reason, now);
                    }
                }
            }
        }
    }

    /// Copies a flow's data, sends its segments and sets its timer. Returns whether it is done.
    fn serve(
        &mut self,
        stack: &mut Stack,
        id: u64,
        counters: &GatewayCounters,
        now: Instant,
    ) -> Result<bool, &'static str> {
        let Some(flow) = self.flows.get_mut(&id) else { return Ok(false) };
        flow.is_queued = false;
        let (guest, source) = flow.tuple;
        if let Phase::Waiting { since, is_due: true } = flow.phase {
            flow.phase = Phase::Opening { started_at: since, deadline: now + self.connect_timeout };
            if flow.connection.socket().connect(stack.context(), endpoint(guest), endpoint(source)).is_err() {
                return Err("cannot connect to the guest");
            }
        }
        let was_open = matches!(flow.phase, Phase::Open);
        flow.pump(counters, now)?;
        let has_opened = !was_open && matches!(flow.phase, Phase::Open);
        let opening_deadline = if matches!(flow.phase, Phase::Opening { .. }) { flow.deadline() } else { None };
        let retry_at = opening_deadline.map(|at| at - self.connect_timeout + RETRY_DELAY.min(self.connect_timeout / 4));
        let timer =
            [flow.transmit(stack, now), flow.deadline(), retry_at.filter(|at| now < *at)].into_iter().flatten().min();
        if let Some(old) = std::mem::replace(&mut flow.timer, timer) {
            self.timers.remove(&(old, id));
        }
        self.timers.extend(timer.map(|at| (at, id)));
        if retry_at.is_some_and(|at| now >= at) {
            self.unanswered.entry(*guest.ip()).or_default().insert(id);
        }
        let is_done = flow.is_done();
        if has_opened {
            self.end_handshake(guest, id);
        }
        is_done
    }
}

fn endpoint(address: SocketAddrV4) -> IpEndpoint {
    IpEndpoint::new((*address.ip()).into(), address.port())
}
