//! The dirty map: a file next to a disk image that records when each 64 KiB extent was last written, so that a resync
//! copies only changed extents.
//!
//! A [`SyncPoint`] is a moment at which the image was known to equal another host's image. An *era* is the numbered
//! interval from one sync point to the next. The map stores the era of each extent's last write, so one number per
//! extent gives the changes since any sync point.
//!
//! Invariants: a header that is corrupt or has another version is rejected. An era later than the current one
//! invalidates the map.
//!
//! See `docs/internals/wire.md` for the layout. The host manages the file and decides when the map can be trusted.

use crate::crc32c;
use crate::resync::SyncPoint;
use crate::varint::Cursor;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;

/// Size of the header: one page, so that it is written atomically unless the host crashes.
pub const HEADER_BYTES: usize = 4096;
/// Maximum number of sync points in the header.
pub const MAX_SYNC_POINTS: usize = 250;
const MAGIC: [u8; 8] = *b"POLLUXCH";
const VERSION: u16 = 1;

/// The header of a dirty map.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DirtyMapHeader {
    /// Size of the image in bytes.
    pub image_bytes: u64,
    /// Inode number of the image.
    pub inode: u64,
    /// Boot ID of the host when the map was last updated.
    pub boot_id: [u8; 16],
    /// Whether the map was closed cleanly, with all data on stable storage.
    pub closed: bool,
    /// Time of the last write to the image, in nanoseconds since the Unix epoch. Exact if `closed`, otherwise
    /// approximate.
    pub last_write_ns: u64,
    /// The current era.
    pub era: u16,
    /// The sync points that started the most recent eras, newest first.
    pub sync_points: Vec<SyncPoint>,
}

impl DirtyMapHeader {
    /// Encodes the header with its checksum.
    #[must_use]
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut out = Vec::with_capacity(HEADER_BYTES);
        out.extend(MAGIC);
        out.extend(VERSION.to_le_bytes());
        out.extend(u16::from(self.closed).to_le_bytes());
        out.extend(self.image_bytes.to_le_bytes());
        out.extend(self.inode.to_le_bytes());
        out.extend(self.boot_id);
        out.extend(self.last_write_ns.to_le_bytes());
        out.extend(self.era.to_le_bytes());
        let points = &self.sync_points[..self.sync_points.len().min(MAX_SYNC_POINTS)];
        out.extend((points.len() as u16).to_le_bytes());
        for point in points.iter() {
            out.extend(point);
        }
        out.resize(HEADER_BYTES - 4, 0);
        out.extend(crc32c(&out).to_le_bytes());
        let mut header = [0; HEADER_BYTES];
        header.copy_from_slice(&out);
        header
    }

    /// Decodes a header. Returns `None` if it is invalid.
    #[must_use]
    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let (content, checksum) = bytes.split_last_chunk::<4>()?;
        let mut cursor = Cursor::new(content);
        if cursor.take(8)? != MAGIC || cursor.u16()? != VERSION || crc32c(content) != u32::from_le_bytes(*checksum) {
            return None;
        }
        let closed = match cursor.u16()? {
            0 => false,
            1 => true,
            _ => return None,
        };
        let image_bytes = cursor.u64()?;
        let inode = cursor.u64()?;
        let boot = cursor.take(16)?.try_into().ok()?;
        let written_ns = cursor.u64()?;
        let era = cursor.u16()?;
        let count = usize::from(cursor.u16()?);
        let mut points = Vec::new();
        for _ in 0..count {
            points.push(cursor.take(16)?.try_into().ok()?);
        }
        let padded = cursor.rest().iter().all(|byte| *byte == 0);
        let is_valid = count <= MAX_SYNC_POINTS && count <= usize::from(era) && padded;
        is_valid.then_some(Self {
            image_bytes,
            inode,
            boot_id: boot,
            closed,
            last_write_ns: written_ns,
            era,
            sync_points: points,
        })
    }

    /// Returns the era that started at `point`, or `None` if the sync point is unknown.
    #[must_use]
    pub fn era_of(&self, point: &SyncPoint) -> Option<u16> {
        let age = self.sync_points.iter().position(|other| other == point)?;
        self.era.checked_sub(age as u16)
    }
}

/// Decodes the era of each extent's last write (0 if never written). Returns `None` if an era is later than
/// `current_era`.
#[must_use]
pub fn decode_eras(bytes: &[u8], current_era: u16) -> Option<Vec<u16>> {
    let (pairs, []) = bytes.as_chunks::<2>() else { return None };
    let eras: Vec<_> = pairs.iter().map(|pair| u16::from_le_bytes(*pair)).collect();
    eras.iter().all(|era| *era <= current_era).then_some(eras)
}

