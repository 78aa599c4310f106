//! The calls that make, join and use sockets.
//!
//! Not here: `read` and `write` (`io`), messages (`messages`), options (`socket_options`), what happens inside (`socket`,
//! `net`).

use crate::errno::Errno;
use crate::file::{Kind, O_CLOEXEC, O_NONBLOCK, O_RDWR, Ready};
use crate::socket::{
    AF_INET, AF_INET6, AF_NETLINK, AF_UNIX, Address, BACKLOG_MAX, DATAGRAM, Ip, Link, SEQPACKET, STREAM,
    Socket, State,
};
use crate::turn::{Answer, Turn};
use crate::vfs::{Body, Node, S_IFSOCK};
use crate::waits::Key;
use alloc::collections::VecDeque;
use alloc::format;
use alloc::vec::Vec;

const SOL_SOCKET: u32 = 1;

/// An address as programs have it.
pub(crate) fn address_bytes(address: &Address, family: u16) -> Vec<u8> {
    let mut bytes = family.to_le_bytes().to_vec();
    match (address, family) {
        (Address::Unix(name), _) => {
            bytes.extend_from_slice(name);
            if name.first().is_some_and(|&byte| byte != 0) {
                bytes.push(0);
            }
        }
        (Address::Inet(ip, port), AF_INET) => {
            bytes.extend_from_slice(&port.to_be_bytes());
            bytes.extend_from_slice(&ip.as_v4().unwrap_or_default());
            bytes.resize(16, 0);
        }
        (Address::Inet(ip, port), _) => {
            bytes.extend_from_slice(&port.to_be_bytes());
            bytes.extend_from_slice(&[0; 4]);
            bytes.extend_from_slice(&ip.0);
            bytes.resize(28, 0);
        }
        (Address::Netlink(number), _) => bytes.extend([&[0; 2][..], &number.to_le_bytes(), &[0; 4]].concat()),
        (Address::None, AF_NETLINK) => bytes.resize(12, 0),
        (Address::None, AF_INET) => bytes.resize(16, 0),
        (Address::None, AF_INET6) => bytes.resize(28, 0),
        (Address::None, _) => {}
    }
    bytes
}

