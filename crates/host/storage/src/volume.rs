//! Volume images as host files: creation from a directory, reading, and export. A volume (`pollux-volume`) is the
//! persistent file system of a sandboxed process (native workload).
//!
//! Invariants: a new image gets its final name only when it is complete. An export stays inside the destination
//! directory, because names in a volume cannot be paths. A volume can be read while a workload writes to it; the result
//! is its state at one instant.

use pollux_types::DiskOp;
use pollux_volume::{
    Corruption, FileMetadata, LogPosition, ROOT, Record, Transaction, VolumeInode, VolumeReader, VolumeTree,
    VolumeWriter, Xattrs, capacity, image_bytes, initial_superblocks,
};
use rustix::fs::{FallocateFlags, XattrFlags, fallocate, lgetxattr, llistxattr, lsetxattr};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::fs::{File, FileTimes, Metadata, Permissions};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Approximate size of one transaction, and of one record, when a volume is created.
const TRANSACTION_BYTES: usize = 1 << 20;
const RECORD_BYTES: usize = 256 << 10;
/// Number of times a seemingly damaged volume is read, because a workload may be writing to it.
const READ_ATTEMPTS: usize = 5;
/// Linux's limit on the value of an extended attribute, and on a list of names.
const MAX_XATTR_BYTES: usize = 64 << 10;

/// A failure to create, read or export a volume.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// An I/O error on the image, the source or the destination.
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
    /// The image is damaged or is not a volume.
    #[error(
        "cannot read volume {path}: {cause}\n\
         hint: recover the undamaged data with `pollux volume cp --damaged {path}:/ DIRECTORY`"
    )]
    Damaged { path: PathBuf, cause: Corruption },
    /// The source directory does not fit into the volume.
    #[error(
        "cannot create a volume from {path}: it has {bytes} bytes, but the capacity is \
         {capacity}\n\
         hint: increase size=SIZE"
    )]
    Full {
        /// The source directory.
        path: PathBuf,
        /// The size of its content.
        bytes: u64,
        /// The volume's capacity in bytes.
        capacity: u64,
    },
}

type Result<T> = std::result::Result<T, VolumeError>;

fn file_error(path: &Path) -> impl Fn(io::Error) -> VolumeError + '_ {
    move |source| VolumeError::File { path: path.into(), source }
}

/// Parses `file` as a volume. Returns the reader, which holds everything before the first corruption, and that
/// corruption if there is one.
fn scan(file: &File) -> io::Result<(VolumeReader, std::result::Result<(), Corruption>)> {
    let bytes = file.metadata()?.len();
    let mut reader = VolumeReader::new(bytes, u64::MAX / 2);
    while let Some((offset, len)) = reader.next_read() {
        let mut chunk = vec![0; len as usize];
        let result = file.read_exact_at(&mut chunk, offset);
        if result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::UnexpectedEof) {
            return Ok((reader, Err(Corruption { offset, reason: "file is too short to be a volume" })));
        }
        result?;
        if let Err(corruption) = reader.feed(&chunk) {
            return Ok((reader, Err(corruption)));
        }
    }
    Ok((reader, Ok(())))
}

/// Reads the file tree of a volume. An unused volume yields an empty tree.
pub fn read(image: &Path) -> Result<VolumeTree> {
    let file = File::open(image).map_err(file_error(image))?;
    let mut attempts = 1;
    loop {
        match scan(&file).map_err(file_error(image))? {
            (reader, Ok(())) => return Ok(reader.into_parts().0),
            (_, Err(corruption)) if attempts == READ_ATTEMPTS => {
                return Err(VolumeError::Damaged { path: image.into(), cause: corruption });
            }
            _ => attempts += 1,
        }
    }
}

/// Reads the file tree of a damaged volume as it was before the damage.
pub fn salvage(image: &Path) -> Result<VolumeTree> {
    let file = File::open(image).map_err(file_error(image))?;
    Ok(scan(&file).map_err(file_error(image))?.0.into_parts().0)
}

