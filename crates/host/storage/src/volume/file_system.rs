//! Converts between a file system of the host, such as a claim in Kubernetes, and the tar archive of a volume. Both
//! directions stream, and keep what [`super::import`] keeps. The `lost+found` of the root is never touched.
//!
//! Invariant: unpacking writes only into the root, and into directories that it has created. It follows no link.

use super::archive::{NS_PER_SECOND, append_entry, attributes};
use super::directory::{read_xattrs, to_file_metadata};
use super::{Result, file_error};
use pollux_volume::{FileMetadata, Xattrs};
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Component, Path, PathBuf};

/// Belongs to fsck(8), and often only root can read it.
const LOST_AND_FOUND: &str = "lost+found";
/// A change of the owner removes this attribute (capabilities(7)).
const CAPABILITY_XATTR: &[u8] = b"security.capability";
const SET_ID_BITS: u32 = 0o6000;
/// The unit in which a file is written, and in which zeros become holes.
const CHUNK_BYTES: u64 = 64 << 10;

/// Returns the sorted names in `directory`.
fn list(directory: &Path, is_root: bool) -> io::Result<BTreeSet<OsString>> {
    let mut names = BTreeSet::new();
    for entry in directory.read_dir()? {
        names.insert(entry?.file_name());
    }
    if is_root {
        names.remove(OsStr::new(LOST_AND_FOUND));
    }
    Ok(names)
}

/// Writes the directory `root` and everything below it, except sockets, as a tar archive.
///
/// # Errors
///
/// Fails if a file cannot be read, and names it. The bytes written so far may then still be a valid archive.
pub fn pack_file_system(root: &Path, to: impl Write) -> Result<()> {
    let mut packer = Packer { archive: tar::Builder::new(to), first_names: BTreeMap::new() };
    let mut pending = vec![PathBuf::new()];
    while let Some(name) = pending.pop() {
        let is_root = name.as_os_str().is_empty();
        let path = root.join(&name);
        let entry_name = if is_root { Path::new(".") } else { &name };
        if packer.append(&path, entry_name).map_err(file_error(&path))?.is_dir() {
            let children = list(&path, is_root).map_err(file_error(&path))?;
            pending.extend(children.iter().rev().map(|child| name.join(child)));
        }
    }
    packer.archive.finish().map_err(file_error(root))
}

struct Packer<W: Write> {
    archive: tar::Builder<W>,
    /// The first name of each file with several hard links, by device and inode number.
    first_names: BTreeMap<(u64, u64), PathBuf>,
}

impl<W: Write> Packer<W> {
    fn append(&mut self, path: &Path, name: &Path) -> io::Result<fs::FileType> {
        let metadata = path.symlink_metadata()?;
        let target = if metadata.is_symlink() { path.read_link()? } else { PathBuf::new() };
        let mut first_name = name;
        if !metadata.is_dir() && metadata.nlink() > 1 {
            first_name = self.first_names.entry((metadata.dev(), metadata.ino())).or_insert_with(|| name.into());
        }
        let content: Box<dyn Read> =
            if metadata.is_file() { Box::new(File::open(path)?) } else { Box::new(io::empty()) };
        let meta = to_file_metadata(&metadata, target);
        append_entry(&mut self.archive, name, first_name, &meta, &read_xattrs(path)?, content)?;
        Ok(metadata.file_type())
    }
}

/// Replaces the content of the directory `root` with that of a tar archive, and syncs its file system. An archive
/// without any entry, as of a volume that was never mounted, changes nothing.
///
/// A warning is logged if this user may not set an owner, an extended attribute or the attributes of `root`, or may not
/// create a device.
///
/// # Errors
///
/// Fails if a file cannot be removed or written, or if an entry does not follow its directory. `root` then has a part of
/// the files. The caller must check that the archive was complete.
pub fn unpack_file_system(root: &Path, archive: impl Read) -> Result<()> {
    let limit = pollux_fs::HeaderLimit::without_sparse_files();
    let mut archive = tar::Archive::new(limit.reader(archive));
    let mut unpacker = Unpacker { root, directories: BTreeMap::new(), refusals: 0 };
    for (index, entry) in limit.entries(archive.entries().map_err(file_error(root))?).enumerate() {
        let entry = entry.map_err(file_error(root))?;
        if index == 0 {
            remove_content(root, true)?;
        }
        let name = relative_name(&entry.path_bytes()).map_err(file_error(root))?;
        unpacker.add(&name, entry).map_err(file_error(&root.join(&name)))?;
    }
    unpacker.finish()?;
    let directory = File::open(root).map_err(file_error(root))?;
    rustix::fs::syncfs(directory).map_err(|errno| file_error(root)(errno.into()))
}

