//! Socket state and data transfer.
//!
//! Two connected local sockets of any family are a pair of queues. Real TCP is used only for external peers
//! (`tcp`). Receive queues and accept queues are bounded.
//!
//! See also `socket_calls`, `socket_options` and `socket_shutdown`.

use crate::errno::Errno;
use crate::file::Readiness;
use crate::kernel::Libos;
use crate::net::{NetStack, NicConfig};
use crate::table::Table;
use crate::vfs::Ino;
use crate::wait_queue::WaitKey;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use pollux_types::VirtTime;
use smoltcp::iface::SocketHandle;

pub(crate) const AF_UNIX: u16 = 1;
pub(crate) const AF_INET: u16 = 2;
pub(crate) const AF_INET6: u16 = 10;
pub(crate) const AF_NETLINK: u16 = 16;
pub(crate) const SOCK_STREAM: u32 = 1;
pub(crate) const SOCK_DGRAM: u32 = 2;
pub(crate) const SOCK_SEQPACKET: u32 = 5;

const MAX_RECV_QUEUE_BYTES: usize = 208 << 10;
const MAX_QUEUED_MESSAGES: usize = 1024;
/// Free bytes needed for a socket to poll as writable.
const WRITABLE_THRESHOLD: usize = 4096;
const MAX_SOCKETS: usize = 1 << 17;
/// Maximum listen backlog.
pub(crate) const SOMAXCONN: usize = 4096;

const IPV4_MAPPED_PREFIX: [u8; 12] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];

/// An IPv6 or IPv4-mapped address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Ip(pub(crate) [u8; 16]);

impl Ip {
    pub(crate) fn v4(octets: [u8; 4]) -> Self {
        let mut bytes = [0; 16];
        bytes[..12].copy_from_slice(&IPV4_MAPPED_PREFIX);
        bytes[12..].copy_from_slice(&octets);
        Self(bytes)
    }

    pub(crate) fn as_v4(&self) -> Option<[u8; 4]> {
        let (prefix, rest) = self.0.split_at(12);
        (prefix == IPV4_MAPPED_PREFIX).then(|| [rest[0], rest[1], rest[2], rest[3]])
    }

    /// `0.0.0.0` or `::`.
    pub(crate) fn is_any(&self) -> bool {
        self.0 == [0; 16] || self.as_v4() == Some([0; 4])
    }

    /// Maps the unspecified address to loopback, for use as a destination.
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
    /// A path, or an abstract name that starts with a NUL byte.
    Unix(Vec<u8>),
    Inet(Ip, u16),
    /// A port ID, where 0 is the kernel.
    Netlink(u32),
}

/// An entry in a receive queue.
#[derive(Clone, Debug, Default)]
pub(crate) struct Message {
    pub(crate) bytes: VecDeque<u8>,
    /// Files passed with `SCM_RIGHTS`.
    pub(crate) files: Vec<u32>,
    pub(crate) from: Address,
    /// PID, UID and GID of the sender.
    pub(crate) creds: [u32; 3],
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SocketState {
    Idle,
    Listening { queue: VecDeque<u32>, backlog: usize },
    Connecting,
    Connected,
}

/// How a socket reaches its peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Transport {
    None,
    /// Another local socket.
    Peer(u32),
    Tcp(u32),
    Udp(SocketHandle),
}

#[derive(Clone, Debug)]
pub(crate) struct Socket {
    pub(crate) family: u16,
    pub(crate) kind: u32,
    pub(crate) state: SocketState,
    pub(crate) transport: Transport,
    pub(crate) local: Address,
    pub(crate) remote: Address,
    /// The wildcard address that the socket had before `connect` chose a local address.
    pub(crate) wildcard: Option<Ip>,
    pub(crate) recv_queue: VecDeque<Message>,
    pub(crate) recv_queue_bytes: usize,
    /// A sender ran out of space and must be notified when space frees up.
    pub(crate) was_full: bool,
    /// The peer will send no more data.
    pub(crate) peer_finished: bool,
    /// The peer has closed, and no send has reported that yet.
    pub(crate) has_lost_peer: bool,
    /// Whether reading and writing are shut down.
    pub(crate) shutdown_flags: [bool; 2],
    pub(crate) error: Option<Errno>,
    /// A non-blocking `connect` has not yet reported its result.
    pub(crate) connect_unreported: bool,
    /// Keyed by level and option name.
    pub(crate) options: BTreeMap<(u32, u32), u32>,
    /// `SO_RCVTIMEO` and `SO_SNDTIMEO`.
    pub(crate) timeouts_ns: [u64; 2],
    /// Credentials for `SO_PEERCRED`.
    pub(crate) peer_creds: [u32; 3],
    /// External connections to this listener that are still in the handshake.
    pub(crate) pending_handshakes: Vec<u32>,
    /// The inode that a UNIX socket is bound to.
    pub(crate) ino: Option<Ino>,
    /// Permissions, used only by `fstat`.
    pub(crate) mode: u32,
}

