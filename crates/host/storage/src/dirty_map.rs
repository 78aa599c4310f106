//! The dirty map of a disk image (`IMAGE.pollux-changes`). It records when each extent was last written, so that a host
//! that becomes a backup again receives only the differences.
//!
//! A sync point identifies an instant at which two hosts had identical images. Each sync point starts a new numbered
//! interval (era), and the map stores the era of each extent's last write.
//!
//! The disk thread updates the map before it writes to the image, without syncing. The map therefore survives a killed
//! process but not a power loss. It stores the boot ID, and after a reboot it is trusted only if it was closed cleanly,
//! with image and map on stable storage. Writes by other programs are detected through the image's modification time.
//!
//! Two images that have performed the same writes since a sync point are identical again. When a volume is closed, the
//! digest of those writes therefore becomes a sync point too, and the join after a clean stop compares nothing.
//!
//! Invariant: an extent that the map does not list is unchanged. A map that may be wrong is discarded, and the entire
//! disk is compared.
//!
//! The file format is in `docs/internals/wire.md`. Block devices have no dirty map.

use crate::label::sidecar_path;
use pollux_codec::dirty_map::{DirtyMap, DirtyMapHeader, HEADER_BYTES, decode_eras};
use pollux_codec::resync::{EXTENT_BYTES, SyncPoint};
use pollux_types::DiskOp;
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use xxhash_rust::xxh3::{xxh3_128, xxh3_128_with_seed};

/// Appended to the image's file name.
const SUFFIX: &str = ".pollux-changes";
/// How often the header's timestamp is refreshed while the image is being written.
const TIMESTAMP_INTERVAL: Duration = Duration::from_secs(1);
/// How far the image's modification time may be ahead of the header's timestamp.
const TIMESTAMP_SLACK_NS: u64 = 3_000_000_000;
/// How far it may be behind, because file system timestamps are coarse.
const MTIME_GRANULARITY_NS: u64 = 50_000_000;
/// The number of recent sync points that have a digest. Each backup and each snapshot adds one on the primary.
const MAX_WRITE_DIGESTS: usize = 64;

/// The open dirty map of an image.
#[derive(Debug)]
pub(crate) struct DirtyMapFile {
    file: File,
    map: DirtyMap,
    last_timestamp: Option<Instant>,
    /// Each covers a sync point that this process has added, and all writes since. The newest is first.
    write_digests: Vec<SyncPoint>,
}

/// Returns a file's modification time in nanoseconds since the Unix epoch.
fn mtime_ns(metadata: &std::fs::Metadata) -> u64 {
    (metadata.mtime().max(0) as u64).saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec().max(0) as u64)
}

fn now_ns() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_nanos() as u64)
}

/// Returns the kernel's ID of the current boot.
fn boot_id() -> io::Result<[u8; 16]> {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let digits: String = text.chars().filter(char::is_ascii_hexdigit).collect();
    let number = u128::from_str_radix(&digits, 16).map_err(io::Error::other)?;
    Ok(number.to_le_bytes())
}

/// Returns whether the map with this header still describes the image.
fn is_valid(header: &DirtyMapHeader, image: &std::fs::Metadata, boot_id: &[u8; 16]) -> bool {
    let mtime = mtime_ns(image);
    let is_same_file = header.image_bytes == image.len() && header.inode == image.ino();
    let expected_mtime = header.last_write_ns.saturating_sub(MTIME_GRANULARITY_NS)
        ..=header.last_write_ns.saturating_add(TIMESTAMP_SLACK_NS);
    is_same_file
        && if header.closed {
            mtime == header.last_write_ns
        } else {
            header.boot_id == *boot_id && expected_mtime.contains(&mtime)
        }
}

impl DirtyMapFile {
    /// Opens the image's map, or creates one if it is missing or invalid. Returns `None` for a block device.
    pub(crate) fn open(path: &Path, image: &File) -> io::Result<Option<Self>> {
        let (Some(map_path), metadata, boot_id) = (sidecar_path(path, SUFFIX)?, image.metadata()?, boot_id()?) else {
            return Ok(None);
        };
        let extents = metadata.len().div_ceil(EXTENT_BYTES) as usize;
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(false).mode(0o600).open(map_path)?;
        let existing = read(&file, extents).filter(|(header, _)| is_valid(header, &metadata, &boot_id));
        let is_new = existing.is_none();
        let (header, extent_eras) = existing.unwrap_or_else(|| (DirtyMapHeader::default(), vec![0; extents]));
        let header = DirtyMapHeader {
            image_bytes: metadata.len(),
            inode: metadata.ino(),
            boot_id,
            closed: false,
            last_write_ns: mtime_ns(&metadata),
            ..header
        };
        let mut dirty_map =
            Self { file, map: DirtyMap { header, extent_eras }, last_timestamp: None, write_digests: Vec::new() };
        if is_new {
            // Clear the old extent eras first, so that a crash cannot leave them under the new header.
            dirty_map.file.set_len(0)?;
            dirty_map.file.write_all_at(&vec![0; extents * 2], HEADER_BYTES as u64)?;
        }
        dirty_map.write_header()?;
        // Sync before the first write to the image: after a power loss, the map must not appear cleanly
        // closed.
        dirty_map.file.sync_data()?;
        Ok(Some(dirty_map))
    }

