//! User and group IDs, and capabilities.
//!
//! Each thread has its own credentials, as on Linux. The C library applies a change to all threads.
//!
//! Source: credentials(7), capabilities(7), setresuid(2), setreuid(2), setfsuid(2), capset(2).

use crate::abi::Errno;
use crate::container::ContainerConfig;
use alloc::vec::Vec;
use linux_raw_sys::general::{
    CAP_AUDIT_CONTROL, CAP_AUDIT_READ, CAP_BPF, CAP_CHECKPOINT_RESTORE, CAP_CHOWN, CAP_DAC_OVERRIDE,
    CAP_DAC_READ_SEARCH, CAP_FOWNER, CAP_FSETID, CAP_LAST_CAP, CAP_LINUX_IMMUTABLE, CAP_MAC_ADMIN, CAP_MAC_OVERRIDE,
    CAP_MKNOD, CAP_NET_ADMIN, CAP_PERFMON, CAP_SETGID, CAP_SETPCAP, CAP_SETUID, CAP_SYS_BOOT, CAP_SYS_MODULE,
    CAP_SYS_PACCT, CAP_SYS_PTRACE, CAP_SYS_RAWIO, CAP_SYS_TIME, CAP_SYSLOG, VFS_CAP_FLAGS_EFFECTIVE,
    VFS_CAP_REVISION_1, VFS_CAP_REVISION_2, VFS_CAP_REVISION_3, VFS_CAP_REVISION_MASK,
};
use serde::{Deserialize, Serialize};

/// An argument that leaves an ID unchanged.
pub(crate) const KEEP_ID: u32 = u32::MAX;

const fn capability_set(capabilities: &[u32]) -> u64 {
    match capabilities {
        [first, rest @ ..] => 1 << *first | capability_set(rest),
        [] => 0,
    }
}

const VALID_CAPABILITIES: u64 = (2 << CAP_LAST_CAP) - 1;
/// Root lacks the capabilities for operations that the library OS always refuses.
const INITIAL_CAPABILITIES: u64 = VALID_CAPABILITIES
    & !capability_set(&[
        CAP_AUDIT_CONTROL,
        CAP_AUDIT_READ,
        CAP_BPF,
        CAP_CHECKPOINT_RESTORE,
        CAP_LINUX_IMMUTABLE,
        CAP_MAC_ADMIN,
        CAP_MAC_OVERRIDE,
        CAP_NET_ADMIN,
        CAP_PERFMON,
        CAP_SYS_BOOT,
        CAP_SYS_MODULE,
        CAP_SYS_PACCT,
        CAP_SYS_RAWIO,
        CAP_SYS_TIME,
        CAP_SYSLOG,
    ]);
/// The capabilities that follow the file system user ID.
const FILE_CAPABILITIES: u64 = capability_set(&[
    CAP_CHOWN,
    CAP_DAC_OVERRIDE,
    CAP_DAC_READ_SEARCH,
    CAP_FOWNER,
    CAP_FSETID,
    CAP_LINUX_IMMUTABLE,
    CAP_MAC_OVERRIDE,
    CAP_MKNOD,
]);

bitflags::bitflags! {
    /// `linux/securebits.h`, which `linux-raw-sys` lacks. The bit above each flag locks it.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
    pub(crate) struct SecureBits: u32 {
        const NOROOT = 1;
        const NO_SETUID_FIXUP = 1 << 2;
        const KEEP_CAPS = 1 << 4;
        const NO_CAP_AMBIENT_RAISE = 1 << 6;
        const LOCKS = 0xaa;
    }
}

/// Selects the user IDs or the group IDs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum IdKind {
    User,
    Group,
}

/// The four user IDs, or the four group IDs, of a thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Ids {
    pub(crate) real: u32,
    pub(crate) effective: u32,
    pub(crate) saved: u32,
    /// The ID for access to files.
    pub(crate) fs: u32,
}

impl Ids {
    fn all(id: u32) -> Self {
        Self { real: id, effective: id, saved: id, fs: id }
    }

    /// Returns whether `id` is the real, the effective or the saved ID.
    pub(crate) fn contains(&self, id: u32) -> bool {
        [self.real, self.effective, self.saved].contains(&id)
    }
}

