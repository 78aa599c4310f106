//! A sparse array with one value for each page of a file.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::collections::btree_map::Entry;
use alloc::vec::Vec;
use core::ops::Range;
use serde::{Deserialize, Serialize};

const GROUP_PAGES: u64 = u64::BITS as u64;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Group<T> {
    /// One bit for each page that has a value.
    present: u64,
    /// Reaches at least to the last page that has a value.
    values: Vec<T>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Groups<T> {
    by_index: BTreeMap<u64, Group<T>>,
    len: u64,
}

/// Most files are small, and a volume may have millions, so the first variants avoid allocations.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
enum Pages<T> {
    #[default]
    None,
    FirstPage(T),
    FirstGroup(Box<Group<T>>),
    Any(Box<Groups<T>>),
}

/// Maps page indices to small values. A dense range costs little more than its values.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PageMap<T>(Pages<T>);

/// Returns the bits of group `index` that stand for `pages`.
fn mask(index: u64, pages: &Range<u64>) -> u64 {
    let from = |page: u64| u64::MAX.unbounded_shl(page.saturating_sub(index * GROUP_PAGES).min(GROUP_PAGES) as u32);
    from(pages.start) & !from(pages.end)
}

fn group_indices(pages: &Range<u64>) -> Range<u64> {
    pages.start / GROUP_PAGES..pages.end.max(pages.start).div_ceil(GROUP_PAGES)
}

impl<T: Copy + Default> Group<T> {
    /// Sets as many values as fit from the group's page `start` on. Returns how many of them are new.
    fn set(&mut self, start: usize, values: &mut impl ExactSizeIterator<Item = T>) -> u64 {
        let end = (start + values.len()).min(GROUP_PAGES as usize);
        if self.values.is_empty() {
            self.values.reserve_exact(end);
        }
        self.values.resize(self.values.len().max(end), T::default());
        for (old, new) in self.values[start..end].iter_mut().zip(values) {
            *old = new;
        }
        let added = mask(0, &(start as u64..end as u64)) & !self.present;
        self.present |= added;
        added.count_ones().into()
    }
}

impl<T: Copy + Default> Groups<T> {
    fn set(&mut self, mut page: u64, mut values: impl ExactSizeIterator<Item = T>) {
        while values.len() > 0 {
            let index = page / GROUP_PAGES;
            self.len += self.by_index.entry(index).or_default().set((page % GROUP_PAGES) as usize, &mut values);
            page = (index + 1) * GROUP_PAGES;
        }
    }

    fn remove(&mut self, pages: &Range<u64>) {
        let mut rest = group_indices(pages);
        while let Some((&index, _)) = self.by_index.range(rest.clone()).next()
            && let Entry::Occupied(mut group) = self.by_index.entry(index)
        {
            let removed = group.get().present & mask(index, pages);
            self.len -= u64::from(removed.count_ones());
            group.get_mut().present &= !removed;
            if group.get().present == 0 {
                group.remove();
            }
            rest.start = index + 1;
        }
    }
}

impl<T: Copy + Default> PageMap<T> {
    /// Returns the number of pages that have a value.
    #[must_use]
    pub fn len(&self) -> u64 {
        match &self.0 {
            Pages::None => 0,
            Pages::FirstPage(_) => 1,
            Pages::FirstGroup(group) => group.present.count_ones().into(),
            Pages::Any(groups) => groups.len,
        }
    }

    /// Returns whether no page has a value.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the bits and the values of a group.
    fn group(&self, index: u64) -> (u64, &[T]) {
        match &self.0 {
            Pages::FirstPage(value) if index == 0 => (1, core::slice::from_ref(value)),
            Pages::FirstGroup(group) if index == 0 => (group.present, &group.values),
            Pages::Any(groups) => groups.by_index.get(&index).map_or((0, &[]), |group| (group.present, &group.values)),
            _ => (0, &[]),
        }
    }

    /// Returns the value of a page.
    #[must_use]
    pub fn get(&self, page: u64) -> Option<T> {
        let (present, values) = self.group(page / GROUP_PAGES);
        (present >> (page % GROUP_PAGES) & 1 == 1).then(|| values[(page % GROUP_PAGES) as usize])
    }

    /// Sets the values of consecutive pages, from `page` on.
    pub fn set(&mut self, page: u64, values: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>) {
        let mut values = values.into_iter();
        if values.len() == 0 {
            return;
        }
        let end = page + values.len() as u64;
        let mut first = match core::mem::take(&mut self.0) {
            Pages::None | Pages::FirstPage(_) if end == 1 => {
                self.0 = Pages::FirstPage(values.next().unwrap_or_default());
                return;
            }
            Pages::Any(mut groups) => {
                groups.set(page, values);
                self.0 = Pages::Any(groups);
                return;
            }
            Pages::None => Box::default(),
            Pages::FirstPage(value) => Box::new(Group { present: 1, values: Vec::from([value]) }),
            Pages::FirstGroup(group) => group,
        };
        if end <= GROUP_PAGES {
            first.set(page as usize, &mut values);
            self.0 = Pages::FirstGroup(first);
            return;
        }
        let mut groups = Groups { by_index: BTreeMap::new(), len: first.present.count_ones().into() };
        if first.present != 0 {
            groups.by_index.insert(0, *first);
        }
        groups.set(page, values);
        self.0 = Pages::Any(Box::new(groups));
    }

    /// Returns the pages in a range that have a value, in order.
    pub fn range(&self, pages: Range<u64>) -> impl Iterator<Item = (u64, T)> {
        let mut groups = match &self.0 {
            Pages::Any(groups) => groups.by_index.range(group_indices(&pages)),
            _ => Default::default(),
        };
        let mut index = 0;
        let (mut bits, mut values) = if matches!(self.0, Pages::Any(_)) { (0, &[][..]) } else { self.group(0) };
        bits &= mask(0, &pages);
        core::iter::from_fn(move || {
            while bits == 0 {
                let (&next_index, group) = groups.next()?;
                index = next_index;
                bits = group.present & mask(index, &pages);
                values = &group.values;
            }
            let bit = bits.trailing_zeros();
            bits &= bits - 1;
            Some((index * GROUP_PAGES + u64::from(bit), values[bit as usize]))
        })
    }

    /// Returns the first page in a range that has no value, or the end of the range.
    #[must_use]
    pub fn first_missing(&self, pages: Range<u64>) -> u64 {
        let missing = |index| {
            let bits = !self.group(index).0 & mask(index, &pages);
            (bits != 0).then(|| index * GROUP_PAGES + u64::from(bits.trailing_zeros()))
        };
        group_indices(&pages).find_map(missing).unwrap_or(pages.end)
    }

    /// Removes the values of a range of pages.
    pub fn remove(&mut self, pages: Range<u64>) {
        match &mut self.0 {
            Pages::FirstPage(_) if pages.contains(&0) => self.0 = Pages::None,
            Pages::None | Pages::FirstPage(_) => {}
            Pages::FirstGroup(group) => group.present &= !mask(0, &pages),
            Pages::Any(groups) => groups.remove(&pages),
        }
        if self.is_empty() {
            self.0 = Pages::None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn behaves_like_an_ordered_map() {
        for (starts, lengths) in [(1, 2), (2, 3), (7, 11), (61, 11), (300, 140)] {
            compare_with_model(starts, lengths);
        }
    }

    fn compare_with_model(starts: u64, lengths: u64) {
        let mut map = PageMap::default();
        let mut model = BTreeMap::new();
        for step in 0..1000u64 {
            let [start, len] = [step * 7919 % starts, step * 104_729 % lengths];
            let pages = start..start + len;
            assert!(map.range(pages.clone()).eq(model.range(pages.clone()).map(|(page, value)| (*page, *value))));
            let missing = pages.clone().find(|page| !model.contains_key(page)).unwrap_or(pages.end);
            assert_eq!((map.first_missing(pages.clone()), map.get(start)), (missing, model.get(&start).copied()));
            if step % 3 == 0 {
                map.remove(pages.clone());
                model.retain(|page, _| !pages.contains(page));
            } else {
                map.set(start, (0..len as usize).map(|index| step + index as u64));
                model.extend(pages.zip(step..));
            }
            assert_eq!(map.len(), model.len() as u64);
        }
        map.remove(0..u64::MAX);
        assert!(matches!(map.0, Pages::None));
    }
}
