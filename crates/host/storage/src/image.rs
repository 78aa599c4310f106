//! Raw disk images: validation, and the execution of disk requests.
//!
//! Invariant: a completed write to a *shared* image (one that both hosts access) is visible to every host, even if this
//! host then loses power. The workload continues on the other host and would never learn that cached data was lost.
//! Shared images therefore use direct I/O and `O_DSYNC`. A *replicated* image (one copy per host) fails together with
//! its host, so unflushed data may stay in the page cache.
//!
//! Invariant: a discarded or zeroed range reads as zeros on every file system and device, so that both replicas read
//! the same data. Space is freed where the file system supports it.

use crate::commit::{DiskFormat, FlushCounter};
use crate::dirty_map::{self, DirtyMapFile};
use pollux_codec::resync::{BLOCK_BYTES, FlushCount};
use pollux_io::lock::lock_with_retry;
use pollux_types::{DiskOp, Hint, RequestId, SECTOR_BYTES};
use rustix::fs::{FallocateFlags, FlockOperation, OFlags, SeekFrom, fallocate};
use rustix::io::{Errno, ReadWriteFlags};
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use xxhash_rust::xxh3::Xxh3;

/// Buffer alignment for direct I/O, in bytes. No device requires more.
const MEMORY_ALIGN: usize = 4096;
/// Supported block sizes for direct I/O, in bytes, smallest first.
const DIRECT_IO_BLOCK_SIZES: [u64; 2] = [512, 4096];
/// Transfer size for hashing, and for writing zeros where `fallocate` is unsupported.
const CHUNK_BYTES: usize = 1 << 20;
/// The device starts on a write of this size to a volume before the flush.
const EARLY_WRITEBACK_BYTES: usize = 128 << 10;

/// A failure to open or read a disk image.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The image cannot be opened.
    #[error("cannot open disk image {path}: {source}")]
    Open { path: PathBuf, read_only: bool, source: io::Error },
    /// The size is not a positive multiple of the sector size.
    #[error("cannot open disk image {path}: its size of {bytes} bytes is not a positive multiple of {SECTOR_BYTES}")]
    Size { path: PathBuf, bytes: u64 },
    /// Another process has locked the image.
    #[error("cannot open disk image {path}: it is in use by another process")]
    InUse { path: PathBuf },
    /// The image is not in raw format.
    #[error("cannot open disk image {path}: it is in {format} format, but only raw images are supported")]
    Format { path: PathBuf, format: &'static str },
    /// A read failed.
    #[error("cannot read disk image {path} at byte {offset}: {source}")]
    Read { path: PathBuf, offset: u64, source: io::Error },
    /// An interrupted resync can be neither rolled back nor completed.
    #[error("cannot recover disk image {path} from an interrupted resync: {source}")]
    Recover { path: PathBuf, source: io::Error },
    /// The file system of a shared image does not support direct I/O.
    #[error("cannot share disk image {path}: its file system does not support direct I/O ({source})")]
    NoDirectIo { path: PathBuf, source: io::Error },
    /// The size of a shared image is not a multiple of the direct I/O block size.
    #[error(
        "cannot share disk image {path}: its size of {bytes} bytes is not a multiple of the block size \
         {block_size}"
    )]
    UnalignedSize {
        path: PathBuf,
        bytes: u64,
        /// The direct I/O block size, in bytes.
        block_size: u64,
    },
}

impl Hint for DiskError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Open { read_only: true, .. } => {
                Some("check that it exists and that you have permission to read it".into())
            }
            Self::Open { .. } => Some("check that it exists and that you have permission to read and write it".into()),
            Self::Size { .. } => {
                Some("check that it is a complete raw image; `qemu-img convert -O raw` creates one".into())
            }
            Self::InUse { .. } => Some("give each replica its own image, or share it with mode = \"shared\"".into()),
            Self::Format { path, .. } => {
                Some(format!("convert it with `qemu-img convert -O raw {} NEW`", path.display()))
            }
            Self::NoDirectIo { .. } => {
                Some("move it to ext4, XFS, NFS or a block device, or give each replica its own image".into())
            }
            Self::UnalignedSize { block_size, path, .. } => {
                Some(format!("extend it with `truncate -s %{block_size} {}`", path.display()))
            }
            _ => None,
        }
    }
}

