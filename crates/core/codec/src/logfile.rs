//! The file format of a recording (log file): a header, the initial snapshot, and frames of log records.
//!
//! [`LogHeader::encode`], [`encode_records`] and [`encode_end`] return the bytes to write, and [`LogReader`] consumes
//! bytes as they are read. Incomplete frames are ignored, so a writer may crash at any byte.
//!
//! Invariant: the reader distinguishes three endings. A *closed* recording ends with an End frame that contains the
//! record count. A *truncated* recording (killed process, full disk, or zeros left by a power loss) is valid up to its
//! last complete frame, whose end is reported. Anything else is *corrupt* and produces an error with the byte offset.
//!
//! Records are ordered by log sequence number (LSN) and by the machine's logical clock (icount). See
//! `docs/internals/wire.md` for the layout.

use crate::crc::crc32c;
use crate::frame::{FrameDecoder, FrameError};
use crate::message::{WireMessage, put_records};
use crate::varint::Cursor;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::{Generation, Hint, Icount, Lsn, Message, Record};

/// The first eight bytes of every log file.
pub const MAGIC: [u8; 8] = *b"POLLUXLG";
/// The version of the file that this build writes, and the only one it reads.
pub const FORMAT_VERSION: u16 = 2;
/// Maximum length of the workload name in bytes.
pub const MAX_VM_NAME_BYTES: usize = 255;
/// Maximum size of the configuration in bytes.
pub const MAX_CONFIG_BYTES: usize = 1 << 20;
/// Size of the fixed part of the header in bytes.
const FIXED_HEADER_BYTES: usize = 40;

/// The header of a recording.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LogHeader {
    /// The generation (failover number) in which the recording started; 0 if unspecified.
    pub generation: Generation,
    /// The workload's name; empty if unspecified.
    pub vm: String,
    /// Opaque workload configuration in the writer's encoding; may be empty.
    pub config: Vec<u8>,
    /// Size in bytes of the snapshot that follows the header. The snapshot has its own checksums.
    pub snapshot_bytes: u64,
}

impl LogHeader {
    /// Encodes the header. Readers reject the file if the name exceeds [`MAX_VM_NAME_BYTES`] or the
    /// configuration exceeds [`MAX_CONFIG_BYTES`].
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let total_len = FIXED_HEADER_BYTES + self.vm.len() + self.config.len() + 4;
        let mut out = Vec::with_capacity(total_len);
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        out.extend_from_slice(&[0; 2]);
        out.extend_from_slice(&(total_len as u32).to_le_bytes());
        out.extend_from_slice(&self.generation.0.to_le_bytes());
        out.extend_from_slice(&self.snapshot_bytes.to_le_bytes());
        out.extend_from_slice(&(self.vm.len() as u32).to_le_bytes());
        out.extend_from_slice(&(self.config.len() as u32).to_le_bytes());
        out.extend_from_slice(self.vm.as_bytes());
        out.extend_from_slice(&self.config);
        let crc = crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }
}

/// Encodes a header without a workload name, generation or configuration.
#[must_use]
pub fn encode_header(snapshot_bytes: u64) -> Vec<u8> {
    LogHeader { snapshot_bytes, ..LogHeader::default() }.encode()
}

/// Encodes records as frames. Returns no bytes if `records` is empty.
#[must_use]
pub fn encode_records(records: impl AsRef<[Record]>) -> Vec<u8> {
    let mut out = Vec::new();
    if !records.as_ref().is_empty() {
        put_records(&mut out, Generation(0), Lsn(0), records.as_ref());
    }
    out
}

/// Encodes the frame that closes a recording with `records` records.
#[must_use]
pub fn encode_end(records: u64) -> Vec<u8> {
    WireMessage::End { records }.encode()
}

