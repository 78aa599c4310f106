//! Output files, with checks that keep a mistyped path from destroying data.
//!
//! Invariant: an existing file is overwritten only if it is empty or has the same type of content, is not an
//! input of this process, and is not locked by another process.

use crate::lock::lock_with_retry;
use pollux_fs::broker::files::open_output;
use pollux_types::Hint;
use rustix::fs::FlockOperation;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Number of leading bytes that are examined to identify an existing file.
const HEADER_BYTES: usize = 4096;
/// See tar(5).
const TAR_MAGIC_OFFSET: usize = 257;

/// The type of content of an output file. An existing file must have the same type.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Content {
    /// Console output. A file with NUL bytes in its header, such as a disk image, kernel or executable, is
    /// not text.
    Text,
    Recording,
    Snapshot,
    /// A tar archive in the POSIX or the GNU format.
    Archive,
}

impl Content {
    fn name(self) -> &'static str {
        match self {
            Self::Text => "text",
            Self::Recording => "a recording",
            Self::Snapshot => "a snapshot",
            Self::Archive => "a tar archive",
        }
    }

    fn matches(self, header: &[u8]) -> bool {
        match self {
            _ if header.is_empty() => true,
            Self::Text => !header.contains(&0) && !is_binary(header),
            Self::Recording => header.starts_with(&pollux_codec::logfile::MAGIC),
            Self::Snapshot => header.starts_with(&pollux_codec::snapshot::MAGIC),
            Self::Archive => header.get(TAR_MAGIC_OFFSET..).is_some_and(|rest| rest.starts_with(b"ustar")),
        }
    }
}

/// Detects known binary formats by their magic number, because a short file may contain no NUL byte.
fn is_binary(header: &[u8]) -> bool {
    const MAGICS: [&[u8]; 4] = [b"\x7fELF", b"QFI\xfb", &[0x1f, 0x8b], b"\xfd7zXZ"];
    MAGICS.iter().any(|magic| header.starts_with(magic))
        || header.starts_with(&pollux_codec::snapshot::MAGIC)
        || header.starts_with(&pollux_codec::logfile::MAGIC)
}

/// A failure to open an output file.
#[derive(Debug, thiserror::Error)]
pub enum OutFileError {
    /// An I/O error.
    #[error("cannot write {path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    /// The path is acceptable, but its content could not be produced or stored.
    #[error("cannot write {path}: {source}")]
    Write { path: PathBuf, source: io::Error },
    /// The path is not a regular file, pipe or character device.
    #[error("cannot overwrite {path}: it is {description}")]
    FileType { path: PathBuf, description: &'static str },
    /// The file has a different type of content.
    #[error("cannot overwrite {path}: it is not {expected}")]
    Content { path: PathBuf, expected: &'static str },
    /// The file is an input of this process.
    #[error("cannot overwrite {path}: it is also the {description}")]
    Input { path: PathBuf, description: String },
    /// Another process has locked the file.
    #[error("cannot overwrite {path}: it is in use by another process")]
    InUse { path: PathBuf },
}

impl Hint for OutFileError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::FileType { .. } | Self::Input { .. } | Self::InUse { .. } => Some("choose another path".into()),
            Self::Content { .. } => Some("choose another path, or remove the file first".into()),
            _ => None,
        }
    }
}

/// The input files of a process, identified by device and inode number.
#[derive(Clone, Debug, Default)]
pub struct InputFiles(Vec<(String, u64, u64)>);

impl InputFiles {
    /// Registers an input file. `description` names it in errors. A missing file is ignored.
    pub fn add(&mut self, description: &str, path: &Path) {
        if let Ok(metadata) = std::fs::metadata(path) {
            self.0.push((description.into(), metadata.dev(), metadata.ino()));
        }
    }

    /// Fails if `path` is one of the input files.
    pub fn check_output(&self, path: &Path) -> Result<(), OutFileError> {
        let Ok(metadata) = std::fs::metadata(path) else { return Ok(()) };
        match self.0.iter().find(|(_, dev, ino)| (*dev, *ino) == (metadata.dev(), metadata.ino())) {
            Some((description, ..)) => Err(OutFileError::Input { path: path.into(), description: description.clone() }),
            None => Ok(()),
        }
    }
}

