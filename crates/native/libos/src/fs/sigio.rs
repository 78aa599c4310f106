//! Signal-driven I/O: a file with `O_ASYNC` signals its owner when it becomes ready.
//!
//! Source: fcntl(2), "Managing signals"; socket(7), "Signals".

use crate::backend::TaskId;
use crate::credentials::Ids;
use crate::fs::file::FileKind;
use crate::ids::FileId;
use crate::kernel::Libos;
use crate::task::signal::{self, SigInfo};
use crate::wait_queue::{Readiness, WaitKey};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use linux_raw_sys::general::{
    FASYNC, POLL_ERR, POLL_HUP, POLL_IN, POLL_OUT, POLLERR, POLLHUP, POLLIN, POLLOUT, POLLRDNORM, POLLWRBAND,
    POLLWRNORM, SIGIO,
};
use serde::{Deserialize, Serialize};

/// The thread, process or process group that receives a file's signals.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Recipient {
    Thread(u32),
    Process(u32),
    Group(u32),
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SignalOwner {
    /// The recipient, and the user IDs of the thread that chose it.
    pub(crate) recipient: Option<(Recipient, Ids)>,
    /// The signal to send with details. 0 stands for `SIGIO` without them.
    pub(crate) signal: u32,
    /// The descriptor through which `O_ASYNC` or a lease was set.
    pub(super) fd: i32,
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

    /// Records that a write to the object behind `key` did not fit.
    pub(crate) fn await_space(&mut self, key: WaitKey) {
        for file in self.files_of(key) {
            self.get_mut(file).awaits_space = true;
        }
    }
}

impl Libos {
    /// Sets or clears `O_ASYNC`. Returns `false`, with no effect, if this kind of file sends no signals.
    pub(crate) fn set_async(&mut self, file: FileId, fd: i32, is_enabled: bool) -> bool {
        let Some(key @ (WaitKey::Pipe(_) | WaitKey::Socket(_) | WaitKey::Terminal(_) | WaitKey::Inotify(_))) =
            self.poll_file(file).1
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

    /// Returns the processes that a recipient covers.
    pub(crate) fn processes_of(&self, recipient: Recipient) -> Vec<u32> {
        match recipient {
            Recipient::Thread(tid) => self.tasks.get(&TaskId(tid)).map(|task| task.process).into_iter().collect(),
            Recipient::Process(pid) => self.processes.contains_key(&pid).then_some(pid).into_iter().collect(),
            Recipient::Group(group) => self.processes.members_of(group).map(|member| member.id).collect(),
        }
    }

    #[inline]
    pub(super) fn signal_owners(&mut self, key: WaitKey, changed: Readiness) {
        if !self.files.signal_owners.by_key.is_empty() {
            for file in self.files.signal_owners.files_of(key) {
                self.signal_owner(file, changed);
            }
        }
    }

    fn signal_owner(&mut self, file: FileId, changed: Readiness) {
        let events = self.poll_file(file).0.0 & changed.0;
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
        self.send_io_signal(file, code, band);
    }

    /// Signals a file's owner, with a `POLL_*` code and the `poll` events that it stands for.
    pub(super) fn send_io_signal(&mut self, file: FileId, code: u32, band: u32) {
        let SignalOwner { recipient: Some((recipient, sender)), signal, fd, .. } = self.files.signal_owners.get(file)
        else {
            return;
        };
        for pid in self.processes_of(recipient) {
            let Ok(target) = self.credentials_of(pid).map(|target| target.uid()) else { continue };
            if sender.effective != 0
                && ![sender.real, sender.effective].iter().any(|id| [target.real, target.saved].contains(id))
            {
                continue;
            }
            let mut send = |info| match recipient {
                Recipient::Thread(tid) => signal::send_to_task(self, TaskId(tid), info),
                _ => signal::send_to_process(self, pid, info),
            };
            // If the queue of real-time signals is full, a plain `SIGIO` tells the owner to poll.
            if signal == 0
                || !send(SigInfo {
                    code: code as i32,
                    words: [band.into(), fd as u64, 0, 0],
                    ..SigInfo::kernel(signal)
                })
            {
                send(SigInfo::kernel(SIGIO));
            }
        }
    }
}
