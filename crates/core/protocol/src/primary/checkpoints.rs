//! Checkpoint handling on the primary: scheduling and flow control. A checkpoint is sent in *parts*, the last of which
//! is End.
//!
//! ```text
//!  Control::Checkpoints in the log ──► change tracking starts; the backup executes only up to here
//!  begin_checkpoint ──► lsn: last record included ── parts, as the window allows ── End
//!        ▲                                                                           │
//!        └──────────── the backup installs it and acknowledges `lsn` as executed ◄───┘
//! ```
//!
//! Invariants: at most one checkpoint is in flight, and it is sent after all records that it includes. Outputs wait for
//! the log, so records never queue behind more than [`MAX_PART_BYTES_IN_FLIGHT`] of parts.
//!
//! `backup/checkpoints.rs` is the receiving side. `pollux-machine` tracks the changes and `pollux-replication` reads them.

use super::{Primary, Recipients};
use crate::peer::Peer;
use crate::strategy::Strategy;
use crate::types::{HostTime, Message, part_buffer_bytes};
use core::time::Duration;
use pollux_types::{CheckpointPart, Control, Input, Lsn, Record, RecordBody};

/// Maximum size of unacknowledged parts in bytes. A single larger part may be sent alone.
const MAX_PART_BYTES_IN_FLIGHT: u64 = 512 << 10;
/// A checkpoint is due, regardless of execution time, when a backup's backlog exceeds the send window divided
/// by this value.
const BACKLOG_TRIGGER_DIVISOR: u64 = 4;
/// Number of checkpoint intervals that the workload may run ahead of the last installed checkpoint before it is
/// throttled.
const MAX_UNCHECKPOINTED_INTERVALS: u32 = 2;

/// The primary's checkpoint state.
#[derive(Clone, Hash, Debug, Default)]
pub(super) struct CheckpointState {
    /// Whether the log has switched the backups to a checkpoint strategy.
    pub(super) is_enabled: bool,
    /// Log sequence number (LSN) of the last record that the in-flight checkpoint includes.
    pub(super) in_flight: Option<Lsn>,
    /// Whether that checkpoint's last part is queued.
    pub(super) is_queued: bool,
    /// With `remus`: the last record to which every backup can recover, and whether the machine may have changed since
    /// the newest checkpoint began.
    pub(super) committed: Lsn,
    pub(super) has_changes: bool,
    /// Execution time since the newest checkpoint began.
    since_last: Duration,
    /// Execution time that the in-flight checkpoint covers.
    in_flight_time: Duration,
    /// A lower bound for the strategy's interval.
    min_interval: Duration,
}

impl CheckpointState {
    /// Returns the execution time since the last installed checkpoint.
    fn uncheckpointed(&self) -> Duration {
        self.since_last.saturating_add(self.in_flight_time)
    }
}

impl Primary {
    /// Sets the replication strategy.
    pub fn set_strategy(&mut self, strategy: Strategy) {
        self.config.strategy = strategy;
    }

    /// Returns the replication strategy.
    #[must_use]
    pub fn strategy(&self) -> Strategy {
        self.config.strategy
    }

    /// Resets the checkpoint state if `control` changes the strategy.
    pub(super) fn handle_control(&mut self, control: &Control) {
        if let Some(strategy) = Strategy::from_control(control) {
            let is_enabled = !self.peers.is_empty() && !strategy.backup_executes();
            self.checkpoints = CheckpointState { is_enabled, ..CheckpointState::default() };
            if strategy.is_speculative() {
                self.begin_speculation();
            }
        }
    }

    /// Returns whether the backups receive checkpoints. If so, the caller must track machine changes and disk
    /// requests.
    #[must_use]
    pub fn is_checkpointing(&self) -> bool {
        self.checkpoints.is_enabled || self.joining_rounds().is_some()
    }

    /// Adds `time` to the workload's execution time.
    pub fn add_run_time(&mut self, time: Duration) {
        self.checkpoints.since_last = self.checkpoints.since_last.saturating_add(time);
        self.checkpoints.has_changes = true;
    }

    /// Makes the execution time that makes a checkpoint due at least `interval`, until the strategy or the last backup goes.
    pub fn set_min_checkpoint_interval(&mut self, interval: Duration) {
        self.checkpoints.min_interval = interval;
    }

    /// Returns whether the execution time or the backups' backlog makes a checkpoint due.
    #[must_use]
    pub fn is_checkpoint_due(&self) -> bool {
        let interval = self.config.strategy.checkpoint_interval().unwrap_or(Duration::MAX);
        let backlog = self.peers.iter().map(Peer::backlog_bytes).max().unwrap_or(0);
        self.may_begin_checkpoint()
            && (self.checkpoints.since_last >= interval.max(self.checkpoints.min_interval)
                || self.is_checkpoint_awaited()
                || backlog > self.config.send_window_bytes / BACKLOG_TRIGGER_DIVISOR)
    }

    /// Returns whether a recipient has yet to install the newest checkpoint.
    #[must_use]
    pub fn has_checkpoint_in_flight(&self) -> bool {
        self.checkpoints.in_flight.is_some()
    }

