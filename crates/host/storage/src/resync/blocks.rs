//! A bitmap of disk blocks, independent of the block size.

use std::ops::Range;

/// A set of block numbers.
#[derive(Clone, Debug, Default)]
pub(crate) struct BlockSet {
    words: Vec<u64>,
    len: u64,
    count: u64,
}

/// Returns a mask of the bits `from..to`. Both bounds are at most 64.
fn bit_mask(from: u64, to: u64) -> u64 {
    let low_bits = |n: u64| if n >= 64 { u64::MAX } else { (1 << n) - 1 };
    low_bits(to) & !low_bits(from)
}

impl BlockSet {
    /// Creates an empty set for the blocks `0..len`.
    pub(crate) fn new(len: u64) -> Self {
        Self { words: vec![0; len.div_ceil(64) as usize], len, count: 0 }
    }

    /// Makes room for the blocks `0..len`, unless the set has it.
    pub(crate) fn grow(&mut self, len: u64) {
        self.len = self.len.max(len);
        self.words.resize(self.len.div_ceil(64) as usize, 0);
    }

    /// Returns the number of blocks in the set.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    fn update(&mut self, blocks: Range<u64>, apply: impl Fn(u64, u64) -> u64) {
        let end = blocks.end.min(self.len);
        let mut position = blocks.start;
        while position < end {
            let word = (position / 64) as usize;
            let word_end = (position / 64 * 64 + 64).min(end);
            let mask = bit_mask(position % 64, word_end - position / 64 * 64);
            let before = self.words[word];
            self.words[word] = apply(before, mask);
            self.count = self.count + u64::from(self.words[word].count_ones()) - u64::from(before.count_ones());
            position = word_end;
        }
    }

    /// Inserts a range. Blocks past the end are ignored.
    pub(crate) fn insert(&mut self, blocks: Range<u64>) {
        self.update(blocks, |word, mask| word | mask);
    }

    pub(crate) fn remove(&mut self, blocks: Range<u64>) {
        self.update(blocks, |word, mask| word & !mask);
    }

    /// Returns the first run of consecutive members at or after `from`, limited to `max` blocks.
    pub(crate) fn next_run(&self, from: u64, max: u64) -> Option<Range<u64>> {
        self.first_run(from..self.len, max)
    }

    /// Like [`Self::next_run`], but searches only `within`.
    pub(crate) fn first_run(&self, within: Range<u64>, max: u64) -> Option<Range<u64>> {
        let limit = within.end.min(self.len);
        let start = self.find(within.start..limit, |word| word)?;
        let limit = limit.min(start.saturating_add(max));
        Some(start..self.find(start..limit, |word| !word).unwrap_or(limit))
    }

    /// Returns the first block in `within` whose bit is set after `transform` is applied to its word.
    fn find(&self, within: Range<u64>, transform: impl Fn(u64) -> u64) -> Option<u64> {
        let mut position = within.start;
        while position < within.end {
            let matches = transform(*self.words.get((position / 64) as usize)?) & bit_mask(position % 64, 64);
            if matches != 0 {
                let result = position / 64 * 64 + u64::from(matches.trailing_zeros());
                return (result < within.end).then_some(result);
            }
            position = position / 64 * 64 + 64;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resync::prng::Xorshift;
    use std::collections::BTreeSet;

    #[test]
    fn matches_btree_set_model() {
        let mut random = Xorshift(1);
        for len in [1, 63, 64, 65, 200, 1000] {
            let mut blocks = BlockSet::new(len);
            let mut expected = BTreeSet::new();
            for _ in 0..300 {
                let start = random.below(len + 5);
                let range = start..start + random.below(90);
                if random.below(2) == 0 {
                    blocks.insert(range.clone());
                    expected.extend(range.filter(|b| *b < len));
                } else {
                    blocks.remove(range.clone());
                    expected.retain(|b| !range.contains(b));
                }
                assert_eq!(blocks.count(), expected.len() as u64);
                let mut result = BTreeSet::new();
                let mut position = 0;
                while let Some(run) = blocks.next_run(position, 7) {
                    assert!(run.start >= position && run.end > run.start && run.end - run.start <= 7);
                    position = run.end;
                    result.extend(run);
                }
                assert_eq!(result, expected);
                let within = random.below(len)..random.below(len + 90);
                let first = expected.iter().find(|b| within.contains(b)).copied();
                assert_eq!(blocks.first_run(within, 3).map(|run| run.start), first);
            }
        }
    }
}
