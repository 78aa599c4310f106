//! Sockets: what they hold, and how bytes get from one to another.
//!
//! Invariant: two sockets of this machine that are connected, over whatever family, are a pair of queues; TCP is spoken
//! only with others (`net`). What a socket holds is bounded, and so is what a listener keeps for who accepts.
//!
//! Not here: the calls (`socket_calls`), options (`socket_options`), how connections end (`socket_ends`).

use crate::errno::Errno;
use crate::file::Ready;
use crate::kernel::Libos;
use crate::net::{Card, Net};
use crate::table::Table;
use crate::vfs::Ino;
use crate::waits::Key;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use pollux_types::VirtTime;
use smoltcp::iface::SocketHandle;

pub(crate) const AF_UNIX: u16 = 1;
pub(crate) const AF_INET: u16 = 2;
pub(crate) const AF_INET6: u16 = 10;
pub(crate) const AF_NETLINK: u16 = 16;
pub(crate) const STREAM: u32 = 1;
pub(crate) const DATAGRAM: u32 = 2;
pub(crate) const SEQPACKET: u32 = 5;

/// Bytes that wait in one socket, at most.
const INBOX_MAX: usize = 208 << 10;
/// Messages that wait in one socket, at most.
const MESSAGES_MAX: usize = 1024;
/// Room that makes a socket ready to be written to.
const WRITABLE: usize = 4096;
/// Most sockets of a machine.
const SOCKETS_MAX: usize = 1 << 17;
/// Longest queue of a listener (`somaxconn`).
pub(crate) const BACKLOG_MAX: usize = 4096;

/// The IPv4-mapped prefix.
const MAPPED: [u8; 12] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];

/// An IPv6 address; an IPv4 one is mapped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Ip(pub(crate) [u8; 16]);

impl Ip {
    pub(crate) fn v4(octets: [u8; 4]) -> Self {
        let mut bytes = [0; 16];
        bytes[..12].copy_from_slice(&MAPPED);
        bytes[12..].copy_from_slice(&octets);
        Self(bytes)
    }

    pub(crate) fn as_v4(&self) -> Option<[u8; 4]> {
        let (prefix, rest) = self.0.split_at(12);
        (prefix == MAPPED).then(|| [rest[0], rest[1], rest[2], rest[3]])
    }

    /// `0.0.0.0` or `::`.
    pub(crate) fn is_any(&self) -> bool {
        self.0 == [0; 16] || self.as_v4() == Some([0; 4])
    }

    /// As a destination: no address in particular is the loopback one.
    pub(crate) fn or_loopback(self) -> Self {
        match self.as_v4() {
            _ if !self.is_any() => self,
            Some(_) => Self::v4([127, 0, 0, 1]),
            None => Self(1u128.to_be_bytes()),
        }
    }

