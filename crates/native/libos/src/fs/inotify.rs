//! `inotify`: file change notifications.
//!
//! Event queues are bounded, and overflow is reported as `IN_Q_OVERFLOW`.
//!
//! Source: inotify(7). Unlike on Linux, a directory watch reports content changes only under the file's most
//! recent name, or its last one.

use crate::abi::Errno;
use crate::context::Context;
use crate::fs::{FileSystem, dnotify};
use crate::ids::{Ino, InotifyId};
use crate::table::Table;
use crate::wait_queue::{Readiness, WaitKey};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use linux_raw_sys::general::{
    DN_RENAME, IN_ALL_EVENTS, IN_ATTRIB, IN_DELETE_SELF, IN_EXCL_UNLINK, IN_IGNORED, IN_ISDIR, IN_MASK_ADD,
    IN_MASK_CREATE, IN_MOVE_SELF, IN_MOVED_FROM, IN_MOVED_TO, IN_ONESHOT, IN_Q_OVERFLOW,
};
use serde::{Deserialize, Serialize};

/// Limits per machine.
pub(crate) const MAX_INSTANCES: usize = 128;
pub(crate) const MAX_WATCHES: usize = 1 << 18;
/// Limit per instance. It equals Linux's 16,384 events if names are short.
const MAX_QUEUED_BYTES: usize = 512 << 10;

