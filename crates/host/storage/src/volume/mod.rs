//! Volume images as host files. A volume (`pollux-volume`) is the persistent file system of a native workload.
//!
//! Invariants: a new image gets its final name only when it is complete. Whatever is read from an image belongs to one
//! instant, even while a workload writes to it: a block that has been reused since fails its checksum.

mod archive;
mod builder;
mod directory;
mod file_system;
mod integrity;

pub use archive::import;
pub use builder::Capacity;
pub use directory::{CopySummary, create};
pub use file_system::{pack_file_system, unpack_file_system};
pub use integrity::{BadBlock, repair_blocks};

use crate::image::{AlignedBuffer, DiskError, DiskImage};
use pollux_api::{BranchId, ByteSize, Error, ErrorCode, VolumeEntry, VolumeUsage};
use pollux_types::{DiskOp, Hint};
use pollux_volume::WrittenLog;
use pollux_volume::{
    BLOCK_BYTES, CAPACITY_BYTES, Corruption, Extent, Geometry, LogPosition, NEWER_VERSION, ROOT, VolumeInode,
    VolumeReader, VolumeTree, VolumeWriter, extent_checksum, extents,
};
use rustix::fs::{Mode, OFlags};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// How often a log is read while a workload keeps changing it.
const READ_ATTEMPTS: usize = 50;
/// Keeps a response below the size limit of a message, even if JSON escapes every character.
const MAX_LISTED_BYTES: usize = 2 << 20;

/// A failure to create, read or change a volume.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// An I/O error on the image, the source or the destination.
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
    /// The image cannot be opened for writing.
    #[error(transparent)]
    Image(#[from] DiskError),
    /// The log is damaged, or the image is not a volume.
    #[error("cannot read volume {path}: {cause}")]
    Damaged { path: PathBuf, cause: Corruption },
    /// The image has a format that this version does not know.
    #[error("cannot read volume {path}: it was {NEWER_VERSION}")]
    NewerVersion { path: PathBuf },
    /// The data of `file` does not match its checksum, at or shortly after byte `offset`.
    #[error("cannot read {file:?} from the volume: its data near byte {offset} is damaged, or has just been replaced")]
    DamagedFile { file: PathBuf, offset: u64 },
    /// [`Volume::is_cancelled`] has returned true.
    #[error("interrupted")]
    Cancelled,
    /// The files do not fit into this capacity.
    #[error("cannot fit the files into a volume of {0}")]
    Full(ByteSize),
    /// The capacity is outside [`CAPACITY_BYTES`].
    #[error("cannot give a volume the size {size}")]
    Size { size: ByteSize },
}

impl VolumeError {
    /// Returns whether the error shows that stored data is wrong or unreadable. Any other error, such as a lack of
    /// descriptors, says nothing about the image.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        use rustix::io::Errno;
        match self {
            Self::Damaged { .. } | Self::DamagedFile { .. } => true,
            Self::File { source, .. } => {
                // File systems with checksums report their own damage with the last two.
                let is_unreadable =
                    matches!(Errno::from_io_error(source), Some(Errno::IO | Errno::BADMSG | Errno::UCLEAN));
                is_unreadable || matches!(source.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
            }
            Self::Image(_) | Self::NewerVersion { .. } | Self::Cancelled | Self::Full(_) | Self::Size { .. } => false,
        }
    }
}

impl Hint for VolumeError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Damaged { path, .. } => Some(format!(
                "recover the undamaged data with `pollux volume cp --damaged {}:/ DIRECTORY`",
                path.display()
            )),
            Self::NewerVersion { .. } => Some("upgrade this host".into()),
            Self::DamagedFile { .. } => Some(
                "if the workload runs, name it as @WORKLOAD instead of its image; `pollux volume cp --damaged` copies damaged \
                 files"
                    .into(),
            ),
            Self::Full(..) => Some("increase the size".into()),
            Self::Size { .. } => Some(format!(
                "choose between {} and {}",
                ByteSize(*CAPACITY_BYTES.start()),
                ByteSize(*CAPACITY_BYTES.end())
            )),
            Self::Image(error) => error.hint(),
            _ => None,
        }
    }
}

