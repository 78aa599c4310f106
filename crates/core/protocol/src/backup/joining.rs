//! A replica that is made of a running VM, until it is that VM's backup.
//!
//! Invariant: it claims nothing before the live side counts it as its backup, and says so ([`Message::Joined`]), behind
//! every record that the log has by then. So whoever claims holds a machine that lacks nothing that the world has seen.
//!
//! Mirrored by `primary/joining.rs`. Not here: how the machine is copied (`pollux-replica`).

use super::{Backup, BackupCommand, Cause, State};
use crate::peer::PeerId;
use crate::silence::Silence;
use crate::types::{HaltReason, HostTime, Settings};
use alloc::format;
use pollux_types::{Generation, Lsn};

#[cfg(doc)]
use crate::types::Message;

impl Backup {
    /// A replica whose machine is as that of `primary` was behind record `since`, when that ran in `generation`.
    #[must_use]
    pub fn new_joining(
        settings: Settings,
        generation: Generation,
        now: HostTime,
        primary: PeerId,
        since: Lsn,
    ) -> Self {
        // Nothing hangs on it, so it need not judge a silence soon.
        let silence = Silence::new(settings.stall_after_ns, settings.stall_after_ns, now);
        let new = Self::new(settings, generation, now, primary);
        Self { state: State::Joining, silence, received: since, executed: since, released: since, ..new }
    }

    /// All transitions of a replica that joins.
    pub(super) fn move_joiner(&mut self, cause: Cause) {
        match cause {
            Cause::Joined(now) => self.become_backup(now),
            // Rule: who is no backup yet claims nothing: its machine may lack what the world has seen.
            Cause::PrimaryGone(_) | Cause::HandedOver(_) | Cause::Ended | Cause::Released => {
                self.halt(HaltReason::NotJoined);
            }
            Cause::Stalled => self.leave_for(HaltReason::Stalled),
            Cause::Fault(what) => self.leave_for(HaltReason::PeerFault(what)),
            Cause::Told => self.leave_for(HaltReason::Left),
            Cause::Diverged => self.part(),
            Cause::Won | Cause::Lost | Cause::Replayed => {}
        }
    }

    /// Rule: who joins goes with its live side into the next generation. It claims nothing, so it need not ask whether that
    /// is true; once it counts, what it claims is judged by who holds that one.
    pub(super) fn follow(&mut self, from: PeerId, generation: Generation) {
        if matches!(self.state, State::Joining) && from == self.primary {
            self.generation = self.generation.max(generation);
        }
    }

    /// Whether the log is taken in, and acknowledged.
    pub(super) fn takes_log(&self) -> bool {
        matches!(self.state, State::Joining | State::Backup)
    }

    /// Rule: who joins holds the log to where the live side began to count on it.
    pub(super) fn handle_joined(&mut self, now: HostTime, last: Lsn) {
        if last == self.received {
            self.move_on(Cause::Joined(now));
        } else {
            let held = self.received;
            self.move_on(Cause::Fault(format!("it counts on record {last}, and has sent up to {held}")));
        }
    }

    pub(super) fn become_backup(&mut self, now: HostTime) {
        let Settings { failure_after_ns, stall_after_ns, .. } = self.settings;
        self.silence = Silence::new(failure_after_ns, stall_after_ns, now);
        self.state = State::Backup;
        self.commands.push_back(BackupCommand::Joined(self.generation));
        // The live side counts from the same moment on.
        self.queue_ack(now);
    }
}
