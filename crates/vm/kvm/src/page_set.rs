//! A set of page numbers, as a bitmap in the layout of KVM's dirty log.

#[derive(Clone)]
pub(crate) struct PageSet(Vec<u64>);

impl PageSet {
    /// Returns an empty set for the numbers below `pages`.
    pub(crate) fn new(pages: usize) -> Self {
        Self(vec![0; pages.div_ceil(64)])
    }

    pub(crate) fn insert_word(&mut self, index: usize, bits: u64) {
        self.0[index] |= bits;
    }

    pub(crate) fn insert(&mut self, page: u32) {
        self.insert_word(page as usize / 64, 1 << (page % 64));
    }

    pub(crate) fn remove(&mut self, page: u32) {
        self.0[page as usize / 64] &= !(1 << (page % 64));
    }

    pub(crate) fn contains(&self, page: u32) -> bool {
        self.0[page as usize / 64] >> (page % 64) & 1 == 1
    }

    pub(crate) fn clear(&mut self) {
        self.0.fill(0);
    }

    /// Returns the pages from `first` on, in ascending order.
    pub(crate) fn iter_from(&self, first: u32) -> impl Iterator<Item = u32> {
        let mut next = first;
        std::iter::from_fn(move || {
            loop {
                let bits = self.0.get(next as usize / 64)? >> (next % 64);
                if bits != 0 {
                    next += bits.trailing_zeros() + 1;
                    return Some(next - 1);
                }
                next = (next | 63) + 1;
            }
        })
    }
}