type Result<T> = std::result::Result<T, VolumeError>;

fn file_error(path: &Path) -> impl Fn(io::Error) -> VolumeError + '_ {
    move |source| VolumeError::File { path: path.into(), source }
}

/// Reads `len` bytes in a way that also suits a file that was opened for direct I/O.
fn read_aligned(file: &File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let mut buffer = AlignedBuffer::new(len);
    file.read_exact_at(buffer.as_mut_slice(), offset)?;
    Ok(buffer.as_mut_slice().to_vec())
}

/// Reads the log with the reader that `new_reader` returns for the image's length. Returns the files before the first
/// corruption, and the log's end or that corruption.
fn scan(
    file: &File,
    new_reader: fn(u64) -> VolumeReader,
) -> io::Result<(VolumeTree, std::result::Result<LogPosition, Corruption>)> {
    let mut reader = new_reader(file.metadata()?.len());
    let mut corruption = Corruption { offset: 0, reason: "file is too short to be a volume" };
    while let Some((offset, len)) = reader.next_read() {
        let chunk = match read_aligned(file, offset, len as usize) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
            result => result?,
        };
        if let Err(found) = reader.feed(&chunk) {
            corruption = found;
            break;
        }
    }
    let (tree, position) = reader.into_parts();
    Ok((tree, position.ok_or(corruption)))
}

/// Performs the requests of a writer's job.
fn run_job(writer: &mut VolumeWriter, perform: impl Fn(&DiskOp) -> io::Result<()>) -> io::Result<()> {
    while let Some(op) = writer.poll_request(0) {
        perform(&op)?;
        writer.handle_completion(0, true);
    }
    Ok(())
}

fn new_writer(position: LogPosition) -> VolumeWriter {
    // The ID only has to differ from those of other volumes.
    VolumeWriter::new(position, pollux_store::random::random_bytes().map_or(1, u64::from_le_bytes).max(1))
}

/// An image that is open for reading.
pub struct Volume {
    path: PathBuf,
    file: File,
    /// The files. The tree of an unused volume is empty.
    pub tree: VolumeTree,
    /// `None` after [`Volume::salvage`].
    position: Option<LogPosition>,
    /// Reads fail once this returns true.
    pub is_cancelled: Box<dyn Fn() -> bool>,
}

impl Volume {
    /// Reads the metadata of an image.
    ///
    /// Fails with `Damaged` if the file is not an intact volume, with `NewerVersion` if a newer Pollux has written it,
    /// and with `File` if it cannot be read or keeps changing.
    pub fn open(path: &Path) -> Result<Self> {
        Self::read_metadata(path, File::open(path).map_err(file_error(path))?, VolumeReader::new)
    }

    /// Reads the metadata of an image that this process is writing. With `is_direct`, all reads bypass the page cache.
    pub(crate) fn open_live(image: &DiskImage, is_direct: bool) -> Result<Self> {
        let path = image.path();
        Self::read_metadata(path, image.reopen(is_direct).map_err(file_error(path))?, VolumeReader::for_live_image)
    }

    /// Fails with [`VolumeError::Damaged`] if the log lacks something that was `written` before it was read.
    pub(crate) fn check_contains(&self, written: &WrittenLog) -> Result<()> {
        let Some(position) = &self.position else { return Ok(()) };
        written.check(position).map_err(|cause| VolumeError::Damaged { path: self.path.clone(), cause })
    }

