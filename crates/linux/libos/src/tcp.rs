//! TCP with the world: the connections of the network card (`net`).
//!
//! Each connection is a socket of smoltcp's in a set of its own, with an alarm of its own. smoltcp looks at all sockets of a set
//! for each frame; this way a frame costs the same with ten connections and with ten thousand. A listener has no socket of
//! smoltcp's: one is made for each SYN.
//!
//! Invariant: a connection is polled when a frame has come for it, when its program has done something, and at its alarm.

use crate::errno::Errno;
use crate::file::Ready;
use crate::kernel::Libos;
use crate::net::{address, due, endpoint, instant};
use crate::socket::{Address, Ip, Link, Message, STREAM, Socket, State};
use crate::table::Table;
use crate::waits::{Alarm, AlarmId, Key};
use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;
use pollux_types::VirtTime;
use smoltcp::iface::{SocketHandle, SocketSet};
use smoltcp::socket::tcp;
use smoltcp::time::Duration;
use smoltcp::wire::{EthernetFrame, EthernetProtocol, IpEndpoint, IpProtocol, Ipv4Packet, TcpPacket};

/// Bytes of each direction of a connection.
const BUFFER: usize = 64 << 10;
/// Handshakes that may be under way for one listener.
const HANDSHAKES_MAX: usize = 1024;
/// How long one of them may take.
const HANDSHAKE_NS: u64 = 30_000_000_000;
/// How long a connection is tried, and how long one that has been closed may make no progress.
const PATIENCE_NS: u64 = 120_000_000_000;
/// How long an acknowledgement waits for an answer to ride on.
const ACK_DELAY: Duration = Duration::from_millis(5);

/// This machine's port, and the other end.
type Ends = (u16, IpEndpoint);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    /// The handshake is under way.
    Listener(u32),
    Socket(u32),
    /// Its program has closed it.
    Nobody,
}

struct Connection {
    set: SocketSet<'static>,
    handle: SocketHandle,
    ends: Ends,
    owner: Owner,
    /// As its owner knows it.
    state: tcp::State,
    alarm: Option<AlarmId>,
    /// When it is given up. smoltcp's own timeout would end connections that are merely idle.
    deadline: Option<VirtTime>,
}

impl Connection {
    fn tcp(&self) -> &tcp::Socket<'static> {
        self.set.get(self.handle)
    }

    fn tcp_mut(&mut self) -> &mut tcp::Socket<'static> {
        self.set.get_mut(self.handle)
    }
}

#[derive(Default)]
pub(crate) struct Connections {
    table: Table<Connection>,
    by_ends: BTreeMap<Ends, u32>,
}

impl Connections {
    fn add(&mut self, socket: tcp::Socket<'static>, ends: Ends, owner: Owner, deadline: u64) -> u32 {
        let mut set = SocketSet::new(Vec::with_capacity(1));
        let (state, deadline) = (socket.state(), Some(VirtTime(deadline)));
        let handle = set.add(socket);
        let id = self.table.insert(Connection { set, handle, ends, owner, state, alarm: None, deadline });
        self.by_ends.insert(ends, id);
        id
    }

    fn remove(&mut self, id: u32) {
        let ends = self.table.remove(id).map(|connection| connection.ends);
        if let Some(ends) = ends.filter(|ends| self.by_ends.get(ends) == Some(&id)) {
            self.by_ends.remove(&ends);
        }
    }

    /// Those that have something to send, now or later.
    pub(crate) fn busy(&self) -> Vec<u32> {
        self.table.iter().filter(|(_, connection)| connection.alarm.is_some()).map(|(id, _)| id).collect()
    }
}

fn new_socket() -> tcp::Socket<'static> {
    let buffer = || tcp::SocketBuffer::new(vec![0; BUFFER]);
    let mut socket = tcp::Socket::new(buffer(), buffer());
    socket.set_nagle_enabled(false);
    socket.set_ack_delay(Some(ACK_DELAY));
    socket
}

