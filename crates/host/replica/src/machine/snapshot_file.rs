//! Reads the file with a machine's state, and checks that the disks beside it still belong to it.

use crate::errors::ErrorExt;
use anyhow::{Context, Result, anyhow};
use pollux_api::{Error, ErrorCode, Spec};
use pollux_io::files::read_chunks;
use pollux_machine::{HeapMemory, Restore, RestoreBuilder};
use pollux_storage::image::DiskImage;
use std::fs;
use std::path::Path;

/// Maximum size of a snapshot, also of the one at the start of a recording.
pub const MAX_SNAPSHOT_BYTES: u64 = 65 << 30;
/// The file with the machine's state.
pub const MACHINE_FILE: &str = "machine.snapshot";
/// The checksums of the disks, by which a start or a restore detects that a workload has written to them since.
pub(crate) const CHECKSUMS_FILE: &str = "disks.sums";

/// Restores a machine from a snapshot file.
///
/// Fails with `Failed` if the snapshot is invalid, or if the file cannot be read, is not a regular file or is larger
/// than 65 GiB.
pub fn load_machine<M: Restore>(path: &Path) -> Result<M> {
    load_with(M::builder(Box::new(HeapMemory)), path)
}

pub(crate) fn load_with<B: RestoreBuilder>(mut builder: B, path: &Path) -> Result<B::Machine> {
    let invalid = |error: B::Error| {
        let message = format!("cannot load snapshot {}: {error}", path.display());
        anyhow!(Error::new(ErrorCode::Failed, message).with_hint_of(&error))
    };
    let mut remaining = crate::layer::machine_bytes(path).unwrap_or(u64::MAX);
    read_chunks(path, "snapshot", MAX_SNAPSHOT_BYTES, |chunk| {
        let len = remaining.min(chunk.len() as u64);
        remaining -= len;
        if len == 0 { Ok(()) } else { builder.push(&chunk[..len as usize]).map_err(invalid) }
    })?;
    builder.finish().map_err(invalid)
}

/// Computes the line for `disk` in [`CHECKSUMS_FILE`].
pub(crate) fn checksum(disk: &Path) -> Result<String> {
    let name = disk.file_name().unwrap_or_default().to_string_lossy().into_owned();
    Ok(format!("{:016x}  {name}", DiskImage::open(disk, true, true)?.content_hash()?))
}

/// Fails if `spec` resumes a snapshot with other disks than those that were saved with it. Its memory would then
/// contradict the disks, and damage them.
pub(crate) fn check_disks(spec: &Spec) -> Result<()> {
    let Some(path) = spec.machine.snapshot().filter(|path| path.ends_with(MACHINE_FILE)) else { return Ok(()) };
    let Ok(checksums) = fs::read_to_string(path.with_file_name(CHECKSUMS_FILE)) else { return Ok(()) };
    let hash = |line: &str| line.split(' ').next().map(str::to_owned);
    for (disk, expected) in spec.machine.disks().iter().zip(checksums.lines()) {
        let path = path.display();
        let disk = &disk.path;
        if !disk.exists() {
            let message = format!("cannot start from {path}: {} is missing", disk.display());
            return Err(Error::new(ErrorCode::Failed, message).hint("copy the snapshot's whole directory").into());
        }
        let found = checksum(disk).with_context(|| format!("cannot start from {path}"))?;
        if hash(&found) != hash(expected) {
            let message = format!("cannot start from {path}: {} has changed since the snapshot", disk.display());
            let hint = "a snapshot starts only once; to keep one, run a copy of its directory";
            return Err(Error::new(ErrorCode::Failed, message).hint(hint).into());
        }
    }
    Ok(())
}