/// Opens and truncates `path`. Call this after all other fallible setup, because it destroys the old content.
///
/// Fails as [`open`] does, and with `Io` if the file cannot be truncated.
pub fn create(path: &Path, content: Content) -> Result<File, OutFileError> {
    let file = open(path, content)?;
    truncate(&file).map_err(|source| OutFileError::Io { path: path.into(), source })?;
    Ok(file)
}

/// Fails if `path` is a regular file that must not be replaced. Creates and changes nothing.
pub fn check(path: &Path, content: Content) -> Result<(), OutFileError> {
    if path.is_file() {
        lock_for_replacement(path, content)?;
    }
    Ok(())
}

/// Checks `path` as [`open`] does, and replaces it with what `write` writes. After an error, the old file remains.
///
/// Fails as [`open`] does, and with `Write` if `write` fails or the new file cannot be put in place.
pub fn replace(
    path: &Path,
    content: Content,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> Result<(), OutFileError> {
    let io_error = |source| OutFileError::Write { path: path.into(), source };
    if !path.exists() {
        return pollux_fs::replace_with(path, 0o600, write).map_err(io_error);
    }
    if !path.is_file() {
        return write(&mut open(path, content)?).map_err(io_error);
    }
    let _locked = lock_for_replacement(path, content)?;
    // A symlink, such as `/dev/stdout`, must stay.
    pollux_fs::replace_with(&path.canonicalize().map_err(io_error)?, 0o600, write).map_err(io_error)
}

/// A rename needs no permission to write the old file.
fn lock_for_replacement(path: &Path, content: Content) -> Result<File, OutFileError> {
    // NFS grants an exclusive lock only to a writer; see flock(2).
    let opened = OpenOptions::new().read(true).write(true).open(path).or_else(|_| File::open(path));
    let file = opened.map_err(|source| OutFileError::Io { path: path.into(), source })?;
    lock_and_check(file, path, content)
}

/// Truncates `file` if it is a regular file.
///
/// Fails as `fstat(2)` or `ftruncate(2)` does.
pub fn truncate(file: &File) -> io::Result<()> {
    if file.metadata()?.is_file() { file.set_len(0) } else { Ok(()) }
}

/// Checks and opens `path` for writing. The old content remains until [`truncate`] is called.
///
/// Fails with `FileType` for a directory, a block device or a socket, with `InUse` if another process has locked the
/// file, with `Content` if it has another kind of content, and with `Io` if it cannot be opened or read.
pub fn open(path: &Path, content: Content) -> Result<File, OutFileError> {
    let io_error = |source| OutFileError::Io { path: path.into(), source };
    let wrong_type = |description| OutFileError::FileType { path: path.into(), description };
    match std::fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => return Err(wrong_type("a directory")),
        Ok(metadata) if metadata.file_type().is_block_device() => return Err(wrong_type("a block device")),
        Ok(metadata) if metadata.file_type().is_socket() => return Err(wrong_type("a socket")),
        // A pipe or terminal has no content to destroy.
        Ok(metadata) if !metadata.is_file() => return open_output(path).map_err(io_error),
        _ => {}
    }
    let file = open_output(path).map_err(io_error)?;
    if !file.metadata().map_err(io_error)?.is_file() {
        return Err(wrong_type("not a regular file"));
    }
    lock_and_check(file, path, content)
}

