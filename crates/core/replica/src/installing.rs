//! Checkpoints, as a standby takes them: its machine becomes that of the checkpoint, and its disks are asked for what the
//! primary's were, in the same order.
//!
//! Invariants: once the disks have been asked for the first step, the machine is the checkpoint's: nothing that it does
//! later can read what came after it. And nothing is replayed before the disks have done what led to the checkpoint; so
//! one that fails for a moment can be asked again, in order.
//!
//! Mirrored by `checkpoints`. Not here: which checkpoint may be used, and when (`pollux-protocol`).

use crate::completions::{AGAIN_AFTER_NS, patience_ns};
use crate::divergence::compare;
use crate::ports::{DiskCompletion, Ports};
use crate::standby::Standby;
use crate::{DIGEST_PAGES_MAX, HaltCause, Outcome};
use alloc::boxed::Box;
use alloc::collections::{BTreeSet, VecDeque};
use pollux_machine::Replayable;
use pollux_protocol::{Checkpoint, HostTime};
use pollux_types::{DiskOp, DiskRequest, DiskStatus, DiskStep, Lsn, Output, RecordBody};

/// Pages that are taken before the world is looked at again. Those of memory that rests on disk have to be read first.
const TAKEN_PAGES_MAX: usize = 256;

/// What is still to be done for a checkpoint.
#[derive(Debug)]
pub(crate) struct Installing {
    lsn: Lsn,
    /// Requests that the primary's disks had done by then, with what became of them here. The first is not done.
    requests: VecDeque<(DiskRequest, Option<DiskStatus>)>,
    /// Since when one fails, and when it is asked again.
    fails: Option<(HostTime, HostTime)>,
}

impl Installing {
    /// This host's disk has finished a request. True: it was one of these.
    pub(crate) fn handle_done(&mut self, done: &DiskCompletion) -> bool {
        let asked = |(request, _): &&mut (DiskRequest, _)| {
            (request.slot, request.request) == (done.slot, done.request)
        };
        let found = self.requests.iter_mut().find(asked);
        let is_one = found.is_some();
        if let Some((_, status)) = found {
            *status = Some(done.status);
        }
        self.forget_done();
        is_one
    }

    fn forget_done(&mut self) {
        while self.requests.front().is_some_and(|(_, status)| *status == Some(DiskStatus::Ok)) {
            self.requests.pop_front();
        }
    }

    /// When something is to be asked again.
    pub(crate) fn due(&self) -> Option<HostTime> {
        self.fails.map(|(_, at)| at)
    }
}

impl<M: Replayable> Standby<M> {
    /// Takes the newest checkpoint, or goes on with one. `Ok(false)`: nothing may be replayed yet.
    pub(crate) fn install(&mut self, ports: &mut impl Ports) -> Result<bool, Box<Outcome>> {
        if self.installing.is_none()
            && let Some(checkpoint) = self.protocol.poll_checkpoint()
        {
            self.take_checkpoint(ports, checkpoint)?;
        }
        let Some(installing) = &self.installing else { return Ok(true) };
        let lsn = installing.lsn;
        if self.machine.change_tracker().is_some_and(|tracker| tracker.go_on_taking(TAKEN_PAGES_MAX)) {
            // Signs of life go out between two portions.
            self.has_more = true;
            return Ok(false);
        }
        if !installing.requests.is_empty() {
            return self.ask_failed_again(ports).map(|()| false);
        }
        if let Some(RecordBody::Digest(theirs)) = self.protocol.record(lsn).map(|record| &record.body) {
            if !self.machine.prepare_digest(DIGEST_PAGES_MAX) {
                self.has_more = true;
                return Ok(false);
            }
            let ours = self.machine.digest();
            let difference = compare(&ours, theirs);
            ports.digest(self.machine.icount(), &ours);
            if let Some(what) = difference {
                return Err(self.diverged(what));
            }
        }
        self.protocol.pass_over(lsn);
        self.installing = None;
        Ok(true)
    }

