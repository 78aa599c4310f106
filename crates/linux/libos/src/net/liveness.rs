//! Decides when a TCP connection probes a silent peer, and when it gives up.
//!
//! Source: tcp(7), `TCP_KEEPIDLE` to `TCP_USER_TIMEOUT`; RFC 9293, section 3.8.4; RFC 5482.

use crate::net::options::Options;
use linux_raw_sys::net::{
    SO_KEEPALIVE, SOL_SOCKET, SOL_TCP, TCP_KEEPCNT, TCP_KEEPIDLE, TCP_KEEPINTVL, TCP_USER_TIMEOUT,
};
use pollux_types::VirtTime;

const NS_PER_MS: u64 = 1_000_000;
const NS_PER_SECOND: u64 = 1000 * NS_PER_MS;
/// How long Linux retransmits to a silent peer with the default `tcp_retries2`.
const RETRANSMISSION_TIMEOUT_NS: u64 = 925 * NS_PER_SECOND;

#[derive(Clone, Copy, Debug)]
struct KeepAlive {
    idle_ns: u64,
    interval_ns: u64,
    count: u64,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Liveness {
    keep_alive: Option<KeepAlive>,
    user_timeout_ns: Option<u64>,
    /// When the last segment arrived, or keep-alive was turned on.
    heard_at: VirtTime,
    /// Since when the peer has left data unacknowledged without acknowledging any.
    stalled_at: Option<VirtTime>,
}

fn after(time: VirtTime, ns: u64) -> VirtTime {
    VirtTime(time.0.saturating_add(ns))
}

impl Liveness {
    pub(super) fn configure(&mut self, options: &Options, now: VirtTime) {
        let get = |name| options.get(SOL_TCP, name).unwrap_or(0) as u64;
        let old = core::mem::replace(
            &mut self.keep_alive,
            options.is_on(SOL_SOCKET, SO_KEEPALIVE).then(|| KeepAlive {
                idle_ns: get(TCP_KEEPIDLE) * NS_PER_SECOND,
                interval_ns: get(TCP_KEEPINTVL) * NS_PER_SECOND,
                count: get(TCP_KEEPCNT),
            }),
        );
        // A peer that has not been probed yet must get its full time to answer.
        if self.keep_alive.map(|new| new.idle_ns) != old.map(|old| old.idle_ns) {
            self.heard_at = now;
        }
        self.user_timeout_ns = Some(get(TCP_USER_TIMEOUT) * NS_PER_MS).filter(|&ns| ns > 0);
    }

    pub(super) fn record_segment(&mut self, now: VirtTime) {
        self.heard_at = now;
    }

    /// Records whether the peer has just acknowledged data, and whether more is outstanding.
    pub(super) fn record_progress(&mut self, now: VirtTime, has_advanced: bool, has_outstanding: bool) {
        self.stalled_at = has_outstanding.then(|| self.stalled_at.filter(|_| !has_advanced).unwrap_or(now));
    }

    /// Returns the time between probes, in nanoseconds, if the peer must be probed now.
    ///
    /// The clock jumps after a failover or a suspension. Probing then starts anew, so that no connection ends unprobed.
    pub(super) fn probe_interval(&mut self, now: VirtTime, is_probing: bool) -> Option<u64> {
        let keep_alive = self.keep_alive.filter(|keep_alive| now >= after(self.heard_at, keep_alive.idle_ns))?;
        if !is_probing {
            self.heard_at = VirtTime(now.0.saturating_sub(keep_alive.idle_ns));
        }
        Some(keep_alive.interval_ns)
    }

    /// Returns when the connection fails with `ETIMEDOUT`, unless the peer answers.
    pub(super) fn deadline(&self) -> Option<VirtTime> {
        match (self.stalled_at, self.user_timeout_ns) {
            (Some(stalled_at), Some(timeout_ns)) => Some(after(stalled_at, timeout_ns)),
            (Some(stalled_at), None) => Some(after(stalled_at.max(self.heard_at), RETRANSMISSION_TIMEOUT_NS)),
            (None, timeout_ns) => self.keep_alive.map(|KeepAlive { idle_ns, interval_ns, count }| {
                let all_probes_ns = idle_ns + interval_ns * count;
                after(self.heard_at, timeout_ns.map_or(all_probes_ns, |ns| ns.max(idle_ns + interval_ns)))
            }),
        }
    }

    /// Returns when the connection must be polled to start probing or to give up.
    pub(super) fn next_event(&self, now: VirtTime) -> Option<VirtTime> {
        let first_probe = self.keep_alive.map(|keep_alive| after(self.heard_at, keep_alive.idle_ns));
        first_probe.filter(|&at| at > now).into_iter().chain(self.deadline()).min()
    }
}
