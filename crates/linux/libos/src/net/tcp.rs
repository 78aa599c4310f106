//! TCP connections with external peers.
//!
//! smoltcp scans a whole socket set for each frame. Each connection therefore has its own socket set and alarm (timer),
//! which keeps the cost per frame independent of the number of connections. Listeners have no smoltcp socket; one is
//! created for each SYN.
//!
//! A connection is polled only on frame arrival, on a guest operation and when its alarm fires.

use crate::abi::Errno;
use crate::ids::SocketId;
use crate::kernel::Libos;
use crate::net::address::{Address, Ip};
use crate::net::liveness::Liveness;
use crate::net::socket::{Message, SOCK_STREAM, Socket, SocketState, Transport};
use crate::net::stack::{address_from_endpoint, endpoint, instant, poll_deadline};
use crate::table::Table;
use crate::wait_queue::{Alarm, AlarmId, Readiness, WaitKey};
use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;
use pollux_types::VirtTime;
use smoltcp::iface::{SocketHandle, SocketSet};
use smoltcp::socket::tcp;
use smoltcp::time::Duration;
use smoltcp::wire::{EthernetFrame, EthernetProtocol, IpAddress, IpEndpoint, IpProtocol, Ipv4Packet, TcpPacket};

/// Buffer size per direction.
pub(super) const TCP_BUFFER_BYTES: usize = 64 << 10;
/// Limit on concurrent handshakes per listener.
const MAX_HANDSHAKES: usize = 1024;
const HANDSHAKE_TIMEOUT_NS: u64 = 30_000_000_000;
/// Timeout for connecting, and for a closed connection that makes no progress.
const CONNECTION_TIMEOUT_NS: u64 = 120_000_000_000;
/// How long an ACK waits for data to piggyback on.
const ACK_DELAY: Duration = Duration::from_millis(5);
/// smoltcp repeats an unanswered probe once, after this time.
const PROBE_REPEAT_DELAY: Duration = Duration::from_secs(1);

/// Local port and remote endpoint.
type ConnectionKey = (u16, IpEndpoint);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    /// The handshake is in progress.
    Listener(SocketId),
    Socket(SocketId),
    /// The guest has closed the socket.
    Orphan,
}

struct Connection {
    socket_set: SocketSet<'static>,
    handle: SocketHandle,
    key: ConnectionKey,
    owner: Owner,
    /// The state last reported to the owner.
    state: tcp::State,
    alarm: Option<AlarmId>,
    /// When to abort the connection. smoltcp's own timeout would also abort idle connections.
    deadline: Option<VirtTime>,
    liveness: Liveness,
}

impl Connection {
    /// Starts or stops keep-alive probes, and aborts the connection if its time is up. Returns whether it did that.
    fn check_deadlines(&mut self, now: VirtTime, has_segment: bool) -> bool {
        if has_segment {
            self.liveness.record_segment(now);
        }
        let interval_ns = self.liveness.probe_interval(now, self.tcp().keep_alive().is_some());
        self.tcp_mut().set_keep_alive(interval_ns.map(|ns| Duration::from_micros(ns / 1000)));
        // A segment that has just arrived may acknowledge data.
        let is_silent = !has_segment && self.tcp().is_active() && self.liveness.deadline().is_some_and(|at| at <= now);
        let timed_out = self.deadline.take_if(|deadline| *deadline <= now).is_some() || is_silent;
        if timed_out {
            self.tcp_mut().abort();
        }
        timed_out
    }

    fn tcp(&self) -> &tcp::Socket<'static> {
        self.socket_set.get(self.handle)
    }

    fn tcp_mut(&mut self) -> &mut tcp::Socket<'static> {
        self.socket_set.get_mut(self.handle)
    }
}

#[derive(Default)]
pub(crate) struct Connections {
    table: Table<Connection>,
    by_key: BTreeMap<ConnectionKey, u32>,
}

impl Connections {
    fn add(&mut self, socket: tcp::Socket<'static>, key: ConnectionKey, owner: Owner, deadline: u64) -> u32 {
        let mut set = SocketSet::new(Vec::with_capacity(1));
        let (state, deadline) = (socket.state(), Some(VirtTime(deadline)));
        let handle = set.add(socket);
        let liveness = Liveness::default();
        let id = self.table.insert(Connection {
            socket_set: set,
            handle,
            key,
            owner,
            state,
            alarm: None,
            deadline,
            liveness,
        });
        self.by_key.insert(key, id);
        id
    }

