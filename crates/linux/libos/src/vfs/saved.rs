//! What of the tree is on volumes: which files, and what has changed in them since it was last written down.
//!
//! Invariant: whoever changes a file marks it here, more rather than less; what is written is what there is when it is
//! written. So a change that is marked twice, or undone, does no harm. What a program writes to a shared mapping nobody
//! sees: the pages of such files are compared with what they were ([`Libos::look_at_mapped`]).
//!
//! A file's number says which volume it is on. Not here: when changes are written, and how (`crate::volume`).

use super::contents::Contents;
use super::{Body, Device, Folder, Ino, Inode, ROOT, S_IFDIR, S_IFMT, S_IFSOCK, Vfs};
use crate::backend::Backend;
use crate::kernel::{Libos, Volume};
use crate::map::{Kind, PAGE};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use pollux_volume::{Meta, Payload, Record, Tree};

/// Where a volume's number begins in a file's.
const VOLUME_SHIFT: u32 = 48;
/// Bytes of one record with content.
const DATA_BYTES: usize = 256 << 10;
/// Bytes of one transaction of a base, about.
const BASE_BYTES: usize = 1 << 20;

/// The volume that a file is on.
pub(crate) fn volume_of(ino: Ino) -> Option<usize> {
    ((ino >> VOLUME_SHIFT) as usize).checked_sub(1)
}

/// A file's number on its volume; of other files their own.
pub(crate) fn id_of(ino: Ino) -> u64 {
    ino & ((1 << VOLUME_SHIFT) - 1)
}

fn ino_of(volume: usize, id: u64) -> Ino {
    (volume as u64 + 1) << VOLUME_SHIFT | id
}

/// What `st_dev` says of files on a volume.
pub(super) fn device(volume: usize) -> u64 {
    volume as u64 + 16
}

/// Whether a volume begins here.
pub(crate) fn is_mount_point(ino: Ino) -> bool {
    volume_of(ino).is_some() && id_of(ino) == pollux_volume::ROOT
}

/// What has changed in a file.
#[derive(Clone, Debug)]
struct Change {
    /// The least size that it has had meanwhile.
    kept: u64,
    /// Bytes that were written: first, and the first one behind.
    data: BTreeMap<u64, u64>,
    /// Names of a folder.
    names: BTreeSet<Vec<u8>>,
}

impl Default for Change {
    fn default() -> Self {
        Self { kept: u64::MAX, data: BTreeMap::new(), names: BTreeSet::new() }
    }
}

impl Change {
    fn write(&mut self, mut range: Range<u64>) {
        while let Some((&start, &end)) = self.data.range(..=range.end).next_back()
            && end >= range.start
        {
            self.data.remove(&start);
            range = start.min(range.start)..end.max(range.end);
        }
        if !range.is_empty() {
            self.data.insert(range.start, range.end);
        }
    }
}

/// What has changed in a volume.
#[derive(Clone, Debug, Default)]
pub(crate) struct Changes {
    files: BTreeMap<u64, Change>,
    /// Bytes that were written, about.
    bytes: u64,
}

impl Changes {
    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Both together.
    pub(crate) fn add(&mut self, more: &Self) {
        self.bytes += more.bytes;
        for (&id, change) in &more.files {
            let file = self.files.entry(id).or_default();
            file.kept = file.kept.min(change.kept);
            change.data.iter().for_each(|(&start, &end)| file.write(start..end));
            file.names.extend(change.names.iter().cloned());
        }
    }
}

/// A volume's part of the tree.
#[derive(Debug, Default)]
pub(crate) struct Saved {
    /// The next file's number.
    next: u64,
    pub(crate) changes: Changes,
    /// What the disk knows of each file.
    known: BTreeMap<u64, Meta>,
    /// Files that programs may write to by memory, with checksums of their pages.
    mapped: BTreeMap<u64, Vec<u64>>,
    /// Pages that it has, one more for each file, and how many it may have.
    pub(crate) pages: u64,
    pub(crate) pages_max: u64,
    /// What the root image has where the volume is: a new volume begins with it.
    covered: Ino,
}