impl Socket {
    pub(crate) fn new(family: u16, kind: u32) -> Self {
        Self {
            family,
            kind,
            state: SocketState::Idle,
            transport: Transport::None,
            local: Address::None,
            wildcard: None,
            remote: if family == AF_NETLINK { Address::Netlink(0) } else { Address::None },
            recv_queue: VecDeque::new(),
            recv_queue_bytes: 0,
            was_full: false,
            peer_finished: false,
            has_lost_peer: false,
            shutdown_flags: [false; 2],
            error: None,
            connect_unreported: false,
            options: BTreeMap::new(),
            timeouts_ns: [0; 2],
            peer_creds: [0; 3],
            pending_handshakes: Vec::new(),
            ino: None,
            mode: 0o777,
        }
    }

    pub(crate) fn has_space(&self, bytes: usize) -> bool {
        self.recv_queue.is_empty()
            || self.recv_queue_bytes + bytes <= MAX_RECV_QUEUE_BYTES && self.recv_queue.len() < MAX_QUEUED_MESSAGES
    }

    /// Ranks how closely the bound address matches `to`, where 0 is exact. Returns `None` if it does not
    /// match.
    pub(crate) fn address_rank(&self, to: Ip) -> Option<u8> {
        match self.local {
            Address::Inet(bound_ip, _) if bound_ip == to => Some(0),
            Address::Inet(bound_ip, _) if bound_ip.is_any() && bound_ip.as_v4().is_some() == to.as_v4().is_some() => {
                Some(1)
            }
            // `::` also matches IPv4, unless `IPV6_V6ONLY` is set.
            Address::Inet(bound_ip, _) if bound_ip == Ip::default() && self.options.get(&(41, 26)) != Some(&1) => {
                Some(2)
            }
            _ => None,
        }
    }

    /// Returns whether the socket was bound to a loopback address, in which case it cannot use the NIC.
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

/// All sockets and their bindings.
pub(crate) struct Sockets {
    pub(crate) table: Table<Socket>,
    /// UNIX sockets by file and by abstract name.
    pub(crate) by_inode: BTreeMap<Ino, u32>,
    pub(crate) by_abstract_name: BTreeMap<Vec<u8>, u32>,
    /// Port bindings as socket type, port and socket ID.
    pub(crate) ports: alloc::collections::BTreeSet<(u32, u16, u32)>,
    next_port: u16,
    pub(crate) net: Option<NetStack>,
    pub(crate) connections: crate::tcp::Connections,
}

impl Sockets {
    pub(crate) fn new(nic: Option<&NicConfig>, seed: &[u8; 32]) -> Self {
        Self {
            table: Table::default(),
            by_inode: BTreeMap::new(),
            by_abstract_name: BTreeMap::new(),
            ports: alloc::collections::BTreeSet::new(),
            next_port: 32768,
            net: nic.map(|nic| NetStack::new(nic, seed)),
            connections: Default::default(),
        }
    }

    /// Returns the sockets bound to a port.
    pub(crate) fn bound_to(&self, kind: u32, port: u16) -> impl Iterator<Item = (u32, &Socket)> {
        let entries = self.ports.range((kind, port, 0)..=(kind, port, u32::MAX));
        entries.filter_map(|&(.., id)| Some((id, self.table.get(id)?)))
    }

    /// Selects the receiving socket for an address. Connected sockets and exact bindings win over wildcards.
    pub(crate) fn find_receiver(
        &self,
        kind: u32,
        (ip, port): (Ip, u16),
        accepts: impl Fn(&Socket) -> bool,
    ) -> Option<u32> {
        let candidates = self.bound_to(kind, port).filter(|(_, socket)| accepts(socket));
        candidates
            .filter_map(|(id, socket)| Some((socket.remote == Address::None, socket.address_rank(ip)?, id)))
            .min()
            .map(|best| best.2)
    }

