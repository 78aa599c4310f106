//! Syscalls that create, bind and connect sockets.
//!
//! Data transfer is in `io` and `messages`, and options are in `socket_options`.

use crate::context::{SyscallContext, SyscallResult};
use crate::errno::Errno;
use crate::file::{FileKind, O_CLOEXEC, O_NONBLOCK, O_RDWR, Readiness};
use crate::socket::{
    AF_INET, AF_INET6, AF_NETLINK, AF_UNIX, Address, Ip, SOCK_DGRAM, SOCK_SEQPACKET, SOCK_STREAM, SOMAXCONN, Socket,
    SocketState, Transport,
};
use crate::vfs::{InodeData, Node, S_IFSOCK};
use crate::wait_queue::WaitKey;
use alloc::collections::VecDeque;
use alloc::format;
use alloc::vec::Vec;

const SOL_SOCKET: u32 = 1;

pub(crate) fn encode_sockaddr(address: &Address, family: u16) -> Vec<u8> {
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

impl SyscallContext<'_> {
    pub(crate) fn sys_socket(&mut self, family: u64, kind: u64, protocol: u64) -> SyscallResult {
        let (flags, kind) = (kind as u32 & (O_CLOEXEC | O_NONBLOCK), kind as u32 & 0xf);
        let family = match family {
            1 | 2 | 10 => family as u16,
            // `NETLINK_ROUTE` treats raw and datagram sockets alike.
            16 if protocol == 0 && matches!(kind, 2 | 3) => {
                let id = self.os.new_socket(Socket::new(AF_NETLINK, SOCK_DGRAM))?;
                return Ok(self.open_socket(id, flags)?);
            }
            _ => {
                self.report_unsupported(
                    format!("socket(family {family})"),
                    [family, u64::from(kind), protocol, 0, 0, 0],
                );
                return Err(Errno::EAFNOSUPPORT.into());
            }
        };
        let is_supported = match (family, kind) {
            (AF_UNIX, SOCK_STREAM | SOCK_DGRAM | SOCK_SEQPACKET) => protocol <= 1,
            (_, SOCK_STREAM) => protocol == 0 || protocol == 6,
            (_, SOCK_DGRAM) => protocol == 0 || protocol == 17,
            _ => {
                self.report_unsupported(
                    format!("socket(type {kind})"),
                    [u64::from(family), u64::from(kind), protocol, 0, 0, 0],
                );
                return Err(Errno::ESOCKTNOSUPPORT.into());
            }
        };
        if !is_supported {
            return Err(Errno::EPROTONOSUPPORT.into());
        }
        let id = self.os.new_socket(Socket::new(family, kind))?;
        Ok(self.open_socket(id, flags)?)
    }

    fn open_socket(&mut self, id: u32, flags: u32) -> Result<u64, Errno> {
        self.open_anonymous(FileKind::Socket(id), flags | O_RDWR, format!("socket:[{id}]").as_bytes())
    }

    pub(crate) fn credentials(&mut self) -> [u32; 3] {
        let process = self.process();
        [process.id, process.uid[1], process.gid[1]]
    }

    pub(crate) fn socketpair(&mut self, family: u64, kind: u64, _protocol: u64, to: u64) -> SyscallResult {
        let (flags, kind) = (kind as u32 & (O_CLOEXEC | O_NONBLOCK), kind as u32 & 0xf);
        if family != u64::from(AF_UNIX) {
            return Err(if matches!(family, 2 | 10) { Errno::EOPNOTSUPP } else { Errno::EAFNOSUPPORT }.into());
        }
        if !matches!(kind, SOCK_STREAM | SOCK_DGRAM | SOCK_SEQPACKET) {
            return Err(Errno::ESOCKTNOSUPPORT.into());
        }
        let creds = self.credentials();
        let mut socket = Socket::new(AF_UNIX, kind);
        socket.peer_creds = creds;
        let (a, b) = (self.os.new_socket(socket.clone())?, self.os.new_socket(socket)?);
        self.os.connect_pair(a, b);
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

    /// Returns the socket ID and open flags of a descriptor.
    pub(crate) fn socket_of(&mut self, fd: u64) -> Result<(u32, u32), Errno> {
        let description = self.file_description(fd)?;
        match description.kind {
            FileKind::Socket(id) => Ok((id, description.flags)),
            _ => Err(Errno::ENOTSOCK),
        }
    }

    pub(crate) fn read_address(&mut self, user_addr: u64, len: u64, family: u16) -> Result<Address, Errno> {
        let len = len as u32 as usize;
        if !(2..=128).contains(&len) {
            return Err(Errno::EINVAL);
        }
        let bytes = self.read(user_addr, len)?;
        let given_family = u16::from_le_bytes([bytes[0], bytes[1]]);
        let port = || u16::from_be_bytes([bytes[2], bytes[3]]);
        match (given_family, family) {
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
        user_addr: u64,
        len_addr: u64,
    ) -> Result<(), Errno> {
        if user_addr == 0 {
            return Ok(());
        }
        let capacity = self.read_u32(len_addr)? as i32;
        let capacity = usize::try_from(capacity).map_err(|_| Errno::EINVAL)?;
        let bytes = encode_sockaddr(address, family);
        self.write(user_addr, &bytes[..bytes.len().min(capacity)])?;
        self.write_u32(len_addr, bytes.len() as u32)
    }

    pub(crate) fn bind(&mut self, fd: u64, user_addr: u64, len: u64) -> SyscallResult {
        let (id, _) = self.socket_of(fd)?;
        let (family, kind) = (self.os.socket(id)?.family, self.os.socket(id)?.kind);
        let address = match self.read_address(user_addr, len, family)? {
            Address::None if family == AF_UNIX => Address::Unix(format!("\0{id:05x}").into_bytes()),
            address => address,
        };
        if self.os.socket(id)?.local != Address::None {
            return Err(Errno::EINVAL.into());
        }
        match address.clone() {
            Address::Unix(name) if name.first() == Some(&0) => {
                if self.os.sockets.by_abstract_name.contains_key(&name) {
                    return Err(Errno::EADDRINUSE.into());
                }
                self.os.sockets.by_abstract_name.insert(name, id);
            }
            Address::Unix(path) => self.bind_file(id, &path)?,
            Address::Netlink(requested) => return Ok(self.os.bind_netlink(id, requested).map(|_| 0)?),
            Address::Inet(ip, port) => {
                if !self.os.is_local_address(ip) {
                    return Err(Errno::EADDRNOTAVAIL.into());
                }
                let port = if port == 0 { self.os.sockets.allocate_port(kind)? } else { port };
                if self.is_address_in_use(self.os.socket(id)?, ip, port) {
                    return Err(Errno::EADDRINUSE.into());
                }
                self.os.sockets.ports.insert((kind, port, id));
                self.os.socket_mut(id)?.local = Address::Inet(ip, port);
                if kind == SOCK_DGRAM && !ip.is_loopback() {
                    self.os.open_udp(id, port);
                }
                return Ok(0);
            }
            Address::None => return Err(Errno::EINVAL.into()),
        }
        self.os.socket_mut(id)?.local = address;
        Ok(0)
    }

    /// Returns whether another socket's binding conflicts with this address.
    fn is_address_in_use(&self, own: &Socket, ip: Ip, port: u16) -> bool {
        let reuse_addr = |socket: &Socket| socket.options.get(&(SOL_SOCKET, 2)).is_some_and(|&on| on != 0);
        let reuse_port = |socket: &Socket| socket.options.get(&(SOL_SOCKET, 15)).is_some_and(|&on| on != 0);
        let kind = own.kind;
        self.os.sockets.bound_to(kind, port).any(|(_, other)| {
            let Address::Inet(other_ip, _) = other.local else { return false };
            let covers = |a: Ip, b: Ip| a.is_any() && (a.as_v4().is_none() || b.as_v4().is_some());
            let overlaps = other_ip == ip || covers(other_ip, ip) || covers(ip, other_ip);
            // `::` with `IPV6_V6ONLY` leaves `0.0.0.0` free.
            let only_v6 = |socket: &Socket, ip: Ip| ip.as_v4().is_none() && socket.options.get(&(41, 26)) == Some(&1);
            let is_disjoint =
                only_v6(other, other_ip) && ip.as_v4().is_some() || only_v6(own, ip) && other_ip.as_v4().is_some();
            let is_not_listening = !matches!(other.state, SocketState::Listening { .. }) && kind == SOCK_STREAM;
            overlaps
                && !is_disjoint
                && !(reuse_port(own) && reuse_port(other))
                && !(reuse_addr(own) && reuse_addr(other) && (is_not_listening || kind == SOCK_DGRAM))
        })
    }

    fn bind_file(&mut self, id: u32, path: &[u8]) -> Result<(), Errno> {
        let directory = self.process().cwd;
        let lookup = self.os.walk(self.pid, directory, path, true)?;
        if lookup.node.is_some() {
            return Err(Errno::EADDRINUSE);
        }
        let (directory, name) = lookup.parent_and_name()?;
        let ino = self.create_node(directory, name, S_IFSOCK | 0o777, InodeData::Socket)?;
        self.os.sockets.by_inode.insert(ino, id);
        self.os.socket_mut(id)?.ino = Some(ino);
        Ok(())
    }

    pub(crate) fn listen(&mut self, fd: u64, backlog: u64) -> SyscallResult {
        let (id, _) = self.socket_of(fd)?;
        let creds = self.credentials();
        let socket = self.os.socket_mut(id)?;
        if socket.kind == SOCK_DGRAM {
            return Err(Errno::EOPNOTSUPP.into());
        }
        let backlog = (backlog as u32 as usize).min(SOMAXCONN);
        match &mut socket.state {
            SocketState::Listening { backlog: before, .. } => *before = backlog,
            state @ SocketState::Idle => *state = SocketState::Listening { queue: VecDeque::new(), backlog },
            _ => return Err(Errno::EINVAL.into()),
        }
        socket.peer_creds = creds;
        if socket.family != AF_UNIX {
            self.os.autobind(id)?;
        } else if socket.local == Address::None {
            socket.state = SocketState::Idle;
            return Err(Errno::EINVAL.into());
        }
        Ok(0)
    }

    pub(crate) fn accept(&mut self, fd: u64, user_addr: u64, len_addr: u64, flags: u64) -> SyscallResult {
        let new_flags = flags as u32;
        if new_flags & !(O_CLOEXEC | O_NONBLOCK) != 0 {
            return Err(Errno::EINVAL.into());
        }
        let (id, flags) = self.socket_of(fd)?;
        // If no descriptor is free, the connection must stay in the queue.
        self.lowest_free_fd(0)?;
        let socket = self.os.socket_mut(id)?;
        let family = socket.family;
        let SocketState::Listening { queue, .. } = &mut socket.state else {
            return Err(if socket.kind == SOCK_DGRAM { Errno::EOPNOTSUPP } else { Errno::EINVAL }.into());
        };
        let Some(accepted) = queue.pop_front() else {
            let timed_out = self.task().progress.timed_out;
            if flags & O_NONBLOCK != 0 || timed_out {
                return Err(Errno::EAGAIN.into());
            }
            if let Some(deadline) = self.os.socket_deadline(id, true) {
                self.set_wait_deadline(deadline);
            }
            return Err(self.block_on(WaitKey::Socket(id)));
        };
        self.os.notify(WaitKey::Socket(id), Readiness::OUT);
        let fd = self.open_socket(accepted, new_flags)?;
        let remote = self.os.socket(accepted)?.remote.clone();
        self.write_address(&remote, family, user_addr, len_addr)?;
        Ok(fd)
    }

    pub(crate) fn connect(&mut self, fd: u64, user_addr: u64, len: u64) -> SyscallResult {
        let (id, flags) = self.socket_of(fd)?;
        let socket = self.os.socket(id)?;
        let (family, kind) = (socket.family, socket.kind);
        if self.task().progress.done == 1 {
            // This is the retry of a blocking `connect`.
            let socket = self.os.socket_mut(id)?;
            return match (&socket.state, socket.error.take()) {
                (_, Some(error)) => Err(error.into()),
                (SocketState::Connecting, None) => Err(self.block_on(WaitKey::Socket(id))),
                _ => Ok(0),
            };
        }
        let socket = self.os.socket_mut(id)?;
        if socket.state == SocketState::Connected && core::mem::take(&mut socket.connect_unreported) {
            return Ok(0);
        }
        match socket.state {
            SocketState::Connecting => return Err(Errno::EALREADY.into()),
            SocketState::Connected if kind != SOCK_DGRAM => return Err(Errno::EISCONN.into()),
            SocketState::Listening { .. } => return Err(Errno::EISCONN.into()),
            _ => {}
        }
        if let Some(error) = self.os.socket_mut(id)?.error.take() {
            return Err(error.into());
        }
        let address = match self.read_address(user_addr, len, family)? {
            Address::Inet(ip, port) => Address::Inet(ip.or_loopback(), port),
            address => address,
        };
        if matches!(address, Address::Inet(ip, _) if !self.os.is_local_address(ip))
            && self.os.socket(id)?.is_on_loopback()
        {
            return Err(Errno::EINVAL.into());
        }
        if kind == SOCK_DGRAM && matches!(family, AF_INET | AF_INET6) {
            return self.connect_datagram(id, address);
        }
        let target = match &address {
            Address::None => return Err(Errno::EINVAL.into()),
            Address::Netlink(_) => return Ok(self.os.bind_netlink(id, 0).map(|_| 0)?),
            Address::Unix(name) => self.lookup_unix_socket(name)?,
            Address::Inet(ip, port) if self.os.is_local_address(*ip) => {
                let is_listening = |socket: &Socket| matches!(socket.state, SocketState::Listening { .. });
                self.os.sockets.find_receiver(SOCK_STREAM, (*ip, *port), is_listening).ok_or(Errno::ECONNREFUSED)?
            }
            Address::Inet(ip, port) => {
                self.os.connect_tcp(id, *ip, *port)?;
                if flags & O_NONBLOCK != 0 {
                    self.os.socket_mut(id)?.connect_unreported = true;
                    return Err(Errno::EINPROGRESS.into());
                }
                self.task().progress.done = 1;
                return Err(self.block_on(WaitKey::Socket(id)));
            }
        };
        if kind == SOCK_DGRAM {
            if self.os.socket(target)?.kind != kind {
                return Err(Errno::EPROTOTYPE.into());
            }
            let socket = self.os.socket_mut(id)?;
            (socket.transport, socket.state, socket.remote) =
                (Transport::Peer(target), SocketState::Connected, address);
            return Ok(0);
        }
        self.connect_local(id, target, address, flags)
    }

    pub(crate) fn lookup_unix_socket(&mut self, name: &[u8]) -> Result<u32, Errno> {
        if name.first() == Some(&0) {
            return self.os.sockets.by_abstract_name.get(name).copied().ok_or(Errno::ECONNREFUSED);
        }
        let directory = self.process().cwd;
        let Node::File(ino) = self.os.walk(self.pid, directory, name, true)?.existing_node()? else {
            return Err(Errno::ECONNREFUSED);
        };
        self.os.check_permission(self.pid, ino, 2)?;
        self.os.sockets.by_inode.get(&ino).copied().ok_or(Errno::ECONNREFUSED)
    }

    /// Sets the default destination of a datagram socket.
    fn connect_datagram(&mut self, id: u32, address: Address) -> SyscallResult {
        let source_ip = match address {
            Address::Inet(to, _) => {
                self.os.autobind(id)?;
                Some(self.os.source_for(to).ok_or(Errno::ENETUNREACH)?)
            }
            _ => None,
        };
        let socket = self.os.socket_mut(id)?;
        if let Address::Inet(ip, _) = &mut socket.local
            && let Some(wildcard) = socket.wildcard.or(ip.is_any().then_some(*ip))
        {
            (socket.wildcard, *ip) = (Some(wildcard), source_ip.unwrap_or(wildcard));
        }
        socket.remote = address;
        Ok(0)
    }

    /// Connects to a local listener.
    fn connect_local(&mut self, id: u32, target: u32, address: Address, flags: u32) -> SyscallResult {
        let creds = self.credentials();
        let listener = self.os.socket(target)?;
        let (family, kind, options) = (listener.family, listener.kind, listener.options.clone());
        let listener_creds = listener.peer_creds;
        let SocketState::Listening { queue, backlog } = &listener.state else {
            return Err(Errno::ECONNREFUSED.into());
        };
        if kind != self.os.socket(id)?.kind {
            return Err(Errno::EPROTOTYPE.into());
        }
        // Real TCP would retransmit the SYN of a non-blocking connect, so admit it beyond the backlog.
        let backlog = if family != AF_UNIX && flags & O_NONBLOCK != 0 { SOMAXCONN } else { *backlog };
        if queue.len() > backlog {
            return Err(if flags & O_NONBLOCK != 0 {
                Errno::EAGAIN.into()
            } else {
                self.block_on(WaitKey::Socket(target))
            });
        }
        if family != AF_UNIX {
            self.os.autobind(id)?;
        }
        let socket = self.os.socket_mut(id)?;
        if let (Address::Inet(ip, _), Address::Inet(to, _)) = (&mut socket.local, &address)
            && ip.is_any()
        {
            *ip = *to;
        }
        (socket.remote, socket.peer_creds) = (address.clone(), listener_creds);
        let mut server_socket = Socket::new(family, kind);
        (server_socket.remote, server_socket.local, server_socket.peer_creds, server_socket.options) =
            (socket.local.clone(), address, creds, options);
        let server_socket = self.os.new_socket(server_socket)?;
        self.os.connect_pair(id, server_socket);
        if let SocketState::Listening { queue, .. } = &mut self.os.socket_mut(target)?.state {
            queue.push_back(server_socket);
        }
        self.os.notify(WaitKey::Socket(target), Readiness::IN);
        if family != AF_UNIX && flags & O_NONBLOCK != 0 {
            // The connection is already established, but Linux returns `EINPROGRESS` here.
            self.os.socket_mut(id)?.connect_unreported = true;
            return Err(Errno::EINPROGRESS.into());
        }
        Ok(0)
    }

    pub(crate) fn getsockname(&mut self, fd: u64, user_addr: u64, len_addr: u64, is_peer: bool) -> SyscallResult {
        let (id, _) = self.socket_of(fd)?;
        let socket = self.os.socket(id)?;
        let family = socket.family;
        let is_connected = socket.state == SocketState::Connected || socket.remote != Address::None;
        if is_peer && (!is_connected || socket.is_local_tcp() && socket.is_fully_closed()) {
            return Err(Errno::ENOTCONN.into());
        }
        let address = if is_peer { socket.remote.clone() } else { socket.local.clone() };
        if user_addr == 0 {
            return Err(Errno::EFAULT.into());
        }
        self.write_address(&address, family, user_addr, len_addr)?;
        Ok(0)
    }
}
