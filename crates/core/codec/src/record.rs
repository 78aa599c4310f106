//! Encoding of a batch of log records: the payload of a Records frame.
//!
//! Most records are small and close together, so log sequence numbers (LSNs), logical clock values (icounts) and times
//! are stored as varint deltas. Record tags are explicit constants, so a change to `pollux-types` cannot silently
//! change the wire format.
//!
//! Invariant: in a decoded batch, LSNs increase and icounts do not decrease. Any other batch is rejected.
//!
//! See `docs/internals/wire.md` for the layout.

use crate::varint::{self, Cursor, unzigzag, zigzag};
use alloc::string::String;
use alloc::vec::Vec;
use core::num::NonZeroU32;
use pollux_types::{
    CheckpointConfig, ClockRate, ConsoleId, Control, Digest, DiskRange, DiskStatus, EpochConfig, Frames, Hint, Icount,
    Input, Lsn, OutputHash, PageHash, Record, RecordBody, VirtTime,
};

/// The version of the batch that this build writes, and the only one it reads.
pub const BATCH_VERSION: u8 = 1;
/// Maximum records per batch. Bounds the memory needed to decode a frame of minimal records.
pub const MAX_BATCH_RECORDS: usize = 65_536;
/// A batch is closed once it reaches this size in bytes.
const TARGET_BATCH_BYTES: usize = 1 << 20;
/// Room for the records of a few requests, so that the buffer does not grow field by field.
const TYPICAL_BATCH_BYTES: usize = 1024;

/// Tags, in the low seven bits of a record's first byte.
mod tag {
    pub(super) const BARRIER: u8 = 0;
    pub(super) const PROGRESS: u8 = 1;
    pub(super) const DISK_LOCAL_OK: u8 = 2;
    pub(super) const DISK_LOCAL_ERROR: u8 = 3;
    pub(super) const PACKET: u8 = 4;
    pub(super) const DISK_OK: u8 = 5;
    pub(super) const DISK_ERROR: u8 = 6;
    pub(super) const CONSOLE_UART: u8 = 7;
    pub(super) const CONSOLE_VIRTIO: u8 = 8;
    pub(super) const ENTROPY: u8 = 9;
    pub(super) const CLOCK: u8 = 10;
    pub(super) const POWER_BUTTON: u8 = 11;
    pub(super) const STOP: u8 = 12;
    pub(super) const DIGEST: u8 = 13;
    pub(super) const CHECKSUM_DISK: u8 = 14;
    pub(super) const EPOCHS: u8 = 15;
    pub(super) const CHECKPOINTS: u8 = 16;
    pub(super) const OUTPUT_HASH: u8 = 18;
    pub(super) const LINK_UP: u8 = 19;
    pub(super) const WALL_CLOCK: u8 = 20;
    pub(super) const REMUS: u8 = 21;
    pub(super) const CONTROL_EVENT: u8 = 22;
    pub(super) const FRAMES: u8 = 23;
    pub(super) const TEMPORARY_REMUS: u8 = 24;
    /// Flag: the LSN is not the previous LSN plus one, and an explicit delta follows.
    pub(super) const LSN_DELTA: u8 = 0x80;
}

/// Why a batch of records was rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecordError {
    /// The batch version is not supported.
    #[error("unsupported record batch version {found} (this build reads version {BATCH_VERSION})")]
    Version { found: u8 },
    /// The batch exceeds [`MAX_BATCH_RECORDS`].
    #[error("batch has {count} records, but the maximum is {MAX_BATCH_RECORDS}")]
    TooMany { count: u64 },
    /// A record cannot be decoded.
    #[error("malformed record {index} at byte {at} of the batch")]
    Malformed {
        /// Zero-based index of the record.
        index: usize,
        /// Byte offset in the batch.
        at: usize,
    },
    /// A record is out of order.
    #[error("record {index} of the batch is out of order: LSN {lsn} at icount {icount}")]
    OutOfOrder {
        /// Zero-based index of the record.
        index: usize,
        lsn: Lsn,
        icount: Icount,
    },
    /// Bytes follow the last record.
    #[error("{extra} trailing bytes after the last record of the batch")]
    TrailingBytes { extra: usize },
}

impl Hint for RecordError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Version { .. } => Some("use the version of Pollux that wrote the batch".into()),
            _ => None,
        }
    }
}

/// The previous values in the batch, from which deltas are computed.
#[derive(Default)]
struct DeltaBase {
    lsn: u64,
    icount: u64,
    time: u64,
    rate: u64,
}

