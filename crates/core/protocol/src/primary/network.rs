//! The primary's view of the *service network*, over which clients reach the workload.
//!
//! The host probes the network. A host whose link or disk is faulty counts as one without it, because it could not
//! serve clients either. `peer` tracks the same state for each backup.

use super::{Primary, State};
use crate::types::HostTime;

/// Reachability of the service network from this host.
#[derive(Clone, Hash, Debug)]
pub(super) struct NetworkState {
    pub(super) reachable: bool,
    /// When `reachable` last changed.
    changed_at: HostTime,
}

impl NetworkState {
    pub(super) fn new(now: HostTime) -> Self {
        Self { reachable: true, changed_at: now }
    }
}

impl Primary {
    /// Records whether this host can reach the service network.
    pub fn handle_network(&mut self, now: HostTime, reachable: bool) {
        if self.network.reachable != reachable {
            self.network.reachable = reachable;
            self.network.changed_at = now;
            if let State::Claiming(claim) = &mut self.state
                && reachable
            {
                claim.end_delay(now);
            }
        }
        self.check_invariants();
    }

    pub(crate) fn has_network(&self) -> bool {
        self.network.reachable
    }

    /// Returns whether the primary should hand over: it has lost the service network for the configured
    /// timeout, and a backup can reach that network.
    #[must_use]
    pub fn wants_handover(&self, now: HostTime) -> bool {
        let lost = !self.network.reachable
            && self.config.network_loss_timeout.is_some_and(|timeout| now.since(self.network.changed_at) >= timeout);
        lost && self.peers.iter().any(|peer| peer.has_network) && matches!(self.state, State::Primary)
    }

    /// Returns whether a handover to the backup `to`, or to any backup, would take the workload away from its clients.
    #[must_use]
    pub fn would_lose_network(&self, to: Option<crate::PeerId>) -> bool {
        let mut successors = self.peers.iter().filter(|peer| to.is_none_or(|to| peer.id == to));
        self.network.reachable && successors.all(|peer| !peer.has_network)
    }
}
