//! What a volume holds, as its log says: files by number, with their names.
//!
//! Invariant: after [`Tree::settle`] every name leads to a file, every file can be reached from [`ROOT`], and a folder has one
//! name. No record makes this panic, or hold more memory than it was allowed.

use crate::{Meta, Record};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;

/// The volume's own folder.
pub const ROOT: u64 = 1;
/// The largest file.
pub const SIZE_MAX: u64 = 1 << 43;
/// Longest name.
pub const NAME_MAX: usize = 255;
/// Most files.
const FILES_MAX: usize = 1 << 22;
/// Files have lower numbers.
const IDS_END: u64 = 1 << 48;
const PAGE: u64 = 4096;

/// Pages of a file by number; those that are not there are zeros.
pub type Pages = BTreeMap<u64, Box<[u8; PAGE as usize]>>;

/// A file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Node {
    /// What is known of it.
    pub meta: Meta,
    /// Its content.
    pub pages: Pages,
    /// What a folder holds.
    pub entries: BTreeMap<Vec<u8>, u64>,
}

/// All of a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tree {
    /// By number. None: the volume has never been used.
    pub nodes: BTreeMap<u64, Node>,
    /// No file has had this number, or a higher one.
    pub next: u64,
    /// Pages that there are.
    pub pages: u64,
    pages_max: u64,
}

impl Node {
    /// Whether it is a folder.
    #[must_use]
    pub fn is_folder(&self) -> bool {
        self.meta.mode >> 12 == 4
    }

    /// Whether it is a file with content.
    #[must_use]
    pub fn is_file(&self) -> bool {
        self.meta.mode >> 12 == 8
    }

    /// Copies content from `offset` on.
    pub fn read(&self, offset: u64, to: &mut [u8]) {
        to.fill(0);
        let mut done = 0;
        while done < to.len() {
            let at = offset + done as u64;
            let within = (at % PAGE) as usize;
            let len = (PAGE as usize - within).min(to.len() - done);
            if let Some(page) = self.pages.get(&(at / PAGE)) {
                to[done..done + len].copy_from_slice(&page[within..within + len]);
            }
            done += len;
        }
    }

    /// Makes zeros of all behind `size`.
    fn cut(&mut self, size: u64) {
        self.pages.split_off(&size.div_ceil(PAGE));
        if let Some(page) = self.pages.get_mut(&(size / PAGE)) {
            page[(size % PAGE) as usize..].fill(0);
        }
    }
}

impl Tree {
    /// An empty one that may have so many pages.
    #[must_use]
    pub fn new(pages_max: u64) -> Self {
        Self { nodes: BTreeMap::new(), next: ROOT + 1, pages: 0, pages_max }
    }

    /// Makes a change.
    pub fn apply(&mut self, record: &Record<'_>) -> Result<(), &'static str> {
        match record {
            Record::File { id, kept, meta } => self.set(*id, *kept, meta),
            Record::Data { id, offset, bytes } => self.write(*id, *offset, bytes),
            Record::Name { folder, name, id } => {
                let is_name = (1..=NAME_MAX).contains(&name.len()) && ![&b"."[..], b".."].contains(name);
                if !is_name || name.contains(&b'/') || name.contains(&0) {
                    return Err("a name is none");
                }
                self.folder(*folder)?.insert(name.to_vec(), *id);
                Ok(())
            }
            Record::NoName { folder, name } => {
                self.folder(*folder)?.remove(*name);
                Ok(())
            }
            Record::Gone { id } => {
                let gone = self.nodes.remove(id);
                self.pages -= gone.map_or(0, |node| node.pages.len() as u64);
                Ok(())
            }
        }
    }

    fn set(&mut self, id: u64, kept: u64, meta: &Meta) -> Result<(), &'static str> {
        let is_kind = matches!(meta.mode >> 12, 1 | 2 | 4 | 6 | 8 | 10 | 12);
        if !(ROOT..IDS_END).contains(&id) || !is_kind || meta.mode >> 12 == 8 && meta.size > SIZE_MAX {
            return Err("a file is of no kind, or too large");
        }
        if self.nodes.len() >= FILES_MAX {
            return Err("there are too many files");
        }
        self.next = self.next.max(id + 1);
        let node = self.nodes.entry(id).or_default();
        if node.meta.mode != 0 && node.meta.mode >> 12 != meta.mode >> 12 {
            return Err("a file has become one of another kind");
        }
        let before = node.pages.len() as u64;
        node.cut(kept);
        self.pages -= before - node.pages.len() as u64;
        node.meta = meta.clone();
        Ok(())
    }