    fn remove(&mut self, id: u32) {
        let key = self.table.remove(id).map(|connection| connection.key);
        if let Some(key) = key.filter(|key| self.by_key.get(key) == Some(&id)) {
            self.by_key.remove(&key);
        }
    }

    /// Returns the connections that may have something to transmit.
    pub(crate) fn with_pending_alarm(&self) -> Vec<u32> {
        self.table.iter().filter(|(_, connection)| connection.alarm.is_some()).map(|(id, _)| id).collect()
    }
}

fn new_socket() -> tcp::Socket<'static> {
    let buffer = || tcp::SocketBuffer::new(vec![0; TCP_BUFFER_BYTES]);
    let mut socket = tcp::Socket::new(buffer(), buffer());
    socket.set_nagle_enabled(false);
    socket.set_ack_delay(Some(ACK_DELAY));
    socket
}

/// Returns a segment's connection key, its destination address, and whether it is an initial SYN. smoltcp
/// validates the rest.
fn parse_segment(frame: &[u8]) -> Option<(ConnectionKey, Ip, bool)> {
    let frame = EthernetFrame::new_checked(frame).ok().filter(|f| f.ethertype() == EthernetProtocol::Ipv4)?;
    let packet = Ipv4Packet::new_checked(frame.payload()).ok().filter(|p| p.next_header() == IpProtocol::Tcp)?;
    let segment = TcpPacket::new_checked(packet.payload()).ok()?;
    let remote = IpEndpoint::new(packet.src_addr().into(), segment.src_port());
    Some(((segment.dst_port(), remote), Ip::v4(packet.dst_addr().octets()), segment.syn() && !segment.ack()))
}

impl Libos {
    fn connection(&mut self, id: u32) -> Option<&mut Connection> {
        self.sockets.connections.table.get_mut(id)
    }

    /// Returns whether the connection buffers could reach twice the machine's memory.
    fn is_at_connection_limit(&self) -> bool {
        self.sockets.connections.table.len() as u64
            >= (self.config.max_memory / TCP_BUFFER_BYTES as u64).max(MAX_HANDSHAKES as u64)
    }

    /// Processes an incoming frame. Returns whether it belonged to a connection or listener.
    pub(crate) fn receive_segment(&mut self, frame: &[u8]) -> bool {
        let Some((key, to, is_syn)) = parse_segment(frame) else { return false };
        let connections = &self.sockets.connections;
        let is_replaced = |id| is_syn && connections.table.get(id).is_some_and(|old| !old.tcp().is_open());
        if let Some(&id) = connections.by_key.get(&key).filter(|&&id| !is_replaced(id)) {
            self.poll_connection(id, Some(frame));
            if is_syn {
                // The peer may have restarted. smoltcp ignores the SYN, instead of a challenge ACK (RFC 5961, 4.2).
                self.probe_connection(id);
            }
            return true;
        }
        let owner =
            is_syn.then(|| self.sockets.find_receiver(SOCK_STREAM, (to, key.0), key.1.port, Socket::is_listening));
        let Some((owner, listener)) = owner.flatten().and_then(|id| Some((id, self.socket(id).ok()?))) else {
            return false;
        };
        let is_full = matches!(&listener.state, SocketState::Listening { queue, backlog } if queue.len() > *backlog);
        if is_full || self.is_at_connection_limit() || listener.pending_handshakes.len() >= MAX_HANDSHAKES {
            // Drop the SYN, as Linux does. The client retransmits.
            return true;
        }
        let mut socket = new_socket();
        if socket.listen(key.0).is_err() {
            return false;
        }
        let deadline = self.now.0.saturating_add(HANDSHAKE_TIMEOUT_NS);
        let id = self.sockets.connections.add(socket, key, Owner::Listener(owner), deadline);
        if let Some(listener) = self.sockets.table.get_mut(owner) {
            listener.pending_handshakes.push(id);
        }
        self.poll_connection(id, Some(frame));
        true
    }

