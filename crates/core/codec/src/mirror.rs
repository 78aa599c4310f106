//! What the two ends of a disk's copy say to each other while its VM runs.
//!
//! The source is beside the live VM, the target beside the one that joins it. Each frame is whole in itself; whatever
//! carries them keeps their order, their lengths, and checksums of its own. Disks are counted in *blocks* of 4 KiB, which
//! are what is sent, and in *extents* of 16 blocks, which are what is remembered and compared first.
//!
//! Invariants: extents of a frame rise, so that equal content is equal bytes; no decoder allocates more than a fixed
//! multiple of what it was given.
//!
//! Layout: `docs/wire.md`, "Copies of disks". Not here: what is sent when (`pollux-host`, `mirror`).

use crate::varint::{self, Cursor};
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::SlotId;

/// The version of these frames; the first one names it.
pub const VERSION: u8 = 1;
/// Bytes in a block.
pub const BLOCK_BYTES: u64 = 4096;
/// Blocks in an extent.
pub const EXTENT_BLOCKS: usize = 16;
/// Bytes in an extent.
pub const EXTENT_BYTES: u64 = BLOCK_BYTES * EXTENT_BLOCKS as u64;
/// Most bytes of a disk in one frame.
pub const DATA_BYTES_MAX: usize = EXTENT_BYTES as usize;
/// Most disks that are copied together: as many as a machine has slots for.
const DISKS_MAX: usize = 256;

/// An instant at which two images were equal, by a random name that both have written down.
pub type Point = [u8; 16];

/// A disk that is to be copied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// Its slot.
    pub slot: SlotId,
    /// Its size in bytes.
    pub bytes: u64,
    /// Bytes of it that take room on the source's host.
    pub data_bytes: u64,
    /// Instants since which the source knows what has been written, newest first.
    pub points: Vec<Point>,
}

/// What the target has of a disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Have {
    /// Nothing but zeros.
    Blank,
    /// Something; nobody knows what.
    Unknown,
    /// What the source had at this instant, but for these runs of extents (first, number).
    Since(Point, Vec<(u64, u64)>),
}

/// An extent whose sums differ, with the target's sum of each block.
pub type Differing = (u64, [u64; EXTENT_BLOCKS]);

/// One frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Mirror {
    /// Source, first: these disks, and the seed of all sums.
    Begin {
        /// Random, so that no guest can know which blocks have equal sums.
        seed: u64,
        /// The disks.
        disks: Vec<Plan>,
    },
    /// Target, to that: what it has of each disk, in their order.
    Have(Vec<Have>),
    /// Source: sums of extents that may differ.
    Sums {
        /// The disk.
        slot: SlotId,
        /// Extent and sum, rising.
        sums: Vec<(u64, u64)>,
    },
    /// Target, to each of those: which ones do.
    Differ {
        /// The disk.
        slot: SlotId,
        /// Rising.
        extents: Vec<Differing>,
    },
    /// Source: content.
    Data {
        /// The disk.
        slot: SlotId,
        /// Where, in bytes.
        offset: u64,
        /// At most [`DATA_BYTES_MAX`].
        bytes: Vec<u8>,
    },
    /// Source: zeros.
    Zero {
        /// The disk.
        slot: SlotId,
        /// Where, in bytes.
        offset: u64,
        /// How many.
        len: u64,
    },
    /// Source, last: that was all of one instant, whose name this is.
    End {
        /// The name.
        point: Point,
    },
    /// Target, last: it is all on stable storage.
    Whole,
    /// Either: it cannot go on, because.
    Failed {
        /// What is wrong and what to do, for people.
        reason: String,
    },
}

mod kind {
    pub(super) const BEGIN: u8 = 1;
    pub(super) const HAVE: u8 = 2;
    pub(super) const SUMS: u8 = 3;
    pub(super) const DIFFER: u8 = 4;
    pub(super) const DATA: u8 = 5;
    pub(super) const ZERO: u8 = 6;
    pub(super) const END: u8 = 7;
    pub(super) const WHOLE: u8 = 8;
    pub(super) const FAILED: u8 = 9;
}

/// Why bytes are no frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MirrorFrameError {
    /// The other side speaks another version.
    #[error("the other side copies disks in version {0} of that protocol, this one in {VERSION}")]
    Version(u8),
    /// Anything else.
    #[error("a frame of a disk's copy (kind {0}) makes no sense")]
    Malformed(u8),
}