    pub(crate) fn is_loopback(&self) -> bool {
        self.as_v4().is_some_and(|ip| ip[0] == 127) || u128::from_be_bytes(self.0) == 1
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) enum Address {
    #[default]
    None,
    /// A path, or an abstract name, which begins with a zero.
    Unix(Vec<u8>),
    Inet(Ip, u16),
    /// 0 is the kernel.
    Netlink(u32),
}

/// What lies in a socket to be read.
#[derive(Clone, Debug, Default)]
pub(crate) struct Message {
    pub(crate) bytes: VecDeque<u8>,
    /// Open files on their way (`SCM_RIGHTS`).
    pub(crate) files: Vec<u32>,
    pub(crate) from: Address,
    /// The sender: process, user, group.
    pub(crate) who: [u32; 3],
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum State {
    Idle,
    Listening { queue: VecDeque<u32>, backlog: usize },
    Connecting,
    Connected,
}

/// Who is at the other end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Link {
    None,
    /// Another socket of this machine.
    Peer(u32),
    Tcp(u32),
    Udp(SocketHandle),
}

#[derive(Clone, Debug)]
pub(crate) struct Socket {
    pub(crate) family: u16,
    pub(crate) kind: u32,
    pub(crate) state: State,
    pub(crate) link: Link,
    pub(crate) local: Address,
    pub(crate) remote: Address,
    /// What it was bound to before `connect` chose one of the machine's addresses.
    pub(crate) wildcard: Option<Ip>,
    pub(crate) inbox: VecDeque<Message>,
    pub(crate) inbox_bytes: usize,
    /// A sender has found too little room, and has not heard of more.
    pub(crate) was_full: bool,
    /// The other end sends no more.
    pub(crate) is_ended: bool,
    /// The other end is closed, and nobody has been told by a send.
    pub(crate) has_lost_peer: bool,
    /// `shutdown`: for reading, and for writing.
    pub(crate) shut: [bool; 2],
    pub(crate) error: Option<Errno>,
    /// Somebody who did not wait for its connection has not asked again yet.
    pub(crate) is_asked_for: bool,
    /// By level and name.
    pub(crate) options: BTreeMap<(u32, u32), u32>,
    /// `SO_RCVTIMEO` and `SO_SNDTIMEO`.
    pub(crate) timeouts_ns: [u64; 2],
    /// Who connected, or listened.
    pub(crate) peer_who: [u32; 3],
    /// Connections from outside that are being made to a listener.
    pub(crate) handshakes: Vec<u32>,
    /// The file that it is bound to.
    pub(crate) ino: Option<Ino>,
    /// Its permissions, which nobody asks about but `fstat`.
    pub(crate) mode: u32,
}

impl Socket {
    pub(crate) fn new(family: u16, kind: u32) -> Self {
        Self {
            family,
            kind,
            state: State::Idle,
            link: Link::None,
            local: Address::None,
            wildcard: None,
            remote: if family == AF_NETLINK { Address::Netlink(0) } else { Address::None },
            inbox: VecDeque::new(),
            inbox_bytes: 0,
            was_full: false,
            is_ended: false,
            has_lost_peer: false,
            shut: [false; 2],
            error: None,
            is_asked_for: false,
            options: BTreeMap::new(),
            timeouts_ns: [0; 2],
            peer_who: [0; 3],
            handshakes: Vec::new(),
            ino: None,
            mode: 0o777,
        }
    }

    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        self.inbox.is_empty() || self.inbox_bytes + bytes <= INBOX_MAX && self.inbox.len() < MESSAGES_MAX
    }

    /// How closely its bound address matches a destination: 0 is exact. `None`: it must not receive what is sent there.
    pub(crate) fn address_rank(&self, to: Ip) -> Option<u8> {
        match self.local {
            Address::Inet(own, _) if own == to => Some(0),
            Address::Inet(own, _) if own.is_any() && own.as_v4().is_some() == to.as_v4().is_some() => Some(1),
            // Unless it has `IPV6_V6ONLY`.
            Address::Inet(own, _) if own == Ip::default() && self.options.get(&(41, 26)) != Some(&1) => {
                Some(2)
            }
            _ => None,
        }
    }

    /// Whether `bind` gave it a loopback address, so that it cannot use the NIC.
    pub(crate) fn is_on_loopback(&self) -> bool {
        self.wildcard.is_none() && matches!(self.local, Address::Inet(ip, _) if ip.is_loopback())
    }

    pub(crate) fn port(&self) -> Option<u16> {
        match self.local {
            Address::Inet(_, port) => Some(port),
            _ => None,
        }
    }
}

/// All sockets, and who has which name.
pub(crate) struct Sockets {
    pub(crate) table: Table<Socket>,
    /// UNIX sockets by file and by abstract name.
    pub(crate) files: BTreeMap<Ino, u32>,
    pub(crate) names: BTreeMap<Vec<u8>, u32>,
    /// Who is bound to a port: stream or datagram, port, socket.
    pub(crate) ports: alloc::collections::BTreeSet<(u32, u16, u32)>,
    next_port: u16,
    pub(crate) net: Option<Net>,
    pub(crate) connections: crate::tcp::Connections,
}

impl Sockets {
    pub(crate) fn new(card: Option<&Card>, seed: &[u8; 32]) -> Self {
        Self {
            table: Table::default(),
            files: BTreeMap::new(),
            names: BTreeMap::new(),
            ports: alloc::collections::BTreeSet::new(),
            next_port: 32768,
            net: card.map(|card| Net::new(card, seed)),
            connections: Default::default(),
        }
    }

    /// Sockets that are bound to a port.
    pub(crate) fn bound(&self, kind: u32, port: u16) -> impl Iterator<Item = (u32, &Socket)> {
        let there = self.ports.range((kind, port, 0)..=(kind, port, u32::MAX));
        there.filter_map(|&(.., id)| Some((id, self.table.get(id)?)))
    }

    /// Who gets what is sent to an address, of those that would: one that is bound to it before one bound to any.
    pub(crate) fn receiver(
        &self,
        kind: u32,
        (ip, port): (Ip, u16),
        would: impl Fn(&Socket) -> bool,
    ) -> Option<u32> {
        let willing = self.bound(kind, port).filter(|(_, socket)| would(socket));
        willing
            .filter_map(|(id, socket)| Some((socket.remote == Address::None, socket.address_rank(ip)?, id)))
            .min()
            .map(|best| best.2)
    }