/// A dirty map in memory.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DirtyMap {
    pub header: DirtyMapHeader,
    /// Era of the last write to each extent; 0 if never written.
    pub extent_eras: Vec<u16>,
}

impl DirtyMap {
    /// Creates an empty map for an image with `extents` extents.
    #[must_use]
    pub fn new(extents: usize) -> Self {
        Self { header: DirtyMapHeader::default(), extent_eras: vec![0; extents] }
    }

    /// Restarts the era counter if it is exhausted: moves every written extent to era 1 and forgets all sync
    /// points. Returns whether it did so, in which case any extent's era may have changed.
    pub fn reset_if_exhausted(&mut self) -> bool {
        let is_exhausted = self.header.era == u16::MAX;
        if is_exhausted {
            self.header.era = 1;
            self.header.sync_points = Vec::new();
            for era in self.extent_eras.iter_mut() {
                *era = (*era).min(1);
            }
        }
        is_exhausted
    }

    /// Starts a new era at `point`, at which the image equals another host's image.
    pub fn begin_era(&mut self, point: SyncPoint) {
        self.reset_if_exhausted();
        self.header.era += 1;
        self.header.sync_points.insert(0, point);
        self.header.sync_points.truncate(MAX_SYNC_POINTS);
    }

    /// Marks extents that are about to be written. Returns the range, clamped to the image, or `None` if no
    /// extent's era changed.
    pub fn mark_dirty(&mut self, extents: Range<usize>) -> Option<Range<usize>> {
        let extents = extents.start..extents.end.min(self.extent_eras.len());
        let eras = self.extent_eras.get_mut(extents.clone())?;
        if eras.iter().all(|era| *era == self.header.era) {
            return None;
        }
        eras.fill(self.header.era);
        Some(extents)
    }

    /// Returns the runs of extents (first, count) that may have been written since `point`, or `None` if the
    /// sync point is unknown.
    #[must_use]
    pub fn dirty_since(&self, point: &SyncPoint) -> Option<Vec<(u64, u64)>> {
        let first_era = self.header.era_of(point)?;
        let mut runs: Vec<(u64, u64)> = Vec::new();
        for (extent, _) in self.extent_eras.iter().enumerate().filter(|(_, era)| **era >= first_era) {
            match runs.last_mut() {
                Some((first, len)) if *first + *len == extent as u64 => *len += 1,
                _ => runs.push((extent as u64, 1)),
            }
        }
        Some(runs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> DirtyMapHeader {
        let points = (0..MAX_SYNC_POINTS).map(|n| [n as u8; 16]).collect();
        DirtyMapHeader {
            image_bytes: 1 << 40,
            inode: 7,
            boot_id: [9; 16],
            closed: true,
            last_write_ns: 8,
            era: 300,
            sync_points: points,
        }
    }

    #[test]
    fn header_round_trips_and_detects_corruption() {
        let bytes = header().encode();
        assert_eq!(DirtyMapHeader::decode(&bytes), Some(header()));
        for at in (0..HEADER_BYTES).step_by(13) {
            let mut corrupted = bytes;
            corrupted[at] ^= 1;
            assert_eq!(DirtyMapHeader::decode(&corrupted), None, "byte {at}");
        }
    }

    #[test]
    fn sync_point_maps_to_its_era() {
        let header = header();
        assert_eq!(header.era_of(&[0; 16]), Some(300));
        assert_eq!(header.era_of(&[249; 16]), Some(51));
        assert_eq!(header.era_of(&[250; 16]), None);
    }

    #[test]
    fn future_era_invalidates_map() {
        assert_eq!(decode_eras(&[1, 0, 2, 0], 2), Some(vec![1, 2]));
        assert_eq!(decode_eras(&[1, 0, 3, 0], 2), None);
        assert_eq!(decode_eras(&[1, 0, 3], 9), None);
    }

    #[test]
    fn map_reports_extents_dirtied_since_sync_point() {
        let mut map = DirtyMap::new(10);
        assert_eq!(map.dirty_since(&[1; 16]), None, "the sync point is unknown");
        map.begin_era([1; 16]);
        assert_eq!(map.mark_dirty(4..6), Some(4..6));
        assert_eq!((map.mark_dirty(5..6), map.mark_dirty(9..12), map.mark_dirty(11..12)), (None, Some(9..10), None));
        map.begin_era([2; 16]);
        assert_eq!(map.mark_dirty(0..1), Some(0..1));
        assert_eq!(map.dirty_since(&[1; 16]), Some(vec![(0, 1), (4, 2), (9, 1)]));
        assert_eq!(map.dirty_since(&[2; 16]), Some(vec![(0, 1)]));
    }
}
