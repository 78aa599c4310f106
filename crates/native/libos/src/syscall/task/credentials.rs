//! Syscalls that read and change user IDs, group IDs and capabilities.

use crate::abi::{Errno, abi_structs};
use crate::backend::TaskId;
use crate::credentials::{Credentials, IdKind};
use crate::syscall::context::{SyscallContext, SyscallResult};
use alloc::sync::Arc;
use linux_raw_sys::general::{
    __user_cap_data_struct, __user_cap_header_struct, _LINUX_CAPABILITY_VERSION_1, _LINUX_CAPABILITY_VERSION_2,
    _LINUX_CAPABILITY_VERSION_3, CAP_SETGID, NGROUPS_MAX,
};

abi_structs! {
    struct CapabilityHeader = __user_cap_header_struct {
        version: u32,
        pid: i32,
    }

    /// 32 capabilities of each set.
    struct CapabilityData = __user_cap_data_struct {
        effective: u32,
        permitted: u32,
        inheritable: u32,
    }
}

impl SyscallContext<'_> {
    /// Returns the calling thread's credentials.
    pub(crate) fn credentials(&mut self) -> Arc<Credentials> {
        self.task().credentials.clone()
    }

    /// Changes the calling thread's credentials, unless `change` fails.
    pub(crate) fn change_credentials(
        &mut self,
        change: impl FnOnce(&mut Credentials) -> Result<(), Errno>,
    ) -> SyscallResult {
        let mut new = Credentials::clone(&self.credentials());
        change(&mut new)?;
        self.os.tasks.set_credentials(self.tid, new);
        Ok(0)
    }

    pub(crate) fn sys_getuid(&mut self) -> SyscallResult {
        Ok(self.credentials().uid().real.into())
    }

    pub(crate) fn sys_geteuid(&mut self) -> SyscallResult {
        Ok(self.credentials().uid().effective.into())
    }

    pub(crate) fn sys_getgid(&mut self) -> SyscallResult {
        Ok(self.credentials().gid().real.into())
    }

    pub(crate) fn sys_getegid(&mut self) -> SyscallResult {
        Ok(self.credentials().gid().effective.into())
    }

    pub(crate) fn sys_getresuid(&mut self, real: u64, effective: u64, saved: u64) -> SyscallResult {
        self.write_ids(IdKind::User, [real, effective, saved])
    }

    pub(crate) fn sys_getresgid(&mut self, real: u64, effective: u64, saved: u64) -> SyscallResult {
        self.write_ids(IdKind::Group, [real, effective, saved])
    }

    fn write_ids(&mut self, kind: IdKind, addrs: [u64; 3]) -> SyscallResult {
        let ids = self.credentials().ids(kind);
        for (addr, id) in addrs.into_iter().zip([ids.real, ids.effective, ids.saved]) {
            self.write_value(addr, &id)?;
        }
        Ok(0)
    }

    pub(crate) fn sys_setuid(&mut self, id: u32) -> SyscallResult {
        self.change_credentials(|new| new.set_id(IdKind::User, id))
    }

    pub(crate) fn sys_setgid(&mut self, id: u32) -> SyscallResult {
        self.change_credentials(|new| new.set_id(IdKind::Group, id))
    }

    pub(crate) fn sys_setreuid(&mut self, real: u32, effective: u32) -> SyscallResult {
        self.change_credentials(|new| new.set_real_and_effective(IdKind::User, real, effective))
    }

    pub(crate) fn sys_setregid(&mut self, real: u32, effective: u32) -> SyscallResult {
        self.change_credentials(|new| new.set_real_and_effective(IdKind::Group, real, effective))
    }

    pub(crate) fn sys_setresuid(&mut self, real: u32, effective: u32, saved: u32) -> SyscallResult {
        self.change_credentials(|new| new.set_three_ids(IdKind::User, [real, effective, saved]))
    }

    pub(crate) fn sys_setresgid(&mut self, real: u32, effective: u32, saved: u32) -> SyscallResult {
        self.change_credentials(|new| new.set_three_ids(IdKind::Group, [real, effective, saved]))
    }

    pub(crate) fn sys_setfsuid(&mut self, id: u32) -> SyscallResult {
        self.swap_fs_id(IdKind::User, id)
    }

    pub(crate) fn sys_setfsgid(&mut self, id: u32) -> SyscallResult {
        self.swap_fs_id(IdKind::Group, id)
    }

    fn swap_fs_id(&mut self, kind: IdKind, id: u32) -> SyscallResult {
        let old = self.credentials().ids(kind).fs;
        self.change_credentials(|new| {
            new.set_fs_id(kind, id);
            Ok(())
        })?;
        Ok(old.into())
    }

    pub(crate) fn sys_getgroups(&mut self, capacity: i32, list: u64) -> SyscallResult {
        let credentials = self.credentials();
        let groups = credentials.groups();
        match usize::try_from(capacity) {
            Ok(0) => {}
            Ok(capacity) if capacity >= groups.len() => self.write_value(list, groups)?,
            _ => return Err(Errno::EINVAL.into()),
        }
        Ok(groups.len() as u64)
    }

    pub(crate) fn sys_setgroups(&mut self, count: u32, list: u64) -> SyscallResult {
        self.credentials().require(CAP_SETGID)?;
        if count > NGROUPS_MAX {
            return Err(Errno::EINVAL.into());
        }
        let groups = self.read_array(list, count as usize)?;
        self.change_credentials(|new| new.set_groups(groups))
    }

    /// Returns the header's thread ID, and how many [`CapabilityData`] its version uses. Replaces an unknown version
    /// with the preferred one, and fails with `EINVAL`.
    fn read_capability_header(&mut self, addr: u64) -> Result<(i32, usize), Errno> {
        let header: CapabilityHeader = self.read_value(addr)?;
        match header.version {
            _LINUX_CAPABILITY_VERSION_1 => Ok((header.pid, 1)),
            _LINUX_CAPABILITY_VERSION_2 | _LINUX_CAPABILITY_VERSION_3 => Ok((header.pid, 2)),
            _ => self.write_value(addr, &_LINUX_CAPABILITY_VERSION_3).and(Err(Errno::EINVAL)),
        }
    }

    pub(crate) fn sys_capget(&mut self, header: u64, data: u64) -> SyscallResult {
        let (tid, count) = match self.read_capability_header(header) {
            Ok(_) | Err(Errno::EINVAL) if data == 0 => return Ok(0),
            header => header?,
        };
        let sets = self.target_task(tid)?.credentials.capabilities();
        let halves = [0, 32].map(|shift| CapabilityData {
            effective: (sets.effective >> shift) as u32,
            permitted: (sets.permitted >> shift) as u32,
            inheritable: (sets.inheritable >> shift) as u32,
        });
        self.write_value(data, &halves[..count])?;
        Ok(0)
    }

    pub(crate) fn sys_capset(&mut self, header: u64, data: u64) -> SyscallResult {
        let (tid, count) = self.read_capability_header(header)?;
        if tid != 0 && TaskId(self.global_id(tid as u32)) != self.tid {
            return Err(Errno::EPERM.into());
        }
        let halves = self.read_array::<CapabilityData>(data, count)?;
        let join = |half: fn(&CapabilityData) -> u32| {
            halves.iter().rev().fold(0, |set, data| set << 32 | u64::from(half(data)))
        };
        let sets = [join(|data| data.effective), join(|data| data.permitted), join(|data| data.inheritable)];
        self.change_credentials(|new| new.set_capabilities(sets))
    }
}