    /// A port that nobody has.
    pub(crate) fn free_port(&mut self, kind: u32) -> Result<u16, Errno> {
        for _ in 0..28232 {
            let port = self.next_port;
            self.next_port = if port >= 60999 { 32768 } else { port + 1 };
            if self.bound(kind, port).next().is_none() {
                return Ok(port);
            }
        }
        Err(Errno::EADDRINUSE)
    }
}

impl Libos {
    pub(crate) fn socket(&self, id: u32) -> Result<&Socket, Errno> {
        self.sockets.table.get(id).ok_or(Errno::EBADF)
    }

    pub(crate) fn socket_mut(&mut self, id: u32) -> Result<&mut Socket, Errno> {
        self.sockets.table.get_mut(id).ok_or(Errno::EBADF)
    }

    pub(crate) fn new_socket(&mut self, socket: Socket) -> Result<u32, Errno> {
        if self.sockets.table.len() >= SOCKETS_MAX {
            return Err(Errno::ENFILE);
        }
        Ok(self.sockets.table.insert(socket))
    }

    /// Whether an address is this machine's own.
    pub(crate) fn is_own(&self, ip: Ip) -> bool {
        ip.is_loopback() || ip.is_any() || self.sockets.net.as_ref().is_some_and(|net| net.has_address(ip))
    }

    /// The address that this machine has for another.
    pub(crate) fn source_for(&self, to: Ip) -> Option<Ip> {
        if self.is_own(to) {
            return Some(to.or_loopback());
        }
        to.as_v4().and(self.sockets.net.as_ref()?.own_address()).map(|own| Ip::v4(own.0))
    }

    /// Joins two sockets.
    pub(crate) fn join_sockets(&mut self, a: u32, b: u32) {
        for (id, peer) in [(a, b), (b, a)] {
            if let Some(socket) = self.sockets.table.get_mut(id) {
                (socket.link, socket.state) = (Link::Peer(peer), State::Connected);
            }
        }
    }

    /// What comes next out of a socket: `None` if nothing is there yet, no bytes at the end.
    pub(crate) fn receive_bytes(
        &mut self,
        id: u32,
        max: usize,
        peeks: bool,
    ) -> Result<Option<Vec<u8>>, Errno> {
        Ok(self.receive_message(id, max, peeks)?.map(|mut message| {
            message.files.into_iter().for_each(|file| self.close_file(file));
            message.bytes.truncate(max);
            message.bytes.into()
        }))
    }

    /// The same with who sent it, and files. A datagram is taken whole; what is beyond `max` is lost.
    pub(crate) fn receive_message(
        &mut self,
        id: u32,
        max: usize,
        peeks: bool,
    ) -> Result<Option<Message>, Errno> {
        if let Link::Tcp(handle) = self.socket(id)?.link {
            return self.receive_tcp(id, handle, max, peeks);
        }
        let socket = self.socket_mut(id)?;
        let is_stream = socket.kind == STREAM;
        if is_stream && matches!(socket.state, State::Idle | State::Listening { .. }) && !socket.is_ended {
            return Err(if socket.family == AF_UNIX { Errno::EINVAL } else { Errno::ENOTCONN });
        }
        // A stream's error stands behind its bytes; a reset behind its end is for who writes.
        let is_first = !is_stream || socket.inbox.is_empty();
        if let Some(error) = socket.error.take_if(|error| is_first && *error != Errno::EPIPE) {
            return Err(error);
        }
        if socket.inbox.is_empty() {
            let is_over = socket.is_ended || socket.shut[0] && socket.kind != DATAGRAM;
            return Ok(is_over.then(Message::default));
        }
        if peeks {
            return Ok(socket.inbox.front().map(|first| Message {
                bytes: crate::pipe::front(&first.bytes, max).into(),
                files: Vec::new(),
                from: first.from.clone(),
                who: first.who,
            }));
        }
        let Some(mut message) = socket.inbox.pop_front() else { return Ok(None) };
        if !is_stream {
            socket.inbox_bytes -= message.bytes.len();
        } else if message.bytes.len() > max {
            let taken = crate::pipe::front(&message.bytes, max).into();
            let mut rest = core::mem::replace(&mut message.bytes, taken);
            rest.drain(..max);
            let (from, who) = (message.from.clone(), message.who);
            socket.inbox.push_front(Message { bytes: rest, files: Vec::new(), from, who });
            socket.inbox_bytes -= max;
        } else {
            // More of the stream, but nothing from behind files that are on their way.
            while message.bytes.len() < max
                && message.files.is_empty()
                && let Some(next) = socket.inbox.front_mut().filter(|next| next.files.is_empty())
            {
                let len = next.bytes.len().min(max - message.bytes.len());
                message.bytes.extend(next.bytes.drain(..len));
                if next.bytes.is_empty() {
                    socket.inbox.pop_front();
                }
            }
            socket.inbox_bytes -= message.bytes.len();
        }
        self.told_room(id);
        if !is_stream {
            // Who sends to it by its name waits here.
            self.wake_all(Key::Socket(id));
        }
        Ok(Some(message))
    }

