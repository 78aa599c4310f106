//! State digests, which replicas compare to verify that their machines are still identical.

use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Hashes of the complete machine state at one point of execution. Equal digests imply equal machines.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Digest {
    /// One hash per hart (virtual CPU): registers, CSRs, privilege, reservation.
    pub harts: Vec<u64>,
    /// One hash per device section, in the order that the board defines.
    pub devices: Vec<u64>,
    /// Hash of all RAM: the wrapping sum of the page hashes.
    pub ram: u64,
    /// Pages that changed since the previous digest, used to locate a divergence. Empty if their number
    /// exceeded the producer's limit.
    pub changed: Vec<PageHash>,
}

/// The hash of one page of RAM.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct PageHash {
    /// Guest physical page number (address / 4096).
    pub page: u64,
    /// Hash of the page content; 0 for an all-zero page.
    pub hash: u64,
}

/// A running hash of everything that a machine has output since it booted.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct OutputHash {
    /// The number of outputs.
    pub count: u64,
    /// The hash of their contents and order.
    pub hash: u64,
}
