//! What the fuzz targets share: the way past checksums ([`seal`]), bytes as a row of decisions ([`Choices`]), and
//! a hostile guest on one device ([`guest`]), a machine's further life ([`life`]), and frames ([`packet`]).
//!
//! Not here: what a target holds true; each says so at its own head.

#[path = "../../crates/riscv/riscv/tests/world/bounds.rs"]
mod bounds;
pub mod choices;
#[path = "../../crates/riscv/riscv/tests/world/driver.rs"]
#[allow(dead_code)]
mod driver;
pub mod guest;
pub mod life;
pub mod packet;
pub mod seal;

pub use choices::Choices;
use std::path::PathBuf;

/// A folder for `target` alone; in memory where that can be had, where syncs cost nothing.
#[must_use]
pub fn folder(target: &str) -> PathBuf {
    let memory = PathBuf::from("/dev/shm");
    let parent = if memory.is_dir() { memory } else { std::env::temp_dir() };
    parent.join(format!("pollux-fuzz-{target}-{}", std::process::id()))
}
