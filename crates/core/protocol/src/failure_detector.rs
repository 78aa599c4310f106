//! Timeout-based failure detection, driven by ticks (Scales et al. 2010, 2.3).
//!
//! A process that was suspended (SIGSTOP, a paused cloud VM) has not read its socket, so the detector grants a grace
//! period after a pause. It does so only once until the peer is heard from again, so that a persistently slow process
//! still detects a dead peer. After a pause, the primary releases outputs only within its *lease*: the period in which
//! the backup cannot yet have timed out (see `peer`).
//!
//! Bytes of an incomplete message also count as signs of life, because a large message takes long on a slow link. They
//! postpone the timeout for a limited time after the last complete message, and never extend a lease.

use crate::types::HostTime;

/// Monitors incoming traffic from one peer, and detects pauses of this process.
#[derive(Clone, Hash, Debug)]
pub(crate) struct FailureDetector {
    failure_timeout_ns: u64,
    /// How long after the last complete message partial data still counts as a sign of life.
    partial_timeout_ns: u64,
    /// Time of the peer's last sign of life.
    last_activity_at: HostTime,
    /// When the last complete message was received.
    last_message_at: HostTime,
    last_tick_at: HostTime,
    /// Whether the grace period has been used since the peer's last sign of life.
    grace_used: bool,
}

impl FailureDetector {
    pub(crate) fn new(failure_timeout_ns: u64, partial_timeout_ns: u64, now: HostTime) -> Self {
        Self {
            failure_timeout_ns,
            partial_timeout_ns,
            last_activity_at: now,
            last_message_at: now,
            last_tick_at: now,
            grace_used: false,
        }
    }

    /// Records the receipt of a complete message of any kind.
    pub(crate) fn handle_received(&mut self, now: HostTime) {
        self.last_activity_at = now;
        self.last_message_at = now;
        self.grace_used = false;
    }

    /// Records the receipt of partial data. Either the peer is alive or its data is still in transit, so it
    /// is too early to declare a failure. Has no effect after `partial_timeout_ns` without a complete
    /// message.
    pub(crate) fn handle_bytes(&mut self, now: HostTime) {
        if now.since(self.last_message_at) < self.partial_timeout_ns {
            self.last_activity_at = self.last_activity_at.max(now);
            self.grace_used = false;
        }
    }

    /// Detects a pause of this process, and then allows half a failure timeout to read the queued messages.
    pub(crate) fn handle_tick(&mut self, now: HostTime) {
        let grace_ns = self.failure_timeout_ns / 2;
        if now.since(self.last_tick_at) > grace_ns && !self.grace_used {
            self.grace_used = true;
            let grace_floor = HostTime(now.0.saturating_sub(self.failure_timeout_ns - grace_ns));
            self.last_activity_at = self.last_activity_at.max(grace_floor);
            self.last_message_at = self.last_message_at.max(grace_floor);
        }
        self.last_tick_at = now;
    }

    /// Returns the latest possible expiry of the peer's lease, which starts no later than the last message
    /// received.
    pub(crate) fn peer_lease_expiry(&self) -> HostTime {
        self.last_message_at.after(self.failure_timeout_ns)
    }

    /// Returns the time of the last tick.
    pub(crate) fn last_tick_at(&self) -> HostTime {
        self.last_tick_at
    }

    /// Returns the failure timeout.
    pub(crate) fn failure_timeout_ns(&self) -> u64 {
        self.failure_timeout_ns
    }

    /// Returns when the peer counts as failed if nothing more is received.
    pub(crate) fn deadline(&self) -> HostTime {
        self.last_activity_at.after(self.failure_timeout_ns)
    }
}
