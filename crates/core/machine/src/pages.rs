//! The encoding of changed pages in a checkpoint, as differences where that is shorter (Cully et al. 2008, 5.2).
//!
//! Each page starts with a little-endian `u32`: its number, with the form in the two highest bits.
//!
//! | Form | What follows |
//! |---|---|
//! | 0 | the 4,096 bytes |
//! | 1 | a `u64` with a bit for each changed line of 64 bytes, then the XOR of the old and new content of those lines |
//! | 2 | nothing: the page is zero |
//!
//! The link's compression removes the zeros of a XOR.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec;
use alloc::vec::Vec;

const PAGE: usize = pollux_types::PAGE_BYTES as usize;
/// The unit of a difference, which is a cache line.
pub const LINE_BYTES: usize = PAGE / u64::BITS as usize;
const FORM_MASK: u32 = 3 << 30;
const WHOLE: u32 = 0;
const DIFFERENCE: u32 = 1 << 30;
const ZERO: u32 = 2 << 30;
/// 32 MiB, as in the paper.
const CACHE_PAGES: usize = 8192;

/// Encodes the pages of consecutive checkpoints. By default, it writes no differences.
#[derive(Clone, Debug, Default)]
pub struct PageEncoder {
    /// The number and the last encoded content of recent pages, direct-mapped.
    cache: Vec<Option<(u32, Box<[u8; PAGE]>)>>,
    since_mark: Option<BTreeSet<u32>>,
    repeated: BTreeSet<u32>,
}

impl PageEncoder {
    /// Allows differences to the pages encoded from now on. Receivers must apply every checkpoint, and execute nothing.
    pub fn use_differences(&mut self) {
        self.cache = vec![None; CACHE_PAGES];
    }

    /// Marks the present for [`Self::rewind`], or removes the mark.
    pub fn set_mark(&mut self, is_set: bool) {
        self.since_mark = is_set.then(BTreeSet::new);
    }

    /// Makes the next checkpoint valid for a copy of the machine from any time since the mark, and removes the mark.
    pub fn rewind(&mut self) {
        self.repeated = self.since_mark.take().unwrap_or_default();
        self.cache.fill(None);
    }

    /// Returns the pages that a capture must include even if they have not changed.
    pub fn take_repeated(&mut self) -> BTreeSet<u32> {
        core::mem::take(&mut self.repeated)
    }

    /// Appends a page, whose number must be below 2^30. Appends nothing if the receivers are known to have it.
    pub fn encode(&mut self, page: u32, content: &[u8; PAGE], out: &mut Vec<u8>) {
        if let Some(pages) = &mut self.since_mark {
            _ = pages.insert(page);
        }
        match self.cache.get_mut(page as usize % CACHE_PAGES) {
            Some(Some((number, old))) if *number == page => return encode_page(page, Some(old), content, out),
            Some(Some((number, old))) => {
                *number = page;
                old.copy_from_slice(content);
            }
            Some(empty) => *empty = Some((page, Box::new(*content))),
            None => {}
        }
        encode_page(page, None, content, out);
    }
}

/// Appends a page, whose number must be below 2^30. `old` is the content that the receivers have, if it is known; it is
/// updated. Appends nothing if that equals `content`.
pub fn encode_page(page: u32, old: Option<&mut [u8; PAGE]>, content: &[u8; PAGE], out: &mut Vec<u8>) {
    if old.as_deref() == Some(content) {
        return;
    }
    let is_zero = *content == [0; PAGE];
    if let Some(old) = old {
        if !is_zero && put_difference(page, old, content, out) {
            return;
        }
        old.copy_from_slice(content);
    }
    out.extend((page | if is_zero { ZERO } else { WHOLE }).to_le_bytes());
    out.extend_from_slice(if is_zero { &[] } else { content });
}

fn line_indices(mask: u64) -> impl Iterator<Item = usize> {
    (0..PAGE / LINE_BYTES).filter(move |line| mask >> line & 1 == 1)
}

fn xor(a: &[u8; LINE_BYTES], b: &[u8; LINE_BYTES]) -> [u8; LINE_BYTES] {
    core::array::from_fn(|index| a[index] ^ b[index])
}

/// Appends the difference and updates `old`. Returns false, with no effect, if every line has changed.
fn put_difference(page: u32, old: &mut [u8; PAGE], new: &[u8; PAGE], out: &mut Vec<u8>) -> bool {
    let old = old.as_chunks_mut::<LINE_BYTES>().0;
    let new = new.as_chunks::<LINE_BYTES>().0;
    let differs = |line: usize| xor(&old[line], &new[line]).iter().fold(0, |any, byte| any | byte) != 0;
    let mask = (0..PAGE / LINE_BYTES).fold(0, |mask, line| mask | u64::from(differs(line)) << line);
    if mask != u64::MAX {
        out.extend((page | DIFFERENCE).to_le_bytes());
        out.extend(mask.to_le_bytes());
        for line in line_indices(mask) {
            out.extend_from_slice(&xor(&old[line], &new[line]));
            old[line] = new[line];
        }
    }
    mask != u64::MAX
}

