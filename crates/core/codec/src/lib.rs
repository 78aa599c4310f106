//! Persistent and wire formats: snapshots, recordings and messages between replicas.
//!
//! `docs/internals/wire.md` specifies the formats, and `cargo xtask tidy` checks that document against this crate.
//!
//! Invariants:
//! - Magic, version and checksum precede all content at fixed offsets, so a version mismatch is always reported as such
//!   and data is never misinterpreted.
//! - Input is untrusted. No decoder panics or allocates more than a fixed multiple of its input. For LZ4 the multiple
//!   is 255, capped at [`frame::MAX_PAYLOAD_BYTES`].
//! - An encoding never changes by accident. The golden files in `tests/golden/` enforce this.
//!
//! [`crc`] and [`varint`] are the primitives. [`frame`] wraps a payload in a checksummed envelope, and [`chunk`] splits
//! long frames. [`record`] encodes log records, and [`message`] encodes the messages between replicas. [`logfile`] is
//! the file format of recordings, and [`snapshot`] is the container format for machine state.
//!
//! The crate performs no I/O.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;
#[cfg(test)]
extern crate std;

mod checkpoint;
pub mod chunk;
pub mod crc;
pub mod dirty_map;
pub mod frame;
pub mod logfile;
pub mod message;
pub mod orbit;
pub mod record;
pub mod resync;
pub mod snapshot;
pub mod varint;

pub use crc::crc32c;