impl Saved {
    /// Whether something may have to be written.
    pub(crate) fn may_differ(&self) -> bool {
        !self.changes.is_empty() || !self.mapped.is_empty()
    }

    /// Whether so much has changed that whoever writes more waits.
    pub(crate) fn is_flooded(&self) -> bool {
        self.changes.bytes > crate::volume::CHANGED_BYTES_MAX
    }
}

/// How far a base has come.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cursor {
    id: u64,
    /// The file itself has been written, and its content up to here.
    done: Option<u64>,
}

impl Vfs {
    /// Makes the folder where a volume will be.
    pub(super) fn prepare(&mut self, volume: &Volume, now_ns: u64) -> Option<()> {
        let index = self.volumes.len();
        let parts: Vec<&[u8]> =
            volume.at.split(|&byte| byte == b'/').filter(|part| !part.is_empty()).collect();
        let covered = super::image::folders(self, &parts, now_ns).ok()?;
        let ino = ino_of(index, pollux_volume::ROOT);
        let (name, above) = parts.split_last()?;
        let above = super::image::folders(self, above, now_ns).ok()?;
        let old = self.inodes.get(&covered)?;
        let body = Body::Folder(Folder { parent: above, ..Folder::default() });
        let point = Inode { nlink: 2, holds: 0, body, times: old.times, ..*old };
        self.inodes.insert(ino, point);
        self.folder_mut(above).ok()?.entries.get_mut(*name)?.ino = ino;
        let pages_max = pollux_volume::capacity(volume.bytes) / PAGE;
        self.volumes.push(Saved { next: 2, pages: 1, pages_max, covered, ..Saved::default() });
        Some(())
    }

    /// What has changed in a file, for who changes it. `None`: it is on no volume.
    fn change(&mut self, ino: Ino) -> Option<&mut Change> {
        let saved = self.volumes.get_mut(volume_of(ino)?)?;
        Some(saved.changes.files.entry(id_of(ino)).or_default())
    }

    /// What is known of a file may have changed.
    pub(crate) fn mark(&mut self, ino: Ino) {
        let _ = self.change(ino);
    }

    pub(super) fn mark_name(&mut self, folder: Ino, name: &[u8]) {
        if let Some(change) = self.change(folder) {
            change.names.insert(name.to_vec());
        }
    }

    pub(super) fn mark_data(&mut self, ino: Ino, range: Range<u64>) {
        if volume_of(ino).is_some() {
            let bytes = range.end - range.start;
            self.change(ino).into_iter().for_each(|change| change.write(range.clone()));
            let saved = volume_of(ino).and_then(|volume| self.volumes.get_mut(volume));
            saved.into_iter().for_each(|saved| saved.changes.bytes += bytes);
        }
    }

    pub(super) fn mark_size(&mut self, ino: Ino, size: u64) {
        if let Some(change) = self.change(ino) {
            change.kept = change.kept.min(size);
        }
    }

    /// A file has other pages than before.
    pub(super) fn count(&mut self, ino: Ino, before: u64, after: u64) {
        if let Some(saved) = volume_of(ino).and_then(|volume| self.volumes.get_mut(volume)) {
            saved.pages = (saved.pages + after).saturating_sub(before);
        }
    }

    /// How many pages a file may still get.
    pub(super) fn room(&self, ino: Ino) -> u64 {
        let left = |max: u64, pages: u64| max.saturating_sub(pages);
        let volume = volume_of(ino).and_then(|volume| self.volumes.get(volume));
        left(self.pages_max, self.pages)
            .min(volume.map_or(u64::MAX, |saved| left(saved.pages_max, saved.pages)))
    }

    /// A number for a new file that is to be on the same volume as another, if that is on one.
    pub(super) fn number_beside(&mut self, other: Ino) -> Option<Ino> {
        let index = volume_of(other)?;
        let saved = self.volumes.get_mut(index)?;
        saved.next += 1;
        saved.pages += 1;
        Some(ino_of(index, saved.next - 1))
    }

