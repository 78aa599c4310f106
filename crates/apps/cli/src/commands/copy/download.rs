//! Writes the files that a guest sends to a local directory or to a tar archive.
//!
//! Invariant: the guest is not trusted. Whatever it sends, nothing outside the target is written: each entry lies in a
//! directory that an earlier entry has created or found, and no symbolic link is followed.

use super::{Target, to_path};
use anyhow::{Context, Result, ensure};
use pollux_api::{Error, ErrorCode};
use pollux_libos::file_transfer::{EntryKind, FileEntry, FileRequest, FileResponse};
use pollux_replica::file_session::{FileSession, unexpected};
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps};
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tar::EntryType;
use tempfile::NamedTempFile;

const NS_PER_SECOND: i64 = 1_000_000_000;
const SET_ID_BITS: u32 = 0o6000;
/// Limits the memory for the paths of one copy, which a guest could send without end.
const MAX_TREE_BYTES: usize = 512 << 20;
/// What each entry counts against that limit, besides its path.
const ENTRY_BYTES: usize = 64;

/// Checks that a sequence of entries forms a tree.
#[derive(Default)]
struct TreeCheck {
    all: BTreeSet<Vec<u8>>,
    directories: BTreeSet<Vec<u8>>,
    files: BTreeSet<Vec<u8>>,
}

impl TreeCheck {
    fn accepts(&mut self, entry: &FileEntry) -> bool {
        let path = &entry.path;
        let mut parts = path.rsplitn(2, |&byte| byte == b'/');
        let name = parts.next().unwrap_or_default();
        let has_parent = self.directories.contains(parts.next().unwrap_or_default());
        let is_child = has_parent && !matches!(name, b"" | b"." | b"..") && !path.starts_with(b"/");
        // A reader of an archive would end the name at a NUL.
        if !(path.is_empty() || is_child) || name.contains(&0) || !self.all.insert(path.clone()) {
            return false;
        }
        match &entry.kind {
            EntryKind::Directory => self.directories.insert(path.clone()),
            EntryKind::File { .. } => self.files.insert(path.clone()),
            EntryKind::HardLink(first) => self.files.contains(first),
            _ => true,
        }
    }
}

/// Passes each entry at and below `source` to `write`, which must receive the data of a regular file.
fn read_tree(
    session: &mut FileSession,
    source: &FileEntry,
    mut write: impl FnMut(&mut FileSession, FileEntry) -> Result<()>,
) -> Result<()> {
    session.send(&FileRequest::Read(source.path.clone()))?;
    let mut tree = TreeCheck::default();
    let mut tree_bytes = 0;
    loop {
        let entry = match session.receive()? {
            FileResponse::Entry(entry) => entry,
            FileResponse::Done => return Ok(()),
            other => return Err(unexpected(other)),
        };
        tree_bytes += ENTRY_BYTES + entry.path.len();
        if tree_bytes > MAX_TREE_BYTES {
            let error = Error::new(ErrorCode::Failed, "it has too many files");
            return Err(error.hint("copy its directories separately").into());
        }
        let is_directory = |entry: &FileEntry| entry.kind == EntryKind::Directory;
        let is_consistent = !entry.path.is_empty() || is_directory(&entry) == is_directory(source);
        ensure!(
            is_consistent && tree.accepts(&entry),
            "the guest has sent the invalid entry {:?}",
            to_path(&entry.path)
        );
        if entry.kind == EntryKind::Special {
            tracing::warn!("skipping {:?}: it is a device, a socket or a generated file", to_path(&entry.path));
        } else {
            write(session, entry)?;
        }
    }
}

/// Unlike [`Path::join`], adds no slash for an empty path.
fn join(root: &Path, relative: &[u8]) -> PathBuf {
    if relative.is_empty() { root.into() } else { root.join(to_path(relative)) }
}

