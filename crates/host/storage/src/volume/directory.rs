//! Copies between volumes and the host's directories.
//!
//! Invariant: a copy stays inside its destination, because names in a volume cannot be paths.

use super::builder::{Builder, build};
use super::{Capacity, Result, Volume, VolumeError, file_error};
use pollux_volume::{BLOCK_BYTES, FileMetadata, ROOT, Record, VolumeInode, Xattrs, extents};
use rustix::fs::{XattrFlags, lgetxattr, llistxattr, lsetxattr};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::fs::{File, FileTimes, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Linux's limit on the value of an extended attribute, and on a list of names.
const MAX_XATTR_BYTES: usize = 64 << 10;

/// Creates an image with a capacity in bytes, optionally filled from the host directory `from`.
///
/// Fails with `Size` for an invalid capacity, with `Full` if the files do not fit, and with `File` if a file cannot be
/// read or stored. It leaves no partial image.
pub fn create(image: &Path, capacity: u64, from: Option<&Path>) -> Result<()> {
    build(image, Capacity::Fixed(capacity), |builder| {
        from.map_or(Ok(()), |from| add(builder, &from.join(""), ROOT, &mut BTreeMap::new()))
    })
}

/// Adds `path` recursively as inode `id`. `links` has the IDs of earlier files, by device and inode number.
fn add(builder: &mut Builder<'_>, path: &Path, id: u64, links: &mut BTreeMap<(u64, u64), u64>) -> Result<()> {
    let metadata = path.symlink_metadata().map_err(file_error(path))?;
    let target =
        if metadata.is_symlink() { std::fs::read_link(path).map_err(file_error(path))? } else { PathBuf::new() };
    builder.set_inode(id, to_file_metadata(&metadata, target), read_xattrs(path).map_err(file_error(path))?, path)?;
    if metadata.is_file() {
        builder.add_data(id, File::open(path).map_err(file_error(path))?, path)?;
    }
    if !metadata.is_dir() {
        links.extend((metadata.nlink() > 1).then_some(((metadata.dev(), metadata.ino()), id)));
        return Ok(());
    }
    let entries = std::fs::read_dir(path).and_then(|entries| entries.collect::<io::Result<Vec<_>>>());
    let mut names: Vec<_> = entries.map_err(file_error(path))?.iter().map(std::fs::DirEntry::file_name).collect();
    names.sort();
    for name in names {
        let path = path.join(&name);
        let metadata = path.symlink_metadata().map_err(file_error(&path))?;
        let existing = links.get(&(metadata.dev(), metadata.ino())).copied();
        let child = existing.unwrap_or(builder.tree.next_id);
        builder.apply(&Record::Link { directory: id, name: name.as_bytes(), id: child }, &path)?;
        if existing.is_none() {
            add(builder, &path, child, links)?;
        }
    }
    Ok(())
}

/// Access control lists and the labels of security modules are not copied, because they belong to one host.
pub(super) fn is_copied_xattr(name: &[u8]) -> bool {
    name.starts_with(b"user.") || name.starts_with(b"trusted.") || name == b"security.capability"
}

pub(super) fn read_xattrs(path: &Path) -> io::Result<Xattrs> {
    let mut buffer = vec![0; MAX_XATTR_BYTES];
    let names = match llistxattr(path, &mut buffer[..]) {
        Err(Errno::NOTSUP) => Vec::new(),
        len => buffer[..len?].to_vec(),
    };
    let read = |name: &[u8]| {
        let len = lgetxattr(path, name, &mut buffer[..])?;
        Ok((name.to_vec(), buffer[..len].to_vec()))
    };
    names.split(|&byte| byte == 0).filter(|name| is_copied_xattr(name)).map(read).collect()
}

/// As with `cp -a`, an attribute is skipped if the destination cannot hold it or the user may not set it.
fn write_xattrs(path: &Path, xattrs: &Xattrs) {
    // The other attributes would give the guest's files privileges on the host.
    for (name, value) in xattrs.iter().filter(|(name, _)| name.starts_with(b"user.")) {
        let _ = lsetxattr(path, &name[..], value, XattrFlags::empty());
    }
}

pub(super) fn to_file_metadata(metadata: &Metadata, target: PathBuf) -> FileMetadata {
    let ns = |seconds: i64, ns: i64| seconds.saturating_mul(1_000_000_000).saturating_add(ns).cast_unsigned();
    let times = [
        ns(metadata.atime(), metadata.atime_nsec()),
        ns(metadata.mtime(), metadata.mtime_nsec()),
        ns(metadata.ctime(), metadata.ctime_nsec()),
    ];
    let device =
        u64::from(rustix::fs::major(metadata.rdev())) << 8 | u64::from(rustix::fs::minor(metadata.rdev()) & 0xff);
    let size = if metadata.is_file() { metadata.len() } else { device };
    let target = target.into_os_string().into_vec();
    FileMetadata { mode: metadata.mode(), uid: metadata.uid(), gid: metadata.gid(), times, size, target }
}

/// What a copy lacks.
#[derive(Debug, Default)]
pub struct CopySummary {
    /// The number of devices, pipes and sockets.
    pub omitted: u64,
    /// The copies that contain damaged data.
    pub damaged: Vec<String>,
}

impl Volume {
    /// Copies inode `id` to the host path `to`, which must not exist unless both are directories.
    ///
    /// Fails with `File` if a path exists or after an I/O error, with `DamagedFile` for damaged data unless the volume
    /// was salvaged, and with `Cancelled`. The files that were already copied remain.
    pub fn copy_to(&self, id: u64, to: &Path) -> Result<CopySummary> {
        let mut summary = CopySummary::default();
        let mut files = BTreeMap::new();
        let mut created = Vec::new();
        for (path, id, node) in self.walk(id, to.into()) {
            if let Some(first) = files.get(&id) {
                std::fs::hard_link(first, &path).map_err(file_error(&path))?;
            } else if node.is_file() {
                summary.damaged.extend((!self.copy_file(node, &path)?).then(|| path.display().to_string()));
                files.insert(id, path.clone());
                created.push((path, node));
            } else if node.meta.mode >> 12 == 10 {
                symlink(std::ffi::OsStr::from_bytes(&node.meta.target), &path).map_err(file_error(&path))?;
                set_owner(node, &path);
            } else if !node.is_directory() {
                summary.omitted += 1;
            // An existing directory, such as `/tmp`, keeps its attributes. A link may be from an earlier copy.
            } else if !path.is_dir() || path.is_symlink() {
                std::fs::create_dir(&path).map_err(file_error(&path))?;
                created.push((path, node));
            }
        }
        for (path, node) in created.iter().rev() {
            set_attributes(node, path).map_err(file_error(path))?;
        }
        Ok(summary)
    }

    /// Returns whether the data is intact. Damage is an error unless the volume is being salvaged.
    fn copy_file(&self, node: &VolumeInode, to: &Path) -> Result<bool> {
        let file = File::options().write(true).create_new(true).mode(0o600).open(to).map_err(file_error(to))?;
        let mut all_intact = true;
        for extent in extents(node.blocks.range(0..u64::MAX)) {
            let (data, is_intact) = self.read(extent)?;
            let offset = extent.page * BLOCK_BYTES;
            if !is_intact && self.position.is_some() {
                std::fs::remove_file(to).map_err(file_error(to))?;
                return Err(VolumeError::DamagedFile { file: to.into(), offset });
            }
            all_intact &= is_intact;
            file.write_all_at(&data, offset).map_err(file_error(to))?;
        }
        file.set_len(node.meta.size).map_err(file_error(to))?;
        Ok(all_intact)
    }
}

/// As with `cp`, ownership is preserved only where permitted.
fn set_owner(node: &VolumeInode, path: &Path) {
    let _ = lchown(path, Some(node.meta.uid), Some(node.meta.gid));
    write_xattrs(path, node.xattrs());
}

fn set_attributes(node: &VolumeInode, path: &Path) -> io::Result<()> {
    set_owner(node, path);
    let time = |ns: u64| match ns.cast_signed() {
        ns @ ..0 => SystemTime::UNIX_EPOCH - Duration::from_nanos(ns.unsigned_abs()),
        _ => SystemTime::UNIX_EPOCH + Duration::from_nanos(ns),
    };
    File::open(path)?
        .set_times(FileTimes::new().set_accessed(time(node.meta.times[0])).set_modified(time(node.meta.times[1])))?;
    // A program of the guest must not get the rights of the host's users.
    let allowed = if node.is_directory() { 0o7777 } else { 0o1777 };
    std::fs::set_permissions(path, Permissions::from_mode(node.meta.mode & allowed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_types::Hint;

    #[test]
    fn directory_round_trips_through_volume() {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let directory = temp.path().join("in");
        let image = temp.path().join("image");
        let out = temp.path().join("out");
        std::fs::create_dir_all(directory.join("x/y")).expect("create the directories");
        let large: Vec<u8> = (0..3_000_000u32).map(|i| (i / 4096 % 3 * i) as u8).collect();
        std::fs::write(directory.join("x/large"), &large).expect("write the test file");
        std::fs::write(directory.join("empty"), "").expect("write the test file");
        std::fs::hard_link(directory.join("x/large"), directory.join("also")).expect("create the hard link");
        symlink("x/large", directory.join("link")).expect("create the symlink");
        std::fs::set_permissions(directory.join("x"), Permissions::from_mode(0o750)).expect("set the permissions");
        create(&image, 16 << 20, Some(&directory)).expect("create the volume");
        let volume = Volume::open(&image).expect("read the volume");
        assert_eq!(volume.copy_to(ROOT, &out).expect("export the volume").omitted, 0);
        let diff_status =
            std::process::Command::new("diff").args(["-r", "--no-dereference"]).args([&directory, &out]).status();
        assert!(diff_status.expect("run diff").success());
        let [large, hard_link] =
            ["x/large", "also"].map(|name| out.join(name).metadata().expect("stat the file").ino());
        assert_eq!(large, hard_link);
        assert_eq!(out.join("x").metadata().expect("stat the file").mode() & 0o7777, 0o750);
        let time = |directory: &Path| {
            directory.join("empty").metadata().expect("stat the file").modified().expect("read the modification time")
        };
        assert_eq!(time(&directory), time(&out));
        let error = create(&temp.path().join("small"), 1 << 20, Some(&directory))
            .expect_err("a volume that is too small must be rejected");
        assert!(error.to_line().contains("increase the size"), "{error}");
        assert!(!temp.path().join("small").exists() && !temp.path().join("small.part").exists());
    }

    #[test]
    fn extended_attributes_round_trip_through_volume() {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let directory = temp.path().join("in");
        let image = temp.path().join("image");
        let out = temp.path().join("out");
        std::fs::create_dir(&directory).expect("create the directory");
        std::fs::write(directory.join("file"), "here").expect("write the test file");
        let expected = match lsetxattr(directory.join("file"), "user.a", b"\0b", XattrFlags::empty()) {
            Err(Errno::NOTSUP) => Xattrs::new(),
            result => result.map(|()| [(b"user.a".to_vec(), b"\0b".to_vec())].into()).expect("set the attribute"),
        };
        std::fs::set_permissions(directory.join("file"), Permissions::from_mode(0o6555)).expect("set the permissions");
        create(&image, 1 << 20, Some(&directory)).expect("create the volume");
        Volume::open(&image).expect("read the volume").copy_to(ROOT, &out).expect("export the volume");
        assert_eq!(read_xattrs(&out.join("file")).expect("read the attributes"), expected);
        let mode = out.join("file").metadata().expect("stat the file").mode();
        assert_eq!(mode & 0o7777, 0o555, "the copy is not set-user-ID");
    }

    #[test]
    fn export_keeps_mode_of_existing_directory() {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let directory = temp.path().join("in");
        let image = temp.path().join("image");
        let out = temp.path().join("out");
        for (path, mode) in [(&directory, 0o700), (&out, 0o1777)] {
            std::fs::create_dir(path).expect("create the directory");
            std::fs::set_permissions(path, Permissions::from_mode(mode)).expect("set the permissions");
        }
        std::fs::write(directory.join("file"), "here").expect("write the test file");
        create(&image, 1 << 20, Some(&directory)).expect("create the volume");
        Volume::open(&image).expect("read the volume").copy_to(ROOT, &out).expect("export the volume");
        assert_eq!(std::fs::read(out.join("file")).expect("read the file"), b"here");
        assert_eq!(out.metadata().expect("stat the file").mode() & 0o7777, 0o1777);
    }

    #[test]
    fn volume_of_a_newer_version_is_refused_and_kept() {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let image = temp.path().join("image");
        create(&image, 1 << 20, None).expect("create the volume");
        File::options()
            .write(true)
            .open(&image)
            .expect("open the image")
            .write_all_at(&[99], 8)
            .expect("set the version");
        assert!(matches!(Volume::open(&image), Err(VolumeError::NewerVersion { .. })));
        assert!(matches!(crate::volume::remove(&image), Err(VolumeError::NewerVersion { .. })));
    }

    #[test]
    fn invalid_volume_is_rejected() {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let image = temp.path().join("image");
        for (bytes, expected) in [(0, "too short"), (2 << 20, "not a volume image")] {
            std::fs::write(&image, vec![0; bytes]).expect("write the test file");
            let error = Volume::open(&image).map(drop).expect_err("an invalid volume must be rejected").to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
