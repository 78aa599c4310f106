//! Encodes, applies and reverts the changes of a memory file, for checkpoints. `change_tracker` finds them.
//!
//! The encoding is a [`Header`], and then for each page the bits of its index in the file from bit 30 on (u32), and the page
//! with the other bits as [`encode_page`] writes it.

use crate::change_tracker::{ChangeTracker, Page};
use crate::mapped_pages::MappedPages;
use pollux_machine::{PageChange, encode_page};
use pollux_runner_interface::memory_file::{
    self, CHUNK, CowBounds, HEAP, PAGE, PRESERVED, PRESERVED_FLAGS, STATE, data_ranges,
};
use pollux_types::{ClockRate, DiskRequest, Icount, OutputHash, VirtTime};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// The part that holds the heap.
pub(crate) const HEAP_RANGE: Range<u64> = HEAP..STATE.end;
/// The preserved chunks and their flags.
pub(crate) const COPIES: Range<u64> = PRESERVED..PRESERVED_FLAGS + STATE.end / CHUNK;
/// The bits of a page's index that [`encode_page`] takes.
const LOW_BITS: u32 = 30;
/// The pages that a digest of a checkpoint covers.
pub(crate) const SAMPLED_PAGES: usize = 128;

/// Preserves all of the heap, as a worker does before it changes a chunk. No worker may use the file.
pub(crate) fn preserve_heap(bounds: CowBounds, file: &File) -> io::Result<()> {
    let [_, unused] = bounds.unused();
    let first_flag = PRESERVED_FLAGS + HEAP / CHUNK;
    let mut flags = vec![0; ((unused.start - HEAP) / CHUNK) as usize];
    file.read_exact_at(&mut flags, first_flag)?;
    for range in data_ranges(file, HEAP..unused.start) {
        for chunk in range.start / CHUNK..range.end.div_ceil(CHUNK) {
            if flags[(chunk - HEAP / CHUNK) as usize] == 0 {
                let part = range.start.max(chunk * CHUNK)..range.end.min((chunk + 1) * CHUNK);
                copy_range(file, part.clone(), file, PRESERVED + part.start)?;
            }
        }
    }
    flags.fill(1);
    file.write_all_at(&flags, first_flag)
}

/// Restores the content that the file had when `bounds` were taken. No worker may use the file.
pub(crate) fn revert(bounds: CowBounds, file: &File) -> io::Result<()> {
    for_each_overwritten(file, |offset, old| write_page(file, offset, old))?;
    bounds.unused().into_iter().chain([COPIES]).try_for_each(|range| memory_file::clear(file, range))
}

fn write_page(file: &File, offset: u64, page: &[u8]) -> io::Result<()> {
    if page == [0; PAGE as usize] {
        memory_file::clear(file, offset..offset + PAGE)
    } else {
        file.write_all_at(page, offset)
    }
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

/// Copies `range` of `source` to `offset` in `target`.
pub(crate) fn copy_range(source: &File, range: Range<u64>, target: &File, offset: u64) -> io::Result<()> {
    let mut buffer = [0; CHUNK as usize];
    for at in range.clone().step_by(buffer.len()) {
        let bytes = &mut buffer[..CHUNK.min(range.end - at) as usize];
        source.read_exact_at(bytes, at)?;
        target.write_all_at(bytes, offset + (at - range.start))?;
    }
    Ok(())
}

/// Replaces `part` of the memory file `target` with that of `source`. Zero pages at the end of a chunk become holes.
pub(crate) fn replace_part(source: &File, target: &File, part: Range<u64>) -> io::Result<()> {
    // To overwrite a page costs less than to free it and allocate another.
    let mut hole_start = part.start;
    let mut buffer = [0; CHUNK as usize];
    for range in data_ranges(source, part.clone()) {
        for at in range.clone().step_by(buffer.len()) {
            let bytes = &mut buffer[..CHUNK.min(range.end - at) as usize];
            source.read_exact_at(bytes, at)?;
            let Some(last) = bytes.chunks(PAGE as usize).rposition(|page| page != [0; PAGE as usize]) else { continue };
            let len = bytes.len().min((last + 1) * PAGE as usize);
            memory_file::clear(target, hole_start..at)?;
            target.write_all_at(&bytes[..len], at)?;
            hole_start = at + len as u64;
        }
    }
    memory_file::clear(target, hole_start..part.end)
}

/// Returns a new memory file with these parts of `file`.
pub(crate) fn duplicate(file: &File, parts: &[Range<u64>]) -> io::Result<File> {
    let copy = memory_file::create()?;
    for part in parts {
        for range in data_ranges(file, part.clone()) {
            copy_range(file, range.clone(), &copy, range.start)?;
        }
    }
    Ok(copy)
}

/// What a replica must have to apply a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) enum Base {
    /// The checkpoint has all pages.
    #[default]
    Nothing,
    /// The previous checkpoint.
    Previous,
    /// The previous checkpoint, or the snapshot for a joining backup.
    PreviousOrSnapshot,
}