/// The ends of a TCP segment, its destination address, and whether it opens a connection. smoltcp checks all else.
fn ends_of(frame: &[u8]) -> Option<(Ends, Ip, bool)> {
    let frame = EthernetFrame::new_checked(frame).ok().filter(|f| f.ethertype() == EthernetProtocol::Ipv4)?;
    let packet =
        Ipv4Packet::new_checked(frame.payload()).ok().filter(|p| p.next_header() == IpProtocol::Tcp)?;
    let segment = TcpPacket::new_checked(packet.payload()).ok()?;
    let remote = IpEndpoint::new(packet.src_addr().into(), segment.src_port());
    Some(((segment.dst_port(), remote), Ip::v4(packet.dst_addr().octets()), segment.syn() && !segment.ack()))
}

impl Libos {
    fn connection(&mut self, id: u32) -> Option<&mut Connection> {
        self.sockets.connections.table.get_mut(id)
    }

    /// Whether the buffers of connections could take twice the machine's memory.
    fn has_all_connections(&self) -> bool {
        self.sockets.connections.table.len() as u64
            >= (self.setup.memory_max / BUFFER as u64).max(HANDSHAKES_MAX as u64)
    }

    /// A frame comes in. Whether it was for a connection or a listener.
    pub(crate) fn receive_segment(&mut self, frame: &[u8]) -> bool {
        let Some((ends, to, opens)) = ends_of(frame) else { return false };
        let connections = &self.sockets.connections;
        let is_replaced = |id| opens && connections.table.get(id).is_some_and(|old| !old.tcp().is_open());
        if let Some(&id) = connections.by_ends.get(&ends).filter(|&&id| !is_replaced(id)) {
            self.poll_connection(id, Some(frame));
            return true;
        }
        let listens = |socket: &Socket| {
            matches!(socket.state, State::Listening { .. }) && socket.address_rank(to).is_some()
        };
        let listeners: Vec<_> =
            self.sockets.bound(STREAM, ends.0).filter(|(_, s)| opens && listens(s)).collect();
        // With `SO_REUSEPORT` there are several. Of two families IPv4's is meant.
        let family = listeners.iter().map(|(_, listener)| listener.family).min();
        let listeners: Vec<_> = listeners.into_iter().filter(|(_, s)| Some(s.family) == family).collect();
        let Some(&(owner, listener)) = listeners.get(usize::from(ends.1.port) % listeners.len().max(1))
        else {
            return false;
        };
        let is_full =
            matches!(&listener.state, State::Listening { queue, backlog } if queue.len() > *backlog);
        if is_full || self.has_all_connections() || listener.handshakes.len() >= HANDSHAKES_MAX {
            // No answer, as from Linux: the client asks again.
            return true;
        }
        let mut socket = new_socket();
        if socket.listen(ends.0).is_err() {
            return false;
        }
        let deadline = self.now.0.saturating_add(HANDSHAKE_NS);
        let id = self.sockets.connections.add(socket, ends, Owner::Listener(owner), deadline);
        if let Some(listener) = self.sockets.table.get_mut(owner) {
            listener.handshakes.push(id);
        }
        self.poll_connection(id, Some(frame));
        true
    }

    /// Lets a connection take a frame in and send what is due, and tells its owner what has come of it.
    pub(crate) fn poll_connection(&mut self, id: u32, frame: Option<&[u8]>) {
        let (Some(net), Some(connection)) =
            (&mut self.sockets.net, self.sockets.connections.table.get_mut(id))
        else {
            return;
        };
        let (now, owner) = (self.now, connection.owner);
        if owner != Owner::Nobody && connection.state == tcp::State::TimeWait && connection.alarm.is_none() {
            // At the end of TIME-WAIT smoltcp would drop what the program has not read yet.
            return;
        }
        let is_late = connection.deadline.take_if(|deadline| *deadline <= now).is_some();
        if is_late {
            connection.tcp_mut().abort();
        }
        let (unread, unsent) = (connection.tcp().recv_queue(), connection.tcp().send_queue());
        net.poll(now, frame, &mut connection.set, &mut self.outputs);
        if owner == Owner::Nobody && connection.tcp().recv_queue() > 0 {
            connection.tcp_mut().abort();
            net.poll(now, None, &mut connection.set, &mut self.outputs);
        }
        let tcp = connection.tcp();
        let (state, has_sent) = (tcp.state(), tcp.send_queue() < unsent);
        let news =
            Ready::IN.when(tcp.recv_queue() > unread).and(Ready::OUT.when(has_sent && unsent == BUFFER));
        let next = net.interface.poll_at(instant(now), &connection.set);
        let is_over = match state {
            tcp::State::Closed => is_late || tcp.remote_endpoint().is_none(),
            tcp::State::TimeWait => next.is_none_or(|next| next > instant(now) + ACK_DELAY),
            _ => false,
        };
        if owner == Owner::Nobody && has_sent {
            connection.deadline = Some(VirtTime(now.0.saturating_add(PATIENCE_NS)));
        } else if owner != Owner::Nobody && !matches!(state, tcp::State::SynSent | tcp::State::SynReceived) {
            connection.deadline = None;
        }
        let next =
            next.map(|at| due(at, now)).into_iter().chain(connection.deadline).min().filter(|_| !is_over);
        if next != connection.alarm.map(|alarm| alarm.0) {
            connection.alarm.into_iter().for_each(|alarm| self.alarms.cancel(alarm));
            connection.alarm = next.map(|at| self.alarms.set(at, Alarm::Tcp(id)));
        }
        let before = core::mem::replace(&mut connection.state, state);
        match owner {
            Owner::Nobody if is_over => self.sockets.connections.remove(id),
            Owner::Listener(listener) if state != tcp::State::SynReceived => self.end_handshake(id, listener),
            Owner::Socket(socket) if state != before => self.tell_state(socket, state, is_late),
            Owner::Socket(socket) if news.0 != 0 => self.notify(Key::Socket(socket), news),
            _ => {}
        }
    }

