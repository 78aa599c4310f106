//! Starts a *join*, which adds a backup to a running workload, by choosing the moment of the snapshot.
//!
//! ```text
//!  begin_join ──► Ready: the caller snapshots machine and disks, and sends them while the workload runs
//!  mark_join_disks ──► with `remus`, the caller snapshots the disks only now, when it has sent the machine
//!  handle_joining_backup_ready ──► the log since the snapshot is sent until the backup has caught up
//! ```
//!
//! Invariant: [`Replicator::begin_join`] flushes the log, and the machine does not run until the snapshot has begun.
//! Each output is therefore accounted for by either the snapshot or the log.
//!
//! The host transfers the snapshot. `pollux-protocol` decides when the join is complete.

use crate::host_io::HostIo;
use crate::primary_loop::PrimaryLoop;
use crate::{MAX_DIGEST_PAGES_PER_STEP, Replicator};
use alloc::vec::Vec;
use core::time::Duration;
use pollux_machine::Replayable;
use pollux_protocol::{HostTime, JoinFailure, JoinLogStatus, PeerId, Role};
use pollux_types::{Digest, Generation, Lsn, RecordBody};

/// Host time to spend hashing pages in advance. After that, the guest pauses while the rest is hashed.
const PREHASH_TIMEOUT: Duration = Duration::from_millis(500);

/// Describes the snapshot for a joining backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinSnapshot {
    /// The workload's current generation (failover number).
    pub generation: Generation,
    /// Sequence number of the last log record that the snapshot includes.
    pub lsn: Lsn,
    /// The state digest that the restored machine must have.
    pub digest: Digest,
    /// A backup catches up by checkpoints, and never executes this state. The snapshot of its disks then begins only with
    /// [`Replicator::mark_join_disks`], so that no writes are buffered while the machine is sent.
    pub allows_later_disks: bool,
}

/// The result of [`Replicator::begin_join`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum JoinStart {
    /// Begin a snapshot of the machine and its disks before the next [`Replicator::step`].
    Ready(JoinSnapshot),
    /// Call [`Replicator::step`] and try again.
    Retry,
    /// No backup can join: this replica is not the primary, or a join is in progress.
    Unavailable,
}

/// Returns whether any thread of the machine is between two steps.
pub(crate) fn is_between_steps(machine: &impl Replayable) -> bool {
    machine.is_mid_step() || machine.preemption().is_some_and(|preemption| preemption.has_detached_threads())
}

impl<M: Replayable> Replicator<M> {
    /// Prepares a snapshot for a joining backup. Call this between loop iterations until the result is not `Retry`.
    /// `requested_at` is the time of the first call.
    pub fn begin_join(&mut self, io: &mut impl HostIo, requested_at: HostTime) -> JoinStart {
        match self {
            Self::Primary(primary_loop) => primary_loop.begin_join(io, requested_at),
            Self::Backup(_) | Self::Transitioning => JoinStart::Unavailable,
        }
    }

    /// Prepares the snapshot of the disks for the joining backup, which must begin before the next [`Replicator::step`].
    /// Call it once, before [`Replicator::handle_joining_backup_ready`]. See [`JoinSnapshot::allows_later_disks`].
    pub fn mark_join_disks(&mut self, io: &mut impl HostIo) {
        if let Self::Primary(primary_loop) = self {
            primary_loop.track_join_disks(io);
        }
    }

    /// Returns whether the machine is at a step boundary (between two instructions or syscalls), where a snapshot is
    /// consistent. If not, makes it stop at one soon.
    pub fn request_step_boundary(&mut self) -> bool {
        let is_mid_step = is_between_steps(self.machine());
        if let Self::Primary(primary_loop) = self {
            primary_loop.wants_step_boundary |= is_mid_step;
            primary_loop.force_step_boundary |= is_mid_step;
        }
        !is_mid_step
    }

    /// Returns the backups, excluding one that is still joining.
    #[must_use]
    pub fn backups(&self) -> Vec<PeerId> {
        match self {
            Self::Primary(primary_loop) => primary_loop.protocol.backups().collect(),
            Self::Backup(_) | Self::Transitioning => Vec::new(),
        }
    }