/// An open raw disk image.
#[derive(Debug)]
pub struct DiskImage {
    file: File,
    path: PathBuf,
    bytes: AtomicU64,
    shared: bool,
    read_only: bool,
    /// See [`DiskImage::temporary`].
    is_temporary: bool,
    /// The block size for direct I/O; `None` if I/O goes through the page cache.
    block_size: Option<u64>,
    /// `Some` after [`DiskImage::enable_dirty_map`], unless the map has failed.
    dirty_map: Mutex<Option<DirtyMapFile>>,
    format: DiskFormat,
    /// `Some` for a raw image after [`DiskImage::enable_flush_counter`].
    flush_counter: Mutex<Option<FlushCounter>>,
}

/// Returns the byte range that `op` modifies.
pub(crate) fn written_range(op: &DiskOp) -> Option<Range<u64>> {
    match op {
        DiskOp::Write { offset, data } => Some(*offset..offset.saturating_add(data.len() as u64)),
        DiskOp::Zero { offset, len, .. } => Some(*offset..offset.saturating_add(*len)),
        DiskOp::Read { .. } | DiskOp::ReadChecked { .. } | DiskOp::Flush => None,
    }
}

/// A buffer that is aligned for direct I/O.
pub(crate) struct AlignedBuffer {
    bytes: Vec<u8>,
    start: usize,
    len: usize,
}

impl AlignedBuffer {
    pub(crate) fn new(len: usize) -> Self {
        let bytes = vec![0; len + MEMORY_ALIGN];
        let start = bytes.as_ptr().align_offset(MEMORY_ALIGN).min(MEMORY_ALIGN);
        Self { bytes, start, len }
    }

    pub(crate) fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..][..self.len]
    }
}

impl DiskImage {
    /// Opens a raw image. With `exclusive`, the image is locked against other writers. Without it, the image
    /// is shared between hosts: it is served behind a fence and bypasses the page cache when writable.
    ///
    /// Fails with `Open` if the file cannot be opened, with `Format` or `Size` unless it is a raw image of whole
    /// sectors, and with `InUse` if another process has a conflicting lock. A writable shared image can also fail with
    /// `NoDirectIo` or `UnalignedSize`.
    pub fn open(path: &Path, read_only: bool, exclusive: bool) -> Result<Self, DiskError> {
        let write_through = !exclusive && !read_only;
        let open_error = |source| DiskError::Open { path: path.into(), read_only, source };
        let file = match open(path, read_only, write_through) {
            Err(source) if write_through && source.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => {
                return Err(DiskError::NoDirectIo { path: path.into(), source });
            }
            opened => opened.map_err(open_error)?,
        };
        let mut image = Self { shared: !exclusive, ..Self::from_file(file, path, read_only).map_err(open_error)? };
        if write_through {
            image.block_size = Some(image.probe_block_size()?);
        }
        image.reject_non_raw_formats()?;
        let bytes = image.bytes();
        if bytes == 0 || !bytes.is_multiple_of(SECTOR_BYTES) {
            return Err(DiskError::Size { path: path.into(), bytes });
        }
        if let Some(block_size) = image.block_size.filter(|block_size| !bytes.is_multiple_of(*block_size)) {
            return Err(DiskError::UnalignedSize { path: path.into(), bytes, block_size });
        }
        let lock = match (exclusive, read_only) {
            (true, false) => FlockOperation::NonBlockingLockExclusive,
            _ => FlockOperation::NonBlockingLockShared,
        };
        match lock_with_retry(&image.file, lock) {
            Err(Errno::WOULDBLOCK) => Err(DiskError::InUse { path: path.into() }),
            // Ignore other errors: the file system may not support locks.
            _ => Ok(image),
        }
    }

