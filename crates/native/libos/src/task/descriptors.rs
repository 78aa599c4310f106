//! The descriptor table of a process.
//!
//! As on Linux, two levels of bitmaps find the lowest free number: one step covers 4,096 descriptors.

use crate::ids::FileId;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

const WORD_BITS: usize = u64::BITS as usize;

/// A set of small numbers.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Bitmap(Vec<u64>);

impl Bitmap {
    fn set(&mut self, number: usize, is_set: bool) {
        let index = number / WORD_BITS;
        if index >= self.0.len() {
            self.0.resize(index + 1, 0);
        }
        self.0[index] &= !(1 << (number % WORD_BITS));
        self.0[index] |= u64::from(is_set) << (number % WORD_BITS);
    }

    /// Returns the first missing number from `first` on, if it is in the same word.
    fn first_clear_in_word(&self, first: usize) -> Option<usize> {
        let clear = !self.0.get(first / WORD_BITS).copied().unwrap_or(0) >> (first % WORD_BITS);
        (clear != 0).then(|| first + clear.trailing_zeros() as usize)
    }

    fn first_clear(&self, mut first: usize) -> usize {
        loop {
            match self.first_clear_in_word(first) {
                Some(number) => return number,
                None => first = (first + 1).next_multiple_of(WORD_BITS),
            }
        }
    }
}

/// The entries by descriptor number. It dereferences to a slice of them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct FdTable {
    entries: Vec<Option<Fd>>,
    open: Bitmap,
    /// The words of `open` in which all bits are set.
    full_words: Bitmap,
}

impl FdTable {
    /// Sets or clears the entry `fd`, and returns the previous one.
    pub(crate) fn replace(&mut self, fd: usize, entry: Option<Fd>) -> Option<Fd> {
        if fd >= self.entries.len() {
            self.entries.resize(fd + 1, None);
        }
        self.open.set(fd, entry.is_some());
        self.full_words.set(fd / WORD_BITS, self.open.0[fd / WORD_BITS] == u64::MAX);
        core::mem::replace(&mut self.entries[fd], entry)
    }

    pub(crate) fn entry_mut(&mut self, fd: usize) -> Option<&mut Fd> {
        self.entries.get_mut(fd)?.as_mut()
    }

    /// Returns the lowest free number that is at least `min`.
    pub(crate) fn lowest_free(&self, min: usize) -> usize {
        self.open
            .first_clear_in_word(min)
            .unwrap_or_else(|| self.open.first_clear(self.full_words.first_clear(min / WORD_BITS + 1) * WORD_BITS))
    }
}

impl core::ops::Deref for FdTable {
    type Target = [Option<Fd>];

    fn deref(&self) -> &[Option<Fd>] {
        &self.entries
    }
}

impl FromIterator<Fd> for FdTable {
    /// Numbers the entries from 0 on.
    fn from_iter<I: IntoIterator<Item = Fd>>(entries: I) -> Self {
        let mut table = Self::default();
        for (fd, entry) in entries.into_iter().enumerate() {
            table.replace(fd, Some(entry));
        }
        table
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Fd {
    pub(crate) file: FileId,
    pub(crate) close_on_exec: bool,
}

/// A descriptor number, and the open file that it referred to when a syscall looked it up.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ResolvedFd {
    pub(crate) fd: i32,
    pub(crate) file: FileId,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::FileId;

    #[test]
    fn finds_the_lowest_free_number() {
        let entry = Fd { file: FileId::MIN, close_on_exec: false };
        let mut table = FdTable::from_iter([entry; 8192]);
        assert_eq!(table.lowest_free(0), 8192);
        assert_eq!(table.lowest_free(9000), 9000);
        for fd in [8191, 4096, 4095, 64, 63, 5] {
            let next = table.lowest_free(0);
            table.replace(fd, None);
            assert_eq!([0, fd, fd + 1].map(|min| table.lowest_free(min)), [fd, fd, next]);
        }
        table.replace(5, Some(entry));
        assert_eq!(table.lowest_free(0), 63);
    }
}