/// Encodes as many records as fit in one batch, and at least one if `records` is not empty. Returns the batch
/// and the remaining records. LSNs must increase and icounts must not decrease.
#[must_use]
pub fn encode(released: Lsn, records: &[Record]) -> (Vec<u8>, &[Record]) {
    let mut base = DeltaBase::default();
    let mut bodies = Vec::with_capacity(TYPICAL_BATCH_BYTES);
    let mut count = 0;
    for record in records.iter().take(MAX_BATCH_RECORDS) {
        put_record(&mut bodies, &mut base, record);
        count += 1;
        if bodies.len() >= TARGET_BATCH_BYTES {
            break;
        }
    }
    let mut out = Vec::with_capacity(bodies.len() + 1 + 2 * varint::MAX_VARINT_BYTES);
    out.push(BATCH_VERSION);
    varint::put(&mut out, released.0);
    varint::put(&mut out, count as u64);
    out.append(&mut bodies);
    (out, &records[count..])
}

/// Decodes a batch. Returns the LSN up to which the primary has released its outputs, and the records.
///
/// Fails with `Version` for another format, with `TooMany` or `OutOfOrder` if the records break those rules, and with
/// `Malformed` or `TrailingBytes` if the bytes are not exactly one batch.
pub fn decode(batch: &[u8]) -> Result<(Lsn, Vec<Record>), RecordError> {
    let mut cursor = Cursor::new(batch);
    let malformed = |index, at| RecordError::Malformed { index, at };
    match cursor.u8() {
        Some(BATCH_VERSION) => {}
        Some(found) => return Err(RecordError::Version { found }),
        None => return Err(malformed(0, 0)),
    }
    let mut read_header = || Some((cursor.varint()?, cursor.varint()?));
    let (released, count) = read_header().ok_or(malformed(0, 1))?;
    if count > MAX_BATCH_RECORDS as u64 {
        return Err(RecordError::TooMany { count });
    }
    let mut base = DeltaBase::default();
    let mut records: Vec<Record> = Vec::new();
    for index in 0..count as usize {
        let at = cursor.position();
        let record = record(&mut cursor, &mut base).ok_or(malformed(index, at))?;
        let in_order = records.last().is_none_or(|last| last.lsn < record.lsn && last.icount <= record.icount);
        if !in_order {
            return Err(RecordError::OutOfOrder { index, lsn: record.lsn, icount: record.icount });
        }
        records.push(record);
    }
    match cursor.remaining() {
        0 => Ok((Lsn(released), records)),
        extra => Err(RecordError::TrailingBytes { extra }),
    }
}

fn put_record(out: &mut Vec<u8>, base: &mut DeltaBase, record: &Record) {
    let delta = record.lsn.0.wrapping_sub(base.lsn);
    let tag = tag_of(&record.body);
    if delta == 1 {
        out.push(tag);
    } else {
        out.push(tag | tag::LSN_DELTA);
        varint::put(out, delta);
    }
    varint::put(out, record.icount.0.wrapping_sub(base.icount));
    base.lsn = record.lsn.0;
    base.icount = record.icount.0;
    put_body(out, base, &record.body);
}

const fn tag_of(body: &RecordBody) -> u8 {
    match body {
        RecordBody::OutputBarrier => tag::BARRIER,
        RecordBody::Progress => tag::PROGRESS,
        RecordBody::DiskDoneWithoutData { status: DiskStatus::Ok, .. } => tag::DISK_LOCAL_OK,
        RecordBody::DiskDoneWithoutData { status: DiskStatus::IoError, .. } => tag::DISK_LOCAL_ERROR,
        RecordBody::Input(Input::Packet { .. }) => tag::PACKET,
        RecordBody::Input(Input::Frames { .. }) => tag::FRAMES,
        RecordBody::Input(Input::DiskDone { status: DiskStatus::Ok, .. }) => tag::DISK_OK,
        RecordBody::Input(Input::DiskDone { status: DiskStatus::IoError, .. }) => tag::DISK_ERROR,
        RecordBody::Input(Input::Console { console: ConsoleId::Uart, .. }) => tag::CONSOLE_UART,
        RecordBody::Input(Input::Console { console: ConsoleId::Virtio(_), .. }) => tag::CONSOLE_VIRTIO,
        RecordBody::Input(Input::Entropy { .. }) => tag::ENTROPY,
        RecordBody::Input(Input::Clock { .. }) => tag::CLOCK,
        RecordBody::Input(Input::PowerButton) => tag::POWER_BUTTON,
        RecordBody::Input(Input::LinkUp { .. }) => tag::LINK_UP,
        RecordBody::Input(Input::ControlEvent { .. }) => tag::CONTROL_EVENT,
        RecordBody::Control(Control::Stop) => tag::STOP,
        RecordBody::Control(Control::ChecksumDisk(_)) => tag::CHECKSUM_DISK,
        RecordBody::Control(Control::Epochs(_)) => tag::EPOCHS,
        RecordBody::Control(Control::Checkpoints(_)) => tag::CHECKPOINTS,
        RecordBody::Control(Control::Remus { .. }) => tag::REMUS,
        RecordBody::Control(Control::TemporaryRemus) => tag::TEMPORARY_REMUS,
        RecordBody::Digest(_) => tag::DIGEST,
        RecordBody::OutputHash(_) => tag::OUTPUT_HASH,
        RecordBody::WallClock { .. } => tag::WALL_CLOCK,
    }
}