fn remove_content(directory: &Path, is_root: bool) -> Result<()> {
    for name in list(directory, is_root).map_err(file_error(directory))? {
        let path = directory.join(name);
        if path.symlink_metadata().map_err(file_error(&path))?.is_dir() {
            // Its owner may have made it read-only. Any other user gets the error of the removal.
            let _ = fs::set_permissions(&path, Permissions::from_mode(0o700));
            remove_content(&path, false)?;
            fs::remove_dir(&path).map_err(file_error(&path))?;
        } else {
            fs::remove_file(&path).map_err(file_error(&path))?;
        }
    }
    Ok(())
}

/// Returns the name of an entry without `.` components. That of the root is empty.
fn relative_name(bytes: &[u8]) -> io::Result<PathBuf> {
    let mut name = PathBuf::new();
    for component in Path::new(OsStr::from_bytes(bytes)).components() {
        match component {
            Component::Normal(part) => name.push(part),
            Component::CurDir => {}
            _ => return Err(io::Error::other("an entry of the archive is outside its root")),
        }
    }
    Ok(name)
}

struct Attributes {
    meta: FileMetadata,
    xattrs: Xattrs,
}

struct Unpacker<'a> {
    root: &'a Path,
    /// By name. A directory gets its attributes last, because they may forbid new entries.
    directories: BTreeMap<PathBuf, Attributes>,
    /// How many operations have failed for lack of privilege.
    refusals: u64,
}

impl Unpacker<'_> {
    /// Returns the path of `name`. Fails unless its parent is a directory of the archive.
    fn resolve(&self, name: &Path) -> io::Result<PathBuf> {
        if name.parent().is_some_and(|parent| !self.directories.contains_key(parent)) {
            return Err(io::Error::other("the archive lacks its directory"));
        }
        Ok(self.root.join(name))
    }

    fn add(&mut self, name: &Path, mut entry: tar::Entry<'_, impl Read>) -> io::Result<()> {
        if name.starts_with(LOST_AND_FOUND) {
            return Ok(());
        }
        let path = self.resolve(name)?;
        if entry.header().entry_type().is_hard_link() {
            let first_name = relative_name(&entry.link_name_bytes().unwrap_or_default())?;
            return fs::hard_link(self.resolve(&first_name)?, path);
        }
        let (meta, xattrs) = attributes(&mut entry)?;
        match FileType::from_raw_mode(meta.mode) {
            FileType::Directory => {
                if !name.as_os_str().is_empty() {
                    fs::DirBuilder::new().mode(0o700).create(&path)?;
                }
                self.directories.insert(name.into(), Attributes { meta, xattrs });
                return Ok(());
            }
            FileType::RegularFile => write_file(&path, meta.size, entry)?,
            FileType::Symlink => symlink(OsStr::from_bytes(&meta.target), &path)?,
            kind => {
                let device = rustix::fs::makedev((meta.size >> 8) as u32, meta.size as u32 & 0xff);
                if let Err(errno) = rustix::fs::mknodat(CWD, &path, kind, Mode::RUSR | Mode::WUSR, device) {
                    return self.allow_refusal(&path, "create", Err(errno.into()));
                }
            }
        }
        self.set_attributes(&path, &Attributes { meta, xattrs })
    }

    /// Turns an error for lack of privilege or of support into a warning.
    fn allow_refusal(&mut self, path: &Path, verb: &str, result: io::Result<()>) -> io::Result<()> {
        let Err(error) = result else { return Ok(()) };
        // The owner is invalid if the user namespace does not map it.
        if !matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::Unsupported | ErrorKind::InvalidInput) {
            return Err(error);
        }
        if self.refusals == 0 {
            tracing::warn!("cannot {verb} {path:?}: {error}");
        }
        self.refusals += 1;
        Ok(())
    }

    /// The owner changes late, because root without `CAP_FOWNER` cannot change the file of another user.
    fn set_attributes(&mut self, path: &Path, Attributes { meta, xattrs }: &Attributes) -> io::Result<()> {
        let set_xattr = |name: &[u8], value: &[u8]| {
            rustix::fs::lsetxattr(path, name, value, XattrFlags::empty()).map_err(io::Error::from)
        };
        for (name, value) in xattrs.iter().filter(|(name, _)| **name != CAPABILITY_XATTR) {
            self.allow_refusal(path, "set an attribute of", set_xattr(name, value))?;
        }
        let time = Timespec { tv_sec: (meta.times[1] / NS_PER_SECOND).cast_signed(), tv_nsec: 0 };
        let times = Timestamps { last_access: time, last_modification: time };
        let result = rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW);
        self.allow_refusal(path, "set the time of", result.map_err(Into::into))?;
        let has_mode = FileType::from_raw_mode(meta.mode) != FileType::Symlink;
        let set_mode = |mode: u32| fs::set_permissions(path, Permissions::from_mode(mode & 0o7777));
        if has_mode {
            self.allow_refusal(path, "set the mode of", set_mode(meta.mode))?;
        }
        self.allow_refusal(path, "set the owner of", lchown(path, Some(meta.uid), Some(meta.gid)))?;
        // The change of the owner has removed these.
        if has_mode && meta.mode & SET_ID_BITS != 0 {
            self.allow_refusal(path, "set the mode of", set_mode(meta.mode))?;
        }
        if let Some(value) = xattrs.get(CAPABILITY_XATTR) {
            self.allow_refusal(path, "set the capabilities of", set_xattr(CAPABILITY_XATTR, value))?;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<()> {
        // A directory sorts before its content.
        for (name, attributes) in std::mem::take(&mut self.directories).iter().rev() {
            let path = self.root.join(name);
            self.set_attributes(&path, attributes).map_err(file_error(&path))?;
        }
        if self.refusals > 1 {
            tracing::warn!("{} further operations in {:?} were refused", self.refusals - 1, self.root);
        }
        Ok(())
    }
}

