//! Fences block outputs that are already queued for I/O when this replica may no longer be the primary. An I/O worker
//! checks its fence before each operation, so a replaced primary completes at most the operation in progress.
//!
//! ```text
//!  Open ── this replica may be replaced ──► Held ── election won ──► Open
//!    └──── workload exited or election lost ────► Closed
//! ```
//!
//! An open fence also blocks after the *lease* has expired. The lease is the period in which the backup cannot have
//! taken over. This check is needed because, when a suspended process resumes, its I/O threads may run before the
//! replication loop has noticed the pause.
//!
//! The host keeps one fence for each resource that it shares with the other replica, and updates all of them from
//! [`crate::HostIo::hold_fences`], [`crate::HostIo::open_fences`] and [`crate::HostIo::set_lease`]. `pollux-protocol`
//! computes the lease.

use pollux_protocol::HostTime;

/// A lease that never expires.
const NO_EXPIRY: HostTime = HostTime(u64::MAX);

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum State {
    Open,
    Held,
    Closed,
}

/// Whether an operation may start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FenceStatus {
    /// The operation may start.
    Open,
    /// Wait until the fence is opened.
    Held,
    /// Wait until the replication loop renews the lease.
    LeaseExpired,
    /// No operation may start again.
    Closed,
}

/// Guards a queue of I/O to a shared resource.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Fence {
    state: State,
    /// Time before which no other replica can have taken over.
    lease_expiry: HostTime,
}

impl Default for Fence {
    /// Returns an open fence with an unlimited lease, because no other replica can own the resource yet.
    fn default() -> Self {
        Self { state: State::Open, lease_expiry: NO_EXPIRY }
    }
}

impl Fence {
    /// Blocks new operations, because another replica may now become the primary.
    pub fn hold(&mut self) {
        self.set_state(State::Held);
    }

    /// Allows operations, because this replica is the primary.
    pub fn open(&mut self) {
        self.set_state(State::Open);
    }

    /// Blocks all operations permanently.
    pub fn close(&mut self) {
        self.set_state(State::Closed);
    }

    /// Changes the state, unless the fence is closed.
    fn set_state(&mut self, to: State) {
        if self.state != State::Closed {
            self.state = to;
        }
    }

    /// Sets the lease expiry. The replication loop calls this after it has applied any state change to the
    /// fence.
    pub fn set_lease(&mut self, until: HostTime) {
        self.lease_expiry = until;
    }

    /// Removes the lease limit after the replication loop has exited cleanly and no longer renews it.
    pub fn set_unlimited_lease(&mut self) {
        self.lease_expiry = NO_EXPIRY;
    }

    /// Returns whether an operation may start at `now`.
    #[must_use]
    pub fn status(&self, now: HostTime) -> FenceStatus {
        match self.state {
            State::Closed => FenceStatus::Closed,
            State::Held => FenceStatus::Held,
            // Queued outputs may leave only while the lease is valid.
            State::Open if now >= self.lease_expiry => FenceStatus::LeaseExpired,
            State::Open => FenceStatus::Open,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use core::time::Duration;

    const NOW: HostTime = HostTime(1_000);

    #[test]
    fn held_fence_blocks_until_opened() {
        let mut fence = Fence::default();
        assert_eq!(fence.status(NOW), FenceStatus::Open, "a new fence is open");
        fence.hold();
        assert_eq!(fence.status(NOW), FenceStatus::Held);
        fence.set_unlimited_lease();
        assert_eq!(fence.status(NOW), FenceStatus::Held, "a lease does not open a held fence");
        fence.open();
        assert_eq!(fence.status(NOW), FenceStatus::Open);
    }

    #[test]
    fn open_fence_blocks_after_lease_expiry() {
        let mut fence = Fence::default();
        let far_future = HostTime(u64::MAX - 1);
        assert_eq!(fence.status(far_future), FenceStatus::Open, "a new fence has an unlimited lease");
        fence.set_lease(NOW);
        assert_eq!(fence.status(HostTime(NOW.0 - 1)), FenceStatus::Open);
        assert_eq!(fence.status(NOW), FenceStatus::LeaseExpired);
        fence.set_lease(NOW.after(Duration::from_nanos(1)));
        assert_eq!(fence.status(NOW), FenceStatus::Open, "a renewed lease unblocks the fence");
        fence.set_unlimited_lease();
        assert_eq!(fence.status(far_future), FenceStatus::Open);
    }

    #[test]
    fn closed_fence_stays_closed() {
        let mut fence = Fence::default();
        fence.close();
        fence.open();
        fence.set_unlimited_lease();
        assert_eq!(fence.status(NOW), FenceStatus::Closed);
        fence.hold();
        assert_eq!(fence.status(NOW), FenceStatus::Closed);
    }
}
