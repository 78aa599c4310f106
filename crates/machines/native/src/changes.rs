//! Finds, encodes, applies and reverts the changes of a memory file, for checkpoints.
//!
//! The copy-on-write mode of snapshots also tracks the changes. Since the mode last started, a page has changed if it
//! differs from its preserved copy, or lies in a part of the file that was unused then.
//!
//! The encoding is a [`Header`], and then for each page its index in the file (u64) and 4,096 bytes; or only the index with
//! bit 63 set, for a page of zeros.

use crate::memory_file::{self, CHUNK, HEAP, HEAP_BYTES, OBJECTS, PAGE, PRESERVED, PRESERVED_FLAGS, data_ranges};
use pollux_types::{ClockRate, DiskRequest, Icount, OutputHash, VirtTime};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// The part of the file that checkpoints cover.
pub(crate) const STATE: Range<u64> = 0..HEAP + HEAP_BYTES;
/// The preserved chunks and their flags.
pub(crate) const COPIES: Range<u64> = PRESERVED..PRESERVED_FLAGS + STATE.end / CHUNK;
const ZERO_PAGE: u64 = 1 << 63;

/// The bytes of private memory and of the heap that were in use when copy-on-write started. It covers no others.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CowBounds {
    pub(crate) private_bytes: u64,
    pub(crate) heap_bytes: u64,
}

impl CowBounds {
    /// Returns the ranges that were unused. A worker may report any numbers.
    fn unused(self) -> [Range<u64>; 2] {
        let round = |bytes: u64, limit: u64| bytes.min(limit) / CHUNK * CHUNK;
        [round(self.private_bytes, OBJECTS)..OBJECTS, HEAP + round(self.heap_bytes, HEAP_BYTES)..STATE.end]
    }

    /// Adds the offsets of the pages that have changed since the start to `pages`.
    pub(crate) fn find_changes(self, file: &File, pages: &mut BTreeSet<u64>) -> io::Result<()> {
        let new = self.unused().into_iter().flat_map(|range| data_ranges(file, range));
        pages.extend(new.flat_map(|range| range.step_by(PAGE as usize)));
        for_each_overwritten(file, |offset, _| {
            pages.insert(offset);
            Ok(())
        })
    }

    /// Restores the content that the file had at the start. No worker may use the file.
    pub(crate) fn revert(self, file: &File) -> io::Result<()> {
        for_each_overwritten(file, |offset, old| write_page(file, offset, Some(old).filter(|old| !is_zero(old))))?;
        self.unused().into_iter().chain([COPIES]).try_for_each(|range| memory_file::clear(file, range))
    }
}

fn is_zero(page: &[u8]) -> bool {
    page == [0; PAGE as usize]
}

fn write_page(file: &File, offset: u64, page: Option<&[u8]>) -> io::Result<()> {
    page.map_or_else(|| memory_file::clear(file, offset..offset + PAGE), |page| file.write_all_at(page, offset))
}

/// Calls `visit` with the offset and the preserved content of each page that differs from that content.
fn for_each_overwritten(file: &File, mut visit: impl FnMut(u64, &[u8]) -> io::Result<()>) -> io::Result<()> {
    let mut flags = [0; PAGE as usize];
    let mut old = [0; CHUNK as usize];
    let mut new = [0; CHUNK as usize];
    for at in data_ranges(file, PRESERVED_FLAGS..COPIES.end).into_iter().flat_map(|range| range.step_by(PAGE as usize))
    {
        file.read_exact_at(&mut flags, at)?;
        for (chunk, _) in (at - PRESERVED_FLAGS..).zip(&flags).filter(|(_, flag)| **flag != 0) {
            file.read_exact_at(&mut old, PRESERVED + chunk * CHUNK)?;
            file.read_exact_at(&mut new, chunk * CHUNK)?;
            let pages = old.chunks(PAGE as usize).zip(new.chunks(PAGE as usize));
            let mut changed = (chunk * CHUNK..).step_by(PAGE as usize).zip(pages).filter(|(_, (old, new))| old != new);
            changed.try_for_each(|(offset, (old, _))| visit(offset, old))?;
        }
    }
    Ok(())
}

/// Returns a new memory file with these parts of `file`.
pub(crate) fn duplicate(file: &File, parts: &[Range<u64>]) -> io::Result<File> {
    let copy = memory_file::create()?;
    let mut buffer = [0; CHUNK as usize];
    for range in parts.iter().flat_map(|range| data_ranges(file, range.clone())) {
        for at in range.clone().step_by(buffer.len()) {
            let bytes = &mut buffer[..CHUNK.min(range.end - at) as usize];
            file.read_exact_at(bytes, at).and_then(|()| copy.write_all_at(bytes, at))?;
        }
    }
    Ok(copy)
}

/// Returns whether `range` may be in [`Header::freed`].
pub(crate) fn is_valid_extent(range: &Range<u64>) -> bool {
    range.start <= range.end && range.end <= STATE.end
}

/// The host process's part of the state at a checkpoint.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Header {
    /// Checkpoint 0 has all pages. Each other one has the changes since its predecessor.
    pub(crate) number: u64,
    pub(crate) steps: Icount,
    pub(crate) clock: (Icount, VirtTime, ClockRate),
    /// The wall-clock time at boot, which a step of the wall clock changes.
    pub(crate) epoch_ns: u64,
    pub(crate) console_space: u64,
    /// The size of each volume's image, which a resize changes.
    pub(crate) disk_bytes: Vec<u64>,
    pub(crate) pending_requests: Vec<DiskRequest>,
    pub(crate) output_hash: OutputHash,
    /// Parts of the file that are cleared before the pages are written.
    pub(crate) freed: Vec<Range<u64>>,
}

