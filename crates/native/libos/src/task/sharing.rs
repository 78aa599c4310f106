//! Descriptors, directories and signal actions that separate processes share.
//!
//! Few programs do this, so every process keeps its own copy, which needs no extra lookup. Only one thread runs at a time.
//! Bringing the other copies up to date after each of its syscalls therefore has the effect of sharing.
//!
//! Source: clone(2), `CLONE_FILES`, `CLONE_FS` and `CLONE_SIGHAND`.

use crate::kernel::Libos;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Resource {
    Descriptors,
    /// The working directory, the root directory and the umask.
    Directories,
    SignalActions,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Sharing {
    /// The group in which a process shares a resource.
    groups: BTreeMap<(u32, Resource), u64>,
    next_group: u64,
}

impl Sharing {
    pub(crate) fn share(&mut self, resource: Resource, parent: u32, child: u32) {
        self.next_group += 1;
        let group = *self.groups.entry((parent, resource)).or_insert(self.next_group);
        self.groups.insert((child, resource), group);
    }

    pub(crate) fn unshare(&mut self, resource: Resource, pid: u32) {
        self.groups.remove(&(pid, resource));
    }

    pub(crate) fn remove_process(&mut self, pid: u32) {
        self.groups.retain(|key, _| key.0 != pid);
    }

    pub(crate) fn is_shared(&self, resource: Resource, pid: u32) -> bool {
        self.identity(resource, pid)
            .is_ok_and(|found| self.groups.iter().any(|(key, &group)| group == found && key.0 != pid))
    }

    /// Returns a value that is equal for exactly those processes that share the resource.
    pub(crate) fn identity(&self, resource: Resource, pid: u32) -> Result<u64, u32> {
        self.groups.get(&(pid, resource)).copied().ok_or(pid)
    }
}

impl Libos {
    /// Copies what the process `pid` shares to the processes that it shares it with.
    #[inline]
    pub(crate) fn propagate_shared(&mut self, pid: u32) {
        if self.sharing.groups.is_empty() {
            return;
        }
        let is_peer = |&(&(other, resource), &group): &(&(u32, Resource), &u64)| {
            other != pid && self.sharing.identity(resource, pid) == Ok(group)
        };
        for (other, resource) in self.sharing.groups.iter().filter(is_peer).map(|(key, _)| *key).collect::<Vec<_>>() {
            self.copy_resource(resource, pid, other);
        }
    }

    fn copy_resource(&mut self, resource: Resource, from: u32, to: u32) -> Option<()> {
        let source = self.processes.get(&from)?;
        match resource {
            Resource::Descriptors if source.fds == self.processes.get(&to)?.fds => {}
            Resource::Descriptors => {
                let fds = source.fds.clone();
                for fd in fds.iter().flatten() {
                    self.files.add_ref(fd.file);
                }
                let old = core::mem::replace(&mut self.processes.get_mut(&to)?.fds, fds);
                for fd in old.iter().flatten() {
                    self.close_file(fd.file);
                }
            }
            Resource::Directories => {
                let cwd = source.cwd;
                let root = source.root;
                let umask = source.umask;
                let target = self.processes.get_mut(&to)?;
                target.root = root;
                target.umask = umask;
                self.vfs.acquire(cwd);
                self.vfs.release(core::mem::replace(&mut target.cwd, cwd));
            }
            Resource::SignalActions => {
                let actions = source.actions;
                self.processes.get_mut(&to)?.actions = actions;
            }
        }
        Some(())
    }
}
