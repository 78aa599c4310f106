//! Keys, ownership and permissions common to all System V IPC objects.
//!
//! IDs are not reused quickly, so a task that waits on a removed object does not find a different one.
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

/// The permission that an operation needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IpcAccess {
    Control = 0,
    Write = 2,
    Read = 4,
}

pub(crate) struct IpcObject<T> {
    key: u32,
    /// Owner and creator.
    uids: [u32; 2],
    gids: [u32; 2],
    mode: u32,
    pub(crate) body: T,
}

impl<T> IpcObject<T> {
    /// Returns a buffer of `len` bytes that starts with `struct ipc64_perm`.
    pub(crate) fn encode_perm(&self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        let words = [self.key, self.uids[0], self.gids[0], self.uids[1], self.gids[1], self.mode];
        words.iter().enumerate().for_each(|(i, &word)| put_u32(&mut bytes, i * 4, word));
        bytes
    }

    /// Applies `IPC_SET` from a `struct ipc64_perm`.
    pub(crate) fn set_perm(&mut self, bytes: &[u8]) {
        (self.uids[0], self.gids[0], self.mode) = (get_u32(bytes, 4), get_u32(bytes, 8), get_u32(bytes, 20) & 0o777);
    }
}

/// All objects of one type.
pub(crate) struct IpcTable<T> {
    pub(crate) by_id: BTreeMap<u32, IpcObject<T>>,
    next_id: u32,
}

impl<T> Default for IpcTable<T> {
    fn default() -> Self {
        Self { by_id: BTreeMap::new(), next_id: 0 }
    }
}

impl<T> IpcTable<T> {
    /// Looks up `key`. Returns `None` if the caller should create the object.
    pub(crate) fn find(&self, key: u32, flags: u64) -> Result<Option<(u32, &T)>, Errno> {
        match self.by_id.iter().find(|(_, object)| key != 0 && object.key == key) {
            Some(_) if flags & (IPC_CREAT | IPC_EXCL) == IPC_CREAT | IPC_EXCL => Err(Errno::EEXIST),
            None if key != 0 && flags & IPC_CREAT == 0 => Err(Errno::ENOENT),
            found => Ok(found.map(|(&id, object)| (id, &object.body))),
        }
    }

    pub(crate) fn add(&mut self, key: u32, flags: u64, [_, uid, gid]: [u32; 3], body: T) -> u32 {
        loop {
            let id = self.next_id;
            self.next_id = (id + 1) & i32::MAX as u32;
            if let alloc::collections::btree_map::Entry::Vacant(free) = self.by_id.entry(id) {
                free.insert(IpcObject { key, uids: [uid; 2], gids: [gid; 2], mode: flags as u32 & 0o777, body });
                return id;
            }
        }
    }

    /// Returns an object after checking the process's permission.
    pub(crate) fn get(
        &mut self,
        id: u32,
        process: Option<&Process>,
        access: IpcAccess,
    ) -> Result<&mut IpcObject<T>, Errno> {
        let (object, process) = self.by_id.get_mut(&id).zip(process).ok_or(Errno::EINVAL)?;
        let owns = object.uids.contains(&process.uid[1]);
        let is_member = object.gids.iter().any(|gid| *gid == process.gid[1] || process.groups.contains(gid));
        let granted = object.mode >> if owns { 6 } else { 3 * u32::from(is_member) };
        match access {
            _ if process.uid[1] == 0 => Ok(object),
            IpcAccess::Control => owns.then_some(object).ok_or(Errno::EPERM),
            _ => (granted & access as u32 != 0).then_some(object).ok_or(Errno::EACCES),
        }
    }
}
