//! Splits long frames into chunks. Short messages can then be sent between chunks, and the receiver on a slow link gets
//! complete frames frequently.
//!
//! Only frames with log records are split. The payloads of the chunks, concatenated, are the original frame including
//! its header. Invariant: a receiver buffers no more than it has received, and never more than the maximum frame size.
//!
//! See `docs/internals/wire.md` for the layout. The host decides what to send between chunks.

use crate::frame::{self, Compression, Frame, FrameError, HEADER_BYTES};
use crate::message::kind;
use alloc::vec::Vec;
use pollux_types::Generation;

/// Maximum chunk payload in bytes. At 1 Mbit/s, one chunk takes half of the shortest practical failure
/// timeout.
pub const MAX_CHUNK_BYTES: usize = 16 << 10;

/// Appends the complete frames in `frames` to `out`, splitting long Records frames into chunks.
pub(crate) fn split(out: &mut Vec<u8>, frames: &[u8]) {
    let mut rest = frames;
    while let Some(len) = frame::frame_len(rest) {
        let (encoded, tail) = rest.split_at(len.min(rest.len()));
        if encoded.len() > HEADER_BYTES + MAX_CHUNK_BYTES && frame::kind_of(encoded) == Some(kind::RECORDS) {
            let generation = frame::generation_of(encoded).unwrap_or(Generation(0));
            for chunk in encoded.chunks(MAX_CHUNK_BYTES) {
                frame::encode(out, kind::CHUNK, generation, chunk, Compression::Uncompressed);
            }
        } else {
            out.extend_from_slice(encoded);
        }
        rest = tail;
    }
}

/// Reassembles a frame from its chunks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reassembler {
    bytes: Vec<u8>,
    /// Stream offset of the first chunk.
    offset: u64,
}

impl Reassembler {
    /// Returns whether a frame is partly received.
    pub(crate) fn is_in_progress(&self) -> bool {
        !self.bytes.is_empty()
    }

    /// Adds the next chunk. Returns the frame once it is complete.
    pub(crate) fn push(&mut self, chunk: &Frame) -> Result<Option<Frame>, FrameError> {
        let offset = chunk.offset;
        let chunk_error = |reason| FrameError::Chunk { offset, reason };
        if chunk.payload.is_empty() || chunk.payload.len() > MAX_CHUNK_BYTES {
            return Err(chunk_error("is empty or too long"));
        }
        if !self.is_in_progress() {
            self.offset = offset;
        }
        self.bytes.extend_from_slice(&chunk.payload);
        let Some(head) = self.bytes.first_chunk::<HEADER_BYTES>() else {
            return Err(chunk_error("is too short to contain the frame header"));
        };
        let header = frame::header(head, self.offset)?;
        if header.kind != kind::RECORDS || header.generation != chunk.generation {
            return Err(chunk_error("does not contain records of the same generation"));
        }
        let total_len = HEADER_BYTES + header.stored_bytes;
        if self.bytes.len() > total_len {
            return Err(chunk_error("extends past the end of its frame"));
        }
        if self.bytes.len() < total_len {
            return Ok(None);
        }
        let bytes = core::mem::take(&mut self.bytes);
        frame::decode_payload(&header, &bytes[HEADER_BYTES..], self.offset).map(Some)
    }
}
