//! The receiving half of a connection: reassembly, the window, and when to acknowledge.
//!
//! Source: RFC 9293, 3.8.6; RFC 5681, 4.2; RFC 2018, 4; RFC 2883.

use crate::net::ip::MILLISECOND;
use crate::net::tcp::buffer::Buffer;
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::ops::Range;
use serde::{Deserialize, Serialize};

/// How long an acknowledgement waits for a response to carry it.
pub(super) const ACK_DELAY: u64 = 5 * MILLISECOND;
/// The same, if the peer may be waiting for it.
const URGENT_ACK_DELAY: u64 = MILLISECOND;
/// More data than this is acknowledged at once.
const MAX_UNACKNOWLEDGED_BYTES: u64 = 128 << 10;
const MAX_BLOCKS: usize = 256;

#[derive(Default, Debug, Serialize, Deserialize)]
pub(super) struct Receiver {
    /// The readable bytes, followed by those that arrived out of order, with zeros in the gaps.
    pub(super) buffer: Buffer,
    pub(super) readable: usize,
    /// RCV.NXT.
    pub(super) next: u64,
    /// The highest right edge of the window that was advertised.
    pub(super) window_end: u64,
    pub(super) window_scale: u8,
    /// The ranges that arrived out of order, most recently changed first.
    pub(super) blocks: Vec<Range<u64>>,
    /// A range that arrived twice and is not yet reported.
    pub(super) duplicate: Option<Range<u64>>,
    fin_offset: Option<u64>,
    pub(super) has_fin: bool,
    last_acknowledged: u64,
    /// When an acknowledgement must be sent.
    pub(super) ack_at: Option<u64>,
    pub(super) is_ack_urgent: bool,
}

impl Receiver {
    pub(super) fn start(&mut self, window_scale: u8) {
        self.next = 1;
        self.last_acknowledged = 1;
        self.window_scale = window_scale;
        self.window_end = 1 + u64::from(self.initial_window());
    }

    /// Returns the window field of a SYN, which is not scaled.
    pub(super) fn initial_window(&self) -> u16 {
        self.buffer.limit().min(u16::MAX.into()) as u16
    }

    pub(super) fn acknowledge_by(&mut self, time: u64) {
        self.ack_at = Some(self.ack_at.map_or(time, |earlier| earlier.min(time)));
    }

    fn acknowledge_soon(&mut self, now: u64) {
        self.acknowledge_by(now.saturating_add(URGENT_ACK_DELAY));
        self.is_ack_urgent = true;
    }

    /// Takes the payload of a segment that starts at `start` and touches the window.
    pub(super) fn receive(&mut self, start: u64, payload: &[u8], is_last: bool, mss: u64, now: u64) {
        let end = start + payload.len() as u64;
        let room = self.buffer.limit().saturating_sub(self.readable) as u64;
        let limit = if self.buffer.is_memory_short { self.window_end.min(self.next + room) } else { self.window_end };
        let new = start.max(self.next)..end.min(limit);
        let is_in_order = start == self.next && end <= limit && self.blocks.is_empty() && !self.has_fin;
        if start < self.next {
            self.duplicate = Some(start..end.min(self.next)).filter(|range| !range.is_empty());
        }
        if !self.has_fin {
            if is_in_order && self.buffer.bytes.len() == self.readable {
                self.buffer.bytes.extend(payload);
                self.readable += payload.len();
                self.next = end;
            } else if !new.is_empty() && self.add_block(new.clone()) {
                let bytes = &payload[(new.start - start) as usize..(new.end - start) as usize];
                self.buffer.write_at(self.readable + (new.start - self.next) as usize, bytes);
            }
            if let Some(end) = self.take_block_at_next() {
                self.readable += (end - self.next) as usize;
                self.next = end;
            }
            self.fin_offset = (is_last && end <= limit).then_some(end).or(self.fin_offset);
            if self.fin_offset == Some(self.next) {
                self.has_fin = true;
                self.next += 1;
                self.blocks = Vec::new();
                self.buffer.bytes.truncate(self.readable);
                self.buffer.bytes.shrink_to_fit();
                self.window_end = self.window_end.max(self.next);
            }
        }
        match self.next - self.last_acknowledged {
            bytes if !is_in_order || bytes > MAX_UNACKNOWLEDGED_BYTES => self.acknowledge_by(now),
            bytes if bytes > mss || self.has_fin || self.window_end - self.next < mss => self.acknowledge_soon(now),
            _ => self.acknowledge_by(now.saturating_add(ACK_DELAY)),
        }
    }

    /// Returns `false` if there are too many blocks.
    fn add_block(&mut self, mut new: Range<u64>) -> bool {
        if self.blocks.iter().any(|block| block.start <= new.start && new.end <= block.end) {
            self.duplicate = Some(new.clone());
        }
        self.blocks.retain(|block| {
            let is_apart = block.end < new.start || new.end < block.start;
            if !is_apart {
                new = new.start.min(block.start)..new.end.max(block.end);
            }
            is_apart
        });
        let fits = self.blocks.len() < MAX_BLOCKS || new.start == self.next;
        if fits {
            self.blocks.insert(0, new);
        }
        fits
    }

    fn take_block_at_next(&mut self) -> Option<u64> {
        (self.blocks.first()?.start == self.next).then(|| self.blocks.remove(0).end)
    }

    pub(super) fn peek(&self, max: usize) -> VecDeque<u8> {
        self.buffer.slices(0..max.min(self.readable)).concat().into()
    }

    pub(super) fn read(&mut self, max: usize, mss: u64, now: u64) -> VecDeque<u8> {
        let len = max.min(self.readable);
        let bytes = if len == self.buffer.bytes.len() {
            core::mem::take(&mut self.buffer.bytes)
        } else {
            let bytes = self.peek(len);
            self.buffer.discard(len);
            bytes
        };
        self.readable -= len;
        // While the application keeps up with a bulk sender, the window doubles in each round trip, as the sender's does.
        if len as u64 >= mss && self.readable < self.buffer.limit() / 4 {
            self.buffer.raise_limit(self.buffer.limit() + len);
        }
        let advertised = self.window_end - self.next;
        let possible = self.free_window(mss);
        if !self.has_fin && possible > 2 * advertised && advertised < MAX_UNACKNOWLEDGED_BYTES {
            self.acknowledge_soon(now);
        }
        bytes
    }

    fn free_window(&self, mss: u64) -> u64 {
        let limit = self.buffer.limit() as u64;
        let free = limit.saturating_sub(self.readable as u64).min(u64::from(u16::MAX) << self.window_scale);
        // Small windows would make the peer send small segments.
        if free < mss.min(limit / 2) { 0 } else { free >> self.window_scale << self.window_scale }
    }

    /// Records that an acknowledgement is being sent. Returns its window field.
    pub(super) fn advertise(&mut self, mss: u64) -> u16 {
        self.window_end = self.window_end.max(self.next + self.free_window(mss));
        self.last_acknowledged = self.next;
        self.ack_at = None;
        self.is_ack_urgent = false;
        ((self.window_end - self.next) >> self.window_scale) as u16
    }
}