    /// There is room again in a socket's inbox: who sends to it hears of that.
    fn told_room(&mut self, id: u32) {
        let link = self.socket(id).map_or(Link::None, |socket| socket.link);
        if let Link::Peer(peer) = link {
            self.notify(Key::Socket(peer), Ready::OUT);
        } else if self.socket_mut(id).is_ok_and(|socket| core::mem::take(&mut socket.was_full)) {
            self.senders_to(id).into_iter().for_each(|sender| self.notify(Key::Socket(sender), Ready::OUT));
        }
    }

    /// Sends to the other end: how many bytes were taken.
    pub(crate) fn send_bytes(&mut self, id: u32, bytes: &[u8]) -> Result<usize, Errno> {
        let process = self.current.and_then(|id| self.processes.get(&self.tasks.get(&id)?.process));
        let who = process.map_or([0; 3], |process| [process.id, process.uid[1], process.gid[1]]);
        self.send_message(id, bytes, Vec::new(), who)
    }

    pub(crate) fn send_message(
        &mut self,
        id: u32,
        bytes: &[u8],
        files: Vec<u32>,
        who: [u32; 3],
    ) -> Result<usize, Errno> {
        if let Some(error) = self.refusal(id) {
            return Err(error);
        }
        if self.sends_in_vain(id) {
            if !bytes.is_empty() {
                self.reset(id);
                files.into_iter().for_each(|file| self.close_file(file));
            }
            return Ok(bytes.len());
        }
        let socket = self.socket_mut(id)?;
        let (kind, from, remote) = (socket.kind, socket.local.clone(), socket.remote.clone());
        match socket.link {
            Link::Tcp(handle) => self.send_tcp(id, handle, bytes),
            Link::Peer(peer) => {
                let other = self.socket_mut(peer).map_err(|_| Errno::EPIPE)?;
                let len = if kind == STREAM {
                    INBOX_MAX.saturating_sub(other.inbox_bytes).min(bytes.len())
                } else if bytes.len() > INBOX_MAX {
                    return Err(Errno::EMSGSIZE);
                } else {
                    bytes.len()
                };
                other.was_full |=
                    other.inbox_bytes + len + WRITABLE > INBOX_MAX || other.inbox.len() + 1 >= MESSAGES_MAX;
                if !other.has_room(len) || len < bytes.len() && len == 0 {
                    return Ok(0);
                }
                if kind == STREAM && len == 0 {
                    return Ok(0);
                }
                let is_more = kind == STREAM
                    && files.is_empty()
                    && other.inbox.back().is_some_and(|m| m.files.is_empty());
                match other.inbox.back_mut().filter(|_| is_more) {
                    Some(last) => last.bytes.extend(&bytes[..len]),
                    None => other.inbox.push_back(Message {
                        bytes: bytes[..len].to_vec().into(),
                        files,
                        from,
                        who,
                    }),
                }
                other.inbox_bytes += len;
                self.notify(Key::Socket(peer), Ready::IN);
                Ok(len)
            }
            Link::Udp(_) | Link::None => self.send_datagram(id, &remote, bytes, files, who),
        }
    }

