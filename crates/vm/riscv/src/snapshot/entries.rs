//! Incremental parser for the page entries of a snapshot section. An entry is a page number (32 bits, little-endian)
//! followed by the page's contents.

use alloc::vec::Vec;

/// Splits a section into entries, buffering at most one partial entry.
#[derive(Default)]
pub(crate) struct PageEntryParser {
    partial: Vec<u8>,
}

impl PageEntryParser {
    /// Passes each entry that ends in `bytes` to `on_entry`. `len_of` returns the content length for a page number.
    /// Returns `None` if `on_entry` does.
    pub(crate) fn push(
        &mut self,
        mut bytes: &[u8],
        len_of: impl Fn(u32) -> usize,
        mut on_entry: impl FnMut(u32, &[u8]) -> Option<()>,
    ) -> Option<()> {
        while !bytes.is_empty() {
            if self.partial.is_empty()
                && let Some((number, tail)) = bytes.split_first_chunk()
                && let number = u32::from_le_bytes(*number)
                && let Some((content, rest)) = tail.split_at_checked(len_of(number))
            {
                on_entry(number, content)?;
                bytes = rest;
                continue;
            }
            let number = |partial: &[u8]| partial.first_chunk().map(|number| u32::from_le_bytes(*number));
            let needed = 4 + number(&self.partial).map_or(0, &len_of);
            let missing = needed.saturating_sub(self.partial.len()).min(bytes.len());
            let (head, rest) = bytes.split_at(missing);
            self.partial.extend_from_slice(head);
            bytes = rest;
            if let Some(number) = number(&self.partial)
                && self.partial.len() == 4 + len_of(number)
            {
                on_entry(number, &self.partial[4..])?;
                self.partial.clear();
            }
        }
        Some(())
    }

    /// Returns whether the input so far ends at an entry boundary.
    pub(crate) fn is_complete(&self) -> bool {
        self.partial.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_reassembled_from_any_chunking() {
        let len_of = |number: u32| number as usize % 10;
        let input: Vec<u8> = [3u32, 10, 7, 20, 9]
            .iter()
            .flat_map(|&n| n.to_le_bytes().into_iter().chain((0..len_of(n)).map(move |i| (n as usize + i) as u8)))
            .collect();
        let read = |chunk_len: usize| {
            let mut entries = PageEntryParser::default();
            let mut parsed = Vec::new();
            for bytes in input.chunks(chunk_len) {
                let on_entry = |number: u32, content: &[u8]| {
                    parsed.push((number, content.to_vec()));
                    Some(())
                };
                entries.push(bytes, len_of, on_entry).expect("parse the entries");
            }
            assert!(entries.is_complete());
            parsed
        };
        assert_eq!(read(input.len()).iter().map(|entry| entry.0).collect::<Vec<_>>(), [3, 10, 7, 20, 9]);
        for chunk_len in 1..input.len() {
            assert_eq!(read(chunk_len), read(input.len()), "in chunks of {chunk_len}");
        }
        let mut entries = PageEntryParser::default();
        entries.push(&input[..5], len_of, |_, _| Some(())).expect("parse the entries");
        assert!(!entries.is_complete());
    }
}