    /// Wraps the open `file` without a lock, and without a check of its content.
    pub(crate) fn from_file(file: File, path: &Path, read_only: bool) -> io::Result<Self> {
        let bytes = rustix::fs::seek(&file, SeekFrom::End(0))?;
        rustix::fs::seek(&file, SeekFrom::Start(0))?;
        Ok(Self {
            file,
            path: path.into(),
            bytes: bytes.into(),
            shared: false,
            read_only,
            is_temporary: false,
            block_size: None,
            dirty_map: Mutex::default(),
            format: DiskFormat::Raw,
            flush_counter: Mutex::default(),
        })
    }

    /// Wraps a file that ends with this process. It is never synced, has no label and no other file beside it, and grows
    /// as a volume does. Messages call it `name`.
    ///
    /// Fails if its length cannot be read.
    pub fn temporary(file: File, name: &Path) -> io::Result<Self> {
        Ok(Self { is_temporary: true, ..Self::from_file(file, name, false)? })
    }

    pub(crate) fn is_temporary(&self) -> bool {
        self.is_temporary
    }

    /// Returns whether a guest can make the image longer.
    pub(crate) fn can_grow(&self) -> bool {
        self.format == DiskFormat::Volume || self.is_temporary
    }

    /// Returns whether other files, such as a label, describe the writes to this image.
    fn has_sidecars(&self) -> bool {
        !self.shared && !self.read_only && !self.is_temporary
    }

    /// Declares what the image contains. The default is [`DiskFormat::Raw`].
    #[must_use]
    pub fn with_format(self, format: DiskFormat) -> Self {
        Self { format, ..self }
    }

    pub(crate) fn format(&self) -> DiskFormat {
        self.format
    }

    /// Opens the image once more for reading, even if it was deleted. With `is_direct`, reads bypass the page cache if the
    /// file system allows that, and must be aligned.
    pub(crate) fn reopen(&self, is_direct: bool) -> io::Result<File> {
        let path = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        let direct = || File::options().read(true).custom_flags(OFlags::DIRECT.bits() as i32).open(&path);
        if is_direct && let Ok(file) = direct() {
            return Ok(file);
        }
        self.file.try_clone()
    }

    /// Starts to count the flushes of a raw image that only this host writes. See [`crate::commit`].
    pub(crate) fn enable_flush_counter(&self) -> io::Result<()> {
        let mut counter = self.flush_counter();
        if counter.is_none() && self.format == DiskFormat::Raw && self.has_sidecars() {
            *counter = FlushCounter::open(&self.path)?;
        }
        Ok(())
    }

    fn flush_counter(&self) -> MutexGuard<'_, Option<FlushCounter>> {
        self.flush_counter.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn flushes(&self) -> FlushCount {
        self.flush_counter().as_ref().map(|counter| counter.flushes).unwrap_or_default()
    }

    /// Adopts the count of the disk that this image is a copy of.
    pub(crate) fn set_flushes(&self, flushes: FlushCount) -> io::Result<()> {
        self.enable_flush_counter()?;
        self.flush_counter().as_mut().map_or(Ok(()), |counter| counter.set(flushes))
    }

    /// Counts the flush `request`, which is about to be performed.
    pub(crate) fn count_flush(&self, request: RequestId) -> io::Result<()> {
        self.flush_counter().as_mut().map_or(Ok(()), |counter| counter.count(request))
    }

    /// Returns the block at byte `offset` for another replica, which checks it.
    pub(crate) fn read_block_or_zeros(&self, offset: u64) -> Vec<u8> {
        self.read(offset, BLOCK_BYTES as usize).unwrap_or_else(|_| vec![0; BLOCK_BYTES as usize])
    }

    /// Finds the smallest block size for which a direct read succeeds.
    fn probe_block_size(&self) -> Result<u64, DiskError> {
        let mut last_error = io::Error::from(Errno::INVAL);
        for block_size in DIRECT_IO_BLOCK_SIZES {
            match self.file.read_at(AlignedBuffer::new(block_size as usize).as_mut_slice(), 0) {
                Ok(_) => return Ok(block_size),
                Err(error) => last_error = error,
            }
        }
        Err(DiskError::NoDirectIo { path: self.path.clone(), source: last_error })
    }