/// The capability sets of a thread, with one bit for each `CAP_*` number.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Capabilities {
    pub(crate) effective: u64,
    pub(crate) permitted: u64,
    pub(crate) inheritable: u64,
    pub(crate) bounding: u64,
    pub(crate) ambient: u64,
}

/// The privileges that a program file grants.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct FilePrivileges {
    /// The owner of a set-user-ID file.
    pub(crate) uid: Option<u32>,
    /// The group of a set-group-ID file.
    pub(crate) gid: Option<u32>,
    pub(crate) capabilities: Option<FileCapabilities>,
}

/// The value of the extended attribute `security.capability`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct FileCapabilities {
    permitted: u64,
    inheritable: u64,
    is_effective: bool,
}

impl FileCapabilities {
    /// Parses a `struct vfs_ns_cap_data`. Returns `None` if it is invalid, or belongs to another user namespace.
    pub(crate) fn parse(value: &[u8]) -> Option<Self> {
        let (words, []) = value.as_chunks::<4>() else { return None };
        let words: Vec<u32> = words.iter().map(|word| u32::from_le_bytes(*word)).collect();
        let (magic, sets) = words.split_first()?;
        let [permitted, inheritable] = match (magic & VFS_CAP_REVISION_MASK, sets) {
            (VFS_CAP_REVISION_1, &[permitted, inheritable]) => [[permitted, 0], [inheritable, 0]],
            (VFS_CAP_REVISION_2, &[a, b, c, d]) | (VFS_CAP_REVISION_3, &[a, b, c, d, 0]) => [[a, c], [b, d]],
            _ => return None,
        }
        .map(|[low, high]| (u64::from(low) | u64::from(high) << 32) & VALID_CAPABILITIES);
        Some(Self { permitted, inheritable, is_effective: magic & VFS_CAP_FLAGS_EFFECTIVE != 0 })
    }
}

/// The identity and privileges of a thread.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Credentials {
    uid: Ids,
    gid: Ids,
    /// Supplementary groups, sorted.
    groups: Vec<u32>,
    capabilities: Capabilities,
    secure_bits: SecureBits,
    no_new_privileges: bool,
}

impl Credentials {
    /// Returns the credentials of a first process. Only root has capabilities.
    pub(crate) fn new(uid: u32, gid: u32, mut groups: Vec<u32>) -> Self {
        let permitted = if uid == 0 { INITIAL_CAPABILITIES } else { 0 };
        groups.sort_unstable();
        Self {
            uid: Ids::all(uid),
            gid: Ids::all(gid),
            groups,
            capabilities: Capabilities {
                effective: permitted,
                permitted,
                bounding: INITIAL_CAPABILITIES,
                ..Capabilities::default()
            },
            secure_bits: SecureBits::empty(),
            no_new_privileges: false,
        }
    }

    /// Applies a container's privileges to the credentials from [`Self::new`].
    pub(crate) fn restricted_by(mut self, container: &ContainerConfig) -> Self {
        let kept = INITIAL_CAPABILITIES & !container.dropped_capabilities;
        let bounding = (kept | container.added_capabilities) & VALID_CAPABILITIES;
        let permitted = if self.uid.real == 0 { bounding } else { 0 };
        self.capabilities = Capabilities { effective: permitted, permitted, bounding, ..Capabilities::default() };
        self.no_new_privileges = container.no_new_privileges;
        self
    }

    pub(crate) fn uid(&self) -> Ids {
        self.uid
    }

    pub(crate) fn gid(&self) -> Ids {
        self.gid
    }

    pub(crate) fn ids(&self, kind: IdKind) -> Ids {
        if kind == IdKind::User { self.uid } else { self.gid }
    }

    pub(crate) fn groups(&self) -> &[u32] {
        &self.groups
    }

    pub(crate) fn capabilities(&self) -> Capabilities {
        self.capabilities
    }

    pub(crate) fn secure_bits(&self) -> SecureBits {
        self.secure_bits
    }

    pub(crate) fn no_new_privileges(&self) -> bool {
        self.no_new_privileges
    }

    /// Returns whether the `CAP_*` capability is effective.
    pub(crate) fn has(&self, capability: u32) -> bool {
        self.capabilities.effective & 1 << capability != 0
    }

