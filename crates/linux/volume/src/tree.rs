//! The in-memory file tree that results from replaying a volume's log.
//!
//! After [`VolumeTree::prune_and_validate`], every directory entry refers to an inode, every inode is
//! reachable from [`ROOT`], and each directory has one name. No record causes a panic or exceeds the memory
//! limit.

use crate::{FileMetadata, Record, Xattrs};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;

/// Inode number of the root directory.
pub const ROOT: u64 = 1;
/// Maximum file size in bytes.
pub const MAX_FILE_SIZE: u64 = 1 << 43;
/// Maximum length of a file name in bytes.
pub const NAME_MAX: usize = 255;
const MAX_FILES: usize = 1 << 22;
/// Exclusive upper bound of inode numbers.
const ID_LIMIT: u64 = 1 << 48;
const PAGE: u64 = 4096;

/// File content by page index. Missing pages read as zeros.
pub type FilePages = BTreeMap<u64, Box<[u8; PAGE as usize]>>;

/// Zeroes a byte range, and frees the pages that it covers. Returns how many pages it freed.
pub fn punch_hole(pages: &mut FilePages, range: Range<u64>) -> u64 {
    if range.is_empty() {
        return 0;
    }
    let before = pages.len();
    let touched: Vec<u64> = pages.range(range.start / PAGE..range.end.div_ceil(PAGE)).map(|page| *page.0).collect();
    for index in touched {
        let (start, end) = (range.start.saturating_sub(index * PAGE), (range.end - index * PAGE).min(PAGE));
        if end - start == PAGE {
            pages.remove(&index);
        } else if let Some(page) = pages.get_mut(&index) {
            page[start as usize..end as usize].fill(0);
        }
    }
    (before - pages.len()) as u64
}

/// A file, directory or special file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VolumeInode {
    /// Attributes.
    pub meta: FileMetadata,
    /// Content of a regular file.
    pub pages: FilePages,
    /// Entries of a directory, mapped to inode numbers.
    pub entries: BTreeMap<Vec<u8>, u64>,
    /// Extended attributes.
    pub xattrs: Xattrs,
}

/// All files of a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeTree {
    /// Inodes by number. Empty if the volume has never been used.
    pub nodes: BTreeMap<u64, VolumeInode>,
    /// Greater than every inode number used so far.
    pub next_id: u64,
    /// Number of allocated pages.
    pub pages: u64,
    max_pages: u64,
}

impl VolumeInode {
    /// Returns whether this is a directory.
    #[must_use]
    pub fn is_directory(&self) -> bool {
        self.meta.mode >> 12 == 4
    }

    /// Returns whether this is a regular file.
    #[must_use]
    pub fn is_file(&self) -> bool {
        self.meta.mode >> 12 == 8
    }

    /// Copies content at `offset` into `to`.
    pub fn read(&self, offset: u64, to: &mut [u8]) {
        to.fill(0);
        let mut done = 0;
        while done < to.len() {
            let at = offset + done as u64;
            let page_offset = (at % PAGE) as usize;
            let len = (PAGE as usize - page_offset).min(to.len() - done);
            if let Some(page) = self.pages.get(&(at / PAGE)) {
                to[done..done + len].copy_from_slice(&page[page_offset..page_offset + len]);
            }
            done += len;
        }
    }

    /// Discards all content beyond `size`.
    fn truncate(&mut self, size: u64) {
        self.pages.split_off(&size.div_ceil(PAGE));
        if let Some(page) = self.pages.get_mut(&(size / PAGE)) {
            page[(size % PAGE) as usize..].fill(0);
        }
    }
}

impl VolumeTree {
    /// Creates an empty tree limited to `max_pages` pages.
    #[must_use]
    pub fn new(max_pages: u64) -> Self {
        Self { nodes: BTreeMap::new(), next_id: ROOT + 1, pages: 0, max_pages }
    }

