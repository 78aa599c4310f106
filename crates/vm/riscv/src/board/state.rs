//! Snapshot format of the board state and the reset state.

use super::{BoardState, ResetState};
use alloc::vec::Vec;
use pollux_persist::state;

state!(
    /// The board state that belongs to no device. Version 2 adds in-place reboots.
    MiscV2 of BoardState { halted: bool, rom: Vec<u8>, restart: bool, restarts: u64 }
);

state!(
    /// The entry point and device tree addresses that are stored with the boot image, version 1.
    ResetV1 of ResetState { pc: u64, fdt: u64, rng_seed: u64, direct: bool }
);