/// Why a log file cannot be read further. Offsets are in bytes from the start of the file.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LogError {
    /// The magic does not match.
    #[error("not a Pollux log (starts with {found:02x?})")]
    NotALog {
        /// The first bytes.
        found: [u8; 8],
    },
    /// The format version is not supported.
    #[error("unsupported log format version {found} (this build reads version {FORMAT_VERSION})")]
    UnknownFormat { found: u16 },
    /// The header is corrupt.
    #[error("corrupt log header: {reason}")]
    HeaderCorrupt { reason: &'static str },
    /// The file ends inside the header or the snapshot.
    #[error("log is truncated in its {part} at byte {at} and cannot be replayed")]
    TruncatedStart {
        /// "header" or "snapshot".
        part: &'static str,
        /// Length of the file.
        at: u64,
    },
    /// A frame is corrupt.
    #[error("log is corrupt and can be replayed only up to {0}")]
    Corrupt(FrameError),
    /// The log contains a message that is not allowed at its position.
    #[error("log is corrupt: unexpected {name} message at byte {at}")]
    UnexpectedMessage {
        at: u64,
        /// Name of the message.
        name: &'static str,
    },
    /// The number of records differs from the count in the End frame.
    #[error("log is corrupt: it has {found} records, but its End frame counts {expected}")]
    CountMismatch {
        /// Number of records read.
        found: u64,
        /// Count in the End frame.
        expected: u64,
    },
    /// A batch of records is out of order.
    #[error(
        "log is corrupt: the records at byte {at} (LSN {lsn}, icount {icount}) do not follow LSN \
         {last_lsn} at icount {last_icount}"
    )]
    OutOfOrder {
        at: u64,
        /// LSN of the batch's first record.
        lsn: Lsn,
        /// Icount of the batch's first record.
        icount: Icount,
        /// LSN of the preceding record.
        last_lsn: Lsn,
        /// Icount of the preceding record.
        last_icount: Icount,
    },
}

impl Hint for LogError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::NotALog { .. } => Some("check the file path".into()),
            Self::UnknownFormat { .. } => Some("use the version of Pollux that wrote the log".into()),
            Self::HeaderCorrupt { .. } => Some("restore the file from a copy".into()),
            Self::Corrupt(error) => error.hint(),
            _ => None,
        }
    }
}

/// An item of a log file. The variants are in file order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LogItem {
    /// Always the first item.
    Header(LogHeader),
    /// A chunk of the snapshot.
    Snapshot {
        /// Position in the snapshot in bytes.
        offset: u64,
        bytes: Vec<u8>,
    },
    /// Consecutive records.
    Records(Vec<Record>),
}

/// How a log file ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogEnd {
    /// The writer closed the file, and no record is missing.
    Closed,
    /// The file is valid up to `valid_bytes`. To resume writing, truncate it there and append.
    Truncated {
        /// File offset of the end of the last complete frame.
        valid_bytes: u64,
        /// Number of trailing bytes: an incomplete frame, or zeros.
        torn_bytes: u64,
    },
}

#[derive(Clone, Debug)]
enum Stage {
    Header,
    Snapshot {
        bytes: u64,
        done: u64,
    },
    Frames,
    /// The End frame has been read; no frame may follow.
    Closed,
    /// Zeros were found in place of a frame; only zeros may follow.
    Zeros {
        closed: bool,
    },
    Failed(LogError),
}

/// Incremental log file reader. Push bytes and poll until `None`, then call `finish` at the end of the file.
#[derive(Clone, Debug)]
pub struct LogReader {
    stage: Stage,
    /// Buffers the header and the snapshot. Frames go to `frames`.
    buffer: Vec<u8>,
    frames: FrameDecoder,
    /// Total number of bytes pushed.
    bytes_pushed: u64,
    /// Number of records polled so far.
    record_count: u64,
    last_position: Option<(Lsn, Icount)>,
}

impl LogReader {
    #[must_use]
    pub fn new() -> Self {
        Self {
            stage: Stage::Header,
            buffer: Vec::new(),
            frames: FrameDecoder::new(),
            bytes_pushed: 0,
            record_count: 0,
            last_position: None,
        }
    }

