//! Checkpoints, from the side that makes them: when one is due, and how much of it may be on its way.
//!
//! ```text
//!  Control::Checkpoints in the log ──► changes count from here; the backup executes up to here, and no further
//!  begin_checkpoint ──► lsn: the newest record that it has seen ── parts, as there is room ── End
//!        ▲                                                                                    │
//!        └───────────────── the backup has it, and acknowledges `lsn` as executed ◄───────────┘
//! ```
//!
//! Invariants: one is under way at a time, behind all of the log that it has seen; and the log, whose acknowledgements
//! outputs wait for, never waits behind more than [`PART_BYTES_MAX`] of parts.
//!
//! Mirrored by `backup/checkpoints.rs`. Not here: what changes (`pollux-machine`), how it is read (`pollux-replica`).

use super::{Primary, State};
use crate::peer::Peer;
use crate::strategy::Strategy;
use crate::types::{HostTime, Message, part_weight};
use pollux_types::{CheckpointPart, Control, Input, Lsn, Record, RecordBody};

/// Bytes of parts that may be on their way and not taken in, or one part that is longer.
const PART_BYTES_MAX: u64 = 512 << 10;
/// A backup that holds more than this part of the window gets a checkpoint, whatever the VM has executed.
const WINDOW_PART: u64 = 4;
/// So many intervals may be executed and in no checkpoint before the VM is slowed.
const INTERVALS_MAX: u64 = 2;

/// What is known of the checkpoints.
#[derive(Clone, Hash, Debug, Default)]
pub(super) struct Checkpointing {
    /// The log has told the backups to execute no further than a record from which changes count.
    is_on: bool,
    /// The newest record that the one under way has seen.
    under_way: Option<Lsn>,
    /// How long the VM has executed since the newest checkpoint, in nanoseconds.
    ran_ns: u64,
    /// The same between the one under way and the one before.
    in_it_ns: u64,
}

impl Checkpointing {
    /// How far the VM is ahead of what its backups could go on from at once.
    fn unkept_ns(&self) -> u64 {
        self.ran_ns.saturating_add(self.in_it_ns)
    }
}

impl Primary {
    /// From here on the VM is kept one in this way.
    pub fn set_strategy(&mut self, strategy: Strategy) {
        self.settings.strategy = strategy;
    }

    /// How it is.
    #[must_use]
    pub fn strategy(&self) -> Strategy {
        self.settings.strategy
    }

    /// A record has been written that says how the VM is kept one.
    pub(super) fn handle_control(&mut self, control: &Control) {
        if let Some(strategy) = Strategy::of(control) {
            let is_on = matches!(self.state, State::Primary) && !strategy.executes();
            self.checkpoints = Checkpointing { is_on, ..Checkpointing::default() };
        }
    }

    /// Whether the backups live on checkpoints: what changes, and what disks are asked for, is to be kept for one.
    #[must_use]
    pub fn makes_checkpoints(&self) -> bool {
        self.checkpoints.is_on && matches!(self.state, State::Primary)
    }

    /// The VM has executed for so long.
    pub fn handle_ran(&mut self, ns: u64) {
        self.checkpoints.ran_ns = self.checkpoints.ran_ns.saturating_add(ns);
    }

    /// Whether the VM has executed for so long, or its backups hold so much log, that a checkpoint is due.
    #[must_use]
    pub fn is_checkpoint_due(&self) -> bool {
        let every_ns = self.settings.strategy.checkpoint_every_ns().unwrap_or(u64::MAX);
        let held = self.peers.iter().map(Peer::held_bytes).max().unwrap_or(0);
        self.may_begin_checkpoint()
            && (self.checkpoints.ran_ns >= every_ns || held > self.settings.send_window_bytes / WINDOW_PART)
    }

