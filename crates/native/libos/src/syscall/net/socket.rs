//! Syscalls that create, bind, connect and shut down sockets.
//!
//! Source: socket(2), socketpair(2), bind(2), listen(2), accept(2), connect(2), shutdown(2), getsockname(2).

use crate::abi::Errno;
use crate::fs::file::{FileKind, O_CLOEXEC, O_NONBLOCK, O_RDWR};
use crate::fs::vfs::InodeData;
use crate::ids::SocketId;
use crate::net::address::{AF_INET, AF_INET6, AF_NETLINK, AF_UNIX, Address, Ip, SockaddrIn, decode};
use crate::net::socket::{IcmpKind, Identity, SOCK_DGRAM, SOCK_SEQPACKET, SOCK_STREAM, Socket, SocketState, Transport};
use crate::node::Node;
use crate::syscall::context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use crate::wait_queue::{WaitKey, WaitMode};
use alloc::format;
use alloc::vec::Vec;
use linux_raw_sys::general::{CAP_NET_BIND_SERVICE, CAP_NET_RAW, S_IFSOCK, W_OK};
use linux_raw_sys::net::{
    __kernel_sockaddr_storage, AF_MAX, IPPROTO_ICMP, IPPROTO_ICMPV6, IPPROTO_MAX, IPPROTO_MPTCP, IPPROTO_SCTP,
    IPPROTO_UDPLITE, SHUT_RD, SHUT_RDWR, SHUT_WR, SOCK_RAW, SOL_TCP, SOL_UDP,
};
use linux_raw_sys::netlink::{NETLINK_AUDIT, NETLINK_ROUTE};

/// The flags that `socket` accepts in its type argument. `SOCK_CLOEXEC` and `SOCK_NONBLOCK` have these values.
const OPEN_FLAGS: u32 = O_CLOEXEC | O_NONBLOCK;
const LAST_SOCKET_TYPE: u32 = 10;
const ICMP: u32 = IPPROTO_ICMP as u32;

