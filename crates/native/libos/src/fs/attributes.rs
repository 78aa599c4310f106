//! Changes to the mode, owner and times of a file.
//!
//! Source: chmod(2), chown(2), utimensat(2), capabilities(7).

use crate::abi::Errno;
use crate::context::Context;
use crate::fs::FileSystem;
use crate::fs::acl::ACCESS_ACL;
use crate::fs::file::FileKind;
use crate::fs::permission::{EXECUTE_BITS, MODE_BITS, Permissions};
use crate::fs::vfs::{S_IFDIR, S_IFLNK, S_IFMT};
use crate::ids::Ino;
use crate::node::Node;
use crate::task::Tasks;
use linux_raw_sys::general::{CAP_FSETID, IN_ACCESS, IN_ATTRIB, IN_MODIFY, O_NOATIME, S_ISGID, S_ISUID, W_OK};

/// The new value of a file time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NewTime {
    Now,
    Unchanged,
    /// Nanoseconds since the Unix epoch.
    At(i64),
}

impl FileSystem {
    pub(crate) fn chmod(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        pid: u32,
        node: Node,
        mode: u32,
    ) -> Result<(), Errno> {
        self.check_writable(node)?;
        let old = Permissions::from(self.stat(context, tasks, node)?);
        if matches!(old.mode & S_IFMT, 0 | S_IFLNK) {
            return Err(Errno::EOPNOTSUPP);
        }
        self.set_permissions(context, node, old.after_chmod(tasks.credentials_of(pid)?, mode)?, true)
    }

    pub(crate) fn chown(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        pid: u32,
        node: Node,
        uid: Option<u32>,
        gid: Option<u32>,
    ) -> Result<(), Errno> {
        self.check_writable(node)?;
        let old = Permissions::from(self.stat(context, tasks, node)?);
        let new = old.after_chown(tasks.credentials_of(pid)?, uid, gid)?;
        self.set_permissions(context, node, new, uid.or(gid).is_some() || new != old)?;
        if let Some(ino) = self.ino_of(node)
            && old.mode & S_IFMT != S_IFDIR
        {
            self.vfs.remove_file_capabilities(ino);
        }
        Ok(())
    }

    fn set_permissions(
        &mut self,
        context: &mut Context,
        node: Node,
        Permissions { mode, uid, gid }: Permissions,
        notifies: bool,
    ) -> Result<(), Errno> {
        if let Some(ino) = self.ino_of(node) {
            let now = context.wall_clock() as i64;
            let inode = self.vfs.get_mut(ino)?;
            inode.mode = mode;
            inode.uid = uid;
            inode.gid = gid;
            inode.times[2] = now;
            if let Some(mut acl) = self.vfs.acl(ino, ACCESS_ACL) {
                acl.set_mode(mode);
                self.vfs.store_acl(ino, ACCESS_ACL, &acl);
            }
            if notifies {
                self.notify_file(context, ino, IN_ATTRIB);
            }
            return Ok(());
        }
        let Node::Open(file) = node else { return Err(Errno::EPERM) };
        let description = self.files.get_mut(file).ok_or(Errno::EBADF)?;
        if let Some(pipe) = description.kind.pipe().and_then(|id| self.pipes.get_mut(id)) {
            pipe.mode = mode & MODE_BITS;
            pipe.owner = (uid, gid);
            return Ok(());
        }
        match description.kind {
            FileKind::Socket(id) => {
                description.owner = (uid, gid);
                self.files.socket_modes.insert(id, mode & MODE_BITS);
            }
            FileKind::Device(_) | FileKind::Terminal(_) => description.owner = (uid, gid),
            _ => return Err(Errno::EOPNOTSUPP),
        }
        Ok(())
    }

    /// Sets atime and mtime. Anyone who may write to a file may set both to the current time.
    pub(crate) fn set_times(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        pid: u32,
        node: Node,
        times: [NewTime; 2],
    ) -> Result<(), Errno> {
        self.check_writable(node)?;
        let who = tasks.credentials_of(pid)?;
        let permissions = Permissions::from(self.stat(context, tasks, node)?);
        match permissions.require_owner(who) {
            Err(_) if times == [NewTime::Now; 2] => self.check_access(permissions, self.ino_of(node), who, W_OK)?,
            result => result?,
        }
        // Files outside the tree keep no times.
        let Some(ino) = self.ino_of(node) else { return Ok(()) };
        let now = context.wall_clock() as i64;
        for (time, new) in self.vfs.get_mut(ino)?.times.iter_mut().zip([times[0], times[1], NewTime::Now]) {
            *time = match new {
                NewTime::Now => now,
                NewTime::Unchanged => *time,
                NewTime::At(ns) => ns,
            };
        }
        self.notify_file(
            context,
            ino,
            match times {
                [_, NewTime::Unchanged] => IN_ACCESS,
                [NewTime::Unchanged, _] => IN_MODIFY,
                _ => IN_ATTRIB,
            },
        );
        Ok(())
    }

    /// Records that a process changes a file's data: updates its times, and removes the privileges that it grants.
    pub(crate) fn record_write(&mut self, context: &Context, tasks: &Tasks, pid: u32, ino: Ino) -> Result<(), Errno> {
        let now = context.wall_clock() as i64;
        let inode = self.vfs.get_mut(ino)?;
        inode.times[1] = now;
        inode.times[2] = now;
        let permissions = Permissions::from(&*inode);
        self.vfs.remove_file_capabilities(ino);
        if permissions.mode & (S_ISUID | S_ISGID) != 0
            && let who = tasks.credentials_of(pid)?
            && !who.has(CAP_FSETID)
        {
            self.vfs.get_mut(ino)?.mode = permissions.mode_without_set_id(who);
        }
        Ok(())
    }

    /// Records a read through an open file that has these flags. A read at the end of the file is no event.
    pub(crate) fn record_read(&mut self, context: &mut Context, ino: Ino, flags: u32, has_data: bool) {
        if flags & O_NOATIME == 0 {
            self.vfs.record_access(ino, context.wall_clock());
        }
        if has_data {
            self.notify_file(context, ino, IN_ACCESS);
        }
    }

    /// Fails with `ETXTBSY` if a process runs the file.
    pub(crate) fn check_not_executing(&self, tasks: &Tasks, ino: Ino) -> Result<(), Errno> {
        if self.vfs.get(ino)?.mode & EXECUTE_BITS != 0 && tasks.is_executing(ino) {
            Err(Errno::ETXTBSY)
        } else {
            Ok(())
        }
    }
}
