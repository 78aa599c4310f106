//! The kernel parameters that the machine config can set. They do not change while the machine runs.
//!
//! Source: proc_sys_kernel(5), ip(7), icmp(7), tcp(7), ipv6(7).

use crate::config::LibosConfig;
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use serde::{Deserialize, Serialize};

/// The most System V objects of one kind.
const MAX_IPC_OBJECTS: u64 = 32_000;
/// The most semaphores in all sets. Linux's default is far higher.
pub(crate) const MAX_SEMAPHORES: u64 = 1 << 20;

/// `kernel.sem`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct SemaphoreLimits {
    pub(crate) semmsl: usize,
    pub(crate) semmns: usize,
    pub(crate) semopm: usize,
    pub(crate) semmni: usize,
}

/// The values in effect. Those that bound the memory of the library OS are limited to what it supports.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Sysctls {
    pub(crate) somaxconn: usize,
    pub(crate) unprivileged_port_start: u16,
    pub(crate) local_ports: RangeInclusive<u16>,
    /// The groups that may create ping sockets. The default is Docker's.
    pub(crate) ping_groups: RangeInclusive<u32>,
    /// `tcp_keepalive_time`, `tcp_keepalive_intvl` and `tcp_keepalive_probes`, if they are set.
    pub(crate) keepalive: [Option<i32>; 3],
    pub(crate) has_ipv6_on_loopback: bool,
    pub(crate) has_ipv6_on_nic: bool,
    pub(crate) shmmax: u64,
    /// In pages.
    pub(crate) shmall: Option<u64>,
    pub(crate) shmmni: usize,
    pub(crate) msgmax: u64,
    pub(crate) msgmnb: u64,
    pub(crate) msgmni: usize,
    pub(crate) semaphores: SemaphoreLimits,
    #[serde(with = "serde_bytes")]
    pub(crate) domain_name: Vec<u8>,
}

impl Sysctls {
    pub(crate) fn new(config: &LibosConfig) -> Self {
        let field = |name: &str, index| config.sysctls.get(name)?.split_whitespace().nth(index)?.parse::<u64>().ok();
        let bounded = |name, index, default, max| field(name, index).unwrap_or(default).min(max);
        let port = |name, index, default| bounded(name, index, default, u16::MAX.into()) as u16;
        let is_set = |name| field(name, 0).is_some_and(|value| value != 0);
        let first_port = port("net.ipv4.ip_local_port_range", 0, 32768).max(1);
        let last_port = port("net.ipv4.ip_local_port_range", 1, 60999).max(first_port);
        let ping_group = |index, default| bounded("net.ipv4.ping_group_range", index, default, u32::MAX.into()) as u32;
        let keepalive =
            ["net.ipv4.tcp_keepalive_time", "net.ipv4.tcp_keepalive_intvl", "net.ipv4.tcp_keepalive_probes"];
        let has_ipv6 = !is_set("net.ipv6.conf.all.disable_ipv6");
        Self {
            somaxconn: bounded("net.core.somaxconn", 0, 4096, i32::MAX as u64) as usize,
            unprivileged_port_start: port("net.ipv4.ip_unprivileged_port_start", 0, 0),
            local_ports: first_port..=last_port,
            ping_groups: ping_group(0, 0)..=ping_group(1, i32::MAX as u64),
            keepalive: keepalive.map(|name| field(name, 0)?.try_into().ok()),
            has_ipv6_on_loopback: has_ipv6 && !is_set("net.ipv6.conf.lo.disable_ipv6"),
            has_ipv6_on_nic: has_ipv6
                && !is_set("net.ipv6.conf.default.disable_ipv6")
                && !is_set("net.ipv6.conf.eth0.disable_ipv6"),
            shmmax: bounded("kernel.shmmax", 0, config.max_memory, config.max_memory),
            shmall: field("kernel.shmall", 0),
            shmmni: bounded("kernel.shmmni", 0, 4096, MAX_IPC_OBJECTS) as usize,
            msgmax: bounded("kernel.msgmax", 0, 8192, (config.max_memory / 8).min(i32::MAX as u64)),
            msgmnb: bounded("kernel.msgmnb", 0, 16_384, i32::MAX as u64),
            msgmni: bounded("kernel.msgmni", 0, MAX_IPC_OBJECTS, MAX_IPC_OBJECTS) as usize,
            semaphores: SemaphoreLimits {
                semmsl: bounded("kernel.sem", 0, 32_000, 32_000) as usize,
                semmns: bounded("kernel.sem", 1, MAX_SEMAPHORES, MAX_SEMAPHORES) as usize,
                semopm: bounded("kernel.sem", 2, 500, 32_000) as usize,
                semmni: bounded("kernel.sem", 3, MAX_IPC_OBJECTS, MAX_IPC_OBJECTS) as usize,
            },
            domain_name: config
                .sysctls
                .get("kernel.domainname")
                .map_or("(none)", |name| name)
                .bytes()
                .take(64)
                .collect(),
        }
    }
}
