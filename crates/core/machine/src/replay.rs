//! Keeping a copy of a machine equal to it: by replaying its inputs, or by transferring its changes.

use crate::Machine;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::Digest;

/// A deterministic machine: the same inputs at the same steps give the same state, and digests prove it.
pub trait Replayable: Machine {
    /// Does up to `pages_max` pages of the next [`Replayable::digest`]'s work ahead; true if there is none left for
    /// now. What was done ahead never shows in the digest.
    fn prepare_digest(&mut self, pages_max: usize) -> bool;
    /// Digest of the whole state at this instant. Costs time in proportion to the pages changed since the
    /// previous call, except those that [`Replayable::prepare_digest`] has seen to.
    fn digest(&mut self) -> Digest;
    /// `Some` if this kind of machine supports the strategies that send checkpoints.
    fn change_tracker(&mut self) -> Option<&mut dyn TrackChanges>;
}

/// Transfers what has changed in a machine to a copy of it, which then need not execute.
pub trait TrackChanges {
    /// Notes from here on what changes, so that it can be put into a copy that stands here.
    fn note_changes(&mut self);
    /// Holds what has changed since the last call, or since [`TrackChanges::note_changes`], for
    /// [`TrackChanges::read_changes`]. The machine may run on meanwhile. Call it between two steps, and once all has been read.
    fn hold_changes(&mut self);
    /// Appends the next portion of that, up to `pages_max` pages of memory. False: there is no more.
    fn read_changes(&mut self, pages_max: usize, out: &mut Vec<u8>) -> bool;
    /// Makes this machine, which stands where the changes began or on the way to where they end, the one that they were
    /// held of, in portions: [`TrackChanges::go_on_taking`]. After an error nothing has changed.
    fn take_changes(&mut self, changes: Vec<u8>) -> Result<(), String>;
    /// Takes up to `pages_max` more pages. False: all is taken. Until then the machine is amid two steps, and nothing else may
    /// be done with it.
    fn go_on_taking(&mut self, pages_max: usize) -> bool;
    /// Stops noting changes, and frees what is held.
    fn forget_changes(&mut self);
}
