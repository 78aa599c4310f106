//! Ancillary data (control messages).
//!
//! Source: cmsg(3), socket(7), unix(7), ip(7), RFC 3542.

use crate::abi::time::{Timespec, Timeval};
use crate::abi::{Errno, abi_structs};
use crate::ids::{FileId, SocketId};
use crate::net::address::{AF_INET, AF_INET6, AF_NETLINK, AF_UNIX, Address, Ip, decode};
use crate::net::datagram::{ErrorOrigin, QueuedError};
use crate::net::ip::icmp::ErrorMessage;
use crate::net::options::{UDP_GRO, UDP_SEGMENT};
use crate::net::socket::{Envelope, SOCK_DGRAM, SOCK_STREAM, Socket, Ucred};
use crate::net::transfer::SendOptions;
use crate::syscall::context::SyscallContext;
use alloc::format;
use alloc::vec::Vec;
use linux_raw_sys::general::{CAP_SETGID, CAP_SETUID, CAP_SYS_ADMIN, CAP_SYS_RESOURCE, RLIMIT_NOFILE};
use linux_raw_sys::net::*;
use zerocopy::{Immutable, IntoBytes};

const SCM_MAX_FD: usize = 253;
/// Linux's default `optmem_max`.
const MAX_CONTROL_BYTES: u64 = 20 << 10;
const SO_EE_ORIGIN_LOCAL: u8 = 1;
const SO_EE_ORIGIN_ICMP: u8 = 2;
const SO_EE_ORIGIN_ICMP6: u8 = 3;
const HEADER_BYTES: usize = size_of::<ControlHeader>();
const ALIGNMENT: usize = align_of::<ControlHeader>();

abi_structs! {
    struct ControlHeader = cmsghdr {
        len: u64,
        level: u32,
        kind: u32,
    }

    struct PacketInfo = in_pktinfo {
        interface: u32,
        local: [u8; 4],
        destination: [u8; 4],
    }

    struct PacketInfo6 = in6_pktinfo {
        ip: [u8; 16],
        interface: u32,
    }

    /// `sock_extended_err`, which `linux-raw-sys` lacks.
    struct ExtendedError {
        errno: u32,
        origin: u8,
        kind: u8,
        code: u8,
        padding: u8,
        info: u32,
        data: u32,
    }
}

/// Control messages for a receiver, truncated to its buffer.
pub(super) struct ControlBuffer {
    pub(super) bytes: Vec<u8>,
    pub(super) is_truncated: bool,
    capacity: usize,
}

impl ControlBuffer {
    pub(super) fn new(capacity: usize) -> Self {
        Self { bytes: Vec::new(), is_truncated: false, capacity }
    }

    fn add(&mut self, level: u32, kind: u32, data: &(impl IntoBytes + Immutable + ?Sized)) {
        let data = data.as_bytes();
        let len = (HEADER_BYTES + data.len()).min(self.capacity - self.bytes.len());
        self.is_truncated |= len < HEADER_BYTES + data.len();
        if len >= HEADER_BYTES {
            self.bytes.extend(ControlHeader { len: len as u64, level, kind }.as_bytes());
            self.bytes.extend(&data[..len - HEADER_BYTES]);
            self.bytes.resize(self.bytes.len().next_multiple_of(ALIGNMENT).min(self.capacity), 0);
        }
    }

    /// Describes an entry of the error queue of a socket of `family`.
    pub(super) fn add_error(&mut self, family: u16, error: &QueuedError) {
        let mut details = ExtendedError { errno: error.errno.0.into(), ..ExtendedError::default() };
        let mut reporter = alloc::vec![0; Address::None.encode(family).len()];
        match error.origin {
            ErrorOrigin::Icmp(ErrorMessage { from, kind, code, value }) => {
                details.origin = if from.is_v4() { SO_EE_ORIGIN_ICMP } else { SO_EE_ORIGIN_ICMP6 };
                details.kind = kind;
                details.code = code;
                // Apart from an MTU, ICMP for IPv4 has only the position of an invalid byte, in the first byte.
                details.info = if from.is_v4() && error.errno != Errno::EMSGSIZE { value >> 24 } else { value };
                reporter = Address::Inet(from, 0).encode(family);
            }
            ErrorOrigin::Local { mtu } => {
                details.origin = SO_EE_ORIGIN_LOCAL;
                details.info = mtu;
            }
        }
        let data = [details.as_bytes(), &reporter].concat();
        let (level, name) = if family == AF_INET { (SOL_IP, IP_RECVERR) } else { (SOL_IPV6, IPV6_RECVERR) };
        self.add(level, name, &data[..]);
    }