    /// Sends one keep-alive probe on an idle connection. A peer that has lost the connection responds with a reset.
    fn probe_connection(&mut self, id: u32) {
        let (Some(net), Some(connection)) = (&mut self.sockets.net, self.sockets.connections.table.get_mut(id)) else {
            return;
        };
        if connection.tcp().is_active() && connection.tcp().keep_alive().is_none() {
            connection.tcp_mut().set_keep_alive(Some(PROBE_REPEAT_DELAY));
            net.poll(self.now, None, &mut connection.socket_set, &mut self.outputs);
            connection.tcp_mut().set_keep_alive(None);
            self.poll_connection(id, None);
        }
    }

    /// Probes the connections through a neighbor that has announced its address. It may be a restarted peer, or another
    /// NAT gateway than before.
    pub(super) fn probe_connections_via(&mut self, neighbor: IpAddress) {
        let Some(net) = &self.sockets.net else { return };
        let connections = self.sockets.connections.by_key.iter();
        let affected = connections.filter(|((_, remote), _)| net.next_hop(remote.addr) == Some(neighbor));
        affected.map(|(_, id)| *id).collect::<Vec<_>>().into_iter().for_each(|id| self.probe_connection(id));
    }

    /// Delivers an optional frame, transmits pending segments and notifies the owner.
    pub(crate) fn poll_connection(&mut self, id: u32, frame: Option<&[u8]>) {
        let (Some(net), Some(connection)) = (&mut self.sockets.net, self.sockets.connections.table.get_mut(id)) else {
            return;
        };
        let (now, owner) = (self.now, connection.owner);
        if owner != Owner::Orphan && connection.state == tcp::State::TimeWait && connection.alarm.is_none() {
            // At the end of TIME-WAIT, smoltcp would drop unread data.
            return;
        }
        let timed_out = connection.check_deadlines(now, frame.is_some());
        let (unread, unsent) = (connection.tcp().recv_queue(), connection.tcp().send_queue());
        let outputs = self.outputs.len();
        net.poll(now, frame, &mut connection.socket_set, &mut self.outputs);
        let is_opening = matches!(connection.tcp().state(), tcp::State::SynSent | tcp::State::SynReceived);
        if is_opening && connection.alarm.is_none() && self.outputs.len() == outputs {
            net.request_neighbor(connection.key.1.addr, &mut self.outputs);
        }
        if owner == Owner::Orphan && connection.tcp().recv_queue() > 0 {
            connection.tcp_mut().abort();
            net.poll(now, None, &mut connection.socket_set, &mut self.outputs);
        }
        let tcp = connection.tcp();
        let (state, has_sent) = (tcp.state(), tcp.send_queue() < unsent);
        let events = Readiness::IN
            .when(tcp.recv_queue() > unread)
            .union(Readiness::OUT.when(has_sent && unsent == TCP_BUFFER_BYTES));
        let next = net.interface.poll_at(instant(now), &connection.socket_set);
        let is_finished = match state {
            tcp::State::Closed => timed_out || tcp.remote_endpoint().is_none(),
            tcp::State::TimeWait => next.is_none_or(|next| next > instant(now) + ACK_DELAY),
            _ => false,
        };
        let is_active = tcp.is_active();
        connection.liveness.record_progress(now, has_sent, tcp.send_queue() > 0);
        if owner == Owner::Orphan && has_sent {
            connection.deadline = Some(VirtTime(now.0.saturating_add(CONNECTION_TIMEOUT_NS)));
        } else if owner != Owner::Orphan && !matches!(state, tcp::State::SynSent | tcp::State::SynReceived) {
            connection.deadline = None;
        }
        let check = connection.liveness.next_event(now).filter(|_| is_active);
        let next = [next.map(|at| poll_deadline(at, now)), connection.deadline, check];
        let next = next.into_iter().flatten().min().filter(|_| !is_finished);
        if next != connection.alarm.map(|alarm| alarm.0) {
            connection.alarm.into_iter().for_each(|alarm| self.alarms.cancel(alarm));
            connection.alarm = next.map(|at| self.alarms.set(at, Alarm::Tcp(id)));
        }
        let previous_state = core::mem::replace(&mut connection.state, state);
        match owner {
            Owner::Orphan if is_finished => self.sockets.connections.remove(id),
            Owner::Listener(listener) if state != tcp::State::SynReceived => self.finish_handshake(id, listener),
            Owner::Socket(socket) if state != previous_state => self.handle_state_change(socket, state, timed_out),
            Owner::Socket(socket) if events.0 != 0 => self.notify(WaitKey::Socket(socket), events),
            _ => {}
        }
    }