    fn reject_non_raw_formats(&self) -> Result<(), DiskError> {
        let mut header = AlignedBuffer::new(MEMORY_ALIGN);
        let magic = header.as_mut_slice();
        let count = self.file.read_at(magic, 0).unwrap_or(0);
        let format = match &magic[..count.min(8)] {
            [b'Q', b'F', b'I', 0xfb, ..] => "qcow2",
            [b'K', b'D', b'M', b'V', ..] => "VMDK",
            b"conectix" => "VHD",
            b"vhdxfile" => "VHDX",
            _ => return Ok(()),
        };
        Err(DiskError::Format { path: self.path.clone(), format })
    }

    /// Returns the size in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Acquire)
    }

    /// Changes the size of a volume's image, in bytes. Unless it grows with an open dirty map, the next resync compares
    /// all of it.
    ///
    /// Fails as `ftruncate(2)` does, and then keeps the old size.
    pub fn set_bytes(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)?;
        let old_bytes = self.bytes.swap(bytes, Ordering::AcqRel);
        if bytes < old_bytes || self.with_dirty_map(|dirty_map| dirty_map.grow(&self.file, bytes)).is_none() {
            self.reset_dirty_map();
        }
        Ok(())
    }

    /// Sets the modification time, without invalidating the dirty map.
    pub(crate) fn set_modified(&self, time: std::time::SystemTime) -> io::Result<()> {
        self.file.set_modified(time)?;
        self.with_dirty_map(|dirty_map| dirty_map.adopt_modification_time(&self.file));
        Ok(())
    }

    fn reset_dirty_map(&self) {
        if self.is_temporary {
            return;
        }
        let was_enabled = self.dirty_map().take().is_some();
        dirty_map::remove(&self.path);
        if was_enabled {
            self.enable_dirty_map();
        }
    }

    /// Returns intact data if the host has it cached. Otherwise the kernel starts to read it, and this does not wait.
    pub(crate) fn read_cached(&self, offset: u64, len: usize, checksum: u64) -> Option<Vec<u8>> {
        let mut data = vec![0; len];
        let read =
            rustix::io::preadv2(&self.file, &mut [io::IoSliceMut::new(&mut data)], offset, ReadWriteFlags::NOWAIT);
        (read == Ok(len) && pollux_volume::extent_checksum(&data) == checksum).then_some(data)
    }

    fn read_checked(&self, offset: u64, len: usize, checksum: u64) -> io::Result<Vec<u8>> {
        let check = |data: Vec<u8>| match pollux_volume::extent_checksum(&data) == checksum {
            true => Ok(data),
            false => Err(io::Error::new(io::ErrorKind::InvalidData, "the data is damaged: its checksum differs")),
        };
        // The dirty map does not know of damage. Without it, the next resync finds and repairs all of it.
        self.read(offset, len).and_then(check).inspect_err(|_| self.reset_dirty_map())
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether the image is shared with another host.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.shared
    }

    /// Returns whether the image is one hole.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        self.next_data_start(0).is_none()
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// Hashes the content, skipping holes, so that two hosts can check that their images are equal.
    ///
    /// Fails with `Read` if the image cannot be read.
    pub fn content_hash(&self) -> Result<u64, DiskError> {
        let mut hash = Xxh3::new();
        let mut offset = 0u64;
        while offset < self.bytes() {
            let Some(data) = self.next_data_start(offset) else { break };
            // Align to chunks, so that the hash does not depend on where the file system has holes.
            offset = data / CHUNK_BYTES as u64 * CHUNK_BYTES as u64;
            let len = CHUNK_BYTES.min((self.bytes() - offset) as usize);
            let read_error = |source| DiskError::Read { path: self.path.clone(), offset, source };
            let chunk = self.read(offset, len).map_err(read_error)?;
            if chunk.iter().any(|b| *b != 0) {
                hash.update(&offset.to_le_bytes());
                hash.update(&chunk);
            }
            offset += len as u64;
        }
        Ok(hash.digest())
    }

    /// Returns the offset of the first data at or after `from`. Cheaper than [`Self::next_data`], for which
    /// file systems scan every page up to the next hole.
    pub(crate) fn next_data_start(&self, from: u64) -> Option<u64> {
        match rustix::fs::seek(&self.file, SeekFrom::Data(from)) {
            Ok(start) => Some(start),
            Err(Errno::NXIO) => None,
            Err(_) => Some(from),
        }
    }

    /// Returns the first data range at or after `from`, as reported by the file system. A block device has no
    /// holes.
    #[must_use]
    pub fn next_data(&self, from: u64) -> Option<Range<u64>> {
        let start = self.next_data_start(from)?;
        let end = rustix::fs::seek(&self.file, SeekFrom::Hole(start)).unwrap_or(self.bytes()).min(self.bytes());
        (start < end).then_some(start..end)
    }

    /// Starts a thread that syncs the data. The caller must check its result, because the kernel reports an error once.
    pub(crate) fn sync_in_background(&self) -> io::Result<std::thread::JoinHandle<io::Result<()>>> {
        let file = self.file.try_clone()?;
        std::thread::Builder::new().name("sync".into()).spawn(move || file.sync_data())
    }

    /// Returns the space that the image occupies, in bytes. For a block device this is its size.
    pub(crate) fn allocated_bytes(&self) -> u64 {
        match self.file.metadata() {
            Ok(metadata) if metadata.is_file() => metadata.blocks().saturating_mul(512).min(self.bytes()),
            _ => self.bytes(),
        }
    }

    /// Returns the free space of the image's file system, in bytes.
    pub(crate) fn free_bytes(&self) -> u64 {
        rustix::fs::fstatvfs(&self.file).map_or(u64::MAX, |fs| fs.f_bavail.saturating_mul(fs.f_frsize))
    }

    /// Opens or creates the dirty map for [`crate::resync`]. The image remains usable if this fails.
    pub(crate) fn enable_dirty_map(&self) {
        let mut dirty_map = self.dirty_map();
        if dirty_map.is_none() && self.has_sidecars() {
            let opened = DirtyMapFile::open(&self.path, &self.file);
            *dirty_map = opened.unwrap_or_else(|error| self.discard_dirty_map(&error));
        }
    }

    fn discard_dirty_map(&self, error: &io::Error) -> Option<DirtyMapFile> {
        let path = self.path.display();
        tracing::warn!(%path, %error, "cannot maintain the dirty map; the next resync will compare the entire disk image");
        dirty_map::remove(&self.path);
        None
    }

    fn dirty_map(&self) -> MutexGuard<'_, Option<DirtyMapFile>> {
        self.dirty_map.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `operation` on the dirty map, if there is one. An error discards the map.
    pub(crate) fn with_dirty_map<T>(&self, operation: impl FnOnce(&mut DirtyMapFile) -> io::Result<T>) -> Option<T> {
        let mut dirty_map = self.dirty_map();
        match operation(dirty_map.as_mut()?) {
            Ok(value) => Some(value),
            Err(error) => {
                *dirty_map = self.discard_dirty_map(&error);
                None
            }
        }
    }

    /// Syncs the image and closes the dirty map. The image must not be written afterwards.
    pub(crate) fn close(&self) -> io::Result<()> {
        self.sync()?;
        self.with_dirty_map(|dirty_map| dirty_map.close(&self.file));
        Ok(())
    }

    /// Performs a request. Returns the data of a read, and an empty vector otherwise.
    ///
    /// Fails with the error of the syscall, with `UnexpectedEof` for a read past the end, and with `InvalidData` if
    /// the checksum of a checked read differs. A failed write may have changed a part of its range.
    pub fn perform(&self, op: &DiskOp) -> io::Result<Vec<u8>> {
        let result = self.execute(op);
        if let Some(dirty_map) = &mut *self.dirty_map() {
            // A VM's disk has no checksums, so only a comparison finds its damage.
            if result.is_ok() && self.format == DiskFormat::Volume {
                dirty_map.add_to_digests(op);
            } else {
                dirty_map.discard_digests();
            }
        }
        result
    }

    fn execute(&self, op: &DiskOp) -> io::Result<Vec<u8>> {
        if let Some(range) = written_range(op) {
            if matches!(op, DiskOp::Zero { .. }) && range.end > self.bytes() {
                self.set_bytes(range.end)?;
            }
            self.with_dirty_map(|dirty_map| dirty_map.mark_dirty(&range));
        }
        match op {
            DiskOp::Read { offset, len } => return self.read(*offset, *len as usize),
            DiskOp::ReadChecked { offset, len, checksum } => {
                return self.read_checked(*offset, *len as usize, *checksum);
            }
            DiskOp::Write { offset, data } => self.write(*offset, data)?,
            DiskOp::Flush => self.sync()?,
            DiskOp::Zero { offset, len, unmap } => self.zero(*offset, *len, *unmap)?,
        }
        Ok(Vec::new())
    }

    /// Flushes all completed writes to stable storage.
    pub(crate) fn sync(&self) -> io::Result<()> {
        if self.is_temporary {
            return Ok(());
        }
        self.file.sync_data()?;
        crate::undo::crash_point(Some(&self.path));
        Ok(())
    }

    /// Extends a byte range to block boundaries. Returns the new start offset and a buffer of the new length.
    fn aligned_buffer_for(&self, offset: u64, len: usize, block_size: u64) -> (u64, AlignedBuffer) {
        let start = offset / block_size * block_size;
        let end = (offset + len as u64).next_multiple_of(block_size);
        (start, AlignedBuffer::new((end - start) as usize))
    }

    /// Like `read_exact_at`, into a buffer that is not zeroed first.
    fn read_buffered(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut data = Vec::with_capacity(len);
        while data.len() < len {
            let position = offset.saturating_add(data.len() as u64);
            match rustix::io::pread(&self.file, rustix::buffer::spare_capacity(&mut data), position) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        data.truncate(len);
        Ok(data)
    }

    pub(crate) fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let Some(block_size) = self.block_size else { return self.read_buffered(offset, len) };
        let (start, mut buffer) = self.aligned_buffer_for(offset, len, block_size);
        self.file.read_exact_at(buffer.as_mut_slice(), start)?;
        Ok(buffer.as_mut_slice()[(offset - start) as usize..][..len].to_vec())
    }

    fn write_buffered(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.file.write_all_at(data, offset)?;
        // A flush ends each commit of a volume, and the device can work while its remaining writes arrive.
        if self.format == DiskFormat::Volume && data.len() >= EARLY_WRITEBACK_BYTES {
            pollux_io::files::start_writeback(&self.file, offset, data.len());
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let Some(block_size) = self.block_size else { return self.write_buffered(offset, data) };
        let (start, mut buffer) = self.aligned_buffer_for(offset, data.len(), block_size);
        if buffer.len > data.len() {
            // Read-modify-write of partial blocks. It cannot race, because only the primary writes, one request at a
            // time.
            self.file.read_exact_at(buffer.as_mut_slice(), start)?;
        }
        buffer.as_mut_slice()[(offset - start) as usize..][..data.len()].copy_from_slice(data);
        self.file.write_all_at(buffer.as_mut_slice(), start)
    }

    /// Zeroes a range. With `unmap`, its space may be freed.
    ///
    /// On a block device, Linux discards only if the device guarantees zeros (`blkdev_fallocate`), and fails
    /// otherwise. If `fallocate` is unsupported, zeros are written.
    fn zero(&self, offset: u64, len: u64, unmap: bool) -> io::Result<()> {
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let zero = FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE;
        for flags in [unmap.then_some(punch), Some(zero)].into_iter().flatten() {
            match fallocate(&self.file, flags, offset, len) {
                Ok(()) if self.block_size.is_some() => return self.sync(),
                Ok(()) => return Ok(()),
                Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::NODEV | Errno::PERM) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.write_zeros(offset, len)
    }

    fn write_zeros(&self, offset: u64, len: u64) -> io::Result<()> {
        let zeros = vec![0; CHUNK_BYTES.min(len as usize)];
        let mut position = offset;
        let end = offset + len;
        while position < end {
            let count = (end - position).min(CHUNK_BYTES as u64);
            self.write(position, &zeros[..count as usize])?;
            position += count;
        }
        Ok(())
    }
}

fn open(path: &Path, read_only: bool, write_through: bool) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(!read_only);
    if write_through {
        options.custom_flags((OFlags::DIRECT | OFlags::DSYNC).bits() as i32);
    }
    options.open(path)
}

#[cfg(test)]
pub(crate) mod tests;