/// Creates a file with `size` bytes of `content`.
fn write_file(path: &Path, size: u64, mut content: impl Read) -> io::Result<()> {
    let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    let mut buffer = vec![0; CHUNK_BYTES.min(size) as usize];
    for offset in (0..size).step_by(CHUNK_BYTES as usize) {
        let chunk = &mut buffer[..CHUNK_BYTES.min(size - offset) as usize];
        content.read_exact(chunk)?;
        if chunk.iter().any(|byte| *byte != 0) {
            file.write_all_at(chunk, offset)?;
        }
    }
    file.set_len(size)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::{Capacity, Volume, import};

    fn pack(root: &Path) -> Vec<u8> {
        let mut archive = Vec::new();
        pack_file_system(root, &mut archive).unwrap();
        archive
    }

    fn set_mode(path: &Path, mode: u32) {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn file_system_round_trips_through_a_volume_and_replaces_the_old_files() {
        let temp = tempfile::tempdir().unwrap();
        let from = temp.path().join("from");
        let to = temp.path().join("to");
        let long_name = "n".repeat(150);
        for directory in [from.join("lost+found"), from.join("d/lost+found"), to.join("lost+found"), to.join("old")] {
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join("file"), directory.as_os_str().as_bytes()).unwrap();
        }
        fs::write(from.join("d/sparse"), [&[0; 200_000][..], b"data", &[0; 100_000]].concat()).unwrap();
        fs::hard_link(from.join("d/sparse"), from.join(&long_name)).unwrap();
        symlink(format!("../{long_name}"), from.join("d/link")).unwrap();
        rustix::fs::mknodat(CWD, from.join("fifo"), FileType::Fifo, Mode::RUSR, 0).unwrap();
        File::open(from.join("d/sparse")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        set_mode(&from.join("d/sparse"), 0o4750);
        set_mode(&from, 0o2770);
        set_mode(&to.join("old"), 0o500);

        let image = temp.path().join("image");
        import(&image, Capacity::AtLeast(16 << 20), &pack(&from)[..], Path::new("archive")).unwrap();
        let mut exported = Vec::new();
        Volume::open(&image).unwrap().export(pollux_volume::ROOT, Path::new("."), &mut exported).unwrap();
        unpack_file_system(&to, &exported[..]).unwrap();

        assert!(pack(&to) == pack(&from), "the names, attributes and contents are equal");
        assert_eq!(to.metadata().unwrap().mode() & 0o7777, 0o2770);
        assert_eq!(to.join(&long_name).metadata().unwrap().nlink(), 2);
        assert!(to.join("d/lost+found/file").exists());
        assert!(fs::read(to.join("lost+found/file")).unwrap().ends_with(b"to/lost+found"));
    }

    #[test]
    fn archive_without_entries_changes_nothing() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("file"), "data").unwrap();
        unpack_file_system(root.path(), io::empty()).unwrap();
        assert!(root.path().join("file").exists());
    }

    #[test]
    fn entry_below_a_link_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        let target = outside.path().as_os_str().as_bytes().to_vec();
        let mut archive = tar::Builder::new(Vec::new());
        for (name, mode) in [(".", 0o40_700), ("link", 0o120_777), ("link/file", 0o100_600)] {
            let meta = FileMetadata { mode, target: target.clone(), ..FileMetadata::default() };
            append_entry(&mut archive, Path::new(name), Path::new(name), &meta, &Xattrs::new(), io::empty()).unwrap();
        }
        assert!(unpack_file_system(root.path(), &archive.into_inner().unwrap()[..]).is_err());
        assert!(!outside.path().join("file").exists());
    }
}