    /// Whether one can be made here, due or not. Call [`Primary::flush`] before.
    #[must_use]
    pub fn may_begin_checkpoint(&self) -> bool {
        self.makes_checkpoints() && self.checkpoints.under_way.is_none()
    }

    /// What has changed of the machine is held, here and now, behind a flush. Returns the newest record that it has seen.
    ///
    /// Rule: every output that a checkpoint covers is sealed, so that it is known whether it has left.
    ///
    /// Rule: a checkpoint has seen a record that no backup has executed; else nobody could tell that it has arrived.
    pub fn begin_checkpoint(&mut self) -> Option<Lsn> {
        let is_newer = self.peers.iter().all(|peer| peer.executed < self.lsn);
        let is_told = !self.gate.has_unsealed() && self.unsent.is_empty();
        if !(self.may_begin_checkpoint() && is_newer && is_told) {
            return None;
        }
        let checkpoints = &mut self.checkpoints;
        checkpoints.under_way = Some(self.lsn);
        checkpoints.in_it_ns = core::mem::take(&mut checkpoints.ran_ns);
        Some(self.lsn)
    }

    /// Whether this part may be sent.
    ///
    /// Rule: a checkpoint waits for the log, and not the log for a checkpoint.
    ///
    /// Rule: its end is sent when every output that it covers has left: whoever goes on from it could not repeat them.
    #[must_use]
    pub fn has_room_for(&self, part: &CheckpointPart) -> bool {
        let has_left = |lsn: Lsn| self.gate.released() >= lsn;
        self.makes_checkpoints()
            && self.peers.iter().all(|peer| {
                peer.part_bytes_under_way().is_none_or(|bytes| bytes + part_weight(part) <= PART_BYTES_MAX)
            })
            && (*part != CheckpointPart::End || self.checkpoints.under_way.is_some_and(has_left))
    }

    /// The next part of the one under way.
    pub fn queue_part(&mut self, part: CheckpointPart) {
        if let Some(lsn) = self.checkpoints.under_way.filter(|_| self.makes_checkpoints()) {
            let copies = core::iter::repeat_n(part, self.peers.len());
            for (peer, part) in self.peers.iter_mut().zip(copies) {
                // No sign of life: that is a record, whose acknowledgement renews the lease.
                let (generation, number) = (self.generation, peer.handle_part_queued(part_weight(&part)));
                self.messages.push_back((peer.id, Message::Checkpoint { generation, lsn, number, part }));
            }
        }
    }

    /// Whether what is to be sent has time until the next heartbeat: nobody waits for it, and its receivers do not execute.
    /// What an idle guest wakes for need not wake its backups as often.
    pub(super) fn may_wait(&self, now: HostTime) -> bool {
        let is_clock = |record: &Record| matches!(record.body, RecordBody::Input(Input::Clock { .. }));
        self.makes_checkpoints()
            && !self.unsent.is_empty()
            && self.unsent.iter().all(is_clock)
            && self.peers.iter().all(|peer| now < peer.heartbeat_at(&self.settings))
    }

    /// Rule: a checkpoint that all backups have is where they would go on from.
    pub(super) fn end_checkpoint(&mut self) {
        let executed = self.peers.iter().map(|peer| peer.executed).min();
        if self.checkpoints.under_way.is_some_and(|lsn| executed >= Some(lsn)) {
            (self.checkpoints.under_way, self.checkpoints.in_it_ns) = (None, 0);
        }
    }

    /// Whether the backups have a checkpoint that is no older than this.
    #[must_use]
    pub fn is_kept_within(&self, ns: u64) -> bool {
        !self.makes_checkpoints() || self.checkpoints.unkept_ns() <= ns
    }

    /// What slows a VM whose checkpoints come late: a takeover would have to execute more than it should.
    pub(super) fn checkpoint_lag_ns(&self, every_ns: u64) -> u64 {
        self.checkpoints.unkept_ns().saturating_sub(every_ns.saturating_mul(INTERVALS_MAX))
    }
}
