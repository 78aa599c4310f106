//! Connects sockets to TCP connections with peers beyond the NIC.
//!
//! Each connection has its own alarm, so the cost of a frame does not depend on the number of connections. All
//! connections together use at most twice the machine's memory size: their number is limited, and their buffers stop
//! growing when they have reached that size once. Data that has arrived out of order is then discarded.
//!
//! Source: tcp(7), socket(7).

use crate::abi::Errno;
use crate::context::Context;
use crate::ids::SocketId;
use crate::net::Network;
use crate::net::address::{Address, Ip};
use crate::net::ip::icmp::{PathError, Problem};
use crate::net::ip::packet::{Frame, header_len};
use crate::net::ip::{Datagram, Io, IpLayer, MILLISECOND, SECOND};
use crate::net::nic::update_alarm;
use crate::net::options::Options;
use crate::net::socket::{Message, Socket, SocketState, Transport};
use crate::net::tcp::Endpoints;
use crate::net::tcp::connection::{Connection, Phase, Settings};
use crate::net::tcp::liveness::KeepAlive;
use crate::net::tcp::segment::{RST, Segment};
use crate::net::tcp::sequence::initial_sequence;
use crate::net::tcp::time_wait::TimeWaitTable;
use crate::net::tcp_burst::Burst;
use crate::table::Table;
use crate::wait_queue::{Alarm, AlarmId, Readiness, WaitKey};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use linux_raw_sys::net::{
    SO_KEEPALIVE, SOL_SOCKET, SOL_TCP, TCP_KEEPCNT, TCP_KEEPIDLE, TCP_KEEPINTVL, TCP_MAXSEG, TCP_SYNCNT,
    TCP_USER_TIMEOUT,
};
use serde::{Deserialize, Serialize};
use smoltcp::wire::TCP_HEADER_LEN;

