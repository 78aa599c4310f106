//! The hidden `pollux manual`: the help texts in the format of man(1).

use anyhow::{Context, Result};
use std::path::Path;

/// Writes one manual page for each command into `directory`.
pub fn manual(directory: &Path) -> Result<()> {
    clap_mangen::generate_to(crate::command(), directory)
        .with_context(|| format!("cannot write to {}", directory.display()))
}
