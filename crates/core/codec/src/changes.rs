//! What is written down beside a disk image of when which part of it was last written: the head of that file, and what
//! of the rest belongs together with it.
//!
//! Time is counted in *eras*: each [`Point`] at which the image was known to be equal to another host's begins one. Each
//! extent has the number of the era in which it was last written, so that one number tells what has changed since any of
//! the points.
//!
//! Invariant: a head that was damaged, or is of another version, is none; a stamp from the future makes the map worthless.
//!
//! Layout: `docs/wire.md`, "Map of changes". Not here: the file, and when the map may be believed (`pollux-host`).

use crate::crc32c;
use crate::mirror::Point;
use crate::varint::Cursor;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;

/// Bytes of the head: one page, which is written whole or not at all while its host lives.
pub const HEAD_BYTES: usize = 4096;
/// Points that are remembered.
pub const POINTS_MAX: usize = 250;
const MAGIC: [u8; 8] = *b"POLLUXCH";
const VERSION: u16 = 1;

/// The head of a map of changes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Head {
    /// Size of the image in bytes.
    pub image_bytes: u64,
    /// The image's number in its file system.
    pub inode: u64,
    /// The boot of the host in which the map was last kept.
    pub boot: [u8; 16],
    /// The map was closed, and everything is on stable storage.
    pub closed: bool,
    /// When the image was last written, in nanoseconds since 1970: exactly if it is closed, else about.
    pub written_ns: u64,
    /// The newest era.
    pub era: u16,
    /// The points that began the newest eras, newest first.
    pub points: Vec<Point>,
}

impl Head {
    /// The head as bytes.
    #[must_use]
    pub fn encode(&self) -> [u8; HEAD_BYTES] {
        let mut out = Vec::with_capacity(HEAD_BYTES);
        out.extend(MAGIC);
        out.extend(VERSION.to_le_bytes());
        out.extend(u16::from(self.closed).to_le_bytes());
        out.extend(self.image_bytes.to_le_bytes());
        out.extend(self.inode.to_le_bytes());
        out.extend(self.boot);
        out.extend(self.written_ns.to_le_bytes());
        out.extend(self.era.to_le_bytes());
        let points = &self.points[..self.points.len().min(POINTS_MAX)];
        out.extend((points.len() as u16).to_le_bytes());
        points.iter().for_each(|point| out.extend(point));
        out.resize(HEAD_BYTES - 4, 0);
        out.extend(crc32c(&out).to_le_bytes());
        let mut head = [0; HEAD_BYTES];
        head.copy_from_slice(&out);
        head
    }

    /// The head that these bytes are, if they are one.
    #[must_use]
    pub fn decode(bytes: &[u8; HEAD_BYTES]) -> Option<Self> {
        let (content, sum) = bytes.split_last_chunk::<4>()?;
        let mut cursor = Cursor::new(content);
        if cursor.take(8)? != MAGIC || cursor.u16()? != VERSION || crc32c(content) != u32::from_le_bytes(*sum)
        {
            return None;
        }
        let closed = match cursor.u16()? {
            0 => false,
            1 => true,
            _ => return None,
        };
        let (image_bytes, inode) = (cursor.u64()?, cursor.u64()?);
        let boot = cursor.take(16)?.try_into().ok()?;
        let (written_ns, era) = (cursor.u64()?, cursor.u16()?);
        let count = usize::from(cursor.u16()?);
        let mut points = Vec::new();
        for _ in 0..count {
            points.push(cursor.take(16)?.try_into().ok()?);
        }
        let padded = cursor.rest().iter().all(|byte| *byte == 0);
        let fits = count <= POINTS_MAX && count <= usize::from(era) && padded;
        fits.then_some(Self { image_bytes, inode, boot, closed, written_ns, era, points })
    }

    /// The era that began with a point.
    #[must_use]
    pub fn era_of(&self, point: &Point) -> Option<u16> {
        let age = self.points.iter().position(|other| other == point)?;
        self.era.checked_sub(age as u16)
    }
}

/// The eras in which extents were last written; 0: in none. `None` if one of them has not begun.
#[must_use]
pub fn stamps(bytes: &[u8], newest: u16) -> Option<Vec<u16>> {
    let (pairs, []) = bytes.as_chunks::<2>() else { return None };
    let stamps: Vec<_> = pairs.iter().map(|pair| u16::from_le_bytes(*pair)).collect();
    stamps.iter().all(|stamp| *stamp <= newest).then_some(stamps)
}

