//! Signal-driven I/O: a file with `O_ASYNC` signals its owner when it becomes ready.
//!
//! Source: fcntl(2), "Managing signals"; socket(7), "Signals".

use crate::context::{Context, Event};
use crate::credentials::Ids;
use crate::fs::FileSystem;
use crate::fs::file::FileKind;
use crate::ids::FileId;
use crate::task::signal::Recipient;
use crate::wait_queue::{Readiness, WaitKey};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use linux_raw_sys::general::{
    FASYNC, POLL_ERR, POLL_HUP, POLL_IN, POLL_OUT, POLLERR, POLLHUP, POLLIN, POLLOUT, POLLRDNORM, POLLWRBAND,
    POLLWRNORM,
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SignalOwner {
    /// The recipient, and the user IDs of the thread that chose it.
    pub(crate) recipient: Option<(Recipient, Ids)>,
    /// The signal to send with details. 0 stands for `SIGIO` without them.
    pub(crate) signal: u32,
    /// The descriptor through which `O_ASYNC` or a lease was set.
    pub(crate) fd: i32,
    /// The file's wait key, while `O_ASYNC` is set.
    key: Option<WaitKey>,
    /// A write did not fit. Only then does a socket signal free space.
    awaits_space: bool,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct SignalOwners {
    by_file: BTreeMap<FileId, SignalOwner>,
    by_key: BTreeSet<(WaitKey, FileId)>,
}

impl SignalOwners {
    pub(crate) fn get(&self, file: FileId) -> SignalOwner {
        self.by_file.get(&file).copied().unwrap_or_default()
    }

    pub(crate) fn get_mut(&mut self, file: FileId) -> &mut SignalOwner {
        self.by_file.entry(file).or_default()
    }

    pub(super) fn remove(&mut self, file: FileId) {
        if let Some(key) = self.by_file.remove(&file).and_then(|owner| owner.key) {
            self.by_key.remove(&(key, file));
        }
    }

    fn files_of(&self, key: WaitKey) -> Vec<FileId> {
        self.by_key.range((key, FileId::MIN)..=(key, FileId::MAX)).map(|entry| entry.1).collect()
    }
}

impl FileSystem {
    /// Sets or clears `O_ASYNC`. Returns `false`, with no effect, if this kind of file sends no signals.
    pub(crate) fn set_async(&mut self, file: FileId, fd: i32, key: Option<WaitKey>, is_enabled: bool) -> bool {
        let Some(key @ (WaitKey::Pipe(_) | WaitKey::Socket(_) | WaitKey::Terminal(_) | WaitKey::Inotify(_))) = key
        else {
            return false;
        };
        let Some(description) = self.files.get_mut(file) else { return false };
        description.flags = description.flags & !FASYNC | if is_enabled { FASYNC } else { 0 };
        let owners = &mut self.files.signal_owners;
        let owner = owners.get_mut(file);
        owner.fd = fd;
        owner.key = is_enabled.then_some(key);
        if is_enabled {
            owners.by_key.insert((key, file));
        } else {
            owners.by_key.remove(&(key, file));
        }
        true
    }

    pub(crate) fn signal_readiness(&mut self, context: &mut Context, file: FileId, Readiness(events): Readiness) {
        let is_socket = self.files.get(file).is_some_and(|file| matches!(file.kind, FileKind::Socket(_)));
        let owner = self.files.signal_owners.get_mut(file);
        let (code, band) = match events {
            _ if is_socket && events & POLLERR != 0 => (POLL_ERR, POLLERR),
            _ if is_socket && events & POLLHUP != 0 => (POLL_HUP, POLLHUP | POLLERR),
            _ if events & (POLLIN | POLLHUP) != 0 => (POLL_IN, POLLIN | POLLRDNORM),
            _ if events & (POLLOUT | POLLERR) != 0 && (!is_socket || core::mem::take(&mut owner.awaits_space)) => {
                (POLL_OUT, POLLOUT | POLLWRNORM | POLLWRBAND)
            }
            _ => return,
        };
        context.emit(Event::IoSignal { file, code, band });
    }

    pub(crate) fn signal_owner(&self, file: FileId) -> SignalOwner {
        self.files.signal_owners.get(file)
    }

    /// Sets the signal of `F_SETSIG`.
    pub(crate) fn set_io_signal(&mut self, file: FileId, signal: u32) {
        self.files.signal_owners.get_mut(file).signal = signal;
    }

    /// Sets the recipient of `F_SETOWN`. The user IDs of the `sender` decide which processes it may signal.
    pub(crate) fn set_io_recipient(&mut self, file: FileId, recipient: Recipient, sender: Ids) {
        self.files.signal_owners.get_mut(file).recipient = Some((recipient, sender));
    }

    /// Returns the files with `O_ASYNC` whose object has this key.
    #[inline]
    pub(crate) fn async_files(&self, key: WaitKey) -> Vec<FileId> {
        let owners = &self.files.signal_owners;
        if owners.by_key.is_empty() { Vec::new() } else { owners.files_of(key) }
    }

    /// Notes that a write has found no space, after which a socket signals that it is writable.
    pub(crate) fn await_space(&mut self, key: WaitKey) {
        for file in self.async_files(key) {
            self.files.signal_owners.get_mut(file).awaits_space = true;
        }
    }
}
