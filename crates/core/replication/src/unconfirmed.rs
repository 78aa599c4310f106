//! Outputs that the backup's machine has produced and that the primary has not reported as sent (*released*). They are
//! repeated after a takeover.
//!
//! Invariant: a takeover may duplicate outputs, but never loses one. An output is discarded only when the primary
//! reports that it has released everything up to the next *output barrier* record. The machine's logical clock (icount)
//! is not sufficient, because one icount can have several barriers with events and outputs between them.

use alloc::collections::VecDeque;
use pollux_protocol::output_buffer_bytes;
use pollux_protocol::primary::{MAX_HELD_BYTES, MAX_HELD_OUTPUTS};
use pollux_types::{Icount, Lsn, Output};

/// A primary holds at most its limit plus the outputs of one time slice, so twice the limit suffices. Beyond
/// this, the oldest outputs are dropped.
const MAX_UNCONFIRMED_OUTPUTS: usize = 2 * MAX_HELD_OUTPUTS;
/// The corresponding limit in bytes.
const MAX_UNCONFIRMED_BYTES: u64 = 2 * MAX_HELD_BYTES;

#[derive(Debug)]
struct UnconfirmedOutput {
    icount: Icount,
    /// Log sequence number of the first output barrier after this output, once that barrier has been replayed.
    barrier_lsn: Option<Lsn>,
    output: Output,
}

/// The unconfirmed outputs, oldest first.
#[derive(Debug, Default)]
pub(crate) struct UnconfirmedOutputs {
    outputs: VecDeque<UnconfirmedOutput>,
    bytes: u64,
}

impl UnconfirmedOutputs {
    /// Adds an output that the machine produced at `icount`.
    pub(crate) fn push(&mut self, icount: Icount, output: Output) {
        self.bytes += output_buffer_bytes(&output);
        self.outputs.push_back(UnconfirmedOutput { icount, barrier_lsn: None, output });
        while self.outputs.len() > MAX_UNCONFIRMED_OUTPUTS || self.bytes > MAX_UNCONFIRMED_BYTES {
            self.pop();
        }
    }

    /// Assigns the barrier at `lsn` to all outputs that have none yet.
    pub(crate) fn handle_barrier(&mut self, lsn: Lsn) {
        let without_barrier = self.outputs.iter_mut().rev().take_while(|entry| entry.barrier_lsn.is_none());
        for entry in without_barrier {
            entry.barrier_lsn = Some(lsn);
        }
    }

    /// Discards the outputs whose barrier is at or before `released`. Keeps PowerOff and Reset: the primary may fail
    /// before it announces the exit, and the new primary must then exit too.
    pub(crate) fn discard_released(&mut self, released: Lsn) {
        let is_released = |entry: &UnconfirmedOutput| {
            entry.barrier_lsn.is_some_and(|lsn| lsn <= released)
                && !matches!(entry.output, Output::PowerOff { .. } | Output::Reset)
        };
        while self.outputs.front().is_some_and(is_released) {
            self.pop();
        }
    }

    /// Removes and returns the oldest output with its icount.
    pub(crate) fn pop(&mut self) -> Option<(Icount, Output)> {
        let UnconfirmedOutput { icount, output, .. } = self.outputs.pop_front()?;
        self.bytes -= output_buffer_bytes(&output);
        assert_eq!(self.outputs.is_empty(), self.bytes == 0, "the byte count matches the outputs");
        Some((icount, output))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;
    use pollux_types::ConsoleId;

    fn console_output(len: usize) -> Output {
        Output::Console { console: ConsoleId::Uart, bytes: vec![0; len] }
    }

    #[test]
    fn keeps_as_many_outputs_as_primary_can_hold() {
        let mut outputs = UnconfirmedOutputs::default();
        for n in 0..=MAX_HELD_OUTPUTS as u64 {
            outputs.push(Icount(n), console_output(1));
        }
        assert_eq!(outputs.pop().map(|(icount, _)| icount), Some(Icount(0)));
    }

    #[test]
    fn outputs_are_bounded_in_count_and_bytes() {
        let mut outputs = UnconfirmedOutputs::default();
        for n in 0..=MAX_UNCONFIRMED_OUTPUTS as u64 {
            outputs.push(Icount(n), console_output(1));
        }
        assert_eq!(outputs.outputs.len(), MAX_UNCONFIRMED_OUTPUTS);
        for n in 0..9 {
            outputs.push(Icount(MAX_UNCONFIRMED_OUTPUTS as u64 + n), console_output(64 << 20));
        }
        assert!(outputs.bytes <= MAX_UNCONFIRMED_BYTES);
        while outputs.pop().is_some() {}
        assert_eq!(outputs.bytes, 0);
    }
}
