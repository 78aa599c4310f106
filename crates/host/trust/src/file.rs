//! The small text files of a trust folder: read whole, replaced whole, changed by one process at a time.
//!
//! Invariant: a reader finds the old text or the new one, whatever dies in between, and nobody but this user reads them.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;

/// The largest file that is read, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads a file. `None`: there is none.
pub(crate) fn read(path: &Path) -> io::Result<Option<String>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut text = String::new();
    file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text)?;
    if text.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "the file is too large to be one of these"));
    }
    Ok(Some(text))
}

/// Replaces a file, or makes it. Call it under [`locked`].
pub(crate) fn write(path: &Path, text: &str) -> io::Result<()> {
    pollux_fs::replace_with(path, 0o600, |file| {
        give_to_owner(path, file)?;
        file.write_all(text.as_bytes())
    })
}

/// Whose folder it is, his are the files in it: root looks after those of a service, which still has to read them.
fn give_to_owner(path: &Path, file: &File) -> io::Result<()> {
    let Some(folder) = path.parent() else { return Ok(()) };
    let (owner, now) = (std::fs::metadata(folder)?, file.metadata()?);
    if owner.uid() == now.uid() {
        return Ok(());
    }
    fchown(file, Some(owner.uid()), Some(owner.gid()))
}

/// Does something while no other process changes what is in `folder`, which is made if it is not there.
pub(crate) fn locked<T, E: From<io::Error>>(
    folder: &Path,
    change: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    if !folder.is_dir() {
        DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    }
    let path = folder.join("lock");
    let lock = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path)?;
    give_to_owner(&path, &lock)?;
    lock.lock()?;
    change()
}