/// Creates a volume image with the given capacity, optionally filled from the host directory `from`.
pub fn create(image: &Path, capacity_bytes: u64, from: Option<&Path>) -> Result<()> {
    let mut fill_result = Ok(());
    let replace_result = pollux_fs::replace_with(image, 0o600, |file| {
        fill_result = fill(file, image, image_bytes(capacity_bytes), from);
        fill_result.as_ref().map_err(|_| io::ErrorKind::Other.into()).copied()
    });
    fill_result.and(replace_result.map_err(file_error(image)))
}

fn fill(file: &File, path: &Path, bytes: u64, from: Option<&Path>) -> Result<()> {
    let result = file.set_len(bytes).and_then(|()| file.write_all_at(&initial_superblocks(bytes), 0));
    result.map_err(file_error(path))?;
    if let Some(directory) = from {
        let position = scan(file).map_err(file_error(path))?.0.into_parts().1;
        let position =
            position.ok_or_else(|| file_error(path)(io::Error::other("cannot read back the new volume header")))?;
        let mut importer = Importer::new(file, position);
        importer.import(directory, None, ROOT)?;
        importer.commit(true).map_err(file_error(path))?;
        let capacity_bytes = capacity(bytes);
        if importer.bytes > capacity_bytes {
            return Err(VolumeError::Full { path: directory.into(), bytes: importer.bytes, capacity: capacity_bytes });
        }
    }
    Ok(())
}

/// Copies a host directory into a new volume.
struct Importer<'a> {
    file: &'a File,
    writer: VolumeWriter,
    transaction: Transaction,
    next_id: u64,
    bytes: u64,
    /// The volume IDs of files with several hard links, by device and inode number.
    links: BTreeMap<(u64, u64), u64>,
}

impl<'a> Importer<'a> {
    fn new(file: &'a File, position: LogPosition) -> Self {
        let mut writer_id = [0; 8];
        // The ID only has to differ from those of other writers.
        let _ = rustix::rand::getrandom(&mut writer_id, rustix::rand::GetRandomFlags::empty());
        let writer = VolumeWriter::new(position, 0, u64::from_le_bytes(writer_id).max(1));
        Self { file, writer, transaction: Transaction::default(), next_id: ROOT + 1, bytes: 0, links: BTreeMap::new() }
    }

    /// Imports `path` recursively as `id`. `name` is the parent's ID and the entry name, or `None` for the
    /// root.
    fn import(&mut self, path: &Path, name: Option<(u64, &[u8])>, id: u64) -> Result<()> {
        let metadata = path.symlink_metadata().map_err(file_error(path))?;
        let target =
            if metadata.is_symlink() { std::fs::read_link(path).map_err(file_error(path))? } else { PathBuf::new() };
        self.transaction.push(&Record::File { id, kept: 0, meta: to_file_metadata(&metadata, target) });
        if let Some((directory, name)) = name {
            self.transaction.push(&Record::Link { directory, name, id });
        }
        self.bytes += 4096;
        let xattrs = read_xattrs(path).map_err(file_error(path))?;
        if !xattrs.is_empty() {
            let bytes: usize = xattrs.iter().map(|(name, value)| name.len() + value.len()).sum();
            self.bytes += (bytes as u64).next_multiple_of(4096);
            self.transaction.push(&Record::Xattrs { id, xattrs });
        }
        if metadata.is_file() {
            self.bytes += metadata.len();
            self.import_data(path, id).map_err(file_error(path))?;
        }
        self.commit(false).map_err(file_error(path))?;
        if !metadata.is_dir() {
            return Ok(());
        }
        let entries = std::fs::read_dir(path).and_then(|entries| entries.collect::<io::Result<Vec<_>>>());
        let mut names: Vec<_> = entries.map_err(file_error(path))?.iter().map(std::fs::DirEntry::file_name).collect();
        names.sort();
        for name in names {
            let path = path.join(&name);
            let metadata = path.symlink_metadata().map_err(file_error(&path))?;
            let new_id = self.next_id;
            let key = (metadata.dev(), metadata.ino());
            match self.links.get(&key) {
                Some(&existing_id) if !metadata.is_dir() => {
                    self.transaction.push(&Record::Link { directory: id, name: name.as_bytes(), id: existing_id });
                }
                _ => {
                    self.next_id += 1;
                    self.links.extend((metadata.nlink() > 1 && !metadata.is_dir()).then_some((key, new_id)));
                    self.import(&path, Some((id, name.as_bytes())), new_id)?;
                }
            }
        }
        Ok(())
    }