    /// Adds the parts of an IP header that the socket has asked for. `local` is the IPv4 address for a response.
    fn add_ip_header(&mut self, socket: &Socket, envelope: &Envelope, local: [u8; 4]) {
        let interface = envelope.interface;
        let options = &socket.options;
        let to = envelope.to;
        let destination = Address::Inet(to, socket.port().unwrap_or(0));
        if options.is_on(SOL_IPV6, IPV6_RECVPKTINFO) {
            self.add(SOL_IPV6, IPV6_PKTINFO, &PacketInfo6 { ip: to.0, interface });
        }
        let hop_limit = i32::from(envelope.hop_limit);
        let class = i32::from(envelope.traffic_class);
        let info = PacketInfo { interface, local, destination: to.as_v4().unwrap_or_default() };
        // The option that enables each message, its type, and its data.
        let (level, messages): (_, &[(u32, u32, &[u8])]) = match to.as_v4() {
            Some(_) => (
                SOL_IP,
                &[
                    (IP_PKTINFO, IP_PKTINFO, info.as_bytes()),
                    (IP_RECVTTL, IP_TTL, hop_limit.as_bytes()),
                    (IP_RECVTOS, IP_TOS, &[envelope.traffic_class]),
                    (IP_RECVORIGDSTADDR, IP_ORIGDSTADDR, &destination.encode(AF_INET)),
                ],
            ),
            None => (
                SOL_IPV6,
                &[
                    (IPV6_RECVHOPLIMIT, IPV6_HOPLIMIT, hop_limit.as_bytes()),
                    (IPV6_2292HOPLIMIT, IPV6_2292HOPLIMIT, hop_limit.as_bytes()),
                    (IPV6_RECVTCLASS, IPV6_TCLASS, class.as_bytes()),
                    (IPV6_RECVORIGDSTADDR, IPV6_ORIGDSTADDR, &destination.encode(AF_INET6)),
                ],
            ),
        };
        for &(_, kind, data) in messages.iter().filter(|message| options.is_on(level, message.0)) {
            self.add(level, kind, data);
        }
    }
}

/// Decodes a hop limit or traffic class, where -1 selects the socket's own.
fn header_byte(data: &[u8]) -> Result<Option<u8>, Errno> {
    let value = if let &[byte] = data { byte.into() } else { decode::<i32>(data)? };
    (value != -1).then(|| u8::try_from(value).map_err(|_| Errno::EINVAL)).transpose()
}

