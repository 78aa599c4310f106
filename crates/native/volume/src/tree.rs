//! The in-memory file tree that results from replaying a volume's log.
//!
//! After [`VolumeTree::prune_and_validate`], every directory entry refers to an inode, every inode is
//! reachable from [`ROOT`], and each directory has one name. No record causes a panic.

use crate::{
    BLOCK_BYTES, Block, BlockMap, Checkpoint, Entries, FileMetadata, PackedMap, Record, Transaction, Xattrs,
    inode_bytes, name_bytes, xattr_bytes,
};
use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Inode number of the root directory.
pub const ROOT: u64 = 1;
/// Maximum file size in bytes.
pub const MAX_FILE_SIZE: u64 = 1 << 43;
/// Maximum length of a file name in bytes.
pub const NAME_MAX: usize = 255;
const MAX_FILES: usize = 1 << 22;
/// The width of inode numbers, which are not reused. It lasts 285 years at two million new files a second.
pub const ID_BITS: u32 = 54;

/// The parts of an inode that most files lack.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Extra {
    entries: Entries,
    xattrs: Xattrs,
}

static NO_EXTRA: Extra = Extra { entries: Entries::new(), xattrs: Xattrs::new() };

/// A file, directory or special file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct VolumeInode {
    /// Attributes.
    pub meta: FileMetadata,
    /// Content of a regular file.
    pub blocks: BlockMap,
    extra: Option<Box<Extra>>,
}

/// All files of a volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VolumeTree {
    /// Inodes by number. Empty if the volume has never been used.
    pub nodes: PackedMap<VolumeInode>,
    /// Greater than every inode number used so far.
    pub next_id: u64,
}

impl VolumeInode {
    /// Returns the entries of a directory.
    #[must_use]
    pub fn entries(&self) -> &Entries {
        &self.extra.as_deref().unwrap_or(&NO_EXTRA).entries
    }

    /// Returns the extended attributes.
    #[must_use]
    pub fn xattrs(&self) -> &Xattrs {
        &self.extra.as_deref().unwrap_or(&NO_EXTRA).xattrs
    }

    /// Moves the entries out of the inode.
    pub fn take_entries(&mut self) -> Entries {
        self.extra.as_mut().map(|extra| core::mem::take(&mut extra.entries)).unwrap_or_default()
    }

    /// Moves the extended attributes out of the inode.
    pub fn take_xattrs(&mut self) -> Xattrs {
        self.extra.as_mut().map(|extra| core::mem::take(&mut extra.xattrs)).unwrap_or_default()
    }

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
}

impl Default for VolumeTree {
    fn default() -> Self {
        Self { nodes: PackedMap::new(), next_id: ROOT + 1 }
    }
}

impl VolumeTree {
    /// Returns the pages that count against the capacity: the data, and one for each file.
    #[must_use]
    pub fn used_pages(&self) -> u64 {
        self.nodes.values().map(|node| node.blocks.len() + 1).sum()
    }

    /// Returns the bytes that count against [`crate::Geometry::max_metadata_bytes`].
    #[must_use]
    pub fn metadata_bytes(&self) -> u64 {
        let names =
            self.nodes.values().flat_map(|node| node.entries().iter_from(0)).map(|(_, entry)| name_bytes(&entry.name));
        names.chain(self.nodes.values().map(|node| inode_bytes(&node.meta.target) + xattr_bytes(node.xattrs()))).sum()
    }

    /// Returns the transactions that create this tree.
    #[must_use]
    pub fn to_transactions(&self) -> Vec<Transaction> {
        let mut checkpoint = Checkpoint::default();
        for (id, node) in self.nodes.iter() {
            checkpoint.add_inode(id, node.meta.clone(), node.xattrs());
            for (_, entry) in node.entries().iter_from(0) {
                checkpoint.add_entry(id, &entry.name, entry.id);
            }
            let mut page = 0;
            while let Some(next_page) = checkpoint.add_blocks(id, &node.blocks, page) {
                page = next_page;
            }
        }
        checkpoint.into_transactions()
    }