    /// Content may come before the file is said to be so long.
    fn write(&mut self, id: u64, offset: u64, bytes: &[u8]) -> Result<(), &'static str> {
        let node =
            self.nodes.get_mut(&id).filter(|node| node.is_file()).ok_or("content belongs to no file")?;
        let end = offset.checked_add(bytes.len() as u64).filter(|&end| end <= SIZE_MAX);
        end.ok_or("a file is too large")?;
        let mut rest = bytes;
        let mut at = offset;
        while !rest.is_empty() {
            let within = (at % PAGE) as usize;
            let (now, later) = rest.split_at((PAGE as usize - within).min(rest.len()));
            if !node.pages.contains_key(&(at / PAGE)) {
                if self.pages >= self.pages_max {
                    return Err("it holds more than there is memory for");
                }
                self.pages += 1;
            }
            let page = node.pages.entry(at / PAGE).or_insert_with(|| Box::new([0; PAGE as usize]));
            page[within..within + now.len()].copy_from_slice(now);
            (rest, at) = (later, at + now.len() as u64);
        }
        Ok(())
    }

    fn folder(&mut self, id: u64) -> Result<&mut BTreeMap<Vec<u8>, u64>, &'static str> {
        let folder = self.nodes.get_mut(&id).filter(|node| node.is_folder());
        folder.map(|folder| &mut folder.entries).ok_or("a name is in no folder")
    }

    /// Lets go what has no name, and looks whether all is as it should be.
    pub fn settle(&mut self) -> Result<(), &'static str> {
        if self.nodes.is_empty() {
            return Ok(());
        }
        if !self.nodes.get(&ROOT).is_some_and(Node::is_folder) {
            return Err("it has no folder of its own");
        }
        let (mut seen, mut left) = (BTreeSet::from([ROOT]), vec![ROOT]);
        while let Some(folder) = left.pop() {
            for &id in self.nodes[&folder].entries.values() {
                let node = self.nodes.get(&id).ok_or("a name leads to no file")?;
                match (seen.insert(id), node.is_folder()) {
                    (true, true) => left.push(id),
                    (false, true) => return Err("a folder has two names"),
                    _ => {}
                }
            }
        }
        self.nodes.retain(|id, _| seen.contains(id));
        self.nodes.values_mut().for_each(|node| node.cut(node.meta.size));
        self.pages = self.nodes.values().map(|node| node.pages.len() as u64).sum();
        Ok(())
    }

    /// The same of what is left of a damaged volume: names that lead nowhere are let go, too.
    pub fn mend(&mut self) {
        let known: BTreeSet<u64> = self.nodes.keys().copied().collect();
        self.nodes.values_mut().for_each(|node| node.entries.retain(|_, id| known.contains(id)));
        if self.settle().is_err() {
            self.nodes.clear();
        }
    }

    /// What a path leads to; symbolic links are not followed.
    #[must_use]
    pub fn find(&self, path: &[u8]) -> Option<u64> {
        let parts = path.split(|&byte| byte == b'/').filter(|part| !part.is_empty() && *part != b".");
        let found =
            parts.into_iter().try_fold(ROOT, |id, part| self.nodes.get(&id)?.entries.get(part).copied())?;
        self.nodes.contains_key(&found).then_some(found)
    }
}
