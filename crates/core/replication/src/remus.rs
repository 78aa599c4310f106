//! What the primary's loop adds for the `remus` strategy, and for free-running machines, which need it.
//!
//! Invariant: a free-running guest is suspended, and its outputs are in the gate, whenever its state is captured and
//! whenever the loop decides not to run it.
//!
//! `checkpoints` builds the checkpoints. `pollux-protocol` has the rules.

use crate::NextStep;
use crate::checkpoints::DiskActions;
use crate::disks::DiskMode;
use crate::host_io::HostIo;
use crate::joining::is_between_steps;
use crate::primary_loop::PrimaryLoop;
use core::time::Duration;
use pollux_machine::Replayable;
use pollux_protocol::{HostTime, JoinFailure};
use pollux_types::{DiskAction, Output, nanos};

/// How long a guest runs beyond the interval before it waits for the checkpoint in flight.
const MAX_OVERRUN: Duration = Duration::from_millis(100);
/// The most pages (64 MiB) that an overdue digest of a free-running guest hashes at once.
const MAX_FORCED_DIGEST_PAGES: usize = 16384;
/// The writes that are buffered for a joining backup may reach a quarter of their limit at once, and the limit after this
/// time. They are buffered only from the end of the copy until the backup has restored its machine.
const JOIN_BUFFER_TIME: Duration = Duration::from_secs(120);
/// While no output waits, a native workload runs for this multiple of the time that its last checkpoint took, up to a limit.
const INTERVAL_FACTOR: u32 = 8;
const MAX_ADAPTED_INTERVAL: Duration = Duration::from_secs(10);

impl<M: Replayable> PrimaryLoop<M> {
    /// Returns whether the guest must pause for its backups. If it dirtied memory faster than the link carries it, each
    /// checkpoint would be larger than the last.
    pub(crate) fn is_ahead_of_checkpoint(&self, now: HostTime) -> bool {
        let is_late = |interval: Duration| now.since(self.checkpoints.captured_at) > interval + MAX_OVERRUN;
        self.protocol.is_speculating()
            && self.protocol.backups().next().is_some()
            && self.protocol.has_checkpoint_in_flight()
            && self.protocol.strategy().checkpoint_interval().is_some_and(is_late)
    }

    /// Returns false if a digest could delay the heartbeats, because a free-running guest has changed too much memory.
    pub(crate) fn can_force_digest(&mut self) -> bool {
        !self.machine.is_free_running() || self.machine.prepare_digest(MAX_FORCED_DIGEST_PAGES)
    }

    /// Stops a free-running guest until the next time slice. Returns whether it had further outputs.
    pub(crate) fn suspend(&mut self, io: &mut impl HostIo) -> bool {
        let mut has_outputs = false;
        if self.machine.is_free_running() {
            self.machine.suspend();
            while let Some(output) = self.machine.take_output() {
                self.handle_output(io, output);
                has_outputs = true;
            }
        }
        has_outputs
    }

    /// Lengthens the interval of a native workload whose checkpoints are slow. It would otherwise spend most of its time on
    /// checkpoints for which nothing waits. Also notifies [`crate::group_commit`] when a checkpoint has ended.
    pub(crate) fn adapt_interval(&mut self, now: HostTime) {
        if self.protocol.is_speculating()
            && self.machine.preemption().is_some()
            && !self.protocol.has_checkpoint_in_flight()
            && let Some(began_at) = self.checkpoints.began_at.take()
        {
            let duration = now.since(began_at);
            self.protocol.set_min_checkpoint_interval((duration * INTERVAL_FACTOR).min(MAX_ADAPTED_INTERVAL));
            self.checkpoints.group.handle_commit(now, duration);
        }
    }

    /// Counts the frames of an output for [`crate::group_commit`].
    pub(crate) fn count_frames(&mut self, now: HostTime, output: &Output) {
        if let Output::Frames { frames, .. } = output
            && self.protocol.is_checkpointing()
            && self.machine.is_free_running()
        {
            self.checkpoints.group.handle_frames(now, frames.count());
        }
    }

    /// Returns the time before which a checkpoint that is due does not begin. See [`crate::group_commit`].
    pub(crate) fn checkpoint_delay_end(&self) -> Option<HostTime> {
        let is_native = self.machine.preemption().is_some();
        if is_native && self.protocol.is_speculating() && !self.is_guest_idle() {
            Some(self.checkpoints.group.busy_wait_end())
        } else {
            self.checkpoints.group.wait_end()
        }
    }

    /// Makes the next run return at [`Self::checkpoint_delay_end`].
    pub(crate) fn limit_run_to_checkpoint_delay(&mut self, io: &mut impl HostIo) {
        if let Some(end) = self.checkpoint_delay_end()
            && self.protocol.is_checkpoint_due()
            && let Some(preemption) = self.machine.preemption_mut()
        {
            preemption.limit_wait(end.since(io.now()));
        }
    }

