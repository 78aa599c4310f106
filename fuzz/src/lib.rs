//! Helpers for the fuzz targets: checksum repair ([`fix_checksums`]), input bytes as decisions ([`Choices`]), a hostile
//! virtio driver ([`guest`]), a short run of a restored machine ([`exercise`]), and Ethernet frames ([`packet`]).
//!
//! Each target lists its invariants in its own header.

#[path = "../../crates/vm/riscv/tests/harness/bounds.rs"]
mod bounds;
pub mod choices;
#[path = "../../crates/vm/riscv/tests/harness/driver.rs"]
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

/// Panics unless `is_valid` accepts every committed seed of `target`. Mutations do not find a whole valid record or
/// snapshot, so a target whose seeds are out of date would pass without reaching the code behind the parser.
pub fn check_seeds(target: &str, is_valid: impl Fn(&[u8]) -> bool) {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("seeds").join(target);
    for entry in std::fs::read_dir(directory).expect("list the seeds") {
        let path = entry.expect("list the seeds").path();
        let seed = std::fs::read(&path).expect("read the seed");
        assert!(is_valid(&seed), "the seed {} is out of date", path.display());
    }
}

/// Returns the parts of `bytes` before, between and after the occurrences of `separator`, which must not be empty.
#[must_use]
pub fn split<'a>(mut bytes: &'a [u8], separator: &[u8]) -> Vec<&'a [u8]> {
    let mut parts = Vec::new();
    while let Some(start) = bytes.windows(separator.len()).position(|window| window == separator) {
        parts.push(&bytes[..start]);
        bytes = &bytes[start + separator.len()..];
    }
    parts.push(bytes);
    parts
}