    fn write_header(&mut self) -> io::Result<()> {
        self.file.write_all_at(&self.map.header.encode(), 0)
    }

    /// Returns the sync points since which changes are known, newest first.
    pub(crate) fn sync_points(&self) -> &[SyncPoint] {
        &self.map.header.sync_points
    }

    /// Records that the image now equals another host's image. Both hosts name this instant `point`.
    pub(crate) fn add_sync_point(&mut self, point: SyncPoint) -> io::Result<()> {
        self.write_digests.insert(0, point);
        self.write_digests.truncate(MAX_WRITE_DIGESTS);
        self.begin_era(point)
    }

    /// Adds a request that has succeeded to the digests.
    pub(crate) fn add_to_digests(&mut self, op: &DiskOp) {
        if self.write_digests.is_empty() {
            return;
        }
        let write = match op {
            DiskOp::Write { offset, data } => xxh3_128_with_seed(data, *offset),
            DiskOp::Zero { offset, len, .. } => u128::from(*offset) << 64 | u128::from(*len),
            DiskOp::Read { .. } | DiskOp::ReadChecked { .. } | DiskOp::Flush => return,
        };
        for digest in &mut self.write_digests {
            *digest = xxh3_128([*digest, write.to_le_bytes()].as_flattened()).to_le_bytes();
        }
    }

    /// Records that the digests no longer describe the image.
    pub(crate) fn discard_digests(&mut self) {
        self.write_digests.clear();
    }

    fn begin_era(&mut self, point: SyncPoint) -> io::Result<()> {
        if self.map.reset_if_exhausted() {
            // Write the header first, which invalidates the map until the renumbered extent eras are written.
            self.write_header()?;
            self.write_extent_eras(0..self.map.extent_eras.len())?;
        }
        self.map.begin_era(point);
        self.write_header()
    }

    fn write_extent_eras(&self, extents: Range<usize>) -> io::Result<()> {
        let offset = HEADER_BYTES + 2 * extents.start;
        let bytes: Vec<u8> = self.map.extent_eras[extents].iter().flat_map(|era| era.to_le_bytes()).collect();
        self.file.write_all_at(&bytes, offset as u64)
    }

    /// Marks a byte range as dirty. Call this before writing to the range.
    pub(crate) fn mark_dirty(&mut self, bytes: &Range<u64>) -> io::Result<()> {
        if self.last_timestamp.is_none_or(|last_timestamp| last_timestamp.elapsed() >= TIMESTAMP_INTERVAL) {
            self.last_timestamp = Some(Instant::now());
            self.map.header.last_write_ns = now_ns();
            self.write_header()?;
        }
        let extents = (bytes.start / EXTENT_BYTES) as usize..bytes.end.div_ceil(EXTENT_BYTES) as usize;
        self.map.mark_dirty(extents).map_or(Ok(()), |changed| self.write_extent_eras(changed))
    }

    /// Returns the runs of extents, as (first, count), that may have been written since `point`, or `None` if
    /// the sync point is unknown.
    pub(crate) fn dirty_since(&self, point: &SyncPoint) -> Option<Vec<(u64, u64)>> {
        self.map.dirty_since(point)
    }

    /// Records that the image was extended to `bytes`. The new extents are unchanged: any extended copy has zeros there.
    pub(crate) fn grow(&mut self, image: &File, bytes: u64) -> io::Result<()> {
        let old_count = self.map.extent_eras.len();
        let new_count = old_count.max(bytes.div_ceil(EXTENT_BYTES) as usize);
        self.map.extent_eras.resize(new_count, 0);
        self.write_extent_eras(old_count..new_count)?;
        // Until the header has the new size, the map is invalid.
        self.map.header.image_bytes = bytes;
        self.adopt_modification_time(image)
    }

    /// Records that this process has set the image's modification time.
    pub(crate) fn adopt_modification_time(&mut self, image: &File) -> io::Result<()> {
        self.last_timestamp = None;
        self.map.header.last_write_ns = mtime_ns(&image.metadata()?);
        self.write_header()
    }