    /// Fails with `EPERM` unless the `CAP_*` capability is effective.
    pub(crate) fn require(&self, capability: u32) -> Result<(), Errno> {
        if self.has(capability) { Ok(()) } else { Err(Errno::EPERM) }
    }

    /// Returns whether `gid` is the file system group or a supplementary group.
    pub(crate) fn in_group(&self, gid: u32) -> bool {
        self.gid.fs == gid || self.groups.binary_search(&gid).is_ok()
    }

    /// Returns the credentials with which `access` checks a file: the real IDs replace the file system IDs.
    pub(crate) fn for_access(&self) -> Self {
        let mut credentials = self.clone();
        credentials.uid.fs = self.uid.real;
        credentials.gid.fs = self.gid.real;
        if !self.secure_bits.contains(SecureBits::NO_SETUID_FIXUP) {
            credentials.capabilities.effective = if self.uid.real == 0 { self.capabilities.permitted } else { 0 };
        }
        credentials
    }

    /// Returns whether the thread may read the memory and descriptors of `target` (ptrace(2), "access mode checking").
    pub(crate) fn may_inspect(&self, target: &Self, is_dumpable: bool) -> bool {
        let has_more_privileges = target.capabilities.permitted & !self.capabilities.permitted != 0;
        self.has(CAP_SYS_PTRACE) || (self.has_same_identity(target) && is_dumpable && !has_more_privileges)
    }

    /// Returns whether the real, effective and saved IDs of `target` all equal this thread's real IDs.
    pub(crate) fn has_same_identity(&self, target: &Self) -> bool {
        let is_only = |ids: Ids, id: u32| [ids.real, ids.effective, ids.saved] == [id; 3];
        is_only(target.uid, self.uid.real) && is_only(target.gid, self.gid.real)
    }

    fn may_set_any_id(&self, kind: IdKind) -> bool {
        self.has(if kind == IdKind::User { CAP_SETUID } else { CAP_SETGID })
    }

    /// `setuid` and `setgid`.
    pub(crate) fn set_id(&mut self, kind: IdKind, id: u32) -> Result<(), Errno> {
        let old = self.ids(kind);
        let new = match id {
            KEEP_ID => return Err(Errno::EINVAL),
            _ if self.may_set_any_id(kind) => Ids::all(id),
            _ if id == old.real || id == old.saved => Ids { effective: id, fs: id, ..old },
            _ => return Err(Errno::EPERM),
        };
        self.replace_ids(kind, new);
        Ok(())
    }

    /// `setreuid` and `setregid`.
    pub(crate) fn set_real_and_effective(&mut self, kind: IdKind, real: u32, effective: u32) -> Result<(), Errno> {
        let old = self.ids(kind);
        if !self.may_set_any_id(kind) && ![KEEP_ID, old.real, old.effective].contains(&real) {
            return Err(Errno::EPERM);
        }
        let new_effective = if effective == KEEP_ID { old.effective } else { effective };
        let updates_saved = real != KEEP_ID || (effective != KEEP_ID && effective != old.real);
        self.set_three_ids(kind, [real, effective, if updates_saved { new_effective } else { KEEP_ID }])
    }

    /// `setresuid` and `setresgid`.
    pub(crate) fn set_three_ids(&mut self, kind: IdKind, ids: [u32; 3]) -> Result<(), Errno> {
        let old = self.ids(kind);
        if !self.may_set_any_id(kind) && ids.iter().any(|&id| id != KEEP_ID && !old.contains(id)) {
            return Err(Errno::EPERM);
        }
        let or = |new: u32, old: u32| if new == KEEP_ID { old } else { new };
        let effective = or(ids[1], old.effective);
        self.replace_ids(
            kind,
            Ids { real: or(ids[0], old.real), effective, saved: or(ids[2], old.saved), fs: effective },
        );
        Ok(())
    }

    /// `setfsuid` and `setfsgid`, which report no error.
    pub(crate) fn set_fs_id(&mut self, kind: IdKind, id: u32) {
        let old = self.ids(kind);
        if id != KEEP_ID && (old.contains(id) || self.may_set_any_id(kind)) {
            self.replace_ids(kind, Ids { fs: id, ..old });
        }
    }

