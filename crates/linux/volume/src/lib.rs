//! A volume: files that outlive their machine, kept as a log of changes on a disk image.
//!
//! Sans-I/O: [`Reader`] and [`Writer`] name disk requests and take their answers; whoever drives them is a machine (the library
//! OS) or a host that looks into an image. The files themselves are the driver's.
//!
//! # What is on the disk
//!
//! ```text
//! | head 0 | head 1 | area 0: transaction, transaction, ... | area 1: ... |
//! ```
//!
//! Everything begins at a multiple of 4096 bytes. A **transaction** ([`Payload`]) is a header with checksums and a number, and
//! [`Record`]s behind it. One area has the volume's log; a **head** says which. When the log has become long, all that
//! is there now, the *base*, is written to the other area, and the next head names that one.
//!
//! # What holds
//!
//! - **A volume is what it was at one instant**, whenever the power fails: transactions count whole or not at all, and in order.
//!   One is begun when the one before it is on stable storage.
//! - **What was acknowledged is there, or is missed.** A transaction that is not whole is the log's torn end if nothing later can
//!   follow it; else it is damage, which [`Reader`] names. To know that, it looks as far as the newest head says that the log
//!   may reach (`horizon`), and expects all that the head knows to be there (`solid`).
//! - **Nothing old is mistaken for something new**: an area has another generation each time it is written, and no generation
//!   is given twice (`spent`), not even one whose base was never finished.
//!
//! Not here: what a file system does with names and permissions (`pollux-libos`), files of a host (`pollux-host`).
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

mod head;
mod reader;
mod record;
mod tree;
mod writer;

pub use head::{IMAGE_BYTES_MIN, capacity, image_bytes, new_heads};
pub use reader::{Damage, Place, Reader};
pub use record::{Meta, Payload, Record};
pub use tree::{NAME_MAX, Node, Pages, ROOT, SIZE_MAX, Tree};
pub use writer::Writer;

/// What everything on the disk is aligned to: no write touches a block that an earlier one has finished.
pub const BLOCK_BYTES: u64 = 4096;

/// The checksum that is used for everything here: against damage, not against an adversary.
#[must_use]
pub fn sum(bytes: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(bytes)
}

/// The word at `at`.
fn word(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..at + 8).and_then(|word| word.try_into().ok()).map_or(0, u64::from_le_bytes)
}
