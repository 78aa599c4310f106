//! The backup's timers, status report and invariant checks.

use super::{Backup, MAX_COMMANDS, State};
use crate::peer::PeerId;
use crate::timer::{Timer, TimerTable};
use crate::types::{HostTime, ProtocolStatus, Role};
use pollux_types::Lsn;

impl Backup {
    /// Returns when [`Backup::handle_tick`] must be called next if no other event occurs.
    #[must_use]
    pub fn next_timeout(&self) -> Option<HostTime> {
        self.timers().next_deadline()
    }

    /// Returns the deadlines of the current state.
    pub(super) fn timers(&self) -> TimerTable {
        let table = TimerTable::default();
        match &self.state {
            State::Joining | State::Backup => {
                table.with(Timer::Heartbeat, self.next_ack_at()).with(Timer::Failure, self.detector.deadline())
            }
            State::Claiming(claim) => table.with(Timer::Claim, claim.next_attempt_at()),
            State::Draining(_) if self.detector.last_tick_at() < self.takeover_not_before => {
                table.with(Timer::Lease, self.takeover_not_before)
            }
            State::Draining(_) | State::Ending | State::Active | State::Halted => table,
        }
    }

    /// Returns the LSN up to which the primary has sent all outputs. Later outputs may or may not have been sent. This
    /// is an LSN because one icount can have several output barriers with events between them.
    #[must_use]
    pub fn released_lsn(&self) -> Lsn {
        self.released_lsn
    }

    /// Returns the ID of the primary.
    #[must_use]
    pub fn primary(&self) -> PeerId {
        self.primary
    }

    /// Returns whether `peer` must see this replica as alive. That ends when this replica stops acknowledging, so that a
    /// primary whose backup cannot reach the arbiter continues after the failure timeout. The replicas of an
    /// exchange see each other as alive while they label their disks.
    #[must_use]
    pub fn is_monitored_by(&self, peer: PeerId) -> bool {
        let is_exchanging = self.followers.contains(&peer) || self.is_successor(peer);
        is_exchanging || (peer == self.primary && self.accepts_records())
    }

    /// Returns the last reported reachability of the service network from this host.
    pub(crate) fn has_network(&self) -> bool {
        self.has_network
    }

    /// Returns this replica's status.
    #[must_use]
    pub fn status(&self) -> ProtocolStatus {
        ProtocolStatus {
            role: match self.state {
                State::Joining => Role::Joining,
                State::Backup => Role::Backup,
                State::Claiming(_) => Role::Claiming,
                State::Draining(_) | State::Ending => Role::Draining,
                State::Active => Role::Unprotected,
                State::Halted => Role::Halted,
            },
            generation: self.generation,
            lsn: self.received_lsn,
            acked: self.executed_lsn,
            buffered_bytes: self.log_bytes,
            share_permille: 1000,
            ..ProtocolStatus::default()
        }
    }

    /// Asserts the invariants that hold between public calls.
    pub(super) fn check_invariants(&self) {
        assert!(self.executed_lsn <= self.received_lsn, "only received records are executed");
        assert!(
            self.log.front().is_none_or(|first| first.lsn == self.executed_lsn.next()),
            "the log starts right after the last executed record"
        );
        assert!(self.log.is_empty() == (self.log_bytes == 0), "the byte count matches the buffered records");
        assert!(!self.ack_due || self.accepts_records(), "only a backup acknowledges");
        assert!(
            !matches!(self.state, State::Active) || self.log.is_empty(),
            "an active replica has replayed its entire log"
        );
        assert!(self.commands.len() <= MAX_COMMANDS, "the command queue is bounded");
    }
}
