//! Running a machine (DESIGN 1).
//!
//! Invariant: `run(a); run(b)` leaves the same state as `run(b)`; where a run stops never shows.

use alloc::vec::Vec;
use pollux_types::{ConsoleId, Icount, Input, Output, SlotId, VirtTime};

/// Why [`Machine::run`] came back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stop {
    /// The requested icount is reached; or, earlier, the guest begins again, which takes its time, or has computed for long
    /// without a step, or has kept its devices busy for long: run on.
    Until,
    /// At least one output waits in [`Machine::take_output`]; the icount is the one it was made at.
    Output,
    /// Every hart waits for an interrupt. Nothing but an [`Input`] can change that; `wake` is the virtual time
    /// of the earliest timer that would (apply an [`Input::Clock`] that reaches it), if one is armed.
    Idle {
        /// When a timer would fire.
        wake: Option<VirtTime>,
    },
    /// The guest has powered off, or reset a machine that ends with that; its last output says which. `run` does nothing any more.
    Halted,
}

/// A machine that can be run: inputs go in, outputs come out.
pub trait Machine {
    /// Steps since reset.
    fn icount(&self) -> Icount;
    /// Virtual time at [`Machine::icount`].
    fn time(&self) -> VirtTime;
    /// Executes until exactly `until`, or until there is a reason to stop earlier. A `until` that is not
    /// later than the present returns [`Stop::Until`] at once (unless halted, idle or with outputs waiting).
    fn run(&mut self, until: Icount) -> Stop;
    /// Applies an event here and now. Events that make no sense to the guest's present state (a packet with
    /// no receive buffer, a completion for an unknown request) are dropped, the same on every replica.
    fn apply(&mut self, input: &Input);
    /// Whether the guest has computed since the last step that it took, or has taken half of a set of changes, so that its
    /// memory is of no instant that a replica knows: no digest can be taken. What enters the machine belongs to that step
    /// all the same.
    fn is_amid(&self) -> bool;
    /// How often the guest has rebooted in place.
    fn restarts(&self) -> u64;
    /// The oldest output not yet taken.
    fn take_output(&mut self) -> Option<Output>;
    /// Whether a packet applied now would find a receive buffer.
    fn packet_room(&self, slot: SlotId) -> bool;
    /// How many bytes of console input would be taken now.
    fn console_room(&self, console: ConsoleId) -> usize;
    /// Requests ([`Output::Disk`], [`Output::EntropyWanted`]) whose answers have not been applied, oldest
    /// first: what a replica that goes live, or a restored machine, must issue again.
    fn pending(&self) -> Vec<Output>;
    /// `Some` if a step may take any time, so that no rate of the clock is right for long and steps must be preempted.
    fn preemption(&self) -> Option<&dyn Preempt>;
    /// Like [`Machine::preemption`], for [`Preempt::interrupt`].
    fn preemption_mut(&mut self) -> Option<&mut dyn Preempt>;
}

/// A machine whose steps may take any time.
pub trait Preempt {
    /// Whether the last run returned in the middle of a long step: until a later run has ended it, nothing may enter.
    /// [`Machine::is_amid`] is true then, too.
    fn is_busy(&self) -> bool;
    /// Preempts a task that has computed for long since the last step while others wait, or any task if the caller needs
    /// the machine between two steps (`rests`). The result makes a replica that stands at this step equal to this machine:
    /// apply it to both, here and now, and call again until it is `None`.
    fn interrupt(&mut self, rests: bool) -> Option<Input>;
}
