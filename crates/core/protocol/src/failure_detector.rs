//! Timeout-based failure detection, driven by ticks (Scales et al. 2010, 2.3).
//!
//! Liveness is judged apart from progress. A peer is *alive* while anything arrives from it: a message, a part of one,
//! or a keepalive, which its host sends while its replication loop is busy. Only a complete message shows that the loop
//! runs. Other signs of life therefore postpone the failure only up to the stall timeout, and never extend a lease.
//!
//! A monitor that was itself not scheduled must not blame its peer (Dadgar et al., *Lifeguard*, DSN 2018). The time
//! between two ticks does not count if the second is late. The number of such pauses is limited until the next sign of
//! life, so that a persistently slow process still detects a dead peer.
//!
//! After a pause, the primary releases outputs only within its *lease*: the period in which the backup cannot yet have
//! timed out (see `peer`).

use crate::types::{HostTime, ProtocolConfig};
use core::time::Duration;

/// How many pauses of this process may postpone the failure of a silent peer.
const MAX_PAUSES: u8 = 3;

/// Monitors incoming traffic from one peer, and detects pauses of this process.
#[derive(Clone, Hash, Debug)]
pub(crate) struct FailureDetector {
    failure_timeout: Duration,
    /// How long after the last complete message other signs of life still count.
    stall_timeout: Duration,
    /// A longer time between two ticks is a pause of this process.
    max_tick_interval: Duration,
    /// Time of the peer's last sign of life, moved forward by the pauses since then.
    last_activity_at: HostTime,
    /// When the last complete message was received, moved forward by the time by which ticks were late.
    last_message_at: HostTime,
    last_tick_at: HostTime,
    /// The pauses since the peer's last sign of life.
    pauses: u8,
}

impl FailureDetector {
    /// Creates a detector for a peer that was last heard at `now`. The caller must tick once per heartbeat interval.
    pub(crate) fn new(config: &ProtocolConfig, now: HostTime) -> Self {
        // A backup's heartbeat timer runs slightly longer than the interval.
        let timer_interval = config.heartbeat_interval.saturating_add(config.heartbeat_interval / 8);
        Self {
            failure_timeout: config.failure_timeout,
            stall_timeout: config.stall_timeout,
            max_tick_interval: timer_interval.max(config.failure_timeout / 3),
            last_activity_at: now,
            last_message_at: now,
            last_tick_at: now,
            pauses: 0,
        }
    }

    /// Records the receipt of a complete message of any kind.
    pub(crate) fn handle_received(&mut self, now: HostTime) {
        self.last_activity_at = now;
        self.last_message_at = now;
        self.pauses = 0;
    }

    /// Records a keepalive or a part of a message. Has no effect after the stall timeout without a complete message.
    pub(crate) fn handle_sign_of_life(&mut self, now: HostTime) {
        if now.since(self.last_message_at) < self.stall_timeout {
            self.last_activity_at = self.last_activity_at.max(now);
            self.pauses = 0;
        }
    }

    /// Detects a pause of this process, and postpones the peer's deadline by its length.
    pub(crate) fn handle_tick(&mut self, now: HostTime) {
        let interval = now.since(self.last_tick_at);
        self.last_tick_at = now;
        if interval > self.max_tick_interval && self.pauses < MAX_PAUSES {
            self.pauses += 1;
            self.last_activity_at = self.last_activity_at.after(interval).min(now);
            // Each keepalive allows more pauses, so a part of each must count, or a hung peer would never fail.
            self.last_message_at = self.last_message_at.after(interval - self.max_tick_interval).min(now);
        }
    }

    /// Returns the latest possible expiry of the peer's lease, which starts no later than the last message
    /// received.
    pub(crate) fn peer_lease_expiry(&self) -> HostTime {
        self.last_message_at.after(self.failure_timeout)
    }

    /// Returns the time of the last tick.
    pub(crate) fn last_tick_at(&self) -> HostTime {
        self.last_tick_at
    }

    /// Returns the failure timeout.
    pub(crate) fn failure_timeout(&self) -> Duration {
        self.failure_timeout
    }

    /// Returns when the peer counts as failed if nothing more is received.
    pub(crate) fn deadline(&self) -> HostTime {
        self.last_activity_at.after(self.failure_timeout)
    }
}
