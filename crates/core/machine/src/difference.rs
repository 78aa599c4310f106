//! Describes the first difference between two machines, or between a recording and its replay.
//!
//! The `divergence` module of `pollux-replication` finds the difference by comparing state digests (hashes of the CPUs,
//! devices and memory).

use alloc::string::String;
use core::fmt;
use pollux_types::PAGE_BYTES;

/// The first difference found between the local machine and the remote one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Difference {
    /// The machines have different numbers of harts (virtual CPUs) or devices.
    Topology {
        /// Number of harts: local, remote.
        harts: [usize; 2],
        /// Number of device sections: local, remote.
        devices: [usize; 2],
    },
    /// A page of memory.
    Page {
        /// Guest physical address divided by the page size.
        page: u64,
        /// Local hash; `None` if the page is unchanged locally since the previous digest.
        local: Option<u64>,
        /// Remote hash; `None` if the page is unchanged remotely since the previous digest.
        remote: Option<u64>,
    },
    /// RAM differs, but the page is unknown: it changed before the previous digest, or too many pages changed
    /// to list them.
    Memory {
        /// Local hash of all RAM.
        local: u64,
        /// Remote hash of all RAM.
        remote: u64,
    },
    /// The registers of a hart.
    Hart(usize),
    /// A device section, identified by its index in the digest.
    Device(usize),
    /// The log contradicts this machine's execution. The string describes how.
    Execution(String),
}

impl From<String> for Difference {
    fn from(description: String) -> Self {
        Self::Execution(description)
    }
}

impl From<&str> for Difference {
    fn from(description: &str) -> Self {
        Self::Execution(description.into())
    }
}

/// Formats an optional page hash.
struct DisplayHash(Option<u64>);

impl fmt::Display for DisplayHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(hash) => write!(f, "{hash:#018x}"),
            None => f.write_str("unchanged"),
        }
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Topology { harts: [local_harts, remote_harts], devices: [local, remote] } => write!(
                f,
                "machine topology differs: {local_harts} harts and {local} devices locally, \
                 {remote_harts} harts and {remote} devices remotely"
            ),
            Self::Page { page, local, remote } => write!(
                f,
                "page {page:#x} (guest address {:#x}) differs: {} locally, {} remotely",
                page.saturating_mul(PAGE_BYTES),
                DisplayHash(*local),
                DisplayHash(*remote)
            ),
            Self::Memory { local, remote } => {
                write!(
                    f,
                    "RAM differs ({local:#018x} locally, {remote:#018x} remotely); the page could not be identified"
                )
            }
            Self::Hart(hart) => write!(f, "the registers of hart {hart} differ"),
            Self::Device(device) => write!(f, "the state of device section {device} differs"),
            Self::Execution(description) => f.write_str(description),
        }
    }
}
