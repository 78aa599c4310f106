//! Syscalls that check or change the mode, owner and times of a file.
//!
//! Source: access(2), chmod(2), chown(2), umask(2), utime(2), utimensat(2).

use super::path::AtFlags;
use crate::abi::Errno;
use crate::abi::time::{NS_PER_SECOND, Timespec, Timeval};
use crate::credentials::KEEP_ID;
use crate::fs::attributes::NewTime;
use crate::fs::permission::Permissions;
use crate::fs::vfs::{S_IFDIR, S_IFLNK, S_IFMT, S_IFREG};
use crate::node::Node;
use crate::syscall::context::{SyscallContext, SyscallResult};
use alloc::sync::Arc;
use linux_raw_sys::general::{AT_EACCESS, AT_FDCWD, AT_SYMLINK_NOFOLLOW, R_OK, UTIME_NOW, UTIME_OMIT, W_OK, X_OK};

/// Fails with `EINVAL` if the fraction is out of range. Clamps the time to what a file can store.
fn exact_time(seconds: i64, nanoseconds: i64) -> Result<NewTime, Errno> {
    if !(0..NS_PER_SECOND as i64).contains(&nanoseconds) {
        return Err(Errno::EINVAL);
    }
    Ok(NewTime::At(seconds.saturating_mul(NS_PER_SECOND as i64).saturating_add(nanoseconds)))
}

