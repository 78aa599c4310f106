//! The map of changes beside a disk image (`IMAGE.pollux-changes`): which part was last written when, so that a host that
//! was away gets only what differs.
//!
//! It is written before the image is, in the thread that writes the image, and kept by the page cache: a killed process
//! loses none of it. A host that loses its power does; so the map names the boot in which it was kept, and after another
//! one it is believed only if it was closed, with image and map on stable storage. Whoever else has written to the image
//! is found out by its time of modification.
//!
//! Invariant: a map that may be wrong is thrown away, and then everything is compared. What it names may have changed;
//! what it does not name has not.
//!
//! Bytes: `docs/wire.md`, "Map of changes". Block devices have no place for a map.

use crate::label::beside;
use pollux_codec::changes::{HEAD_BYTES, Head, Map, stamps};
use pollux_codec::mirror::{EXTENT_BYTES, Point};
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// What comes behind an image's name.
const SUFFIX: &str = ".pollux-changes";
/// How often it is written down that the image is being written, in time.
const ALIVE_EVERY: Duration = Duration::from_secs(1);
/// How much later than that it may have been written last.
const ALIVE_SLACK_NS: u64 = 3_000_000_000;
/// And how much earlier: file systems keep coarse time.
const COARSE_NS: u64 = 50_000_000;

/// An image's map, while it is kept.
#[derive(Debug)]
pub(crate) struct Changes {
    file: File,
    map: Map,
    alive: Option<Instant>,
}

/// When a file was last written, in nanoseconds since 1970.
fn written_ns(of: &std::fs::Metadata) -> u64 {
    (of.mtime().max(0) as u64).saturating_mul(1_000_000_000).saturating_add(of.mtime_nsec().max(0) as u64)
}

fn now_ns() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64)
}

/// Which boot of this host this is.
fn boot() -> io::Result<[u8; 16]> {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let digits: String = text.chars().filter(char::is_ascii_hexdigit).collect();
    let number = u128::from_str_radix(&digits, 16).map_err(io::Error::other)?;
    Ok(number.to_le_bytes())
}

/// Whether an image is as its map last saw it.
fn is_believed(head: &Head, image: &std::fs::Metadata, boot: &[u8; 16]) -> bool {
    let written = written_ns(image);
    let is_same = head.image_bytes == image.len() && head.inode == image.ino();
    let about = head.written_ns.saturating_sub(COARSE_NS)..=head.written_ns.saturating_add(ALIVE_SLACK_NS);
    is_same
        && if head.closed {
            written == head.written_ns
        } else {
            head.boot == *boot && about.contains(&written)
        }
}

impl Changes {
    /// Goes on with the map of this image, or begins a new one. `None`: there is no place for one.
    pub(crate) fn open(path: &Path, image: &File) -> io::Result<Option<Self>> {
        let (Some(place), found, boot) = (beside(path, SUFFIX)?, image.metadata()?, boot()?) else {
            return Ok(None);
        };
        let extents = found.len().div_ceil(EXTENT_BYTES) as usize;
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(false).mode(0o600).open(place)?;
        let kept = read(&file, extents).filter(|(head, _)| is_believed(head, &found, &boot));
        let is_new = kept.is_none();
        let (head, stamps) = kept.unwrap_or_else(|| (Head::default(), vec![0; extents]));
        let head = Head {
            image_bytes: found.len(),
            inode: found.ino(),
            boot,
            closed: false,
            written_ns: written_ns(&found),
            ..head
        };
        let mut changes = Self { file, map: Map { head, stamps }, alive: None };
        if is_new {
            // No old stamp may be read with the new head, whatever happens in between.
            changes.file.set_len(0)?;
            changes.file.write_all_at(&vec![0; extents * 2], HEAD_BYTES as u64)?;
        }
        changes.write_head()?;
        // Before the image is written: a host that loses its power must not find the map closed.
        changes.file.sync_data()?;
        Ok(Some(changes))
    }