    /// Puts what a volume holds into the tree. `Err`: it does not fit.
    pub(crate) fn fill(&mut self, index: usize, tree: Tree) -> Result<(), &'static str> {
        let Some(saved) = self.volumes.get_mut(index) else { return Err("there is no such volume") };
        if tree.nodes.is_empty() {
            return self.adopt(index);
        }
        saved.next = tree.next;
        saved.known = tree.nodes.iter().map(|(&id, node)| (id, node.meta.clone())).collect();
        saved.pages = tree.pages + tree.nodes.len() as u64;
        self.pages += tree.pages;
        if self.pages > self.pages_max {
            return Err("it holds more than half of the machine's memory, which is what files may have");
        }
        let mut names = Vec::new();
        for (id, node) in tree.nodes {
            let Meta { mode, uid, gid, times, size, target } = node.meta;
            let body = match mode & S_IFMT {
                S_IFDIR => Body::Folder(Folder::default()),
                super::S_IFREG => Body::File(Contents::of_pages(size, node.pages)),
                super::S_IFLNK => Body::Link(target),
                super::S_IFIFO => Body::Pipe(None),
                S_IFSOCK => Body::Socket,
                _ => Body::Device(Device::of(size)),
            };
            names.extend(node.entries.into_iter().map(|(name, to)| (id, name, to)));
            self.settle_in(
                index,
                id,
                Inode { mode, uid, gid, nlink: 0, holds: 0, times, named: (0, 0), body },
            );
        }
        self.name_all(index, names);
        Ok(())
    }

    /// A file of a volume takes its place; the volume's own folder may be in use already.
    fn settle_in(&mut self, index: usize, id: u64, mut inode: Inode) {
        let ino = ino_of(index, id);
        inode.nlink = u32::from(inode.kind() == S_IFDIR);
        if let (Some(point), Body::Folder(folder)) = (self.inodes.get(&ino), &mut inode.body) {
            (inode.nlink, inode.holds) = (point.nlink, point.holds);
            folder.parent = self.folder(ino).map_or(ROOT, |point| point.parent);
        }
        self.inodes.insert(ino, inode);
    }

    fn name_all(&mut self, index: usize, names: Vec<(u64, Vec<u8>, u64)>) {
        for (folder, name, id) in names {
            let (folder, ino) = (ino_of(index, folder), ino_of(index, id));
            let Some(child) = self.inodes.get_mut(&ino) else { continue };
            child.nlink += 1;
            if let Body::Folder(child) = &mut child.body {
                child.parent = folder;
                self.inodes.get_mut(&folder).into_iter().for_each(|folder| folder.nlink += 1);
            }
            if let Some(Inode { body: Body::Folder(into), .. }) = self.inodes.get_mut(&folder) {
                into.add(name, ino);
                let named = (folder, into.next);
                self.inodes.entry(ino).and_modify(|child| child.named = named);
            }
        }
    }

    /// A new volume for which the root image has nothing belongs to who the machine's program runs as, who could not write to
    /// it otherwise.
    pub(crate) fn give_new_volumes(&mut self, uid: u32, gid: u32) {
        for covered in self.volumes.iter().map(|saved| saved.covered) {
            let Some(inode) = self.inodes.get_mut(&covered) else { continue };
            let is_empty = matches!(&inode.body, Body::Folder(folder) if folder.entries.is_empty());
            if is_empty && inode.uid == 0 {
                (inode.uid, inode.gid) = (uid, gid);
            }
        }
    }

    /// A new volume begins with what the root image has in its place.
    fn adopt(&mut self, index: usize) -> Result<(), &'static str> {
        let covered = self.volumes[index].covered;
        let (mut ids, mut left) =
            (BTreeMap::from([(covered, pollux_volume::ROOT)]), VecDeque::from([covered]));
        let (mut names, mut next, mut pages) = (Vec::new(), pollux_volume::ROOT + 1, 0);
        while let Some(old) = left.pop_front() {
            let Some(mut inode) = self.inodes.remove(&old) else { continue };
            let id = ids[&old];
            match &mut inode.body {
                Body::Folder(folder) => {
                    for (name, entry) in core::mem::take(folder).entries {
                        let to = *ids.entry(entry.ino).or_insert_with(|| {
                            left.push_back(entry.ino);
                            next += 1;
                            next - 1
                        });
                        self.mark_name(ino_of(index, id), &name);
                        names.push((id, name, to));
                    }
                }
                Body::File(contents) => {
                    let size = contents.size;
                    pages += contents.cost();
                    self.mark_data(ino_of(index, id), 0..size);
                }
                _ => {}
            }
            self.settle_in(index, id, inode);
            self.mark(ino_of(index, id));
        }
        self.name_all(index, names);
        let saved = &mut self.volumes[index];
        (saved.next, saved.pages) = (next, pages + ids.len() as u64);
        if saved.pages > saved.pages_max {
            Err("it is too small for what the root image has in its place")
        } else {
            Ok(())
        }
    }

    /// What the disk is told of a file.
    fn meta(inode: &Inode) -> Meta {
        let (size, target) = match &inode.body {
            Body::File(contents) => (contents.size, Vec::new()),
            Body::Link(target) => (0, target.clone()),
            Body::Device(device) => (device.number(), Vec::new()),
            _ => (0, Vec::new()),
        };
        Meta { mode: inode.mode, uid: inode.uid, gid: inode.gid, times: inode.times, size, target }
    }
}

