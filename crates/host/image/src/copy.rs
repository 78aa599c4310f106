//! Atomic copies of disk images. The destination is replaced only when the copy is complete.

use crate::file_lock::FileLock;
use crate::{ImageError, is_interrupted};
use rustix::fs::{SeekFrom, ioctl_ficlone, seek};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

/// Bytes copied between checks for an interrupt.
const CHUNK_BYTES: u64 = 64 << 20;
/// Buffer size when `copy_file_range` is unavailable.
const BUFFER_BYTES: usize = 1 << 20;

/// Copies a disk image, with a reflink if possible and otherwise preserving holes. An existing destination
/// must be a regular file that is neither the source nor in use.
///
/// Fails for any other destination, after an I/O error, or after [`crate::interrupt`]. It leaves no partial copy.
pub fn copy_disk_image(from: &Path, to: &Path) -> io::Result<()> {
    let source = File::open(from)?;
    check_replaceable(&source, to)?;
    pollux_fs::replace_with(to, 0o600, |target| {
        copy(&source, target)?;
        // A process may have opened the old file meanwhile. Sync first, so that the rename follows this check at once.
        target.sync_all()?;
        check_replaceable(&source, to)
    })
}

/// Checks that `to` is absent or may be replaced by a copy of `source`.
fn check_replaceable(source: &File, to: &Path) -> io::Result<()> {
    let refuse = |problem: &str| {
        let message = format!("the destination is {problem} and was left unchanged");
        Err(io::Error::other(ImageError::UnusableFile { message, hint: "choose another file".into() }))
    };
    let existing = match fs::metadata(to) {
        Ok(existing) => existing,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    let original = source.metadata()?;
    if !existing.is_file() {
        return refuse("not a regular file");
    }
    if (existing.dev(), existing.ino()) == (original.dev(), original.ino()) {
        return refuse("the source file");
    }
    // VMs lock their disks. Not every file system has locks.
    match FileLock::try_exclusive(File::open(to)?) {
        Err(rustix::io::Errno::WOULDBLOCK) => refuse("in use by another process"),
        _ => Ok(()),
    }
}

fn copy(source: &File, target: &File) -> io::Result<()> {
    if ioctl_ficlone(target, source).is_ok() {
        return Ok(());
    }
    let length = source.metadata()?.len();
    target.set_len(length)?;
    let mut offset = 0;
    loop {
        let data = match seek(source, SeekFrom::Data(offset)) {
            Err(rustix::io::Errno::NXIO) => return Ok(()),
            result => result?,
        };
        let end = seek(source, SeekFrom::Hole(data)).unwrap_or(length);
        let mut source_offset = data;
        let mut target_offset = data;
        while source_offset < end {
            if is_interrupted() {
                return Err(io::Error::other("interrupted"));
            }
            let chunk = (end - source_offset).min(CHUNK_BYTES) as usize;
            let copied =
                rustix::fs::copy_file_range(source, Some(&mut source_offset), target, Some(&mut target_offset), chunk);
            match copied {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(_) => {}
                Err(_) => {
                    // Fall back to read and write, for example across file systems.
                    let mut buffer = vec![0; chunk.min(BUFFER_BYTES)];
                    source.read_exact_at(&mut buffer, source_offset)?;
                    target.write_all_at(&buffer, target_offset)?;
                    source_offset += buffer.len() as u64;
                    target_offset += buffer.len() as u64;
                }
            }
        }
        offset = end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_preserves_content_and_holes() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let from = dir.path().join("a");
        let to = dir.path().join("b");
        let file = File::create(&from).expect("create the source");
        file.set_len(64 << 20).expect("extend the source");
        file.write_all_at(b"middle", 32 << 20).expect("write the source");
        fs::write(&to, "a former one").expect("write the destination");
        copy_disk_image(&from, &to).expect("copy the disk");
        assert_eq!(fs::read(&from).expect("read the source"), fs::read(&to).expect("read the copy"));
        assert!(fs::metadata(&to).expect("stat the copy").blocks() * 512 < 8 << 20, "the holes are kept");
        assert_eq!(fs::read_dir(dir.path()).expect("list the directory").count(), 2, "no temporary file remains");
    }

    #[test]
    fn failed_search_for_data_is_not_the_end_of_the_file() {
        let (pipe, _writer) = io::pipe().expect("create a pipe");
        let source = File::from(std::os::fd::OwnedFd::from(pipe));
        let target = tempfile::tempfile().expect("create the target");
        assert_eq!(copy(&source, &target).expect_err("a pipe cannot seek").kind(), io::ErrorKind::NotSeekable);
    }

    #[test]
    fn failed_copy_keeps_destination() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let from = dir.path().join("a");
        let to = dir.path().join("b");
        fs::write(&from, "new").expect("write the source");
        fs::write(&to, "precious").expect("write the destination");
        // A directory can be opened but not copied.
        assert!(copy_disk_image(dir.path(), &to).is_err());
        assert_eq!(fs::read(&to).expect("read the destination"), b"precious");
        let error = copy_disk_image(&from, &from).expect_err("the destination is the source").to_string();
        assert!(error.contains("left unchanged"), "{error}");
        assert_eq!(fs::read(&from).expect("read the source"), b"new");
        assert!(copy_disk_image(&from, Path::new("/dev/null")).is_err(), "a device is not a regular file");
        let destination = File::open(&to).expect("open the destination");
        let _lock = FileLock::try_exclusive(destination).expect("lock the destination");
        let error = copy_disk_image(&from, &to).expect_err("the destination is locked").to_string();
        assert!(error.contains("in use"), "{error}");
        assert_eq!(fs::read_dir(dir.path()).expect("list the directory").count(), 2, "no temporary file remains");
    }
}