impl SyscallContext<'_> {
    /// Reads a sender's control messages.
    pub(super) fn read_ancillary(&mut self, id: SocketId, addr: u64, len: u64) -> Result<SendOptions, Errno> {
        let mut options = SendOptions::default();
        if len == 0 {
            return Ok(options);
        }
        if len > MAX_CONTROL_BYTES {
            return Err(Errno::ENOBUFS);
        }
        let &Socket { family, kind, .. } = self.os.network.socket(id)?;
        let is_ip_datagram = kind == SOCK_DGRAM && matches!(family, AF_INET | AF_INET6);
        let mut rest = &self.read(addr, len as usize)?[..];
        while let Ok(header) = decode::<ControlHeader>(rest) {
            let data = rest.get(HEADER_BYTES..header.len as usize).ok_or(Errno::EINVAL)?;
            match (header.level, header.kind) {
                (SOL_SOCKET, SCM_RIGHTS | SCM_CREDENTIALS) if family != AF_UNIX => {}
                (SOL_SOCKET, SCM_RIGHTS) => self.read_rights(data, &mut options.files)?,
                (SOL_SOCKET, SCM_CREDENTIALS) => options.credentials = Some(self.check_credentials(data)?),
                (SOL_SOCKET, _) if family == AF_UNIX => return Err(Errno::EINVAL),
                (SOL_IP | SOL_IPV6 | SOL_UDP, _) if !is_ip_datagram => {}
                (SOL_IP, IP_PKTINFO) => {
                    let info: PacketInfo = decode(data)?;
                    options.source = self.check_source(Ip::v4(info.local))?;
                    options.interface = (info.interface != 0).then_some(info.interface);
                }
                (SOL_IPV6, IPV6_PKTINFO) => {
                    let info: PacketInfo6 = decode(data)?;
                    options.source = self.check_source(Ip(info.ip))?;
                    options.interface = (info.interface != 0).then_some(info.interface);
                }
                (SOL_IP, IP_TTL) | (SOL_IPV6, IPV6_HOPLIMIT) => options.hop_limit = header_byte(data)?,
                (SOL_IP, IP_TOS) | (SOL_IPV6, IPV6_TCLASS) => options.traffic_class = header_byte(data)?,
                (SOL_IPV6, IPV6_DONTFRAG) => {}
                (SOL_UDP, UDP_SEGMENT) if data.len() != size_of::<u16>() => return Err(Errno::EINVAL),
                (SOL_UDP, UDP_SEGMENT) => options.segment_bytes = Some(decode(data)?),
                (level @ (SOL_SOCKET | SOL_IP | SOL_IPV6 | SOL_UDP), kind) => {
                    return Err(self.refuse(&format!("control message {kind} of level {level}"), Errno::EINVAL));
                }
                _ => {}
            }
            rest = rest.get((header.len as usize).next_multiple_of(ALIGNMENT)..).unwrap_or_default();
        }
        Ok(options)
    }

    fn read_rights(&mut self, data: &[u8], files: &mut Vec<FileId>) -> Result<(), Errno> {
        let (fds, _) = data.as_chunks();
        if files.len() + fds.len() > SCM_MAX_FD {
            return Err(Errno::EINVAL);
        }
        for &fd in fds {
            files.push(self.file_or_path(i32::from_le_bytes(fd))?);
        }
        let caller = self.task().credentials.clone();
        let is_exempt = caller.has(CAP_SYS_RESOURCE) || caller.has(CAP_SYS_ADMIN);
        let limit = if is_exempt { u64::MAX } else { self.process().limits.soft(RLIMIT_NOFILE) };
        self.os.check_files_in_flight(caller.uid().real, limit)
    }

    /// Checks that the caller may claim the credentials in `data`.
    fn check_credentials(&mut self, data: &[u8]) -> Result<Ucred, Errno> {
        let claimed = decode::<Ucred>(data)?;
        let claimed = Ucred { pid: self.global_id(claimed.pid), ..claimed };
        let caller = self.task().credentials.clone();
        if data.len() != size_of::<Ucred>() || claimed.uid == u32::MAX || claimed.gid == u32::MAX {
            return Err(Errno::EINVAL);
        }
        for (is_own, capability) in [
            (claimed.pid == self.pid, CAP_SYS_ADMIN),
            (caller.uid().contains(claimed.uid), CAP_SETUID),
            (caller.gid().contains(claimed.gid), CAP_SETGID),
        ] {
            if !is_own {
                caller.require(capability)?;
            }
        }
        self.os.tasks.process(claimed.pid).map(|_| claimed).ok_or(Errno::ESRCH)
    }

    fn check_source(&self, ip: Ip) -> Result<Option<Ip>, Errno> {
        match self.os.network.is_local_address(&self.os.context, ip) {
            true => Ok((!ip.is_any()).then_some(ip)),
            false => Err(if ip.is_v4() { Errno::ENETUNREACH } else { Errno::EINVAL }),
        }
    }

    /// Adds the control messages that a socket's options ask for.
    pub(super) fn describe_message(&self, id: SocketId, envelope: &Envelope, control: &mut ControlBuffer) {
        let Ok(socket) = self.os.network.socket(id) else { return };
        let is_on = |level, name| socket.options.is_on(level, name);
        // End of file has no time of arrival.
        if socket.kind != SOCK_STREAM && envelope.time_ns != 0 {
            if is_on(SOL_SOCKET, SO_TIMESTAMP) {
                control.add(SOL_SOCKET, SCM_TIMESTAMP, &Timeval::from_ns(envelope.time_ns));
            } else if is_on(SOL_SOCKET, SO_TIMESTAMPNS) {
                control.add(SOL_SOCKET, SCM_TIMESTAMPNS, &Timespec::from_ns(envelope.time_ns));
            }
        }
        if envelope.dropped != 0 && is_on(SOL_SOCKET, SO_RXQ_OVFL) {
            control.add(SOL_SOCKET, SO_RXQ_OVFL, &envelope.dropped);
        }
        if let Some(bytes) = envelope.segment_bytes {
            control.add(SOL_UDP, UDP_GRO, &i32::from(bytes));
        }
        if matches!(socket.family, AF_UNIX | AF_NETLINK) {
            if is_on(SOL_SOCKET, SO_PASSCRED) {
                let pid = crate::ids::visible_id(self.pid, envelope.credentials.pid);
                control.add(SOL_SOCKET, SCM_CREDENTIALS, &Ucred { pid, ..envelope.credentials });
            }
        } else if matches!(envelope.from, Address::Inet(..)) {
            let local = match self.os.network.is_group_address(envelope.to) {
                true => self
                    .os
                    .network
                    .interfaces()
                    .find(|it| it.index == envelope.interface)
                    .and_then(|it| Some(it.address?.0)),
                false => envelope.to.as_v4(),
            };
            control.add_ip_header(socket, envelope, local.unwrap_or_default());
        } else if is_on(SOL_TCP, TCP_INQ) {
            // A pending end of file counts as one byte.
            let is_readable = self.os.network.socket_ready(id).0 & linux_raw_sys::general::POLLIN != 0;
            control.add(
                SOL_TCP,
                TCP_CM_INQ,
                &(self.os.network.socket_readable_bytes(id) as i32).max(is_readable.into()),
            );
        }
    }

    /// Gives descriptors to received files, and closes those that do not fit.
    pub(super) fn install_rights(&mut self, files: Vec<FileId>, close_on_exec: bool, control: &mut ControlBuffer) {
        let room = (control.capacity - control.bytes.len()).saturating_sub(HEADER_BYTES) / size_of::<i32>();
        let mut fds = Vec::new();
        for &file in &files {
            if fds.len() == room {
                self.os.close_file(file);
            } else if let Ok(fd) = self.install_fd(file, close_on_exec, 0) {
                fds.push(fd as i32);
            }
        }
        if !fds.is_empty() {
            control.add(SOL_SOCKET, SCM_RIGHTS, &fds[..]);
        }
        control.is_truncated |= fds.len() < files.len();
    }
}
