//! Messages for copying a disk to a new backup while the workload runs, and for repairing one replica's from another.
//!
//! The source is the primary's host and the target is the new backup's host. The transport must preserve message order
//! and boundaries and provide checksums. Data is sent in *blocks* of 4 KiB. Change tracking and the first checksum
//! comparison use *extents* of 16 blocks.
//!
//! Invariants: the extents in a message are in ascending order, so the encoding is canonical. No decoder allocates more
//! than a fixed multiple of its input.
//!
//! See `docs/internals/wire.md` for the layout. The host decides when each message is sent.

use crate::varint::{self, Cursor};
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::SlotId;

/// Version of the resync protocol, sent in the first message.
pub const VERSION: u8 = 3;
/// Bytes in a block.
pub const BLOCK_BYTES: u64 = 4096;
/// Blocks in an extent.
pub const EXTENT_BLOCKS: usize = 16;
/// Bytes in an extent.
pub const EXTENT_BYTES: u64 = BLOCK_BYTES * EXTENT_BLOCKS as u64;
/// Maximum disk data per message in bytes.
pub const MAX_DATA_BYTES: usize = EXTENT_BYTES as usize;
/// Maximum number of disks in one resync: one per possible slot.
const MAX_DISKS: usize = 256;

/// Random ID of a moment at which two images were identical. Both hosts store it.
pub type SyncPoint = [u8; 16];

/// A disk to copy, as described by the source.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SourceDisk {
    pub slot: SlotId,
    /// Size in bytes.
    pub bytes: u64,
    /// Bytes allocated on the source host.
    pub data_bytes: u64,
    /// Sync points since which the source has tracked writes, newest first.
    pub sync_points: Vec<SyncPoint>,
    /// The disk's lineage and commit number, as the JSON of a `pollux_cluster::DiskVersion`.
    pub version: Vec<u8>,
}

/// The flushes that a VM's disk has performed. Both replicas count the same ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FlushCount {
    pub count: u64,
    /// A flush with a lower request ID is repeated, and does not count.
    pub next_request: u64,
}

/// The content of the target's copy of a disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TargetState {
    /// All zeros.
    Blank,
    /// Unknown content.
    Unknown,
    /// The source's content at this sync point, except for the listed runs of extents (first, count).
    Since(SyncPoint, Vec<(u64, u64)>),
}

/// An extent whose checksums differ, with the target's checksum of each block.
pub type MismatchedExtent = (u64, [u64; EXTENT_BLOCKS]);

/// A message of the resync protocol.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ResyncMessage {
    /// First message from the source: the disks to copy and the checksum seed.
    Begin {
        /// Random, so that a guest cannot construct blocks with colliding checksums.
        seed: u64,
        disks: Vec<SourceDisk>,
    },
    /// The target's response to `Begin`: the state of each disk, in the same order.
    TargetStates(Vec<TargetState>),
    /// From the source: checksums of extents that may differ.
    Checksums {
        slot: SlotId,
        /// (extent, checksum) pairs in ascending order.
        checksums: Vec<(u64, u64)>,
    },
    /// The target's response to each `Checksums`: the extents that differ.
    Mismatches {
        slot: SlotId,
        /// In ascending order.
        extents: Vec<MismatchedExtent>,
    },
    /// From the source: disk content.
    Data {
        slot: SlotId,
        /// Offset in bytes.
        offset: u64,
        /// At most [`MAX_DATA_BYTES`].
        bytes: Vec<u8>,
    },
    /// From the source: a range of zeros.
    Zero {
        slot: SlotId,
        /// Offset in bytes.
        offset: u64,
        /// Length in bytes.
        len: u64,
    },
    /// Last message from the source: the copy is complete and consistent as of sync point `point`.
    End {
        point: SyncPoint,
        /// Those of each disk at that point, in the order of `Begin`.
        flushes: Vec<FlushCount>,
    },
    /// Last message from the target: all data is on stable storage.
    Complete,
    /// From either side: the resync failed.
    Failed {
        /// Human-readable cause and remedy.
        reason: String,
    },
    /// From a replica that has a damaged block: requests the block at byte `offset`. The response is `Data`, with zeros
    /// if the block cannot be read.
    Fetch { slot: SlotId, offset: u64 },
    /// The sender's metadata is damaged. A primary responds by rewriting it on all replicas. In a resync, the source
    /// also sends this for damaged data that it could not repair, and a target with a usable copy then fails.
    Damaged { slot: SlotId },
}

