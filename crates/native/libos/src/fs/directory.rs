//! Directory listings.
//!
//! An entry keeps its offset while it exists, so a reader misses no entry when others are added or removed.
//!
//! Source: getdents(2).

use crate::abi::Errno;
use crate::context::Context;
use crate::fs::FileSystem;
use crate::fs::volume::id_of;
use crate::ids::{Ino, PID_MAX, container_of, first_pid, local_id};
use crate::node::Node;
use crate::task::Tasks;
use alloc::format;
use alloc::vec::Vec;
use linux_raw_sys::general::DT_DIR;

/// The offsets that `.` and `..` take.
const DOT_ENTRIES: u64 = 2;
/// Processes are listed last in `/proc`, at offsets that no file reaches.
const FIRST_PID_OFFSET: u64 = 1 << 62;

pub(crate) struct ListedEntry {
    /// The offset at which the listing continues after this entry.
    pub(crate) next_offset: u64,
    pub(crate) ino: u64,
    /// A `DT_*` value.
    pub(crate) kind: u8,
    pub(crate) name: Vec<u8>,
}

impl ListedEntry {
    fn directory(next_offset: u64, ino: u64, name: &[u8]) -> Self {
        Self { next_offset, ino, kind: DT_DIR as u8, name: name.to_vec() }
    }
}

impl FileSystem {
    /// Returns the entries after offset `from`: at least `count` of them, if there are that many.
    pub(crate) fn list_directory(
        &self,
        context: &Context,
        tasks: &Tasks,
        node: Node,
        from: u64,
        count: usize,
    ) -> Result<Vec<ListedEntry>, Errno> {
        let stat = self.stat(context, tasks, node)?;
        // A removed directory has no entries, not even `.`.
        if stat.nlink == 0 {
            return Err(Errno::ENOENT);
        }
        let parent = self
            .ino_of(node)
            .and_then(|ino| self.vfs.directory(ino).ok())
            .map_or(stat.ino, |directory| id_of(directory.parent));
        let mut listing =
            Vec::from([ListedEntry::directory(1, stat.ino, b"."), ListedEntry::directory(DOT_ENTRIES, parent, b"..")]);
        match node {
            Node::File(ino, _) => self.list_tree_entries(tasks, ino, from, count, &mut listing)?,
            Node::Proc(at) => {
                // Offsets derive from numeric names, so they stay stable while descriptors close during a listing.
                let parse_number = |name: &[u8]| core::str::from_utf8(name).ok()?.parse::<u64>().ok();
                let entries = self.proc_entries(tasks, at, from.saturating_sub(DOT_ENTRIES), count);
                listing.extend(entries.into_iter().enumerate().map(|(index, (name, kind))| {
                    let next_offset = parse_number(&name).unwrap_or(index as u64) + DOT_ENTRIES + 1;
                    ListedEntry { next_offset, ino: next_offset, kind, name }
                }));
                listing.sort_unstable_by_key(|entry| entry.next_offset);
            }
            Node::Open(_) => return Err(Errno::ENOTDIR),
        }
        listing.retain(|entry| entry.next_offset > from);
        Ok(listing)
    }

    fn list_tree_entries(
        &self,
        tasks: &Tasks,
        ino: Ino,
        from: u64,
        count: usize,
        listing: &mut Vec<ListedEntry>,
    ) -> Result<(), Errno> {
        let directory = self.vfs.directory(ino)?;
        for (position, entry) in directory.entries.iter_from(from.saturating_sub(DOT_ENTRIES) + 1).take(count) {
            // The `DT_*` value is the file type without its shift.
            let kind = (self.vfs.get(entry.id)?.mode >> 12) as u8;
            listing.push(ListedEntry {
                next_offset: position + DOT_ENTRIES,
                ino: id_of(entry.id),
                kind,
                name: entry.name.to_vec(),
            });
        }
        if directory.is_proc_root {
            let container = tasks.current_container();
            let first = from.saturating_sub(FIRST_PID_OFFSET).clamp(1, PID_MAX.into()) as u32;
            let pids = tasks.processes().keys_from(first_pid(container) + first - 1);
            listing.extend(pids.take_while(|&pid| container_of(pid) == container).take(count + 1).map(local_id).map(
                |pid| {
                    ListedEntry::directory(FIRST_PID_OFFSET + u64::from(pid), pid.into(), format!("{pid}").as_bytes())
                },
            ));
        }
        Ok(())
    }
}