    fn handle_state_change(&mut self, owner: SocketId, state: tcp::State, timed_out: bool) {
        let Some(socket) = self.sockets.table.get_mut(owner) else { return };
        let was_connecting = socket.state == SocketState::Connecting;
        match state {
            tcp::State::Closed if was_connecting => {
                socket.error = Some(if timed_out { Errno::ETIMEDOUT } else { Errno::ECONNREFUSED });
                socket.state = SocketState::Idle;
            }
            tcp::State::Closed if timed_out => (socket.peer_finished, socket.error) = (true, Some(Errno::ETIMEDOUT)),
            tcp::State::Closed if !socket.peer_finished => {
                // This is a reset, unless the guest had already shut down its side.
                socket.peer_finished = true;
                socket.error = (!socket.is_write_shut).then_some(Errno::ECONNRESET);
            }
            tcp::State::SynSent | tcp::State::SynReceived | tcp::State::Closed => {}
            _ if was_connecting => socket.state = SocketState::Connected,
            _ => {}
        }
        self.notify(WaitKey::Socket(owner), Readiness::ALL);
    }

    /// Queues an established connection for `accept`, or closes a failed one.
    fn finish_handshake(&mut self, id: u32, owner: SocketId) {
        let (Some(listener), Some(connection)) =
            (self.sockets.table.get_mut(owner), self.sockets.connections.table.get(id))
        else {
            return;
        };
        listener.pending_handshakes.retain(|&other| other != id);
        let mut accepted = listener.new_connection();
        (accepted.state, accepted.transport) = (SocketState::Connected, Transport::Tcp(id));
        accepted.remote = address_from_endpoint(connection.key.1);
        accepted.local = connection.tcp().local_endpoint().map_or(Address::None, address_from_endpoint);
        let is_established = connection.tcp().is_active() && matches!(listener.state, SocketState::Listening { .. });
        let Some(socket) = is_established.then(|| self.new_socket(accepted).ok()).flatten() else {
            return self.close_tcp(id, true);
        };
        if let Some(connection) = self.connection(id) {
            connection.owner = Owner::Socket(socket);
        }
        self.apply_tcp_options(socket);
        if let Some(SocketState::Listening { queue, .. }) = self.sockets.table.get_mut(owner).map(|s| &mut s.state) {
            queue.push_back(socket);
        }
        self.notify(WaitKey::Socket(owner), Readiness::IN);
    }

    /// Starts connecting to an external peer.
    pub(crate) fn connect_tcp(&mut self, owner: SocketId, ip: Ip, port: u16) -> Result<(), Errno> {
        if self.is_at_connection_limit() {
            return Err(Errno::ENOBUFS);
        }
        let local_port = self.autobind(owner)?;
        let remote = endpoint(ip, port)?;
        let net = self.sockets.net.as_mut().ok_or(Errno::ENETUNREACH)?;
        let (local_ip, _) = net.local_address().ok_or(Errno::ENETUNREACH)?;
        let mut tcp = new_socket();
        tcp.connect(net.interface.context(), remote, local_port).map_err(|_| Errno::ENETUNREACH)?;
        let deadline = self.now.0.saturating_add(CONNECTION_TIMEOUT_NS);
        let id = self.sockets.connections.add(tcp, (local_port, remote), Owner::Socket(owner), deadline);
        let socket = self.socket_mut(owner)?;
        (socket.transport, socket.state) = (Transport::Tcp(id), SocketState::Connecting);
        socket.remote = Address::Inet(ip, port);
        socket.local = Address::Inet(Ip::v4(local_ip), local_port);
        self.apply_tcp_options(owner);
        Ok(())
    }

    /// Passes a socket's keep-alive and timeout options to its connection, if it has one.
    pub(crate) fn apply_tcp_options(&mut self, owner: SocketId) {
        if let Some(Socket { transport: Transport::Tcp(id), options, .. }) = self.sockets.table.get(owner)
            && let Some(connection) = self.sockets.connections.table.get_mut(*id)
        {
            connection.liveness.configure(options, self.now);
            self.poll_connection(*id, None);
        }
    }