    fn import_data(&mut self, path: &Path, id: u64) -> io::Result<()> {
        let file = File::open(path)?;
        let (mut offset, mut chunk) = (0, vec![0; RECORD_BYTES]);
        loop {
            let read = file.read_at(&mut chunk, offset)?;
            if read == 0 {
                return Ok(());
            }
            if chunk[..read].iter().any(|&byte| byte != 0) {
                self.transaction.push(&Record::Data { id, offset, bytes: &chunk[..read] });
            }
            offset += read as u64;
            self.commit(false)?;
        }
    }

    /// Writes the pending records as a transaction if there are enough of them, or if `force` is set.
    fn commit(&mut self, force: bool) -> io::Result<()> {
        if self.transaction.len() < TRANSACTION_BYTES && !force || self.transaction.is_empty() {
            return Ok(());
        }
        if !self.writer.commit(std::mem::take(&mut self.transaction)) {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the volume is too small\nhint: increase size=SIZE",
            ));
        }
        while let Some((request, op)) = self.writer.poll_request() {
            match op {
                DiskOp::Write { offset, data } => self.file.write_all_at(&data, offset)?,
                DiskOp::Zero { offset, len, .. } => {
                    fallocate(self.file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, len)?;
                }
                // The image is synced once, before it is renamed into place.
                DiskOp::Flush | DiskOp::Read { .. } => {}
            }
            self.writer.handle_completion(request, true);
        }
        self.writer.poll_result();
        Ok(())
    }
}

/// Access control lists and the labels of security modules are not copied, because they belong to one host.
fn is_copied_xattr(name: &[u8]) -> bool {
    name.starts_with(b"user.") || name.starts_with(b"trusted.") || name == b"security.capability"
}

fn read_xattrs(path: &Path) -> io::Result<Xattrs> {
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
    for (name, value) in xattrs.iter().filter(|(name, _)| is_copied_xattr(name)) {
        let _ = lsetxattr(path, &name[..], value, XattrFlags::empty());
    }
}