/// The host process's part of the state at a checkpoint.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) number: u64,
    pub(crate) base: Base,
    /// The runner to which the heap belongs.
    pub(crate) runner: pollux_runner_interface::runner::RunnerId,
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
    /// The offsets of the pages that the checkpoint's digest covers, if it has one of its own.
    pub(crate) sampled: Option<Vec<u64>>,
}

impl Header {
    fn is_valid(&self) -> bool {
        let sampled = self.sampled.as_deref().unwrap_or_default();
        self.freed.iter().all(|range| range.start <= range.end && range.end <= STATE.end)
            && sampled.len() <= SAMPLED_PAGES
            && sampled.iter().all(|offset| STATE.contains(offset))
    }
}

/// Where the pages of a checkpoint are read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum PageSource {
    /// In the file, so the machine must not change until all have been read.
    #[default]
    File,
    /// In the copy-on-write snapshot.
    Snapshot,
}

/// Encodes a checkpoint.
#[derive(Default)]
pub(crate) struct Encoder {
    /// The bytes from `position` on have not been taken.
    encoded: Vec<u8>,
    position: usize,
    /// The pages that remain to be encoded.
    ranges: VecDeque<Range<u64>>,
    source: PageSource,
    buffer: Vec<u8>,
}

impl Encoder {
    /// Begins the next checkpoint. `ranges` are whole pages.
    pub(crate) fn start(&mut self, header: &Header, ranges: Vec<Range<u64>>, source: PageSource) -> io::Result<()> {
        self.encoded = postcard::to_allocvec(header).map_err(io::Error::other)?;
        self.position = 0;
        self.ranges = ranges.into();
        self.source = source;
        self.buffer.resize(CHUNK as usize, 0);
        Ok(())
    }

    /// Returns whether some pages remain to be read from `source`.
    pub(crate) fn needs(&self, source: PageSource) -> bool {
        self.source == source && !self.ranges.is_empty()
    }

    /// Reads and encodes at least `count` more pages, or all.
    pub(crate) fn fill(&mut self, file: &File, tracker: &mut ChangeTracker, count: usize) -> io::Result<()> {
        let mut pages_read = 0;
        while pages_read < count
            && let Some(Range { start, end }) = self.ranges.pop_front()
        {
            let mut len = (end - start).min(CHUNK - start % CHUNK);
            let mapped_page =
                |offset: u64| if self.source == PageSource::File { tracker.mapped_page(offset) } else { None };
            let mapped = mapped_page(start);
            // One syscall reads all pages up to the next mapped one.
            let mut offsets = (PAGE..len).step_by(PAGE as usize);
            len = if mapped.is_some() {
                PAGE
            } else {
                offsets.find(|offset| mapped_page(start + offset).is_some()).unwrap_or(len)
            };
            if start + len < end {
                self.ranges.push_front(start + len..end);
            }
            pages_read += (len / PAGE) as usize;
            let bytes = &mut self.buffer[..len as usize];
            match (mapped, self.source) {
                (Some(page), _) => page.read(&mut bytes.as_chunks_mut().0[0]),
                (None, PageSource::File) => file.read_exact_at(bytes, start)?,
                (None, PageSource::Snapshot) => memory_file::read_snapshot_pages(file, start, bytes)?,
            }
            for (index, page) in (start / PAGE..).zip(bytes.as_chunks().0) {
                let mut encode = |old: Option<&mut Page>| {
                    self.encoded.extend(((index >> LOW_BITS) as u32).to_le_bytes());
                    encode_page((index % (1 << LOW_BITS)) as u32, old, page, &mut self.encoded);
                };
                match self.source {
                    PageSource::File => tracker.compare(index * PAGE, page, encode),
                    PageSource::Snapshot => encode(None),
                }
            }
        }
        Ok(())
    }

    /// Appends about `max_pages` pages to `out`. Returns `false` at the end.
    pub(crate) fn read(
        &mut self,
        file: &File,
        tracker: &mut ChangeTracker,
        max_pages: usize,
        out: &mut Vec<u8>,
    ) -> io::Result<bool> {
        if self.position == self.encoded.len() {
            self.encoded.clear();
            self.position = 0;
        }
        while self.encoded.is_empty() && !self.ranges.is_empty() {
            self.fill(file, tracker, max_pages.max(1))?;
        }
        let rest = &self.encoded[self.position..];
        let len = rest.len().min(max_pages.max(1).saturating_mul(PAGE as usize));
        out.extend_from_slice(&rest[..len]);
        self.position += len;
        if len == 0 {
            self.encoded = Vec::new();
        }
        Ok(len > 0)
    }
}

