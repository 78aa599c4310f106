//! Output fencing: blocks writes to shared disks and networks while the other replica may have become primary.
//!
//! This is the state machine of `pollux_replication::fence` behind a mutex, driven by the host's clock. Writes are allowed
//! only during a lease, the period in which the peer cannot have taken over yet. Writer threads call
//! [`Fence::wait_until_open`] before each operation, and the replication loop calls [`Fence::is_open`].

use crate::clock;
use pollux_replication::HostTime;
use pollux_replication::fence::{self, FenceStatus};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How often a blocked thread checks for a renewed lease. Renewals happen in every iteration of the
/// replication loop, so they do not signal the condition variable.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Blocks output to a shared resource while the other replica may have taken over.
#[derive(Debug, Default)]
pub struct Fence {
    state: Mutex<fence::Fence>,
    changed: Condvar,
}

impl Fence {
    /// Blocks new operations until [`Fence::open`], because the other replica may now win the primary election.
    pub fn hold(&self) {
        self.state().hold();
        self.changed.notify_all();
    }

    /// Allows operations again, after this replica has won the primary election.
    pub fn open(&self) {
        self.state().open();
        self.changed.notify_all();
    }

    /// Closes the fence permanently.
    pub fn close(&self) {
        self.state().close();
        self.changed.notify_all();
    }

    /// Extends the lease to `until`. The replication loop calls this after each iteration, once it has
    /// updated the fence.
    pub fn set_lease(&self, until: HostTime) {
        self.state().set_lease(until);
    }

    /// Makes the lease permanent. Called on an orderly exit, after which the replication loop renews no
    /// lease.
    pub fn set_lease_forever(&self) {
        self.state().set_unlimited_lease();
    }

    /// Returns whether an operation may start now.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.state().status(clock::now()) == FenceStatus::Open
    }

    /// Blocks until an operation may start. Returns false if the fence is closed permanently.
    pub fn wait_until_open(&self) -> bool {
        let mut state = self.state();
        loop {
            state = match state.status(clock::now()) {
                FenceStatus::Open => return true,
                FenceStatus::Closed => return false,
                FenceStatus::Held => self.changed.wait(state).unwrap_or_else(PoisonError::into_inner),
                FenceStatus::LeaseExpired => {
                    let result = self.changed.wait_timeout(state, LEASE_POLL_INTERVAL);
                    result.unwrap_or_else(PoisonError::into_inner).0
                }
            }
        }
    }

    /// Locks the state. The lock is never held during I/O.
    fn state(&self) -> MutexGuard<'_, fence::Fence> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn closed_fence_cannot_be_reopened() {
        let fence = Fence::default();
        assert!(fence.wait_until_open());
        fence.close();
        fence.open();
        assert!(!fence.wait_until_open());
    }

    /// Spawns a thread that waits at the fence and returns whether it passed.
    fn spawn_waiter(fence: &Arc<Fence>) -> std::thread::JoinHandle<bool> {
        let fence = fence.clone();
        std::thread::spawn(move || fence.wait_until_open())
    }

    #[test]
    fn expired_lease_blocks_until_renewed() {
        let fence = Arc::new(Fence::default());
        fence.set_lease(HostTime(0));
        let thread = spawn_waiter(&fence);
        std::thread::sleep(4 * LEASE_POLL_INTERVAL);
        assert!(!thread.is_finished(), "an expired lease must block");
        fence.set_lease_forever();
        assert!(thread.join().expect("join the thread"), "a renewed lease must unblock");
    }

    #[test]
    fn held_fence_blocks_until_opened_or_closed() {
        for (opens, passes) in [(true, true), (false, false)] {
            let fence = Arc::new(Fence::default());
            fence.hold();
            let thread = spawn_waiter(&fence);
            std::thread::sleep(2 * LEASE_POLL_INTERVAL);
            assert!(!thread.is_finished(), "a held fence must block");
            if opens {
                fence.open()
            } else {
                fence.close()
            }
            assert_eq!(thread.join().expect("join the thread"), passes);
        }
    }
}