    fn tell_state(&mut self, owner: u32, state: tcp::State, is_late: bool) {
        let Some(socket) = self.sockets.table.get_mut(owner) else { return };
        let was_connecting = socket.state == State::Connecting;
        match state {
            tcp::State::Closed if was_connecting => {
                socket.error = Some(if is_late { Errno::ETIMEDOUT } else { Errno::ECONNREFUSED });
                socket.state = State::Idle;
            }
            tcp::State::Closed if !socket.is_ended => {
                // A reset, unless both sides had said their last.
                socket.is_ended = true;
                socket.error = (!socket.shut[1]).then_some(Errno::ECONNRESET);
            }
            tcp::State::SynSent | tcp::State::SynReceived | tcp::State::Closed => {}
            _ if was_connecting => socket.state = State::Connected,
            _ => {}
        }
        self.notify(Key::Socket(owner), Ready::ALL);
    }

    /// A client is connected to a listener, or has gone before that.
    fn end_handshake(&mut self, id: u32, owner: u32) {
        let (Some(listener), Some(connection)) =
            (self.sockets.table.get_mut(owner), self.sockets.connections.table.get(id))
        else {
            return;
        };
        listener.handshakes.retain(|&other| other != id);
        let mut new = Socket::new(listener.family, STREAM);
        (new.state, new.link, new.options) = (State::Connected, Link::Tcp(id), listener.options.clone());
        new.remote = address(connection.ends.1);
        new.local = connection.tcp().local_endpoint().map_or(Address::None, address);
        let is_in = connection.tcp().is_active() && matches!(listener.state, State::Listening { .. });
        let Some(socket) = is_in.then(|| self.new_socket(new).ok()).flatten() else {
            return self.close_tcp(id, true);
        };
        if let Some(connection) = self.connection(id) {
            connection.owner = Owner::Socket(socket);
        }
        if let Some(State::Listening { queue, .. }) = self.sockets.table.get_mut(owner).map(|s| &mut s.state)
        {
            queue.push_back(socket);
        }
        self.notify(Key::Socket(owner), Ready::IN);
    }

    /// Calls somebody who is not of this machine.
    pub(crate) fn connect_tcp(&mut self, owner: u32, ip: Ip, port: u16) -> Result<(), Errno> {
        if self.has_all_connections() {
            return Err(Errno::ENOBUFS);
        }
        let local = self.bind_any(owner)?;
        let remote = endpoint(ip, port)?;
        let net = self.sockets.net.as_mut().ok_or(Errno::ENETUNREACH)?;
        let (own, _) = net.own_address().ok_or(Errno::ENETUNREACH)?;
        let mut tcp = new_socket();
        tcp.connect(net.interface.context(), remote, local).map_err(|_| Errno::ENETUNREACH)?;
        if let Link::Tcp(failed) = self.socket(owner)?.link {
            self.close_tcp(failed, true);
        }
        let deadline = self.now.0.saturating_add(PATIENCE_NS);
        let id = self.sockets.connections.add(tcp, (local, remote), Owner::Socket(owner), deadline);
        let socket = self.socket_mut(owner)?;
        (socket.link, socket.state) = (Link::Tcp(id), State::Connecting);
        socket.remote = Address::Inet(ip, port);
        socket.local = Address::Inet(Ip::v4(own), local);
        self.poll_connection(id, None);
        Ok(())
    }