    /// Sends one message to an address.
    pub(crate) fn send_datagram(
        &mut self,
        id: u32,
        to: &Address,
        bytes: &[u8],
        files: Vec<u32>,
        who: [u32; 3],
    ) -> Result<usize, Errno> {
        if bytes.len() > 65507 && matches!(to, Address::Inet(..)) || bytes.len() > INBOX_MAX {
            return Err(Errno::EMSGSIZE);
        }
        let target = match to {
            Address::Unix(name) => self.sockets.names.get(name).copied().ok_or(Errno::ECONNREFUSED)?,
            Address::Inet(ip, port) => {
                let own = self.bind_any(id)?;
                if !self.is_own(*ip) {
                    return self.send_udp(id, *ip, *port, bytes);
                }
                let hears = |socket: &Socket| !matches!(socket.remote, Address::Inet(_, peer) if peer != own);
                let Some(target) = self.sockets.receiver(DATAGRAM, (ip.or_loopback(), *port), hears) else {
                    // An ICMP message would say so; the next call hears of it if the socket is connected.
                    let socket = self.socket_mut(id)?;
                    socket.error = (socket.remote != Address::None).then_some(Errno::ECONNREFUSED);
                    self.notify(Key::Socket(id), Ready::ERR);
                    return Ok(bytes.len());
                };
                target
            }
            Address::Netlink(0) if files.is_empty() => return self.ask_netlink(id, bytes),
            Address::Netlink(_) => return Err(Errno::ECONNREFUSED),
            Address::None => return Err(Errno::EDESTADDRREQ),
        };
        let mut from = self.socket(id)?.local.clone();
        if let (Address::Inet(ip, _), Address::Inet(to, _)) = (&mut from, to)
            && ip.is_any()
        {
            *ip = to.or_loopback();
        }
        let Some(other) = self.sockets.table.get_mut(target) else { return Err(Errno::ECONNREFUSED) };
        if !other.has_room(bytes.len()) {
            // UDP drops what nobody reads; a UNIX socket makes its sender wait.
            return Ok(if matches!(to, Address::Inet(..)) { bytes.len() } else { 0 });
        }
        other.inbox.push_back(Message { bytes: bytes.to_vec().into(), files, from, who });
        other.inbox_bytes += bytes.len();
        self.notify(Key::Socket(target), Ready::IN);
        Ok(bytes.len())
    }

    /// Gives a socket a port if it has none.
    pub(crate) fn bind_any(&mut self, id: u32) -> Result<u16, Errno> {
        let socket = self.socket(id)?;
        if let Some(port) = socket.port() {
            return Ok(port);
        }
        let (kind, is_v6) = (socket.kind, socket.family == AF_INET6);
        let port = self.sockets.free_port(kind)?;
        self.sockets.ports.insert((kind, port, id));
        self.socket_mut(id)?.local = Address::Inet(if is_v6 { Ip::default() } else { Ip::v4([0; 4]) }, port);
        if kind == DATAGRAM {
            self.open_udp(id, port);
        }
        Ok(port)
    }

    pub(crate) fn socket_ready(&self, id: u32) -> Ready {
        let Some(socket) = self.sockets.table.get(id) else { return Ready::ERR };
        let error = Ready::ERR.when(socket.error.is_some());
        if let (Link::Tcp(handle), State::Connected | State::Connecting) = (socket.link, &socket.state) {
            return self.tcp_ready(socket, handle).and(error);
        }
        let ended = socket.is_ended || socket.shut[0];
        let over = Ready::HUP.when(ended && socket.shut[1]);
        let reads = Ready::IN.when(!socket.inbox.is_empty() || ended).and(Ready::RDHUP.when(ended));
        match (&socket.state, socket.link) {
            (State::Listening { queue, .. }, _) => Ready::IN.when(!queue.is_empty()),
            (State::Connecting, _) => error,
            (State::Idle, _) if socket.kind != DATAGRAM => Ready::OUT.and(Ready::HUP).and(reads).and(error),
            (_, Link::Peer(peer)) => {
                let other = self.sockets.table.get(peer);
                let writes = Ready::OUT.when(other.is_none_or(|other| other.has_room(WRITABLE)));
                reads.and(writes).and(over).and(error)
            }
            _ => reads.and(Ready::OUT).and(over).and(error),
        }
    }

    /// Bytes that could be read: of a datagram socket those of the first message.
    pub(crate) fn socket_len(&self, id: u32) -> usize {
        let Some(socket) = self.sockets.table.get(id) else { return 0 };
        match (socket.link, socket.kind) {
            (Link::Tcp(handle), _) => self.tcp_len(handle),
            (_, DATAGRAM) => socket.inbox.front().map_or(0, |message| message.bytes.len()),
            _ => socket.inbox_bytes,
        }
    }

    /// When a socket's reads, or writes, have waited long enough.
    pub(crate) fn socket_timeout(&self, id: u32, is_read: bool) -> Option<VirtTime> {
        let limit = self.sockets.table.get(id)?.timeouts_ns[usize::from(!is_read)];
        (limit > 0).then(|| VirtTime(self.now.0.saturating_add(limit)))
    }
}
