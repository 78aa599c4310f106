//! What replication drives (DESIGN 1).
//!
//! Invariant: `run(a); run(b)` leaves the same state as `run(b)`; where a run stops never shows.

use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::{ConsoleId, Digest, Icount, Input, Output, SlotId, VirtTime};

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

/// A deterministic machine.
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
    /// Whether the guest has computed since the last step that it took, so that its memory is of no instant that a replica
    /// knows: no digest can be taken. What enters the machine belongs to that step all the same.
    fn is_amid(&self) -> bool {
        false
    }
    /// Whether the last run came back while the machine was at work on a step, which takes long: until a later run has ended
    /// it, nothing may enter. Such a machine is amid two steps, too.
    fn is_busy(&self) -> bool {
        false
    }
    /// Whether a step may take any time, so that no rate of the clock is right for long.
    fn is_uneven(&self) -> bool {
        false
    }
    /// Whether whoever computes for long since the last step, while others wait, is to stop here; or anyway, if the machine is
    /// needed between two steps (`rests`). Then this is what makes any replica that stands at this step the same machine as this
    /// one: it must enter both, here and now, and so must all that this says until it says nothing.
    fn interrupt(&mut self, _rests: bool) -> Option<Input> {
        None
    }
    /// Notes from here on what changes, so that it can be put into a copy that stands here. False: this kind of machine
    /// does not.
    fn note_changes(&mut self) -> bool {
        false
    }
    /// Holds what has changed since the last call, or since [`Machine::note_changes`], for [`Machine::read_changes`]. The
    /// machine may run on meanwhile. Call it between two steps, and once all has been read.
    fn hold_changes(&mut self) {}
    /// Appends the next portion of that, up to `pages_max` pages of memory. False: there is no more.
    fn read_changes(&mut self, _pages_max: usize, _out: &mut Vec<u8>) -> bool {
        false
    }
    /// Makes this machine, which stands where the changes began or on the way to where they end, the one that they were
    /// held of, in portions: [`Machine::go_on_taking`]. If it says why not, nothing has changed.
    fn take_changes(&mut self, _changes: Vec<u8>) -> Result<(), String> {
        Err("this kind of machine notes no changes".into())
    }
    /// Takes up to `pages_max` more pages. False: all is taken. Until then the machine is amid two steps, and nothing else may
    /// be done with it.
    fn go_on_taking(&mut self, _pages_max: usize) -> bool {
        false
    }
    /// Notes no changes any more, and lets go of what is held.
    fn forget_changes(&mut self) {}
    /// How often the guest has begun again in place.
    fn restarts(&self) -> u64 {
        0
    }
    /// The oldest output not yet taken.
    fn take_output(&mut self) -> Option<Output>;
    /// Whether a packet applied now would find a receive buffer.
    fn packet_room(&self, slot: SlotId) -> bool;
    /// How many bytes of console input would be taken now.
    fn console_room(&self, console: ConsoleId) -> usize;
    /// Requests ([`Output::Disk`], [`Output::EntropyWanted`]) whose answers have not been applied, oldest
    /// first: what a replica that goes live, or a restored machine, must issue again.
    fn pending(&self) -> Vec<Output>;
    /// Does up to `pages_max` pages of the next [`Machine::digest`]'s work ahead; true if there is none left for
    /// now. What was done ahead never shows in the digest. A machine whose digests cost little need not do anything.
    fn prepare_digest(&mut self, _pages_max: usize) -> bool {
        true
    }
    /// Digest of the whole state at this instant. Costs time in proportion to the pages changed since the
    /// previous call, except those that [`Machine::prepare_digest`] has seen to.
    fn digest(&mut self) -> Digest;
}
