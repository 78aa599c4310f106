//! Counts the open files and the mappings of each inode, so that no operation has to search for them.
//!
//! Mappings are counted in pages, because splitting and merging them leaves that number as it is.

use crate::ids::Ino;
use crate::vma::Vma;
use alloc::collections::BTreeMap;
use serde::{Deserialize, Serialize};

/// The users of one regular file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Users {
    /// Open file descriptions, except those with `O_PATH`.
    pub(crate) open_files: u32,
    /// Those of them that allow writing.
    pub(crate) open_writers: u32,
    mapped_pages: u64,
    /// The pages in shared mappings that are writable, or that `mprotect` could make so.
    writable_pages: u64,
}

impl Users {
    pub(crate) fn is_mapped(self) -> bool {
        self.mapped_pages > 0
    }

    pub(crate) fn is_mapped_writable(self) -> bool {
        self.writable_pages > 0
    }

    /// Returns whether the data can change without another `open`.
    pub(crate) fn may_write(self) -> bool {
        self.open_writers > 0 || self.is_mapped_writable()
    }
}

/// The users of the files that have any.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct FileUsage(BTreeMap<Ino, Users>);

fn writable_pages(vma: &Vma, pages: u64) -> u64 {
    if vma.is_shared() && !vma.deny_write { pages } else { 0 }
}

impl FileUsage {
    pub(crate) fn of(&self, ino: Ino) -> Users {
        self.0.get(&ino).copied().unwrap_or_default()
    }

    pub(super) fn add_open_file(&mut self, ino: Ino, is_writable: bool) {
        let users = self.0.entry(ino).or_default();
        users.open_files += 1;
        users.open_writers += u32::from(is_writable);
    }

    pub(super) fn remove_open_file(&mut self, ino: Ino, is_writable: bool) {
        let users = self.0.get_mut(&ino).expect("an open file has been counted");
        users.open_files -= 1;
        users.open_writers -= u32::from(is_writable);
        if *users == Users::default() {
            self.0.remove(&ino);
        }
    }

    pub(crate) fn add_mapping(&mut self, ino: Ino, vma: &Vma, pages: u64) {
        let users = self.0.entry(ino).or_default();
        users.mapped_pages += pages;
        users.writable_pages += writable_pages(vma, pages);
    }

    pub(crate) fn remove_mapping(&mut self, ino: Ino, vma: &Vma, pages: u64) {
        let users = self.0.get_mut(&ino).expect("a mapping has been counted");
        users.mapped_pages = users.mapped_pages.checked_sub(pages).expect("its pages have been counted");
        users.writable_pages -= writable_pages(vma, pages);
        if *users == Users::default() {
            self.0.remove(&ino);
        }
    }
}
