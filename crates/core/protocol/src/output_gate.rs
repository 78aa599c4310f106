//! **The output rule**: an output may be released only after the backup has acknowledged every record up to
//! and including the one that covers the output (Scales et al. 2010, 2.2).
//!
//! The caller uses four operations: [`hold`](OutputGate::hold) an output, [`seal`](OutputGate::seal) all held
//! outputs with the LSN of the covering record, [`ack`](OutputGate::ack) the records that the backup has
//! received, and [`release`](OutputGate::release) eligible outputs. All strategies use this gate and differ
//! only in how they seal.

use alloc::collections::VecDeque;
use pollux_types::Lsn;

/// Holds outputs until the output rule allows their release, and preserves their order.
#[derive(Clone, Hash, Debug)]
pub struct OutputGate<T> {
    sealed: VecDeque<(Lsn, T)>,
    unsealed: VecDeque<T>,
    acked: Lsn,
}

impl<T> Default for OutputGate<T> {
    fn default() -> Self {
        Self { sealed: VecDeque::new(), unsealed: VecDeque::new(), acked: Lsn(0) }
    }
}

impl<T> OutputGate<T> {
    /// Queues an output. It cannot be released until it is sealed.
    pub fn hold(&mut self, output: T) {
        self.unsealed.push_back(output);
    }

    /// Assigns the covering record to all unsealed outputs. That record must have been written after the
    /// newest of them was produced.
    pub fn seal(&mut self, covering: Lsn) {
        assert!(self.sealed.back().is_none_or(|(lsn, _)| *lsn <= covering), "seal LSNs never decrease");
        self.sealed.extend(self.unsealed.drain(..).map(|output| (covering, output)));
    }

    /// Records that the backup has all records up to and including `received`. Older acknowledgements are
    /// ignored.
    pub fn ack(&mut self, received: Lsn) {
        self.acked = self.acked.max(received);
    }

    /// Removes and returns the oldest output if it may be released.
    pub fn release(&mut self) -> Option<T> {
        match self.sealed.front() {
            Some((covering, _)) if *covering <= self.acked => self.sealed.pop_front().map(|(_, output)| output),
            _ => None,
        }
    }

    /// Returns the highest acknowledged LSN up to which all covered outputs have been released.
    #[must_use]
    pub fn released(&self) -> Lsn {
        match self.sealed.front() {
            Some((covering, _)) => self.acked.min(Lsn(covering.0.saturating_sub(1))),
            None => self.acked,
        }
    }

    /// Returns whether any output has no covering record yet.
    #[must_use]
    pub fn has_unsealed(&self) -> bool {
        !self.unsealed.is_empty()
    }

    /// Returns the number of held outputs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.sealed.len() + self.unsealed.len()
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
    fn output_is_held_until_its_mark_is_acknowledged() {
        let mut gate = OutputGate::default();
        gate.hold('a');
        assert_eq!(gate.release(), None, "unsealed");
        gate.seal(Lsn(7));
        gate.ack(Lsn(6));
        assert_eq!(gate.release(), None, "the mark itself must be acknowledged");
        gate.ack(Lsn(7));
        assert_eq!(gate.release(), Some('a'));
    }

    #[test]
    fn later_output_waits_for_next_seal() {
        let mut gate = OutputGate::default();
        gate.hold('a');
        gate.seal(Lsn(1));
        gate.hold('b');
        gate.ack(Lsn(5));
        assert_eq!((gate.release(), gate.release()), (Some('a'), None));
        gate.seal(Lsn(6));
        assert_eq!(gate.release(), None);
    }

    #[test]
    fn stale_ack_is_ignored() {
        let mut gate = OutputGate::default();
        gate.ack(Lsn(9));
        gate.ack(Lsn(3));
        gate.hold('a');
        gate.seal(Lsn(9));
        assert_eq!(gate.release(), Some('a'));
    }

    #[test]
    fn released_lsn_advances_only_after_release() {
        let mut gate = OutputGate::default();
        gate.hold('a');
        gate.hold('b');
        gate.seal(Lsn(4));
        gate.ack(Lsn(5));
        assert_eq!(gate.released(), Lsn(3));
        gate.release();
        assert_eq!(gate.released(), Lsn(3), "the mark covers another held output");
        gate.release();
        assert_eq!(gate.released(), Lsn(5));
    }
}
