//! Traits for keeping a replica identical to a machine, by replaying the machine's inputs or by transferring
//! incremental checkpoints.

use crate::Machine;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::{Digest, Icount, Input};

/// What replays a primary's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogReaders {
    /// Nothing does, so a preemption needs no record.
    None,
    /// A recording, or a backup that is still joining or receives checkpoints.
    Deferred,
    /// A backup, which can also hash its memory on request.
    Backup,
}

/// A deterministic machine: the same inputs at the same logical times produce the same state. Replicas verify this by
/// comparing digests (state hashes). A free-running machine is not deterministic, and its digests verify checkpoints.
pub trait Replayable: Machine {
    /// Hashes up to `max_pages` pages ahead of the next [`Replayable::digest`]. Returns true if no pages
    /// remain. Does not affect the value of the digest.
    fn prepare_digest(&mut self, max_pages: usize) -> bool;
    /// Computes a digest of the complete current state. The cost is proportional to the number of pages that
    /// changed since the previous call and that [`Replayable::prepare_digest`] has not hashed.
    fn digest(&mut self) -> Digest;
    /// Returns the hash of all outputs, if there were new ones since the last call. A machine that runs guest code on the
    /// host's CPU must implement this, because its digests do not cover all of its state.
    fn take_output_hash(&mut self) -> Option<pollux_types::OutputHash> {
        None
    }
    /// Compares the primary's [`Replayable::take_output_hash`] with this machine's outputs, at the same icount. It may
    /// produce outputs.
    ///
    /// Fails with a description if the number or the content of the outputs differs.
    fn verify_output_hash(&mut self, _expected: pollux_types::OutputHash) -> Result<(), crate::Difference> {
        Ok(())
    }
    /// Returns the wall-clock time at virtual time zero, in nanoseconds since 1970, if the guest's wall clock is that plus
    /// virtual time.
    fn boot_time_ns(&self) -> Option<u64> {
        None
    }
    /// Returns the input that changes [`Self::boot_time_ns`], which steps the guest's wall clock and no other. Returns
    /// `None` if the guest's own kernel keeps the wall clock.
    fn wall_clock_step(&self, _boot_time_ns: u64) -> Option<pollux_types::Input> {
        None
    }
    /// Returns `Some` if this kind of machine supports incremental checkpoints.
    fn change_tracker(&mut self) -> Option<&mut dyn TrackChanges>;
    /// Returns `Some` if each run of this kind of machine has a fixed cost, which a backup should share among inputs.
    fn input_scheduler(&mut self) -> Option<&mut dyn ScheduleInputs> {
        None
    }
}

/// Applies inputs during a run.
pub trait ScheduleInputs {
    /// Returns whether [`ScheduleInputs::schedule`] accepts `input`.
    fn can_schedule(&self, input: &Input) -> bool;
    /// Makes [`Machine::run`] apply `input` when it reaches `icount`, which must be after the machine's icount and not
    /// before that of another scheduled input. Until then [`Machine::is_mid_step`] holds, and no other input may be
    /// applied.
    fn schedule(&mut self, icount: Icount, input: Input);
    /// Returns how many more scheduled disk completions the guest has received before its next output, or so far if it
    /// has no output. A caller that schedules completions must call this before each [`Machine::take_output`].
    fn take_completions(&mut self) -> usize;
}

/// Transfers state changes to a replica, so that the replica does not need to execute.
pub trait TrackChanges {
    /// Returns `Some` if a replica must apply every checkpoint, because executing the log yields an equivalent state but
    /// not the same bytes. The primary logs this input, which has no effect, before each checkpoint. A backup that
    /// executes ahead stops there.
    fn marker(&self) -> Option<pollux_types::Input> {
        None
    }
    /// Returns the encoder through which [`TrackChanges::read_changes`] passes every page. Starting and stopping the
    /// tracking reset it. With one, a machine need not implement the next four methods.
    fn page_encoder(&mut self) -> Option<&mut crate::PageEncoder> {
        None
    }
    /// Announces, after [`TrackChanges::start_tracking`], that the receivers apply every checkpoint and execute nothing, as
    /// with `remus`. Returns false if the machine does not support that.
    fn start_speculation(&mut self) -> bool {
        self.page_encoder().map(crate::PageEncoder::use_differences).is_some()
    }
    /// Announces that a joining backup gets a snapshot of the current state. `_has_backups` tells whether other replicas
    /// receive checkpoints already.
    fn set_join_mark(&mut self, _has_backups: bool) {
        if let Some(encoder) = self.page_encoder() {
            encoder.set_mark(true);
        }
    }
    /// Forgets that snapshot.
    fn clear_join_mark(&mut self) {
        if let Some(encoder) = self.page_encoder() {
            encoder.set_mark(false);
        }
    }
    /// Makes the next checkpoint valid also for a replica that has restored that snapshot, and clears the mark.
    fn rewind(&mut self) {
        if let Some(encoder) = self.page_encoder() {
            encoder.rewind();
        }
    }
    /// Returns a digest of the checkpoint that is captured next, or that was applied last, if the machine has one that
    /// costs less than [`Replayable::digest`]. A replica that applies that checkpoint then has one too.
    fn checkpoint_digest(&mut self) -> Option<Digest> {
        None
    }
    /// Starts tracking changes relative to the current state.
    fn start_tracking(&mut self);
    /// Captures the changes since the previous call, or since [`TrackChanges::start_tracking`], for
    /// [`TrackChanges::read_changes`]. The machine may continue to run while they are read. Call this only while
    /// [`Machine::is_mid_step`] is false. Unread pages of the previous capture are included.
    fn capture_changes(&mut self);
    /// Copies up to `max_pages` captured pages, if the machine cannot copy them on write. Returns true while more remain.
    /// A run or an input copies all the rest first.
    fn continue_capture(&mut self, _max_pages: usize) -> bool {
        false
    }
    /// Appends the next chunk of the captured changes, with up to `max_pages` pages of memory. Returns false
    /// at the end.
    fn read_changes(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool;
    /// Starts applying captured changes; [`TrackChanges::continue_apply_changes`] completes the work. This machine may
    /// have executed to any point between the previous capture and this one. On error, the machine is unchanged.
    ///
    /// Fails with the reason if the changes are damaged or cannot be applied to this machine.
    fn begin_apply_changes(&mut self, changes: Vec<u8>) -> Result<(), String>;
    /// Applies up to `max_pages` more pages. Returns false when all are applied. Until then [`Machine::is_mid_step`] is
    /// true, and no other operation is allowed.
    fn continue_apply_changes(&mut self, max_pages: usize) -> bool;
    /// Stops tracking and frees the captured changes.
    fn stop_tracking(&mut self);
}