/// Removes one page from `bytes`, and returns its offset and its change. Returns `None` if it is invalid.
fn take_page<'a>(bytes: &mut &'a [u8]) -> Option<(u64, PageChange<'a>)> {
    let high_bits = u32::from_le_bytes(bytes.split_off(..size_of::<u32>())?.try_into().ok()?);
    let (change, rest) = PageChange::parse(bytes)?;
    *bytes = rest;
    let index = u64::from(high_bits) << LOW_BITS | u64::from(change.page);
    Some((index.checked_mul(PAGE).filter(|offset| STATE.contains(offset))?, change))
}

fn apply_page(file: &File, mapped: &mut MappedPages, offset: u64, change: &PageChange<'_>) -> io::Result<()> {
    if let Some(content) = change.content() {
        return write_page(file, offset, content);
    }
    // A page with a shadow on the primary probably changes again.
    let page = mapped.page(file, offset)?;
    for (index, difference) in change.changed_lines() {
        page.xor_line(index, difference);
    }
    Ok(())
}

/// Hashes the pages at `offsets`. A hole counts as zeros, and zeros count as nothing.
pub(crate) fn hash_pages(file: &File, offsets: impl Iterator<Item = u64>) -> io::Result<u64> {
    let mut hash = 0u64;
    let mut page = [0; PAGE as usize];
    for offset in offsets {
        file.read_exact_at(&mut page, offset)?;
        if page != [0; PAGE as usize] {
            hash = hash.wrapping_add(xxhash_rust::xxh3::xxh3_64_with_seed(&page, offset));
        }
    }
    Ok(hash)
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
        header.is_valid().then_some((header, Self { bytes, position }))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.position == self.bytes.len()
    }

    /// Writes up to `max_pages` more pages. `mapped` must belong to `file`.
    pub(crate) fn write(&mut self, file: &File, mapped: &mut MappedPages, max_pages: usize) -> io::Result<()> {
        let mut rest = &self.bytes[self.position..];
        let mut pages = std::iter::from_fn(|| take_page(&mut rest)).take(max_pages);
        pages.try_for_each(|(offset, change)| apply_page(file, mapped, offset, &change))?;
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
    fn replaced_part_has_the_data_and_the_holes_of_its_source() {
        let source = memory_file::create().expect("create the source");
        let target = memory_file::create().expect("create the target");
        for page in [0, 2, 4] {
            source.write_all_at(&[1; PAGE as usize], page * PAGE).expect("write the source");
        }
        memory_file::write_zeros(&source, 5 * PAGE..6 * PAGE).expect("write the source");
        target.write_all_at(&[2; 7 * PAGE as usize], 0).expect("write the target");
        replace_part(&source, &target, PAGE..6 * PAGE).expect("replace the part");
        for (page, expected) in (0..).zip([2, 0, 1, 0, 1, 0, 2]) {
            let range = page * PAGE..(page + 1) * PAGE;
            assert_eq!(data_ranges(&target, range.clone()).is_empty(), expected == 0, "page {page}");
            let mut bytes = [0; PAGE as usize];
            target.read_exact_at(&mut bytes, range.start).expect("read the target");
            assert_eq!(bytes, [expected; PAGE as usize], "page {page}");
        }
    }

    #[test]
    fn difference_turns_the_old_page_into_the_new_one() {
        let file = memory_file::create().expect("create the memory file");
        let mut page = [5; PAGE as usize];
        file.write_all_at(&page, PAGE).expect("write the page");
        let mut new = page;
        new[60..70].fill(0);
        new[PAGE as usize - 1] = 6;
        let mut encoded = Vec::new();
        encode_page(1, Some(&mut page), &new, &mut encoded);
        let (change, _) = PageChange::parse(&encoded).expect("parse the change");
        apply_page(&file, &mut MappedPages::default(), PAGE, &change).expect("apply the change");
        file.read_exact_at(&mut page, PAGE).expect("read the page");
        assert_eq!(page, new);
    }

    #[test]
    fn checkpoint_cannot_reach_beyond_the_state() {
        let is_valid = |freed: Range<u64>, index: u64, len: usize| {
            let header = postcard::to_allocvec(&Header { freed: vec![freed], ..Header::default() }).expect("encode");
            let numbers = [(index >> LOW_BITS) as u32, (index % (1 << LOW_BITS)) as u32].map(u32::to_le_bytes);
            Pages::decode([header, numbers.concat(), vec![1; len]].concat()).is_some()
        };
        assert!(is_valid(STATE, 7, 4096) && is_valid(STATE, STATE.end / PAGE - 1, 4096));
        assert!(!is_valid(STATE, 7, 4095) && !is_valid(STATE, 7, 4097) && !is_valid(COPIES, 7, 4096));
        assert!(!is_valid(STATE, STATE.end / PAGE, 4096) && !is_valid(STATE, u64::MAX, 4096));
    }
}
