//! Snapshot format of the PMP registers.

use super::{ENTRIES, Pmp};
use pollux_persist::state;

state!(
    /// Version 1.
    PmpV1 of Pmp { cfg: [u8; ENTRIES], addr: [u64; ENTRIES] }
);