/// Writes an archive in which `source` has the name `name`.
pub fn write_archive(session: &mut FileSession, source: &FileEntry, name: &Path, output: impl Write) -> Result<()> {
    let mut archive = tar::Builder::new(io::BufWriter::new(output));
    let mut data = tempfile::tempfile()?;
    read_tree(session, source, |session, entry| {
        let path = join(name, &entry.path);
        let (uid, gid) = entry.owner.unwrap_or_default();
        let mut header = tar::Header::new_gnu();
        header.set_mode(entry.mode);
        header.set_uid(uid.into());
        header.set_gid(gid.into());
        header.set_mtime(u64::try_from(entry.modified_ns / NS_PER_SECOND).unwrap_or(0));
        header.set_size(0);
        header.set_entry_type(match entry.kind {
            EntryKind::Directory => EntryType::Directory,
            EntryKind::Symlink(_) => EntryType::Symlink,
            EntryKind::HardLink(_) => EntryType::Link,
            EntryKind::Fifo => EntryType::Fifo,
            EntryKind::File { .. } | EntryKind::Special => EntryType::Regular,
        });
        match &entry.kind {
            &EntryKind::File { size } => {
                data.set_len(0).and_then(|()| data.rewind())?;
                session.receive_data(size, &mut data)?;
                data.rewind()?;
                header.set_size(size);
                archive.append_data(&mut header, path, &data)?;
            }
            EntryKind::Symlink(target) => archive.append_link(&mut header, path, to_path(target))?,
            EntryKind::HardLink(first) => archive.append_link(&mut header, path, join(name, first))?,
            _ => archive.append_data(&mut header, path, io::empty())?,
        }
        Ok(())
    })?;
    Ok(archive.into_inner()?.flush()?)
}

pub fn write_tree(session: &mut FileSession, source: &FileEntry, target: &Target, keeps_owners: bool) -> Result<()> {
    let mut directories = Vec::new();
    read_tree(session, source, |session, entry| {
        if target.takes_contents && entry.path.is_empty() {
            return Ok(());
        }
        let path = join(&target.path, &entry.path);
        let context = || format!("cannot write {path:?}");
        if let Some(mut file) = create(&target.path, &entry).with_context(context)?
            && let EntryKind::File { size } = entry.kind
        {
            session.receive_data(size, &mut file)?;
            file.persist(&path).map_err(io::Error::from).with_context(context)?;
        }
        if entry.kind == EntryKind::Directory {
            directories.push(entry);
            return Ok(());
        }
        set_attributes(&path, &entry, keeps_owners).with_context(context)
    })?;
    // Their entries could not have been added to a read-only directory, and would have changed its time.
    for entry in directories.iter().rev() {
        let path = join(&target.path, &entry.path);
        set_attributes(&path, entry, keeps_owners).with_context(|| format!("cannot write {path:?}"))?;
    }
    Ok(())
}

