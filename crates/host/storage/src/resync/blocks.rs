//! A set of blocks of a disk: one bit each.
//!
//! Not here: how long a block is.

use std::ops::Range;

/// Blocks by number.
#[derive(Clone, Debug, Default)]
pub(crate) struct Blocks {
    words: Vec<u64>,
    len: u64,
    set: u64,
}

/// The bits of a word from `from` to `to`, both at most 64.
fn bits(from: u64, to: u64) -> u64 {
    let below = |n: u64| if n >= 64 { u64::MAX } else { (1 << n) - 1 };
    below(to) & !below(from)
}

impl Blocks {
    /// None of `len` blocks.
    pub(crate) fn new(len: u64) -> Self {
        Self { words: vec![0; len.div_ceil(64) as usize], len, set: 0 }
    }

    /// How many are in it.
    pub(crate) fn count(&self) -> u64 {
        self.set
    }

    fn change(&mut self, blocks: Range<u64>, change: impl Fn(u64, u64) -> u64) {
        let end = blocks.end.min(self.len);
        let mut at = blocks.start;
        while at < end {
            let (word, until) = ((at / 64) as usize, (at / 64 * 64 + 64).min(end));
            let mask = bits(at % 64, until - at / 64 * 64);
            let before = self.words[word];
            self.words[word] = change(before, mask);
            self.set = self.set + u64::from(self.words[word].count_ones()) - u64::from(before.count_ones());
            at = until;
        }
    }

    /// Puts blocks in; those beyond the end are nobody's.
    pub(crate) fn insert(&mut self, blocks: Range<u64>) {
        self.change(blocks, |word, mask| word | mask);
    }

    /// Takes blocks out.
    pub(crate) fn remove(&mut self, blocks: Range<u64>) {
        self.change(blocks, |word, mask| word & !mask);
    }

    /// The first run of blocks at or behind `from` that are in it, no longer than `max`.
    pub(crate) fn next_run(&self, from: u64, max: u64) -> Option<Range<u64>> {
        self.first_run(from..self.len, max)
    }

    /// The same within a range: no more is looked at.
    pub(crate) fn first_run(&self, within: Range<u64>, max: u64) -> Option<Range<u64>> {
        let limit = within.end.min(self.len);
        let start = self.find(within.start..limit, |word| word)?;
        let limit = limit.min(start.saturating_add(max));
        Some(start..self.find(start..limit, |word| !word).unwrap_or(limit))
    }

    /// The first block in a range whose bit `see` shows.
    fn find(&self, within: Range<u64>, see: impl Fn(u64) -> u64) -> Option<u64> {
        let mut at = within.start;
        while at < within.end {
            let seen = see(*self.words.get((at / 64) as usize)?) & bits(at % 64, 64);
            if seen != 0 {
                let found = at / 64 * 64 + u64::from(seen.trailing_zeros());
                return (found < within.end).then_some(found);
            }
            at = at / 64 * 64 + 64;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_set_of_blocks_is_what_a_set_of_numbers_is() {
        let mut random = 0x2545_f491_4f6c_dd1d_u64;
        let mut draw = |below: u64| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            random % below
        };
        for len in [1, 63, 64, 65, 200, 1000] {
            let (mut blocks, mut wanted) = (Blocks::new(len), BTreeSet::new());
            for _ in 0..300 {
                let start = draw(len + 5);
                let range = start..start + draw(90);
                if draw(2) == 0 {
                    blocks.insert(range.clone());
                    wanted.extend(range.filter(|b| *b < len));
                } else {
                    blocks.remove(range.clone());
                    wanted.retain(|b| !range.contains(b));
                }
                assert_eq!(blocks.count(), wanted.len() as u64);
                let mut found = BTreeSet::new();
                let mut at = 0;
                while let Some(run) = blocks.next_run(at, 7) {
                    assert!(run.start >= at && run.end > run.start && run.end - run.start <= 7);
                    at = run.end;
                    found.extend(run);
                }
                assert_eq!(found, wanted);
                let within = draw(len)..draw(len + 90);
                let first = wanted.iter().find(|b| within.contains(b)).copied();
                assert_eq!(blocks.first_run(within, 3).map(|run| run.start), first);
            }
        }
    }
}