    fn write_head(&mut self) -> io::Result<()> {
        self.file.write_all_at(&self.map.head.encode(), 0)
    }

    /// The points since which changes are known, newest first.
    pub(crate) fn points(&self) -> &[Point] {
        &self.map.head.points
    }

    /// The image is equal to another host's now, and both call that instant so.
    pub(crate) fn begin(&mut self, point: Point) -> io::Result<()> {
        if self.map.recount() {
            // The head first: until the stamps have followed, the map is worthless.
            self.write_head()?;
            self.write_stamps(0..self.map.stamps.len())?;
        }
        self.map.begin(point);
        self.write_head()
    }

    fn write_stamps(&self, extents: Range<usize>) -> io::Result<()> {
        let at = HEAD_BYTES + 2 * extents.start;
        let bytes: Vec<u8> = self.map.stamps[extents].iter().flat_map(|stamp| stamp.to_le_bytes()).collect();
        self.file.write_all_at(&bytes, at as u64)
    }

    /// These bytes are about to be written.
    pub(crate) fn mark(&mut self, bytes: &Range<u64>) -> io::Result<()> {
        if self.alive.is_none_or(|alive| alive.elapsed() >= ALIVE_EVERY) {
            self.alive = Some(Instant::now());
            self.map.head.written_ns = now_ns();
            self.write_head()?;
        }
        let extents = (bytes.start / EXTENT_BYTES) as usize..bytes.end.div_ceil(EXTENT_BYTES) as usize;
        self.map.mark(extents).map_or(Ok(()), |changed| self.write_stamps(changed))
    }

    /// Runs of extents (first, number) that may have been written since a point; `None` if it is not known.
    pub(crate) fn since(&self, point: &Point) -> Option<Vec<(u64, u64)>> {
        self.map.since(point)
    }

    /// Nobody writes to the image any more, and all of it is on stable storage.
    pub(crate) fn close(&mut self, image: &File) -> io::Result<()> {
        self.file.sync_data()?;
        self.map.head.written_ns = written_ns(&image.metadata()?);
        self.map.head.closed = true;
        self.write_head()?;
        self.file.sync_data()
    }
}

/// Throws the map of an image away: it may be wrong.
pub(crate) fn remove(image: &Path) {
    if let Ok(Some(place)) = beside(image, SUFFIX)
        && std::fs::remove_file(&place).is_err()
    {
        // Emptied it is none, either.
        let _ = File::create(&place);
    }
}