impl Mirror {
    /// The frame as bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::Begin { seed, disks } => {
                out.extend([kind::BEGIN, VERSION]);
                out.extend(seed.to_le_bytes());
                varint::put(&mut out, disks.len() as u64);
                for plan in disks {
                    out.push(plan.slot);
                    varint::put(&mut out, plan.bytes);
                    varint::put(&mut out, plan.data_bytes);
                    varint::put(&mut out, plan.points.len() as u64);
                    plan.points.iter().for_each(|point| out.extend(point));
                }
            }
            Self::Have(disks) => {
                out.push(kind::HAVE);
                varint::put(&mut out, disks.len() as u64);
                disks.iter().for_each(|have| put_have(&mut out, have));
            }
            Self::Sums { slot, sums } => {
                out.extend([kind::SUMS, *slot]);
                varint::put(&mut out, sums.len() as u64);
                let mut next = 0;
                for (extent, sum) in sums {
                    varint::put(&mut out, extent.wrapping_sub(next));
                    out.extend(sum.to_le_bytes());
                    next = extent.wrapping_add(1);
                }
            }
            Self::Differ { slot, extents } => {
                out.extend([kind::DIFFER, *slot]);
                varint::put(&mut out, extents.len() as u64);
                let mut next = 0;
                for (extent, sums) in extents {
                    varint::put(&mut out, extent.wrapping_sub(next));
                    sums.iter().for_each(|sum| out.extend(sum.to_le_bytes()));
                    next = extent.wrapping_add(1);
                }
            }
            Self::Data { slot, offset, bytes } => {
                out.reserve(bytes.len() + 2 + varint::VARINT_BYTES_MAX);
                out.extend([kind::DATA, *slot]);
                varint::put(&mut out, *offset);
                out.extend_from_slice(bytes);
            }
            Self::Zero { slot, offset, len } => {
                out.extend([kind::ZERO, *slot]);
                varint::put(&mut out, *offset);
                varint::put(&mut out, *len);
            }
            Self::End { point } => {
                out.push(kind::END);
                out.extend(point);
            }
            Self::Whole => out.push(kind::WHOLE),
            Self::Failed { reason } => {
                out.push(kind::FAILED);
                out.extend_from_slice(reason.as_bytes());
            }
        }
        out
    }

    /// The frame that these bytes are: all of them, and nothing else.
    pub fn decode(bytes: &[u8]) -> Result<Self, MirrorFrameError> {
        let mut cursor = Cursor::new(bytes);
        let kind = cursor.u8().unwrap_or(0);
        if let (kind::BEGIN, Some(version)) = (kind, bytes.get(1))
            && *version != VERSION
        {
            return Err(MirrorFrameError::Version(*version));
        }
        let frame = match kind {
            kind::BEGIN => begin(&mut cursor),
            kind::HAVE => list(&mut cursor, 1, have).filter(|disks| disks.len() <= DISKS_MAX).map(Self::Have),
            kind::SUMS => sums(&mut cursor),
            kind::DIFFER => differ(&mut cursor),
            kind::DATA => data(&mut cursor),
            kind::ZERO => zero(&mut cursor),
            kind::END => point(&mut cursor).map(|point| Self::End { point }),
            kind::WHOLE => Some(Self::Whole),
            kind::FAILED => {
                core::str::from_utf8(cursor.rest()).ok().map(|text| Self::Failed { reason: text.into() })
            }
            _ => None,
        };
        frame.filter(|_| cursor.remaining() == 0).ok_or(MirrorFrameError::Malformed(kind))
    }
}

fn put_have(out: &mut Vec<u8>, have: &Have) {
    match have {
        Have::Blank => out.push(0),
        Have::Unknown => out.push(1),
        Have::Since(point, runs) => {
            out.push(2);
            out.extend(point);
            varint::put(out, runs.len() as u64);
            let mut next = 0;
            for (first, number) in runs {
                varint::put(out, first.wrapping_sub(next));
                varint::put(out, *number);
                next = first.wrapping_add(*number);
            }
        }
    }
}

