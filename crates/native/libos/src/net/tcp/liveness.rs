//! Decides when a TCP connection probes a silent peer, and when it gives up.
//!
//! Source: tcp(7), `TCP_KEEPIDLE` to `TCP_USER_TIMEOUT`; RFC 9293, section 3.8.4; RFC 5482.

use crate::net::ip::SECOND;
use serde::{Deserialize, Serialize};

/// How long Linux retransmits to a silent peer with the default `tcp_retries2`.
const RETRANSMISSION_TIMEOUT: u64 = 925 * SECOND;
/// How long a connection without a socket may go without progress, and wait for the peer's FIN.
const ORPHAN_TIMEOUT: u64 = 120 * SECOND;
const FIN_TIMEOUT: u64 = 60 * SECOND;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct KeepAlive {
    pub(crate) idle_ns: u64,
    pub(crate) interval_ns: u64,
    pub(crate) count: u8,
}

pub(super) enum Verdict {
    Probe,
    GiveUp,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Liveness {
    pub(super) keep_alive: Option<KeepAlive>,
    pub(super) user_timeout_ns: Option<u64>,
    pub(super) is_orphan: bool,
    /// When the last segment arrived.
    pub(super) heard_at: u64,
    /// When the peer last acknowledged data, or the wait for an acknowledgement began.
    progress_at: u64,
    is_waiting: bool,
    /// The unanswered keep-alive probes, and when the last one was sent.
    pub(super) probes: u8,
    probed_at: u64,
}

impl Liveness {
    pub(super) fn record_segment(&mut self, now: u64) {
        self.heard_at = now;
        self.probes = 0;
    }

    /// Records whether the peer has just acknowledged data, and whether more waits for that.
    pub(super) fn record_progress(&mut self, now: u64, has_advanced: bool, is_waiting: bool) {
        if has_advanced || (is_waiting && !self.is_waiting) {
            self.progress_at = now;
        }
        self.is_waiting = is_waiting;
    }

    /// Does not count `pause` against the peer. The clock jumps after a failover or a suspension.
    pub(super) fn skip(&mut self, pause: u64, now: u64) {
        self.progress_at = self.progress_at.saturating_add(pause).min(now);
    }

    pub(super) fn poll_timeout(&self) -> Option<u64> {
        let (since, delay) = match (self.is_waiting, self.user_timeout_ns) {
            (true, Some(timeout)) => (self.progress_at, timeout),
            (true, None) if self.is_orphan => (self.progress_at, ORPHAN_TIMEOUT),
            // A peer that keeps its window closed is alive as long as it responds.
            (true, None) => (self.progress_at.max(self.heard_at), RETRANSMISSION_TIMEOUT),
            (false, _) if self.is_orphan => (self.progress_at, FIN_TIMEOUT),
            (false, _) if self.probes == 0 => (self.heard_at, self.keep_alive?.idle_ns),
            (false, _) => (self.probed_at, self.keep_alive?.interval_ns),
        };
        Some(since.saturating_add(delay))
    }

    pub(super) fn handle_timeout(&mut self, now: u64) -> Option<Verdict> {
        self.poll_timeout().filter(|&time| time <= now)?;
        let Some(keep_alive) = self.keep_alive else {
            return Some(Verdict::GiveUp);
        };
        if self.is_waiting || self.is_orphan {
            return Some(Verdict::GiveUp);
        }
        let is_over = match self.user_timeout_ns {
            Some(timeout) => self.probes > 0 && now - self.heard_at >= timeout,
            None => self.probes >= keep_alive.count,
        };
        self.probes = self.probes.saturating_add(1);
        self.probed_at = now;
        Some(if is_over { Verdict::GiveUp } else { Verdict::Probe })
    }
}