fn put_body(out: &mut Vec<u8>, base: &mut DeltaBase, body: &RecordBody) {
    match body {
        RecordBody::OutputBarrier | RecordBody::Progress => {}
        RecordBody::Control(Control::Stop | Control::TemporaryRemus) => {}
        RecordBody::DiskDoneWithoutData { slot, request, status: _ } => {
            out.push(*slot);
            varint::put(out, *request);
        }
        RecordBody::Control(Control::ChecksumDisk(DiskRange { id, slot, offset, len })) => {
            out.extend(id.to_le_bytes());
            out.push(*slot);
            varint::put(out, *offset);
            varint::put(out, *len);
        }
        // Encoded as `steps << 1 | wait`. Zero means `None`, because `steps` is never zero.
        RecordBody::Control(Control::Epochs(epochs)) => {
            let encoded = epochs.map_or(0, |EpochConfig { steps, wait }| u64::from(steps.get()) << 1 | u64::from(wait));
            varint::put(out, encoded);
        }
        RecordBody::Control(Control::Checkpoints(config)) => varint::put(out, encode_checkpoint_config(*config)),
        RecordBody::Control(Control::Remus { every_ms }) => varint::put(out, every_ms.get().into()),
        RecordBody::Digest(digest) => put_digest(out, digest),
        RecordBody::WallClock { ns } => out.extend(ns.to_le_bytes()),
        RecordBody::OutputHash(OutputHash { count, hash }) => {
            varint::put(out, *count);
            out.extend(hash.to_le_bytes());
        }
        RecordBody::Input(input) => put_input(out, base, input),
    }
}

/// Encodes the configuration as `every_ms << 1 | cold`.
fn encode_checkpoint_config(CheckpointConfig { every_ms, cold }: CheckpointConfig) -> u64 {
    u64::from(every_ms.get()) << 1 | u64::from(cold)
}

fn decode_checkpoint_config(encoded: u64) -> Option<CheckpointConfig> {
    let every_ms = NonZeroU32::new(u32::try_from(encoded >> 1).ok()?)?;
    Some(CheckpointConfig { every_ms, cold: encoded & 1 == 1 })
}

fn put_input(out: &mut Vec<u8>, base: &mut DeltaBase, input: &Input) {
    match input {
        Input::Packet { slot, frame } => {
            out.push(*slot);
            varint::put_bytes(out, frame);
        }
        Input::DiskDone { slot, request, status: _, data: bytes } | Input::Entropy { slot, request, bytes } => {
            out.push(*slot);
            varint::put(out, *request);
            varint::put_bytes(out, bytes);
        }
        Input::Console { console, bytes } => {
            if let ConsoleId::Virtio(slot) = console {
                out.push(*slot);
            }
            varint::put_bytes(out, bytes);
        }
        Input::Clock { time, rate } => {
            varint::put(out, zigzag(base.time, time.0));
            varint::put(out, zigzag(base.rate, rate.0));
            base.time = time.0;
            base.rate = rate.0;
        }
        Input::Frames { slot, frames } => {
            out.push(*slot);
            varint::put_bytes(out, frames.as_bytes());
        }
        Input::PowerButton => {}
        Input::LinkUp { slot } => out.push(*slot),
        Input::ControlEvent { bytes } => varint::put_bytes(out, bytes),
    }
}

fn record(cursor: &mut Cursor<'_>, base: &mut DeltaBase) -> Option<Record> {
    let first = cursor.u8()?;
    let delta = if first & tag::LSN_DELTA == 0 { 1 } else { cursor.varint()? };
    base.lsn = base.lsn.wrapping_add(delta);
    base.icount = base.icount.wrapping_add(cursor.varint()?);
    let lsn = Lsn(base.lsn);
    let icount = Icount(base.icount);
    Some(Record { lsn, icount, body: decode_body(cursor, base, first & !tag::LSN_DELTA)? })
}