/// One page from [`encode_page`].
#[derive(Clone, Copy, Debug)]
pub struct PageChange<'a> {
    /// The page's number, which the caller must check.
    pub page: u32,
    changed_lines: Option<u64>,
    bytes: &'a [u8],
}

impl<'a> PageChange<'a> {
    /// Returns the first page and the remaining bytes, or `None` if it is truncated or malformed.
    #[must_use]
    pub fn parse(bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (header, rest) = bytes.split_first_chunk().map(|(header, rest)| (u32::from_le_bytes(*header), rest))?;
        let (changed_lines, (bytes, rest)) = match header & FORM_MASK {
            WHOLE => (None, rest.split_at_checked(PAGE)?),
            ZERO => (None, (&[0; PAGE][..], rest)),
            DIFFERENCE => {
                let (mask, rest) = rest.split_first_chunk().map(|(mask, rest)| (u64::from_le_bytes(*mask), rest))?;
                (Some(mask), rest.split_at_checked(mask.count_ones() as usize * LINE_BYTES)?)
            }
            _ => return None,
        };
        Some((Self { page: header & !FORM_MASK, changed_lines, bytes }, rest))
    }

    /// Returns the page's new content, unless that depends on the old one.
    #[must_use]
    pub fn content(&self) -> Option<&'a [u8]> {
        self.changed_lines.is_none().then_some(self.bytes)
    }

    /// Returns the index of each changed line, and the XOR of its old and new content. Returns none if the page has a
    /// [`PageChange::content`].
    pub fn changed_lines(&self) -> impl Iterator<Item = (usize, &'a [u8; LINE_BYTES])> {
        line_indices(self.changed_lines.unwrap_or(0)).zip(self.bytes.as_chunks().0)
    }

    /// Turns the page's old content into the new one.
    pub fn apply(&self, content: &mut [u8; PAGE]) {
        if let Some(new) = self.content() {
            return content.copy_from_slice(new);
        }
        let lines = content.as_chunks_mut::<LINE_BYTES>().0;
        for (line, change) in self.changed_lines() {
            lines[line] = xor(&lines[line], change);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Transfers a page to `copy`, and returns its encoded length.
    fn transfer(encoder: &mut PageEncoder, page: u32, content: &[u8; PAGE], copy: &mut [u8; PAGE]) -> usize {
        let mut bytes = Vec::new();
        encoder.encode(page, content, &mut bytes);
        assert!((0..bytes.len()).all(|len| PageChange::parse(&bytes[..len]).is_none()));
        if let Some((change, rest)) = PageChange::parse(&bytes) {
            assert_eq!((change.page, rest.len()), (page, 0));
            change.apply(copy);
        }
        assert_eq!(copy, content);
        bytes.len()
    }

    #[test]
    fn each_page_takes_its_shortest_form() {
        let mut encoder = PageEncoder::default();
        let mut copy = [9; PAGE];
        let mut changed = [1; PAGE];
        changed[0] = 2;
        changed[PAGE - 1] = 3;
        let versions = [[1; PAGE], changed, changed, [4; PAGE], [0; PAGE]];
        assert_eq!(versions.map(|page| transfer(&mut encoder, 7, &page, &mut copy)), [4100, 4100, 4100, 4100, 4]);
        encoder.use_differences();
        assert_eq!(versions.map(|page| transfer(&mut encoder, 7, &page, &mut copy)), [4100, 140, 0, 4100, 4]);
        transfer(&mut encoder, 7 + CACHE_PAGES as u32, &changed, &mut [0; PAGE]);
        assert_eq!(transfer(&mut encoder, 7, &changed, &mut copy), 4100, "another page has replaced it in the cache");
    }

    #[test]
    fn rewind_serves_a_copy_from_any_time_since_the_mark() {
        let mut encoder = PageEncoder::default();
        let mut copy = [0; PAGE];
        encoder.use_differences();
        for page in [1, 2] {
            _ = transfer(&mut encoder, page, &[1; PAGE], &mut copy);
        }
        encoder.set_mark(true);
        assert_eq!(transfer(&mut encoder, 2, &[1; PAGE], &mut copy), 0);
        encoder.rewind();
        assert_eq!(encoder.take_repeated(), [2].into());
        transfer(&mut encoder, 2, &[1; PAGE], &mut [5; PAGE]);
    }
}
