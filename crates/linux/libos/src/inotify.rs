//! `inotify`: file change notifications.
//!
//! Event queues are bounded, and overflow is reported as `IN_Q_OVERFLOW`.
//!
//! Source: inotify(7). Unlike on Linux, a directory watch reports content changes only under the file's most
//! recent name, and only while that name exists.

use crate::context::{SyscallContext, SyscallResult};
use crate::errno::Errno;
use crate::file::{FileKind, O_CLOEXEC, O_NONBLOCK, Readiness};
use crate::kernel::Libos;
use crate::table::Table;
use crate::vfs::{Ino, Node};
use crate::wait_queue::WaitKey;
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

/// Limits per machine.
const MAX_INSTANCES: usize = 128;
const MAX_WATCHES: usize = 1 << 18;
/// Limit per instance. It equals Linux's 16,384 events if names are short.
const MAX_QUEUED_BYTES: usize = 512 << 10;

#[derive(Default)]
struct Instance {
    watched: BTreeMap<u32, Ino>,
    last_wd: u32,
    /// Encoded `struct inotify_event`s.
    queue: VecDeque<Vec<u8>>,
    bytes: usize,
}

#[derive(Clone, Copy)]
struct Watch {
    wd: u32,
    mask: u32,
}

#[derive(Default)]
pub(crate) struct Inotify {
    instances: Table<Instance>,
    /// Keyed by inode and instance.
    watches: BTreeMap<(Ino, u32), Watch>,
    last_cookie: u32,
}

fn encode_event(wd: u32, mask: u32, cookie: u32, name: &[u8]) -> Vec<u8> {
    let padded_len = if name.is_empty() { 0 } else { (name.len() + 1).next_multiple_of(16) };
    let mut bytes = [[wd, mask, cookie, padded_len as u32].map(u32::to_le_bytes).as_flattened(), name].concat();
    bytes.resize(16 + padded_len, 0);
    bytes
}

impl Inotify {
    fn watches_of(&self, ino: Ino) -> Vec<(u32, Watch)> {
        self.watches.range((ino, 0)..=(ino, u32::MAX)).map(|(&(_, id), &watch)| (id, watch)).collect()
    }

    pub(crate) fn queued_bytes(&self, id: u32) -> usize {
        self.instances.get(id).map_or(0, |instance| instance.bytes)
    }

    /// Dequeues as many complete events as fit in `max` bytes.
    pub(crate) fn read(&mut self, id: u32, max: usize) -> Result<Option<Vec<u8>>, Errno> {
        let (instance, mut events) = (self.instances.get_mut(id).ok_or(Errno::EBADF)?, Vec::new());
        while instance.queue.front().is_some_and(|next| events.len() + next.len() <= max) {
            events.extend(instance.queue.pop_front().into_iter().flatten());
        }
        instance.bytes -= events.len();
        match (events.len(), instance.bytes) {
            (0, 0) => Ok(None),
            (0, _) => Err(Errno::EINVAL),
            _ => Ok(Some(events)),
        }
    }

    pub(crate) fn close(&mut self, id: u32) {
        for ino in self.instances.remove(id).unwrap_or_default().watched.into_values() {
            self.watches.remove(&(ino, id));
        }
    }
}

impl Libos {
    fn queue_event(&mut self, id: u32, event: Vec<u8>) {
        let Some(instance) = self.inotify.instances.get_mut(id) else { return };
        let event = if instance.bytes < MAX_QUEUED_BYTES { event } else { encode_event(u32::MAX, Q_OVERFLOW, 0, b"") };
        if instance.queue.back() != Some(&event) {
            instance.bytes += event.len();
            instance.queue.push_back(event);
            self.notify(WaitKey::Inotify(id), Readiness::IN);
        }
    }

    fn remove_watch(&mut self, id: u32, wd: u32) -> Option<()> {
        let ino = self.inotify.instances.get_mut(id)?.watched.remove(&wd)?;
        self.inotify.watches.remove(&(ino, id));
        self.queue_event(id, encode_event(wd, IGNORED, 0, b""));
        Some(())
    }

    fn notify_watches(&mut self, ino: Ino, mask: u32, cookie: u32, name: &[u8]) {
        for (id, watch) in self.inotify.watches_of(ino).into_iter().filter(|(_, watch)| watch.mask & mask & EVENTS != 0)
        {
            self.queue_event(id, encode_event(watch.wd, mask, cookie, name));
            if watch.mask & ONESHOT != 0 {
                self.remove_watch(id, watch.wd);
            }
        }
    }

    fn isdir_flag(&self, ino: Ino) -> u32 {
        if self.vfs.directory(ino).is_ok() { ISDIR } else { 0 }
    }