    /// Marks the map as cleanly closed. The image must be synced and must not be written again.
    pub(crate) fn close(&mut self, image: &File) -> io::Result<()> {
        while let Some(digest) = self.write_digests.pop() {
            if !self.sync_points().contains(&digest) {
                self.begin_era(digest)?;
            }
        }
        self.file.sync_data()?;
        self.map.header.last_write_ns = mtime_ns(&image.metadata()?);
        self.map.header.closed = true;
        self.write_header()?;
        self.file.sync_data()
    }
}

/// Deletes the map of an image.
pub(crate) fn remove(image: &Path) {
    let Ok(Some(map_path)) = sidecar_path(image, SUFFIX) else { return };
    let Err(remove_error) = std::fs::remove_file(&map_path) else { return };
    if remove_error.kind() == io::ErrorKind::NotFound {
        return;
    }
    // An empty file is not a valid map either.
    if let Err(error) = File::create(&map_path) {
        tracing::warn!(path = %map_path.display(), %remove_error, %error, "cannot discard the dirty map");
    }
}

/// Reads the header and the era of each extent. Returns `None` if the file is not a valid map for `extents` extents.
fn read(file: &File, extents: usize) -> Option<(DirtyMapHeader, Vec<u16>)> {
    if file.metadata().ok()?.len() != (HEADER_BYTES + 2 * extents) as u64 {
        return None;
    }
    let mut header = [0; HEADER_BYTES];
    let mut era_bytes = vec![0; 2 * extents];
    file.read_exact_at(&mut header, 0).ok()?;
    file.read_exact_at(&mut era_bytes, HEADER_BYTES as u64).ok()?;
    let header = DirtyMapHeader::decode(&header)?;
    let extent_eras = decode_eras(&era_bytes, header.era)?;
    Some((header, extent_eras))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::image::DiskImage;

    const SYNC_POINT: SyncPoint = [7; 16];

    /// Simulates a power loss by making the map look like an unclosed one from another boot.
    pub(crate) fn simulate_power_loss(image: &Path) {
        let map_path =
            sidecar_path(image, SUFFIX).expect("resolve the dirty map path").expect("the image is a regular file");
        let file = OpenOptions::new().read(true).write(true).open(map_path).expect("open the file");
        let mut header = [0; HEADER_BYTES];
        file.read_exact_at(&mut header, 0).expect("read the header");
        let header = DirtyMapHeader {
            boot_id: [0; 16],
            closed: false,
            ..DirtyMapHeader::decode(&header).expect("decode the header")
        };
        file.write_all_at(&header.encode(), 0).expect("write the data");
    }

    fn open(path: &Path) -> DiskImage {
        let image = DiskImage::open(path, false, true).expect("open the image");
        image.enable_dirty_map();
        image
    }

    fn dirty_extents(image: &DiskImage) -> Option<Vec<(u64, u64)>> {
        image.with_dirty_map(|dirty_map| Ok(dirty_map.dirty_since(&SYNC_POINT))).expect("access the dirty map")
    }

    fn write(image: &DiskImage, extent: u64, bytes: usize) {
        let write = DiskOp::Write { offset: extent * EXTENT_BYTES + 512, data: vec![1; bytes] };
        image.perform(&write).expect("perform the disk request");
    }

    #[test]
    fn map_survives_kill_and_clean_close() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path().join("disk.img");
        File::create(&path).and_then(|file| file.set_len(100 * EXTENT_BYTES)).expect("write the test file");
        let image = open(&path);
        write(&image, 3, 512);
        assert_eq!(dirty_extents(&image), None, "the sync point does not exist yet");
        image.with_dirty_map(|dirty_map| dirty_map.add_sync_point(SYNC_POINT)).expect("access the dirty map");
        assert_eq!(dirty_extents(&image), Some(vec![]));
        write(&image, 5, 512);
        write(&image, 6, EXTENT_BYTES as usize);
        // Simulate a kill: the map is not closed.
        drop(image);
        let image = open(&path);
        assert_eq!(dirty_extents(&image), Some(vec![(5, 3)]));
        image.with_dirty_map(|dirty_map| dirty_map.add_sync_point([8; 16])).expect("access the dirty map");
        write(&image, 20, 512);
        image.close().expect("close the image");
        drop(image);
        // A cleanly closed map stays valid across a reboot.
        let image = open(&path);
        assert_eq!(dirty_extents(&image), Some(vec![(5, 3), (20, 1)]), "an older sync point must still be known");
    }

    #[test]
    fn map_is_discarded_after_power_loss_or_external_change() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let create = |name: &str| {
            let path = directory.path().join(name);
            File::create(&path).and_then(|file| file.set_len(100 * EXTENT_BYTES)).expect("write the test file");
            let image = open(&path);
            image.with_dirty_map(|dirty_map| dirty_map.add_sync_point(SYNC_POINT)).expect("access the dirty map");
            write(&image, 5, 512);
            (path, image)
        };
        let (path, image) = create("power");
        drop(image);
        simulate_power_loss(&path);
        assert_eq!(dirty_extents(&open(&path)), None);

        let (path, image) = create("written");
        image.close().expect("close the image");
        drop(image);
        let other = OpenOptions::new().write(true).open(&path).expect("open the file");
        other.write_all_at(&[9; 512], 0).expect("write the data");
        other.set_modified(SystemTime::now() + Duration::from_secs(1)).expect("set the modification time");
        assert_eq!(dirty_extents(&open(&path)), None);

        let (path, image) = create("copied");
        image.close().expect("close the image");
        drop(image);
        let copy = directory.path().join("copy");
        std::fs::copy(&path, &copy).and_then(|_| std::fs::rename(&copy, &path)).expect("write the test file");
        assert_eq!(dirty_extents(&open(&path)), None, "a different inode must invalidate the map");

        let (path, image) = create("damaged");
        drop(image);
        let map_path =
            sidecar_path(&path, SUFFIX).expect("resolve the dirty map path").expect("the image is a regular file");
        File::options()
            .write(true)
            .open(map_path)
            .and_then(|map| map.write_all_at(&[9], 5000))
            .expect("write the test file");
        assert_eq!(dirty_extents(&open(&path)), None);
    }

    #[test]
    fn era_overflow_loses_no_dirty_extent() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path().join("disk.img");
        File::create(&path).and_then(|file| file.set_len(100 * EXTENT_BYTES)).expect("write the test file");
        let image = open(&path);
        image.with_dirty_map(|dirty_map| dirty_map.add_sync_point([1; 16])).expect("access the dirty map");
        write(&image, 5, 512);
        let exhaust_eras = |dirty_map: &mut DirtyMapFile| {
            dirty_map.map.header.era = u16::MAX;
            Ok(())
        };
        image.with_dirty_map(exhaust_eras).expect("access the dirty map");
        write(&image, 6, 512);
        image.with_dirty_map(|dirty_map| dirty_map.add_sync_point(SYNC_POINT)).expect("access the dirty map");
        assert_eq!(dirty_extents(&image), Some(vec![]));
        write(&image, 7, 512);
        drop(image);
        assert_eq!(dirty_extents(&open(&path)), Some(vec![(7, 1)]));
    }

    #[test]
    fn map_survives_growth_but_not_truncation() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path().join("disk.img");
        File::create(&path).and_then(|file| file.set_len(10 * EXTENT_BYTES)).expect("write the test file");
        let image = open(&path);
        image.with_dirty_map(|dirty_map| dirty_map.add_sync_point(SYNC_POINT)).expect("access the dirty map");
        write(&image, 3, 512);
        image.set_bytes(20 * EXTENT_BYTES).expect("extend the image");
        write(&image, 15, 512);
        image.close().expect("close the image");
        drop(image);
        let image = open(&path);
        assert_eq!(dirty_extents(&image), Some(vec![(3, 1), (15, 1)]));
        image.set_bytes(10 * EXTENT_BYTES).expect("truncate the image");
        assert_eq!(dirty_extents(&image), None);
    }

    #[test]
    fn closed_volumes_share_a_new_sync_point_only_after_equal_writes() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let run = |name: &str, points: &[SyncPoint], fill: u8| {
            let path = directory.path().join(name);
            File::create(&path).and_then(|file| file.set_len(10 * EXTENT_BYTES)).expect("write the test file");
            let image = open(&path).with_format(crate::commit::DiskFormat::Volume);
            for point in points {
                image.with_dirty_map(|dirty_map| dirty_map.add_sync_point(*point)).expect("access the dirty map");
            }
            image.perform(&DiskOp::Write { offset: 0, data: vec![fill; 512] }).expect("perform the disk request");
            image.close().expect("close the image");
            drop(image);
            open(&path)
        };
        let backup = run("backup", &[SYNC_POINT], 1);
        let point = backup.with_dirty_map(|dirty_map| Ok(dirty_map.sync_points()[0])).expect("access the dirty map");
        let changes = |image: DiskImage| image.with_dirty_map(|dirty_map| Ok(dirty_map.dirty_since(&point))).flatten();
        assert_eq!(changes(run("primary-with-snapshot", &[SYNC_POINT, [8; 16]], 1)), Some(vec![]));
        assert_eq!(changes(run("other-data", &[SYNC_POINT], 2)), None);
        assert_eq!(changes(run("other-origin", &[[8; 16]], 1)), None);
    }
}