    /// Sets IDs, and applies "Effect of user ID changes on capabilities".
    fn replace_ids(&mut self, kind: IdKind, new: Ids) {
        if kind == IdKind::Group {
            self.gid = new;
            return;
        }
        let old = core::mem::replace(&mut self.uid, new);
        let sets = &mut self.capabilities;
        if self.secure_bits.contains(SecureBits::NO_SETUID_FIXUP) {
            return;
        }
        if old.contains(0) && !new.contains(0) {
            sets.ambient = 0;
            if !self.secure_bits.contains(SecureBits::KEEP_CAPS) {
                sets.permitted = 0;
                sets.effective = 0;
            }
        }
        match (old.effective, new.effective, old.fs, new.fs) {
            (0, 1.., ..) => sets.effective = 0,
            (1.., 0, ..) => sets.effective = sets.permitted,
            (.., 0, 1..) => sets.effective &= !FILE_CAPABILITIES,
            (.., 1.., 0) => sets.effective |= sets.permitted & FILE_CAPABILITIES,
            _ => {}
        }
    }

    pub(crate) fn set_groups(&mut self, mut groups: Vec<u32>) -> Result<(), Errno> {
        if groups.contains(&KEEP_ID) {
            return Err(Errno::EINVAL);
        }
        groups.sort_unstable();
        self.groups = groups;
        Ok(())
    }

    /// `capset`.
    pub(crate) fn set_capabilities(&mut self, sets: [u64; 3]) -> Result<(), Errno> {
        let [effective, permitted, inheritable] = sets.map(|set| set & VALID_CAPABILITIES);
        let old = self.capabilities;
        let may_inherit = old.inheritable | old.bounding & if self.has(CAP_SETPCAP) { u64::MAX } else { old.permitted };
        if inheritable & !may_inherit != 0 || permitted & !old.permitted != 0 || effective & !permitted != 0 {
            return Err(Errno::EPERM);
        }
        let ambient = old.ambient & permitted & inheritable;
        self.capabilities = Capabilities { effective, permitted, inheritable, ambient, ..old };
        Ok(())
    }

    /// Returns the bit of a capability in a set. Fails with `EINVAL` if there is no such capability.
    pub(crate) fn capability_bit(capability: u64) -> Result<u64, Errno> {
        if capability <= u64::from(CAP_LAST_CAP) { Ok(1 << capability) } else { Err(Errno::EINVAL) }
    }

    pub(crate) fn drop_from_bounding_set(&mut self, capability: u64) -> Result<(), Errno> {
        self.require(CAP_SETPCAP)?;
        self.capabilities.bounding &= !Self::capability_bit(capability)?;
        Ok(())
    }

    pub(crate) fn raise_ambient(&mut self, bit: u64) -> Result<(), Errno> {
        let sets = &mut self.capabilities;
        if sets.permitted & sets.inheritable & bit == 0 || self.secure_bits.contains(SecureBits::NO_CAP_AMBIENT_RAISE) {
            return Err(Errno::EPERM);
        }
        sets.ambient |= bit;
        Ok(())
    }

    pub(crate) fn lower_ambient(&mut self, bits: u64) {
        self.capabilities.ambient &= !bits;
    }

    /// Fails with `EPERM` if the change affects a locked flag or clears a lock.
    pub(crate) fn set_secure_bits(&mut self, new: SecureBits) -> Result<(), Errno> {
        let locks = (self.secure_bits & SecureBits::LOCKS).bits();
        if (new ^ self.secure_bits).bits() & (locks | locks >> 1) != 0 {
            return Err(Errno::EPERM);
        }
        self.secure_bits = new;
        Ok(())
    }

    pub(crate) fn forbid_new_privileges(&mut self) {
        self.no_new_privileges = true;
    }