fn to_file_metadata(metadata: &Metadata, target: PathBuf) -> FileMetadata {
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

/// Copies node `id` of a volume to the host path `to`, which must not exist unless both are directories.
/// Returns the number of skipped special files.
pub fn export(tree: &VolumeTree, id: u64, to: &Path) -> Result<u64> {
    let mut exported = BTreeMap::new();
    export_node(tree, id, to, &mut exported)
}

fn export_node(tree: &VolumeTree, id: u64, to: &Path, exported: &mut BTreeMap<u64, PathBuf>) -> Result<u64> {
    let Some(node) = tree.nodes.get(&id) else { return Ok(0) };
    let mut skipped = 0;
    let existed = node.is_directory() && to.is_dir();
    if node.is_directory() {
        if !existed {
            std::fs::create_dir(to).map_err(file_error(to))?;
        }
        for (name, &id) in &node.entries {
            skipped += export_node(tree, id, &to.join(std::ffi::OsStr::from_bytes(name)), exported)?;
        }
    } else if let Some(first) = exported.get(&id) {
        return std::fs::hard_link(first, to).map_err(file_error(to)).map(|()| 0);
    } else if node.meta.mode >> 12 == 10 {
        let FileMetadata { target, uid, gid, .. } = &node.meta;
        symlink(std::ffi::OsStr::from_bytes(target), to).map_err(file_error(to))?;
        // As with `cp`, ownership is preserved only where permitted.
        let _ = lchown(to, Some(*uid), Some(*gid));
        write_xattrs(to, &node.xattrs);
        return Ok(0);
    } else if node.is_file() {
        export_file(node, to).map_err(file_error(to))?;
        exported.insert(id, to.into());
    } else {
        return Ok(1);
    }
    if existed {
        // An existing host directory, such as `/tmp`, keeps its metadata.
        return Ok(skipped);
    }
    let _ = chown(to, Some(node.meta.uid), Some(node.meta.gid));
    // A change of owner removes capabilities, and the final mode may forbid setting attributes.
    write_xattrs(to, &node.xattrs);
    let time = |ns: u64| match ns.cast_signed() {
        ns @ ..0 => SystemTime::UNIX_EPOCH - Duration::from_nanos(ns.unsigned_abs()),
        _ => SystemTime::UNIX_EPOCH + Duration::from_nanos(ns),
    };
    let times = FileTimes::new().set_accessed(time(node.meta.times[0])).set_modified(time(node.meta.times[1]));
    let result = File::open(to).and_then(|file| file.set_times(times));
    result
        .and_then(|()| std::fs::set_permissions(to, Permissions::from_mode(node.meta.mode & 0o7777)))
        .map_err(file_error(to))?;
    Ok(skipped)
}

fn export_file(node: &VolumeInode, to: &Path) -> io::Result<()> {
    let file = File::create_new(to)?;
    for (number, page) in &node.pages {
        let offset = number * 4096;
        let len = (node.meta.size.saturating_sub(offset)).min(4096) as usize;
        file.write_all_at(&page[..len], offset)?;
    }
    file.set_len(node.meta.size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_round_trips_through_volume() {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let (directory, image, out) = (temp.path().join("in"), temp.path().join("image"), temp.path().join("out"));
        std::fs::create_dir_all(directory.join("x/y")).expect("create the directories");
        let large: Vec<u8> = (0..3_000_000u32).map(|i| (i / 4096 % 3 * i) as u8).collect();
        std::fs::write(directory.join("x/large"), &large).expect("write the test file");
        std::fs::write(directory.join("empty"), "").expect("write the test file");
        std::fs::hard_link(directory.join("x/large"), directory.join("also")).expect("create the hard link");
        symlink("x/large", directory.join("link")).expect("create the symlink");
        std::fs::set_permissions(directory.join("x"), Permissions::from_mode(0o750)).expect("set the permissions");
        create(&image, 16 << 20, Some(&directory)).expect("create the volume");
        let tree = read(&image).expect("read the volume");
        assert_eq!(export(&tree, ROOT, &out).expect("export the volume"), 0);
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
        assert!(error.to_string().contains("size=SIZE"), "{error}");
        assert!(!temp.path().join("small").exists() && !temp.path().join("small.part").exists());
    }

    #[test]
    fn extended_attributes_round_trip_through_volume() {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let (directory, image, out) = (temp.path().join("in"), temp.path().join("image"), temp.path().join("out"));
        std::fs::create_dir(&directory).expect("create the directory");
        std::fs::write(directory.join("file"), "here").expect("write the test file");
        let expected = match lsetxattr(directory.join("file"), "user.a", b"\0b", XattrFlags::empty()) {
            Err(Errno::NOTSUP) => Xattrs::new(),
            result => result.map(|()| [(b"user.a".to_vec(), b"\0b".to_vec())].into()).expect("set the attribute"),
        };
        std::fs::set_permissions(directory.join("file"), Permissions::from_mode(0o444)).expect("set the permissions");
        create(&image, 1 << 20, Some(&directory)).expect("create the volume");
        export(&read(&image).expect("read the volume"), ROOT, &out).expect("export the volume");
        assert_eq!(read_xattrs(&out.join("file")).expect("read the attributes"), expected);
    }

    #[test]
    fn export_keeps_mode_of_existing_directory() {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let (directory, image, out) = (temp.path().join("in"), temp.path().join("image"), temp.path().join("out"));
        for (path, mode) in [(&directory, 0o700), (&out, 0o1777)] {
            std::fs::create_dir(path).expect("create the directory");
            std::fs::set_permissions(path, Permissions::from_mode(mode)).expect("set the permissions");
        }
        std::fs::write(directory.join("file"), "here").expect("write the test file");
        create(&image, 1 << 20, Some(&directory)).expect("create the volume");
        export(&read(&image).expect("read the volume"), ROOT, &out).expect("export the volume");
        assert_eq!(std::fs::read(out.join("file")).expect("read the file"), b"here");
        assert_eq!(out.metadata().expect("stat the file").mode() & 0o7777, 0o1777);
    }

    #[test]
    fn invalid_volume_is_rejected() {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let image = temp.path().join("image");
        for (bytes, expected) in [(0, "too short"), (2 << 20, "not a volume image")] {
            std::fs::write(&image, vec![0; bytes]).expect("write the test file");
            let error = read(&image).expect_err("an invalid volume must be rejected").to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