impl Libos {
    /// Takes what has changed in a volume, as it is now; with `all`, also of files that the disk knows like this.
    pub(crate) fn write_down(
        &mut self,
        index: usize,
        changes: &Changes,
        all: bool,
        back: &mut dyn Backend,
    ) -> Payload {
        let mut payload = Payload::default();
        for (&id, change) in &changes.files {
            let ino = ino_of(index, id);
            let Some(inode) = self.vfs.inodes.get(&ino) else {
                payload.push(&Record::Gone { id });
                self.vfs.volumes[index].known.remove(&id);
                continue;
            };
            let meta = Vfs::meta(inode);
            let known = &mut self.vfs.volumes[index].known;
            if all || change.kept != u64::MAX || known.get(&id) != Some(&meta) {
                payload.push(&Record::File { id, kept: change.kept, meta: meta.clone() });
                known.insert(id, meta.clone());
            }
            if let Body::Folder(folder) = &inode.body {
                for name in &change.names {
                    payload.push(&match folder.entries.get(name) {
                        Some(entry) => Record::Name { folder: id, name, id: id_of(entry.ino) },
                        None => Record::NoName { folder: id, name },
                    });
                }
            }
            for (&start, &end) in &change.data {
                let mut at = start;
                while at < end.min(meta.size) {
                    let bytes = self.read_piece(ino, at, end.min(meta.size), back);
                    payload.push(&Record::Data { id, offset: at, bytes: &bytes });
                    at += bytes.len() as u64;
                }
            }
        }
        payload
    }

    /// A piece of a file's content, which ends at `end` at the latest.
    fn read_piece(&mut self, ino: Ino, offset: u64, end: u64, back: &mut dyn Backend) -> Vec<u8> {
        let mut bytes = vec![0; DATA_BYTES.min((end - offset) as usize)];
        // What cannot be read is zeros.
        let _ = self.read_file(ino, offset, &mut bytes, back);
        bytes
    }

    /// Changes that were not written after all.
    pub(crate) fn take_back(&mut self, index: usize, changes: &Changes) {
        let saved = &mut self.vfs.volumes[index];
        saved.changes.add(changes);
        changes.files.keys().for_each(|id| drop(saved.known.remove(id)));
        // Nobody knows any more what the disk has of them.
        saved.mapped.values_mut().for_each(Vec::clear);
    }

