//! Open files in flight: those that were sent with `SCM_RIGHTS` and are not yet received.
//!
//! A queued message holds a reference to each of its files. Sockets that only each other's queues refer to can never be
//! read, and a garbage collector frees them.
//!
//! Source: unix(7).

use crate::context::{Context, Event};
use crate::fs::FileSystem;
use crate::fs::file::FileKind;
use crate::ids::{FileId, SocketId};
use crate::net::Network;
use crate::net::socket::{Message, SocketState};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The limit for one user, even a privileged one.
const MAX_IN_FLIGHT: u64 = 1 << 20;
/// A collection visits every file in flight, so it waits until one socket has closed for every so many of them.
const FILES_PER_CLOSE: usize = 4;

/// The files of one message. They must be given to [`Network::take_files`] or [`Network::discard_messages`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Rights {
    files: Vec<FileId>,
    /// The user whose limit they count towards.
    user: u32,
}

impl Rights {
    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub(super) fn parts(&self) -> (Vec<FileId>, u32) {
        (self.files.clone(), self.user)
    }
}

/// The references that messages hold.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct InFlight {
    by_file: BTreeMap<FileId, u64>,
    by_user: BTreeMap<u32, u64>,
    closes_since_collection: usize,
}

fn count_down<K: Ord>(counts: &mut BTreeMap<K, u64>, key: K) {
    match counts.get_mut(&key) {
        Some(count @ 2..) => *count -= 1,
        _ => drop(counts.remove(&key)),
    }
}

impl Network {
    /// Returns whether `user` has sent more than `limit` files that have not been received.
    pub(crate) fn exceeds_files_in_flight(&self, user: u32, limit: u64) -> bool {
        self.in_flight.by_user.get(&user) > Some(&limit.min(MAX_IN_FLIGHT))
    }

    /// Takes a reference to each file for a message.
    pub(super) fn hold_files(&mut self, context: &mut Context, files: &[FileId], user: u32) -> Rights {
        for &file in files {
            context.emit(Event::HoldFile(file));
            *self.in_flight.by_file.entry(file).or_default() += 1;
            *self.in_flight.by_user.entry(user).or_default() += 1;
        }
        Rights { files: files.to_vec(), user }
    }

    /// Passes a message's references to the caller.
    pub(crate) fn take_files(&mut self, rights: Rights) -> Vec<FileId> {
        for &file in &rights.files {
            count_down(&mut self.in_flight.by_file, file);
            count_down(&mut self.in_flight.by_user, rights.user);
        }
        rights.files
    }

    pub(crate) fn discard_rights(&mut self, context: &mut Context, rights: Rights) {
        for file in self.take_files(rights) {
            context.emit(Event::CloseFile(file));
        }
    }

    pub(super) fn discard_messages(&mut self, context: &mut Context, messages: impl IntoIterator<Item = Message>) {
        for message in messages {
            self.discard_rights(context, message.rights);
        }
    }

    /// Counts a closed UNIX socket, and collects garbage if that is due.
    pub(super) fn note_unix_close(&mut self, context: &mut Context) {
        let in_flight = &mut self.in_flight;
        in_flight.closes_since_collection += 1;
        if in_flight.closes_since_collection * FILES_PER_CLOSE >= in_flight.by_file.len() {
            context.emit(Event::CollectSockets);
        }
    }

    /// Returns the sockets whose queues the holder of `file` can read: its own, and those that await `accept`.
    fn queues_of(&self, fs: &FileSystem, file: FileId) -> Vec<SocketId> {
        let Some(&FileKind::Socket(id)) = fs.file(file).map(|file| &file.kind) else { return Vec::new() };
        match self.socket(id).map(|socket| &socket.state) {
            Ok(SocketState::Listening { queue, .. }) => queue.iter().copied().collect(),
            _ => alloc::vec![id],
        }
    }

    fn files_queued_in(&self, fs: &FileSystem, file: FileId) -> impl Iterator<Item = FileId> {
        let sockets = self.queues_of(fs, file).into_iter().filter_map(|id| self.socket(id).ok());
        sockets.flat_map(|socket| &socket.recv_queue).flat_map(|message| message.rights.files.iter().copied())
    }

    pub(crate) fn collect_unreachable_sockets(&mut self, context: &mut Context, fs: &FileSystem) {
        self.in_flight.closes_since_collection = 0;
        // For each file in flight, the references from outside the queues of such files.
        let references = |&file: &FileId| (file, fs.open_files().reference_count(file));
        let mut unreached: BTreeMap<FileId, u32> = self.in_flight.by_file.keys().map(references).collect();
        for held in self.in_flight.by_file.keys().flat_map(|&file| self.files_queued_in(fs, file)) {
            unreached.entry(held).and_modify(|count| *count = count.saturating_sub(1));
        }
        let mut reached: Vec<FileId> = unreached.iter().filter(|entry| *entry.1 > 0).map(|entry| *entry.0).collect();
        while let Some(file) = reached.pop() {
            if unreached.remove(&file).is_some() {
                reached.extend(self.files_queued_in(fs, file));
            }
        }
        let garbage: Vec<SocketId> = unreached.into_keys().flat_map(|file| self.queues_of(fs, file)).collect();
        let mut messages = Vec::new();
        for id in garbage {
            messages.extend(self.socket_mut(id).map(super::socket::Socket::take_queue).unwrap_or_default());
        }
        self.discard_messages(context, messages);
    }
}