#[derive(Default, Serialize, Deserialize)]
struct Instance {
    watched: BTreeMap<u32, Ino>,
    last_wd: u32,
    /// Encoded `struct inotify_event`s.
    queue: VecDeque<Vec<u8>>,
    bytes: usize,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Watch {
    wd: u32,
    mask: u32,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Inotify {
    instances: Table<Instance, InotifyId>,
    /// Keyed by inode and instance.
    watches: BTreeMap<(Ino, InotifyId), Watch>,
    /// The last directory and name of the files that are removed but still open.
    removed_names: BTreeMap<Ino, (Ino, Vec<u8>)>,
    last_cookie: u32,
}

fn encode_event(wd: u32, mask: u32, cookie: u32, name: &[u8]) -> Vec<u8> {
    let padded_len = if name.is_empty() { 0 } else { (name.len() + 1).next_multiple_of(16) };
    let mut bytes = [[wd, mask, cookie, padded_len as u32].map(u32::to_le_bytes).as_flattened(), name].concat();
    bytes.resize(16 + padded_len, 0);
    bytes
}

impl Inotify {
    fn watches_of(&self, ino: Ino) -> Vec<(InotifyId, Watch)> {
        self.watches
            .range((ino, InotifyId::MIN)..=(ino, InotifyId::MAX))
            .map(|(&(_, id), &watch)| (id, watch))
            .collect()
    }

    pub(crate) fn close(&mut self, id: InotifyId) {
        for ino in self.instances.remove(id).unwrap_or_default().watched.into_values() {
            self.watches.remove(&(ino, id));
        }
    }
}

impl FileSystem {
    fn queue_event(&mut self, context: &mut Context, id: InotifyId, event: Vec<u8>) {
        let Some(instance) = self.inotify.instances.get_mut(id) else { return };
        let event =
            if instance.bytes < MAX_QUEUED_BYTES { event } else { encode_event(u32::MAX, IN_Q_OVERFLOW, 0, b"") };
        if instance.queue.back() != Some(&event) {
            instance.bytes += event.len();
            instance.queue.push_back(event);
            context.notify(WaitKey::Inotify(id), Readiness::IN);
        }
    }

    pub(crate) fn remove_watch(&mut self, context: &mut Context, id: InotifyId, wd: u32) -> Option<()> {
        let ino = self.inotify.instances.get_mut(id)?.watched.remove(&wd)?;
        self.inotify.watches.remove(&(ino, id));
        self.queue_event(context, id, encode_event(wd, IN_IGNORED, 0, b""));
        Some(())
    }

    /// Returns the lines of an instance's file in `/proc/PID/fdinfo`.
    pub(crate) fn describe_watches(&self, id: InotifyId) -> String {
        let watched = self.inotify.instances.get(id).into_iter().flat_map(|instance| instance.watched.values().rev());
        let describe = |&ino: &Ino| {
            let watch = self.inotify.watches.get(&(ino, id))?;
            let stat = self.vfs.stat(ino).unwrap_or_default();
            let wd = watch.wd;
            let mask = watch.mask & (IN_ALL_EVENTS | IN_ONESHOT | IN_EXCL_UNLINK);
            Some(format!("inotify wd:{wd:x} ino:{:x} sdev:{:x} mask:{mask:x} ignored_mask:0\n", stat.ino, stat.dev))
        };
        watched.filter_map(describe).collect()
    }

    /// `IN_EXCL_UNLINK` in `mask` says that `name` has been removed.
    fn notify_watches(&mut self, context: &mut Context, ino: Ino, mask: u32, cookie: u32, name: &[u8]) {
        self.notify_directory(context, ino, dnotify::from_inotify(mask));
        let is_wanted =
            |watch: &Watch| watch.mask & mask & IN_ALL_EVENTS != 0 && watch.mask & mask & IN_EXCL_UNLINK == 0;
        for (id, watch) in self.inotify.watches_of(ino).into_iter().filter(|(_, watch)| is_wanted(watch)) {
            self.queue_event(context, id, encode_event(watch.wd, mask & !IN_EXCL_UNLINK, cookie, name));
            if watch.mask & IN_ONESHOT != 0 {
                self.remove_watch(context, id, watch.wd);
            }
        }
    }

    fn isdir_flag(&self, ino: Ino) -> u32 {
        if self.vfs.directory(ino).is_ok() { IN_ISDIR } else { 0 }
    }

    /// Reports an event to the watches of a file and of its directory.
    #[inline]
    pub(crate) fn notify_file(&mut self, context: &mut Context, ino: Ino, event_mask: u32) {
        if self.inotify.watches.is_empty() && self.files.directory_watches.is_empty() {
            return;
        }
        let mask = event_mask | self.isdir_flag(ino);
        if let Some((directory, name)) = self.vfs.newest_name(ino) {
            self.notify_watches(context, directory, mask, 0, &name);
        } else if let Some((directory, name)) = self.inotify.removed_names.get(&ino).cloned() {
            self.notify_watches(context, directory, mask | IN_EXCL_UNLINK, 0, &name);
        }
        self.notify_watches(context, ino, mask, 0, b"");
    }

    /// Reports the creation or removal of a directory entry.
    pub(crate) fn notify_entry(
        &mut self,
        context: &mut Context,
        (directory, name): (Ino, &[u8]),
        ino: Ino,
        event_mask: u32,
    ) {
        self.notify_watches(context, directory, event_mask | self.isdir_flag(ino), 0, name);
        if self.vfs.get(ino).is_ok_and(|inode| inode.nlink == 0 && inode.refs > 0) {
            self.inotify.removed_names.insert(ino, (directory, name.to_vec()));
        }
    }

    pub(crate) fn notify_link_count(&mut self, context: &mut Context, ino: Ino) {
        if self.isdir_flag(ino) == 0 {
            self.notify_watches(context, ino, IN_ATTRIB, 0, b"");
        }
    }

    pub(crate) fn notify_move(&mut self, context: &mut Context, from: (Ino, &[u8]), to: (Ino, &[u8]), ino: Ino) {
        self.inotify.last_cookie = self.inotify.last_cookie.wrapping_add(1).max(1);
        for ((directory, name), event_mask) in [(from, IN_MOVED_FROM), (to, IN_MOVED_TO)] {
            self.notify_watches(context, directory, event_mask | self.isdir_flag(ino), self.inotify.last_cookie, name);
        }
        if from.0 == to.0 {
            self.notify_directory(context, from.0, DN_RENAME);
        }
        self.notify_watches(context, ino, IN_MOVE_SELF, 0, b"");
    }

    /// Reports that a file has lost its last link and reference, and removes its watches.
    pub(crate) fn notify_deleted(&mut self, context: &mut Context, ino: Ino) {
        self.inotify.removed_names.remove(&ino);
        self.notify_watches(context, ino, IN_DELETE_SELF, 0, b"");
        for (id, watch) in self.inotify.watches_of(ino) {
            self.remove_watch(context, id, watch.wd);
        }
    }

    pub(crate) fn create_inotify(&mut self) -> Result<InotifyId, Errno> {
        if self.inotify.instances.len() >= MAX_INSTANCES {
            return Err(Errno::EMFILE);
        }
        Ok(self.inotify.instances.insert(Instance::default()))
    }

    /// Adds or changes a watch, and returns its descriptor.
    pub(crate) fn add_inotify_watch(&mut self, id: InotifyId, ino: Ino, mask: u32) -> Result<u32, Errno> {
        if let Some(watch) = self.inotify.watches.get_mut(&(ino, id)) {
            if mask & IN_MASK_CREATE != 0 {
                return Err(Errno::EEXIST);
            }
            watch.mask = if mask & IN_MASK_ADD == 0 { mask } else { watch.mask | mask };
            return Ok(watch.wd);
        }
        let instance = self.inotify.instances.get_mut(id).ok_or(Errno::EBADF)?;
        if self.inotify.watches.len() >= MAX_WATCHES {
            return Err(Errno::ENOSPC);
        }
        // As on Linux, the descriptors wrap around and skip those in use.
        loop {
            instance.last_wd = instance.last_wd % i32::MAX as u32 + 1;
            if !instance.watched.contains_key(&instance.last_wd) {
                break;
            }
        }
        instance.watched.insert(instance.last_wd, ino);
        self.inotify.watches.insert((ino, id), Watch { wd: instance.last_wd, mask });
        Ok(instance.last_wd)
    }

    pub(crate) fn inotify_bytes(&self, id: InotifyId) -> usize {
        self.inotify.instances.get(id).map_or(0, |instance| instance.bytes)
    }

    /// Dequeues as many complete events as fit in `max` bytes.
    pub(crate) fn read_inotify(&mut self, id: InotifyId, max: usize) -> Result<Option<Vec<u8>>, Errno> {
        let instance = self.inotify.instances.get_mut(id).ok_or(Errno::EBADF)?;
        let mut events = Vec::new();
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_descriptors_wrap_around_and_skip_those_in_use() {
        let mut fs = crate::testing::file_system(&crate::testing::context());
        let id = fs.create_inotify().unwrap();
        assert_eq!(fs.add_inotify_watch(id, 1, IN_ATTRIB), Ok(1));
        fs.inotify.instances.get_mut(id).unwrap().last_wd = i32::MAX as u32 - 1;
        assert_eq!(fs.add_inotify_watch(id, 2, IN_ATTRIB), Ok(i32::MAX as u32));
        assert_eq!(fs.add_inotify_watch(id, 3, IN_ATTRIB), Ok(2));
    }
}
