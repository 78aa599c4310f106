//! Replays a recording on a machine in its initial state. The log must contain every input, including disk data.
//!
//! Each record is applied at its *icount*: the number of steps (instructions or syscalls) that the machine has
//! executed. This works like a backup's replay ([`crate::backup_loop`]): it applies inputs at the same icounts and checks
//! the same state digests and output hashes, but without a protocol, disks or a peer.

use crate::divergence::compare;
use crate::host_io::Divergence;
use alloc::format;
use alloc::vec::Vec;
use pollux_machine::{Difference, Replayable, StopReason};
use pollux_types::{Control, Icount, Output, Record, RecordBody};

/// Default number of steps that one call executes before it returns to the caller.
pub const DEFAULT_SLICE_STEPS: u64 = 10_000_000;

/// A replay in progress.
#[derive(Debug)]
pub struct Replay<M> {
    machine: M,
    slice_steps: u64,
    counts: ReplayCounts,
}

/// What a replay has applied, and what it has found equal to the recording.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplayCounts {
    /// Records of any kind.
    pub records: u64,
    /// Records that are inputs of the machine.
    pub inputs: u64,
    /// State digests that matched.
    pub digests: u64,
    /// Output hashes that matched. Only native workloads have them.
    pub output_hashes: u64,
}

/// The result of [`Replay::step`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReplayProgress {
    /// The machine has not reached the record's icount. Pass the same record again.
    Running,
    /// The record has been applied. Pass the next one.
    Applied,
    /// The recording stops the workload here.
    Ended,
}

impl<M: Replayable> Replay<M> {
    /// Starts a replay from the current state of `machine`.
    pub fn new(machine: M) -> Self {
        Self { machine, slice_steps: DEFAULT_SLICE_STEPS, counts: ReplayCounts::default() }
    }

    /// Sets the number of steps that one call executes before it returns.
    #[must_use]
    pub fn with_slice_steps(self, slice_steps: u64) -> Self {
        Self { slice_steps: slice_steps.max(1), ..self }
    }

    /// Runs at most one time slice towards `record`, and applies the record if the machine reaches it.
    /// Appends all outputs to `outputs`.
    ///
    /// Fails with a [`Divergence`] if the machine is past the record, if a digest or an output hash differs, if a disk
    /// completion lacks its data, or as [`Self::run`] does.
    pub fn step(&mut self, record: &Record, outputs: &mut Vec<Output>) -> Result<ReplayProgress, Divergence> {
        if self.machine.icount() > record.icount {
            return Err(self.divergence(format!(
                "record {} is at icount {}, which the replay has already passed",
                record.lsn, record.icount
            )));
        }
        if !self.run_towards(record.icount, record, outputs)? {
            return Ok(ReplayProgress::Running);
        }
        self.counts.records += 1;
        let applied = self.apply(record);
        while let Some(output) = self.machine.take_output() {
            outputs.push(output);
        }
        applied
    }

    /// Runs at most one time slice towards `until`, which must not be later than the `next` record. Returns
    /// whether the machine reached `until`.
    ///
    /// Fails as [`Self::run`] does.
    pub fn run_towards(&mut self, until: Icount, next: &Record, outputs: &mut Vec<Output>) -> Result<bool, Divergence> {
        let limit = self.machine.icount().after(self.slice_steps).min(until);
        while self.machine.icount() < limit {
            self.run(limit, next, outputs)?;
        }
        Ok(self.machine.icount() >= until)
    }

    /// Runs the machine once, up to `limit`, which must not be later than the `next` record. The machine may
    /// stop earlier.
    ///
    /// Fails with a [`Divergence`] if the machine becomes idle or halts before `limit`.
    pub fn run(&mut self, limit: Icount, next: &Record, outputs: &mut Vec<Output>) -> Result<(), Divergence> {
        let stop = self.machine.run(limit);
        while let Some(output) = self.machine.take_output() {
            outputs.push(output);
        }
        match stop {
            StopReason::Limit | StopReason::Output => Ok(()),
            // The recorded machine also became idle or halted at this icount.
            StopReason::Idle { .. } | StopReason::Halted if self.machine.icount() >= limit => Ok(()),
            StopReason::Idle { .. } => Err(self.early_stop_divergence("is idle", next)),
            StopReason::Halted => Err(self.early_stop_divergence("has halted", next)),
        }
    }

    fn apply(&mut self, record: &Record) -> Result<ReplayProgress, Divergence> {
        match &record.body {
            RecordBody::Input(input) => {
                self.counts.inputs += 1;
                self.machine.apply(input);
            }
            RecordBody::DiskDoneWithoutData { slot, request, .. } => {
                return Err(self.divergence(format!(
                    "request {request} of disk {slot} completes without its data: this is a \
                     replication log, not a recording"
                )));
            }
            RecordBody::Digest(remote) => {
                let local = self.machine.digest();
                if let Some(difference) = compare(&local, remote) {
                    return Err(self.divergence(difference));
                }
                self.counts.digests += 1;
            }
            RecordBody::OutputHash(hash) => {
                self.machine.verify_output_hash(*hash).map_err(|difference| self.divergence(difference))?;
                self.counts.output_hashes += 1;
            }
            RecordBody::Control(Control::Stop) => return Ok(ReplayProgress::Ended),
            RecordBody::OutputBarrier
            | RecordBody::Progress
            | RecordBody::WallClock { .. }
            | RecordBody::Control(_) => {}
        }
        Ok(ReplayProgress::Applied)
    }

    fn early_stop_divergence(&self, state: &str, next: &Record) -> Divergence {
        let lsn = next.lsn;
        let icount = next.icount;
        self.divergence(format!("the replay {state}, but the recording continues to record {lsn} at icount {icount}"))
    }

    fn divergence(&self, difference: impl Into<Difference>) -> Divergence {
        Divergence { icount: self.machine.icount(), difference: difference.into() }
    }

    /// Returns the machine's current icount.
    pub fn icount(&self) -> Icount {
        self.machine.icount()
    }

    /// Returns the machine, for inspection or snapshots.
    pub fn machine(&mut self) -> &mut M {
        &mut self.machine
    }

    /// Ends the replay and returns the machine.
    #[must_use]
    pub fn into_machine(self) -> M {
        self.machine
    }

    /// Returns the totals so far.
    #[must_use]
    pub fn counts(&self) -> ReplayCounts {
        self.counts
    }
}
