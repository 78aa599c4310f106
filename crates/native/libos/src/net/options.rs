//! The socket options that a program can set, with their defaults and valid values.
//!
//! The notes on `setsockopt` in `syscall::table` name those that are stored without effect.
//!
//! Source: socket(7), ip(7), ipv6(7), tcp(7), udp(7), netlink(7).

use crate::abi::{Errno, abi_structs};
use crate::net::address::Ip;
use crate::net::buffers::{DEFAULT_BUFFER_BYTES, MAX_BUFFER_BYTES};
use alloc::collections::BTreeMap;
use core::num::NonZeroU64;
use linux_raw_sys::net::*;
use linux_raw_sys::netlink::{NETLINK_CAP_ACK, NETLINK_EXT_ACK, NETLINK_NO_ENOBUFS};
use serde::{Deserialize, Serialize};

pub(crate) const UDP_CORK: u32 = 1;
pub(crate) const UDP_SEGMENT: u32 = 103;
pub(crate) const UDP_GRO: u32 = 104;
pub(crate) const DEFAULT_HOP_LIMIT: i32 = 64;
const BUFFER_BYTES: i32 = DEFAULT_BUFFER_BYTES as i32;
/// Linux's `SOCK_MIN_SNDBUF` and `SOCK_MIN_RCVBUF`.
const MIN_SEND_BUFFER: i32 = 4608;
const MIN_RECEIVE_BUFFER: i32 = 2304;
const MAX_BYTE: i32 = u8::MAX as i32;
const MAX_SHORT: i32 = i16::MAX as i32;

abi_structs! {
    #[derive(Serialize, Deserialize)]
    struct Linger = linger {
        is_on: i32,
        seconds: i32,
    }
}

/// How an integer option treats a new value.
#[derive(Clone, Copy)]
enum Rule {
    /// Any value but 0 becomes 1.
    Flag,
    Any,
    /// Other values fail with `EINVAL`.
    Range(i32, i32),
    /// A byte, or -1 for the default.
    ByteOrDefault,
    /// The value is limited to `rmem_max` or `wmem_max`, doubled, and raised to a minimum.
    Buffer,
}

/// Returns the default and the rule of an integer option, or `None` if it is not supported.
fn describe(level: u32, name: u32) -> Option<(i32, Rule)> {
    Some(match (level, name) {
        (SOL_SOCKET, SO_REUSEADDR | SO_REUSEPORT | SO_BROADCAST | SO_KEEPALIVE | SO_OOBINLINE | SO_DONTROUTE)
        | (SOL_SOCKET, SO_PASSCRED | SO_PASSSEC | SO_TIMESTAMP | SO_TIMESTAMPNS | SO_DEBUG | SO_NO_CHECK)
        | (SOL_IP, IP_PKTINFO | IP_RECVERR | IP_RECVTTL | IP_RECVTOS | IP_RECVORIGDSTADDR | IP_FREEBIND)
        | (SOL_IP, IP_BIND_ADDRESS_NO_PORT | IP_RETOPTS)
        | (SOL_IPV6, IPV6_V6ONLY | IPV6_RECVERR | IPV6_RECVPKTINFO | IPV6_RECVHOPLIMIT | IPV6_RECVTCLASS)
        | (SOL_IPV6, IPV6_RECVORIGDSTADDR | IPV6_FREEBIND | IPV6_DONTFRAG | IPV6_2292HOPLIMIT)
        | (SOL_TCP, TCP_NODELAY | TCP_CORK | TCP_INQ | TCP_THIN_LINEAR_TIMEOUTS)
        | (SOL_SOCKET, SO_RXQ_OVFL)
        | (SOL_UDP, UDP_CORK | UDP_GRO)
        | (SOL_NETLINK, NETLINK_EXT_ACK | NETLINK_CAP_ACK | NETLINK_NO_ENOBUFS) => (0, Rule::Flag),
        (SOL_IP, IP_MULTICAST_LOOP | IP_MULTICAST_ALL)
        | (SOL_IPV6, IPV6_MULTICAST_LOOP | IPV6_MULTICAST_ALL)
        | (SOL_TCP, TCP_QUICKACK) => (1, Rule::Flag),
        (SOL_SOCKET, SO_SNDBUF | SO_RCVBUF) => (BUFFER_BYTES, Rule::Buffer),
        (SOL_SOCKET, SO_PRIORITY | SO_MARK) | (SOL_IP, IP_TOS) | (SOL_TCP, TCP_DEFER_ACCEPT | TCP_NOTSENT_LOWAT) => {
            (0, Rule::Any)
        }
        (SOL_SOCKET, SO_RCVLOWAT) => (1, Rule::Any),
        (SOL_SOCKET, SO_INCOMING_CPU) => (-1, Rule::Any),
        (SOL_SOCKET, SO_BUSY_POLL)
        | (SOL_IPV6, IPV6_MTU | IPV6_MULTICAST_IF)
        | (SOL_TCP, TCP_USER_TIMEOUT | TCP_FASTOPEN | TCP_WINDOW_CLAMP) => (0, Rule::Range(0, i32::MAX)),
        (SOL_IP, IP_TTL) | (SOL_IPV6, IPV6_UNICAST_HOPS) => (DEFAULT_HOP_LIMIT, Rule::ByteOrDefault),
        (SOL_IP, IP_MULTICAST_TTL) | (SOL_IPV6, IPV6_MULTICAST_HOPS) => (1, Rule::ByteOrDefault),
        (SOL_IPV6, IPV6_TCLASS) => (0, Rule::ByteOrDefault),
        (SOL_IP, IP_MTU_DISCOVER) | (SOL_IPV6, IPV6_MTU_DISCOVER) => {
            (IP_PMTUDISC_WANT as i32, Rule::Range(0, IP_PMTUDISC_OMIT as i32))
        }
        (SOL_UDP, UDP_SEGMENT) => (0, Rule::Range(0, u16::MAX.into())),
        (SOL_TCP, TCP_MAXSEG) => (1460, Rule::Range(0, MAX_SHORT)),
        (SOL_TCP, TCP_KEEPIDLE) => (7200, Rule::Range(1, MAX_SHORT)),
        (SOL_TCP, TCP_KEEPINTVL) => (75, Rule::Range(1, MAX_SHORT)),
        (SOL_TCP, TCP_KEEPCNT) => (9, Rule::Range(1, i8::MAX.into())),
        (SOL_TCP, TCP_SYNCNT) => (6, Rule::Range(1, i8::MAX.into())),
        (SOL_TCP, TCP_LINGER2) => (60, Rule::Any),
        _ => return None,
    })
}

