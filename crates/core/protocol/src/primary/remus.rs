//! The primary's side of the `remus` strategy: asynchronous checkpoint replication (Cully et al. 2008).
//!
//! ```text
//!  execute, hold outputs ── interval, or an output waits ──► checkpoint ── every backup has all parts ──► release
//! ```
//!
//! The log carries no inputs. It orders checkpoints, renews the lease and selects the strategy. A backup never executes,
//! so the machine need not be deterministic.
//!
//! A joining backup receives checkpoints too, its *rounds*, but no release waits for its acknowledgement. When the rounds
//! stop shrinking, the workload pauses for a last one, as in live migration (Clark et al. 2005).
//!
//! Invariants: an output is released only after every backup has received a checkpoint that was taken after it. A backup
//! joins, and the strategy changes, only while all replicas have the same state.

use super::joining::JoiningBackup;
use super::{Primary, State};
use crate::peer::Peer;
use crate::strategy::Strategy;
use crate::types::part_buffer_bytes;
use pollux_types::{CheckpointPart, Lsn, Output, RecordBody};

/// The workload pauses for the round after one of this size.
const SMALL_ROUND_BYTES: u64 = 1 << 20;

/// The replicas that get a part of a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Recipients {
    All,
    /// All but the joining backup.
    Backups,
    Joining,
}

/// The progress of a joining backup.
#[derive(Clone, Hash, Debug)]
pub(super) struct Rounds {
    /// The strategy, until a record has announced it.
    unannounced: Option<Strategy>,
    has_begun: bool,
    /// The sizes of the current round and of the previous one.
    bytes: u64,
    previous_bytes: Option<u64>,
    pub(super) has_converged: bool,
}

impl Rounds {
    pub(super) fn new(strategy: Strategy) -> Option<Self> {
        let rounds = Self {
            unannounced: Some(strategy),
            has_begun: false,
            bytes: 0,
            previous_bytes: None,
            has_converged: false,
        };
        strategy.is_speculative().then_some(rounds)
    }

    /// Returns what the joining backup gets instead of the next record. It has no use for the digests of checkpoints
    /// that it misses.
    pub(super) fn replace_record(&mut self) -> Option<RecordBody> {
        let announcement = self.unannounced.take().map(|strategy| RecordBody::Control(strategy.control_record()));
        announcement.or((!self.has_begun).then_some(RecordBody::Progress))
    }
}

impl JoiningBackup {
    /// Adds `part` to the current round, if there is one, and returns its recipient.
    pub(super) fn count_part(&mut self, part: &CheckpointPart) -> Option<&mut Peer> {
        self.rounds.as_mut().filter(|rounds| rounds.has_begun)?.bytes += part_buffer_bytes(part);
        self.peer.as_mut()
    }
}

impl Primary {
    /// Returns whether the strategy is `remus`, and there is a backup or a join. The caller must then track changes.
    #[must_use]
    pub fn is_speculating(&self) -> bool {
        self.config.strategy.is_speculative() && (!self.peers.is_empty() || self.joining.is_some())
    }

    /// Records that the backups can reach the current state from the log so far.
    pub(super) fn begin_speculation(&mut self) {
        self.checkpoints.is_enabled = !self.peers.is_empty();
        self.checkpoints.committed = self.lsn;
    }

    /// Returns whether the effect of `body` reaches the backups only through a checkpoint.
    pub(super) fn omit_from_log(&mut self, body: &RecordBody) -> bool {
        let is_omitted = match body {
            RecordBody::Progress | RecordBody::Digest(_) => false,
            RecordBody::Control(control) if Strategy::from_control(control).is_some() => false,
            _ => self.is_speculating(),
        };
        self.checkpoints.has_changes |= is_omitted && !matches!(body, RecordBody::WallClock { .. });
        is_omitted
    }

    /// Returns the newest acknowledged record whose state the backups could reach in a takeover.
    pub(super) fn recoverable_lsn(&self) -> Lsn {
        if self.config.strategy.is_speculative() {
            self.acked_lsn.min(self.checkpoints.committed)
        } else {
            self.acked_lsn
        }
    }

    /// Returns whether the machine may have changed since the newest checkpoint began.
    #[must_use]
    pub fn has_speculative_changes(&self) -> bool {
        self.is_speculating() && self.checkpoints.has_changes
    }