    /// Returns an unused ephemeral port.
    pub(crate) fn allocate_port(&mut self, kind: u32) -> Result<u16, Errno> {
        for _ in 0..28232 {
            let port = self.next_port;
            self.next_port = if port >= 60999 { 32768 } else { port + 1 };
            if self.bound_to(kind, port).next().is_none() {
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
        if self.sockets.table.len() >= MAX_SOCKETS {
            return Err(Errno::ENFILE);
        }
        Ok(self.sockets.table.insert(socket))
    }

    pub(crate) fn is_local_address(&self, ip: Ip) -> bool {
        ip.is_loopback() || ip.is_any() || self.sockets.net.as_ref().is_some_and(|net| net.has_address(ip))
    }

    /// Returns the source address for packets to `to`.
    pub(crate) fn source_for(&self, to: Ip) -> Option<Ip> {
        if self.is_local_address(to) {
            return Some(to.or_loopback());
        }
        to.as_v4().and(self.sockets.net.as_ref()?.local_address()).map(|own| Ip::v4(own.0))
    }

    pub(crate) fn connect_pair(&mut self, a: u32, b: u32) {
        for (id, peer) in [(a, b), (b, a)] {
            if let Some(socket) = self.sockets.table.get_mut(id) {
                (socket.transport, socket.state) = (Transport::Peer(peer), SocketState::Connected);
            }
        }
    }

    /// Receives up to `max` bytes. Returns `None` if the read would block, and no bytes at end of file.
    pub(crate) fn receive_bytes(&mut self, id: u32, max: usize, peek: bool) -> Result<Option<Vec<u8>>, Errno> {
        Ok(self.receive_message(id, max, peek)?.map(|mut message| {
            message.files.into_iter().for_each(|file| self.close_file(file));
            message.bytes.truncate(max);
            message.bytes.into()
        }))
    }

    /// Receives a message with its sender and files. A datagram is always consumed completely.
    pub(crate) fn receive_message(&mut self, id: u32, max: usize, peek: bool) -> Result<Option<Message>, Errno> {
        if let Transport::Tcp(handle) = self.socket(id)?.transport {
            return self.receive_tcp(id, handle, max, peek);
        }
        let socket = self.socket_mut(id)?;
        let is_stream = socket.kind == SOCK_STREAM;
        if is_stream
            && matches!(socket.state, SocketState::Idle | SocketState::Listening { .. })
            && !socket.peer_finished
        {
            return Err(if socket.family == AF_UNIX { Errno::EINVAL } else { Errno::ENOTCONN });
        }
        // A stream reports an error only after its queued data. `EPIPE` is reported only to writers.
        let is_error_due = !is_stream || socket.recv_queue.is_empty();
        if let Some(error) = socket.error.take_if(|error| is_error_due && *error != Errno::EPIPE) {
            return Err(error);
        }
        if socket.recv_queue.is_empty() {
            let is_finished = socket.peer_finished || socket.shutdown_flags[0] && socket.kind != SOCK_DGRAM;
            return Ok(is_finished.then(Message::default));
        }
        if peek {
            return Ok(socket.recv_queue.front().map(|first| Message {
                bytes: crate::pipe::copy_front(&first.bytes, max).into(),
                files: Vec::new(),
                from: first.from.clone(),
                creds: first.creds,
            }));
        }
        let Some(mut message) = socket.recv_queue.pop_front() else { return Ok(None) };
        if !is_stream {
            socket.recv_queue_bytes -= message.bytes.len();
        } else if message.bytes.len() > max {
            let taken = crate::pipe::copy_front(&message.bytes, max).into();
            let mut rest = core::mem::replace(&mut message.bytes, taken);
            rest.drain(..max);
            let (from, creds) = (message.from.clone(), message.creds);
            socket.recv_queue.push_front(Message { bytes: rest, files: Vec::new(), from, creds });
            socket.recv_queue_bytes -= max;
        } else {
            // Coalesce stream data, but not across a message that carries files.
            while message.bytes.len() < max
                && message.files.is_empty()
                && let Some(next) = socket.recv_queue.front_mut().filter(|next| next.files.is_empty())
            {
                let len = next.bytes.len().min(max - message.bytes.len());
                message.bytes.extend(next.bytes.drain(..len));
                if next.bytes.is_empty() {
                    socket.recv_queue.pop_front();
                }
            }
            socket.recv_queue_bytes -= message.bytes.len();
        }
        self.notify_senders(id);
        if !is_stream {
            // Unconnected senders block on the receiver's wait key, so wake them too.
            self.wake_all(WaitKey::Socket(id));
        }
        Ok(Some(message))
    }

    /// Notifies senders that the receive queue has space again.
    fn notify_senders(&mut self, id: u32) {
        let transport = self.socket(id).map_or(Transport::None, |socket| socket.transport);
        if let Transport::Peer(peer) = transport {
            self.notify(WaitKey::Socket(peer), Readiness::OUT);
        } else if self.socket_mut(id).is_ok_and(|socket| core::mem::take(&mut socket.was_full)) {
            self.senders_to(id).into_iter().for_each(|sender| self.notify(WaitKey::Socket(sender), Readiness::OUT));
        }
    }

    /// Sends to the peer. Returns the number of bytes accepted.
    pub(crate) fn send_bytes(&mut self, id: u32, bytes: &[u8]) -> Result<usize, Errno> {
        let process = self.current.and_then(|id| self.processes.get(&self.tasks.get(&id)?.process));
        let creds = process.map_or([0; 3], |process| [process.id, process.uid[1], process.gid[1]]);
        self.send_message(id, bytes, Vec::new(), creds)
    }

    pub(crate) fn send_message(
        &mut self,
        id: u32,
        bytes: &[u8],
        files: Vec<u32>,
        creds: [u32; 3],
    ) -> Result<usize, Errno> {
        if let Some(error) = self.take_send_error(id) {
            return Err(error);
        }
        if self.would_be_reset(id) {
            if !bytes.is_empty() {
                self.reset_local_tcp(id);
                files.into_iter().for_each(|file| self.close_file(file));
            }
            return Ok(bytes.len());
        }
        let socket = self.socket_mut(id)?;
        let (kind, from, remote) = (socket.kind, socket.local.clone(), socket.remote.clone());
        match socket.transport {
            Transport::Tcp(handle) => self.send_tcp(id, handle, bytes),
            Transport::Peer(peer) => {
                let receiver = self.socket_mut(peer).map_err(|_| Errno::EPIPE)?;
                let len = if kind == SOCK_STREAM {
                    MAX_RECV_QUEUE_BYTES.saturating_sub(receiver.recv_queue_bytes).min(bytes.len())
                } else if bytes.len() > MAX_RECV_QUEUE_BYTES {
                    return Err(Errno::EMSGSIZE);
                } else {
                    bytes.len()
                };
                receiver.was_full |= receiver.recv_queue_bytes + len + WRITABLE_THRESHOLD > MAX_RECV_QUEUE_BYTES
                    || receiver.recv_queue.len() + 1 >= MAX_QUEUED_MESSAGES;
                if !receiver.has_space(len) || len < bytes.len() && len == 0 {
                    return Ok(0);
                }
                if kind == SOCK_STREAM && len == 0 {
                    return Ok(0);
                }
                let can_coalesce = kind == SOCK_STREAM
                    && files.is_empty()
                    && receiver.recv_queue.back().is_some_and(|m| m.files.is_empty());
                match receiver.recv_queue.back_mut().filter(|_| can_coalesce) {
                    Some(last) => last.bytes.extend(&bytes[..len]),
                    None => receiver.recv_queue.push_back(Message {
                        bytes: bytes[..len].to_vec().into(),
                        files,
                        from,
                        creds,
                    }),
                }
                receiver.recv_queue_bytes += len;
                self.notify(WaitKey::Socket(peer), Readiness::IN);
                Ok(len)
            }
            Transport::Udp(_) | Transport::None => self.send_datagram(id, &remote, bytes, files, creds),
        }
    }

    /// Sends one message to an address.
    pub(crate) fn send_datagram(
        &mut self,
        id: u32,
        to: &Address,
        bytes: &[u8],
        files: Vec<u32>,
        creds: [u32; 3],
    ) -> Result<usize, Errno> {
        if bytes.len() > 65507 && matches!(to, Address::Inet(..)) || bytes.len() > MAX_RECV_QUEUE_BYTES {
            return Err(Errno::EMSGSIZE);
        }
        let target = match to {
            Address::Unix(name) => self.sockets.by_abstract_name.get(name).copied().ok_or(Errno::ECONNREFUSED)?,
            Address::Inet(ip, port) => {
                let local_port = self.autobind(id)?;
                if !self.is_local_address(*ip) {
                    return self.send_udp(id, *ip, *port, bytes);
                }
                let accepts = |socket: &Socket| !matches!(socket.remote, Address::Inet(_, peer) if peer != local_port);
                let Some(target) = self.sockets.find_receiver(SOCK_DGRAM, (ip.or_loopback(), *port), accepts) else {
                    // Emulate ICMP port unreachable: a connected socket reports it on its next syscall.
                    let socket = self.socket_mut(id)?;
                    socket.error = (socket.remote != Address::None).then_some(Errno::ECONNREFUSED);
                    self.notify(WaitKey::Socket(id), Readiness::ERR);
                    return Ok(bytes.len());
                };
                target
            }
            Address::Netlink(0) if files.is_empty() => return self.handle_netlink_request(id, bytes),
            Address::Netlink(_) => return Err(Errno::ECONNREFUSED),
            Address::None => return Err(Errno::EDESTADDRREQ),
        };
        let mut from = self.socket(id)?.local.clone();
        if let (Address::Inet(ip, _), Address::Inet(to, _)) = (&mut from, to)
            && ip.is_any()
        {
            *ip = to.or_loopback();
        }
        let Some(receiver) = self.sockets.table.get_mut(target) else { return Err(Errno::ECONNREFUSED) };
        if !receiver.has_space(bytes.len()) {
            // When the queue is full, UDP drops the datagram and a UNIX socket blocks the sender.
            return Ok(if matches!(to, Address::Inet(..)) { bytes.len() } else { 0 });
        }
        receiver.recv_queue.push_back(Message { bytes: bytes.to_vec().into(), files, from, creds });
        receiver.recv_queue_bytes += bytes.len();
        self.notify(WaitKey::Socket(target), Readiness::IN);
        Ok(bytes.len())
    }

    /// Binds the socket to an ephemeral port if it has none.
    pub(crate) fn autobind(&mut self, id: u32) -> Result<u16, Errno> {
        let socket = self.socket(id)?;
        if let Some(port) = socket.port() {
            return Ok(port);
        }
        let (kind, is_v6) = (socket.kind, socket.family == AF_INET6);
        let port = self.sockets.allocate_port(kind)?;
        self.sockets.ports.insert((kind, port, id));
        self.socket_mut(id)?.local = Address::Inet(if is_v6 { Ip::default() } else { Ip::v4([0; 4]) }, port);
        if kind == SOCK_DGRAM {
            self.open_udp(id, port);
        }
        Ok(port)
    }

    pub(crate) fn socket_ready(&self, id: u32) -> Readiness {
        let Some(socket) = self.sockets.table.get(id) else { return Readiness::ERR };
        let error = Readiness::ERR.when(socket.error.is_some());
        if let (Transport::Tcp(handle), SocketState::Connected | SocketState::Connecting) =
            (socket.transport, &socket.state)
        {
            return self.tcp_ready(socket, handle).union(error);
        }
        let read_closed = socket.peer_finished || socket.shutdown_flags[0];
        let hangup = Readiness::HUP.when(read_closed && socket.shutdown_flags[1]);
        let reads =
            Readiness::IN.when(!socket.recv_queue.is_empty() || read_closed).union(Readiness::RDHUP.when(read_closed));
        match (&socket.state, socket.transport) {
            (SocketState::Listening { queue, .. }, _) => Readiness::IN.when(!queue.is_empty()),
            (SocketState::Connecting, _) => error,
            (SocketState::Idle, _) if socket.kind != SOCK_DGRAM => {
                Readiness::OUT.union(Readiness::HUP).union(reads).union(error)
            }
            (_, Transport::Peer(peer)) => {
                let other = self.sockets.table.get(peer);
                let writes = Readiness::OUT.when(other.is_none_or(|other| other.has_space(WRITABLE_THRESHOLD)));
                reads.union(writes).union(hangup).union(error)
            }
            _ => reads.union(Readiness::OUT).union(hangup).union(error),
        }
    }

    /// Returns the readable bytes. For a datagram socket, this is the size of the first message.
    pub(crate) fn socket_readable_bytes(&self, id: u32) -> usize {
        let Some(socket) = self.sockets.table.get(id) else { return 0 };
        match (socket.transport, socket.kind) {
            (Transport::Tcp(handle), _) => self.tcp_readable_bytes(handle),
            (_, SOCK_DGRAM) => socket.recv_queue.front().map_or(0, |message| message.bytes.len()),
            _ => socket.recv_queue_bytes,
        }
    }

    /// Returns the deadline from `SO_RCVTIMEO` or `SO_SNDTIMEO`.
    pub(crate) fn socket_deadline(&self, id: u32, is_read: bool) -> Option<VirtTime> {
        let limit = self.sockets.table.get(id)?.timeouts_ns[usize::from(!is_read)];
        (limit > 0).then(|| VirtTime(self.now.0.saturating_add(limit)))
    }
}