    /// Applies one record.
    pub fn apply(&mut self, record: &Record<'_>) -> Result<(), &'static str> {
        match record {
            Record::File { id, kept, meta } => self.set_metadata(*id, *kept, meta),
            Record::Data { id, offset, bytes } => self.write(*id, *offset, bytes),
            Record::Link { directory, name, id } => {
                let is_valid_name = (1..=NAME_MAX).contains(&name.len()) && ![&b"."[..], b".."].contains(name);
                if !is_valid_name || name.contains(&b'/') || name.contains(&0) {
                    return Err("invalid file name");
                }
                self.directory_entries(*directory)?.insert(name.to_vec(), *id);
                Ok(())
            }
            Record::Unlink { directory, name } => {
                self.directory_entries(*directory)?.remove(*name);
                Ok(())
            }
            Record::Xattrs { id, xattrs } => {
                self.nodes.get_mut(id).ok_or("extended attributes refer to a missing inode")?.xattrs.clone_from(xattrs);
                Ok(())
            }
            Record::Hole { id, offset, len } => {
                let node = self.nodes.get_mut(id).ok_or("hole refers to a missing inode")?;
                self.pages -= punch_hole(&mut node.pages, *offset..offset.saturating_add(*len));
                Ok(())
            }
            Record::Delete { id } => {
                let removed = self.nodes.remove(id);
                self.pages -= removed.map_or(0, |node| node.pages.len() as u64);
                Ok(())
            }
        }
    }

    fn set_metadata(&mut self, id: u64, keep_bytes: u64, meta: &FileMetadata) -> Result<(), &'static str> {
        let is_valid_type = matches!(meta.mode >> 12, 1 | 2 | 4 | 6 | 8 | 10 | 12);
        if !(ROOT..ID_LIMIT).contains(&id) || !is_valid_type || meta.mode >> 12 == 8 && meta.size > MAX_FILE_SIZE {
            return Err("invalid inode number, file type or file size");
        }
        if self.nodes.len() >= MAX_FILES {
            return Err("too many files");
        }
        self.next_id = self.next_id.max(id + 1);
        let node = self.nodes.entry(id).or_default();
        if node.meta.mode != 0 && node.meta.mode >> 12 != meta.mode >> 12 {
            return Err("file type changed");
        }
        let old_page_count = node.pages.len() as u64;
        node.truncate(keep_bytes);
        self.pages -= old_page_count - node.pages.len() as u64;
        node.meta = meta.clone();
        Ok(())
    }

    /// Writes file content. The data may precede the record that extends the file size.
    fn write(&mut self, id: u64, offset: u64, bytes: &[u8]) -> Result<(), &'static str> {
        let node = self
            .nodes
            .get_mut(&id)
            .filter(|node| node.is_file())
            .ok_or("data record does not refer to a regular file")?;
        let end = offset.checked_add(bytes.len() as u64).filter(|&end| end <= MAX_FILE_SIZE);
        end.ok_or("file too large")?;
        let mut rest = bytes;
        let mut at = offset;
        while !rest.is_empty() {
            let page_offset = (at % PAGE) as usize;
            let (chunk, remainder) = rest.split_at((PAGE as usize - page_offset).min(rest.len()));
            if !node.pages.contains_key(&(at / PAGE)) {
                if self.pages >= self.max_pages {
                    return Err("content exceeds the memory limit");
                }
                self.pages += 1;
            }
            let page = node.pages.entry(at / PAGE).or_insert_with(|| Box::new([0; PAGE as usize]));
            page[page_offset..page_offset + chunk.len()].copy_from_slice(chunk);
            (rest, at) = (remainder, at + chunk.len() as u64);
        }
        Ok(())
    }

    fn directory_entries(&mut self, id: u64) -> Result<&mut BTreeMap<Vec<u8>, u64>, &'static str> {
        let directory = self.nodes.get_mut(&id).filter(|node| node.is_directory());
        directory.map(|directory| &mut directory.entries).ok_or("parent of an entry is not a directory")
    }

    /// Drops unreachable inodes and checks the invariants of the tree.
    pub fn prune_and_validate(&mut self) -> Result<(), &'static str> {
        if self.nodes.is_empty() {
            return Ok(());
        }
        if !self.nodes.get(&ROOT).is_some_and(VolumeInode::is_directory) {
            return Err("root directory is missing");
        }
        let (mut reachable, mut pending) = (BTreeSet::from([ROOT]), vec![ROOT]);
        while let Some(directory) = pending.pop() {
            for &id in self.nodes[&directory].entries.values() {
                let node = self.nodes.get(&id).ok_or("directory entry refers to a missing inode")?;
                match (reachable.insert(id), node.is_directory()) {
                    (true, true) => pending.push(id),
                    (false, true) => return Err("directory has multiple hard links"),
                    _ => {}
                }
            }
        }
        self.nodes.retain(|id, _| reachable.contains(id));
        self.nodes.values_mut().for_each(|node| node.truncate(node.meta.size));
        self.pages = self.nodes.values().map(|node| node.pages.len() as u64).sum();
        Ok(())
    }

    /// Like [`Self::prune_and_validate`] for a corrupt volume: also drops dangling entries.
    pub fn salvage(&mut self) {
        let known: BTreeSet<u64> = self.nodes.keys().copied().collect();
        self.nodes.values_mut().for_each(|node| node.entries.retain(|_, id| known.contains(id)));
        if self.prune_and_validate().is_err() {
            self.nodes.clear();
        }
    }

    /// Returns the inode number at `path`, without following symbolic links.
    #[must_use]
    pub fn lookup(&self, path: &[u8]) -> Option<u64> {
        let parts = path.split(|&byte| byte == b'/').filter(|part| !part.is_empty() && *part != b".");
        let found = parts.into_iter().try_fold(ROOT, |id, part| self.nodes.get(&id)?.entries.get(part).copied())?;
        self.nodes.contains_key(&found).then_some(found)
    }
}