    /// Returns whether every recipient has installed the machine's current state. Call [`Primary::flush`] first.
    #[must_use]
    pub fn is_synchronized(&self) -> bool {
        !self.checkpoints.has_changes && self.checkpoints.in_flight.is_none()
    }

    /// Returns whether an output or a join needs a checkpoint.
    pub(super) fn is_checkpoint_awaited(&self) -> bool {
        let has_waiting_output = self.is_speculating() && self.gate.has_unassigned();
        let needs_round = self.joining_rounds().is_some_and(|rounds| !rounds.has_converged);
        let needs_last_round = self.is_in_last_round() && self.checkpoints.has_changes;
        has_waiting_output || needs_round || needs_last_round
    }

    /// Makes the held outputs wait for a checkpoint at the newest record. Returns false if that record cannot end one.
    pub(super) fn begin_epoch(&mut self) -> bool {
        let joining = self.joining.as_mut().filter(|joining| joining.peer.is_some());
        if self.lsn <= self.checkpoints.committed || joining.as_ref().is_some_and(|joining| !joining.log.is_empty()) {
            return false;
        }
        if let Some(rounds) = joining.and_then(|joining| joining.rounds.as_mut()) {
            rounds.has_begun = true;
        }
        self.gate.assign_barrier(self.lsn);
        self.checkpoints.has_changes = false;
        true
    }

    /// Returns the outputs that a checkpoint must carry, because a takeover cannot produce them again.
    pub fn carried_outputs(&self) -> impl Iterator<Item = &Output> {
        let held = self.gate.iter().take_while(|_| self.is_speculating()).map(|held| &held.output);
        held.filter(|output| !matches!(output, Output::Disk(_)))
    }

    /// Opens the gate up to the in-flight checkpoint once every backup has all of it, installed or not.
    pub(super) fn commit_if_received(&mut self) {
        let Some(lsn) = self.checkpoints.in_flight else { return };
        if !self.is_speculating() {
            return;
        }
        let has_all = |peer: &Peer| peer.executed_lsn >= lsn || peer.part_bytes_in_flight().is_none();
        if self.checkpoints.is_queued && self.peers.iter().all(has_all) {
            self.checkpoints.committed = lsn;
            self.gate.ack(lsn);
        }
    }

    /// Returns the replicas that receive checkpoints.
    pub(super) fn recipients(&self) -> impl Iterator<Item = &Peer> {
        let joining =
            if self.joining_rounds().is_some_and(|rounds| rounds.has_begun) { self.joining.as_ref() } else { None };
        self.peers.iter().chain(joining.and_then(|joining| joining.peer.as_ref()))
    }

    /// Returns the rounds of a joining backup that has restored its snapshot.
    pub(super) fn joining_rounds(&self) -> Option<&Rounds> {
        self.joining.as_ref().filter(|joining| joining.peer.is_some())?.rounds.as_ref()
    }

    /// Returns false during a claim, in which a joining backup gets no log.
    pub(super) fn can_reach_joining_backup(&self) -> bool {
        self.joining_rounds().is_none() || matches!(self.state, State::Unprotected | State::Primary)
    }

    /// Returns whether the in-flight checkpoint must bring a joining backup all changes since its snapshot.
    #[must_use]
    pub fn is_first_round(&self) -> bool {
        self.joining_rounds().is_some_and(|rounds| rounds.has_begun && rounds.previous_bytes.is_none())
    }

    pub(super) fn end_round(&mut self) {
        if let Some(JoiningBackup { rounds: Some(rounds @ Rounds { has_begun: true, .. }), .. }) = &mut self.joining {
            let bytes = core::mem::take(&mut rounds.bytes);
            let is_shrinking = rounds.previous_bytes.replace(bytes).is_none_or(|previous| bytes < previous / 4 * 3);
            rounds.has_converged |= bytes <= SMALL_ROUND_BYTES || !is_shrinking;
        }
    }

    /// Returns whether the workload pauses until a joining backup has its state. [`Primary::flush`] then ends the join.
    #[must_use]
    pub fn is_in_last_round(&self) -> bool {
        self.joining_rounds().is_some_and(|rounds| rounds.has_converged) && self.can_reach_joining_backup()
    }
}
