//! The bytes of one direction of a connection. Memory is allocated as data arrives, and released as it leaves.

use alloc::collections::VecDeque;
use core::ops::Range;
use serde::{Deserialize, Serialize};

const INITIAL_LIMIT: usize = 256 << 10;
const MAX_LIMIT: usize = 4 << 20;
/// What each buffer may hold even when all connections together have used up their memory.
const GUARANTEED_BYTES: usize = 4 << 10;

#[derive(Default, Debug, Serialize, Deserialize)]
pub(super) struct Buffer {
    #[serde(with = "crate::serde_support::byte_queue")]
    pub(super) bytes: VecDeque<u8>,
    grown_limit: usize,
    /// `SO_SNDBUF` or `SO_RCVBUF`, if it was set.
    pub(super) fixed_limit: Option<usize>,
    pub(super) is_memory_short: bool,
}

impl Buffer {
    /// Returns how many bytes the buffer may hold.
    pub(super) fn limit(&self) -> usize {
        let limit = self.fixed_limit.unwrap_or(self.grown_limit).min(MAX_LIMIT);
        let limit = if self.fixed_limit.is_some() { limit } else { limit.max(INITIAL_LIMIT) };
        if self.is_memory_short { limit.min(self.bytes.capacity().max(GUARANTEED_BYTES)) } else { limit }
    }

    pub(super) fn raise_limit(&mut self, bytes: usize) {
        self.grown_limit = self.grown_limit.max(bytes);
    }

    /// Returns a range as two slices. The part of it that is beyond the end is left out.
    pub(super) fn slices(&self, range: Range<usize>) -> [&[u8]; 2] {
        let (first, second) = self.bytes.as_slices();
        let in_second = |index: usize| index.saturating_sub(first.len()).min(second.len());
        [
            &first[range.start.min(first.len())..range.end.min(first.len())],
            &second[in_second(range.start)..in_second(range.end)],
        ]
    }

    /// Stores bytes at an index. A gap before them is filled with zeros.
    pub(super) fn write_at(&mut self, index: usize, data: &[u8]) {
        if index > self.bytes.len() {
            self.bytes.resize(index, 0);
        }
        let (overlap, new) = data.split_at(data.len().min(self.bytes.len() - index));
        let (first, second) = self.bytes.as_mut_slices();
        let (to_first, to_second) = overlap.split_at(overlap.len().min(first.len().saturating_sub(index)));
        let first_index = index.min(first.len());
        let second_index = index.saturating_sub(first.len());
        first[first_index..][..to_first.len()].copy_from_slice(to_first);
        second[second_index..][..to_second.len()].copy_from_slice(to_second);
        self.bytes.extend(new);
    }

    pub(super) fn discard(&mut self, len: usize) {
        self.bytes.drain(..len);
        if self.bytes.len() <= self.bytes.capacity() / 8 {
            self.bytes.shrink_to(2 * self.bytes.len());
        }
    }
}