    fn read_metadata(path: &Path, file: File, new_reader: fn(u64) -> VolumeReader) -> Result<Self> {
        let superblocks = || {
            let mut buffer = AlignedBuffer::new(2 * BLOCK_BYTES as usize);
            file.read_at(buffer.as_mut_slice(), 0).map_err(file_error(path))?;
            Ok::<_, VolumeError>(buffer.as_mut_slice().to_vec())
        };
        for _ in 0..READ_ATTEMPTS {
            let before = superblocks()?;
            match scan(&file, new_reader).map_err(file_error(path))? {
                // A compaction may have discarded the log while it was read.
                _ if superblocks()? != before => {}
                (tree, Ok(position)) => {
                    return Ok(Self {
                        path: path.into(),
                        file,
                        tree,
                        position: Some(position),
                        is_cancelled: Box::new(|| false),
                    });
                }
                (_, Err(cause)) if cause.reason == NEWER_VERSION => {
                    return Err(VolumeError::NewerVersion { path: path.into() });
                }
                (_, Err(cause)) => {
                    return Err(VolumeError::Damaged { path: path.into(), cause });
                }
            }
        }
        Err(file_error(path)(io::Error::other("the volume changes faster than it can be read")))
    }

    /// Reads the metadata as it was before any damage. Copies then include damaged data.
    ///
    /// Fails only with `File`, if the image cannot be opened or read.
    pub fn salvage(path: &Path) -> Result<Self> {
        let file = File::open(path).map_err(file_error(path))?;
        Ok(Self {
            tree: scan(&file, VolumeReader::new).map_err(file_error(path))?.0,
            path: path.into(),
            file,
            position: None,
            is_cancelled: Box::new(|| false),
        })
    }

    fn geometry(&self) -> Geometry {
        self.position.as_ref().map(LogPosition::geometry).unwrap_or_default()
    }

    /// Returns how many commits the volume has had; `None` after [`Volume::salvage`].
    #[must_use]
    pub fn commit_number(&self) -> Option<u64> {
        self.position.as_ref().map(LogPosition::commit_number)
    }

    /// Returns the capacity and the space in use.
    #[must_use]
    pub fn usage(&self) -> VolumeUsage {
        VolumeUsage {
            capacity: self.geometry().capacity,
            used: self.tree.used_pages() * BLOCK_BYTES,
            on_disk: self.file.metadata().map_or(0, |metadata| metadata.blocks() * 512),
        }
    }

    /// Returns the geometry for a new capacity in bytes. Fails if the files would not fit, or if the host's file system
    /// allows no image of that length.
    pub fn resized(&self, capacity: u64) -> Result<Geometry> {
        let geometry = self.geometry().resized(capacity).ok_or(VolumeError::Size { size: ByteSize(capacity) })?;
        let directory = self.path.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."));
        if let Ok(probe) = rustix::fs::open(directory, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())
        {
            File::from(probe).set_len(geometry.image_bytes).map_err(file_error(&self.path))?;
        }
        if self.usage().used > geometry.capacity { Err(VolumeError::Full(ByteSize(capacity))) } else { Ok(geometry) }
    }

    /// Returns the entries of the directory at `path`, or the file there, in the order of their names and after the name
    /// `after`. Together they can be much larger than the volume, because hard links repeat a symlink's target.
    #[must_use]
    pub fn list(&self, path: &str, after: Option<&String>) -> Option<impl Iterator<Item = VolumeEntry>> {
        let node = self.tree.nodes.get(&self.tree.lookup(path.as_bytes())?)?;
        let mut found = Vec::new();
        if !node.is_directory() {
            found.push((path.rsplit('/').next().unwrap_or_default().to_owned().into(), node));
        }
        for entry in node.entries() {
            found.push((String::from_utf8_lossy(&entry.name), self.tree.nodes.get(&entry.id)?));
        }
        found.retain(|(name, _)| after.is_none_or(|after| **name > **after));
        found.sort_by(|(a, _), (b, _)| a.cmp(b));
        Some(found.into_iter().map(|(name, node)| entry(node, name.into_owned())))
    }

