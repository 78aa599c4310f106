//! The protocol's timers and their deadlines.
//!
//! The table is computed from the current state on demand, so timers never need to be cancelled. Expiry
//! checks and the next tick time use the same table, so they always agree.

use crate::types::HostTime;

/// A protocol timer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Timer {
    /// A heartbeat is due.
    Heartbeat,
    /// The failure timeout of a peer.
    Failure,
    /// A backup in its join needs a heartbeat, or has timed out.
    Join,
    /// The deadline for the backup to take over after a handover.
    Handover,
    /// The next attempt to win the primary election is due.
    Claim,
    /// The old primary can no longer release outputs. Must be the last variant, because [`Timer::COUNT`] depends on it.
    Lease,
}

impl Timer {
    const COUNT: usize = Self::Lease as usize + 1;
}

/// The deadlines of one replica.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TimerTable {
    deadlines: [Option<HostTime>; Timer::COUNT],
}

impl TimerTable {
    /// Sets `timer` to expire at `at`, unless it already has an earlier deadline.
    #[must_use]
    pub(crate) fn with(mut self, timer: Timer, expiry: HostTime) -> Self {
        let deadline = &mut self.deadlines[timer as usize];
        *deadline = Some(deadline.map_or(expiry, |earlier| earlier.min(expiry)));
        self
    }

    /// Returns whether `timer` is set and has expired.
    pub(crate) fn is_expired(&self, timer: Timer, now: HostTime) -> bool {
        self.deadlines[timer as usize].is_some_and(|expiry| now >= expiry)
    }

    /// Returns the earliest deadline.
    pub(crate) fn next_deadline(&self) -> Option<HostTime> {
        self.deadlines.iter().flatten().min().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_expires_at_earliest_deadline() {
        let empty = TimerTable::default();
        assert_eq!(empty.next_deadline(), None);
        assert!(!empty.is_expired(Timer::Claim, HostTime(u64::MAX)));
        let table = empty.with(Timer::Failure, HostTime(7)).with(Timer::Failure, HostTime(9));
        let table = table.with(Timer::Claim, HostTime(8));
        assert_eq!(table.next_deadline(), Some(HostTime(7)));
        assert!(!table.is_expired(Timer::Failure, HostTime(6)) && table.is_expired(Timer::Failure, HostTime(7)));
        assert!(!table.is_expired(Timer::Claim, HostTime(7)) && !table.is_expired(Timer::Heartbeat, HostTime(9)));
    }
}