/// The map in this file, if it is one of an image with so many extents.
fn read(file: &File, extents: usize) -> Option<(Head, Vec<u16>)> {
    if file.metadata().ok()?.len() != (HEAD_BYTES + 2 * extents) as u64 {
        return None;
    }
    let (mut head, mut rest) = ([0; HEAD_BYTES], vec![0; 2 * extents]);
    file.read_exact_at(&mut head, 0).ok()?;
    file.read_exact_at(&mut rest, HEAD_BYTES as u64).ok()?;
    let head = Head::decode(&head)?;
    let stamps = stamps(&rest, head.era)?;
    Some((head, stamps))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::image::Image;
    use pollux_types::DiskOp;

    const AT: Point = [7; 16];

    /// As if the host had lost its power: the map is of another boot.
    pub(crate) fn lose_power(image: &Path) {
        let place = beside(image, SUFFIX).expect("there").expect("a file");
        let file = OpenOptions::new().read(true).write(true).open(place).expect("a map");
        let mut head = [0; HEAD_BYTES];
        file.read_exact_at(&mut head, 0).expect("a head");
        let head = Head { boot: [0; 16], closed: false, ..Head::decode(&head).expect("whole") };
        file.write_all_at(&head.encode(), 0).expect("room");
    }

    fn open(path: &Path) -> Image {
        let image = Image::open(path, false, true).expect("fine");
        image.keep_changes();
        image
    }

    fn since(image: &Image) -> Option<Vec<(u64, u64)>> {
        image.with_changes(|changes| Ok(changes.since(&AT))).expect("a map is kept")
    }

    fn write(image: &Image, extent: u64, bytes: usize) {
        let write = DiskOp::Write { offset: extent * EXTENT_BYTES + 512, data: vec![1; bytes] };
        image.perform(&write).expect("room");
    }

    #[test]
    fn a_map_names_what_was_written_since_a_point_also_after_a_kill_and_after_an_end() {
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("disk.img");
        File::create(&path).and_then(|file| file.set_len(100 * EXTENT_BYTES)).expect("room");
        let image = open(&path);
        write(&image, 3, 512);
        assert_eq!(since(&image), None, "nobody was equal to it");
        image.with_changes(|changes| changes.begin(AT)).expect("room");
        assert_eq!(since(&image), Some(vec![]));
        write(&image, 5, 512);
        write(&image, 6, EXTENT_BYTES as usize);
        // Killed: nothing is said at the end.
        drop(image);
        let image = open(&path);
        assert_eq!(since(&image), Some(vec![(5, 3)]));
        image.with_changes(|changes| changes.begin([8; 16])).expect("room");
        write(&image, 20, 512);
        image.close().expect("room");
        drop(image);
        // Closed: another boot changes nothing.
        let image = open(&path);
        assert_eq!(since(&image), Some(vec![(5, 3), (20, 1)]), "an older point is remembered");
    }

    #[test]
    fn a_map_is_not_believed_after_a_loss_of_power_nor_if_somebody_else_has_written() {
        let folder = tempfile::tempdir().expect("a directory");
        let begin = |name: &str| {
            let path = folder.path().join(name);
            File::create(&path).and_then(|file| file.set_len(100 * EXTENT_BYTES)).expect("room");
            let image = open(&path);
            image.with_changes(|changes| changes.begin(AT)).expect("room");
            write(&image, 5, 512);
            (path, image)
        };
        let (path, image) = begin("power");
        drop(image);
        lose_power(&path);
        assert_eq!(since(&open(&path)), None);

        let (path, image) = begin("written");
        image.close().expect("room");
        drop(image);
        let other = OpenOptions::new().write(true).open(&path).expect("ours");
        other.write_all_at(&[9; 512], 0).expect("room");
        other.set_modified(SystemTime::now() + Duration::from_secs(1)).expect("ours");
        assert_eq!(since(&open(&path)), None);

        let (path, image) = begin("copied");
        image.close().expect("room");
        drop(image);
        let copy = folder.path().join("copy");
        std::fs::copy(&path, &copy).and_then(|_| std::fs::rename(&copy, &path)).expect("room");
        assert_eq!(since(&open(&path)), None, "it is another file");

        let (path, image) = begin("damaged");
        drop(image);
        let place = beside(&path, SUFFIX).expect("there").expect("a file");
        File::options().write(true).open(place).and_then(|map| map.write_all_at(&[9], 5000)).expect("ours");
        assert_eq!(since(&open(&path)), None);
    }

    #[test]
    fn eras_that_run_out_name_more_and_never_less() {
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("disk.img");
        File::create(&path).and_then(|file| file.set_len(100 * EXTENT_BYTES)).expect("room");
        let image = open(&path);
        image.with_changes(|changes| changes.begin([1; 16])).expect("room");
        write(&image, 5, 512);
        let last = |changes: &mut Changes| {
            changes.map.head.era = u16::MAX;
            Ok(())
        };
        image.with_changes(last).expect("a map");
        write(&image, 6, 512);
        image.with_changes(|changes| changes.begin(AT)).expect("room");
        assert_eq!(since(&image), Some(vec![]));
        write(&image, 7, 512);
        drop(image);
        assert_eq!(since(&open(&path)), Some(vec![(7, 1)]));
    }
}
