//! Reading, atomic replacement and locking of the text files in a trust directory.
//!
//! After a crash, a file has either its old or its new content. Only the owner can read the files.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;

const MAX_FILE_BYTES: u64 = 1 << 20;

/// Reads a file. Returns `None` if it does not exist.
pub(crate) fn read(path: &Path) -> io::Result<Option<String>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut text = String::new();
    file.take(MAX_FILE_BYTES + 1).read_to_string(&mut text)?;
    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "file exceeds the 1 MiB limit"));
    }
    Ok(Some(text))
}

/// Atomically creates or replaces a file. Call it under [`with_lock`].
pub(crate) fn write(path: &Path, text: &str) -> io::Result<()> {
    pollux_fs::replace_with(path, 0o600, |file| {
        inherit_directory_owner(path, file)?;
        file.write_all(text.as_bytes())
    })
}

/// Gives `file` the directory's owner, so that a service can still read files that root writes for it.
fn inherit_directory_owner(path: &Path, file: &File) -> io::Result<()> {
    let Some(directory) = path.parent() else { return Ok(()) };
    let owner = std::fs::metadata(directory)?;
    let current = file.metadata()?;
    if owner.uid() == current.uid() {
        return Ok(());
    }
    fchown(file, Some(owner.uid()), Some(owner.gid()))
}

/// Runs `change` under an exclusive lock on `directory`, creating the directory if necessary.
pub(crate) fn with_lock<T, E: From<io::Error>>(
    directory: &Path,
    change: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    if !directory.is_dir() {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    }
    let path = directory.join("lock");
    let lock = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path)?;
    inherit_directory_owner(&path, &lock)?;
    lock.lock()?;
    change()
}
