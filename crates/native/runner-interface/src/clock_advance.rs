//! Lets a guest's clock follow the host's within a run.
//!
//! Virtual time grows by a small amount with each step, however long the guest computes. When the guest reads its clock,
//! the primary's worker therefore compares it with the host's, and *advances* it by the difference. The advances of a run
//! are logged as one input at the step at which that run has started, so a replica has them before it needs them.

use serde::{Deserialize, Serialize};

/// The most advances in one run.
pub const MAX_ADVANCES: usize = 2048;

/// A forward step of the guest's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClockAdvance {
    /// The step that reads the clock, counted from the start of the run.
    pub step: u64,
    pub ns: u64,
}
