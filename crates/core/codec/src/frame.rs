//! Frames: checksummed envelopes, used both on the replication channel and in log files.
//!
//! Invariant: [`FrameDecoder`] returns only intact frames. On corruption it reports the byte offset and
//! stops. It does not search for the next frame, because records after a gap cannot be replayed.
//!
//! The first four bytes (magic and version) have the same position in all versions and are checked first, so
//! a version mismatch is always reported as such. The version covers both the frame and the messages in it.
//! See `docs/internals/wire.md` for the layout.
//!
//! [`crate::message`] and [`crate::record`] define the payloads. [`crate::chunk`] splits long frames.

use crate::chunk::Reassembler;
use crate::crc::crc32c;
use crate::message::{WireMessage, kind};
use crate::record::RecordError;
use crate::varint::Cursor;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::{Generation, Hint};

/// The first three bytes of every frame.
pub const MAGIC: [u8; 3] = *b"PLX";
/// The version of frames and messages that this build writes, and the only one it reads.
pub const VERSION: u8 = 4;
/// Size of the frame header in bytes.
pub const HEADER_BYTES: usize = 28;
/// Maximum payload size, compressed or uncompressed: 64 MiB.
pub const MAX_PAYLOAD_BYTES: usize = 64 << 20;

/// Flag: the payload is the uncompressed length (u32) followed by one LZ4 block.
const FLAG_LZ4: u8 = 1;
/// Shorter payloads are not worth compressing.
const MIN_COMPRESS_BYTES: usize = 128;
/// Maximum expansion of an LZ4 block: each length byte adds at most 255 bytes.
const MAX_LZ4_RATIO: usize = 255;

/// Why a frame stream cannot be decoded further. Each `offset` is the position of the offending frame in
/// bytes from the start of the stream.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FrameError {
    /// The magic does not match.
    #[error(
        "byte {offset}: not a Pollux frame (starts with {found:02x?}); the stream is corrupt or \
         uses another protocol"
    )]
    NotAFrame {
        offset: u64,
        /// The first four bytes.
        found: [u8; 4],
    },
    /// The frame version is not supported.
    #[error("byte {offset}: unsupported frame version {found} (this build uses version {VERSION})")]
    Version { offset: u64, found: u8 },
    /// The header checksum does not match.
    #[error("byte {offset}: checksum mismatch in frame header")]
    HeaderCorrupt { offset: u64 },
    /// The header has unknown flags.
    #[error("byte {offset}: unknown frame flags {flags:#04x}")]
    Flags { offset: u64, flags: u8 },
    /// The payload exceeds [`MAX_PAYLOAD_BYTES`].
    #[error("byte {offset}: frame has {bytes} bytes, but the maximum is {MAX_PAYLOAD_BYTES}")]
    TooLong {
        offset: u64,
        /// Payload length in bytes.
        bytes: u64,
    },
    /// The payload checksum does not match.
    #[error("byte {offset}: checksum mismatch in frame payload")]
    PayloadCorrupt { offset: u64 },
    /// The payload is not a valid LZ4 block.
    #[error("byte {offset}: cannot decompress frame payload")]
    Decompress { offset: u64 },
    /// The message kind is unknown.
    #[error("byte {offset}: unknown message kind {kind}")]
    UnknownKind { offset: u64, kind: u8 },
    /// The payload does not match the message kind.
    #[error("byte {offset}: malformed {name} message")]
    Malformed {
        offset: u64,
        /// Name of the message.
        name: &'static str,
    },
    /// The record batch is invalid.
    #[error("byte {offset}: {error}")]
    Records { offset: u64, error: RecordError },
    /// A chunk violates the reassembly rules.
    #[error("byte {offset}: frame chunk {reason}")]
    Chunk { offset: u64, reason: &'static str },
}

impl Hint for FrameError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Version { .. } | Self::Flags { .. } | Self::UnknownKind { .. } => {
                Some("run the same version of Pollux on both sides".into())
            }
            Self::Records { error, .. } => error.hint(),
            _ => None,
        }
    }
}

impl FrameError {
    /// Returns the stream offset of the offending frame.
    #[must_use]
    pub const fn offset(&self) -> u64 {
        match *self {
            Self::NotAFrame { offset, .. }
            | Self::Version { offset, .. }
            | Self::HeaderCorrupt { offset }
            | Self::Flags { offset, .. }
            | Self::TooLong { offset, .. }
            | Self::PayloadCorrupt { offset }
            | Self::Decompress { offset }
            | Self::UnknownKind { offset, .. }
            | Self::Malformed { offset, .. }
            | Self::Records { offset, .. }
            | Self::Chunk { offset, .. } => offset,
        }
    }
}

/// A verified and decompressed frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Frame {
    /// Position in the stream in bytes.
    pub(crate) offset: u64,
    /// Message kind; see [`crate::message::kind`].
    pub(crate) kind: u8,
    /// The sender's generation (failover number); 0 if it has none yet.
    pub(crate) generation: Generation,
    pub(crate) payload: Vec<u8>,
}

