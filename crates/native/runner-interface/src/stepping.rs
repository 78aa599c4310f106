//! Single-stepping between two steps of a replay, for debuggers.

use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Where single-stepping stops early.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DebugStops {
    /// The process whose addresses these are.
    pub pid: u32,
    /// Stops before the instructions at these addresses.
    pub breakpoints: Vec<u64>,
    /// Stops after an instruction has changed one of these ranges.
    pub watchpoints: Vec<Range<u64>>,
}

/// The thread that executes the next instruction.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct RunningThread {
    pub pid: u32,
    pub tid: u32,
    /// The address of that instruction.
    pub pc: u64,
}

/// The state after single-stepping.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Stepped {
    /// The number of instructions that were executed. Those of stubs do not count.
    pub instructions: u64,
    /// The next instruction makes a step, so only a run can continue.
    pub is_at_step: bool,
    /// `None` if all threads are blocked.
    pub running: Option<RunningThread>,
    /// The content of each watched range; empty if it is not mapped.
    pub watched: Vec<Vec<u8>>,
}
