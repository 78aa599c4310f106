//! Descriptors, directories and signal actions that separate processes share.
//!
//! Few programs do this, so every process keeps its own copy, which needs no extra lookup. Only one thread runs at a time.
//! Bringing the other copies up to date after each of its syscalls therefore has the effect of sharing.
//!
//! Source: clone(2), `CLONE_FILES`, `CLONE_FS` and `CLONE_SIGHAND`.

use crate::task::Tasks;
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
    pub(crate) fn is_shared(&self, resource: Resource, pid: u32) -> bool {
        self.identity(resource, pid)
            .is_ok_and(|found| self.groups.iter().any(|(key, &group)| group == found && key.0 != pid))
    }

    /// Returns a value that is equal for exactly those processes that share the resource.
    pub(crate) fn identity(&self, resource: Resource, pid: u32) -> Result<u64, u32> {
        self.groups.get(&(pid, resource)).copied().ok_or(pid)
    }

    /// Returns the other processes that share something with `pid`, once for each resource.
    #[inline]
    pub(crate) fn peers_of(&self, pid: u32) -> Vec<(u32, Resource)> {
        let mut peers = Vec::new();
        for (&(other, resource), &group) in &self.groups {
            if other != pid && self.identity(resource, pid) == Ok(group) {
                peers.push((other, resource));
            }
        }
        peers
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }
}

impl Tasks {
    #[inline]
    pub(crate) fn sharing(&self) -> &Sharing {
        &self.sharing
    }

    /// Lets a new process use the `resource` of its parent.
    pub(crate) fn share(&mut self, resource: Resource, parent: u32, child: u32) {
        self.sharing.next_group += 1;
        let group = *self.sharing.groups.entry((parent, resource)).or_insert(self.sharing.next_group);
        self.sharing.groups.insert((child, resource), group);
    }

    pub(crate) fn unshare(&mut self, resource: Resource, pid: u32) {
        self.sharing.groups.remove(&(pid, resource));
    }

    pub(crate) fn unshare_all(&mut self, pid: u32) {
        self.sharing.groups.retain(|key, _| key.0 != pid);
    }
}