    fn take_checkpoint(
        &mut self,
        ports: &mut impl Ports,
        checkpoint: Checkpoint,
    ) -> Result<(), Box<Outcome>> {
        let Checkpoint { lsn, steps, machine } = checkpoint;
        let before = self.machine.pending();
        let taken = match self.machine.change_tracker() {
            Some(tracker) => tracker.take_changes(machine),
            None => Err("this kind of machine does not track changes".into()),
        };
        if let Err(why) = taken {
            return Err(self
                .diverged(alloc::format!("the checkpoint behind record {lsn} does not fit: {why}").into()));
        }
        // Records have been passed over, with what was read from disks.
        ports.break_recording();
        // All that it had said has left the primary.
        self.forget_unconfirmed();
        let asked = |output| match output {
            Output::Disk(asked) => Some((asked.slot, asked.request)),
            _ => None,
        };
        let pending: BTreeSet<_> = self.machine.pending().into_iter().filter_map(asked).collect();
        // What the primary's disks have done meanwhile, this host's may still have to do, or do again.
        let mut requests = VecDeque::new();
        for output in before {
            if let Output::Disk(request) = output
                && let key = (request.slot, request.request)
                && !pending.contains(&key)
                && let Some(done) = self.begun.remove(&key)
                && !matches!(request.op, DiskOp::Read { .. })
            {
                requests.push_back((request, done.map(|done| done.status)));
            }
        }
        self.begun.retain(|key, _| pending.contains(key));
        self.failures.pass_over();
        let own = self.own_steps(&steps);
        for (index, step) in steps.into_iter().enumerate() {
            match step {
                DiskStep::Request(request) if index < own => {
                    if !pending.contains(&(request.slot, request.request)) {
                        self.failures.handle_written(request.slot, &request.op);
                    }
                }
                DiskStep::Sum(_) if index < own => {}
                DiskStep::Request(request) => {
                    let key = (request.slot, request.request);
                    if pending.contains(&key) {
                        self.begun.insert(key, None);
                    } else if matches!(request.op, DiskOp::Read { .. }) {
                        continue;
                    } else {
                        requests.push_back((request.clone(), None));
                        self.failures.handle_written(request.slot, &request.op);
                    }
                    ports.submit_disk(request);
                }
                DiskStep::Unknown { slot, offset, len } => {
                    self.failures.remember(slot, offset..offset.saturating_add(len));
                }
                DiskStep::Sum(range) => ports.sum_disk(&range),
            }
        }
        let mut installing = Installing { lsn, requests, fails: None };
        installing.forget_done();
        self.installing = Some(installing);
        Ok(())
    }

    /// How many of a checkpoint's steps this side has come to by executing.
    ///
    /// Rule: those are not asked for again. An old write over a newer one would leave the disk what it was at no instant.
    fn own_steps(&self, steps: &[DiskStep]) -> usize {
        let is_last = |step: &DiskStep| matches!(step, DiskStep::Request(asked) if Some((asked.slot, asked.request)) == self.asked_last);
        steps.iter().position(is_last).map_or(0, |last| last + 1)
    }

    /// If the first request has failed, and the disk has answered all others: asks again for all from there on.
    fn ask_failed_again(&mut self, ports: &mut impl Ports) -> Result<(), Box<Outcome>> {
        let (now, role) = (ports.now(), self.protocol.report().state);
        let is_answered = self.begun.values().all(Option::is_some);
        let Some(Installing { requests, fails, .. }) = &mut self.installing else { return Ok(()) };
        let Some((first, Some(here))) = requests.front() else { return Ok(()) };
        let (slot, request, here) = (first.slot, first.request, *here);
        let (since, at) = *fails.get_or_insert((now, now.after(AGAIN_AFTER_NS)));
        if now.since(since) >= patience_ns(role) {
            let there = DiskStatus::Ok;
            return Err(Outcome::Halted(HaltCause::DiskDiffers { slot, request, here, there }).into());
        }
        if now >= at && is_answered && requests.iter().all(|(_, status)| status.is_some()) {
            *fails = Some((since, now.after(AGAIN_AFTER_NS)));
            for (request, status) in requests {
                *status = None;
                ports.submit_disk(request.clone());
            }
            self.repeat_all(ports);
        }
        Ok(())
    }
}