/// Creates an entry below `root`. For a regular file it returns a temporary one, so that an earlier copy stays until all
/// data has arrived. As in Docker, a directory neither replaces another kind of file nor is replaced by one.
fn create(root: &Path, entry: &FileEntry) -> io::Result<Option<NamedTempFile>> {
    let path = join(root, &entry.path);
    match (path.symlink_metadata(), entry.kind == EntryKind::Directory) {
        (Ok(old), true) if old.is_dir() => return Ok(None),
        (Ok(_), true) => return Err(io::ErrorKind::NotADirectory.into()),
        (Ok(old), false) if old.is_dir() => return Err(rustix::io::Errno::ISDIR.into()),
        (Ok(old), false) if old.file_type().is_char_device() || old.file_type().is_block_device() => {
            let error = Error::new(ErrorCode::Failed, "it is a device")
                .hint("the destination `-` writes an archive to standard output");
            return Err(io::Error::other(error));
        }
        (Ok(_), false) if matches!(entry.kind, EntryKind::File { .. }) => {}
        (Ok(_), false) => fs::remove_file(&path)?,
        (Err(_), _) => {}
    }
    match &entry.kind {
        // A signal leaves the file behind, so its name is not hidden.
        EntryKind::File { .. } => {
            return NamedTempFile::with_prefix_in("pollux-partial-", path.parent().unwrap_or(root)).map(Some);
        }
        EntryKind::Directory => fs::DirBuilder::new().mode(0o700).create(path)?,
        EntryKind::Symlink(target) => std::os::unix::fs::symlink(to_path(target), path)?,
        EntryKind::HardLink(first) => fs::hard_link(join(root, first), path)?,
        EntryKind::Fifo => rustix::fs::mknodat(CWD, path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?,
        EntryKind::Special => return Err(io::ErrorKind::Unsupported.into()),
    }
    Ok(None)
}

fn set_attributes(path: &Path, entry: &FileEntry, keeps_owner: bool) -> io::Result<()> {
    // The file has its attributes already. If the file system ignores case, a symbolic link may have replaced it.
    if matches!(entry.kind, EntryKind::HardLink(_)) {
        return Ok(());
    }
    if let Some((uid, gid)) = entry.owner
        && keeps_owner
    {
        std::os::unix::fs::lchown(path, Some(uid), Some(gid))?;
    }
    if !matches!(entry.kind, EntryKind::Symlink(_)) {
        // A program of the guest must not get the rights of the user who copies it.
        let mode = if keeps_owner { entry.mode } else { entry.mode & !SET_ID_BITS };
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    }
    let seconds = entry.modified_ns.div_euclid(NS_PER_SECOND);
    let time = Timespec { tv_sec: seconds, tv_nsec: entry.modified_ns.rem_euclid(NS_PER_SECOND) };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::os::unix::fs::OpenOptionsExt;

    fn entry(path: &str, kind: EntryKind) -> FileEntry {
        FileEntry { path: path.into(), kind, mode: 0o755, owner: None, modified_ns: 0 }
    }

    #[test]
    fn guest_cannot_write_outside_the_target() {
        let mut tree = TreeCheck::default();
        let file = || EntryKind::File { size: 0 };
        assert!(!tree.accepts(&entry("early", file())));
        for good in
            [entry("", EntryKind::Directory), entry("link", EntryKind::Symlink("..".into())), entry("f", file())]
        {
            assert!(tree.accepts(&good), "{good:?}");
        }
        for path in ["", "..", ".", "../x", "/x", "/etc/x", "link/x", "link", "f/", "./y", "link\0x"] {
            assert!(!tree.accepts(&entry(path, file())), "{path}");
        }
        assert!(!tree.accepts(&entry("h", EntryKind::HardLink("../secret".into()))));

        // A link that an earlier copy has left is replaced or refused, and never followed.
        let root = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("..", root.path().join("link")).unwrap();
        assert!(create(root.path(), &entry("link", EntryKind::Directory)).is_err());
        create(root.path(), &entry("link", file())).unwrap().unwrap().persist(root.path().join("link")).unwrap();
        assert!(root.path().join("link").is_file());
    }

    #[test]
    fn interrupted_copy_keeps_the_earlier_one() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("dump"), "earlier").unwrap();
        drop(create(root.path(), &entry("dump", EntryKind::File { size: 1 })).unwrap());
        assert_eq!(fs::read(root.path().join("dump")).unwrap(), b"earlier");
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    }

    #[test]
    fn device_is_not_replaced() {
        // Not even root can remove this one.
        let error = create(Path::new("/dev/pts/ptmx"), &entry("", EntryKind::File { size: 0 })).unwrap_err();
        assert!(error.to_string().contains("it is a device"), "{error}");
    }

    #[test]
    fn hard_link_to_a_symbolic_link_changes_no_mode() {
        let root = tempfile::tempdir().unwrap();
        let secret = root.path().join("secret");
        File::options().write(true).create_new(true).mode(0o600).open(&secret).unwrap();
        std::os::unix::fs::symlink(&secret, root.path().join("a")).unwrap();
        let link = entry("h", EntryKind::HardLink("a".into()));
        create(root.path(), &link).unwrap();
        set_attributes(&root.path().join("h"), &link, false).unwrap();
        assert_eq!(secret.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
}