    /// Returns when the next checkpoint is due. A VM's interval counts host time, so that a takeover sets the clock of an
    /// idle guest back by no more than that of a busy one. A native workload's clock catches up instead.
    pub(crate) fn next_checkpoint_time(&self) -> Option<HostTime> {
        if !self.protocol.is_speculating() || !self.protocol.may_begin_checkpoint() {
            None
        } else if self.protocol.is_checkpoint_due() {
            Some(self.checkpoint_delay_end().unwrap_or(HostTime(0)))
        } else if self.machine.preemption().is_some() {
            None
        } else {
            let at = self.checkpoints.captured_at.after(self.protocol.strategy().checkpoint_interval()?);
            self.protocol.has_speculative_changes().then_some(at)
        }
    }

    /// Starts to collect the changes after the snapshot for a joining backup.
    pub(crate) fn track_join(&mut self) {
        let has_backups = self.protocol.is_checkpointing();
        if !has_backups {
            self.stop_checkpointing();
            self.start_tracking(self.protocol.strategy());
        }
        self.checkpoints.has_join_mark = true;
        self.checkpoints.joining_disks = None;
        if let Some(tracker) = self.machine.change_tracker() {
            tracker.set_join_mark(has_backups);
        }
    }

    /// Starts to collect the disk operations for a joining backup. Those in progress come first, because the backup must be
    /// able to complete them after a takeover.
    pub(crate) fn track_join_disks(&mut self, io: &mut impl HostIo) {
        if !self.checkpoints.has_join_mark {
            return;
        }
        self.suspend(io);
        let mut disks = DiskActions::default();
        for output in self.machine.pending_requests() {
            if let Output::Disk(request) = output
                && self.disks.mode(request.slot) == DiskMode::Replicated
            {
                disks.push(DiskAction::Request(request));
            }
        }
        self.checkpoints.joining_disks = Some(disks);
    }

    fn clear_join_mark(&mut self) {
        self.checkpoints.has_join_mark = false;
        self.checkpoints.joining_disks = None;
        if let Some(tracker) = self.machine.change_tracker() {
            tracker.clear_join_mark();
        }
    }

    /// Delays the disk completions of a guest that writes too fast before the first checkpoint of a joining backup.
    pub(crate) fn throttle_disks(&mut self, now: HostTime) {
        let quarter = self.config.protocol.max_join_disk_bytes / 4;
        self.inbox.completions_held_until = self.checkpoints.joining_disks.as_mut().and_then(|disks| {
            let ns_per_byte = nanos(JOIN_BUFFER_TIME) / (3 * quarter).max(1);
            let delay = Duration::from_nanos(disks.bytes.checked_sub(quarter)?.saturating_mul(ns_per_byte));
            Some(disks.throttled_since.get_or_insert(now).after(delay)).filter(|until| now < *until)
        });
    }

    /// Frees what was collected for replicas that are gone or too far behind.
    pub(crate) fn limit_tracking(&mut self) {
        let buffered_bytes = self.checkpoints.joining_disks.as_ref().map_or(0, |disks| disks.bytes);
        if buffered_bytes > self.config.protocol.max_join_disk_bytes {
            self.protocol.abort_join(JoinFailure::TooFarBehind);
        }
        if self.checkpoints.has_join_mark && self.protocol.join_backlog_bytes().is_none() {
            self.clear_join_mark();
        }
        if self.checkpoints.is_tracking && self.protocol.strategy().is_speculative() && !self.protocol.is_speculating()
        {
            self.stop_checkpointing();
        }
    }

    /// Returns whether a change of the strategy to or from `remus` is pending.
    pub(crate) fn is_switching_speculation(&self) -> bool {
        self.inbox.strategy.is_some_and(|next| next.is_speculative() || self.protocol.strategy().is_speculative())
    }

    /// Pauses the workload until all replicas have its state, if a join or a change of the strategy needs that.
    /// Returns `Some` if the machine must not run in this iteration.
    pub(crate) fn step_synchronization(&mut self, io: &mut impl HostIo, now: HostTime) -> Option<NextStep> {
        // A joining backup cannot change the way in which it catches up.
        let is_switching = self.is_switching_speculation() && self.protocol.join_backlog_bytes().is_none();
        if !is_switching && !self.protocol.is_in_last_round() {
            return None;
        }
        // The log ends at the last step, and the first checkpoint has everything after it. To reach a boundary first, the
        // primary would have to log a preemption, whose cost may be the reason for the change.
        let begins_speculation = is_switching && !self.protocol.strategy().is_speculative();
        if begins_speculation && self.is_machine_running() {
            return None;
        }
        if !begins_speculation && is_between_steps(&self.machine) {
            self.wants_step_boundary = true;
            self.force_step_boundary = true;
            return None;
        }
        self.suspend(io);
        self.protocol.flush(now, self.machine.icount(), self.machine.time());
        if self.protocol.is_speculating() && self.protocol.is_checkpointing() && !self.protocol.is_synchronized() {
            self.advance_checkpoint(io, now, true);
            return Some(self.finish_step(io, now, None));
        }
        if is_switching {
            self.switch_strategy(io);
            self.protocol.flush(now, self.machine.icount(), self.machine.time());
        }
        Some(self.finish_step(io, now, Some(now)))
    }
}
