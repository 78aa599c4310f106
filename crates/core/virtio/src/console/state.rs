//! Snapshot format of the console.

use super::Console;
use alloc::vec::Vec;
use pollux_persist::state;

state!(
    /// Version 1.
    ConsoleV1 of Console { input: Vec<u8> }
);