    /// Applies one record.
    ///
    /// Fails with the reason, and changes nothing, if the record has an invalid value, refers to an inode that is
    /// missing or of another type, or exceeds the limit for files.
    pub fn apply(&mut self, record: &Record<'_>) -> Result<(), &'static str> {
        match record {
            Record::File { id, kept, meta } => self.set_metadata(*id, *kept, meta),
            Record::Blocks { page, .. } if *page >= MAX_FILE_SIZE / BLOCK_BYTES => Err("file too large"),
            Record::Blocks { id, page, entries } => {
                self.blocks(*id).map(|blocks| blocks.set(*page, Block::decode(entries)))
            }
            Record::Link { directory, name, id } => {
                let is_valid_name = (1..=NAME_MAX).contains(&name.len()) && ![&b"."[..], b".."].contains(name);
                if !is_valid_name || name.contains(&b'/') || name.contains(&0) {
                    return Err("invalid file name");
                }
                self.directory_entries(*directory)?.insert(name, *id);
                Ok(())
            }
            Record::Unlink { directory, name } => {
                self.directory_entries(*directory)?.remove(name);
                Ok(())
            }
            Record::Xattrs { id, xattrs } => {
                let node = self.nodes.get_mut(id).ok_or("extended attributes refer to a missing inode")?;
                if node.xattrs() != xattrs {
                    node.extra.get_or_insert_default().xattrs.clone_from(xattrs);
                }
                Ok(())
            }
            Record::Hole { id, pages } => self.blocks(*id).map(|blocks| blocks.remove(pages.clone())),
            Record::Delete { id } => {
                self.nodes.remove(id);
                Ok(())
            }
        }
    }

    fn set_metadata(&mut self, id: u64, kept_pages: u64, meta: &FileMetadata) -> Result<(), &'static str> {
        let is_valid_type = matches!(meta.mode >> 12, 1 | 2 | 4 | 6 | 8 | 10 | 12);
        if !(ROOT..1 << ID_BITS).contains(&id) || !is_valid_type || (meta.mode >> 12 == 8 && meta.size > MAX_FILE_SIZE)
        {
            return Err("invalid inode number, file type or file size");
        }
        let Some(node) = self.nodes.get_mut(&id) else {
            if self.nodes.len() >= MAX_FILES {
                return Err("too many files");
            }
            self.next_id = self.next_id.max(id + 1);
            self.nodes.insert(id, VolumeInode { meta: meta.clone(), ..VolumeInode::default() });
            return Ok(());
        };
        if node.meta.mode >> 12 != meta.mode >> 12 {
            return Err("file type changed");
        }
        node.blocks.remove(kept_pages..u64::MAX);
        node.meta = meta.clone();
        Ok(())
    }

    fn blocks(&mut self, id: u64) -> Result<&mut BlockMap, &'static str> {
        let file = self.nodes.get_mut(&id).filter(|node| node.is_file());
        file.map(|file| &mut file.blocks).ok_or("data record does not refer to a regular file")
    }

    fn directory_entries(&mut self, id: u64) -> Result<&mut Entries, &'static str> {
        let directory = self.nodes.get_mut(&id).filter(|node| node.is_directory());
        directory
            .map(|directory| &mut directory.extra.get_or_insert_default().entries)
            .ok_or("parent of an entry is not a directory")
    }

    /// Drops unreachable inodes and checks the invariants of the tree.
    ///
    /// Fails with the reason, and changes nothing, if the root is not a directory, if an entry refers to a missing
    /// inode, or if a directory has several links.
    pub fn prune_and_validate(&mut self) -> Result<(), &'static str> {
        if self.nodes.is_empty() {
            return Ok(());
        }
        if !self.nodes.get(&ROOT).is_some_and(VolumeInode::is_directory) {
            return Err("root directory is missing");
        }
        let mut reachable = PackedMap::new();
        reachable.insert(ROOT, ());
        let mut pending = vec![ROOT];
        while let Some(directory) = pending.pop() {
            for id in self.nodes[&directory].entries().ids() {
                let node = self.nodes.get(&id).ok_or("directory entry refers to a missing inode")?;
                match (reachable.insert(id, ()).is_none(), node.is_directory()) {
                    (true, true) => pending.push(id),
                    (false, true) => return Err("directory has multiple hard links"),
                    _ => {}
                }
            }
        }
        for id in self.nodes.keys().filter(|id| !reachable.contains_key(id)).collect::<Vec<_>>() {
            self.nodes.remove(&id);
        }
        for node in self.nodes.values_mut() {
            node.blocks.remove(node.meta.size.div_ceil(BLOCK_BYTES)..u64::MAX);
        }
        Ok(())
    }

    /// Like [`Self::prune_and_validate`] for a corrupt volume: also drops dangling entries.
    pub fn salvage(&mut self) {
        let mut dangling = Vec::new();
        for (directory, node) in self.nodes.iter() {
            for entry in node.entries().iter().filter(|entry| !self.nodes.contains_key(&entry.id)) {
                dangling.push((directory, entry.name.clone()));
            }
        }
        for (directory, name) in dangling {
            if let Ok(entries) = self.directory_entries(directory) {
                entries.remove(&name);
            }
        }
        if self.prune_and_validate().is_err() {
            self.nodes = PackedMap::new();
        }
    }

    /// Returns the inode number at `path`, without following symbolic links.
    #[must_use]
    pub fn lookup(&self, path: &[u8]) -> Option<u64> {
        let parts = path.split(|&byte| byte == b'/').filter(|part| !part.is_empty() && *part != b".");
        let found = parts.into_iter().try_fold(ROOT, |id, part| self.nodes.get(&id)?.entries().get(part))?;
        self.nodes.contains_key(&found).then_some(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_inode_numbers_for_a_century() {
        let id = 2_000_000 * 3600 * 24 * 366 * 100;
        let mut tree = VolumeTree::default();
        let meta = FileMetadata { mode: 0o100_644, ..FileMetadata::default() };
        assert_eq!(tree.apply(&Record::File { id, kept: 0, meta }), Ok(()));
        assert_eq!(tree.next_id, id + 1);
    }
}