impl SyscallContext<'_> {
    pub(crate) fn sys_access(&mut self, path: u64, access: u32) -> SyscallResult {
        self.sys_faccessat(AT_FDCWD, path, access)
    }

    pub(crate) fn sys_faccessat(&mut self, fd: i32, path: u64, access: u32) -> SyscallResult {
        self.sys_faccessat2(fd, path, access, 0)
    }

    pub(crate) fn sys_faccessat2(&mut self, fd: i32, path: u64, access: u32, flags: u32) -> SyscallResult {
        let at_flags = AtFlags::parse(flags & !AT_EACCESS)?;
        if access & !(R_OK | W_OK | X_OK) != 0 {
            return Err(Errno::EINVAL.into());
        }
        // Without `AT_EACCESS`, path resolution also uses the real user and group IDs.
        let own = self.credentials();
        let who = if flags & AT_EACCESS == 0 { Arc::new(own.for_access()) } else { own.clone() };
        self.task().credentials = who.clone();
        let node = self.lookup_at(fd, path, at_flags);
        self.task().credentials = own;
        let node = node?;
        let stat = self.os.fs.stat(&self.os.context, &self.os.tasks, node)?;
        if access & X_OK != 0 && stat.mode & S_IFMT == S_IFREG && !self.os.fs.allows_exec(node) {
            return Err(Errno::EACCES.into());
        }
        self.os.fs.check_access(Permissions::from(stat), self.os.fs.ino_of(node), &who, access)?;
        if access & W_OK != 0 && matches!(stat.mode & S_IFMT, S_IFREG | S_IFDIR | S_IFLNK) {
            self.os.fs.check_writable(node)?;
        }
        Ok(0)
    }

    pub(crate) fn sys_umask(&mut self, mask: u32) -> SyscallResult {
        Ok(core::mem::replace(&mut self.process().umask, mask & 0o777).into())
    }

    pub(crate) fn sys_chmod(&mut self, path: u64, mode: u32) -> SyscallResult {
        self.sys_fchmodat(AT_FDCWD, path, mode)
    }

    pub(crate) fn sys_fchmod(&mut self, fd: i32, mode: u32) -> SyscallResult {
        let file = self.file(fd)?;
        self.os.fs.chmod(&mut self.os.context, &self.os.tasks, self.pid, Node::Open(file), mode)?;
        Ok(0)
    }

    pub(crate) fn sys_fchmodat(&mut self, fd: i32, path: u64, mode: u32) -> SyscallResult {
        self.sys_fchmodat2(fd, path, mode, 0)
    }

    pub(crate) fn sys_fchmodat2(&mut self, fd: i32, path: u64, mode: u32, flags: u32) -> SyscallResult {
        let node = self.lookup_at(fd, path, AtFlags::parse(flags)?)?;
        self.os.fs.chmod(&mut self.os.context, &self.os.tasks, self.pid, node, mode)?;
        Ok(0)
    }

    pub(crate) fn sys_chown(&mut self, path: u64, uid: u32, gid: u32) -> SyscallResult {
        self.sys_fchownat(AT_FDCWD, path, uid, gid, 0)
    }

    pub(crate) fn sys_lchown(&mut self, path: u64, uid: u32, gid: u32) -> SyscallResult {
        self.sys_fchownat(AT_FDCWD, path, uid, gid, AT_SYMLINK_NOFOLLOW)
    }

    pub(crate) fn sys_fchown(&mut self, fd: i32, uid: u32, gid: u32) -> SyscallResult {
        let file = self.file(fd)?;
        self.chown(Node::Open(file), uid, gid)
    }

    pub(crate) fn sys_fchownat(&mut self, fd: i32, path: u64, uid: u32, gid: u32, flags: u32) -> SyscallResult {
        let node = self.lookup_at(fd, path, AtFlags::parse(flags)?)?;
        self.chown(node, uid, gid)
    }

    fn chown(&mut self, node: Node, uid: u32, gid: u32) -> SyscallResult {
        let [uid, gid] = [uid, gid].map(|id| (id != KEEP_ID).then_some(id));
        self.os.fs.chown(&mut self.os.context, &self.os.tasks, self.pid, node, uid, gid)?;
        Ok(0)
    }

    pub(crate) fn sys_utime(&mut self, path: u64, times: u64) -> SyscallResult {
        let times = self.read_optional::<[i64; 2]>(times)?.map(|times| times.map(|seconds| exact_time(seconds, 0)));
        self.set_times(AT_FDCWD, path, times, 0)
    }

    pub(crate) fn sys_utimes(&mut self, path: u64, times: u64) -> SyscallResult {
        self.sys_futimesat(AT_FDCWD, path, times)
    }

    pub(crate) fn sys_futimesat(&mut self, fd: i32, path: u64, times: u64) -> SyscallResult {
        let convert = |time: Timeval| exact_time(time.seconds, time.microseconds.saturating_mul(1000));
        let times = self.read_optional::<[Timeval; 2]>(times)?.map(|times| times.map(convert));
        // Unlike `utimensat`, this syscall checks the times before the path.
        times.iter().flatten().try_for_each(|time| time.map(drop))?;
        self.set_times(fd, path, times, 0)
    }

    pub(crate) fn sys_utimensat(&mut self, fd: i32, path: u64, times: u64, flags: u32) -> SyscallResult {
        let convert = |time: Timespec| match u32::try_from(time.nanoseconds) {
            Ok(UTIME_NOW) => Ok(NewTime::Now),
            Ok(UTIME_OMIT) => Ok(NewTime::Unchanged),
            _ => exact_time(time.seconds, time.nanoseconds),
        };
        let times = self.read_optional::<[Timespec; 2]>(times)?.map(|times| times.map(convert));
        if times == Some([Ok(NewTime::Unchanged); 2]) { Ok(0) } else { self.set_times(fd, path, times, flags) }
    }

    /// Sets the access and modification times, to the current time if `times` is `None`. A path lookup error takes
    /// precedence over an invalid time.
    fn set_times(
        &mut self,
        fd: i32,
        path: u64,
        times: Option<[Result<NewTime, Errno>; 2]>,
        flags: u32,
    ) -> SyscallResult {
        let node = match path {
            0 if fd == AT_FDCWD => return Err(Errno::EFAULT.into()),
            0 if flags != 0 => return Err(Errno::EINVAL.into()),
            0 => Node::Open(self.file(fd)?),
            _ => self.lookup_at(fd, path, AtFlags::parse(flags)?)?,
        };
        let [atime, mtime] = times.unwrap_or([Ok(NewTime::Now); 2]);
        self.os.fs.set_times(&mut self.os.context, &self.os.tasks, self.pid, node, [atime?, mtime?])?;
        Ok(0)
    }
}