/// Whether [`encode`] may compress a payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Compression {
    /// Never compress.
    Uncompressed,
    /// Use LZ4 if it saves at least 1/16 of the size.
    Lz4,
}

/// Appends a frame to `out`. Decoders reject the frame if the payload exceeds [`MAX_PAYLOAD_BYTES`].
pub fn encode(out: &mut Vec<u8>, kind: u8, generation: Generation, payload: &[u8], compression: Compression) {
    let compressed = (compression == Compression::Lz4).then(|| compress(payload)).flatten();
    let stored = compressed.as_deref().unwrap_or(payload);
    out.reserve(HEADER_BYTES + stored.len());
    let start = out.len();
    out.extend_from_slice(&MAGIC);
    out.push(VERSION);
    out.push(kind);
    out.push(if compressed.is_some() { FLAG_LZ4 } else { 0 });
    out.extend_from_slice(&[0; 2]);
    // A saturated length exceeds the maximum payload size, so decoders reject the frame.
    out.extend_from_slice(&u32::try_from(stored.len()).unwrap_or(u32::MAX).to_le_bytes());
    out.extend_from_slice(&generation.0.to_le_bytes());
    out.extend_from_slice(&crc32c(stored).to_le_bytes());
    let header_crc = crc32c(&out[start..]);
    out.extend_from_slice(&header_crc.to_le_bytes());
    out.extend_from_slice(stored);
}

/// Returns the compressed payload, or `None` if compression saves too little.
fn compress(payload: &[u8]) -> Option<Vec<u8>> {
    if !(MIN_COMPRESS_BYTES..=MAX_PAYLOAD_BYTES).contains(&payload.len()) {
        return None;
    }
    let mut compressed = alloc::vec![0; 4 + lz4_flex::block::get_maximum_output_size(payload.len())];
    compressed[..4].copy_from_slice(&(payload.len() as u32).to_le_bytes());
    let len = 4 + lz4_flex::block::compress_into(payload, &mut compressed[4..]).ok()?;
    compressed.truncate(len);
    (len + payload.len() / 16 <= payload.len()).then_some(compressed)
}

fn decompress(stored: &[u8]) -> Option<Vec<u8>> {
    let (len, block) = stored.split_first_chunk::<4>()?;
    let len = usize::try_from(u32::from_le_bytes(*len)).ok()?;
    if len > MAX_PAYLOAD_BYTES || len > block.len().saturating_mul(MAX_LZ4_RATIO) {
        return None;
    }
    let mut payload = alloc::vec![0; len];
    let written = lz4_flex::block::decompress_into(block, &mut payload).ok()?;
    (written == len).then_some(payload)
}

/// A verified frame header.
pub(crate) struct Header {
    pub(crate) kind: u8,
    flags: u8,
    pub(crate) stored_bytes: usize,
    pub(crate) generation: Generation,
    payload_crc: u32,
}

/// Returns the total length of the first frame in `bytes` according to its unverified header, or `None` if
/// the header is incomplete.
#[must_use]
pub fn frame_len(bytes: &[u8]) -> Option<usize> {
    let stored = bytes.get(8..HEADER_BYTES)?.first_chunk::<4>()?;
    usize::try_from(u32::from_le_bytes(*stored)).ok()?.checked_add(HEADER_BYTES)
}

/// Returns the kind of the first frame in `bytes`, unverified.
pub(crate) fn kind_of(bytes: &[u8]) -> Option<u8> {
    bytes.get(4).copied()
}

/// Returns the generation of the first frame in `bytes`, unverified.
pub(crate) fn generation_of(bytes: &[u8]) -> Option<Generation> {
    Cursor::new(bytes.get(12..)?).u64().map(Generation)
}

/// Verifies and decompresses the `stored` payload of a frame.
pub(crate) fn decode_payload(header: &Header, stored: &[u8], offset: u64) -> Result<Frame, FrameError> {
    if crc32c(stored) != header.payload_crc {
        return Err(FrameError::PayloadCorrupt { offset });
    }
    let payload = if header.flags & FLAG_LZ4 == 0 {
        stored.to_vec()
    } else {
        decompress(stored).ok_or(FrameError::Decompress { offset })?
    };
    let Header { kind, generation, .. } = *header;
    Ok(Frame { offset, kind, generation, payload })
}

