//! What a backup says of itself: when it wants to be asked, what state it is in; and what must always hold of it.

use super::{Backup, COMMANDS_MAX, State};
use crate::timer::{Timer, TimerTable};
use crate::types::{HostTime, Report, Role};

impl Backup {
    /// When [`Backup::handle_tick`] must be called next, if nothing else happens.
    #[must_use]
    pub fn next_timeout(&self) -> Option<HostTime> {
        self.timers().next()
    }

    /// What the present state waits for.
    pub(super) fn timers(&self) -> TimerTable {
        let table = TimerTable::default();
        match &self.state {
            State::Joining | State::Backup => table
                .with(Timer::Heartbeat, self.heartbeat_at())
                .with(Timer::Silence, self.silence.deadline()),
            State::Claiming(claim) => table.with(Timer::Claim, claim.ask_at()),
            State::Draining(_) if self.silence.ticked_at() < self.live_at => {
                table.with(Timer::Lease, self.live_at)
            }
            State::Draining(_) | State::Ending | State::Live | State::Halted => table,
        }
    }

    /// This side's account of itself.
    #[must_use]
    pub fn report(&self) -> Report {
        Report {
            state: match self.state {
                State::Joining => Role::Joining,
                State::Backup => Role::Backup,
                State::Claiming(_) => Role::Claiming,
                State::Draining(_) | State::Ending => Role::Draining,
                State::Live => Role::Solo,
                State::Halted => Role::Halted,
            },
            generation: self.generation,
            lsn: self.received,
            acked: self.executed,
            buffered_bytes: self.log_bytes,
            share_permille: 1000,
            ..Report::default()
        }
    }

    /// What must hold between any two calls.
    pub(super) fn invariants(&self) {
        assert!(self.executed <= self.received, "executed ≤ received");
        assert!(
            self.log.front().is_none_or(|first| first.lsn == self.executed.next()),
            "the log goes on where execution stands"
        );
        assert!(self.log.is_empty() == (self.log_bytes == 0), "bytes held belong to records held");
        assert!(!self.ack_due || self.takes_log(), "only a backup acknowledges");
        assert!(
            !matches!(self.state, State::Live) || self.log.is_empty(),
            "who is live has replayed its log"
        );
        assert!(self.commands.len() <= COMMANDS_MAX, "the states only go one way");
    }
}
