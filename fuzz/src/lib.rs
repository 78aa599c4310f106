//! Helpers for the fuzz targets: checksum repair ([`fix_checksums`]), input bytes as decisions ([`Choices`]), a hostile
//! virtio driver ([`guest`]), a short run of a restored machine ([`exercise`]), and Ethernet frames ([`packet`]).
//!
//! Each target lists its invariants in its own header.

#[path = "../../crates/machines/riscv/tests/harness/bounds.rs"]
mod bounds;
pub mod choices;
#[path = "../../crates/machines/riscv/tests/harness/driver.rs"]
#[allow(dead_code)]
mod driver;
pub mod exercise;
pub mod fix_checksums;
pub mod guest;
pub mod packet;

pub use choices::Choices;
use std::path::PathBuf;

/// Returns a private directory for `target`. It is on tmpfs if possible, where `fsync` costs nothing.
#[must_use]
pub fn temp_dir(target: &str) -> PathBuf {
    let memory = PathBuf::from("/dev/shm");
    let parent = if memory.is_dir() { memory } else { std::env::temp_dir() };
    parent.join(format!("pollux-fuzz-{target}-{}", std::process::id()))
}
