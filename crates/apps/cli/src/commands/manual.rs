//! `pollux completion` and the hidden `pollux manual`: the help texts in the formats of shells and of man(1).

use anyhow::{Context, Result};
use std::io::Write;
use std::path::Path;

pub fn completion(shell: clap_complete::Shell) -> Result<()> {
    // The generator panics if it cannot write.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut crate::command(), "pollux", &mut script);
    Ok(std::io::stdout().write_all(&script)?)
}

/// Writes one manual page for each command into `directory`.
pub fn manual(directory: &Path) -> Result<()> {
    clap_mangen::generate_to(crate::command(), directory)
        .with_context(|| format!("cannot write to {}", directory.display()))
}
