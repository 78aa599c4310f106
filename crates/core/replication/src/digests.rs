//! Schedules the state digests (hashes of the machine state) that the primary writes to the log for the backup to
//! verify.
//!
//! Pages are hashed in advance, one batch per iteration, so that outputs and acknowledgements do not wait for the
//! complete hash. `divergence` compares digests.

use crate::MAX_DIGEST_PAGES_PER_STEP;
use crate::host_io::HostIo;
use crate::primary_loop::PrimaryLoop;
use core::time::Duration;
use pollux_machine::Replayable;
use pollux_protocol::HostTime;
use pollux_types::{Digest, Icount, RecordBody};

/// A machine that has not stepped since its last digest gets only one digest in this many intervals.
const IDLE_INTERVALS: u32 = 8;

/// Timing state of periodic digests.
#[derive(Debug)]
pub(crate) struct DigestSchedule {
    /// Host time between two digests; zero disables them.
    pub(crate) interval: Duration,
    taken_at: HostTime,
    /// When hashing for the next digest started.
    started_at: Option<HostTime>,
    /// The machine's step count (icount) at the last digest that `digest_interval_steps` triggered.
    last_digest_icount: Icount,
    /// The icount of the last periodic digest, and the intervals that have passed at it.
    idle: Option<(Icount, u32)>,
}

impl DigestSchedule {
    pub(crate) fn new(interval: Duration, now: HostTime) -> Self {
        Self { interval, taken_at: now, started_at: None, last_digest_icount: Icount(0), idle: None }
    }

    /// Returns when the next digest is due.
    pub(crate) fn next_due(&self) -> Option<HostTime> {
        (!self.interval.is_zero()).then_some(self.taken_at.after(self.interval))
    }

    pub(crate) fn is_due(&self, now: HostTime) -> bool {
        self.next_due().is_some_and(|at| now >= at)
    }

    /// Returns whether the digest is a full interval late, which happens if the guest dirties pages faster
    /// than they are hashed.
    pub(crate) fn is_overdue(&self, now: HostTime) -> bool {
        self.next_due().is_some_and(|at| now >= at.after(self.interval))
    }

    /// Makes the next digest due even if the machine stays idle, so that a new backup is compared soon.
    pub(crate) fn handle_joined(&mut self) {
        self.idle = None;
    }

    pub(crate) fn handle_taken(&mut self, now: HostTime) {
        self.taken_at = now;
        self.started_at = None;
    }
}

impl<M: Replayable> PrimaryLoop<M> {
    /// Returns when to wake an idle machine for a digest. With checkpoints, the digest is taken at the next
    /// checkpoint instead, and a free-running machine has no others.
    pub(crate) fn next_digest_time(&self) -> Option<HostTime> {
        if !self.protocol.is_checkpointing() && !self.machine.is_free_running() {
            self.digests.next_due()
        } else {
            None
        }
    }

    /// Returns the icount of the next digest, if a step interval is configured.
    pub(crate) fn next_digest_icount(&self) -> Option<Icount> {
        let interval = self.config.digest_interval_steps;
        (interval > 0).then(|| self.digests.last_digest_icount.after(interval))
    }

    /// If a digest is due, hashes one batch of pages, and takes the digest after the last batch. Returns true
    /// if more work remains. If the guest dirties pages too quickly, the digest is forced after one interval.
    pub(crate) fn advance_digest(&mut self, io: &mut impl HostIo, now: HostTime) -> bool {
        if self.next_digest_icount().is_some_and(|at| self.machine.icount() >= at) && !self.machine.is_mid_step() {
            self.digests.last_digest_icount = self.machine.icount();
            self.take_digest(io);
        }
        if !self.digests.is_due(now) {
            return false;
        }
        if self.machine.is_mid_step() {
            // Such a digest waits for the next checkpoint, which closes the pipeline itself.
            let can_wait = self.protocol.is_checkpointing() && self.is_pipeline_open();
            self.wants_step_boundary |= !can_wait;
            return false;
        }
        // A backup that receives checkpoints can compare only at a checkpoint, so `begin_checkpoint` takes
        // the digest.
        if self.protocol.is_checkpointing() {
            return !self.machine.prepare_digest(MAX_DIGEST_PAGES_PER_STEP);
        }
        // Nothing could replay the log to compare this digest.
        if self.machine.is_free_running() {
            return false;
        }
        let icount = self.machine.icount();
        if let Some((_, intervals @ ..IDLE_INTERVALS)) = self.digests.idle.as_mut().filter(|(at, _)| *at == icount) {
            *intervals += 1;
            self.digests.handle_taken(now);
            return false;
        }
        let overdue = now.since(*self.digests.started_at.get_or_insert(now)) >= self.digests.interval;
        if !self.machine.prepare_digest(MAX_DIGEST_PAGES_PER_STEP) && !overdue {
            return true;
        }
        self.digests.handle_taken(now);
        self.digests.idle = Some((icount, 1));
        self.take_digest(io);
        false
    }

    pub(crate) fn take_digest(&mut self, io: &mut impl HostIo) {
        let digest = self.machine.digest();
        self.log_digest(io, digest);
    }

    pub(crate) fn log_digest(&mut self, io: &mut impl HostIo, digest: Digest) {
        let icount = self.machine.icount();
        io.on_digest(icount, &digest);
        self.log_and_apply(io, RecordBody::Digest(digest));
    }
}
