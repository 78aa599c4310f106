//! `inotify`: news of files that change.
//!
//! Invariant: what nobody reads is bounded, and its loss is told (`IN_Q_OVERFLOW`).
//!
//! Source: inotify(7). Unlike Linux, a folder hears of a file's content under the file's newest name alone, and only while
//! that name is there.

use crate::errno::Errno;
use crate::file::{Kind, O_CLOEXEC, O_NONBLOCK, Ready};
use crate::kernel::Libos;
use crate::table::Table;
use crate::turn::{Answer, Turn};
use crate::vfs::{Ino, Node};
use crate::waits::Key;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

pub(crate) const ACCESS: u32 = 1;
pub(crate) const MODIFY: u32 = 2;
pub(crate) const ATTRIB: u32 = 4;
pub(crate) const CLOSE_WRITE: u32 = 8;
pub(crate) const CLOSE_NOWRITE: u32 = 0x10;
pub(crate) const OPEN: u32 = 0x20;
const MOVED_FROM: u32 = 0x40;
const MOVED_TO: u32 = 0x80;
pub(crate) const CREATE: u32 = 0x100;
pub(crate) const DELETE: u32 = 0x200;
const DELETE_SELF: u32 = 0x400;
const MOVE_SELF: u32 = 0x800;
const EVENTS: u32 = 0xfff;
const Q_OVERFLOW: u32 = 0x4000;
const IGNORED: u32 = 0x8000;
const ONLYDIR: u32 = 0x100_0000;
const DONT_FOLLOW: u32 = 0x200_0000;
const MASK_CREATE: u32 = 0x1000_0000;
const MASK_ADD: u32 = 0x2000_0000;
const ISDIR: u32 = 0x4000_0000;
const ONESHOT: u32 = 0x8000_0000;

/// Of a machine.
const INSTANCES_MAX: usize = 128;
const WATCHES_MAX: usize = 1 << 18;
/// Of one instance: Linux's 16,384 events, if their names are short.
const QUEUED_BYTES_MAX: usize = 512 << 10;

#[derive(Default)]
struct Instance {
    watched: BTreeMap<u32, Ino>,
    last_number: u32,
    /// Each as `struct inotify_event`.
    queue: VecDeque<Vec<u8>>,
    bytes: usize,
}

#[derive(Clone, Copy)]
struct Watch {
    number: u32,
    mask: u32,
}

#[derive(Default)]
pub(crate) struct Inotify {
    instances: Table<Instance>,
    /// By file and instance.
    watches: BTreeMap<(Ino, u32), Watch>,
    last_cookie: u32,
}

fn event(number: u32, mask: u32, cookie: u32, name: &[u8]) -> Vec<u8> {
    let room = if name.is_empty() { 0 } else { (name.len() + 1).next_multiple_of(16) };
    let mut bytes = [[number, mask, cookie, room as u32].map(u32::to_le_bytes).as_flattened(), name].concat();
    bytes.resize(16 + room, 0);
    bytes
}

impl Inotify {
    fn of(&self, ino: Ino) -> Vec<(u32, Watch)> {
        self.watches.range((ino, 0)..=(ino, u32::MAX)).map(|(&(_, id), &watch)| (id, watch)).collect()
    }

    pub(crate) fn unread(&self, id: u32) -> usize {
        self.instances.get(id).map_or(0, |instance| instance.bytes)
    }

    /// As many whole events as fit.
    pub(crate) fn read(&mut self, id: u32, max: usize) -> Result<Option<Vec<u8>>, Errno> {
        let (instance, mut taken) = (self.instances.get_mut(id).ok_or(Errno::EBADF)?, Vec::new());
        while instance.queue.front().is_some_and(|next| taken.len() + next.len() <= max) {
            taken.extend(instance.queue.pop_front().into_iter().flatten());
        }
        instance.bytes -= taken.len();
        match (taken.len(), instance.bytes) {
            (0, 0) => Ok(None),
            (0, _) => Err(Errno::EINVAL),
            _ => Ok(Some(taken)),
        }
    }

    pub(crate) fn close(&mut self, id: u32) {
        for ino in self.instances.remove(id).unwrap_or_default().watched.into_values() {
            self.watches.remove(&(ino, id));
        }
    }
}

impl Libos {
    fn queue_event(&mut self, id: u32, new: Vec<u8>) {
        let Some(instance) = self.inotify.instances.get_mut(id) else { return };
        let new = if instance.bytes < QUEUED_BYTES_MAX { new } else { event(u32::MAX, Q_OVERFLOW, 0, b"") };
        if instance.queue.back() != Some(&new) {
            instance.bytes += new.len();
            instance.queue.push_back(new);
            self.notify(Key::Watch(id), Ready::IN);
        }
    }

    fn end_watch(&mut self, id: u32, number: u32) -> Option<()> {
        let ino = self.inotify.instances.get_mut(id)?.watched.remove(&number)?;
        self.inotify.watches.remove(&(ino, id));
        self.queue_event(id, event(number, IGNORED, 0, b""));
        Some(())
    }