impl Turn<'_> {
    pub(crate) fn sys_socket(&mut self, family: u64, kind: u64, protocol: u64) -> Answer {
        let (flags, kind) = (kind as u32 & (O_CLOEXEC | O_NONBLOCK), kind as u32 & 0xf);
        let family = match family {
            1 | 2 | 10 => family as u16,
            // `NETLINK_ROUTE`, to which raw sockets and datagrams are the same.
            16 if protocol == 0 && matches!(kind, 2 | 3) => {
                let id = self.os.new_socket(Socket::new(AF_NETLINK, DATAGRAM))?;
                return Ok(self.open_socket(id, flags)?);
            }
            _ => {
                self.miss(format!("socket(family {family})"), [family, u64::from(kind), protocol, 0, 0, 0]);
                return Err(Errno::EAFNOSUPPORT.into());
            }
        };
        let is_there = match (family, kind) {
            (AF_UNIX, STREAM | DATAGRAM | SEQPACKET) => protocol <= 1,
            (_, STREAM) => protocol == 0 || protocol == 6,
            (_, DATAGRAM) => protocol == 0 || protocol == 17,
            _ => {
                self.miss(
                    format!("socket(type {kind})"),
                    [u64::from(family), u64::from(kind), protocol, 0, 0, 0],
                );
                return Err(Errno::ESOCKTNOSUPPORT.into());
            }
        };
        if !is_there {
            return Err(Errno::EPROTONOSUPPORT.into());
        }
        let id = self.os.new_socket(Socket::new(family, kind))?;
        Ok(self.open_socket(id, flags)?)
    }

    fn open_socket(&mut self, id: u32, flags: u32) -> Result<u64, Errno> {
        self.open_new(Kind::Socket(id), flags | O_RDWR, format!("socket:[{id}]").as_bytes())
    }

    pub(crate) fn who(&mut self) -> [u32; 3] {
        let process = self.process();
        [process.id, process.uid[1], process.gid[1]]
    }

    pub(crate) fn socketpair(&mut self, family: u64, kind: u64, _protocol: u64, to: u64) -> Answer {
        let (flags, kind) = (kind as u32 & (O_CLOEXEC | O_NONBLOCK), kind as u32 & 0xf);
        if family != u64::from(AF_UNIX) {
            return Err(if matches!(family, 2 | 10) { Errno::EOPNOTSUPP } else { Errno::EAFNOSUPPORT }.into());
        }
        if !matches!(kind, STREAM | DATAGRAM | SEQPACKET) {
            return Err(Errno::ESOCKTNOSUPPORT.into());
        }
        let who = self.who();
        let mut new = Socket::new(AF_UNIX, kind);
        new.peer_who = who;
        let (a, b) = (self.os.new_socket(new.clone())?, self.os.new_socket(new)?);
        self.os.join_sockets(a, b);
        let first = self.open_socket(a, flags)?;
        let second = match self.open_socket(b, flags) {
            Ok(second) => second,
            Err(errno) => {
                let _ = self.close(first);
                return Err(errno.into());
            }
        };
        if let Err(errno) = self.write_u64(to, first | second << 32) {
            let _ = (self.close(first), self.close(second));
            return Err(errno.into());
        }
        Ok(0)
    }

    /// The socket behind a descriptor, and the descriptor's flags.
    pub(crate) fn socket_of(&mut self, fd: u64) -> Result<(u32, u32), Errno> {
        let description = self.description(fd)?;
        match description.kind {
            Kind::Socket(id) => Ok((id, description.flags)),
            _ => Err(Errno::ENOTSOCK),
        }
    }

    pub(crate) fn read_address(&mut self, place: u64, len: u64, family: u16) -> Result<Address, Errno> {
        let len = len as u32 as usize;
        if !(2..=128).contains(&len) {
            return Err(Errno::EINVAL);
        }
        let bytes = self.read(place, len)?;
        let given = u16::from_le_bytes([bytes[0], bytes[1]]);
        let port = || u16::from_be_bytes([bytes[2], bytes[3]]);
        match (given, family) {
            (0, AF_INET | AF_INET6) => Ok(Address::None),
            (AF_UNIX, AF_UNIX) => {
                let name = &bytes[2..];
                let end = match name.first() {
                    None => return Ok(Address::None),
                    Some(0) => name.len(),
                    Some(_) => name.iter().position(|&byte| byte == 0).unwrap_or(name.len()),
                };
                Ok(Address::Unix(name[..end].to_vec()))
            }
            (AF_INET, AF_INET | AF_INET6) if len >= 16 => {
                Ok(Address::Inet(Ip::v4([bytes[4], bytes[5], bytes[6], bytes[7]]), port()))
            }
            (AF_INET6, AF_INET6) if len >= 24 => {
                let ip = bytes[8..24].first_chunk().copied().unwrap_or_default();
                Ok(Address::Inet(Ip(ip), port()))
            }
            (AF_INET, AF_INET) | (AF_INET6, AF_INET6) => Err(Errno::EINVAL),
            (AF_NETLINK, AF_NETLINK) if len >= 12 => Ok(Address::Netlink(crate::arch::get_u32(&bytes, 4))),
            (_, AF_UNIX | AF_NETLINK) => Err(Errno::EINVAL),
            _ => Err(Errno::EAFNOSUPPORT),
        }
    }

    pub(crate) fn write_address(
        &mut self,
        address: &Address,
        family: u16,
        place: u64,
        len_place: u64,
    ) -> Result<(), Errno> {
        if place == 0 {
            return Ok(());
        }
        let room = self.read_u32(len_place)? as i32;
        let room = usize::try_from(room).map_err(|_| Errno::EINVAL)?;
        let bytes = address_bytes(address, family);
        self.write(place, &bytes[..bytes.len().min(room)])?;
        self.write_u32(len_place, bytes.len() as u32)
    }

    pub(crate) fn bind(&mut self, fd: u64, place: u64, len: u64) -> Answer {
        let (id, _) = self.socket_of(fd)?;
        let (family, kind) = (self.os.socket(id)?.family, self.os.socket(id)?.kind);
        let address = match self.read_address(place, len, family)? {
            Address::None if family == AF_UNIX => Address::Unix(format!("\0{id:05x}").into_bytes()),
            address => address,
        };
        if self.os.socket(id)?.local != Address::None {
            return Err(Errno::EINVAL.into());
        }
        match address.clone() {
            Address::Unix(name) if name.first() == Some(&0) => {
                if self.os.sockets.names.contains_key(&name) {
                    return Err(Errno::EADDRINUSE.into());
                }
                self.os.sockets.names.insert(name, id);
            }
            Address::Unix(path) => self.bind_file(id, &path)?,
            Address::Netlink(wanted) => return Ok(self.os.bind_netlink(id, wanted).map(|_| 0)?),
            Address::Inet(ip, port) => {
                if !self.os.is_own(ip) {
                    return Err(Errno::EADDRNOTAVAIL.into());
                }
                let port = if port == 0 { self.os.sockets.free_port(kind)? } else { port };
                if self.is_taken(self.os.socket(id)?, ip, port) {
                    return Err(Errno::EADDRINUSE.into());
                }
                self.os.sockets.ports.insert((kind, port, id));
                self.os.socket_mut(id)?.local = Address::Inet(ip, port);
                if kind == DATAGRAM && !ip.is_loopback() {
                    self.os.open_udp(id, port);
                }
                return Ok(0);
            }
            Address::None => return Err(Errno::EINVAL.into()),
        }
        self.os.socket_mut(id)?.local = address;
        Ok(0)
    }

    /// Whether another socket keeps this one from an address.
    fn is_taken(&self, own: &Socket, ip: Ip, port: u16) -> bool {
        let reuses = |socket: &Socket| socket.options.get(&(SOL_SOCKET, 2)).is_some_and(|&on| on != 0);
        let shares = |socket: &Socket| socket.options.get(&(SOL_SOCKET, 15)).is_some_and(|&on| on != 0);
        let kind = own.kind;
        self.os.sockets.bound(kind, port).any(|(_, other)| {
            let Address::Inet(other_ip, _) = other.local else { return false };
            let covers = |a: Ip, b: Ip| a.is_any() && (a.as_v4().is_none() || b.as_v4().is_some());
            let meets = other_ip == ip || covers(other_ip, ip) || covers(ip, other_ip);
            // `::` with `IPV6_V6ONLY` leaves `0.0.0.0` free.
            let only_v6 =
                |socket: &Socket, ip: Ip| ip.as_v4().is_none() && socket.options.get(&(41, 26)) == Some(&1);
            let apart = only_v6(other, other_ip) && ip.as_v4().is_some()
                || only_v6(own, ip) && other_ip.as_v4().is_some();
            let is_quiet = !matches!(other.state, State::Listening { .. }) && kind == STREAM;
            meets
                && !apart
                && !(shares(own) && shares(other))
                && !(reuses(own) && reuses(other) && (is_quiet || kind == DATAGRAM))
        })
    }

    fn bind_file(&mut self, id: u32, path: &[u8]) -> Result<(), Errno> {
        let folder = self.process().folder;
        let place = self.os.walk(self.pid, folder, path, true)?;
        if place.node.is_some() {
            return Err(Errno::EADDRINUSE);
        }
        let (folder, name) = place.entry()?;
        let ino = self.make(folder, name, S_IFSOCK | 0o777, Body::Socket)?;
        self.os.sockets.files.insert(ino, id);
        self.os.socket_mut(id)?.ino = Some(ino);
        Ok(())
    }

    pub(crate) fn listen(&mut self, fd: u64, backlog: u64) -> Answer {
        let (id, _) = self.socket_of(fd)?;
        let who = self.who();
        let socket = self.os.socket_mut(id)?;
        if socket.kind == DATAGRAM {
            return Err(Errno::EOPNOTSUPP.into());
        }
        let backlog = (backlog as u32 as usize).min(BACKLOG_MAX);
        match &mut socket.state {
            State::Listening { backlog: before, .. } => *before = backlog,
            state @ State::Idle => *state = State::Listening { queue: VecDeque::new(), backlog },
            _ => return Err(Errno::EINVAL.into()),
        }
        socket.peer_who = who;
        if socket.family != AF_UNIX {
            self.os.bind_any(id)?;
        } else if socket.local == Address::None {
            socket.state = State::Idle;
            return Err(Errno::EINVAL.into());
        }
        Ok(0)
    }

    pub(crate) fn accept(&mut self, fd: u64, place: u64, len_place: u64, flags: u64) -> Answer {
        let new_flags = flags as u32;
        if new_flags & !(O_CLOEXEC | O_NONBLOCK) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let (id, flags) = self.socket_of(fd)?;
        // Without a descriptor for it, a connection stays in the queue.
        self.free_fd(0)?;
        let socket = self.os.socket_mut(id)?;
        let family = socket.family;
        let State::Listening { queue, .. } = &mut socket.state else {
            return Err(if socket.kind == DATAGRAM { Errno::EOPNOTSUPP } else { Errno::EINVAL }.into());
        };
        let Some(new) = queue.pop_front() else {
            let is_late = self.task().progress.is_late;
            if flags & O_NONBLOCK != 0 || is_late {
                return Err(Errno::EAGAIN.into());
            }
            if let Some(limit) = self.os.socket_timeout(id, true) {
                self.wait_until(limit);
            }
            return Err(self.wait(Key::Socket(id)));
        };
        self.os.notify(Key::Socket(id), Ready::OUT);
        let fd = self.open_socket(new, new_flags)?;
        let remote = self.os.socket(new)?.remote.clone();
        self.write_address(&remote, family, place, len_place)?;
        Ok(fd)
    }

    pub(crate) fn connect(&mut self, fd: u64, place: u64, len: u64) -> Answer {
        let (id, flags) = self.socket_of(fd)?;
        let socket = self.os.socket(id)?;
        let (family, kind) = (socket.family, socket.kind);
        if self.task().progress.done == 1 {
            // It has called, and waits for an answer.
            let socket = self.os.socket_mut(id)?;
            return match (&socket.state, socket.error.take()) {
                (_, Some(error)) => Err(error.into()),
                (State::Connecting, None) => Err(self.wait(Key::Socket(id))),
                _ => Ok(0),
            };
        }
        let socket = self.os.socket_mut(id)?;
        if socket.state == State::Connected && core::mem::take(&mut socket.is_asked_for) {
            return Ok(0);
        }
        match socket.state {
            State::Connecting => return Err(Errno::EALREADY.into()),
            State::Connected if kind != DATAGRAM => return Err(Errno::EISCONN.into()),
            State::Listening { .. } => return Err(Errno::EISCONN.into()),
            _ => {}
        }
        if let Some(error) = self.os.socket_mut(id)?.error.take() {
            return Err(error.into());
        }
        let address = match self.read_address(place, len, family)? {
            Address::Inet(ip, port) => Address::Inet(ip.or_loopback(), port),
            address => address,
        };
        if matches!(address, Address::Inet(ip, _) if !self.os.is_own(ip))
            && self.os.socket(id)?.is_on_loopback()
        {
            return Err(Errno::EINVAL.into());
        }
        if kind == DATAGRAM && matches!(family, AF_INET | AF_INET6) {
            return self.aim(id, address);
        }
        let target = match &address {
            Address::None => return Err(Errno::EINVAL.into()),
            Address::Netlink(_) => return Ok(self.os.bind_netlink(id, 0).map(|_| 0)?),
            Address::Unix(name) => self.named_socket(name)?,
            Address::Inet(ip, port) if self.os.is_own(*ip) => {
                let listens = |socket: &Socket| matches!(socket.state, State::Listening { .. });
                self.os.sockets.receiver(STREAM, (*ip, *port), listens).ok_or(Errno::ECONNREFUSED)?
            }
            Address::Inet(ip, port) => {
                self.os.connect_tcp(id, *ip, *port)?;
                if flags & O_NONBLOCK != 0 {
                    self.os.socket_mut(id)?.is_asked_for = true;
                    return Err(Errno::EINPROGRESS.into());
                }
                self.task().progress.done = 1;
                return Err(self.wait(Key::Socket(id)));
            }
        };
        if kind == DATAGRAM {
            if self.os.socket(target)?.kind != kind {
                return Err(Errno::EPROTOTYPE.into());
            }
            let socket = self.os.socket_mut(id)?;
            (socket.link, socket.state, socket.remote) = (Link::Peer(target), State::Connected, address);
            return Ok(0);
        }
        self.connect_to(id, target, address, flags)
    }

    /// The UNIX socket with a name.
    pub(crate) fn named_socket(&mut self, name: &[u8]) -> Result<u32, Errno> {
        if name.first() == Some(&0) {
            return self.os.sockets.names.get(name).copied().ok_or(Errno::ECONNREFUSED);
        }
        let folder = self.process().folder;
        let Node::File(ino) = self.os.walk(self.pid, folder, name, true)?.found()? else {
            return Err(Errno::ECONNREFUSED);
        };
        self.os.may(self.pid, ino, 2)?;
        self.os.sockets.files.get(&ino).copied().ok_or(Errno::ECONNREFUSED)
    }

    /// `connect` of a datagram socket: where it sends from then on.
    fn aim(&mut self, id: u32, address: Address) -> Answer {
        let own = match address {
            Address::Inet(to, _) => {
                self.os.bind_any(id)?;
                Some(self.os.source_for(to).ok_or(Errno::ENETUNREACH)?)
            }
            _ => None,
        };
        let socket = self.os.socket_mut(id)?;
        if let Address::Inet(ip, _) = &mut socket.local
            && let Some(wildcard) = socket.wildcard.or(ip.is_any().then_some(*ip))
        {
            (socket.wildcard, *ip) = (Some(wildcard), own.unwrap_or(wildcard));
        }
        socket.remote = address;
        Ok(0)
    }

    /// Connects to a listener of this machine.
    fn connect_to(&mut self, id: u32, target: u32, address: Address, flags: u32) -> Answer {
        let who = self.who();
        let listener = self.os.socket(target)?;
        let (family, kind, options) = (listener.family, listener.kind, listener.options.clone());
        let listener_who = listener.peer_who;
        let State::Listening { queue, backlog } = &listener.state else {
            return Err(Errno::ECONNREFUSED.into());
        };
        if kind != self.os.socket(id)?.kind {
            return Err(Errno::EPROTOTYPE.into());
        }
        // TCP would try again by itself for who does not wait: so that one is let in.
        let backlog = if family != AF_UNIX && flags & O_NONBLOCK != 0 { BACKLOG_MAX } else { *backlog };
        if queue.len() > backlog {
            return Err(if flags & O_NONBLOCK != 0 {
                Errno::EAGAIN.into()
            } else {
                self.wait(Key::Socket(target))
            });
        }
        if family != AF_UNIX {
            self.os.bind_any(id)?;
        }
        let socket = self.os.socket_mut(id)?;
        if let (Address::Inet(ip, _), Address::Inet(to, _)) = (&mut socket.local, &address)
            && ip.is_any()
        {
            *ip = *to;
        }
        (socket.remote, socket.peer_who) = (address.clone(), listener_who);
        let mut new = Socket::new(family, kind);
        (new.remote, new.local, new.peer_who, new.options) = (socket.local.clone(), address, who, options);
        let new = self.os.new_socket(new)?;
        self.os.join_sockets(id, new);
        if let State::Listening { queue, .. } = &mut self.os.socket_mut(target)?.state {
            queue.push_back(new);
        }
        self.os.notify(Key::Socket(target), Ready::IN);
        if family != AF_UNIX && flags & O_NONBLOCK != 0 {
            // The other end has answered before anybody can ask, but Linux does not wait for that.
            self.os.socket_mut(id)?.is_asked_for = true;
            return Err(Errno::EINPROGRESS.into());
        }
        Ok(0)
    }

    pub(crate) fn getsockname(&mut self, fd: u64, place: u64, len_place: u64, is_peer: bool) -> Answer {
        let (id, _) = self.socket_of(fd)?;
        let socket = self.os.socket(id)?;
        let family = socket.family;
        let is_connected = socket.state == State::Connected || socket.remote != Address::None;
        if is_peer && (!is_connected || socket.is_local_tcp() && socket.is_over()) {
            return Err(Errno::ENOTCONN.into());
        }
        let address = if is_peer { socket.remote.clone() } else { socket.local.clone() };
        if place == 0 {
            return Err(Errno::EFAULT.into());
        }
        self.write_address(&address, family, place, len_place)?;
        Ok(0)
    }
}
