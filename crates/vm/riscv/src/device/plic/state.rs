//! Snapshot format of the PLIC.

use super::{Context, Plic, WORDS};
use alloc::vec::Vec;
use pollux_persist::state;

state!(
    /// One PLIC context (the interrupt target for one hart and mode), version 1.
    PlicContextV1 of Context { enable: [u32; WORDS], threshold: u32 }
);

state!(
    /// The PLIC, version 1. `outcome` holds the output lines, one bit per context.
    PlicV1 of Plic {
        priority: Vec<u32>,
        level: [u32; WORDS],
        pending: [u32; WORDS],
        claimed: [u32; WORDS],
        contexts: Vec<Context>,
        outcome: u32,
    }
);
