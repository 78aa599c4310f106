//! Directory notifications: an open directory signals its owner when one of its entries changes.
//!
//! Source: fcntl(2), "File and directory change notification".

use crate::abi::Errno;
use crate::context::{Context, Event};
use crate::fs::FileSystem;
use crate::ids::{FileId, Ino};
use crate::node::Node;
use crate::task::Tasks;
use crate::task::signal::Recipient;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use linux_raw_sys::general::{
    DN_ACCESS, DN_ATTRIB, DN_CREATE, DN_DELETE, DN_MODIFY, DN_MULTISHOT, IN_ACCESS, IN_ATTRIB, IN_CREATE, IN_DELETE,
    IN_MODIFY, IN_MOVED_FROM, IN_MOVED_TO, POLL_MSG, POLLIN, POLLMSG, POLLRDNORM,
};
use serde::{Deserialize, Serialize};

/// The `inotify` events that each notification stands for.
const EVENTS: [(u32, u32); 5] = [
    (DN_ACCESS, IN_ACCESS),
    (DN_MODIFY, IN_MODIFY),
    (DN_CREATE, IN_CREATE | IN_MOVED_TO),
    (DN_DELETE, IN_DELETE | IN_MOVED_FROM),
    (DN_ATTRIB, IN_ATTRIB),
];

/// The `DN_*` masks of open directories.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct DirectoryWatches(BTreeMap<(Ino, FileId), u32>);

impl DirectoryWatches {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn remove(&mut self, directory: Ino, file: FileId) {
        self.0.remove(&(directory, file));
    }
}

/// Converts `IN_*` events to `DN_*` events.
pub(super) fn from_inotify(mask: u32) -> u32 {
    EVENTS.iter().filter(|(_, events)| mask & events != 0).fold(0, |all, (event, _)| all | event)
}

impl FileSystem {
    /// `F_NOTIFY`: adds to the events that an open directory reports, or removes them all if `mask` has none.
    pub(crate) fn watch_directory(
        &mut self,
        tasks: &Tasks,
        pid: u32,
        (fd, file): (i32, FileId),
        mask: u32,
    ) -> Result<(), Errno> {
        // Directories outside the tree produce no events. Inode 0 matches no file.
        let node = Node::Open(file);
        let sender = tasks.credentials_of(pid)?.uid();
        let directory = self.ino_of(node).unwrap_or(0);
        if mask & !DN_MULTISHOT == 0 {
            self.files.directory_watches.remove(directory, file);
        } else if !self.is_directory(self.underlying_node(node).unwrap_or(node)) {
            return Err(Errno::ENOTDIR);
        } else if directory != 0 {
            *self.files.directory_watches.0.entry((directory, file)).or_default() |= mask;
            let owner = self.files.signal_owners.get_mut(file);
            owner.recipient.get_or_insert((Recipient::Process(pid), sender));
            owner.fd = fd;
        }
        Ok(())
    }

    /// Signals the owners that wait for one of the `DN_*` events in `directory`.
    pub(super) fn notify_directory(&mut self, context: &mut Context, directory: Ino, events: u32) {
        let watches = self.files.directory_watches.0.range((directory, FileId::MIN)..=(directory, FileId::MAX));
        let matches: Vec<_> =
            watches.filter(|(_, mask)| *mask & events != 0).map(|(&(_, file), &mask)| (file, mask)).collect();
        for (file, mask) in matches {
            context.emit(Event::IoSignal { file, code: POLL_MSG, band: POLLIN | POLLRDNORM | POLLMSG });
            if mask & DN_MULTISHOT == 0 {
                self.files.directory_watches.remove(directory, file);
            }
        }
    }
}