    /// Returns whether a checkpoint can begin now, due or not. Call [`Primary::flush`] first.
    #[must_use]
    pub fn may_begin_checkpoint(&self) -> bool {
        self.is_checkpointing() && self.checkpoints.in_flight.is_none() && self.can_reach_joining_backup()
    }

    /// Begins a checkpoint of the current state, after a flush. Returns the LSN of the last record that it includes, or
    /// `None` if no checkpoint can begin.
    ///
    /// Every held output must already have its barrier record, so that its release can be tracked. The checkpoint must
    /// include a record that no backup has executed, because the acknowledgement of that record confirms the
    /// installation.
    pub fn begin_checkpoint(&mut self) -> Option<Lsn> {
        let is_newer = self.recipients().all(|peer| peer.executed_lsn < self.lsn);
        let is_flushed = (self.is_speculating() || !self.gate.has_unassigned()) && self.unsent.is_empty();
        if !(self.may_begin_checkpoint() && is_newer && is_flushed) {
            return None;
        }
        if self.is_speculating() && !self.begin_epoch() {
            return None;
        }
        let checkpoints = &mut self.checkpoints;
        checkpoints.in_flight = Some(self.lsn);
        checkpoints.is_queued = false;
        checkpoints.in_flight_time = core::mem::take(&mut checkpoints.since_last);
        Some(self.lsn)
    }

    /// Returns whether `part` may be sent now.
    ///
    /// Parts are limited so that they do not delay the log. End is sent only after all outputs from before the
    /// checkpoint are released, because a backup that resumes from the checkpoint cannot reproduce them. With `remus`,
    /// the checkpoint carries them instead.
    #[must_use]
    pub fn can_send_part(&self, part: &CheckpointPart) -> bool {
        let is_released = |lsn: Lsn| self.gate.released_lsn() >= lsn;
        self.is_checkpointing()
            && self.recipients().all(|peer| {
                peer.part_bytes_in_flight()
                    .is_none_or(|bytes| bytes + part_buffer_bytes(part) <= MAX_PART_BYTES_IN_FLIGHT)
            })
            && (*part != CheckpointPart::End
                || self.is_speculating()
                || self.checkpoints.in_flight.is_some_and(is_released))
    }

    /// Queues the next part of the in-flight checkpoint.
    pub fn queue_part(&mut self, part: CheckpointPart) {
        self.queue_part_for(Recipients::All, part);
    }

    /// Like [`Primary::queue_part`], for some of the replicas.
    pub fn queue_part_for(&mut self, recipients: Recipients, part: CheckpointPart) {
        if let Some(lsn) = self.checkpoints.in_flight
            && self.is_checkpointing()
        {
            self.checkpoints.is_queued = part == CheckpointPart::End;
            let backups = if recipients == Recipients::Joining { &mut [] } else { &mut self.peers[..] };
            let joining = if recipients != Recipients::Backups { self.joining.as_mut() } else { None };
            let joining = joining.and_then(|joining| joining.count_part(&part));
            let copies = core::iter::repeat_n(part, backups.len() + usize::from(joining.is_some()));
            for (peer, part) in backups.iter_mut().chain(joining).zip(copies) {
                // A part does not count as a heartbeat, because only an acknowledged record extends the time in which
                // outputs may be released (the lease).
                let generation = self.generation;
                let number = peer.handle_part_queued(part_buffer_bytes(&part));
                self.messages.push_back((peer.id, Message::Checkpoint { generation, lsn, number, part }));
            }
        }
    }

    /// Returns whether the unsent records can wait for the next heartbeat. This holds for clock records while
    /// checkpointing: nothing waits for them, and deferring them avoids waking the backups at every timer of
    /// an idle guest.
    pub(super) fn can_defer_send(&self, now: HostTime) -> bool {
        let is_clock = |record: &Record| {
            matches!(record.body, RecordBody::Input(Input::Clock { .. }) | RecordBody::WallClock { .. })
        };
        self.is_checkpointing()
            && !self.unsent.is_empty()
            && self.unsent.iter().all(is_clock)
            && self.peers.iter().all(|peer| now < peer.next_heartbeat_at(&self.config))
    }

    /// Completes the in-flight checkpoint once all recipients have installed it, or abandons it if none is left.
    pub(super) fn finish_checkpoint_if_installed(&mut self) {
        self.commit_if_received();
        let Some(executed) = self.recipients().map(|peer| peer.executed_lsn).min() else {
            return self.checkpoints = CheckpointState::default();
        };
        if self.checkpoints.in_flight.is_some_and(|lsn| executed >= lsn) {
            self.end_round();
            self.checkpoints.in_flight = None;
            self.checkpoints.in_flight_time = Duration::ZERO;
        }
    }

    /// Returns whether at most `time` of execution is missing from the backups' checkpoint. Always true without
    /// checkpoints.
    #[must_use]
    pub fn is_checkpointed_within(&self, time: Duration) -> bool {
        !self.checkpoints.is_enabled || self.checkpoints.uncheckpointed() <= time
    }

    /// Returns the lag to use for throttling: the execution time since the last installed checkpoint, minus the allowed
    /// number of intervals.
    pub(super) fn checkpoint_lag(&self, interval: Duration) -> Duration {
        self.checkpoints.uncheckpointed().saturating_sub(interval.saturating_mul(MAX_UNCHECKPOINTED_INTERVALS))
    }
}