    /// Returns the credentials after `execve`, and whether the program gains privileges (`AT_SECURE`).
    ///
    /// Fails with `EPERM` if the file needs capabilities that the bounding set lacks. Source: "Transformation of
    /// capabilities during execve".
    pub(crate) fn after_exec(&self, file: FilePrivileges) -> Result<(Self, bool), Errno> {
        let mut new = self.clone();
        let old = self.capabilities;
        if !self.no_new_privileges {
            new.uid.effective = file.uid.unwrap_or(self.uid.effective);
            new.gid.effective = file.gid.unwrap_or(self.gid.effective);
        }
        let granted = file.capabilities.unwrap_or_default();
        let mut permitted = old.bounding & granted.permitted | old.inheritable & granted.inheritable;
        let mut is_effective = granted.is_effective;
        if is_effective && granted.permitted & !permitted != 0 {
            return Err(Errno::EPERM);
        }
        // A set-user-ID-root program with file capabilities gets only those.
        let is_root = new.uid.real == 0 || (new.uid.effective == 0 && file.capabilities.is_none());
        if is_root && !self.secure_bits.contains(SecureBits::NOROOT) {
            permitted = old.bounding | old.inheritable;
            is_effective |= new.uid.effective == 0;
        }
        let is_set_id = new.uid.effective != self.uid.real || new.gid.effective != self.gid.real;
        if self.no_new_privileges {
            permitted &= old.permitted;
        }
        for ids in [&mut new.uid, &mut new.gid] {
            ids.saved = ids.effective;
            ids.fs = ids.effective;
        }
        let ambient = if is_set_id || file.capabilities.is_some() { 0 } else { old.ambient };
        let is_secure = is_set_id || (new.uid.real != 0 && (is_effective || permitted & !ambient != 0));
        permitted |= ambient;
        let effective = if is_effective { permitted } else { ambient };
        new.capabilities = Capabilities { effective, permitted, ambient, ..old };
        new.secure_bits -= SecureBits::KEEP_CAPS;
        Ok((new, is_secure))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use linux_raw_sys::general::CAP_NET_BIND_SERVICE;

    const BIND: u64 = 1 << CAP_NET_BIND_SERVICE;

    #[test]
    fn root_cannot_be_regained_after_two_calls_of_setreuid() {
        let mut credentials = Credentials::new(0, 0, Vec::new());
        credentials.set_real_and_effective(IdKind::User, KEEP_ID, 7).unwrap();
        credentials.set_real_and_effective(IdKind::User, 7, KEEP_ID).unwrap();
        assert_eq!(credentials.set_id(IdKind::User, 0), Err(Errno::EPERM));
        assert_eq!(credentials.capabilities().permitted, 0);
    }

    #[test]
    fn ambient_capability_survives_setuid_and_exec() {
        let mut credentials = Credentials::new(0, 0, Vec::new());
        credentials.set_secure_bits(SecureBits::KEEP_CAPS).unwrap();
        credentials.set_id(IdKind::User, 7).unwrap();
        credentials.set_capabilities([0, BIND, BIND]).unwrap();
        credentials.raise_ambient(BIND).unwrap();
        let (new, is_secure) = credentials.after_exec(FilePrivileges::default()).unwrap();
        assert_eq!((new.capabilities().effective, is_secure), (BIND, false));
    }

    #[test]
    fn no_new_privileges_ignores_the_set_user_id_bit() {
        let mut credentials = Credentials::new(7, 7, Vec::new());
        let file = FilePrivileges { uid: Some(0), ..Default::default() };
        let (root, is_secure) = credentials.after_exec(file).unwrap();
        assert!(is_secure && root.has(CAP_SETUID) && root.uid().real == 7);
        credentials.forbid_new_privileges();
        assert_eq!(credentials.after_exec(file), Ok((credentials.clone(), false)));
    }

    #[test]
    fn file_capabilities_outside_the_bounding_set_prevent_exec() {
        let value = [VFS_CAP_REVISION_2 | VFS_CAP_FLAGS_EFFECTIVE, BIND as u32, 0, 0, 0].map(u32::to_le_bytes);
        let file = FilePrivileges { capabilities: FileCapabilities::parse(value.as_flattened()), ..Default::default() };
        let mut credentials = Credentials::new(0, 0, Vec::new());
        credentials.drop_from_bounding_set(CAP_NET_BIND_SERVICE.into()).unwrap();
        assert_eq!(credentials.after_exec(file), Err(Errno::EPERM));
        assert!(Credentials::new(7, 7, Vec::new()).after_exec(file).unwrap().0.has(CAP_NET_BIND_SERVICE));
    }
}
