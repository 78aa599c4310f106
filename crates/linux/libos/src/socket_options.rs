//! `getsockopt` and `setsockopt`.
//!
//! Options with no effect here (buffer sizes, keep-alive times, priorities) are stored and reported back, as
//! programs expect. Options that need an unimplemented feature fail and are reported as unsupported.

use crate::arch::get_u64;
use crate::context::{SyscallContext, SyscallResult};
use crate::errno::Errno;
use crate::socket::{AF_UNIX, SocketState};
use alloc::format;
use alloc::vec::Vec;

const SOL_SOCKET: u32 = 1;
const IPPROTO_IP: u32 = 0;
const IPPROTO_TCP: u32 = 6;
const IPPROTO_IPV6: u32 = 41;

const SO_TYPE: u32 = 3;
const SO_ERROR: u32 = 4;
const SO_SNDBUF: u32 = 7;
const SO_RCVBUF: u32 = 8;
const SO_LINGER: u32 = 13;
const SO_PEERCRED: u32 = 17;
const SO_RCVTIMEO: u32 = 20;
const SO_SNDTIMEO: u32 = 21;
const SO_ACCEPTCONN: u32 = 30;
const SO_PROTOCOL: u32 = 38;
/// The NIC receive queue, always 0.
const SO_INCOMING_NAPI_ID: u32 = 56;
const SO_DOMAIN: u32 = 39;
const TCP_MAXSEG: u32 = 2;
const TCP_INFO: u32 = 11;

/// Stored options as level, name and default value.
const STORED_OPTIONS: &[(u32, u32, u32)] = &[
    (SOL_SOCKET, 2, 0),
    (SOL_SOCKET, 5, 0),
    (SOL_SOCKET, 6, 0),
    (SOL_SOCKET, SO_SNDBUF, 212_992),
    (SOL_SOCKET, SO_RCVBUF, 212_992),
    (SOL_SOCKET, 9, 0),
    (SOL_SOCKET, 10, 0),
    (SOL_SOCKET, 12, 0),
    (SOL_SOCKET, SO_LINGER, 0),
    (SOL_SOCKET, 15, 0),
    (SOL_SOCKET, 16, 0),
    (SOL_SOCKET, 18, 1),
    (SOL_SOCKET, 29, 0),
    (SOL_SOCKET, 32, 212_992),
    (SOL_SOCKET, 33, 212_992),
    (SOL_SOCKET, 35, 0),
    (SOL_SOCKET, 36, 0),
    (SOL_SOCKET, 46, 0),
    (IPPROTO_IP, 1, 0),
    (IPPROTO_IP, 2, 64),
    (IPPROTO_IP, 8, 0),
    (IPPROTO_IP, 10, 1),
    (IPPROTO_IP, 11, 0),
    (IPPROTO_IP, 15, 0),
    (IPPROTO_IP, 24, 0),
    (IPPROTO_IP, 33, 1),
    (IPPROTO_IP, 34, 1),
    (IPPROTO_TCP, 1, 0),
    (IPPROTO_TCP, TCP_MAXSEG, 1460),
    (IPPROTO_TCP, 3, 0),
    (IPPROTO_TCP, 4, 7200),
    (IPPROTO_TCP, 5, 75),
    (IPPROTO_TCP, 6, 9),
    (IPPROTO_TCP, 7, 6),
    (IPPROTO_TCP, 8, 60),
    (IPPROTO_TCP, 10, 0),
    (IPPROTO_TCP, 9, 0),
    (IPPROTO_TCP, 12, 1),
    (IPPROTO_TCP, 18, 0),
    (IPPROTO_TCP, 23, 0),
    (IPPROTO_TCP, 25, 0),
    (IPPROTO_IPV6, 16, 64),
    (IPPROTO_IPV6, 18, 1),
    (IPPROTO_IPV6, 19, 1),
    (IPPROTO_IPV6, 23, 1),
    (IPPROTO_IPV6, 25, 0),
    (IPPROTO_IPV6, 26, 0),
    (IPPROTO_IPV6, 49, 0),
    (IPPROTO_IPV6, 51, 0),
    (IPPROTO_IPV6, 66, 0),
    (IPPROTO_IPV6, 67, 0),
];

