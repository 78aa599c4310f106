//! Snapshot format of the CLINT.

use super::Clint;
use alloc::vec::Vec;
use pollux_persist::state;

state!(
    /// Version 1.
    ClintV1 of Clint { msip: Vec<bool>, mtimecmp: Vec<u64> }
);