    pub(crate) fn receive_tcp(
        &mut self,
        owner: SocketId,
        id: u32,
        max: usize,
        peek: bool,
    ) -> Result<Option<Message>, Errno> {
        let tcp = self.connection(id).ok_or(Errno::ENOTCONN)?.tcp_mut();
        let queued = tcp.recv_queue();
        if queued > 0 {
            let mut bytes = vec![0; max.min(queued)];
            let len = if peek { tcp.peek_slice(&mut bytes) } else { tcp.recv_slice(&mut bytes) }.unwrap_or(0);
            bytes.truncate(len);
            // Send a window update only if this read frees much space or the buffer was more than half full.
            if !peek && (len >= TCP_BUFFER_BYTES / 4 || queued > TCP_BUFFER_BYTES / 2) {
                self.poll_connection(id, None);
            }
            return Ok(Some(Message { bytes: bytes.into(), ..Message::default() }));
        }
        let at_eof = !tcp.may_recv();
        let socket = self.socket_mut(owner)?;
        if socket.state == SocketState::Connecting {
            return Ok(None);
        }
        if let Some(error) = socket.error.take() {
            return Err(error);
        }
        Ok((at_eof || socket.is_read_shut).then(Message::default))
    }

    /// Returns the number of readable bytes.
    pub(crate) fn tcp_readable_bytes(&self, id: u32) -> usize {
        self.sockets.connections.table.get(id).map_or(0, |connection| connection.tcp().recv_queue())
    }

    pub(super) fn tcp_unsent_bytes(&self, id: u32) -> usize {
        self.sockets.connections.table.get(id).map_or(0, |connection| connection.tcp().send_queue())
    }

    /// Returns whether more data can arrive without a read. Beyond half the buffer, the window may be closed.
    pub(super) fn tcp_can_receive_more(&self, id: u32) -> bool {
        self.sockets.connections.table.get(id).map(Connection::tcp).is_some_and(|tcp| {
            matches!(tcp.state(), tcp::State::Established | tcp::State::FinWait1 | tcp::State::FinWait2)
                && tcp.recv_queue() < TCP_BUFFER_BYTES / 2
        })
    }

    pub(crate) fn send_tcp(&mut self, owner: SocketId, id: u32, bytes: &[u8]) -> Result<usize, Errno> {
        let socket = self.socket_mut(owner)?;
        if let Some(error) = socket.error.take() {
            return Err(error);
        }
        if socket.state == SocketState::Connecting {
            return Ok(0);
        }
        let sent = self.connection(id).ok_or(Errno::EPIPE)?.tcp_mut().send_slice(bytes).map_err(|_| Errno::EPIPE)?;
        self.poll_connection(id, None);
        Ok(sent)
    }

    pub(crate) fn tcp_ready(&self, socket: &Socket, id: u32) -> Readiness {
        let Some(tcp) = self.sockets.connections.table.get(id).map(Connection::tcp) else {
            return Readiness::ERR;
        };
        if socket.state == SocketState::Connecting {
            return Readiness(0);
        }
        let read_closed = !tcp.may_recv() || socket.is_read_shut;
        let reads = Readiness::IN.when(tcp.can_recv() || read_closed).union(Readiness::RDHUP.when(read_closed));
        let is_finished = !tcp.may_send() && read_closed;
        reads.union(Readiness::OUT.when(tcp.can_send() || !tcp.may_send())).union(Readiness::HUP.when(is_finished))
    }

    /// Shuts down the sending direction.
    pub(crate) fn shutdown_tcp(&mut self, id: u32) {
        if let Some(connection) = self.connection(id) {
            connection.tcp_mut().set_ack_delay(None);
            connection.tcp_mut().close();
            self.poll_connection(id, None);
        }
    }

    /// Closes a connection. As on Linux, unread data causes a reset.
    pub(crate) fn close_tcp(&mut self, id: u32, reset: bool) {
        let deadline = VirtTime(self.now.0.saturating_add(CONNECTION_TIMEOUT_NS));
        let Some(connection) = self.connection(id) else { return };
        (connection.owner, connection.deadline) = (Owner::Orphan, Some(deadline));
        let tcp = connection.tcp_mut();
        if reset || tcp.recv_queue() > 0 {
            tcp.abort();
        } else {
            tcp.close();
        }
        self.poll_connection(id, None);
    }
}
