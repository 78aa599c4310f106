//! Atomic and durable replacement of files: write a temporary file, `fsync(2)` it, `rename(2)` it, and sync
//! the directory.
//!
//! [`file_digest`] identifies a file by its content. [`socket`] has helpers to bind, serve and connect to Unix sockets, and
//! [`ports`] chooses free ports. [`HeaderLimit`] protects the reader of a tar archive. A confined process reaches
//! what its sandbox forbids through its [`broker`].
#![forbid(unsafe_code)]

pub mod broker;
mod digest;
mod header_limit;
pub mod ports;
pub mod socket;
mod version;

pub use digest::{copy_with_digest, digest, file_digest};
pub use header_limit::{HeaderLimit, HeaderReader};
pub use version::FileVersion;

use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Replaces `path` with a file that contains `bytes`. See [`replace_with`].
///
/// Fails if the temporary file cannot be created, written, synced or renamed, which leaves the old file, or if the
/// directory cannot be synced afterwards.
pub fn replace(path: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    replace_with(path, mode, |file| file.write_all(bytes))
}

/// Replaces `path` with the file that `write` fills, and returns the value of `write`. `mode` gives the permission
/// bits, which the umask reduces.
///
/// Readers see the old file or the whole new one, also after a power loss. If `write` or a syscall before the rename
/// fails, the old file stays and the temporary file is removed. A crash can leave a file whose name starts with `.tmp`.
///
/// If only the final sync of the directory fails, the new file is in place, but may not survive a power loss.
pub fn replace_with<T>(path: &Path, mode: u32, write: impl FnOnce(&mut File) -> io::Result<T>) -> io::Result<T> {
    let mut file = tempfile::Builder::new().permissions(Permissions::from_mode(mode)).tempfile_in(parent(path))?;
    let value = write(file.as_file_mut())?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    sync_parent(path)?;
    Ok(value)
}

/// Syncs the directory that contains `path`, which makes the creation, renaming or removal of `path` durable.
///
/// Fails if the directory cannot be opened or synced.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(parent(path))?.sync_all()
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_write_keeps_old_file_and_removes_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        replace(&path, 0o600, b"old").unwrap();
        let failing = |file: &mut File| file.write_all(b"ne").and(Err::<(), _>(io::ErrorKind::StorageFull.into()));
        assert!(replace_with(&path, 0o600, failing).is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"old");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
}