/// What is known of an image: the head, and the era in which each extent was last written.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Map {
    /// The head.
    pub head: Head,
    /// An era for each extent; 0: written in none.
    pub stamps: Vec<u16>,
}

impl Map {
    /// Of an image with so many extents, of which nothing is known.
    #[must_use]
    pub fn new(extents: usize) -> Self {
        Self { head: Head::default(), stamps: vec![0; extents] }
    }

    /// Where eras have run out: all that was ever written counts as written in the first one of a new count, and no point is
    /// known any more. Whether that was so, and every stamp is another.
    pub fn recount(&mut self) -> bool {
        let is_spent = self.head.era == u16::MAX;
        if is_spent {
            (self.head.era, self.head.points) = (1, Vec::new());
            self.stamps.iter_mut().for_each(|stamp| *stamp = (*stamp).min(1));
        }
        is_spent
    }

    /// The image is equal to another host's now, and both call that instant so.
    pub fn begin(&mut self, point: Point) {
        self.recount();
        self.head.era += 1;
        self.head.points.insert(0, point);
        self.head.points.truncate(POINTS_MAX);
    }

    /// These extents are about to be written. Those whose stamps have changed by that: all of them, or `None`.
    pub fn mark(&mut self, extents: Range<usize>) -> Option<Range<usize>> {
        let extents = extents.start..extents.end.min(self.stamps.len());
        let stamps = self.stamps.get_mut(extents.clone())?;
        if stamps.iter().all(|stamp| *stamp == self.head.era) {
            return None;
        }
        stamps.fill(self.head.era);
        Some(extents)
    }

    /// Runs of extents (first, number) that may have been written since a point; `None` if it is not known.
    #[must_use]
    pub fn since(&self, point: &Point) -> Option<Vec<(u64, u64)>> {
        let era = self.head.era_of(point)?;
        let mut runs: Vec<(u64, u64)> = Vec::new();
        for (extent, _) in self.stamps.iter().enumerate().filter(|(_, stamp)| **stamp >= era) {
            match runs.last_mut() {
                Some((first, number)) if *first + *number == extent as u64 => *number += 1,
                _ => runs.push((extent as u64, 1)),
            }
        }
        Some(runs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head() -> Head {
        let points = (0..POINTS_MAX).map(|n| [n as u8; 16]).collect();
        Head { image_bytes: 1 << 40, inode: 7, boot: [9; 16], closed: true, written_ns: 8, era: 300, points }
    }

    #[test]
    fn a_head_comes_back_whole_and_any_flipped_bit_makes_it_none() {
        let bytes = head().encode();
        assert_eq!(Head::decode(&bytes), Some(head()));
        for at in (0..HEAD_BYTES).step_by(13) {
            let mut damaged = bytes;
            damaged[at] ^= 1;
            assert_eq!(Head::decode(&damaged), None, "byte {at}");
        }
    }

    #[test]
    fn a_point_names_the_era_that_it_began() {
        let head = head();
        assert_eq!(head.era_of(&[0; 16]), Some(300));
        assert_eq!(head.era_of(&[249; 16]), Some(51));
        assert_eq!(head.era_of(&[250; 16]), None);
    }

    #[test]
    fn a_stamp_from_the_future_makes_a_map_worthless() {
        assert_eq!(stamps(&[1, 0, 2, 0], 2), Some(vec![1, 2]));
        assert_eq!(stamps(&[1, 0, 3, 0], 2), None);
        assert_eq!(stamps(&[1, 0, 3], 9), None);
    }

    #[test]
    fn a_map_names_what_was_written_since_a_point_and_nothing_behind_its_end() {
        let mut map = Map::new(10);
        assert_eq!(map.since(&[1; 16]), None, "nobody was equal to it");
        map.begin([1; 16]);
        assert_eq!(map.mark(4..6), Some(4..6));
        assert_eq!((map.mark(5..6), map.mark(9..12), map.mark(11..12)), (None, Some(9..10), None));
        map.begin([2; 16]);
        assert_eq!(map.mark(0..1), Some(0..1));
        assert_eq!(map.since(&[1; 16]), Some(vec![(0, 1), (4, 2), (9, 1)]));
        assert_eq!(map.since(&[2; 16]), Some(vec![(0, 1)]));
    }
}