fn lock_and_check(file: File, path: &Path, content: Content) -> Result<File, OutFileError> {
    // Ignore other errors: the file system may not support locks.
    if lock_with_retry(&file, FlockOperation::NonBlockingLockExclusive) == Err(rustix::io::Errno::WOULDBLOCK) {
        return Err(OutFileError::InUse { path: path.into() });
    }
    let mut header = [0; HEADER_BYTES];
    let len = file.read_at(&mut header, 0).map_err(|source| OutFileError::Io { path: path.into(), source })?;
    if !content.matches(&header[..len]) {
        return Err(OutFileError::Content { path: path.into(), expected: content.name() });
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_content_is_not_overwritten() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path().join("x");
        let all = [Content::Text, Content::Recording, Content::Snapshot, Content::Archive];
        let disk = [&[0; 1024][..], b"a file system"].concat();
        for bytes in [&b"\x7fELF\x02\x01"[..], b"QFI\xfb", b"MZ\0\0", &disk] {
            for content in all {
                std::fs::write(&path, bytes).expect("write the test file");
                let error = create(&path, content).expect_err("overwriting other content must fail").to_string();
                assert!(error.contains("cannot overwrite"), "{error}");
                assert!(replace(&path, content, |_| Ok(())).is_err());
                assert_eq!(std::fs::read(&path).expect("read the file"), bytes);
            }
        }
        std::fs::write(&path, "notes\n").expect("write the test file");
        for content in [Content::Recording, Content::Snapshot] {
            assert!(create(&path, content).is_err(), "{content:?}");
        }
        assert_eq!(std::fs::read(&path).expect("read the file"), b"notes\n");
        assert!(create(directory.path(), Content::Text).is_err());
    }

    #[test]
    fn same_content_type_is_overwritten() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path().join("x");
        let recording = pollux_codec::logfile::encode_header(0);
        let mut snapshot = pollux_codec::snapshot::MAGIC.to_vec();
        snapshot.extend([0; 20]);
        let cases: [(Content, &[u8]); 3] =
            [(Content::Text, b"login: "), (Content::Recording, &recording), (Content::Snapshot, &snapshot)];
        for (content, bytes) in cases {
            std::fs::write(&path, bytes).expect("write the test file");
            create(&path, content).expect("overwrite the same type of content");
            assert_eq!(std::fs::metadata(&path).expect("stat the file").len(), 0, "{content:?}");
        }
    }

    #[test]
    fn locked_file_is_not_overwritten() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path().join("x");
        let _first = create(&path, Content::Text).expect("create the output file");
        std::fs::write(&path, "what the first has written").expect("write the test file");
        assert!(matches!(create(&path, Content::Text), Err(OutFileError::InUse { .. })));
        assert!(std::fs::metadata(&path).expect("stat the file").len() > 0);
    }

    #[test]
    fn input_is_detected_through_hard_link() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let disk = directory.path().join("disk");
        let hard_link = directory.path().join("other");
        std::fs::write(&disk, "text").expect("write the test file");
        std::fs::hard_link(&disk, &hard_link).expect("create the hard link");
        let mut inputs = InputFiles::default();
        inputs.add("disk", &disk);
        let error = inputs.check_output(&hard_link).expect_err("a hard link to an input must be rejected").to_string();
        assert!(error.contains("is also the disk"), "{error}");
        assert!(inputs.check_output(&directory.path().join("new")).is_ok());
    }

    #[test]
    fn replacement_keeps_a_symlink_and_after_a_failure_the_old_file() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path().join("x");
        let link = directory.path().join("link");
        std::os::unix::fs::symlink(&path, &link).expect("create the symlink");
        std::fs::write(&path, "old").expect("write the test file");
        assert!(replace(&link, Content::Text, |_| Err(io::ErrorKind::StorageFull.into())).is_err());
        assert_eq!(std::fs::read(&path).expect("read the file"), b"old");
        replace(&link, Content::Text, |file| file.write_all_at(b"new", 0)).expect("replace the file");
        assert_eq!(std::fs::read(&path).expect("read the file"), b"new");
    }

    #[test]
    fn read_only_file_is_replaced() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path().join("x");
        pollux_fs::replace(&path, 0o400, b"old").expect("write the test file");
        check(&path, Content::Text).expect("check the file");
        replace(&path, Content::Text, |file| file.write_all_at(b"new", 0)).expect("replace the file");
        assert_eq!(std::fs::read(&path).expect("read the file"), b"new");
    }
}