/// A function that fills a buffer from an offset of a memory file, within one chunk.
pub(crate) type ReadFn = fn(&File, u64, &mut [u8]) -> io::Result<()>;

/// Encodes a checkpoint.
#[derive(Default)]
pub(crate) struct Encoder {
    encoded: VecDeque<u8>,
    /// The pages that remain to be encoded.
    ranges: VecDeque<Range<u64>>,
}

impl Encoder {
    /// `ranges` are whole pages in ascending order.
    pub(crate) fn new(header: &Header, ranges: impl IntoIterator<Item = Range<u64>>) -> io::Result<Self> {
        let mut merged = VecDeque::<Range<u64>>::new();
        for range in ranges {
            match merged.back_mut() {
                Some(last) if last.end == range.start => last.end = range.end,
                _ => merged.push_back(range),
            }
        }
        Ok(Self { encoded: postcard::to_allocvec(header).map_err(io::Error::other)?.into(), ranges: merged })
    }

    /// Returns whether some pages are only in the file.
    pub(crate) fn needs_file(&self) -> bool {
        !self.ranges.is_empty()
    }

    /// Reads pages until `bytes` bytes are buffered, or no page remains.
    pub(crate) fn fill(&mut self, file: &File, read: ReadFn, bytes: usize) -> io::Result<()> {
        let mut buffer = [0; CHUNK as usize];
        while self.encoded.len() < bytes
            && let Some(Range { start, end }) = self.ranges.pop_front()
        {
            let len = (end - start).min(CHUNK - start % CHUNK);
            read(file, start, &mut buffer[..len as usize])?;
            for (index, page) in (start / PAGE..).zip(buffer[..len as usize].chunks(PAGE as usize)) {
                let (index, page) = if is_zero(page) { (index | ZERO_PAGE, &[][..]) } else { (index, page) };
                self.encoded.extend(&index.to_le_bytes());
                self.encoded.extend(page);
            }
            if start + len < end {
                self.ranges.push_front(start + len..end);
            }
        }
        Ok(())
    }

    /// Appends up to `max_pages` pages, as they were when copy-on-write started. Returns `false` at the end.
    pub(crate) fn read(&mut self, file: &File, max_pages: usize, out: &mut Vec<u8>) -> io::Result<bool> {
        let bytes = max_pages.max(1).saturating_mul(PAGE as usize);
        self.fill(file, memory_file::read_snapshot_pages, bytes)?;
        Ok(io::copy(&mut io::Read::take(&mut self.encoded, bytes as u64), out)? > 0)
    }
}

/// Removes one page from `bytes`, and returns its offset and its content unless that is zero. `None` if it is invalid.
fn take_page<'a>(bytes: &mut &'a [u8]) -> Option<(u64, Option<&'a [u8]>)> {
    let index = u64::from_le_bytes(bytes.split_off(..size_of::<u64>())?.try_into().ok()?);
    let offset = (index & !ZERO_PAGE).checked_mul(PAGE).filter(|offset| STATE.contains(offset))?;
    Some((offset, if index & ZERO_PAGE == 0 { Some(bytes.split_off(..PAGE as usize)?) } else { None }))
}

/// The pages of a valid checkpoint that remain to be written.
#[derive(Default)]
pub(crate) struct Pages {
    bytes: Vec<u8>,
    position: usize,
}

impl Pages {
    /// Checks a whole checkpoint. Returns `None` if it is invalid.
    pub(crate) fn decode(bytes: Vec<u8>) -> Option<(Header, Self)> {
        let (header, mut rest) = postcard::take_from_bytes::<Header>(&bytes).ok()?;
        let position = bytes.len() - rest.len();
        while !rest.is_empty() {
            take_page(&mut rest)?;
        }
        header.freed.iter().all(is_valid_extent).then_some((header, Self { bytes, position }))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.position == self.bytes.len()
    }

    /// Writes up to `max_pages` more pages.
    pub(crate) fn write(&mut self, file: &File, max_pages: usize) -> io::Result<()> {
        let mut rest = &self.bytes[self.position..];
        let mut pages = std::iter::from_fn(|| take_page(&mut rest)).take(max_pages);
        pages.try_for_each(|(offset, page)| write_page(file, offset, page))?;
        self.position = self.bytes.len() - rest.len();
        if self.is_empty() {
            *self = Self::default();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_cannot_reach_beyond_the_state() {
        let is_valid = |freed: Range<u64>, index: u64, len: usize| {
            let header = postcard::to_allocvec(&Header { freed: vec![freed], ..Header::default() }).expect("encode");
            Pages::decode([header, index.to_le_bytes().into(), vec![1; len]].concat()).is_some()
        };
        assert!(is_valid(STATE, 7, 4096) && is_valid(STATE, 7 | ZERO_PAGE, 0));
        assert!(!is_valid(STATE, 7, 4095) && !is_valid(STATE, 7, 4097) && !is_valid(COPIES, 7, 4096));
        assert!(!is_valid(STATE, STATE.end / PAGE, 4096) && !is_valid(STATE, u64::MAX, 0));
    }
}