mod kind {
    pub(super) const BEGIN: u8 = 1;
    pub(super) const TARGET_STATES: u8 = 2;
    pub(super) const CHECKSUMS: u8 = 3;
    pub(super) const MISMATCHES: u8 = 4;
    pub(super) const DATA: u8 = 5;
    pub(super) const ZERO: u8 = 6;
    pub(super) const END: u8 = 7;
    pub(super) const COMPLETE: u8 = 8;
    pub(super) const FAILED: u8 = 9;
    pub(super) const FETCH: u8 = 10;
    pub(super) const DAMAGED: u8 = 11;
}

/// Why a resync message cannot be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ResyncDecodeError {
    /// The peer uses another protocol version.
    #[error("peer uses disk resync protocol version {0}, but this build uses version {VERSION}")]
    Version(u8),
    /// The message of the given kind is malformed.
    #[error("malformed disk resync message (kind {0})")]
    Malformed(u8),
}

impl ResyncMessage {
    /// Encodes the message.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::Begin { seed, disks } => {
                out.extend([kind::BEGIN, VERSION]);
                out.extend(seed.to_le_bytes());
                varint::put(&mut out, disks.len() as u64);
                for disk in disks {
                    out.push(disk.slot);
                    varint::put(&mut out, disk.bytes);
                    varint::put(&mut out, disk.data_bytes);
                    varint::put(&mut out, disk.sync_points.len() as u64);
                    for point in disk.sync_points.iter() {
                        out.extend(point);
                    }
                    varint::put(&mut out, disk.version.len() as u64);
                    out.extend_from_slice(&disk.version);
                }
            }
            Self::TargetStates(disks) => {
                out.push(kind::TARGET_STATES);
                varint::put(&mut out, disks.len() as u64);
                for target_state in disks.iter() {
                    put_target_state(&mut out, target_state);
                }
            }
            Self::Checksums { slot, checksums } => {
                out.extend([kind::CHECKSUMS, *slot]);
                varint::put(&mut out, checksums.len() as u64);
                let mut next = 0;
                for (extent, checksum) in checksums {
                    varint::put(&mut out, extent.wrapping_sub(next));
                    out.extend(checksum.to_le_bytes());
                    next = extent.wrapping_add(1);
                }
            }
            Self::Mismatches { slot, extents } => {
                out.extend([kind::MISMATCHES, *slot]);
                varint::put(&mut out, extents.len() as u64);
                let mut next = 0;
                for (extent, checksums) in extents {
                    varint::put(&mut out, extent.wrapping_sub(next));
                    for checksum in checksums.iter() {
                        out.extend(checksum.to_le_bytes());
                    }
                    next = extent.wrapping_add(1);
                }
            }
            Self::Data { slot, offset, bytes } => {
                out.reserve(bytes.len() + 2 + varint::MAX_VARINT_BYTES);
                out.extend([kind::DATA, *slot]);
                varint::put(&mut out, *offset);
                out.extend_from_slice(bytes);
            }
            Self::Zero { slot, offset, len } => {
                out.extend([kind::ZERO, *slot]);
                varint::put(&mut out, *offset);
                varint::put(&mut out, *len);
            }
            Self::End { point, flushes } => {
                out.push(kind::END);
                out.extend(point);
                varint::put(&mut out, flushes.len() as u64);
                for disk in flushes {
                    varint::put(&mut out, disk.count);
                    varint::put(&mut out, disk.next_request);
                }
            }
            Self::Fetch { slot, offset } => {
                out.extend([kind::FETCH, *slot]);
                varint::put(&mut out, *offset);
            }
            Self::Damaged { slot } => out.extend([kind::DAMAGED, *slot]),
            Self::Complete => out.push(kind::COMPLETE),
            Self::Failed { reason } => {
                out.push(kind::FAILED);
                out.extend_from_slice(reason.as_bytes());
            }
        }
        out
    }

    /// Decodes a message that occupies all of `bytes`.
    ///
    /// Fails with `Version` if a `Begin` message has another protocol version, and otherwise with `Malformed`.
    pub fn decode(bytes: &[u8]) -> Result<Self, ResyncDecodeError> {
        let mut cursor = Cursor::new(bytes);
        let kind = cursor.u8().unwrap_or(0);
        if let (kind::BEGIN, Some(version)) = (kind, bytes.get(1))
            && *version != VERSION
        {
            return Err(ResyncDecodeError::Version(*version));
        }
        let message = match kind {
            kind::BEGIN => decode_begin(&mut cursor),
            kind::TARGET_STATES => decode_list(&mut cursor, 1, target_state)
                .filter(|disks| disks.len() <= MAX_DISKS)
                .map(Self::TargetStates),
            kind::CHECKSUMS => checksums(&mut cursor),
            kind::MISMATCHES => decode_mismatches(&mut cursor),
            kind::DATA => decode_data(&mut cursor),
            kind::ZERO => decode_zero(&mut cursor),
            kind::END => decode_end(&mut cursor),
            kind::FETCH => decode_fetch(&mut cursor),
            kind::DAMAGED => cursor.u8().map(|slot| Self::Damaged { slot }),
            kind::COMPLETE => Some(Self::Complete),
            kind::FAILED => core::str::from_utf8(cursor.rest()).ok().map(|text| Self::Failed { reason: text.into() }),
            _ => None,
        };
        if cursor.remaining() != 0 {
            return Err(ResyncDecodeError::Malformed(kind));
        }
        message.ok_or(ResyncDecodeError::Malformed(kind))
    }
}

