//! The grace period after the start of a store, like that of an NFS server (RFC 8881, 8.4.2).
//!
//! Suppose that a primary is cut off, its backup takes over, and the store is then restored from an earlier copy. The store
//! has forgotten the takeover, and would grant that generation again to the old primary, which has waited for it all the
//! time. Nothing in the store shows that. But every restore starts the store's server again, or creates its files again.
//!
//! The rule: a replica defers its claim while the store is younger than both the loss of its peer and [`GRACE_PERIOD`]. In
//! that time the daemons report, the newer primary writes its claim back, and the replaced replica is killed. Its daemon
//! ends the wait earlier if the reports of all hosts show no later generation.

use core::time::Duration;

/// Longer than a daemon waits for a response of the previous server.
pub const GRACE_PERIOD: Duration = Duration::from_secs(15);
/// No takeover and restore fit into a shorter time, so an ordinary failover does not ask for the store's uptime.
const MIN_RESTORE_TIME: Duration = Duration::from_secs(1);

/// Returns the uptime from which a store may decide the claim of a replica that has been `without_peer` for so long.
/// `None` if every store may.
#[must_use]
pub fn required_uptime(without_peer: Duration) -> Option<Duration> {
    if without_peer < MIN_RESTORE_TIME {
        return None;
    }
    Some(GRACE_PERIOD.min(without_peer))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_deferred(without_peer_ms: u64, uptime_ms: u64) -> bool {
        let required = required_uptime(Duration::from_millis(without_peer_ms));
        required.is_some_and(|required| Duration::from_millis(uptime_ms) < required)
    }

    #[test]
    fn only_a_store_that_has_started_during_the_wait_defers_a_claim() {
        assert!(!is_deferred(5, 0), "an ordinary failover just after a restart");
        assert!(!is_deferred(3000, 60_000), "an election in etcd");
        assert!(!is_deferred(600_000, 700_000), "a long partition");
        assert!(is_deferred(3000, 100));
        assert!(is_deferred(600_000, 14_000));
        assert!(!is_deferred(600_000, 15_000));
    }
}
