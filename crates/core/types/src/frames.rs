//! A batch of Ethernet frames in one buffer, which is the unit of a native workload's network traffic.
//!
//! Each frame follows a header with its length (u32 LE) and its segment size (u16 LE, or 0). The log, a checkpoint and a
//! worker's messages contain these bytes as they are.
//!
//! Invariant: any bytes are a valid batch. It ends before the first incomplete frame.

use alloc::vec::Vec;
use core::ops::Range;
use serde::{Deserialize, Serialize};

const HEADER_BYTES: usize = 6;

/// Ethernet frames without FCS, in the order of their transmission.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Frames(#[serde(with = "serde_bytes")] Vec<u8>);

/// One frame of a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Frame<B> {
    /// Starts with the destination address.
    pub bytes: B,
    /// Set for a TCP segment that is too large for the network: the payload of each resulting frame except the last, in
    /// bytes. The host, or its kernel, divides it and computes the TCP checksums. The IP header is complete, and the TCP
    /// checksum field holds the sum of the pseudo-header, not complemented. Source: virtio 1.2, 5.1.6.2.
    pub segment_bytes: Option<u16>,
}

#[inline]
fn encode_header(len: usize, segment_bytes: Option<u16>) -> [u8; HEADER_BYTES] {
    let [a, b, c, d] = (len as u32).to_le_bytes();
    let [low, high] = segment_bytes.unwrap_or(0).to_le_bytes();
    [a, b, c, d, low, high]
}

impl Frames {
    /// The space that [`Frames::with_headroom`] needs before a frame, in bytes.
    pub const HEADROOM_BYTES: usize = HEADER_BYTES;

    /// Returns a batch with the frame that follows the first [`Frames::HEADROOM_BYTES`] of `buffer`, without a copy.
    ///
    /// # Panics
    ///
    /// If `buffer` is shorter than that.
    #[must_use]
    #[inline]
    pub fn with_headroom(mut buffer: Vec<u8>, segment_bytes: Option<u16>) -> Self {
        let (header, frame) = buffer.split_at_mut(HEADER_BYTES);
        header.copy_from_slice(&encode_header(frame.len(), segment_bytes));
        Self(buffer)
    }

    /// Returns a batch with one frame.
    #[must_use]
    pub fn single(bytes: &[u8], segment_bytes: Option<u16>) -> Self {
        let mut frames = Self::default();
        frames.push(bytes, segment_bytes);
        frames
    }

    /// Returns the batch that `bytes` encode.
    #[must_use]
    pub fn from_bytes(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }

    /// Returns the encoding, with all headers.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Appends a frame of less than 4 GiB.
    #[inline]
    pub fn push(&mut self, bytes: &[u8], segment_bytes: Option<u16>) {
        self.0.reserve(HEADER_BYTES + bytes.len());
        self.0.extend_from_slice(&encode_header(bytes.len(), segment_bytes));
        self.0.extend_from_slice(bytes);
    }

    /// Appends the frames of another batch.
    #[inline]
    pub fn append(&mut self, other: &Self) {
        self.0.extend_from_slice(&other.0);
    }

    /// Returns the position of the frame whose header is at `offset`.
    #[inline]
    fn locate(&self, offset: usize) -> Option<Frame<Range<usize>>> {
        let (&[len @ .., low, high], rest) = self.0.get(offset..)?.split_first_chunk::<HEADER_BYTES>()?;
        let len = u32::from_le_bytes(len) as usize;
        if len > rest.len() {
            return None;
        }
        let start = offset + HEADER_BYTES;
        let segment_bytes = Some(u16::from_le_bytes([low, high])).filter(|&bytes| bytes != 0);
        Some(Frame { bytes: start..start + len, segment_bytes })
    }

    /// Returns the frames in their order.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = Frame<&[u8]>> {
        let positions = core::iter::successors(self.locate(0), |previous| self.locate(previous.bytes.end));
        positions.map(|frame| Frame { bytes: &self.0[frame.bytes], segment_bytes: frame.segment_bytes })
    }

    /// Returns the frame at `offset`, and moves that to the next one. The first frame is at 0.
    #[inline]
    pub fn next_mut(&mut self, offset: &mut usize) -> Option<Frame<&mut [u8]>> {
        let frame = self.locate(*offset)?;
        *offset = frame.bytes.end;
        Some(Frame { bytes: &mut self.0[frame.bytes], segment_bytes: frame.segment_bytes })
    }

    /// Removes the frames that `is_kept` rejects, and an incomplete one. Copies nothing if all are kept.
    pub fn retain_mut(&mut self, mut is_kept: impl FnMut(Frame<&mut [u8]>) -> bool) {
        let mut kept_bytes = 0;
        let mut start = 0;
        let mut end = 0;
        while let Some(frame) = self.next_mut(&mut end) {
            if is_kept(frame) {
                if kept_bytes < start {
                    self.0.copy_within(start..end, kept_bytes);
                }
                kept_bytes += end - start;
            }
            start = end;
        }
        self.0.truncate(kept_bytes);
    }

    /// Returns the number of frames.
    #[must_use]
    pub fn count(&self) -> usize {
        self.iter().count()
    }

    /// Returns the total length of the frames, without their headers.
    #[must_use]
    pub fn frame_bytes(&self) -> usize {
        self.iter().map(|frame| frame.bytes.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRAMES: [Frame<&[u8]>; 3] = [
        Frame { bytes: b"first", segment_bytes: None },
        Frame { bytes: b"", segment_bytes: None },
        Frame { bytes: b"the third", segment_bytes: Some(1448) },
    ];

    fn batch() -> Frames {
        let mut frames = Frames::default();
        for frame in FRAMES {
            frames.append(&Frames::single(frame.bytes, frame.segment_bytes));
        }
        frames
    }

    #[test]
    fn frame_with_headroom_is_the_same_batch() {
        for frame in FRAMES {
            let buffer = [&[9; Frames::HEADROOM_BYTES], frame.bytes].concat();
            assert!(Frames::with_headroom(buffer, frame.segment_bytes).iter().eq([frame]));
        }
    }

    #[test]
    fn any_frame_can_be_removed() {
        for removed in FRAMES {
            let mut frames = batch();
            frames.retain_mut(|frame| frame.bytes != removed.bytes);
            assert!(frames.iter().eq(FRAMES.into_iter().filter(|frame| *frame != removed)));
        }
    }

    #[test]
    fn truncated_batch_has_its_complete_frames() {
        let whole = batch();
        assert_eq!((whole.count(), whole.frame_bytes()), (3, 14));
        for len in 0..whole.as_bytes().len() {
            let frames = Frames::from_bytes(whole.as_bytes()[..len].to_vec());
            let count = usize::from(len >= 11) + usize::from(len >= 17);
            assert!(frames.iter().eq(FRAMES.into_iter().take(count)), "{len}");
        }
        assert_eq!(Frames::from_bytes([0xff; 64].into()).count(), 0);
    }
}