fn put_target_state(out: &mut Vec<u8>, target_state: &TargetState) {
    match target_state {
        TargetState::Blank => out.push(0),
        TargetState::Unknown => out.push(1),
        TargetState::Since(point, runs) => {
            out.push(2);
            out.extend(point);
            varint::put(out, runs.len() as u64);
            let mut next = 0;
            for (first, len) in runs {
                varint::put(out, first.wrapping_sub(next));
                varint::put(out, *len);
                next = first.wrapping_add(*len);
            }
        }
    }
}

fn decode_list<T>(
    cursor: &mut Cursor<'_>,
    min_item_bytes: usize,
    mut decode_item: impl FnMut(&mut Cursor<'_>) -> Option<T>,
) -> Option<Vec<T>> {
    let count = cursor.count(min_item_bytes)?;
    let mut items = Vec::new();
    for _ in 0..count {
        items.push(decode_item(cursor)?);
    }
    Some(items)
}

fn point(cursor: &mut Cursor<'_>) -> Option<SyncPoint> {
    cursor.take(16)?.try_into().ok()
}

fn decode_begin(cursor: &mut Cursor<'_>) -> Option<ResyncMessage> {
    cursor.u8()?;
    let seed = cursor.u64()?;
    let disks = decode_list(cursor, 4, |cursor| {
        Some(SourceDisk {
            slot: cursor.u8()?,
            bytes: cursor.varint()?,
            data_bytes: cursor.varint()?,
            sync_points: decode_list(cursor, 16, point)?,
            version: decode_list(cursor, 1, |cursor| cursor.u8())?,
        })
    })?;
    (disks.len() <= MAX_DISKS).then_some(ResyncMessage::Begin { seed, disks })
}

fn decode_end(cursor: &mut Cursor<'_>) -> Option<ResyncMessage> {
    let point = point(cursor)?;
    let flushes =
        decode_list(cursor, 2, |cursor| Some(FlushCount { count: cursor.varint()?, next_request: cursor.varint()? }))?;
    Some(ResyncMessage::End { point, flushes })
}

fn decode_fetch(cursor: &mut Cursor<'_>) -> Option<ResyncMessage> {
    Some(ResyncMessage::Fetch { slot: cursor.u8()?, offset: cursor.varint()? })
}

fn target_state(cursor: &mut Cursor<'_>) -> Option<TargetState> {
    Some(match cursor.u8()? {
        0 => TargetState::Blank,
        1 => TargetState::Unknown,
        2 => {
            let point = point(cursor)?;
            let mut next = 0u64;
            let runs = decode_list(cursor, 2, |cursor| {
                let first = next.checked_add(cursor.varint()?)?;
                let len = cursor.varint()?;
                next = first.checked_add(len)?;
                Some((first, len))
            })?;
            TargetState::Since(point, runs)
        }
        _ => return None,
    })
}

/// Decodes the next extent of an ascending sequence. `next` is its lowest possible value.
fn extent(cursor: &mut Cursor<'_>, next: &mut u64) -> Option<u64> {
    let extent = next.checked_add(cursor.varint()?)?;
    *next = extent.checked_add(1)?;
    Some(extent)
}

fn checksums(cursor: &mut Cursor<'_>) -> Option<ResyncMessage> {
    let slot = cursor.u8()?;
    let mut next = 0;
    let checksums = decode_list(cursor, 9, |cursor| Some((extent(cursor, &mut next)?, cursor.u64()?)))?;
    Some(ResyncMessage::Checksums { slot, checksums })
}

fn decode_mismatches(cursor: &mut Cursor<'_>) -> Option<ResyncMessage> {
    let slot = cursor.u8()?;
    let mut next = 0;
    let extents = decode_list(cursor, 1 + 8 * EXTENT_BLOCKS, |cursor| {
        let extent = extent(cursor, &mut next)?;
        let mut checksums = [0; EXTENT_BLOCKS];
        for checksum in &mut checksums {
            *checksum = cursor.u64()?;
        }
        Some((extent, checksums))
    })?;
    Some(ResyncMessage::Mismatches { slot, extents })
}

fn decode_data(cursor: &mut Cursor<'_>) -> Option<ResyncMessage> {
    let slot = cursor.u8()?;
    let offset = cursor.varint()?;
    let bytes = cursor.rest();
    let is_valid = (1..=MAX_DATA_BYTES).contains(&bytes.len()) && offset.checked_add(bytes.len() as u64).is_some();
    is_valid.then(|| ResyncMessage::Data { slot, offset, bytes: bytes.to_vec() })
}

fn decode_zero(cursor: &mut Cursor<'_>) -> Option<ResyncMessage> {
    let slot = cursor.u8()?;
    let offset = cursor.varint()?;
    let len = cursor.varint()?;
    if len > 0 { offset.checked_add(len).map(|_| ResyncMessage::Zero { slot, offset, len }) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;
    use proptest::prelude::*;

    fn examples() -> Vec<ResyncMessage> {
        let disk = SourceDisk {
            slot: 3,
            bytes: 1 << 33,
            data_bytes: 5 << 20,
            sync_points: vec![[7; 16], [8; 16]],
            version: b"{}".to_vec(),
        };
        vec![
            ResyncMessage::Begin { seed: 9, disks: vec![disk] },
            ResyncMessage::TargetStates(vec![
                TargetState::Blank,
                TargetState::Unknown,
                TargetState::Since([7; 16], vec![(0, 1), (1, 3), (u64::MAX - 1, 1)]),
            ]),
            ResyncMessage::Checksums { slot: 3, checksums: vec![(0, 1), (1, 2), (900, u64::MAX)] },
            ResyncMessage::Mismatches { slot: 3, extents: vec![(0, [1; 16]), (77, [2; 16])] },
            ResyncMessage::Data { slot: 3, offset: 1 << 32, bytes: vec![5; 4096] },
            ResyncMessage::Zero { slot: 3, offset: 512, len: 1 << 30 },
            ResyncMessage::End { point: [1; 16], flushes: vec![FlushCount { count: 300, next_request: 9000 }] },
            ResyncMessage::Fetch { slot: 3, offset: 1 << 32 },
            ResyncMessage::Damaged { slot: 3 },
            ResyncMessage::Complete,
            ResyncMessage::Failed { reason: "no room".into() },
        ]
    }

    #[test]
    fn messages_round_trip_and_truncation_is_rejected() {
        for message in examples() {
            let bytes = message.encode();
            assert_eq!(ResyncMessage::decode(&bytes).as_ref(), Ok(&message));
            if !matches!(message, ResyncMessage::Data { .. } | ResyncMessage::Failed { .. }) {
                for len in 0..bytes.len() {
                    assert!(ResyncMessage::decode(&bytes[..len]).is_err(), "{message:?} truncated to {len}");
                }
            }
        }
    }

    #[test]
    fn unsupported_version_is_reported() {
        let mut bytes = examples()[0].encode();
        bytes[1] = 7;
        assert_eq!(ResyncMessage::decode(&bytes), Err(ResyncDecodeError::Version(7)));
    }

    proptest! {
        #[test]
        fn encoding_is_canonical(start in 0usize..11, at: u16, byte: u8, cut: u16) {
            let mut bytes = examples()[start].encode();
            let len = bytes.len();
            bytes[at as usize % len] = byte;
            bytes.truncate(len - cut as usize % 8 % len);
            if let Ok(frame) = ResyncMessage::decode(&bytes) {
                prop_assert_eq!(frame.encode(), bytes);
            }
        }
    }
}