    /// Records that the joining backup, connected as `id`, has restored its machine.
    pub fn handle_joining_backup_ready(&mut self, now: HostTime, id: PeerId) {
        if let Self::Primary(primary_loop) = self {
            primary_loop.protocol.handle_joining_backup_ready(now, id);
        }
    }

    /// Buffers no log for the join in progress, whose receiver only takes a snapshot.
    pub fn discard_join_log(&mut self) {
        if let Self::Primary(primary_loop) = self {
            primary_loop.protocol.discard_join_log();
        }
    }

    /// Sets the estimated time until the snapshot has been sent, over which the budget of the log is spread.
    pub fn set_copy_time_left(&mut self, time_left: Option<Duration>) {
        if let Self::Primary(primary_loop) = self {
            primary_loop.protocol.set_copy_time_left(time_left);
        }
    }

    /// Returns `None` unless a backup joins by replaying the log.
    #[must_use]
    pub fn join_log_status(&self, now: HostTime) -> Option<JoinLogStatus> {
        match self {
            Self::Primary(primary_loop) => primary_loop.protocol.join_log_status(now),
            Self::Backup(_) | Self::Transitioning => None,
        }
    }

    /// Cancels the join in progress.
    pub fn cancel_join(&mut self) {
        if let Self::Primary(primary_loop) = self {
            primary_loop.protocol.cancel_join();
        }
    }

    /// Aborts the join in progress with the caller's `reason`.
    pub fn abort_join(&mut self, reason: JoinFailure) {
        if let Self::Primary(primary_loop) = self {
            primary_loop.protocol.abort_join(reason);
        }
    }

    /// Returns the bytes of log that the joining backup has not acknowledged, or `None` if no join is in
    /// progress.
    #[must_use]
    pub fn join_backlog_bytes(&self) -> Option<u64> {
        match self {
            Self::Primary(primary_loop) => primary_loop.protocol.join_backlog_bytes(),
            Self::Backup(_) | Self::Transitioning => None,
        }
    }
}

impl<M: Replayable> PrimaryLoop<M> {
    fn begin_join(&mut self, io: &mut impl HostIo, requested_at: HostTime) -> JoinStart {
        let role = self.protocol.status().role;
        if !matches!(role, Role::Unprotected | Role::Primary) || self.shutdown.has_exited() {
            return JoinStart::Unavailable;
        }
        // A handover would end the join, and its digest would follow the successor's last record.
        if self.handover.is_pending() {
            return JoinStart::Retry;
        }
        self.adapt_strategy_to_join(io.now());
        if self.is_switching_speculation() {
            return JoinStart::Retry;
        }
        if is_between_steps(&self.machine) {
            self.wants_step_boundary = true;
            self.force_step_boundary = true;
            return JoinStart::Retry;
        }
        // Outputs repeated after a takeover are released in the next iteration.
        let repeats_outputs = role == Role::Unprotected && self.protocol.status().held_outputs > 0;
        if repeats_outputs {
            return JoinStart::Retry;
        }
        let now = io.now();
        let timed_out = now.since(requested_at) >= PREHASH_TIMEOUT;
        if !self.machine.prepare_digest(MAX_DIGEST_PAGES_PER_STEP) && !timed_out {
            return JoinStart::Retry;
        }
        self.suspend(io);
        let digest = self.machine.digest();
        io.on_digest(self.machine.icount(), &digest);
        // Log the digest, so that the replay of a recording verifies it like any other.
        self.log_and_apply(io, RecordBody::Digest(digest.clone()));
        self.protocol.flush(now, self.machine.icount(), self.machine.time());
        let generation = self.protocol.status().generation;
        let Some(lsn) = self.protocol.begin_join(now) else { return JoinStart::Unavailable };
        let allows_later_disks = self.protocol.is_speculating();
        if allows_later_disks {
            self.track_join();
        }
        JoinStart::Ready(JoinSnapshot { generation, lsn, digest, allows_later_disks })
    }
}