/// The options of one socket. An accepted socket starts with those of its listener.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Options {
    /// The integer options that were set, by level and name.
    integers: BTreeMap<(u32, u32), i32>,
    /// `SO_RCVLOWAT` if it is above 1, and otherwise 0. Every read looks at it.
    low_water: usize,
    /// `SO_SNDBUF` and `SO_RCVBUF`, if they were set. Every local send looks at them.
    send_buffer_bytes: Option<u32>,
    receive_buffer_bytes: Option<u32>,
    /// `SO_BINDTODEVICE`: the index of the only interface that the socket uses, or 0.
    pub(crate) device: u32,
    /// `SO_MAX_PACING_RATE` in bytes a second, if it was set.
    pub(crate) max_pacing_rate: Option<u64>,
    /// `IP_MULTICAST_IF`: an interface index and a source address, or zeros.
    pub(crate) multicast_interface: u32,
    pub(crate) multicast_source: [u8; 4],
    /// `ICMP_FILTER` or `ICMPV6_FILTER`: a bit for each message type that a raw socket does not get.
    pub(crate) icmp_filter: [u8; 32],
    pub(crate) linger: Linger,
    pub(crate) receive_timeout_ns: Option<u64>,
    pub(crate) send_timeout_ns: Option<u64>,
}

impl Options {
    /// Returns `None` if there is no such integer option.
    pub(crate) fn get(&self, level: u32, name: u32) -> Option<i32> {
        self.integers.get(&(level, name)).copied().or_else(|| Some(describe(level, name)?.0))
    }

    /// Returns whether a flag that is off by default has been set.
    pub(crate) fn is_on(&self, level: u32, name: u32) -> bool {
        self.integers.get(&(level, name)).is_some_and(|&value| value != 0)
    }

    /// Returns the hop limit and the traffic class of packets to `to`.
    pub(super) fn ip_fields(&self, to: Ip) -> (u8, u8) {
        let (level, names) = match (to.is_v4(), to.is_multicast()) {
            (true, false) => (SOL_IP, [IP_TTL, IP_TOS]),
            (true, true) => (SOL_IP, [IP_MULTICAST_TTL, IP_TOS]),
            (false, false) => (SOL_IPV6, [IPV6_UNICAST_HOPS, IPV6_TCLASS]),
            (false, true) => (SOL_IPV6, [IPV6_MULTICAST_HOPS, IPV6_TCLASS]),
        };
        names.map(|name| self.get(level, name).unwrap_or(0) as u8).into()
    }

    /// Returns the limit in bytes a second. As on Linux, 0 and the largest value are none.
    pub(super) fn pacing_rate(&self) -> Option<NonZeroU64> {
        self.max_pacing_rate.filter(|&rate| rate != u64::MAX).and_then(NonZeroU64::new)
    }

