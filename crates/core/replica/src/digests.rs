//! When the live side takes a digest of its whole state into the log, for the other side to compare.
//!
//! Pages are hashed ahead, a portion a turn, so that no output and no acknowledgement waits for all of them.
//!
//! Not here: what differs if two digests do (`divergence`).

use crate::DIGEST_PAGES_MAX;
use crate::live::Live;
use crate::ports::Ports;
use pollux_machine::Replayable;
use pollux_protocol::HostTime;
use pollux_types::{Icount, RecordBody};

/// When the last one was taken, and how far the next one is.
#[derive(Debug)]
pub(crate) struct Digests {
    /// Host nanoseconds between two; 0 for none.
    pub(crate) every_ns: u64,
    taken_at: HostTime,
    /// When the work on the next one began.
    begun_at: Option<HostTime>,
    /// Where the last one of those was taken that are counted in steps.
    counted_at: Icount,
}

impl Digests {
    pub(crate) fn new(every_ns: u64, now: HostTime) -> Self {
        Self { every_ns, taken_at: now, begun_at: None, counted_at: Icount(0) }
    }

    /// When the next one is due.
    pub(crate) fn next(&self) -> Option<HostTime> {
        (self.every_ns > 0).then_some(self.taken_at.after(self.every_ns))
    }

    pub(crate) fn is_due(&self, now: HostTime) -> bool {
        self.next().is_some_and(|at| now >= at)
    }

    /// Whether it is due for as long as another interval: a guest writes faster than its pages are hashed ahead.
    pub(crate) fn is_late(&self, now: HostTime) -> bool {
        self.next().is_some_and(|at| now >= at.after(self.every_ns))
    }

    pub(crate) fn handle_taken(&mut self, now: HostTime) {
        (self.taken_at, self.begun_at) = (now, None);
    }
}

impl<M: Replayable> Live<M> {
    /// When an idle machine is to be woken for one. Who makes checkpoints takes it with the next.
    pub(crate) fn digest_at(&self) -> Option<HostTime> {
        self.digests.next().filter(|_| !self.protocol.makes_checkpoints())
    }

    /// Where the next one is due, if they are counted in steps.
    pub(crate) fn digest_icount(&self) -> Option<Icount> {
        let every = self.settings.digest_every_steps;
        (every > 0).then(|| self.digests.counted_at.after(every))
    }

    /// When one is due: hashes a portion of its pages, or, if that was the last one, takes the digest. True if
    /// there is more to do. A guest that writes to pages faster than they are hashed ahead gets one interval's grace.
    pub(crate) fn work_on_digest(&mut self, ports: &mut impl Ports, now: HostTime) -> bool {
        if self.digest_icount().is_some_and(|at| self.machine.icount() >= at) && !self.machine.is_amid() {
            self.digests.counted_at = self.machine.icount();
            self.take_digest(ports);
        }
        if !self.digests.is_due(now) {
            return false;
        }
        if self.machine.is_amid() {
            self.wants_rest = true;
            return false;
        }
        // A backup that lives on checkpoints can compare where one was made: that takes it.
        if self.protocol.makes_checkpoints() {
            return !self.machine.prepare_digest(DIGEST_PAGES_MAX);
        }
        let late = now.since(*self.digests.begun_at.get_or_insert(now)) >= self.digests.every_ns;
        if !self.machine.prepare_digest(DIGEST_PAGES_MAX) && !late {
            return true;
        }
        self.digests.handle_taken(now);
        self.take_digest(ports);
        false
    }

    pub(crate) fn take_digest(&mut self, ports: &mut impl Ports) {
        let digest = self.machine.digest();
        let icount = self.machine.icount();
        ports.digest(icount, &digest);
        self.admit(ports, RecordBody::Digest(digest));
    }
}