/// Parses and verifies a header, starting with the version-independent fields.
pub(crate) fn header(bytes: &[u8; HEADER_BYTES], offset: u64) -> Result<Header, FrameError> {
    let [a, b, c, version, kind, flags, ..] = *bytes;
    if [a, b, c] != MAGIC {
        return Err(FrameError::NotAFrame { offset, found: [a, b, c, version] });
    }
    if version != VERSION {
        return Err(FrameError::Version { offset, found: version });
    }
    let mut cursor = Cursor::new(&bytes[6..]);
    let mut parse = || Some((cursor.u16()?, cursor.u32()?, cursor.u64()?, cursor.u32()?, cursor.u32()?));
    let Some((reserved, stored, generation, payload_crc, header_crc)) = parse() else {
        return Err(FrameError::HeaderCorrupt { offset });
    };
    if crc32c(&bytes[..HEADER_BYTES - 4]) != header_crc {
        return Err(FrameError::HeaderCorrupt { offset });
    }
    if flags & !FLAG_LZ4 != 0 || reserved != 0 {
        return Err(FrameError::Flags { offset, flags });
    }
    let too_long = FrameError::TooLong { offset, bytes: u64::from(stored) };
    let stored_bytes = usize::try_from(stored).map_err(|_| too_long.clone())?;
    if stored_bytes > MAX_PAYLOAD_BYTES {
        return Err(too_long);
    }
    Ok(Header { kind, flags, stored_bytes, generation: Generation(generation), payload_crc })
}

/// Incremental decoder for a stream of frames. Push bytes as they arrive, then poll until the result is
/// `None`.
///
/// If polled after every push, the decoder buffers at most one incomplete frame and the chunks of one more.
#[derive(Clone, Debug, Default)]
pub struct FrameDecoder {
    buffer: Vec<u8>,
    /// Number of bytes of `buffer` that have been decoded.
    consumed: usize,
    /// Stream offset of `buffer[consumed]`.
    offset: u64,
    /// The chunks received so far of a split frame.
    reassembler: Reassembler,
    /// Set for files, in which frames are never split.
    reject_chunks: bool,
    error: Option<FrameError>,
}

impl FrameDecoder {
    /// Creates a decoder at the start of a stream.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a decoder for the frames that start at `offset` in a file. It rejects chunks.
    #[must_use]
    pub fn for_file(offset: u64) -> Self {
        Self { offset, reject_chunks: true, ..Self::default() }
    }

    /// Appends the next bytes of the stream. Ignores them after an error.
    pub fn push(&mut self, bytes: &[u8]) {
        if self.error.is_some() {
            return;
        }
        // Compact only when at least half is consumed, which keeps the amortised cost per byte constant.
        if self.consumed > 0 && self.consumed >= self.buffer.len() / 2 {
            self.buffer.drain(..self.consumed);
            self.consumed = 0;
        }
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next complete message, or `None` if more input is needed. A corrupt frame or an invalid
    /// message is a permanent error.
    pub fn poll(&mut self) -> Result<Option<WireMessage>, FrameError> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        self.next_message().inspect_err(|error| {
            self.error = Some(error.clone());
            // Leave the offset at the start of the bad frame. All earlier data is valid.
            self.offset = error.offset();
            self.buffer = Vec::new();
            self.reassembler = Reassembler::default();
            self.consumed = 0;
        })
    }

    fn next_message(&mut self) -> Result<Option<WireMessage>, FrameError> {
        while let Some(frame) = self.next_frame()? {
            let offset = frame.offset;
            let chunk_error = |reason| Err(FrameError::Chunk { offset, reason });
            match frame.kind {
                kind::CHUNK if self.reject_chunks => return chunk_error("is not allowed in a file"),
                kind::CHUNK => {
                    if let Some(reassembled) = self.reassembler.push(&frame)? {
                        return WireMessage::decode(reassembled).map(Some);
                    }
                }
                kind::HEARTBEAT | kind::ACK | kind::NETWORK => return WireMessage::decode(frame).map(Some),
                _ if self.reassembler.is_in_progress() => {
                    return chunk_error("is followed by a message that may not be interleaved");
                }
                _ => return WireMessage::decode(frame).map(Some),
            }
        }
        Ok(None)
    }

    fn next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        let offset = self.offset;
        let bytes = &self.buffer[self.consumed..];
        let Some(head) = bytes.first_chunk::<HEADER_BYTES>() else {
            return check_partial_header(bytes, offset).map_or(Ok(None), Err);
        };
        let header = header(head, offset)?;
        let Some(stored) = bytes.get(HEADER_BYTES..HEADER_BYTES + header.stored_bytes) else {
            return Ok(None);
        };
        let frame = decode_payload(&header, stored, offset)?;
        let total_len = HEADER_BYTES + header.stored_bytes;
        self.consumed += total_len;
        self.offset += total_len as u64;
        Ok(Some(frame))
    }

    /// Returns the stream offset of the next frame. All earlier bytes are valid and have been consumed.
    #[must_use]
    pub const fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the number of buffered bytes of an incomplete frame. At the end of a stream, this is the
    /// truncated tail.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.buffer.len() - self.consumed
    }

    /// Returns the buffered bytes.
    pub(crate) fn pending(&self) -> &[u8] {
        &self.buffer[self.consumed..]
    }
}

/// Checks the magic and version of an incomplete header, so that a peer with another protocol fails early.
fn check_partial_header(bytes: &[u8], offset: u64) -> Option<FrameError> {
    let [a, b, c, version, ..] = *bytes else { return None };
    if [a, b, c] != MAGIC {
        return Some(FrameError::NotAFrame { offset, found: [a, b, c, version] });
    }
    (version != VERSION).then_some(FrameError::Version { offset, found: version })
}
