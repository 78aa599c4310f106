//! Reads the file with a machine's state, and checks that the disks beside it still belong to it.

use crate::errors::ErrorExt;
use anyhow::{Context, Result, anyhow, ensure};
use pollux_api::{Error, ErrorCode, Spec};
use pollux_machine::{HeapMemory, Restore, RestoreBuilder};
use pollux_storage::image::DiskImage;
use std::fs;
use std::io::Read;
use std::path::Path;

/// Maximum size of a machine's state, in a snapshot file or at the start of a recording.
pub(crate) const MAX_SNAPSHOT_BYTES: u64 = 65 << 30;
const CHUNK_BYTES: usize = 1 << 20;
/// The file with the machine's state.
pub const MACHINE_FILE: &str = "machine.snapshot";
/// The checksums of the disks, by which a start or a restore detects that a workload has written to them since.
pub(crate) const CHECKSUMS_FILE: &str = "disks.sums";

/// Restores a machine from a snapshot file.
///
/// Fails with `Failed` if the snapshot is invalid, and as [`read_machine`] does.
pub fn load_machine<M: Restore>(path: &Path) -> Result<M> {
    load_with(M::builder(Box::new(HeapMemory)), path)
}

pub(crate) fn load_with<B: RestoreBuilder>(mut builder: B, path: &Path) -> Result<B::Machine> {
    let invalid = |error: B::Error| {
        let message = format!("cannot load snapshot {}: {error}", path.display());
        anyhow!(Error::new(ErrorCode::Failed, message).with_hint_of(&error))
    };
    read_machine(path, |chunk| builder.push(chunk).map_err(invalid))?;
    builder.finish().map_err(invalid)
}

/// Passes the machine's state in a snapshot file to `consume`, in chunks. Leaves out the writable layer that may follow.
///
/// Fails if the file cannot be read or is not a regular file, if the state is larger than 65 GiB, or with the first error of
/// `consume`.
pub fn read_machine(path: &Path, mut consume: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
    let error_context = || format!("cannot read the snapshot {}", path.display());
    let (file, file_bytes) = pollux_io::files::open(path, "snapshot", u64::MAX)?;
    let machine_bytes = crate::layer::machine_bytes(path).unwrap_or(file_bytes);
    ensure!(
        machine_bytes <= MAX_SNAPSHOT_BYTES,
        "{}: its size of {machine_bytes} bytes exceeds the limit of {MAX_SNAPSHOT_BYTES}",
        error_context()
    );
    let mut file = file.take(machine_bytes);
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let count = file.read(&mut chunk).with_context(error_context)?;
        if count == 0 {
            return Ok(());
        }
        consume(&chunk[..count])?;
    }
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