impl SyscallContext<'_> {
    /// Checks the arguments of `socket`, and returns an unconnected socket.
    fn build_socket(&mut self, family: u32, kind: u32, protocol: u32) -> Result<Socket, Errno> {
        let kind = kind & !OPEN_FLAGS;
        let short_family = u16::try_from(family).unwrap_or(0);
        let mut icmp = None;
        let kind = match (short_family, kind, protocol) {
            _ if kind > LAST_SOCKET_TYPE => return Err(Errno::EINVAL),
            _ if family == 0 || family >= AF_MAX => return Err(Errno::EAFNOSUPPORT),
            (AF_UNIX, _, 2..) => return Err(Errno::EPROTONOSUPPORT),
            (AF_UNIX, SOCK_STREAM | SOCK_DGRAM | SOCK_SEQPACKET, _) => kind,
            (AF_UNIX, SOCK_RAW, _) | (AF_NETLINK, SOCK_DGRAM | SOCK_RAW, NETLINK_ROUTE) => SOCK_DGRAM,
            // Programs that log users in probe for auditing, which Linux can be built without.
            (AF_NETLINK, SOCK_DGRAM | SOCK_RAW, NETLINK_AUDIT) => return Err(Errno::EPROTONOSUPPORT),
            (AF_NETLINK, SOCK_DGRAM | SOCK_RAW, _) => {
                return Err(self.refuse(&format!("AF_NETLINK, protocol {protocol}"), Errno::EPROTONOSUPPORT));
            }
            (AF_UNIX | AF_NETLINK, ..) => return Err(Errno::ESOCKTNOSUPPORT),
            (AF_INET | AF_INET6, SOCK_STREAM, 0 | SOL_TCP) | (AF_INET | AF_INET6, SOCK_DGRAM, 0 | SOL_UDP) => kind,
            (AF_INET, SOCK_DGRAM | SOCK_RAW, ICMP) | (AF_INET6, SOCK_DGRAM | SOCK_RAW, IPPROTO_ICMPV6) => {
                icmp = Some(self.check_icmp_access(kind)?);
                SOCK_DGRAM
            }
            (AF_INET | AF_INET6, ..) => return Err(self.refuse_protocol(kind, protocol)),
            _ => return Err(self.refuse(&format!("family {family}"), Errno::EAFNOSUPPORT)),
        };
        let mut socket = Socket::new(short_family, kind, self.credentials().uid().fs);
        socket.icmp = icmp;
        if kind == SOCK_STREAM && short_family != AF_UNIX {
            socket.options.set_keepalive_defaults(self.os.context.sysctls.keepalive);
        }
        Ok(socket)
    }

    /// Checks that the caller may create an ICMP socket of the type `kind`.
    fn check_icmp_access(&mut self, kind: u32) -> Result<IcmpKind, Errno> {
        let credentials = self.credentials();
        if kind == SOCK_RAW {
            return credentials.require(CAP_NET_RAW).map(|()| IcmpKind::Raw);
        }
        let allowed = &self.os.context.sysctls.ping_groups;
        let is_allowed = allowed.contains(&credentials.gid().effective)
            || credentials.groups().iter().any(|gid| allowed.contains(gid));
        if is_allowed { Ok(IcmpKind::Ping) } else { Err(Errno::EACCES) }
    }

    /// Returns the error for an Internet socket other than TCP, UDP and ICMP.
    fn refuse_protocol(&mut self, kind: u32, protocol: u32) -> Errno {
        match kind {
            _ if protocol >= IPPROTO_MAX as u32 => Errno::EINVAL,
            SOCK_RAW if protocol != 0 && self.credentials().has(CAP_NET_RAW) => self.refuse("SOCK_RAW", Errno::EPERM),
            SOCK_RAW if protocol != 0 => Errno::EPERM,
            _ if protocol == IPPROTO_SCTP as u32 => self.refuse("IPPROTO_SCTP", Errno::EPROTONOSUPPORT),
            _ if protocol == IPPROTO_UDPLITE as u32 => self.refuse("IPPROTO_UDPLITE", Errno::EPROTONOSUPPORT),
            // Go tries this for every listener.
            _ if protocol == IPPROTO_MPTCP as u32 => Errno::EPROTONOSUPPORT,
            SOCK_STREAM | SOCK_DGRAM | SOCK_RAW => Errno::EPROTONOSUPPORT,
            _ => Errno::ESOCKTNOSUPPORT,
        }
    }

    pub(crate) fn sys_socket(&mut self, family: u32, kind: u32, protocol: u32) -> SyscallResult {
        let socket = self.build_socket(family, kind, protocol)?;
        let id = self.os.network.new_socket(socket)?;
        Ok(self.open_socket(id, kind)?)
    }

    /// Gives a socket a descriptor, or closes it.
    fn open_socket(&mut self, id: SocketId, flags: u32) -> Result<u64, Errno> {
        self.open_anonymous(
            FileKind::Socket(id),
            flags & OPEN_FLAGS | O_RDWR,
            format!("socket:[{}]", id.inode()).as_bytes(),
        )
    }

    fn identity(&mut self) -> Identity {
        Identity { pid: self.pid, credentials: self.task().credentials.clone() }
    }

    pub(crate) fn sys_socketpair(&mut self, family: u32, kind: u32, protocol: u32, addr: u64) -> SyscallResult {
        let mut ends = Vec::new();
        let result =
            self.open_pair((family, kind, protocol), &mut ends).and_then(|()| self.write_value(addr, &ends[..]));
        if result.is_err() {
            for fd in ends {
                _ = self.close(fd);
            }
        }
        Ok(result.map(|()| 0)?)
    }

    /// Opens two connected sockets. Even after a failure, `fds` holds those that were opened.
    fn open_pair(&mut self, (family, kind, protocol): (u32, u32, u32), fds: &mut Vec<i32>) -> Result<(), Errno> {
        let mut ids = [SocketId::MIN; 2];
        for id in &mut ids {
            let mut socket = self.build_socket(family, kind, protocol)?;
            if socket.family != AF_UNIX {
                return Err(Errno::EOPNOTSUPP);
            }
            socket.peer_identity = Some(self.identity());
            *id = self.os.network.new_socket(socket)?;
            fds.push(self.open_socket(*id, kind)? as i32);
        }
        self.os.network.connect_pair(ids[0], ids[1]);
        Ok(())
    }

    /// Returns a descriptor's socket, and whether it blocks.
    pub(super) fn socket_of(&mut self, fd: i32) -> Result<(SocketId, bool), Errno> {
        let description = self.file_description(fd)?;
        match description.kind {
            FileKind::Socket(id) => Ok((id, description.flags & O_NONBLOCK == 0)),
            _ => Err(Errno::ENOTSOCK),
        }
    }

    /// Applies `SO_RCVTIMEO` or `SO_SNDTIMEO` to a wait. A wait with a timeout is never restarted (signal(7)).
    pub(crate) fn apply_socket_timeout(&mut self, id: SocketId, is_read: bool) -> Restart {
        // Another thread may have removed the option since the first attempt.
        let Some(deadline) =
            self.task().progress.deadline.or(self.os.network.socket_deadline(&self.os.context, id, is_read))
        else {
            return Restart::IfRequested;
        };
        self.set_wait_deadline(deadline);
        Restart::Eintr
    }

    /// Blocks until the socket has data, or a connection to accept.
    pub(super) fn wait_to_receive(&mut self, id: SocketId) -> SyscallExit {
        self.enqueue_reader(WaitKey::Socket(id));
        SyscallExit::Block(self.apply_socket_timeout(id, true))
    }

    /// Blocks until the socket can send or connect to `receiver`, or else to its peer.
    pub(super) fn wait_to_send(&mut self, id: SocketId, receiver: Option<SocketId>) -> SyscallExit {
        self.enqueue_sender(id, receiver);
        SyscallExit::Block(self.apply_socket_timeout(id, false))
    }

    /// Messages and connections wait exclusively for space in the receiver's queue, which many sockets may share.
    pub(crate) fn enqueue_sender(&mut self, id: SocketId, receiver: Option<SocketId>) {
        let peer = match self.os.network.socket(id) {
            Ok(&Socket { transport: Transport::Peer(peer), kind: SOCK_DGRAM | SOCK_SEQPACKET, .. }) => Some(peer),
            _ => None,
        };
        let Some(receiver) = receiver.or(peer) else { return self.enqueue_waiter(WaitKey::Socket(id)) };
        self.enqueue_waiter_as(WaitKey::Socket(receiver), WaitMode::Producer);
        self.enqueue_waiter_as(WaitKey::Socket(id), WaitMode::Hangup);
    }

    pub(super) fn read_sockaddr(&mut self, addr: u64, len: i32) -> Result<Vec<u8>, Errno> {
        let len = usize::try_from(len).ok().filter(|&len| len <= size_of::<__kernel_sockaddr_storage>());
        self.read(addr, len.ok_or(Errno::EINVAL)?)
    }

    /// Reads a `socklen_t` that gives the size of a buffer.
    pub(super) fn read_capacity(&mut self, addr: u64) -> Result<usize, Errno> {
        usize::try_from(self.read_value::<i32>(addr)?).map_err(|_| Errno::EINVAL)
    }

    /// Writes as much of an address as fits, and its full length.
    pub(super) fn write_sockaddr(&mut self, bytes: &[u8], addr: u64, len_addr: u64) -> Result<(), Errno> {
        let capacity = self.read_capacity(len_addr)?;
        self.write(addr, &bytes[..bytes.len().min(capacity)])?;
        self.write_value(len_addr, &(bytes.len() as u32))
    }

    pub(crate) fn sys_bind(&mut self, fd: i32, addr: u64, len: i32) -> SyscallResult {
        let (id, _) = self.socket_of(fd)?;
        let bytes = self.read_sockaddr(addr, len)?;
        let socket = self.os.network.socket(id)?;
        let is_bound = socket.local != Address::None;
        match Address::parse(&bytes, socket.family)? {
            Address::Inet(..) if socket.family == AF_INET6 && decode::<u16>(&bytes)? == AF_INET => Err(Errno::EINVAL),
            Address::Inet(ip, port) => self.bind_inet(id, ip, port),
            // For old programs, IPv4 accepts the wildcard address without a family.
            Address::None if socket.family == AF_INET => match decode(&bytes)? {
                SockaddrIn { ip: any @ [0, 0, 0, 0], port, .. } => {
                    self.bind_inet(id, Ip::v4(any), u16::from_be_bytes(port))
                }
                _ => Err(Errno::EAFNOSUPPORT),
            },
            Address::Unix(name) if name.is_empty() && is_bound => Ok(()),
            Address::Unix(path) if path.first().is_some_and(|&byte| byte != 0) => self.bind_file(id, path),
            Address::Unix(name) if !is_bound => self.os.network.bind_abstract(id, &name),
            Address::Netlink(requested) if !is_bound || socket.local == Address::Netlink(requested) => {
                self.os.network.bind_netlink(id, requested).map(drop)
            }
            _ => Err(Errno::EINVAL),
        }?;
        Ok(0)
    }

    fn bind_inet(&mut self, id: SocketId, ip: Ip, port: u16) -> Result<(), Errno> {
        let is_privileged = (1..self.os.context.sysctls.unprivileged_port_start).contains(&port)
            && self.os.network.socket(id)?.icmp.is_none();
        if is_privileged && !self.credentials().has(CAP_NET_BIND_SERVICE) {
            return Err(Errno::EACCES);
        }
        self.os.network.bind_inet(&self.os.context, id, ip, port)
    }

    fn bind_file(&mut self, id: SocketId, path: Vec<u8>) -> Result<(), Errno> {
        let directory = self.process().cwd;
        let lookup = self.os.fs.walk(&self.os.context, &self.os.tasks, self.pid, directory, &path, false)?;
        let socket = self.os.network.socket(id)?;
        if lookup.node.is_some() {
            return Err(Errno::EADDRINUSE);
        }
        if socket.local != Address::None {
            return Err(Errno::EINVAL);
        }
        // Unlike for other files, the umask also applies under a default ACL.
        let mode = S_IFSOCK | self.os.fs.socket_mode(id) & !self.process().umask;
        let ino =
            self.os.fs.create_file(&mut self.os.context, &self.os.tasks, self.pid, &lookup, mode, InodeData::Socket)?;

        // The inode's number must not pass to another file while it leads to this socket.
        self.os.fs.acquire_inode(ino);
        self.os.network.bind_inode(id, ino)?;
        self.os.network.name_unix_socket(id, Address::Unix(path))
    }

    pub(super) fn find_unix_socket(&mut self, name: &[u8]) -> Result<SocketId, Errno> {
        if *name.first().ok_or(Errno::EINVAL)? == 0 {
            return self.os.network.socket_named(name).ok_or(Errno::ECONNREFUSED);
        }
        let directory = self.process().cwd;
        let lookup = self.os.fs.walk(&self.os.context, &self.os.tasks, self.pid, directory, name, true)?;
        let node = lookup.existing_node()?;
        if lookup.must_be_directory && !self.os.fs.is_directory(node) {
            return Err(Errno::ENOTDIR);
        }
        let Node::File(ino, _) = node else { return Err(Errno::ECONNREFUSED) };
        self.os.fs.check_permission(&self.os.tasks, self.pid, ino, W_OK)?;
        self.os.network.socket_at(ino).ok_or(Errno::ECONNREFUSED)
    }

    pub(crate) fn sys_listen(&mut self, fd: i32, backlog: u32) -> SyscallResult {
        let (id, _) = self.socket_of(fd)?;
        let caller = self.identity();
        self.os.network.listen(&mut self.os.context, id, backlog as usize, caller)?;
        Ok(0)
    }

    pub(crate) fn sys_accept(&mut self, fd: i32, addr: u64, len_addr: u64) -> SyscallResult {
        self.sys_accept4(fd, addr, len_addr, 0)
    }

    pub(crate) fn sys_accept4(&mut self, fd: i32, addr: u64, len_addr: u64, flags: u32) -> SyscallResult {
        if flags & !OPEN_FLAGS != 0 {
            return Err(Errno::EINVAL.into());
        }
        let (id, is_blocking) = self.socket_of(fd)?;
        // If no descriptor is free, the connection must stay in the queue.
        self.lowest_free_fd(0)?;
        let Some(accepted) = self.os.network.accept(&mut self.os.context, id)? else {
            return Err(match is_blocking && !self.task().progress.timed_out {
                false => Errno::EAGAIN.into(),
                true if self.os.network.socket(id)?.is_read_shut => Errno::EINVAL.into(),
                true => self.wait_to_receive(id),
            });
        };
        if addr != 0 {
            let socket = self.os.network.socket(accepted)?;
            let remote = socket.remote.encode(socket.family);
            self.write_sockaddr(&remote, addr, len_addr)
                .inspect_err(|_| self.os.network.close_socket(&mut self.os.context, accepted))?;
        }
        Ok(self.open_socket(accepted, flags)?)
    }

    pub(crate) fn sys_connect(&mut self, fd: i32, addr: u64, len: i32) -> SyscallResult {
        let (id, is_blocking) = self.socket_of(fd)?;
        let &Socket { family, kind, .. } = self.os.network.socket(id)?;
        let may_wait = is_blocking && !self.task().progress.timed_out;
        match (Address::parse(&self.read_sockaddr(addr, len)?, family)?, family, kind) {
            (_, AF_NETLINK, _) => self.os.network.bind_netlink(id, 0).map(drop)?,
            (Address::Unix(name), _, SOCK_DGRAM) => {
                let peer = self.find_unix_socket(&name)?;
                self.os.network.connect_unix_datagram(&mut self.os.context, id, Some(peer))?;
            }
            (Address::Unix(name), ..) => self.connect_unix_stream(id, &name, may_wait)?,
            (_, AF_UNIX, SOCK_DGRAM) => self.os.network.connect_unix_datagram(&mut self.os.context, id, None)?,
            (_, AF_UNIX, _) => return Err(Errno::EINVAL.into()),
            (Address::Inet(ip, port), _, SOCK_DGRAM) => {
                self.os.network.connect_udp(&self.os.context, id, Some((ip.or_loopback(), port)))?
            }
            (_, _, SOCK_DGRAM) => self.os.network.connect_udp(&self.os.context, id, None)?,
            (Address::Inet(ip, port), ..) => self.connect_tcp(id, (ip.or_loopback(), port), may_wait)?,
            _ => self.os.network.disconnect_tcp(&mut self.os.context, id)?,
        }
        Ok(0)
    }

    fn connect_unix_stream(&mut self, id: SocketId, name: &[u8], may_wait: bool) -> Result<(), SyscallExit> {
        let listener = self.find_unix_socket(name)?;
        let caller = self.identity();
        match self.os.network.connect_local(&mut self.os.context, id, (listener, Address::None), caller, false)? {
            true => Ok(()),
            false if may_wait => Err(self.wait_to_send(id, Some(listener))),
            false => Err(Errno::EAGAIN.into()),
        }
    }

    fn connect_tcp(&mut self, id: SocketId, (ip, port): (Ip, u16), may_wait: bool) -> Result<(), SyscallExit> {
        // `done` records that an earlier attempt of this call has started the connection.
        let has_started = self.task().progress.done != 0;
        let caller = self.identity();
        let socket = self.os.network.socket(id)?;
        if socket.state == SocketState::Idle && socket.error.is_none() && !has_started {
            if let Some(listener) = self.os.network.start_tcp(&mut self.os.context, id, ip, port)?
                && !self.os.network.connect_local(
                    &mut self.os.context,
                    id,
                    (listener, Address::Inet(ip, port)),
                    caller,
                    !may_wait,
                )?
            {
                return Err(if may_wait { self.wait_to_send(id, Some(listener)) } else { Errno::EAGAIN.into() });
            }
            self.os.network.socket_mut(id)?.connect_unreported = true;
            if !may_wait {
                return Err(Errno::EINPROGRESS.into());
            }
            self.task().progress.done = 1;
        }
        let socket = self.os.network.socket_mut(id)?;
        Err(match socket.state {
            SocketState::Connecting if may_wait => self.wait_to_send(id, None),
            SocketState::Connecting => if has_started { Errno::EINPROGRESS } else { Errno::EALREADY }.into(),
            SocketState::Connected if core::mem::take(&mut socket.connect_unreported) || has_started => return Ok(()),
            SocketState::Idle => socket.error.take().unwrap_or(Errno::ECONNABORTED).into(),
            _ => Errno::EISCONN.into(),
        })
    }

    pub(crate) fn sys_shutdown(&mut self, fd: i32, how: u32) -> SyscallResult {
        let (id, _) = self.socket_of(fd)?;
        if how > SHUT_RDWR {
            return Err(Errno::EINVAL.into());
        }
        self.os.network.shut_down_socket(&mut self.os.context, id, how != SHUT_WR, how != SHUT_RD)?;
        Ok(0)
    }

    pub(crate) fn sys_getsockname(&mut self, fd: i32, addr: u64, len_addr: u64) -> SyscallResult {
        let (id, _) = self.socket_of(fd)?;
        let socket = self.os.network.socket(id)?;
        self.write_sockaddr(&socket.local.encode(socket.family), addr, len_addr)?;
        Ok(0)
    }

    pub(crate) fn sys_getpeername(&mut self, fd: i32, addr: u64, len_addr: u64) -> SyscallResult {
        let (id, _) = self.socket_of(fd)?;
        let socket = self.os.network.socket(id)?;
        let has_peer =
            socket.state == SocketState::Connected || (socket.kind == SOCK_DGRAM && socket.remote != Address::None);
        if !has_peer || (socket.is_local_tcp() && socket.is_fully_closed()) {
            return Err(Errno::ENOTCONN.into());
        }
        self.write_sockaddr(&socket.remote.encode(socket.family), addr, len_addr)?;
        Ok(0)
    }
}