fn list<T>(
    cursor: &mut Cursor<'_>,
    bytes_each: usize,
    mut one: impl FnMut(&mut Cursor<'_>) -> Option<T>,
) -> Option<Vec<T>> {
    let count = cursor.count(bytes_each)?;
    let mut all = Vec::new();
    for _ in 0..count {
        all.push(one(cursor)?);
    }
    Some(all)
}

fn point(cursor: &mut Cursor<'_>) -> Option<Point> {
    cursor.take(16)?.try_into().ok()
}

fn begin(cursor: &mut Cursor<'_>) -> Option<Mirror> {
    cursor.u8()?;
    let seed = cursor.u64()?;
    let disks = list(cursor, 4, |cursor| {
        Some(Plan {
            slot: cursor.u8()?,
            bytes: cursor.varint()?,
            data_bytes: cursor.varint()?,
            points: list(cursor, 16, point)?,
        })
    })?;
    (disks.len() <= DISKS_MAX).then_some(Mirror::Begin { seed, disks })
}

fn have(cursor: &mut Cursor<'_>) -> Option<Have> {
    Some(match cursor.u8()? {
        0 => Have::Blank,
        1 => Have::Unknown,
        2 => {
            let point = point(cursor)?;
            let mut next = 0u64;
            let runs = list(cursor, 2, |cursor| {
                let first = next.checked_add(cursor.varint()?)?;
                let number = cursor.varint()?;
                next = first.checked_add(number)?;
                Some((first, number))
            })?;
            Have::Since(point, runs)
        }
        _ => return None,
    })
}

/// The next extent of a rising sequence; `next` is the first that it may be.
fn extent(cursor: &mut Cursor<'_>, next: &mut u64) -> Option<u64> {
    let extent = next.checked_add(cursor.varint()?)?;
    *next = extent.checked_add(1)?;
    Some(extent)
}

fn sums(cursor: &mut Cursor<'_>) -> Option<Mirror> {
    let (slot, mut next) = (cursor.u8()?, 0);
    let sums = list(cursor, 9, |cursor| Some((extent(cursor, &mut next)?, cursor.u64()?)))?;
    Some(Mirror::Sums { slot, sums })
}

fn differ(cursor: &mut Cursor<'_>) -> Option<Mirror> {
    let (slot, mut next) = (cursor.u8()?, 0);
    let extents = list(cursor, 1 + 8 * EXTENT_BLOCKS, |cursor| {
        let extent = extent(cursor, &mut next)?;
        let mut sums = [0; EXTENT_BLOCKS];
        for sum in &mut sums {
            *sum = cursor.u64()?;
        }
        Some((extent, sums))
    })?;
    Some(Mirror::Differ { slot, extents })
}

fn data(cursor: &mut Cursor<'_>) -> Option<Mirror> {
    let (slot, offset) = (cursor.u8()?, cursor.varint()?);
    let bytes = cursor.rest();
    let fits =
        (1..=DATA_BYTES_MAX).contains(&bytes.len()) && offset.checked_add(bytes.len() as u64).is_some();
    fits.then(|| Mirror::Data { slot, offset, bytes: bytes.to_vec() })
}

fn zero(cursor: &mut Cursor<'_>) -> Option<Mirror> {
    let (slot, offset, len) = (cursor.u8()?, cursor.varint()?, cursor.varint()?);
    offset.checked_add(len).filter(|_| len > 0).map(|_| Mirror::Zero { slot, offset, len })
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;
    use proptest::prelude::*;

    fn examples() -> Vec<Mirror> {
        let plan = Plan { slot: 3, bytes: 1 << 33, data_bytes: 5 << 20, points: vec![[7; 16], [8; 16]] };
        vec![
            Mirror::Begin { seed: 9, disks: vec![plan] },
            Mirror::Have(vec![
                Have::Blank,
                Have::Unknown,
                Have::Since([7; 16], vec![(0, 1), (1, 3), (u64::MAX - 1, 1)]),
            ]),
            Mirror::Sums { slot: 3, sums: vec![(0, 1), (1, 2), (900, u64::MAX)] },
            Mirror::Differ { slot: 3, extents: vec![(0, [1; 16]), (77, [2; 16])] },
            Mirror::Data { slot: 3, offset: 1 << 32, bytes: vec![5; 4096] },
            Mirror::Zero { slot: 3, offset: 512, len: 1 << 30 },
            Mirror::End { point: [1; 16] },
            Mirror::Whole,
            Mirror::Failed { reason: "no room".into() },
        ]
    }

    #[test]
    fn every_frame_comes_back_whole_and_no_part_of_one_is_a_frame_of_its_kind() {
        for frame in examples() {
            let bytes = frame.encode();
            assert_eq!(Mirror::decode(&bytes).as_ref(), Ok(&frame));
            if !matches!(frame, Mirror::Data { .. } | Mirror::Failed { .. }) {
                for len in 0..bytes.len() {
                    assert!(Mirror::decode(&bytes[..len]).is_err(), "{frame:?} cut to {len}");
                }
            }
        }
    }

    #[test]
    fn another_version_is_named() {
        let mut bytes = examples()[0].encode();
        bytes[1] = 7;
        assert_eq!(Mirror::decode(&bytes), Err(MirrorFrameError::Version(7)));
    }

    proptest! {
        #[test]
        fn what_is_a_frame_has_no_other_form(start in 0usize..9, at: u16, byte: u8, cut: u16) {
            let mut bytes = examples()[start].encode();
            let len = bytes.len();
            bytes[at as usize % len] = byte;
            bytes.truncate(len - cut as usize % 8 % len);
            if let Ok(frame) = Mirror::decode(&bytes) {
                prop_assert_eq!(frame.encode(), bytes);
            }
        }
    }
}
