//! `getsockopt` and `setsockopt`.
//!
//! Source: socket(7), ip(7), ipv6(7), tcp(7), unix(7).

use super::multicast::is_membership_option;
use crate::abi::Errno;
use crate::abi::time::Timeval;
use crate::ids::SocketId;
use crate::kernel::Libos;
use crate::net::address::{AF_INET, AF_INET6, AF_NETLINK, AF_UNIX, Address};
use crate::net::options::{Linger, UDP_CORK};
use crate::net::socket::{IcmpKind, Socket, SocketState, Transport, Ucred};
use crate::net::tcp::info::TcpInfo;
use crate::syscall::context::{SyscallContext, SyscallResult};
use crate::wait_queue::WaitKey;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use linux_raw_sys::general::{CAP_NET_ADMIN, CAP_NET_RAW};
use linux_raw_sys::net::*;
use linux_raw_sys::netlink::NETLINK_GET_STRICT_CHK;
use zerocopy::{FromBytes, IntoBytes};

/// The same number at `SOL_RAW` and at `SOL_ICMPV6`.
const ICMP_FILTER: u32 = 1;
const ICMPV6_CHECKSUM_OFFSET: u32 = 2;
/// The name of the only congestion control algorithm, padded to `TCP_CA_NAME_MAX`.
const CONGESTION_CONTROL: [u8; 16] = *b"cubic\0\0\0\0\0\0\0\0\0\0\0";
/// Higher values of `SO_PRIORITY` need `CAP_NET_ADMIN`.
const MAX_USER_PRIORITY: i32 = 6;
const MICROSECONDS_PER_SECOND: i64 = 1_000_000;

/// Returns the name of an unsupported option for a report.
fn option_name(level: u32, name: u32) -> String {
    macro_rules! names {
        ($($level:ident: $($name:ident)*;)*) => {
            match (level, name) {
                $($(($level, $name) => stringify!($name).into(),)* ($level, _) => format!("{}, {name}", stringify!($level)),)*
                _ => format!("{level}, {name}"),
            }
        };
    }
    names! {
        SOL_SOCKET: SO_ATTACH_FILTER SO_DETACH_FILTER SO_LOCK_FILTER SO_ATTACH_BPF
            SO_ATTACH_REUSEPORT_CBPF SO_ATTACH_REUSEPORT_EBPF SO_TIMESTAMPING SO_PEEK_OFF SO_ZEROCOPY
            SO_MEMINFO SO_COOKIE SO_TXTIME;
        SOL_IP: IP_OPTIONS IP_HDRINCL IP_TRANSPARENT IP_MINTTL IP_MSFILTER MCAST_MSFILTER IP_UNICAST_IF;
        SOL_IPV6: IPV6_ADDRFORM MCAST_MSFILTER IPV6_TRANSPARENT IPV6_PKTINFO IPV6_MINHOPCOUNT IPV6_RECVPATHMTU;
        SOL_TCP: TCP_MD5SIG TCP_REPAIR TCP_FASTOPEN_CONNECT TCP_ULP TCP_SAVE_SYN TCP_ZEROCOPY_RECEIVE;
        SOL_UDP: ;
    }
}

/// Returns whether a socket has options at `level`.
fn has_level(socket: &Socket, level: u32) -> bool {
    matches!(
        (level, socket.family, socket.port_space()),
        (SOL_SOCKET, ..)
            | (SOL_NETLINK, AF_NETLINK, _)
            | (SOL_IPV6, AF_INET6, _)
            | (SOL_IP, AF_INET | AF_INET6, _)
            | (SOL_TCP, AF_INET | AF_INET6, SOCK_STREAM)
            | (SOL_UDP, AF_INET | AF_INET6, SOCK_DGRAM)
            | (SOL_RAW, AF_INET | AF_INET6, SOCK_RAW)
            | (SOL_ICMPV6, AF_INET6, SOCK_RAW)
    )
}

/// Returns the size of a raw socket's `ICMP_FILTER` at `level`.
fn icmp_filter_len(socket: &Socket, level: u32) -> Result<usize, Errno> {
    match (level, socket.family) {
        (SOL_RAW, AF_INET) => Ok(size_of::<u32>()),
        (SOL_ICMPV6, _) => Ok(socket.options.icmp_filter.len()),
        _ => Err(Errno::ENOPROTOOPT),
    }
}

