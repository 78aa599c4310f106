//! Lets a guest's clock follow the host's within a run.
//!
//! Virtual time grows by a small amount with each step, however long the guest computes. When the guest reads its clock,
//! the primary's worker therefore compares it with the host's, and *advances* it by the difference. The advances of a run
//! are logged as one input at the step at which that run has started, so a replica has them before it needs them.

use pollux_types::{ConsoleId, Input};
use serde::{Deserialize, Serialize};

/// The console whose input carries the advances of a run.
pub(crate) const ADVANCE_CONSOLE: ConsoleId = ConsoleId::Virtio(16);
/// The most advances in one run.
pub(crate) const MAX_ADVANCES: usize = 2048;

/// A forward step of the guest's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ClockAdvance {
    /// The step that reads the clock, counted from the start of the run.
    pub(crate) step: u64,
    pub(crate) ns: u64,
}

pub(crate) fn to_input(advances: &[ClockAdvance]) -> Input {
    let bytes = postcard::to_extend(advances, Vec::new()).expect("a vector accepts any number of bytes");
    Input::Console { console: ADVANCE_CONSOLE, bytes }
}

/// Returns `None` if `bytes` are damaged, or have more than [`MAX_ADVANCES`].
pub(crate) fn decode(bytes: &[u8]) -> Option<Vec<ClockAdvance>> {
    postcard::from_bytes(bytes).ok().filter(|advances: &Vec<_>| advances.len() <= MAX_ADVANCES)
}