    /// Reports an event to the watches of a file and of its directory.
    #[inline]
    pub(crate) fn notify_file(&mut self, ino: Ino, event_mask: u32) {
        if self.inotify.watches.is_empty() {
            return;
        }
        let mask = event_mask | self.isdir_flag(ino);
        if let Some((directory, name)) = self.vfs.newest_name(ino) {
            self.notify_watches(directory, mask, 0, &name);
        }
        self.notify_watches(ino, mask, 0, b"");
    }

    /// Reports the creation or removal of a directory entry.
    pub(crate) fn notify_entry(&mut self, (directory, name): (Ino, &[u8]), ino: Ino, event_mask: u32) {
        self.notify_watches(directory, event_mask | self.isdir_flag(ino), 0, name);
    }

    pub(crate) fn notify_link_count(&mut self, ino: Ino) {
        if self.isdir_flag(ino) == 0 {
            self.notify_watches(ino, ATTRIB, 0, b"");
        }
    }

    pub(crate) fn notify_move(&mut self, from: (Ino, &[u8]), to: (Ino, &[u8]), ino: Ino) {
        self.inotify.last_cookie = self.inotify.last_cookie.wrapping_add(1).max(1);
        for ((directory, name), event_mask) in [(from, MOVED_FROM), (to, MOVED_TO)] {
            self.notify_watches(directory, event_mask | self.isdir_flag(ino), self.inotify.last_cookie, name);
        }
        self.notify_watches(ino, MOVE_SELF, 0, b"");
    }

    /// Reports that a file has lost its last link and reference, and removes its watches.
    pub(crate) fn notify_deleted(&mut self, ino: Ino) {
        self.notify_watches(ino, DELETE_SELF, 0, b"");
        for (id, watch) in self.inotify.watches_of(ino) {
            self.remove_watch(id, watch.wd);
        }
    }
}

impl SyscallContext<'_> {
    pub(crate) fn inotify_init(&mut self, flags: u64) -> SyscallResult {
        if flags as u32 & !(O_CLOEXEC | O_NONBLOCK) != 0 {
            return Err(Errno::EINVAL.into());
        } else if self.os.inotify.instances.len() >= MAX_INSTANCES {
            return Err(Errno::EMFILE.into());
        }
        let id = self.os.inotify.instances.insert(Instance::default());
        Ok(self
            .open_anonymous(FileKind::Inotify(id), flags as u32, b"anon_inode:inotify")
            .inspect_err(|_| self.os.inotify.close(id))?)
    }

    fn instance_of(&mut self, fd: u64) -> Result<u32, Errno> {
        if let FileKind::Inotify(id) = self.file_description(fd)?.kind { Ok(id) } else { Err(Errno::EINVAL) }
    }

    pub(crate) fn inotify_add(&mut self, fd: u64, path: u64, mask: u32) -> SyscallResult {
        const AT_FDCWD: u64 = -100i64 as u64;
        let id = self.instance_of(fd)?;
        if mask == 0 || mask & (MASK_ADD | MASK_CREATE) == MASK_ADD | MASK_CREATE {
            return Err(Errno::EINVAL.into());
        }
        let node = self.resolve(AT_FDCWD, path, mask & DONT_FOLLOW == 0)?.existing_node()?;
        if mask & ONLYDIR != 0 && !self.os.is_directory(node) {
            return Err(Errno::ENOTDIR.into());
        }
        let target_node =
            if let Node::Open(file) = node { self.os.files.get(file).and_then(|file| file.node) } else { Some(node) };
        // As on Linux, files outside the tree produce no events. Inode 0 matches no file.
        let ino = if let Some(Node::File(ino)) = target_node {
            self.os.check_permission(self.pid, ino, 4).map(|()| ino)?
        } else {
            0
        };
        let Inotify { instances, watches, .. } = &mut self.os.inotify;
        if let Some(watch) = watches.get_mut(&(ino, id)) {
            if mask & MASK_CREATE != 0 {
                return Err(Errno::EEXIST.into());
            }
            watch.mask = if mask & MASK_ADD == 0 { mask } else { watch.mask | mask };
            return Ok(watch.wd.into());
        }
        let instance = instances.get_mut(id).ok_or(Errno::EBADF)?;
        if watches.len() >= MAX_WATCHES || instance.last_wd == i32::MAX as u32 {
            return Err(Errno::ENOSPC.into());
        }
        instance.last_wd += 1;
        instance.watched.insert(instance.last_wd, ino);
        watches.insert((ino, id), Watch { wd: instance.last_wd, mask });
        Ok(instance.last_wd.into())
    }

    pub(crate) fn inotify_remove(&mut self, fd: u64, wd: u32) -> SyscallResult {
        let id = self.instance_of(fd)?;
        self.os.remove_watch(id, wd).ok_or(Errno::EINVAL)?;
        Ok(0)
    }
}