    pub(super) fn allows_interface(&self, index: u32) -> bool {
        self.device == 0 || self.device == index
    }

    pub(super) fn wants_errors(&self, to: Ip) -> bool {
        if to.is_v4() { self.is_on(SOL_IP, IP_RECVERR) } else { self.is_on(SOL_IPV6, IPV6_RECVERR) }
    }

    pub(super) fn blocks_icmp_type(&self, kind: u8) -> bool {
        self.icmp_filter[usize::from(kind / 8)] & 1 << (kind % 8) != 0
    }

    pub(crate) fn low_water(&self) -> usize {
        self.low_water
    }

    pub(super) fn send_buffer_bytes(&self) -> Option<usize> {
        self.send_buffer_bytes.map(|bytes| bytes as usize)
    }

    pub(super) fn receive_buffer_bytes(&self) -> Option<usize> {
        self.receive_buffer_bytes.map(|bytes| bytes as usize)
    }

    /// Returns whether `close` resets the connection.
    pub(crate) fn aborts_on_close(&self) -> bool {
        self.linger.is_on != 0 && self.linger.seconds == 0
    }

    pub(crate) fn set(&mut self, level: u32, name: u32, value: i32) -> Result<(), Errno> {
        let (default, rule) = describe(level, name).ok_or(Errno::ENOPROTOOPT)?;
        let value = match (level, name, rule) {
            (SOL_SOCKET, SO_RCVLOWAT, _) => {
                let value = if value < 0 { i32::MAX } else { value.max(1) };
                self.low_water = if value > 1 { value as usize } else { 0 };
                value
            }
            (SOL_IP, IP_TOS, _) => value & MAX_BYTE,
            (SOL_IP, IP_TTL, _) if value == 0 => return Err(Errno::EINVAL),
            (SOL_IPV6, IPV6_MTU, _) if (1..IPV6_MIN_MTU as i32).contains(&value) => return Err(Errno::EINVAL),
            (SOL_SOCKET, SO_TIMESTAMP | SO_TIMESTAMPNS, _) => {
                // The two exclude each other.
                self.integers.retain(|&key, _| !matches!(key, (SOL_SOCKET, SO_TIMESTAMP | SO_TIMESTAMPNS)));
                i32::from(value != 0)
            }
            (.., Rule::Flag) => i32::from(value != 0),
            (.., Rule::Any) => value,
            (.., Rule::Range(min, max)) if (min..=max).contains(&value) => value,
            (.., Rule::ByteOrDefault) if value == -1 => default,
            (.., Rule::ByteOrDefault) if (0..=MAX_BYTE).contains(&value) => value,
            (.., Rule::Buffer) => {
                self.force_buffer(name, (value as u32).min(MAX_BUFFER_BYTES as u32) as i32);
                return Ok(());
            }
            _ => return Err(Errno::EINVAL),
        };
        self.integers.insert((level, name), value);
        Ok(())
    }

    /// Sets the idle time, the interval and the count of keep-alive probes for which a kernel parameter has a value.
    pub(crate) fn set_keepalive_defaults(&mut self, values: [Option<i32>; 3]) {
        for (name, value) in [TCP_KEEPIDLE, TCP_KEEPINTVL, TCP_KEEPCNT].into_iter().zip(values) {
            if let Some(value) = value {
                // An invalid value leaves Linux's default.
                let _ = self.set(SOL_TCP, name, value);
            }
        }
    }

    /// `SO_SNDBUFFORCE` and `SO_RCVBUFFORCE`, which set the option `name` without the upper limit.
    pub(crate) fn force_buffer(&mut self, name: u32, value: i32) {
        let (field, min) = match name {
            SO_SNDBUF => (&mut self.send_buffer_bytes, MIN_SEND_BUFFER),
            _ => (&mut self.receive_buffer_bytes, MIN_RECEIVE_BUFFER),
        };
        let bytes = (value.clamp(0, i32::MAX / 2) * 2).max(min);
        *field = Some(bytes as u32);
        self.integers.insert((SOL_SOCKET, name), bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_value_leaves_the_option_unchanged() {
        let mut options = Options::default();
        assert_eq!(options.set(SOL_IP, IP_TTL, 9), Ok(()));
        assert_eq!(options.set(SOL_IP, IP_TTL, 256), Err(Errno::EINVAL));
        assert_eq!(options.get(SOL_IP, IP_TTL), Some(9));
        assert_eq!(options.set(SOL_IP, IP_TTL, -1), Ok(()));
        assert_eq!(options.get(SOL_IP, IP_TTL), Some(DEFAULT_HOP_LIMIT));
    }
}
