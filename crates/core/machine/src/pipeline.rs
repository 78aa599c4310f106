//! The interface of a machine whose runs can outlast a call of [`Machine::run`].
//!
//! ```text
//!  caller   open, run ── queue ── queue ──── run: log, hold ── queue ── run: log, hold ── close
//!  machine      └── run 1 ─────────────┬── run 2 ───────────────────┬── run 3 ──────────────┘
//!                                      report 1                     report 2
//! ```
//!
//! While its *pipeline* is open, the machine starts each run by itself, with the inputs that have been queued by then.
//! The caller sees only the runs that the machine has *reported*: [`Machine::icount`] is the end of the last one.
//!
//! Invariant: the outputs of a run are available no earlier than the inputs that it has applied.

#[cfg(doc)]
use crate::Machine;
use pollux_types::{Icount, Input};

/// An input that a machine has already taken into account: one from its queue, or one that it has generated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AppliedInput {
    /// Where its run has started, and where a replica must apply the input.
    pub icount: Icount,
    pub input: Input,
}

/// A machine that runs beside its caller.
pub trait Pipeline {
    /// Returns whether a run has not been reported yet. Implies [`Machine::is_mid_step`], and that [`Machine::apply`] must
    /// not be called.
    fn is_running(&self) -> bool;

    /// Allows the next call of [`Machine::run`] to open the pipeline, which it does only if that is likely to pay. No later
    /// run has more steps than that call allows.
    fn allow_opening(&mut self);

    /// Returns whether [`Pipeline::queue`] may be called. Implies [`Pipeline::is_running`]. The pipeline closes by itself
    /// when the guest stays idle, or needs its caller.
    fn is_open(&self) -> bool;

    /// Returns whether the queue has room for an input with this many bytes of frames or data.
    fn has_room(&self, bytes: usize) -> bool;

    /// Makes a later run apply `input` at its start. The pipeline must be open, and have room. Unless the machine halts,
    /// [`Pipeline::take_applied_input`] has returned the input by the time that the machine no longer runs.
    fn queue(&mut self, input: Input);

    /// Starts no further run, and waits briefly for the one in progress.
    fn close(&mut self);

    /// Takes the oldest applied input. It must precede all records with a later icount in the log, and must not be applied
    /// again. [`Machine::is_mid_step`] holds while there is one.
    fn take_applied_input(&mut self) -> Option<AppliedInput>;
}