    pub(crate) fn receive_tcp(
        &mut self,
        owner: u32,
        id: u32,
        max: usize,
        peeks: bool,
    ) -> Result<Option<Message>, Errno> {
        let tcp = self.connection(id).ok_or(Errno::ENOTCONN)?.tcp_mut();
        let before = tcp.recv_queue();
        if before > 0 {
            let mut bytes = vec![0; max.min(before)];
            let len =
                if peeks { tcp.peek_slice(&mut bytes) } else { tcp.recv_slice(&mut bytes) }.unwrap_or(0);
            bytes.truncate(len);
            // The other side hears of the room when much has become free, or all.
            if !peeks && (len >= BUFFER / 4 || before > BUFFER / 2) {
                self.poll_connection(id, None);
            }
            return Ok(Some(Message { bytes: bytes.into(), ..Message::default() }));
        }
        let is_ended = !tcp.may_recv();
        let socket = self.socket_mut(owner)?;
        if socket.state == State::Connecting {
            return Ok(None);
        }
        if let Some(error) = socket.error.take() {
            return Err(error);
        }
        Ok((is_ended || socket.shut[0]).then(Message::default))
    }

    /// Bytes of a connection that could be read.
    pub(crate) fn tcp_len(&self, id: u32) -> usize {
        self.sockets.connections.table.get(id).map_or(0, |connection| connection.tcp().recv_queue())
    }

    /// How much is worth copying out of a program's memory for a socket: a byte more than a connection has room for.
    pub(crate) fn worth_sending(&self, socket: u32, max: u64) -> u64 {
        let Ok(&Socket { link: Link::Tcp(id), .. }) = self.socket(socket) else { return max };
        let connection = self.sockets.connections.table.get(id);
        connection.map_or(max, |connection| (BUFFER - connection.tcp().send_queue()) as u64 + 1)
    }

    pub(crate) fn send_tcp(&mut self, owner: u32, id: u32, bytes: &[u8]) -> Result<usize, Errno> {
        let socket = self.socket_mut(owner)?;
        if let Some(error) = socket.error.take() {
            return Err(error);
        }
        if socket.state == State::Connecting {
            return Ok(0);
        }
        let sent =
            self.connection(id).ok_or(Errno::EPIPE)?.tcp_mut().send_slice(bytes).map_err(|_| Errno::EPIPE)?;
        self.poll_connection(id, None);
        Ok(sent)
    }

    pub(crate) fn tcp_ready(&self, socket: &Socket, id: u32) -> Ready {
        let Some(tcp) = self.sockets.connections.table.get(id).map(Connection::tcp) else {
            return Ready::ERR;
        };
        if socket.state == State::Connecting {
            return Ready(0);
        }
        let ended = !tcp.may_recv();
        let reads = Ready::IN.when(tcp.can_recv() || ended).and(Ready::RDHUP.when(ended));
        let is_over = !tcp.may_send() && ended;
        reads.and(Ready::OUT.when(tcp.can_send() || !tcp.may_send())).and(Ready::HUP.when(is_over))
    }

    /// No more is sent.
    pub(crate) fn finish_tcp(&mut self, id: u32) {
        if let Some(connection) = self.connection(id) {
            connection.tcp_mut().set_ack_delay(None);
            connection.tcp_mut().close();
            self.poll_connection(id, None);
        }
    }

    /// The program has done with a connection. One of which not all was read is reset, as Linux does.
    pub(crate) fn close_tcp(&mut self, id: u32, resets: bool) {
        let deadline = VirtTime(self.now.0.saturating_add(PATIENCE_NS));
        let Some(connection) = self.connection(id) else { return };
        (connection.owner, connection.deadline) = (Owner::Nobody, Some(deadline));
        let tcp = connection.tcp_mut();
        if resets || tcp.recv_queue() > 0 {
            tcp.abort();
        } else {
            tcp.close();
        }
        self.poll_connection(id, None);
    }
}
