//! Keys, ownership and permissions common to all System V IPC objects.
//!
//! An ID is an index plus a sequence number, so a task that waits on a removed object does not find a different one.
//!
//! Source: sysvipc(7); `linux/ipc.h`, `asm-generic/ipcbuf.h`.

use crate::abi::{Errno, abi_structs};
use crate::credentials::Credentials;
use crate::table::Table;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use linux_raw_sys::general::{CAP_IPC_OWNER, CAP_SYS_ADMIN, S_IRWXG, S_IRWXO, S_IRWXU};
use serde::{Deserialize, Serialize};

const IPC_PRIVATE: i32 = 0;
const IPC_CREAT: u32 = 0o1000;
const IPC_EXCL: u32 = 0o2000;
pub(crate) const IPC_NOWAIT: u32 = 0o4000;
pub(crate) const IPC_RMID: u32 = 0;
pub(crate) const IPC_SET: u32 = 1;
pub(crate) const IPC_STAT: u32 = 2;
pub(crate) const IPC_INFO: u32 = 3;
pub(crate) const MODE_BITS: u32 = S_IRWXU | S_IRWXG | S_IRWXO;
const INDEX_BITS: u32 = 15;

pub(crate) type IpcId = i32;

abi_structs! {
    /// `ipc64_perm`.
    #[derive(Serialize, Deserialize)]
    struct IpcPermissions {
        key: i32,
        uid: u32,
        gid: u32,
        creator_uid: u32,
        creator_gid: u32,
        mode: u32,
        sequence: u16,
        padding: [u16; 3],
        unused: [u64; 2],
    }
}

impl IpcPermissions {
    pub(crate) fn is_owner(&self, caller: &Credentials) -> bool {
        [self.uid, self.creator_uid].contains(&caller.uid().effective)
    }

    /// Checks for a combination of `R_OK`, `W_OK` and `X_OK`.
    pub(crate) fn check(&self, caller: &Credentials, access: u32) -> Result<(), Errno> {
        let is_member = caller.in_group(self.gid) || caller.in_group(self.creator_gid);
        let class = if self.is_owner(caller) {
            S_IRWXU
        } else if is_member {
            S_IRWXG
        } else {
            S_IRWXO
        };
        let granted = (self.mode & class) >> class.trailing_zeros();
        if access & !granted == 0 || caller.has(CAP_IPC_OWNER) { Ok(()) } else { Err(Errno::EACCES) }
    }