    /// Appends the next bytes of the file.
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes_pushed = self.bytes_pushed.saturating_add(bytes.len() as u64);
        match self.stage {
            Stage::Header | Stage::Snapshot { .. } => self.buffer.extend_from_slice(bytes),
            Stage::Frames | Stage::Closed => self.frames.push(bytes),
            Stage::Zeros { .. } => self.check_zeros(bytes),
            Stage::Failed(_) => {}
        }
    }

    /// Returns the next item, or `None` if more input is needed. Errors are permanent.
    ///
    /// Fails with `NotALog`, `UnknownFormat` or `HeaderCorrupt` for an invalid header, and with `Corrupt`,
    /// `UnexpectedMessage`, `CountMismatch` or `OutOfOrder` for invalid frames.
    pub fn poll(&mut self) -> Result<Option<LogItem>, LogError> {
        let item = match &self.stage {
            Stage::Header => self.poll_header(),
            &Stage::Snapshot { bytes, done } => self.poll_snapshot(bytes, done),
            Stage::Frames | Stage::Closed => self.poll_frames(),
            Stage::Zeros { .. } => Ok(None),
            Stage::Failed(error) => return Err(error.clone()),
        };
        item.inspect_err(|error| {
            self.stage = Stage::Failed(error.clone());
            self.buffer = Vec::new();
        })
    }

    /// Returns how the file ends. Call this after pushing and polling all input.
    ///
    /// Fails with `TruncatedStart` if the file ends in its header or snapshot, with `UnexpectedMessage` if data
    /// follows the End frame, or with the error that [`Self::poll`] has returned. A file that ends among its records
    /// is no error.
    pub fn finish(&self) -> Result<LogEnd, LogError> {
        let at = self.bytes_pushed;
        match &self.stage {
            Stage::Header => Err(LogError::TruncatedStart { part: "header", at }),
            Stage::Snapshot { .. } => Err(LogError::TruncatedStart { part: "snapshot", at }),
            Stage::Failed(error) => Err(error.clone()),
            Stage::Zeros { closed: true } => Ok(LogEnd::Closed),
            Stage::Closed => self.check_no_trailing_data(),
            Stage::Frames | Stage::Zeros { closed: false } => {
                let valid_bytes = self.frames.offset();
                Ok(LogEnd::Truncated { valid_bytes, torn_bytes: at.saturating_sub(valid_bytes) })
            }
        }
    }

    fn poll_header(&mut self) -> Result<Option<LogItem>, LogError> {
        let Some((header, len)) = parse_header(&self.buffer)? else { return Ok(None) };
        self.buffer.drain(..len);
        let bytes = header.snapshot_bytes;
        self.frames = FrameDecoder::for_file((len as u64).saturating_add(bytes));
        self.stage = Stage::Snapshot { bytes, done: 0 };
        Ok(Some(LogItem::Header(header)))
    }

    fn poll_snapshot(&mut self, bytes: u64, done: u64) -> Result<Option<LogItem>, LogError> {
        let remaining = bytes - done;
        if remaining == 0 {
            self.frames.push(&core::mem::take(&mut self.buffer));
            self.stage = Stage::Frames;
            return self.poll_frames();
        }
        let len = usize::try_from(remaining).unwrap_or(usize::MAX).min(self.buffer.len());
        let rest = self.buffer.split_off(len);
        let chunk = core::mem::replace(&mut self.buffer, rest);
        self.stage = Stage::Snapshot { bytes, done: done + len as u64 };
        Ok((len > 0).then_some(LogItem::Snapshot { offset: done, bytes: chunk }))
    }

    fn poll_frames(&mut self) -> Result<Option<LogItem>, LogError> {
        let pending = self.frames.pending();
        if pending.starts_with(&[0; 4]) {
            let pending = pending.to_vec();
            self.stage = Stage::Zeros { closed: matches!(self.stage, Stage::Closed) };
            self.check_zeros(&pending);
            return if let Stage::Failed(error) = &self.stage { Err(error.clone()) } else { Ok(None) };
        }
        let at = self.frames.offset();
        let Some(message) = self.frames.poll().map_err(LogError::Corrupt)? else { return Ok(None) };
        match message {
            WireMessage::Protocol(Message::Records { records, .. }) if matches!(self.stage, Stage::Frames) => {
                self.check_order(at, &records)?;
                self.record_count += records.len() as u64;
                Ok(Some(LogItem::Records(records)))
            }
            WireMessage::End { records } if matches!(self.stage, Stage::Frames) => {
                if records != self.record_count {
                    return Err(LogError::CountMismatch { found: self.record_count, expected: records });
                }
                self.stage = Stage::Closed;
                // Detect a frame after the End frame immediately.
                self.poll_frames()
            }
            other => Err(LogError::UnexpectedMessage { at, name: other.name() }),
        }
    }

    /// Checks that LSNs increase and icounts do not decrease.
    fn check_order(&mut self, at: u64, records: &[Record]) -> Result<(), LogError> {
        if let (Some(first), Some((last_lsn, last_icount))) = (records.first(), self.last_position)
            && (first.lsn <= last_lsn || first.icount < last_icount)
        {
            let lsn = first.lsn;
            let icount = first.icount;
            return Err(LogError::OutOfOrder { at, lsn, icount, last_lsn, last_icount });
        }
        self.last_position = records.last().map(|last| (last.lsn, last.icount)).or(self.last_position);
        Ok(())
    }

    /// Checks that only zeros follow the End frame. [`LogReader::poll`] has already rejected complete frames.
    fn check_no_trailing_data(&self) -> Result<LogEnd, LogError> {
        if self.frames.pending().iter().all(|&byte| byte == 0) {
            return Ok(LogEnd::Closed);
        }
        Err(LogError::UnexpectedMessage { at: self.frames.offset(), name: "truncated" })
    }

    fn check_zeros(&mut self, bytes: &[u8]) {
        if bytes.iter().any(|&byte| byte != 0) {
            let error = FrameError::NotAFrame { offset: self.frames.offset(), found: [0; 4] };
            self.stage = Stage::Failed(LogError::Corrupt(error));
        }
    }
}