fn tcp_info(os: &Libos, socket: &Socket) -> TcpInfo {
    if let Transport::Tcp(id) = socket.transport
        && let Some(tcp) = os.network.tcp(id)
    {
        return tcp.info(os.context.now.0);
    }
    let mss = socket.options.get(SOL_TCP, TCP_MAXSEG).unwrap_or(0) as u32;
    let mut info = TcpInfo { send_mss: mss, receive_mss: mss, ..TcpInfo::default() };
    info.state = os.network.tcp_state(socket) as u8;
    if let SocketState::Listening { queue, backlog } = &socket.state {
        info.unacknowledged = queue.len() as u32;
        info.selectively_acknowledged = *backlog as u32;
    }
    info
}

impl SyscallContext<'_> {
    fn refuse_option(&mut self, level: u32, name: u32) -> Errno {
        match (level, name) {
            // Linux can reject these too, and programs probe for them.
            (SOL_SOCKET, SO_TYPE | SO_ERROR | SO_ACCEPTCONN | SO_DOMAIN | SO_PROTOCOL | SO_SNDLOWAT | SO_PEERCRED)
            | (SOL_SOCKET, SO_PEERSEC | SO_PEERPIDFD | SO_PASSPIDFD | SO_PASSRIGHTS)
            | (SOL_IP, IP_LOCAL_PORT_RANGE)
            | (SOL_NETLINK, NETLINK_GET_STRICT_CHK) => Errno::ENOPROTOOPT,
            _ => self.refuse(&option_name(level, name), Errno::ENOPROTOOPT),
        }
    }

    fn read_option<T: FromBytes + IntoBytes>(&mut self, addr: u64, len: usize) -> Result<T, Errno> {
        if len < size_of::<T>() { Err(Errno::EINVAL) } else { self.read_value(addr) }
    }

    pub(crate) fn sys_setsockopt(&mut self, fd: i32, level: u32, name: u32, addr: u64, len: i32) -> SyscallResult {
        let (id, _) = self.socket_of(fd)?;
        let len = usize::try_from(len).map_err(|_| Errno::EINVAL)?;
        let socket = self.os.network.socket(id)?;
        match (level, name) {
            _ if !has_level(socket, level) => {
                return Err(if socket.family == AF_UNIX { Errno::EOPNOTSUPP } else { Errno::ENOPROTOOPT }.into());
            }
            (SOL_SOCKET, SO_RCVTIMEO | SO_RCVTIMEO_NEW) => {
                self.os.network.socket_mut(id)?.options.receive_timeout_ns = self.read_socket_timeout(addr, len)?;
            }
            (SOL_SOCKET, SO_SNDTIMEO | SO_SNDTIMEO_NEW) => {
                self.os.network.socket_mut(id)?.options.send_timeout_ns = self.read_socket_timeout(addr, len)?;
            }
            (SOL_SOCKET, SO_LINGER) => {
                let new: Linger = self.read_option(addr, len)?;
                let linger = &mut self.os.network.socket_mut(id)?.options.linger;
                *linger = if new.is_on == 0 { Linger { is_on: 0, ..*linger } } else { Linger { is_on: 1, ..new } };
            }
            (SOL_SOCKET, SO_SNDBUFFORCE | SO_RCVBUFFORCE) => {
                let value = self.read_option(addr, len)?;
                self.credentials().require(CAP_NET_ADMIN)?;
                let name = if name == SO_SNDBUFFORCE { SO_SNDBUF } else { SO_RCVBUF };
                self.os.network.socket_mut(id)?.options.force_buffer(name, value);
                self.os.network.apply_buffer_sizes(&mut self.os.context, id);
            }
            (SOL_SOCKET, SO_BINDTODEVICE) => {
                let index = self.read_device(addr, len)?;
                self.bind_to_device(id, index)?;
            }
            (SOL_SOCKET, SO_BINDTOIFINDEX) => {
                let index: i32 = self.read_option(addr, len)?;
                self.bind_to_device(id, u32::try_from(index).map_err(|_| Errno::EINVAL)?)?;
            }
            (SOL_SOCKET, SO_MAX_PACING_RATE) => {
                let rate = self.read_pacing_rate(addr, len)?;
                self.os.network.set_pacing_rate(&mut self.os.context, id, rate)?;
            }
            // This removes what was never set.
            (SOL_IP, IP_OPTIONS) if len == 0 => {}
            (SOL_TCP, TCP_CONGESTION) => {
                let mut name = self.read(addr, len.min(CONGESTION_CONTROL.len()))?;
                name.truncate(name.iter().position(|&byte| byte == 0).unwrap_or(len));
                name.resize(CONGESTION_CONTROL.len(), 0);
                if name != CONGESTION_CONTROL {
                    return Err(self.refuse("TCP_CONGESTION", Errno::ENOENT).into());
                }
            }
            _ if is_membership_option(level, name) => self.set_membership_option(id, level, name, addr, len)?,
            (SOL_IP, IP_MULTICAST_IF) => self.set_multicast_interface(id, addr, len)?,
            (SOL_RAW | SOL_ICMPV6, ICMP_FILTER) => {
                let len = len.min(icmp_filter_len(socket, level)?);
                let bytes = self.read(addr, len)?;
                self.os.network.socket_mut(id)?.options.icmp_filter[..len].copy_from_slice(&bytes);
            }
            (SOL_IPV6, IPV6_CHECKSUM) if socket.icmp == Some(IcmpKind::Raw) => return Err(Errno::EINVAL.into()),
            (SOL_RAW, IPV6_CHECKSUM) if socket.family == AF_INET6 => {
                if self.read_option::<u32>(addr, len)? != ICMPV6_CHECKSUM_OFFSET {
                    return Err(self.refuse("IPV6_CHECKSUM", Errno::EINVAL).into());
                }
            }
            _ if socket.options.get(level, name).is_none() => return Err(self.refuse_option(level, name).into()),
            // IPv4 options also take a single byte.
            (SOL_IP, _) if (1..size_of::<i32>()).contains(&len) => {
                let value: u8 = self.read_value(addr)?;
                self.set_integer_option(id, level, name, value.into())?;
            }
            _ => {
                let value = self.read_option(addr, len)?;
                self.set_integer_option(id, level, name, value)?;
            }
        }
        Ok(0)
    }

    /// Reads the name of an interface, and returns its index. An empty name gives 0.
    fn read_device(&mut self, addr: u64, len: usize) -> Result<u32, Errno> {
        let bytes = self.read(addr, len.min(IFNAMSIZ as usize - 1))?;
        let name = bytes.split(|&byte| byte == 0).next().unwrap_or_default();
        if name.is_empty() {
            return Ok(0);
        }
        let interface = self.os.network.interfaces().find(|interface| interface.name.strip_suffix(&[0]) == Some(name));
        Ok(interface.ok_or(Errno::ENODEV)?.index)
    }

    fn bind_to_device(&mut self, id: SocketId, index: u32) -> Result<(), Errno> {
        if self.os.network.socket(id)?.options.device != 0 {
            self.credentials().require(CAP_NET_RAW)?;
        }
        self.os.network.socket_mut(id)?.options.device = index;
        self.os.network.update_receiver(id);
        Ok(())
    }

    /// Reads a rate of 32 or 64 bits. The largest value of either size means no limit.
    fn read_pacing_rate(&mut self, addr: u64, len: usize) -> Result<u64, Errno> {
        if len >= size_of::<u64>() {
            return self.read_value(addr);
        }
        let rate: u32 = self.read_option(addr, len)?;
        Ok(if rate == u32::MAX { u64::MAX } else { rate.into() })
    }

    /// Reads a `timeval`. Zero means no limit, and a negative time means no waiting.
    fn read_socket_timeout(&mut self, addr: u64, len: usize) -> Result<Option<u64>, Errno> {
        let time: Timeval = self.read_option(addr, len)?;
        if !(0..MICROSECONDS_PER_SECOND).contains(&time.microseconds) {
            return Err(Errno::EDOM);
        }
        Ok((time != Timeval::default()).then(|| time.to_ns().unwrap_or(0)))
    }

    fn set_integer_option(&mut self, id: SocketId, level: u32, name: u32, value: i32) -> Result<(), Errno> {
        let is_admin = self.credentials().has(CAP_NET_ADMIN);
        if (level, name) == (SOL_IPV6, IPV6_MULTICAST_IF) && value != 0 {
            self.os.network.check_interface(value as u32)?;
        }
        let socket = self.os.network.socket_mut(id)?;
        match (level, name) {
            (SOL_IPV6, IPV6_MULTICAST_IF) if socket.kind == SOCK_STREAM => return Err(Errno::ENOPROTOOPT),
            (SOL_SOCKET, SO_MARK) if !is_admin => return Err(Errno::EPERM),
            (SOL_SOCKET, SO_PRIORITY) if !is_admin && !(0..=MAX_USER_PRIORITY).contains(&value) => {
                return Err(Errno::EPERM);
            }
            (SOL_SOCKET, SO_DEBUG) if !is_admin && value != 0 => return Err(Errno::EACCES),
            (SOL_IPV6, IPV6_V6ONLY) if socket.port().is_some() => return Err(Errno::EINVAL),
            _ => socket.options.set(level, name, value)?,
        }
        match (level, name) {
            (SOL_IP, IP_RECVERR) | (SOL_IPV6, IPV6_RECVERR) if value == 0 => socket.error_queue.clear(),
            (SOL_UDP, UDP_CORK) if value == 0 => self.os.network.uncork(&mut self.os.context, id)?,
            (SOL_SOCKET, SO_RCVLOWAT) => self.os.context.notify(WaitKey::Socket(id), self.os.network.socket_ready(id)),
            (SOL_SOCKET, SO_SNDBUF | SO_RCVBUF) => self.os.network.apply_buffer_sizes(&mut self.os.context, id),
            _ => self.os.network.apply_tcp_options(&mut self.os.context, id),
        }
        Ok(())
    }

    pub(crate) fn sys_getsockopt(&mut self, fd: i32, level: u32, name: u32, addr: u64, len_addr: u64) -> SyscallResult {
        let (id, _) = self.socket_of(fd)?;
        let socket = self.os.network.socket(id)?;
        if !has_level(socket, level) {
            let is_unknown = matches!(socket.family, AF_INET6 | AF_NETLINK);
            return Err(if is_unknown { Errno::ENOPROTOOPT } else { Errno::EOPNOTSUPP }.into());
        }
        let capacity = self.read_capacity(len_addr)?;
        let mut bytes = self.encode_option(id, level, name, capacity)?;
        if (level, name) == (SOL_SOCKET, SO_PEERGROUPS) && bytes.len() > capacity {
            self.write_value(len_addr, &(bytes.len() as u32))?;
            return Err(Errno::ERANGE.into());
        }
        bytes.truncate(capacity);
        self.write(addr, &bytes)?;
        self.write_value(len_addr, &(bytes.len() as u32))?;
        Ok(0)
    }

    fn encode_option(&mut self, id: SocketId, level: u32, name: u32, capacity: usize) -> Result<Vec<u8>, Errno> {
        let socket = self.os.network.socket_mut(id)?;
        let timeout = |ns: Option<u64>| Ok(Timeval::from_ns(ns.unwrap_or(0)).as_bytes().to_vec());
        let integer = match (level, name) {
            (SOL_SOCKET, SO_TYPE) if socket.icmp == Some(IcmpKind::Raw) => SOCK_RAW,
            (SOL_SOCKET, SO_TYPE) => socket.kind,
            (SOL_SOCKET, SO_PROTOCOL) if socket.icmp.is_some() => socket.icmp_version().protocol.into(),
            (SOL_IP, IP_MULTICAST_IF) => return Ok(socket.options.multicast_source.to_vec()),
            (SOL_RAW | SOL_IPV6, IPV6_CHECKSUM) if has_level(socket, SOL_ICMPV6) => ICMPV6_CHECKSUM_OFFSET,
            (SOL_RAW | SOL_ICMPV6, ICMP_FILTER) => {
                return Ok(socket.options.icmp_filter[..icmp_filter_len(socket, level)?].to_vec());
            }
            (SOL_SOCKET, SO_ERROR) => socket.error.take().map_or(0, |errno| errno.0.into()),
            (SOL_SOCKET, SO_ACCEPTCONN) => socket.is_listening().into(),
            (SOL_SOCKET, SO_DOMAIN) => socket.family.into(),
            (SOL_SOCKET, SO_PROTOCOL) => [SOL_TCP, SOL_UDP].into_iter().find(|&it| has_level(socket, it)).unwrap_or(0),
            (SOL_SOCKET, SO_SNDLOWAT) => 1,
            (SOL_SOCKET, SO_INCOMING_NAPI_ID) => 0,
            (SOL_IP, IP_MTU) | (SOL_IPV6, IPV6_MTU) => {
                let Address::Inet(ip, _) = socket.remote else { return Err(Errno::ENOTCONN) };
                let routes = if ip.is_loopback() { None } else { self.os.network.routes() };
                let mtu = routes.map_or(self.os.network.interface_to(ip).mtu, |routes| {
                    routes.path_mtu(ip, self.os.context.now.0) as u32
                });
                mtu.min(if ip.is_v4() { u16::MAX.into() } else { u32::MAX })
            }
            (SOL_SOCKET, SO_PEERCRED) => {
                let unknown = Ucred { pid: 0, uid: u32::MAX, gid: u32::MAX };
                let peer = socket.peer_identity.as_ref().map_or(unknown, |peer| Ucred {
                    pid: crate::ids::visible_id(self.pid, peer.pid),
                    uid: peer.credentials.uid().effective,
                    gid: peer.credentials.gid().effective,
                });
                return Ok(peer.as_bytes().to_vec());
            }
            (SOL_SOCKET, SO_PEERGROUPS) => {
                return Ok(socket
                    .peer_identity
                    .as_ref()
                    .ok_or(Errno::ENODATA)?
                    .credentials
                    .groups()
                    .as_bytes()
                    .to_vec());
            }
            (SOL_SOCKET, SO_LINGER) => return Ok(socket.options.linger.as_bytes().to_vec()),
            (SOL_SOCKET, SO_RCVTIMEO | SO_RCVTIMEO_NEW) => return timeout(socket.options.receive_timeout_ns),
            (SOL_SOCKET, SO_SNDTIMEO | SO_SNDTIMEO_NEW) => return timeout(socket.options.send_timeout_ns),
            (SOL_SOCKET, SO_BINDTODEVICE) if socket.options.device == 0 => return Ok(Vec::new()),
            (SOL_SOCKET, SO_BINDTODEVICE) if capacity < IFNAMSIZ as usize => return Err(Errno::EINVAL),
            (SOL_SOCKET, SO_BINDTODEVICE) => {
                let index = socket.options.device;
                let interface = self.os.network.interfaces().find(|interface| interface.index == index);
                return Ok(interface.ok_or(Errno::ENODEV)?.name.to_vec());
            }
            (SOL_SOCKET, SO_BINDTOIFINDEX) => socket.options.device,
            (SOL_SOCKET, SO_MAX_PACING_RATE) => {
                let rate = socket.options.max_pacing_rate.unwrap_or(u64::MAX);
                if capacity >= size_of::<u64>() {
                    return Ok(rate.as_bytes().to_vec());
                }
                u32::try_from(rate).unwrap_or(u32::MAX)
            }
            (SOL_IP, IP_OPTIONS) => return Ok(Vec::new()),
            (SOL_TCP, TCP_CONGESTION) => return Ok(CONGESTION_CONTROL.to_vec()),
            (SOL_TCP, TCP_INFO) => return Ok(tcp_info(self.os, self.os.network.socket(id)?).as_bytes().to_vec()),
            (SOL_TCP, TCP_MAXSEG) => tcp_info(self.os, self.os.network.socket(id)?).send_mss,
            _ => socket.options.get(level, name).ok_or_else(|| self.refuse_option(level, name))? as u32,
        };
        Ok(integer.as_bytes().to_vec())
    }
}
