//! The primary's run mode, timers, status report and invariant checks.

use super::{MAX_BACKUPS, MAX_COMMANDS, MAX_HELD_BYTES, MAX_HELD_OUTPUTS, Primary, State};
use crate::hold_stats::HoldSummary;
use crate::peer::{Peer, PeerId};
use crate::strategy::Strategy;
use crate::timer::{Timer, TimerTable};
use crate::types::{HostTime, ProtocolStatus, Role, RunMode};

impl Primary {
    /// Returns whether the workload may execute, and with what CPU share.
    #[must_use]
    pub fn run_mode(&self, _now: HostTime) -> RunMode {
        match self.state {
            State::HandingOver(_) | State::Halted => RunMode::Pause,
            // Stay at the point of execution from which the backup may resume.
            State::Claiming(_) if self.handed_over => RunMode::Pause,
            _ if self.is_in_last_round() => RunMode::Pause,
            _ if self.is_window_full() || self.is_gate_full() => RunMode::Pause,
            _ => RunMode::Run { share_permille: self.share_permille().min(self.join_share_permille()) },
        }
    }

    /// Returns whether records wait for the next [`Primary::flush`].
    #[must_use]
    pub fn has_unsent_records(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Returns whether the next [`Primary::flush`] would send records for which neither an output nor the workload waits.
    #[must_use]
    pub fn can_delay_flush(&self) -> bool {
        matches!(self.state, State::Primary)
            && self.config.strategy == Strategy::Lockstep
            && self.joining.is_none()
            && !self.unsent.is_empty()
            && !self.gate.has_unassigned()
            && !self.is_window_full()
    }

    /// Returns whether any backup's send window is full, which pauses the workload.
    pub(super) fn is_window_full(&self) -> bool {
        self.peers.iter().any(|peer| peer.is_window_full(self.config.send_window_bytes))
    }

    /// Returns whether too many outputs are waiting for the backup's acknowledgement, which pauses the workload.
    fn is_gate_full(&self) -> bool {
        self.gate.len() > MAX_HELD_OUTPUTS || self.held_bytes > MAX_HELD_BYTES
    }

    /// Returns when [`Primary::handle_tick`] must be called next if no other event occurs.
    #[must_use]
    pub fn next_timeout(&self) -> Option<HostTime> {
        self.timers().next_deadline()
    }

    /// Returns the deadlines of the current state.
    pub(super) fn timers(&self) -> TimerTable {
        let table = self.join_timers(TimerTable::default());
        let table = self.peers.iter().fold(table, |table, peer| peer.timers(table, &self.config));
        match &self.state {
            State::HandingOver(handover) => table.with(Timer::Handover, handover.deadline),
            State::Claiming(claim) if self.is_retention_confirmed() => {
                table.with(Timer::Claim, claim.next_attempt_at())
            }
            State::Primary | State::Claiming(_) | State::Unprotected | State::Halted => table,
        }
    }

    /// Returns the backups that receive the log, oldest first, excluding one whose join is still in progress.
    pub fn backups(&self) -> impl Iterator<Item = PeerId> {
        self.peers.iter().map(|peer| peer.id)
    }

    /// Returns whether `peer` must see this replica as alive. A backup that was dropped or was asked to take over must not,
    /// unless it will count this replica as its backup.
    #[must_use]
    pub fn is_monitored_by(&self, peer: PeerId) -> bool {
        let is_successor = self.successor.as_ref().is_some_and(|successor| successor.id == peer);
        is_successor || self.backups().any(|backup| backup == peer) || self.is_joining_peer(peer)
    }

    /// Returns this replica's status.
    #[must_use]
    pub fn status(&self) -> ProtocolStatus {
        ProtocolStatus {
            role: match self.state {
                State::Unprotected => Role::Unprotected,
                State::Primary => Role::Primary,
                State::HandingOver(_) => Role::HandingOver,
                State::Claiming(_) => Role::Claiming,
                State::Halted => Role::Halted,
            },
            generation: self.generation,
            lsn: self.lsn,
            acked: self.acked_lsn,
            held_outputs: self.gate.len(),
            released_outputs: self.hold_stats.len(),
            lag: self.lag.lag(),
            lag_steps: self.lag_steps,
            share_permille: self.share_permille(),
            buffered_bytes: self.peers.iter().map(Peer::in_flight_bytes).max().unwrap_or(0),
        }
    }

    /// Returns how long outputs were held. It reads a whole histogram, so it is no part of [`Primary::status`].
    #[must_use]
    pub fn hold_times(&self) -> HoldSummary {
        self.hold_stats.summary()
    }

    /// Asserts the invariants that hold between public calls.
    pub(super) fn check_invariants(&self) {
        for peer in self.peers.iter() {
            peer.check_invariants(self.lsn);
        }
        assert!(self.acked_lsn <= self.lsn, "only written records are acknowledged");
        assert!(self.gate.released_lsn() <= self.lsn, "outputs are released only for written records");
        let has_expected_backups = match self.state {
            State::Unprotected => self.peers.is_empty() && self.dropped.is_empty(),
            State::Primary => !self.peers.is_empty() && self.dropped.is_empty(),
            State::HandingOver(_) | State::Claiming(_) => !self.dropped.is_empty(),
            State::Halted => self.peers.is_empty(),
        };
        assert!(has_expected_backups, "the backups match the state");
        assert!(self.successor.is_none() || self.handed_over, "a follower executes nothing");
        assert!(self.peers.len() <= MAX_BACKUPS, "the number of backups is bounded");
        assert!(!self.gate.is_empty() || self.held_bytes == 0, "an empty gate holds no bytes");
        assert!(
            self.joining.is_none() || !matches!(self.state, State::HandingOver(_) | State::Halted),
            "only a replica that runs the workload has a joining backup"
        );
        assert!(!self.peers.is_empty() || self.unsent.is_empty(), "records are sent only to backups");
        assert!(self.commands.len() <= MAX_COMMANDS, "the command queue is bounded");
    }
}