    /// The next part of all that is on a volume. `None`: that was all.
    pub(crate) fn write_base(
        &mut self,
        index: usize,
        cursor: &mut Cursor,
        back: &mut dyn Backend,
    ) -> Option<Payload> {
        let mut payload = Payload::default();
        while payload.len() < BASE_BYTES {
            let rest = ino_of(index, cursor.id)..ino_of(index + 1, 0);
            let Some((&ino, inode)) = self.vfs.inodes.range(rest).next() else { break };
            if cursor.id != id_of(ino) {
                *cursor = Cursor { id: id_of(ino), done: None };
            }
            let Some(done) = cursor.done else {
                payload.push(&Record::File { id: cursor.id, kept: 0, meta: Vfs::meta(inode) });
                if let Body::Folder(folder) = &inode.body {
                    for (name, entry) in &folder.entries {
                        payload.push(&Record::Name { folder: cursor.id, name, id: id_of(entry.ino) });
                    }
                }
                cursor.done = Some(0);
                continue;
            };
            let next = match &inode.body {
                Body::File(contents) => contents.next_data(done).map(|at| (at, contents.size)),
                _ => None,
            };
            *cursor = match next {
                Some((at, size)) => {
                    let bytes = self.read_piece(ino, at, size, back);
                    // Holes take no room.
                    for (offset, page) in (at..).step_by(PAGE as usize).zip(bytes.chunks(PAGE as usize)) {
                        if page.iter().any(|&byte| byte != 0) {
                            payload.push(&Record::Data { id: cursor.id, offset, bytes: page });
                        }
                    }
                    Cursor { done: Some(at + bytes.len() as u64), ..*cursor }
                }
                None => Cursor { id: cursor.id + 1, done: None },
            };
        }
        (!payload.is_empty()).then_some(payload)
    }

    /// A program may write to a file by memory from now on.
    pub(crate) fn watch_mapped(&mut self, ino: Ino, back: &mut dyn Backend) {
        let Some(saved) = volume_of(ino).and_then(|index| self.vfs.volumes.get(index)) else { return };
        if !saved.mapped.contains_key(&id_of(ino)) {
            let sums = self.sums(ino, back);
            volume_of(ino).and_then(|index| self.vfs.volumes[index].mapped.insert(id_of(ino), sums));
        }
    }

    fn sums(&mut self, ino: Ino, back: &mut dyn Backend) -> Vec<u64> {
        let size = self.vfs.stat(ino).map_or(0, |stat| stat.size);
        let mut page = [0; PAGE as usize];
        let mut sums = Vec::with_capacity(size.div_ceil(PAGE) as usize);
        for at in (0..size).step_by(PAGE as usize) {
            let read = self.read_file(ino, at, &mut page, back).unwrap_or(0);
            page[read..].fill(0);
            sums.push(pollux_volume::sum(&page));
        }
        sums
    }

    /// Marks what programs have written to files by memory.
    pub(crate) fn look_at_mapped(&mut self, index: usize, back: &mut dyn Backend) {
        let ids: Vec<u64> = self.vfs.volumes[index].mapped.keys().copied().collect();
        for id in ids {
            let ino = ino_of(index, id);
            let after = self.sums(ino, back);
            let before = self.vfs.volumes[index].mapped.get(&id).cloned().unwrap_or_default();
            for (page, sum) in after.iter().enumerate() {
                if before.get(page) != Some(sum) {
                    self.vfs.mark_data(ino, page as u64 * PAGE..(page as u64 + 1) * PAGE);
                }
            }
            let may_write = |space: &crate::map::Space| {
                space.areas.iter().any(|(_, area)| {
                    let is_it = area.file.is_some_and(|(file, _)| file == ino);
                    is_it && area.protection.write && matches!(area.kind, Kind::Shared(..))
                })
            };
            if self.spaces.values().any(may_write) {
                self.vfs.volumes[index].mapped.insert(id, after);
            } else {
                self.vfs.volumes[index].mapped.remove(&id);
            }
        }
    }
}
