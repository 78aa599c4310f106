//! Size-limited reading of user-supplied files, which may be missing, endless, or larger than the host's
//! memory.

pub use crate::sys::file::start_writeback;
use anyhow::{Context, Result, bail};
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// Reads a regular file of at most `max_bytes`. Rejects devices and pipes, which may be endless.
/// `description` names the file in errors.
///
/// Fails as [`open`] does, if the file cannot be read, or if there is no memory for it.
pub fn read_file(path: &Path, description: &str, max_bytes: u64) -> Result<Vec<u8>> {
    read_and_keep_open(path, description, max_bytes).map(|(bytes, _)| bytes)
}

/// Opens a regular file of at most `max_bytes` and returns it with its length. Callers read only that length,
/// even if the file grows.
///
/// Fails if the file cannot be opened, is not a regular file, or is larger than `max_bytes`.
pub fn open(path: &Path, description: &str, max_bytes: u64) -> Result<(File, u64)> {
    let error_context = || format!("cannot read the {description} {}", path.display());
    let metadata = std::fs::metadata(path).with_context(error_context)?;
    if !metadata.is_file() {
        bail!("cannot read the {description} {}: not a regular file", path.display());
    }
    let length = metadata.len();
    if length > max_bytes {
        bail!(
            "cannot read the {description} {}: its size of {length} bytes exceeds the limit of {max_bytes}",
            path.display()
        );
    }
    Ok((File::open(path).with_context(error_context)?, length))
}

/// Like [`read_file`], but also returns the open file so that the caller can lock it.
///
/// Fails as [`read_file`] does.
pub fn read_and_keep_open(path: &Path, description: &str, max_bytes: u64) -> Result<(Vec<u8>, File)> {
    let (file, length) = open(path, description, max_bytes)?;
    let mut bytes = Vec::new();
    bytes
        .try_reserve_exact(length as usize)
        .with_context(|| format!("cannot allocate memory for the {description} {} ({length} bytes)", path.display()))?;
    crate::sys::memory::prefer_huge_pages(&mut bytes);
    let read = (&file).take(length).read_to_end(&mut bytes);
    read.with_context(|| format!("cannot read the {description} {}", path.display()))?;
    Ok((bytes, file))
}