impl Default for LogReader {
    fn default() -> Self {
        Self::new()
    }
}

/// Returns the header and its encoded length, or `None` if it is incomplete.
fn parse_header(bytes: &[u8]) -> Result<Option<(LogHeader, usize)>, LogError> {
    let mut cursor = Cursor::new(bytes);
    let Some(magic) = bytes.first_chunk::<8>() else { return Ok(None) };
    if *magic != MAGIC {
        return Err(LogError::NotALog { found: *magic });
    }
    cursor.take(MAGIC.len());
    let Some(version) = cursor.u16() else { return Ok(None) };
    if version != FORMAT_VERSION {
        return Err(LogError::UnknownFormat { found: version });
    }
    let mut read_fixed_fields = || {
        let reserved = cursor.u16()?;
        let len = cursor.u32()?;
        Some((reserved, len, cursor.u64()?, cursor.u64()?, cursor.u32()?, cursor.u32()?))
    };
    let Some((reserved, len, generation, snapshot_bytes, name_len, config_len)) = read_fixed_fields() else {
        return Ok(None);
    };
    let corrupt = |reason| LogError::HeaderCorrupt { reason };
    // The CRC has not verified the lengths yet, so bound them before waiting for that many bytes.
    let name_len = name_len as usize;
    let config_len = config_len as usize;
    if name_len > MAX_VM_NAME_BYTES || config_len > MAX_CONFIG_BYTES {
        return Err(corrupt("field length out of bounds"));
    }
    let total_len = FIXED_HEADER_BYTES + name_len + config_len + 4;
    if len as usize != total_len || reserved != 0 {
        return Err(corrupt("inconsistent header length"));
    }
    let mut read_variable_fields = || Some((cursor.take(name_len)?, cursor.take(config_len)?, cursor.u32()?));
    let Some((name, config, crc)) = read_variable_fields() else { return Ok(None) };
    if crc32c(&bytes[..total_len - 4]) != crc {
        return Err(corrupt("checksum mismatch"));
    }
    let vm = core::str::from_utf8(name).map_err(|_| corrupt("VM name is not valid UTF-8"))?.into();
    let generation = Generation(generation);
    Ok(Some((LogHeader { generation, vm, config: config.to_vec(), snapshot_bytes }, total_len)))
}
