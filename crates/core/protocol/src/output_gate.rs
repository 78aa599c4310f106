//! Enforces **the output rule**: the primary may release an output only after the backup has acknowledged the log up to
//! a record written after that output (Scales et al. 2010, 2.2). That record is the output's *barrier*, identified by
//! its log sequence number (LSN).
//!
//! The caller uses four operations: [`hold`](OutputGate::hold) queues an output,
//! [`assign_barrier`](OutputGate::assign_barrier) ties the queued outputs to a record, [`ack`](OutputGate::ack) reports
//! what the backup has received, and [`release`](OutputGate::release) returns eligible outputs. All replication
//! strategies use this gate and differ only in when they assign barriers.

use alloc::collections::VecDeque;
use pollux_types::Lsn;

/// Holds outputs until the output rule allows their release, and preserves their order.
#[derive(Clone, Hash, Debug)]
pub struct OutputGate<T> {
    assigned: VecDeque<(Lsn, T)>,
    unassigned: VecDeque<T>,
    acked_lsn: Lsn,
}

impl<T> Default for OutputGate<T> {
    fn default() -> Self {
        Self { assigned: VecDeque::new(), unassigned: VecDeque::new(), acked_lsn: Lsn(0) }
    }
}

impl<T> OutputGate<T> {
    /// Queues an output. It cannot be released until it has a barrier.
    pub fn hold(&mut self, output: T) {
        self.unassigned.push_back(output);
    }

    /// Assigns a barrier to all outputs that have none. The barrier record must have been written after the newest of
    /// those outputs was produced.
    pub fn assign_barrier(&mut self, barrier_lsn: Lsn) {
        assert!(self.assigned.back().is_none_or(|(lsn, _)| *lsn <= barrier_lsn), "barrier LSNs never decrease");
        self.assigned.extend(self.unassigned.drain(..).map(|output| (barrier_lsn, output)));
    }

    /// Records that the backup has all records up to and including `received`. Older acknowledgements are
    /// ignored.
    pub fn ack(&mut self, received: Lsn) {
        self.acked_lsn = self.acked_lsn.max(received);
    }

    /// Removes and returns the oldest output if it may be released.
    pub fn release(&mut self) -> Option<T> {
        match self.assigned.front() {
            Some((barrier_lsn, _)) if *barrier_lsn <= self.acked_lsn => {
                self.assigned.pop_front().map(|(_, output)| output)
            }
            _ => None,
        }
    }

    /// Returns the highest acknowledged LSN such that all outputs with a barrier up to it have been released.
    #[must_use]
    pub fn released_lsn(&self) -> Lsn {
        match self.assigned.front() {
            Some((barrier_lsn, _)) => self.acked_lsn.min(Lsn(barrier_lsn.0.saturating_sub(1))),
            None => self.acked_lsn,
        }
    }

    /// Returns whether any output has no barrier yet.
    #[must_use]
    pub fn has_unassigned(&self) -> bool {
        !self.unassigned.is_empty()
    }

    /// Returns the held outputs, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.assigned.iter().map(|(_, output)| output).chain(&self.unassigned)
    }

    /// Returns the number of held outputs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.assigned.len() + self.unassigned.len()
    }

    /// Returns whether no outputs are held.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_held_until_its_barrier_is_acknowledged() {
        let mut gate = OutputGate::default();
        gate.hold('a');
        assert_eq!(gate.release(), None, "the output has no barrier yet");
        gate.assign_barrier(Lsn(7));
        gate.ack(Lsn(6));
        assert_eq!(gate.release(), None, "the barrier itself must be acknowledged");
        gate.ack(Lsn(7));
        assert_eq!(gate.release(), Some('a'));
    }

    #[test]
    fn later_output_waits_for_next_barrier() {
        let mut gate = OutputGate::default();
        gate.hold('a');
        gate.assign_barrier(Lsn(1));
        gate.hold('b');
        gate.ack(Lsn(5));
        assert_eq!((gate.release(), gate.release()), (Some('a'), None));
        gate.assign_barrier(Lsn(6));
        assert_eq!(gate.release(), None);
    }

    #[test]
    fn stale_ack_is_ignored() {
        let mut gate = OutputGate::default();
        gate.ack(Lsn(9));
        gate.ack(Lsn(3));
        gate.hold('a');
        gate.assign_barrier(Lsn(9));
        assert_eq!(gate.release(), Some('a'));
    }

    #[test]
    fn released_lsn_advances_only_after_release() {
        let mut gate = OutputGate::default();
        gate.hold('a');
        gate.hold('b');
        gate.assign_barrier(Lsn(4));
        gate.ack(Lsn(5));
        assert_eq!(gate.released_lsn(), Lsn(3));
        gate.release();
        assert_eq!(gate.released_lsn(), Lsn(3), "another held output has the same barrier");
        gate.release();
        assert_eq!(gate.released_lsn(), Lsn(5));
    }
}