    /// Formats the four owner columns of a file in `/proc/sysvipc`.
    pub(super) fn owner_columns(&self) -> String {
        format!("{:5} {:5} {:5} {:5}", self.uid, self.gid, self.creator_uid, self.creator_gid)
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct IpcObject<T> {
    pub(crate) id: IpcId,
    pub(crate) permissions: IpcPermissions,
    /// The time of the last change by a control call. Like all times of these objects, it is in seconds.
    pub(crate) change_time: u64,
    pub(crate) body: T,
}

impl<T> IpcObject<T> {
    /// `IPC_SET`.
    pub(crate) fn set_permissions(&mut self, new: IpcPermissions, now: u64) -> Result<(), Errno> {
        if new.uid == u32::MAX || new.gid == u32::MAX {
            return Err(Errno::EINVAL);
        }
        let mode = self.permissions.mode & !MODE_BITS | new.mode & MODE_BITS;
        self.permissions = IpcPermissions { uid: new.uid, gid: new.gid, mode, ..self.permissions };
        self.change_time = now;
        Ok(())
    }
}

/// All objects of one type.
#[derive(Serialize, Deserialize)]
pub(crate) struct IpcTable<T> {
    objects: Table<IpcObject<T>>,
    by_key: BTreeMap<i32, IpcId>,
    sequence: u16,
}

impl<T> Default for IpcTable<T> {
    fn default() -> Self {
        Self { objects: Table::default(), by_key: BTreeMap::new(), sequence: 0 }
    }
}

fn index_of(id: IpcId) -> u32 {
    id as u32 % (1 << INDEX_BITS)
}

impl<T> IpcTable<T> {
    /// Looks up `key` for a call such as `semget`. Returns `None` if the caller should create the object.
    pub(crate) fn find(
        &mut self,
        key: i32,
        flags: u32,
        caller: &Credentials,
    ) -> Result<Option<&mut IpcObject<T>>, Errno> {
        match self.by_key.get(&key) {
            Some(_) if flags & (IPC_CREAT | IPC_EXCL) == IPC_CREAT | IPC_EXCL => Err(Errno::EEXIST),
            Some(&id) => {
                let classes = [S_IRWXU, S_IRWXG, S_IRWXO].map(|class| (flags & class) >> class.trailing_zeros());
                self.access(id, caller, classes[0] | classes[1] | classes[2]).map(Some)
            }
            None if key != IPC_PRIVATE && flags & IPC_CREAT == 0 => Err(Errno::ENOENT),
            None => Ok(None),
        }
    }

    /// Adds an object. The caller must keep their number below 2^15.
    pub(crate) fn add(&mut self, (key, flags): (i32, u32), caller: &Credentials, now: u64, body: T) -> IpcId {
        let uid = caller.uid().effective;
        let gid = caller.gid().effective;
        let mode = flags & MODE_BITS;
        let sequence = self.sequence;
        let permissions =
            IpcPermissions { key, uid, gid, creator_uid: uid, creator_gid: gid, mode, sequence, ..Default::default() };
        let index = self.objects.insert(IpcObject { id: 0, permissions, change_time: now, body });
        let id = i32::from(sequence) << INDEX_BITS | index as i32;
        if let Some(object) = self.objects.get_mut(index) {
            object.id = id;
        }
        self.by_key.extend((key != IPC_PRIVATE).then_some((key, id)));
        id
    }

    pub(crate) fn get(&mut self, id: IpcId) -> Result<&mut IpcObject<T>, Errno> {
        self.objects.get_mut(index_of(id)).filter(|object| object.id == id).ok_or(Errno::EINVAL)
    }

    /// Returns an object after [`IpcPermissions::check`].
    pub(crate) fn access(&mut self, id: IpcId, caller: &Credentials, access: u32) -> Result<&mut IpcObject<T>, Errno> {
        self.get(id).and_then(|object| object.permissions.check(caller, access).map(|()| object))
    }

    /// Returns an object that the caller may change or remove.
    pub(crate) fn control(&mut self, id: IpcId, caller: &Credentials) -> Result<&mut IpcObject<T>, Errno> {
        let object = self.get(id)?;
        if object.permissions.is_owner(caller) || caller.has(CAP_SYS_ADMIN) { Ok(object) } else { Err(Errno::EPERM) }
    }

    /// Returns the ID at an index, for commands such as `SEM_STAT`.
    pub(crate) fn id_at(&self, index: i32) -> Result<IpcId, Errno> {
        if index < 0 {
            return Err(Errno::EINVAL);
        }
        self.objects.get(index_of(index)).map(|object| object.id).ok_or(Errno::EINVAL)
    }

    /// Makes an object private, so that its key is free again.
    pub(super) fn forget_key(&mut self, id: IpcId) {
        if let Ok(key) = self.get(id).map(|object| core::mem::replace(&mut object.permissions.key, IPC_PRIVATE)) {
            self.by_key.remove(&key);
        }
    }

    pub(super) fn remove(&mut self, id: IpcId) -> Option<T> {
        self.forget_key(id);
        self.sequence = self.sequence.wrapping_add(1);
        self.objects.remove(index_of(id)).map(|object| object.body)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &IpcObject<T>> {
        self.objects.iter().map(|(_, object)| object)
    }

    pub(crate) fn len(&self) -> usize {
        self.objects.len()
    }

    /// Returns the result of `IPC_INFO`.
    pub(crate) fn highest_index(&self) -> u64 {
        self.objects.iter().last().map_or(0, |(index, _)| index.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    #[test]
    fn removed_id_does_not_find_the_next_object() {
        let mut table = IpcTable::default();
        let caller = Credentials::new(7, 7, Vec::new());
        let old = table.add((1, 0o600), &caller, 0, ());
        table.remove(old);
        let new = table.add((1, 0o600), &caller, 0, ());
        assert!(table.get(old).is_err() && table.id_at(0) == Ok(new));
        assert_eq!(table.find(1, 0o400, &Credentials::new(8, 8, Vec::new())).err(), Some(Errno::EACCES));
    }
}