fn decode_body(cursor: &mut Cursor<'_>, base: &mut DeltaBase, tag: u8) -> Option<RecordBody> {
    let status = |error| if tag == error { DiskStatus::IoError } else { DiskStatus::Ok };
    Some(match tag {
        tag::BARRIER => RecordBody::OutputBarrier,
        tag::PROGRESS => RecordBody::Progress,
        tag::DISK_LOCAL_OK | tag::DISK_LOCAL_ERROR => RecordBody::DiskDoneWithoutData {
            slot: cursor.u8()?,
            request: cursor.varint()?,
            status: status(tag::DISK_LOCAL_ERROR),
        },
        tag::PACKET => RecordBody::Input(Input::Packet { slot: cursor.u8()?, frame: cursor.bytes()?.to_vec() }),
        tag::FRAMES => RecordBody::Input(Input::Frames {
            slot: cursor.u8()?,
            frames: Frames::from_bytes(cursor.bytes()?.to_vec()),
        }),
        tag::DISK_OK | tag::DISK_ERROR => RecordBody::Input(Input::DiskDone {
            slot: cursor.u8()?,
            request: cursor.varint()?,
            status: status(tag::DISK_ERROR),
            data: cursor.bytes()?.to_vec(),
        }),
        tag::CONSOLE_UART => {
            let bytes = cursor.bytes()?.to_vec();
            RecordBody::Input(Input::Console { console: ConsoleId::Uart, bytes })
        }
        tag::CONSOLE_VIRTIO => RecordBody::Input(Input::Console {
            console: ConsoleId::Virtio(cursor.u8()?),
            bytes: cursor.bytes()?.to_vec(),
        }),
        tag::ENTROPY => RecordBody::Input(Input::Entropy {
            slot: cursor.u8()?,
            request: cursor.varint()?,
            bytes: cursor.bytes()?.to_vec(),
        }),
        tag::CLOCK => {
            base.time = unzigzag(base.time, cursor.varint()?);
            base.rate = unzigzag(base.rate, cursor.varint()?);
            RecordBody::Input(Input::Clock { time: VirtTime(base.time), rate: ClockRate(base.rate) })
        }
        tag::POWER_BUTTON => RecordBody::Input(Input::PowerButton),
        tag::LINK_UP => RecordBody::Input(Input::LinkUp { slot: cursor.u8()? }),
        tag::CONTROL_EVENT => RecordBody::Input(Input::ControlEvent { bytes: cursor.bytes()?.to_vec() }),
        tag::STOP => RecordBody::Control(Control::Stop),
        tag::CHECKSUM_DISK => {
            let id = cursor.u64()?;
            let slot = cursor.u8()?;
            let offset = cursor.varint()?;
            let len = cursor.varint()?;
            RecordBody::Control(Control::ChecksumDisk(DiskRange { id, slot, offset, len }))
        }
        tag::EPOCHS => RecordBody::Control(Control::Epochs(match cursor.varint()? {
            0 => None,
            encoded => {
                Some(EpochConfig { steps: NonZeroU32::new(u32::try_from(encoded >> 1).ok()?)?, wait: encoded & 1 == 1 })
            }
        })),
        tag::CHECKPOINTS => RecordBody::Control(Control::Checkpoints(decode_checkpoint_config(cursor.varint()?)?)),
        tag::REMUS => {
            RecordBody::Control(Control::Remus { every_ms: NonZeroU32::new(cursor.varint()?.try_into().ok()?)? })
        }
        tag::TEMPORARY_REMUS => RecordBody::Control(Control::TemporaryRemus),
        tag::OUTPUT_HASH => RecordBody::OutputHash(OutputHash { count: cursor.varint()?, hash: cursor.u64()? }),
        tag::WALL_CLOCK => RecordBody::WallClock { ns: cursor.u64()? },
        tag::DIGEST => RecordBody::Digest(digest(cursor)?),
        _ => return None,
    })
}

/// Appends a digest.
pub(crate) fn put_digest(out: &mut Vec<u8>, digest: &Digest) {
    for hashes in [&digest.harts, &digest.devices] {
        varint::put(out, hashes.len() as u64);
        for hash in hashes.iter() {
            out.extend_from_slice(&hash.to_le_bytes());
        }
    }
    out.extend_from_slice(&digest.ram.to_le_bytes());
    varint::put(out, digest.changed.len() as u64);
    let mut previous = 0;
    for &PageHash { page, hash } in &digest.changed {
        varint::put(out, zigzag(previous, page));
        out.extend_from_slice(&hash.to_le_bytes());
        previous = page;
    }
}

/// Decodes the output of [`put_digest`].
pub(crate) fn digest(cursor: &mut Cursor<'_>) -> Option<Digest> {
    let harts = decode_hashes(cursor)?;
    let devices = decode_hashes(cursor)?;
    let ram = cursor.u64()?;
    let count = cursor.count(1 + 8)?;
    let mut changed = Vec::with_capacity(count);
    let mut previous = 0;
    for _ in 0..count {
        previous = unzigzag(previous, cursor.varint()?);
        changed.push(PageHash { page: previous, hash: cursor.u64()? });
    }
    Some(Digest { harts, devices, ram, changed })
}

fn decode_hashes(cursor: &mut Cursor<'_>) -> Option<Vec<u64>> {
    let count = cursor.count(8)?;
    (0..count).map(|_| cursor.u64()).collect()
}