impl SyscallContext<'_> {
    fn unsupported_option(&mut self, syscall: &str, level: u32, name: u32) -> Errno {
        self.report_unsupported(format!("{syscall}({level}, {name})"), [0, u64::from(level), u64::from(name), 0, 0, 0]);
        Errno::ENOPROTOOPT
    }

    pub(crate) fn setsockopt(&mut self, fd: u64, level: u64, name: u64, user_addr: u64, len: u64) -> SyscallResult {
        let (id, _) = self.socket_of(fd)?;
        let (level, name, len) = (level as u32, name as u32, len as u32);
        if let (SOL_SOCKET, SO_RCVTIMEO | SO_SNDTIMEO) = (level, name) {
            if len < 16 {
                return Err(Errno::EINVAL.into());
            }
            let bytes = self.read(user_addr, 16)?;
            let (seconds, us) = (get_u64(&bytes, 0), get_u64(&bytes, 8));
            if us >= 1_000_000 {
                return Err(Errno::EDOM.into());
            }
            let ns = seconds.saturating_mul(1_000_000_000).saturating_add(us * 1000);
            self.os.socket_mut(id)?.timeouts_ns[usize::from(name == SO_SNDTIMEO)] = ns;
            return Ok(0);
        }
        let is_unix = self.os.socket(id)?.family == AF_UNIX;
        if is_unix && level != SOL_SOCKET {
            return Err(Errno::EOPNOTSUPP.into());
        }
        if !STORED_OPTIONS.iter().any(|&(l, n, _)| (l, n) == (level, name)) {
            return Err(self.unsupported_option("setsockopt", level, name).into());
        }
        if len < 4 {
            return Err(Errno::EINVAL.into());
        }
        let mut value = self.read_u32(user_addr)?;
        match (level, name) {
            // Linux doubles the requested size.
            (SOL_SOCKET, SO_SNDBUF | SO_RCVBUF) => value = value.clamp(2304, 212_992) * 2,
            (SOL_SOCKET, SO_LINGER) => {
                let seconds = self.read_u32(user_addr + 4)?;
                // Only a zero timeout has an effect: `close` resets the connection.
                value = u32::from(value != 0 && seconds == 0);
            }
            (SOL_SOCKET, 2 | 6 | 9 | 15 | 16) | (IPPROTO_TCP, 1) | (IPPROTO_IPV6, 26) => value = u32::from(value != 0),
            _ => {}
        }
        self.os.socket_mut(id)?.options.insert((level, name), value);
        Ok(0)
    }

    pub(crate) fn getsockopt(
        &mut self,
        fd: u64,
        level: u64,
        name: u64,
        user_addr: u64,
        len_addr: u64,
    ) -> SyscallResult {
        let (id, _) = self.socket_of(fd)?;
        let (level, name) = (level as u32, name as u32);
        let capacity = usize::try_from(self.read_u32(len_addr)? as i32).map_err(|_| Errno::EINVAL)?;
        let socket = self.os.socket_mut(id)?;
        let word = |value: u32| value.to_le_bytes().to_vec();
        let bytes = match (level, name) {
            (SOL_SOCKET, SO_TYPE) => word(socket.kind),
            (SOL_SOCKET, SO_ERROR) => word(socket.error.take().map_or(0, |errno| u32::from(errno.0))),
            (SOL_SOCKET, SO_ACCEPTCONN) => word(u32::from(matches!(socket.state, SocketState::Listening { .. }))),
            (SOL_SOCKET, SO_DOMAIN) => word(u32::from(socket.family)),
            (SOL_SOCKET, SO_PROTOCOL) => word(match (socket.family, socket.kind) {
                (AF_UNIX, _) => 0,
                (_, 1) => 6,
                _ => 17,
            }),
            (SOL_SOCKET, SO_PEERCRED) => socket.peer_creds.iter().flat_map(|id| id.to_le_bytes()).collect(),
            (SOL_SOCKET, SO_LINGER) => {
                let resets = socket.options.get(&(level, name)).copied().unwrap_or(0);
                [word(resets), word(0)].concat()
            }
            (SOL_SOCKET, SO_RCVTIMEO | SO_SNDTIMEO) => {
                let ns = socket.timeouts_ns[usize::from(name == SO_SNDTIMEO)];
                [ns / 1_000_000_000, ns % 1_000_000_000 / 1000].iter().flat_map(|word| word.to_le_bytes()).collect()
            }
            (SOL_SOCKET, SO_INCOMING_NAPI_ID) => word(0),
            // Only the state field of `struct tcp_info` is filled in.
            (IPPROTO_TCP, TCP_INFO) => {
                let state = match socket.state {
                    SocketState::Connected => 1,
                    SocketState::Connecting => 2,
                    SocketState::Listening { .. } => 10,
                    SocketState::Idle => 7,
                };
                let mut info = alloc::vec![0; 104];
                info[0] = state;
                info
            }
            _ => {
                let default = STORED_OPTIONS.iter().find(|&&(l, n, _)| (l, n) == (level, name)).map(|option| option.2);
                match socket.options.get(&(level, name)).copied().or(default) {
                    Some(value) => word(value),
                    None => return Err(self.unsupported_option("getsockopt", level, name).into()),
                }
            }
        };
        let truncated: Vec<u8> = bytes[..bytes.len().min(capacity)].to_vec();
        self.write(user_addr, &truncated)?;
        self.write_u32(len_addr, truncated.len() as u32)?;
        Ok(0)
    }
}