    fn tell_watches(&mut self, ino: Ino, mask: u32, cookie: u32, name: &[u8]) {
        for (id, watch) in
            self.inotify.of(ino).into_iter().filter(|(_, watch)| watch.mask & mask & EVENTS != 0)
        {
            self.queue_event(id, event(watch.number, mask, cookie, name));
            if watch.mask & ONESHOT != 0 {
                self.end_watch(id, watch.number);
            }
        }
    }

    fn folder_bit(&self, ino: Ino) -> u32 {
        if self.vfs.folder(ino).is_ok() { ISDIR } else { 0 }
    }

    /// Something was done with a file: who watches it, or its folder, hears of it.
    #[inline]
    pub(crate) fn tell_file(&mut self, ino: Ino, what: u32) {
        if self.inotify.watches.is_empty() {
            return;
        }
        let mask = what | self.folder_bit(ino);
        if let Some((folder, name)) = self.vfs.newest_name(ino) {
            self.tell_watches(folder, mask, 0, &name);
        }
        self.tell_watches(ino, mask, 0, b"");
    }

    /// A name of a file is made or deleted.
    pub(crate) fn tell_name(&mut self, (folder, name): (Ino, &[u8]), ino: Ino, what: u32) {
        self.tell_watches(folder, what | self.folder_bit(ino), 0, name);
    }

    /// A file has one name more, or one less.
    pub(crate) fn tell_links(&mut self, ino: Ino) {
        if self.folder_bit(ino) == 0 {
            self.tell_watches(ino, ATTRIB, 0, b"");
        }
    }

    pub(crate) fn tell_move(&mut self, from: (Ino, &[u8]), to: (Ino, &[u8]), ino: Ino) {
        self.inotify.last_cookie = self.inotify.last_cookie.wrapping_add(1).max(1);
        for ((folder, name), what) in [(from, MOVED_FROM), (to, MOVED_TO)] {
            self.tell_watches(folder, what | self.folder_bit(ino), self.inotify.last_cookie, name);
        }
        self.tell_watches(ino, MOVE_SELF, 0, b"");
    }

    /// A file has no name and no user any more.
    pub(crate) fn tell_gone(&mut self, ino: Ino) {
        self.tell_watches(ino, DELETE_SELF, 0, b"");
        for (id, watch) in self.inotify.of(ino) {
            self.end_watch(id, watch.number);
        }
    }
}

impl Turn<'_> {
    pub(crate) fn inotify(&mut self, flags: u64) -> Answer {
        if flags as u32 & !(O_CLOEXEC | O_NONBLOCK) != 0 {
            return Err(Errno::EINVAL.into());
        } else if self.os.inotify.instances.len() >= INSTANCES_MAX {
            return Err(Errno::EMFILE.into());
        }
        let id = self.os.inotify.instances.insert(Instance::default());
        Ok(self
            .open_new(Kind::Watch(id), flags as u32, b"anon_inode:inotify")
            .inspect_err(|_| self.os.inotify.close(id))?)
    }

    fn instance_of(&mut self, fd: u64) -> Result<u32, Errno> {
        if let Kind::Watch(id) = self.description(fd)?.kind { Ok(id) } else { Err(Errno::EINVAL) }
    }

    pub(crate) fn inotify_add(&mut self, fd: u64, path: u64, mask: u32) -> Answer {
        const AT_FDCWD: u64 = -100i64 as u64;
        let id = self.instance_of(fd)?;
        if mask == 0 || mask & (MASK_ADD | MASK_CREATE) == MASK_ADD | MASK_CREATE {
            return Err(Errno::EINVAL.into());
        }
        let node = self.find(AT_FDCWD, path, mask & DONT_FOLLOW == 0)?.found()?;
        if mask & ONLYDIR != 0 && !self.os.is_folder(node) {
            return Err(Errno::ENOTDIR.into());
        }
        let named = if let Node::Open(file) = node {
            self.os.files.get(file).and_then(|file| file.node)
        } else {
            Some(node)
        };
        // Of what is not in the tree there is no news, as on Linux: no file has the number 0.
        let ino =
            if let Some(Node::File(ino)) = named { self.os.may(self.pid, ino, 4).map(|()| ino)? } else { 0 };
        let Inotify { instances, watches, .. } = &mut self.os.inotify;
        if let Some(watch) = watches.get_mut(&(ino, id)) {
            if mask & MASK_CREATE != 0 {
                return Err(Errno::EEXIST.into());
            }
            watch.mask = if mask & MASK_ADD == 0 { mask } else { watch.mask | mask };
            return Ok(watch.number.into());
        }
        let instance = instances.get_mut(id).ok_or(Errno::EBADF)?;
        if watches.len() >= WATCHES_MAX || instance.last_number == i32::MAX as u32 {
            return Err(Errno::ENOSPC.into());
        }
        instance.last_number += 1;
        instance.watched.insert(instance.last_number, ino);
        watches.insert((ino, id), Watch { number: instance.last_number, mask });
        Ok(instance.last_number.into())
    }

    pub(crate) fn inotify_remove(&mut self, fd: u64, number: u32) -> Answer {
        let id = self.instance_of(fd)?;
        self.os.end_watch(id, number).ok_or(Errno::EINVAL)?;
        Ok(0)
    }
}
