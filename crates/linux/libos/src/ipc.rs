//! What System V's objects have in common: keys, owners and permissions.
//!
//! Invariant: an id is not given again soon, so that who waits for an object that is removed does not find another.
//!
//! Source: sysvipc(7); `asm-generic/ipcbuf.h`.

use crate::arch::{get_u32, put_u32};
use crate::errno::Errno;
use crate::process::Process;
use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;

const IPC_CREAT: u64 = 0o1000;
const IPC_EXCL: u64 = 0o2000;
pub(crate) const IPC_NOWAIT: u64 = 0o4000;
pub(crate) const IPC_RMID: u32 = 0;
pub(crate) const IPC_SET: u32 = 1;
pub(crate) const IPC_STAT: u32 = 2;
pub(crate) const IPC_INFO: u32 = 3;

/// What a call does to an object, as permissions have it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Use {
    Own = 0,
    Write = 2,
    Read = 4,
}

pub(crate) struct Object<T> {
    key: u32,
    /// Its owner's, and its maker's.
    uids: [u32; 2],
    gids: [u32; 2],
    mode: u32,
    pub(crate) body: T,
}

impl<T> Object<T> {
    /// `len` bytes that begin with `struct ipc64_perm`.
    pub(crate) fn status(&self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        let words = [self.key, self.uids[0], self.gids[0], self.uids[1], self.gids[1], self.mode];
        words.iter().enumerate().for_each(|(i, &word)| put_u32(&mut bytes, i * 4, word));
        bytes
    }

    /// `IPC_SET`, from the same.
    pub(crate) fn set(&mut self, bytes: &[u8]) {
        (self.uids[0], self.gids[0], self.mode) =
            (get_u32(bytes, 4), get_u32(bytes, 8), get_u32(bytes, 20) & 0o777);
    }
}

/// All of one kind, by id.
pub(crate) struct Objects<T> {
    pub(crate) all: BTreeMap<u32, Object<T>>,
    next: u32,
}

impl<T> Default for Objects<T> {
    fn default() -> Self {
        Self { all: BTreeMap::new(), next: 0 }
    }
}

impl<T> Objects<T> {
    /// What has a key. `None`: one is to be made.
    pub(crate) fn find(&self, key: u32, flags: u64) -> Result<Option<(u32, &T)>, Errno> {
        match self.all.iter().find(|(_, object)| key != 0 && object.key == key) {
            Some(_) if flags & (IPC_CREAT | IPC_EXCL) == IPC_CREAT | IPC_EXCL => Err(Errno::EEXIST),
            None if key != 0 && flags & IPC_CREAT == 0 => Err(Errno::ENOENT),
            found => Ok(found.map(|(&id, object)| (id, &object.body))),
        }
    }

    pub(crate) fn add(&mut self, key: u32, flags: u64, [_, uid, gid]: [u32; 3], body: T) -> u32 {
        loop {
            let id = self.next;
            self.next = (id + 1) & i32::MAX as u32;
            if let alloc::collections::btree_map::Entry::Vacant(free) = self.all.entry(id) {
                free.insert(Object { key, uids: [uid; 2], gids: [gid; 2], mode: flags as u32 & 0o777, body });
                return id;
            }
        }
    }

    /// An object, if a process may do that to it.
    pub(crate) fn get(&mut self, id: u32, by: Option<&Process>, how: Use) -> Result<&mut Object<T>, Errno> {
        let (object, by) = self.all.get_mut(&id).zip(by).ok_or(Errno::EINVAL)?;
        let owns = object.uids.contains(&by.uid[1]);
        let is_member = object.gids.iter().any(|gid| *gid == by.gid[1] || by.groups.contains(gid));
        let granted = object.mode >> if owns { 6 } else { 3 * u32::from(is_member) };
        match how {
            _ if by.uid[1] == 0 => Ok(object),
            Use::Own => owns.then_some(object).ok_or(Errno::EPERM),
            _ => (granted & how as u32 != 0).then_some(object).ok_or(Errno::EACCES),
        }
    }
}