/// The memory size for each connection that may exist. It covers the state and the buffers' guaranteed sizes.
const BYTES_PER_CONNECTION: u64 = 32 << 10;
const MIN_CONNECTION_LIMIT: u64 = 1024;
/// A gap takes memory that its peer has sent nothing for. All gaps may take this fraction of the memory size.
const GAP_MEMORY_DIVISOR: u64 = 32;
const MIN_GAP_LIMIT_BYTES: u64 = 2 << 20;
/// How far beyond the end of a connection in TIME-WAIT its successor starts.
const SEQUENCE_GAP: u32 = 1 << 16;

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Owner {
    /// The handshake is in progress.
    Listener(SocketId),
    Socket(SocketId),
    /// The guest has closed the socket.
    Orphan,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    tcp: Connection,
    owner: Owner,
    alarm: Option<AlarmId>,
    /// The connection's part of [`Connections::memory`].
    memory: usize,
    /// Its part of [`Connections::gap_bytes`].
    #[serde(skip)]
    gap_bytes: usize,
    is_in_urgent_acks: bool,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Connections {
    table: Table<Box<Entry>>,
    /// The connections that are not closed.
    by_endpoints: BTreeMap<Endpoints, u32>,
    pub(super) time_wait: TimeWaitTable,
    pub(super) memory: usize,
    /// The connections that delay an acknowledgement only until a task blocks.
    urgent_acks: Vec<u32>,
    /// The connections that hold data beyond a gap, which no read can free.
    with_gaps: BTreeSet<u32>,
    /// The size of those gaps. A new runner counts each connection at its next update.
    #[serde(skip)]
    gap_bytes: usize,
    #[serde(skip)]
    burst: Burst,
}

impl Connections {
    /// Returns the fewest connections without which the gaps take at most `max_bytes`.
    fn largest_gaps(&self, max_bytes: usize) -> Vec<u32> {
        let gap_bytes = |id: &u32| self.table.get(*id).map_or(0, |entry| entry.gap_bytes);
        let mut ascending = Vec::from_iter(self.with_gaps.iter().copied());
        ascending.sort_by_key(gap_bytes);
        let mut largest = Vec::new();
        let mut total_bytes = 0;
        for id in ascending {
            total_bytes += gap_bytes(&id);
            if total_bytes > max_bytes {
                largest.push(id);
            }
        }
        largest
    }

    pub(super) fn orphan_count(&self) -> usize {
        self.table.iter().filter(|(_, entry)| entry.owner == Owner::Orphan).count()
    }
}

/// What the owner of a connection can observe.
#[derive(Clone, Copy)]
struct Status {
    phase: Phase,
    is_receive_closed: bool,
    readable_bytes: usize,
    is_writable: bool,
}

impl Status {
    fn of(tcp: &Connection) -> Self {
        let readable_bytes = tcp.readable_bytes();
        let is_writable = tcp.is_writable();
        Self { phase: tcp.phase, is_receive_closed: tcp.is_receive_closed(), readable_bytes, is_writable }
    }
}

fn settings(options: &Options, to: Ip) -> Settings {
    let get = |name| options.get(SOL_TCP, name).unwrap_or(0) as u64;
    let if_set = |level, name| if options.is_on(level, name) { options.get(level, name) } else { None };
    let (hop_limit, traffic_class) = options.ip_fields(to);
    Settings {
        keep_alive: options.is_on(SOL_SOCKET, SO_KEEPALIVE).then(|| KeepAlive {
            idle_ns: get(TCP_KEEPIDLE) * SECOND,
            interval_ns: get(TCP_KEEPINTVL) * SECOND,
            count: get(TCP_KEEPCNT) as u8,
        }),
        user_timeout_ns: if_set(SOL_TCP, TCP_USER_TIMEOUT).map(|ms| ms as u64 * MILLISECOND),
        send_buffer_bytes: options.send_buffer_bytes(),
        receive_buffer_bytes: options.receive_buffer_bytes(),
        max_segment_bytes: if_set(SOL_TCP, TCP_MAXSEG).map(|bytes| bytes as u16),
        pacing_rate: options.pacing_rate(),
        syn_retries: get(TCP_SYNCNT) as u8,
        hop_limit,
        traffic_class,
    }
}

/// Counts and sends a frame with one or more segments.
pub(super) fn send_segment(ip: &mut IpLayer, io: &mut Io<'_>, to: Ip, frame: Frame) {
    const FLAGS_OFFSET: usize = 13;
    let segment = &frame.packet()[header_len(to)..];
    let count = frame.segment_bytes.map_or(1, |bytes| (segment.len() - TCP_HEADER_LEN).div_ceil(bytes.into()));
    io.counters.tcp.segments_sent += count as u64;
    io.counters.tcp.resets_sent += u64::from(segment[FLAGS_OFFSET] & RST != 0);
    ip.send_frame(io, to, frame);
}

impl Network {
    pub(crate) fn tcp(&self, id: u32) -> Option<&Connection> {
        Some(&self.nic.as_ref()?.connections.table.get(id)?.tcp)
    }

    fn entry_mut(&mut self, id: u32) -> Option<&mut Entry> {
        Some(self.nic.as_mut()?.connections.table.get_mut(id)?)
    }

    pub(super) fn find_connection(&self, endpoints: &Endpoints) -> Option<u32> {
        self.nic.as_ref()?.connections.by_endpoints.get(endpoints).copied()
    }

    pub(super) fn is_at_connection_limit(&self, context: &Context) -> bool {
        let count = self.nic.as_ref().map_or(0, |nic| nic.connections.table.len());
        count as u64 >= (context.config.max_memory / BYTES_PER_CONNECTION).max(MIN_CONNECTION_LIMIT)
    }

    fn is_connection_memory_short(&self, context: &Context) -> bool {
        let bytes = self.nic.as_ref().map_or(0, |nic| nic.connections.memory);
        context.is_memory_short || bytes as u64 >= context.config.max_memory / 2
    }

    /// Returns a new connection with the options of `owner`. Chooses its initial sequence number unless one is given.
    pub(super) fn new_tcp(
        &self,
        context: &Context,
        owner: SocketId,
        endpoints: Endpoints,
        sequence: Option<u32>,
    ) -> Option<Connection> {
        let nic = self.nic.as_ref()?;
        let now = context.now.0;
        let previous = nic.connections.time_wait.get(&endpoints, now);
        let sequence = sequence.or(previous.map(|previous| previous.sequence.wrapping_add(SEQUENCE_GAP)));
        let sequence = sequence.unwrap_or_else(|| initial_sequence(&nic.ip.secret, &endpoints, now));
        let settings = settings(&self.socket(owner).ok()?.options, endpoints.remote.0);
        Some(Connection::new(endpoints, sequence, &settings, &nic.ip.routes, now))
    }

    pub(super) fn add_connection(&mut self, tcp: Connection, owner: Owner) -> Option<u32> {
        let connections = &mut self.nic.as_mut()?.connections;
        let endpoints = tcp.endpoints;
        let id = connections.table.insert(Box::new(Entry {
            tcp,
            owner,
            alarm: None,
            memory: 0,
            gap_bytes: 0,
            is_in_urgent_acks: false,
        }));
        connections.by_endpoints.insert(endpoints, id);
        connections.time_wait.remove(&endpoints);
        Some(id)
    }

    pub(super) fn set_connection_owner(&mut self, id: u32, owner: Owner) {
        if let Some(entry) = self.entry_mut(id) {
            entry.owner = owner;
        }
    }

    /// Runs an operation on a connection, sends what is due, sets its alarm and notifies its owner.
    pub(super) fn with_connection<T>(
        &mut self,
        context: &mut Context,
        id: u32,
        operation: impl FnOnce(&mut Connection, u64) -> T,
    ) -> Option<T> {
        let now = context.now.0;
        let tcp = &mut self.entry_mut(id)?.tcp;
        let before = Status::of(tcp);
        let result = operation(tcp, now);
        self.update_connection(context, id, before);
        Some(result)
    }

    fn update_connection(&mut self, context: &mut Context, id: u32, before: Status) -> Option<()> {
        let nic = self.nic.as_mut()?;
        let now = context.now.0;
        let connections = &mut nic.connections;
        let outputs = context.outputs.len();
        let entry = connections.table.get_mut(id)?;
        let tcp = &mut entry.tcp;
        let owner = entry.owner;
        let counters = &mut self.counters;
        let retransmitted = tcp.retransmitted_segments();
        let burst = &mut connections.burst;
        burst.renew(context.syscall_count, context.config.max_memory, now);
        // A closed connection sends one last segment, and may be about to be removed.
        let may_wait = tcp.phase != Phase::Closed;
        while !(may_wait && burst.is_full())
            && let Some(frame) = tcp.poll_transmit(now)
        {
            burst.add_frame(frame.len());
            send_segment(
                &mut nic.ip,
                &mut Io { now, outputs: &mut context.outputs, counters },
                tcp.endpoints.remote.0,
                frame,
            );
        }
        counters.tcp.segments_retransmitted += tcp.retransmitted_segments() - retransmitted;
        // A connection that has sent something goes behind those that have not.
        let next_turn = burst.ends_at.saturating_add(u64::from(context.outputs.len() > outputs));
        let wake_at = if may_wait && burst.is_full() { Some(next_turn) } else { tcp.poll_timeout() };
        update_alarm(&mut context.alarms, &mut entry.alarm, wake_at, Alarm::Tcp(id));
        if tcp.has_urgent_ack() && !burst.is_full() && !core::mem::replace(&mut entry.is_in_urgent_acks, true) {
            connections.urgent_acks.push(id);
        }
        let after = Status::of(tcp);
        let error = tcp.error.take();
        if after.phase == Phase::Closed && before.phase != Phase::Closed {
            if before.phase != Phase::Open {
                counters.tcp.failed_attempts += 1;
            } else if error.is_some() {
                counters.tcp.established_resets += 1;
            }
            connections.by_endpoints.remove(&tcp.endpoints);
            if let Some(it) = tcp.time_wait.take() {
                connections.time_wait.insert(tcp.endpoints, it, now);
            }
        }
        let is_finished = after.phase == Phase::Closed && owner == Owner::Orphan;
        let memory = if is_finished { 0 } else { tcp.memory() };
        match tcp.has_out_of_order_data() && !is_finished {
            true => connections.with_gaps.insert(id),
            false => connections.with_gaps.remove(&id),
        };
        let gap_bytes = if is_finished { 0 } else { tcp.gap_bytes() };
        connections.gap_bytes = connections.gap_bytes + gap_bytes - entry.gap_bytes;
        entry.gap_bytes = gap_bytes;
        connections.memory = connections.memory + memory - core::mem::replace(&mut entry.memory, memory);
        if is_finished && connections.table.remove(id)?.is_in_urgent_acks {
            connections.urgent_acks.retain(|&other| other != id);
        }
        // A request for a neighbor needs the IP layer's alarm.
        if context.outputs.len() > outputs {
            self.with_ip(context, |_, _| ());
        }
        match owner {
            Owner::Listener(listener) if after.phase != Phase::SynReceived => {
                self.finish_handshake(context, id, listener)
            }
            Owner::Socket(socket) => self.notify_owner(context, socket, before, after, error),
            _ => {}
        }
        Some(())
    }

    fn notify_owner(
        &mut self,
        context: &mut Context,
        owner: SocketId,
        before: Status,
        after: Status,
        error: Option<Errno>,
    ) {
        let mut events = Readiness::IN.when(after.readable_bytes > before.readable_bytes);
        events = events.union(Readiness::OUT.when(after.is_writable && !before.is_writable));
        if (after.phase, after.is_receive_closed) != (before.phase, before.is_receive_closed)
            && let Ok(socket) = self.socket_mut(owner)
        {
            match (&socket.state, after.phase) {
                (SocketState::Connecting, Phase::Open) => socket.state = SocketState::Connected,
                (SocketState::Connecting, Phase::Closed) => socket.state = SocketState::Idle,
                _ => {}
            }
            socket.error = error.or(socket.error);
            events = Readiness::ALL;
        }
        if events.0 != 0 {
            context.notify(WaitKey::Socket(owner), events);
        }
    }

    pub(super) fn receive_segment(&mut self, context: &mut Context, datagram: &Datagram<'_>) {
        let Some((segment, payload)) = Segment::parse(&datagram.payload) else { return };
        self.counters.tcp.segments_received += 1;
        let from = datagram.header.from;
        let to = datagram.header.to;
        let endpoints = Endpoints { local: (to, segment.to_port), remote: (from, segment.from_port) };
        let Some(id) = self.find_connection(&endpoints) else {
            return self.receive_unmatched_segment(context, endpoints, &segment, payload);
        };
        if let Some(nic) = &mut self.nic
            && let Some(entry) = nic.connections.table.get_mut(id)
            && let Owner::Listener(listener) = entry.owner
            && self.sockets.get(listener).is_some_and(|socket| context.now.0 < socket.accepts_cookies_until)
        {
            entry.tcp.adopt_cookie(&nic.ip.secret, &segment, context.now.0);
        }
        self.deliver_segment(context, id, &segment, payload);
    }

    /// Passes a segment to its connection, within the limits on memory.
    pub(super) fn deliver_segment(&mut self, context: &mut Context, id: u32, segment: &Segment, payload: &[u8]) {
        let is_memory_short = self.is_connection_memory_short(context);
        self.with_connection(context, id, |tcp, now| {
            tcp.set_memory_short(is_memory_short);
            tcp.handle_segment(segment, payload, now);
        });
        self.limit_out_of_order_data(context);
    }

    pub(crate) fn limit_out_of_order_data(&mut self, context: &mut Context) {
        let Some(nic) = &self.nic else { return };
        let limit = (context.config.max_memory / GAP_MEMORY_DIVISOR).max(MIN_GAP_LIMIT_BYTES) as usize;
        if nic.connections.gap_bytes > limit {
            // Going well below the limit makes this search rare.
            for id in nic.connections.largest_gaps(limit / 2) {
                self.with_connection(context, id, |tcp, _| tcp.discard_out_of_order_data());
            }
        }
        while self.is_connection_memory_short(context)
            && let Some(id) = self.nic.as_mut().and_then(|nic| nic.connections.with_gaps.pop_first())
        {
            self.with_connection(context, id, |tcp, _| tcp.discard_out_of_order_data());
        }
    }

    /// Sends the acknowledgements that peers may be waiting for. Call it when no response is about to carry them.
    pub(crate) fn send_urgent_acks(&mut self, context: &mut Context) {
        while let Some(id) = self.nic.as_mut().and_then(|nic| nic.connections.urgent_acks.pop()) {
            let Some(entry) = self.entry_mut(id) else { continue };
            entry.is_in_urgent_acks = false;
            if entry.tcp.has_urgent_ack() {
                self.with_connection(context, id, Connection::acknowledge);
            }
        }
    }

    pub(crate) fn handle_tcp_alarm(&mut self, context: &mut Context, id: u32) {
        if let Some(entry) = self.entry_mut(id) {
            entry.alarm = None;
        }
        self.with_connection(context, id, Connection::handle_timeout);
    }

    pub(super) fn handle_tcp_error(&mut self, context: &mut Context, error: &PathError) {
        let &PathError { problem, local, remote, sequence, .. } = error;
        let now = context.now.0;
        let Some(id) = self.find_connection(&Endpoints { local, remote }) else { return };
        if self.with_connection(context, id, |tcp, now| tcp.handle_problem(problem, sequence, now)) == Some(true)
            && let Problem::TooBig(mtu) = problem
        {
            self.with_ip(context, |ip, _| ip.routes.reduce_path_mtu(remote.0, mtu, now));
        }
    }

    fn connections_where(&self, is_wanted: impl Fn(&Endpoints) -> bool) -> Vec<u32> {
        let all = self.nic.iter().flat_map(|nic| &nic.connections.by_endpoints);
        all.filter(|(endpoints, _)| is_wanted(endpoints)).map(|(_, id)| *id).collect()
    }

    /// Probes the connections through a neighbor that has announced its address. It may be a restarted peer, or another
    /// NAT gateway than before.
    pub(super) fn probe_connections_via(&mut self, context: &mut Context, neighbor: Ip) {
        for id in
            self.connections_where(|it| self.routes().and_then(|routes| routes.next_hop(it.remote.0)) == Some(neighbor))
        {
            self.with_connection(context, id, Connection::acknowledge);
        }
    }

    /// Makes every connection retransmit and acknowledge at once.
    pub(super) fn resume_connections(&mut self, context: &mut Context) {
        for id in self.connections_where(|_| true) {
            self.with_connection(context, id, Connection::handle_link_up);
        }
    }

    /// Starts connecting to an external peer.
    pub(crate) fn connect_tcp(
        &mut self,
        context: &mut Context,
        owner: SocketId,
        ip: Ip,
        port: u16,
    ) -> Result<(), Errno> {
        if ip.is_multicast() {
            return Err(Errno::ENETUNREACH);
        }
        let source = self.source_for(context, ip).ok_or(Errno::ENETUNREACH)?;
        if self.is_at_connection_limit(context) {
            return Err(Errno::ENOBUFS);
        }
        let local_port = self.autobind(owner)?;
        // The address that an earlier, failed attempt has chosen is no binding.
        let bound = self.socket(owner).map(|socket| socket.wildcard.or(socket.ip()))?;
        let source = bound.filter(|bound| !bound.is_any()).unwrap_or(source);
        if source.is_v4() != ip.is_v4() || !self.is_local_address(context, source) {
            return Err(Errno::ENETUNREACH);
        }
        let endpoints = Endpoints { local: (source, local_port), remote: (ip, port) };
        if self.find_connection(&endpoints).is_some() {
            return Err(Errno::EADDRNOTAVAIL);
        }
        let tcp = self.new_tcp(context, owner, endpoints, None).ok_or(Errno::ENETUNREACH)?;
        let id = self.add_connection(tcp, Owner::Socket(owner)).ok_or(Errno::ENETUNREACH)?;
        self.counters.tcp.active_opens += 1;
        let socket = self.socket_mut(owner)?;
        socket.transport = Transport::Tcp(id);
        socket.state = SocketState::Connecting;
        socket.wildcard = bound.filter(Ip::is_any);
        socket.local = Address::Inet(source, local_port);
        socket.remote = Address::Inet(ip, port);
        self.with_connection(context, id, |_, _| ());
        Ok(())
    }

    /// Passes a socket's options to its connection, if it has one.
    pub(crate) fn apply_tcp_options(&mut self, context: &mut Context, owner: SocketId) {
        if let Ok(&Socket { transport: Transport::Tcp(id), ref options, remote: Address::Inet(to, _), .. }) =
            self.socket(owner)
        {
            let settings = settings(options, to);
            self.with_connection(context, id, |tcp, _| tcp.configure(&settings));
        }
    }

    pub(crate) fn receive_tcp(
        &mut self,
        context: &mut Context,
        owner: SocketId,
        id: u32,
        max: usize,
        peek: bool,
    ) -> Result<Option<Message>, Errno> {
        let tcp = self.tcp(id).ok_or(Errno::ENOTCONN)?;
        if tcp.readable_bytes() > 0 {
            let bytes = if peek {
                Some(tcp.peek(max))
            } else {
                self.with_connection(context, id, |tcp, now| tcp.read(max, now))
            };
            return Ok(bytes.map(|bytes| Message { bytes, ..Message::default() }));
        }
        let is_at_end = tcp.is_receive_closed();
        let socket = self.socket_mut(owner)?;
        // `EPIPE` is reported only to writers.
        if let Some(error) = socket.error.take_if(|error| *error != Errno::EPIPE) {
            return Err(error);
        }
        Ok((is_at_end || socket.is_read_shut).then(Message::default))
    }

    pub(crate) fn send_tcp(
        &mut self,
        context: &mut Context,
        owner: SocketId,
        id: u32,
        bytes: &[u8],
    ) -> Result<usize, Errno> {
        let socket = self.socket_mut(owner)?;
        if let Some(error) = socket.error.take() {
            return Err(error);
        }
        if socket.state == SocketState::Connecting {
            return Ok(0);
        }
        let is_memory_short = self.is_connection_memory_short(context);
        let write = |tcp: &mut Connection, now| {
            // Space must not appear here: the caller has measured it, and waits for a notification if it is used up.
            if is_memory_short {
                tcp.set_memory_short(true);
            }
            (!tcp.is_send_closed()).then(|| tcp.write(bytes, now))
        };
        self.with_connection(context, id, write).flatten().ok_or(Errno::EPIPE)
    }

    pub(crate) fn tcp_ready(&self, socket: &Socket, id: u32) -> Readiness {
        let Some(tcp) = self.tcp(id) else { return Readiness::ERR };
        if socket.state == SocketState::Connecting {
            return Readiness(0);
        }
        let read_closed = tcp.is_receive_closed() || socket.is_read_shut;
        let reads =
            Readiness::IN.when(tcp.readable_bytes() > 0 || read_closed).union(Readiness::RDHUP.when(read_closed));
        let writes = Readiness::OUT.when(tcp.is_writable() || tcp.is_send_closed());
        reads.union(writes).union(Readiness::HUP.when(tcp.is_send_closed() && read_closed))
    }

    pub(crate) fn shutdown_tcp(&mut self, context: &mut Context, id: u32) {
        self.with_connection(context, id, Connection::shut_down);
    }

    pub(crate) fn close_tcp(&mut self, context: &mut Context, id: u32, reset: bool) {
        self.set_connection_owner(id, Owner::Orphan);
        self.with_connection(context, id, |tcp, now| if reset { tcp.abort() } else { tcp.close(now) });
    }
}