    /// Like [`Volume::list`], for as many entries as fit into one message.
    #[must_use]
    pub fn list_part(&self, path: &str, after: Option<&String>) -> Option<Vec<VolumeEntry>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for entry in self.list(path, after)? {
            bytes += 32 + entry.name.len() + entry.target.as_ref().map_or(0, String::len);
            if bytes > MAX_LISTED_BYTES {
                break;
            }
            entries.push(entry);
        }
        Some(entries)
    }

    /// Returns the data of an extent, and whether it is intact.
    pub(crate) fn read(&self, extent: Extent) -> Result<(Vec<u8>, bool)> {
        if (self.is_cancelled)() {
            return Err(VolumeError::Cancelled);
        }
        let data = self.read_bytes(extent.offset, extent.bytes() as usize)?;
        let is_intact = extent_checksum(&data) == extent.checksum;
        Ok((data, is_intact))
    }

    /// Reads whole blocks of the image.
    pub(crate) fn read_bytes(&self, offset: u64, len: usize) -> Result<Vec<u8>> {
        read_aligned(&self.file, offset, len).map_err(file_error(&self.path))
    }

    /// Returns each inode once, with its first path.
    pub(crate) fn inodes(&self) -> impl Iterator<Item = (PathBuf, &VolumeInode)> {
        let mut visited = BTreeSet::new();
        let mut entries = self.walk(ROOT, "/".into());
        std::iter::from_fn(move || {
            loop {
                let (path, id, node) = entries.next()?;
                if visited.insert(id) {
                    return Some((path, node));
                }
            }
        })
    }

    /// Returns inode `id` with the path `path`, and everything below it. A directory precedes its entries.
    pub(crate) fn walk(&self, id: u64, mut path: PathBuf) -> impl Iterator<Item = (PathBuf, u64, &VolumeInode)> {
        let first = self.tree.nodes.get(&id).map(|node| (path.clone(), id, node));
        // One path serves all levels, because a guest can make a tree very deep.
        let mut levels = Vec::from_iter(first.iter().map(|(.., node)| node.entries().iter()));
        first.into_iter().chain(std::iter::from_fn(move || {
            loop {
                let Some(&pollux_volume::Entry { ref name, id }) = levels.last_mut()?.next() else {
                    levels.pop();
                    path.pop();
                    continue;
                };
                let node = self.tree.nodes.get(&id)?;
                path.push(OsStr::from_bytes(name));
                levels.push(node.entries().iter());
                return Some((path.clone(), id, node));
            }
        }))
    }
}

/// Reads all data of an image that no workload uses. Returns each damaged file with the offset of its first bad block.
///
/// Fails with `File` if a workload uses the image or a read fails, with `Image` if it cannot be opened or recovered
/// from an interrupted resync, or as [`Volume::open`] does.
pub fn find_damage(image: &Path) -> Result<Vec<(PathBuf, u64)>> {
    let _lock = lock(image, true)?;
    let volume = Volume::open(image)?;
    let mut damaged = Vec::new();
    for (path, node) in volume.inodes() {
        for extent in extents(node.blocks.range(0..u64::MAX)) {
            if let (data, false) = volume.read(extent)? {
                let blocks = node.blocks.range(extent.page..u64::MAX).zip(data.chunks(BLOCK_BYTES as usize));
                let intact =
                    blocks.take_while(|((_, block), data)| pollux_volume::checksum(data) as u32 == block.checksum);
                damaged.push((path, (extent.page + intact.count() as u64) * BLOCK_BYTES));
                break;
            }
        }
    }
    Ok(damaged)
}

fn entry(node: &VolumeInode, name: String) -> VolumeEntry {
    let meta = &node.meta;
    // The `S_IFMT` values of inode(7).
    let kinds = [(4, 'd'), (8, '-'), (10, 'l'), (2, 'c'), (6, 'b'), (1, 'p')];
    let kind = kinds.iter().find(|(kind, _)| *kind == meta.mode >> 12).map_or('s', |(_, letter)| *letter);
    let permissions = (0..9).map(|i| if meta.mode >> (8 - i) & 1 == 1 { ['r', 'w', 'x'][i % 3] } else { '-' });
    VolumeEntry {
        name,
        mode: std::iter::once(kind).chain(permissions).collect(),
        uid: meta.uid,
        gid: meta.gid,
        size: if node.is_file() { meta.size } else { 0 },
        target: (kind == 'l').then(|| String::from_utf8_lossy(&meta.target).into_owned()),
    }
}

