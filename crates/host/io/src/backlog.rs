//! The link's send buffer: frames that the kernel has not accepted yet. It tracks frame boundaries so that a heartbeat
//! can overtake queued log records.
//!
//! Invariant: frames are never interleaved, and are sent in push order except for [`Backlog::push_ahead`].

use pollux_codec::frame::frame_len;
use std::collections::VecDeque;
use std::io;

/// Maximum size of one write to the kernel, in bytes.
const WRITE_CHUNK_BYTES: usize = 256 * 1024;

/// A queue of encoded frames.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    bytes: VecDeque<u8>,
    /// Unsent length of each frame, in order. The lengths add up to `bytes.len()`.
    frames: VecDeque<usize>,
}

impl Backlog {
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Appends `frames`, whose first `sent` bytes have already been sent.
    pub(crate) fn push(&mut self, frames: &[u8], sent: usize) {
        let mut offset = 0;
        while offset < frames.len() {
            let frame_len = frame_len(&frames[offset..]).unwrap_or(usize::MAX).min(frames.len() - offset);
            let end = offset + frame_len;
            if end > sent {
                self.frames.push_back(end - offset.max(sent));
            }
            offset = end;
        }
        self.bytes.extend(&frames[sent.min(frames.len())..]);
    }

    /// Inserts `frame` directly after the first frame, which may be partly sent.
    pub(crate) fn push_ahead(&mut self, frame: &[u8]) {
        let Some(first) = self.frames.front() else { return self.push(frame, 0) };
        let first_frame: Vec<u8> = self.bytes.drain(..*first).collect();
        for byte in first_frame.iter().chain(frame).rev() {
            self.bytes.push_front(*byte);
        }
        self.frames.insert(1, frame.len());
    }

    /// Passes chunks to `write`, without copying, until a write is short or the backlog is empty. The cost is
    /// proportional to the bytes written plus one chunk, not to the size of the backlog.
    pub(crate) fn drain(&mut self, mut write: impl FnMut(&[u8]) -> io::Result<usize>) -> io::Result<()> {
        loop {
            let front = self.bytes.as_slices().0;
            let chunk = &front[..front.len().min(WRITE_CHUNK_BYTES)];
            let offered = chunk.len();
            let written = write(chunk)?;
            self.bytes.drain(..written);
            self.consume(written);
            if written < offered || self.bytes.is_empty() {
                return Ok(());
            }
        }
    }

    fn consume(&mut self, mut written: usize) {
        while let Some(first) = self.frames.front_mut() {
            if *first > written {
                *first -= written;
                return;
            }
            written -= *first;
            self.frames.pop_front();
        }
    }

    /// Returns the buffered bytes as two consecutive slices.
    pub(crate) fn as_slices(&self) -> (&[u8], &[u8]) {
        self.bytes.as_slices()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_codec::message::WireMessage;
    use pollux_types::Generation;
    use pollux_types::Message;

    fn heartbeat(generation: u64) -> Vec<u8> {
        WireMessage::Protocol(Message::Heartbeat { generation: Generation(generation) }).encode()
    }

    #[test]
    fn drains_in_order_with_short_writes() {
        let sent: Vec<u8> = (0..40_000).flat_map(heartbeat).collect();
        let mut backlog = Backlog::default();
        backlog.push(&sent, 0);
        let mut received = Vec::new();
        while !backlog.is_empty() {
            let write = |bytes: &[u8]| {
                assert!(bytes.len() <= WRITE_CHUNK_BYTES);
                let written = bytes.len().min(100_003);
                received.extend_from_slice(&bytes[..written]);
                Ok(written)
            };
            backlog.drain(write).expect("drain the backlog");
        }
        assert!(received == sent && backlog.frames.is_empty());
    }

    #[test]
    fn drain_stops_after_one_chunk_when_socket_is_full() {
        let mut backlog = Backlog::default();
        backlog.push(&vec![7; 64 * WRITE_CHUNK_BYTES], 0);
        let mut offered = 0;
        let write = |bytes: &[u8]| {
            offered += bytes.len();
            Ok(0)
        };
        backlog.drain(write).expect("drain the backlog");
        assert_eq!((offered, backlog.len()), (WRITE_CHUNK_BYTES, 64 * WRITE_CHUNK_BYTES));
    }

    #[test]
    fn push_ahead_inserts_after_first_frame() {
        let queued_frames: Vec<u8> = (0..4).flat_map(heartbeat).collect();
        let frame_len = heartbeat(0).len();
        for already_sent in [0, 5, frame_len, frame_len + 5] {
            let mut backlog = Backlog::default();
            backlog.push(&queued_frames, already_sent);
            backlog.push_ahead(&heartbeat(9));
            let mut received = queued_frames[..already_sent].to_vec();
            while !backlog.is_empty() {
                let write = |bytes: &[u8]| {
                    received.extend_from_slice(&bytes[..1]);
                    Ok(1)
                };
                backlog.drain(write).expect("drain the backlog");
            }
            let first = already_sent / frame_len;
            let order: Vec<u64> = (0..=first as u64).chain([9]).chain(first as u64 + 1..4).collect();
            assert_eq!(
                received,
                order.into_iter().flat_map(heartbeat).collect::<Vec<u8>>(),
                "{already_sent} bytes already sent"
            );
        }
    }
}
