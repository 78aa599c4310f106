//! The rules that decide who may access a file or change its attributes.
//!
//! Source: path_resolution(7), capabilities(7), chmod(2), chown(2), inode(7), acl(5).

use crate::abi::{Errno, Stat};
use crate::credentials::Credentials;
use crate::fs::FileSystem;
use crate::fs::acl::{ACCESS_ACL, Acl};
use crate::fs::vfs::{Inode, S_IFDIR, S_IFMT};
use crate::ids::Ino;
use crate::task::Tasks;
use linux_raw_sys::general::{
    CAP_CHOWN, CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH, CAP_FOWNER, CAP_FSETID, R_OK, S_IRWXG, S_ISGID, S_ISUID, S_ISVTX,
    S_IXGRP, S_IXOTH, S_IXUSR, W_OK, X_OK,
};

/// The bits of a mode that `chmod` sets.
pub(crate) const MODE_BITS: u32 = 0o7777;
pub(crate) const EXECUTE_BITS: u32 = S_IXUSR | S_IXGRP | S_IXOTH;

/// The attributes of a file that its permissions depend on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Permissions {
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

impl From<&Inode> for Permissions {
    fn from(inode: &Inode) -> Self {
        Self { mode: inode.mode, uid: inode.uid, gid: inode.gid }
    }
}

impl From<Stat> for Permissions {
    fn from(stat: Stat) -> Self {
        Self { mode: stat.mode, uid: stat.uid, gid: stat.gid }
    }
}

impl Permissions {
    fn is_directory(self) -> bool {
        self.mode & S_IFMT == S_IFDIR
    }

    /// Fails with `EACCES` unless all of `access` (`R_OK`, `W_OK`, `X_OK`) is allowed.
    pub(crate) fn check(self, who: &Credentials, access: u32) -> Result<(), Errno> {
        self.check_with_acl(None, who, access)
    }

    fn check_with_acl(self, acl: Option<&Acl>, who: &Credentials, access: u32) -> Result<(), Errno> {
        let mode_grants = |shift: u32| self.mode >> shift & access == access;
        let is_granted = match acl {
            _ if who.uid().fs == self.uid => mode_grants(6),
            // Linux ignores an ACL with an empty mask.
            Some(acl) if self.mode & S_IRWXG != 0 => acl.grants(who, self.gid, access),
            _ if who.in_group(self.gid) => mode_grants(3),
            _ => mode_grants(0),
        };
        let only_reads = if self.is_directory() { access & W_OK == 0 } else { access == R_OK };
        let may_override = self.is_directory() || access & X_OK == 0 || self.mode & EXECUTE_BITS != 0;
        let is_allowed =
            is_granted || (only_reads && who.has(CAP_DAC_READ_SEARCH)) || (may_override && who.has(CAP_DAC_OVERRIDE));
        if is_allowed { Ok(()) } else { Err(Errno::EACCES) }
    }

    /// Fails with `EPERM` unless `who` owns the file or has `CAP_FOWNER`.
    pub(crate) fn require_owner(self, who: &Credentials) -> Result<(), Errno> {
        if who.uid().fs == self.uid { Ok(()) } else { who.require(CAP_FOWNER) }
    }

    /// Checks that `who`, who may write to this directory, may remove or rename `file` in it.
    pub(crate) fn check_removal(self, who: &Credentials, file: Self) -> Result<(), Errno> {
        if self.mode & S_ISVTX == 0 || who.uid().fs == self.uid { Ok(()) } else { file.require_owner(who) }
    }

    fn may_keep_setgid(self, who: &Credentials) -> bool {
        who.in_group(self.gid) || who.has(CAP_FSETID)
    }

    /// Returns the mode without the bits that grant privileges. `S_ISGID` grants none without `S_IXGRP`.
    pub(crate) fn mode_without_set_id(self, who: &Credentials) -> u32 {
        let keeps_setgid = self.mode & S_IXGRP == 0 && self.may_keep_setgid(who);
        self.mode & !S_ISUID & if keeps_setgid { !0 } else { !S_ISGID }
    }

    /// Returns the permissions of a file that `who` creates in this directory.
    pub(crate) fn of_new_file(self, who: &Credentials, mut mode: u32, umask: u32) -> Self {
        let inherits = self.mode & S_ISGID != 0;
        if inherits && mode & S_IFMT == S_IFDIR {
            mode |= S_ISGID;
        } else if inherits && mode & S_IXGRP != 0 && !self.may_keep_setgid(who) {
            mode &= !S_ISGID;
        }
        Self { mode: mode & !umask, uid: who.uid().fs, gid: if inherits { self.gid } else { who.gid().fs } }
    }

    pub(crate) fn after_chmod(self, who: &Credentials, mode: u32) -> Result<Self, Errno> {
        self.require_owner(who)?;
        let allowed = if self.may_keep_setgid(who) { MODE_BITS } else { MODE_BITS & !S_ISGID };
        Ok(Self { mode: self.mode & S_IFMT | mode & allowed, ..self })
    }

    pub(crate) fn after_chown(self, who: &Credentials, uid: Option<u32>, gid: Option<u32>) -> Result<Self, Errno> {
        let is_owner = who.uid().fs == self.uid;
        if !(uid.is_none_or(|uid| is_owner && uid == self.uid)
            && gid.is_none_or(|gid| is_owner && (gid == self.gid || who.in_group(gid))))
        {
            who.require(CAP_CHOWN)?;
        }
        let mode = if self.is_directory() { self.mode } else { self.mode_without_set_id(who) };
        if mode != self.mode {
            self.require_owner(who)?;
        }
        Ok(Self { mode, uid: uid.unwrap_or(self.uid), gid: gid.unwrap_or(self.gid) })
    }
}

impl FileSystem {
    /// Checks a process's access (`R_OK`, `W_OK`, `X_OK`) to a file.
    pub(crate) fn check_permission(&self, tasks: &Tasks, pid: u32, ino: Ino, access: u32) -> Result<(), Errno> {
        self.check_access(self.permissions(ino)?, Some(ino), tasks.credentials_of(pid)?, access)
    }

    /// Like [`Permissions::check`], with the ACL of the file's inode.
    pub(crate) fn check_access(
        &self,
        file: Permissions,
        ino: Option<Ino>,
        who: &Credentials,
        access: u32,
    ) -> Result<(), Errno> {
        let is_owner = who.uid().fs == file.uid;
        let acl = if is_owner { None } else { ino.and_then(|ino| self.vfs.acl(ino, ACCESS_ACL)) };
        file.check_with_acl(acl.as_ref(), who, access)
    }

    pub(crate) fn permissions(&self, ino: Ino) -> Result<Permissions, Errno> {
        Ok(self.vfs.get(ino)?.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::vfs::S_IFREG;
    use alloc::vec::Vec;

    #[test]
    fn root_executes_only_files_with_an_execute_bit() {
        let root = Credentials::new(0, 0, Vec::new());
        let file = Permissions { mode: S_IFREG, uid: 7, gid: 7 };
        assert_eq!((file.check(&root, R_OK | W_OK), file.check(&root, X_OK)), (Ok(()), Err(Errno::EACCES)));
    }

    #[test]
    fn other_user_cannot_create_a_setgid_program_in_a_setgid_directory() {
        let directory = Permissions { mode: S_IFDIR | 0o2777, uid: 0, gid: 5 };
        let file = directory.of_new_file(&Credentials::new(7, 7, Vec::new()), S_IFREG | 0o2777, 0o010);
        assert_eq!(file, Permissions { mode: S_IFREG | 0o767, uid: 7, gid: 5 });
    }
}