/// Ends an interrupted resync into an image, and locks the image against workloads.
fn lock(path: &Path, read_only: bool) -> Result<DiskImage> {
    let opened = crate::undo::recover(&[path.into()]).and_then(|()| DiskImage::open(path, read_only, true));
    opened.map_err(|error| match error {
        DiskError::InUse { .. } => {
            let error = Error::new(ErrorCode::Failed, "a workload uses the volume").hint("stop it first");
            file_error(path)(io::Error::other(error))
        }
        error => error.into(),
    })
}

/// Returns the length of a new image with this capacity in bytes. Fails unless a volume can have it.
pub fn image_bytes(capacity: u64) -> Result<u64> {
    Geometry::new(capacity).map(|geometry| geometry.image_bytes).ok_or(VolumeError::Size { size: ByteSize(capacity) })
}

/// Returns the capacity of an image in bytes, and reads only its superblocks. `None` if it has no intact one.
#[must_use]
pub fn read_capacity(path: &Path) -> Option<u64> {
    let superblocks = read_aligned(&File::open(path).ok()?, 0, 2 * BLOCK_BYTES as usize).ok()?;
    Some(Geometry::from_superblocks(&superblocks)?.capacity)
}

/// Changes the capacity of an image that no workload uses, in bytes. An interruption leaves the old one.
///
/// Fails with `File` if a workload uses the image or a write fails, with `Image` if it cannot be opened or recovered
/// from an interrupted resync, or as [`Volume::open`] and [`Volume::resized`] do.
pub fn resize(path: &Path, capacity: u64) -> Result<()> {
    let image = lock(path, false)?;
    let volume = Volume::open(path)?;
    let geometry = volume.resized(capacity)?;
    let perform = |op: &DiskOp| image.perform(op).map(drop);
    let mut writer = new_writer(volume.position.expect("an intact volume has a log"));
    crate::dirty_map::remove(path);
    run_job(&mut writer, perform).map_err(file_error(path))?;
    if !writer.compact(volume.tree.to_transactions(), Vec::new(), geometry) {
        return Err(VolumeError::Full(ByteSize(capacity)));
    }
    run_job(&mut writer, perform).map_err(file_error(path))
}

/// Renames the synced image `new` over an image that no workload uses. The label stays, with a new branch that
/// supersedes the old content on all hosts.
///
/// Fails with `Image` if the old image cannot be opened or recovered from an interrupted resync, and with `File` if a
/// workload uses it, or if the label or the rename fails. A failed rename leaves the old content with the new label.
pub fn replace(path: &Path, new: &Path) -> Result<()> {
    let _lock = lock(path, false)?;
    let label_error = |error| file_error(path)(io::Error::other(error));
    if let Some(mut label) = crate::label::read(path).map_err(label_error)? {
        let branch = u32::from_le_bytes(pollux_store::random::random_bytes().map_err(file_error(path))?);
        label.lineage = label.lineage.after_import(BranchId(branch.max(1)));
        crate::label::write(path, &label).map_err(label_error)?;
    }
    crate::dirty_map::remove(path);
    std::fs::rename(new, path).and_then(|()| pollux_fs::sync_parent(path)).map_err(file_error(path))
}

/// Removes an image that no workload uses, with its label and dirty map. Refuses any other kind of file.
///
/// Fails with `File` if a workload uses the image, if it is not a volume or cannot be read or removed, with
/// `NewerVersion` if a newer Pollux has written it, and with `Image` if it cannot be opened or recovered from an
/// interrupted resync.
pub fn remove(path: &Path) -> Result<()> {
    let _lock = lock(path, false)?;
    match Volume::open(path) {
        Err(VolumeError::Damaged { cause: cause @ Corruption { offset: 0, .. }, .. }) => {
            return Err(file_error(path)(io::Error::other(cause.reason)));
        }
        Err(error @ (VolumeError::NewerVersion { .. } | VolumeError::File { .. })) => return Err(error),
        _ => {}
    }
    crate::dirty_map::remove(path);
    crate::label::remove(path).map_err(|error| file_error(path)(io::Error::other(error)))?;
    std::fs::remove_file(path).map_err(file_error(path))
}

#[cfg(test)]
mod tests;
