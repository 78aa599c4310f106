//! Creation, removal and renaming of directory entries.
//!
//! Each operation makes its checks in the order of Linux, which decides between errors.
//!
//! Source: mknod(2), link(2), unlink(2), rmdir(2), rename(2).

use crate::abi::{Errno, abi_flags};
use crate::context::Context;
use crate::fs::FileSystem;
use crate::fs::acl::{ACCESS_ACL, DEFAULT_ACL};
use crate::fs::path::PathLookup;
use crate::fs::permission::Permissions;
use crate::fs::vfs::{Device, FIRST_MINOR, Inode, InodeData, S_IFCHR, S_IFDIR, S_IFLNK, S_IFMT, Vfs};
use crate::fs::volume::volume_of;
use crate::ids::Ino;
use crate::node::Node;
use crate::task::Tasks;
use linux_raw_sys::general::{CAP_MKNOD, IN_CREATE, IN_DELETE, W_OK, X_OK};
use pollux_volume::name_bytes;

abi_flags! {
    struct RenameFlags: general { RENAME_NOREPLACE RENAME_EXCHANGE }
}

/// A directory and a name in it.
type EntryName<'a> = (Ino, &'a [u8]);

impl Vfs {
    /// Detaches the pipe of a FIFO after its last close.
    pub(crate) fn detach_pipe(&mut self, ino: Ino) {
        if let Some(Inode { data: InodeData::Pipe(pipe), .. }) = self.inodes.get_mut(&ino) {
            *pipe = None;
        }
    }

    /// Returns whether `directory` is `ancestor` or lies below it.
    pub(crate) fn is_within(&self, mut directory: Ino, ancestor: Ino) -> bool {
        while directory != ancestor {
            match self.directory(directory) {
                Ok(current) if current.parent != directory => directory = current.parent,
                _ => return false,
            }
        }
        true
    }
}

impl PathLookup {
    /// Returns the entry to create. Fails if it exists, or if a trailing slash follows the name of a non-directory.
    pub(crate) fn new_entry(&self, is_directory: bool) -> Result<EntryName<'_>, Errno> {
        match self.node {
            Some(_) => Err(Errno::EEXIST),
            None if self.must_be_directory && !is_directory => Err(Errno::ENOENT),
            None => self.parent_and_name(),
        }
    }
}

impl FileSystem {
    /// Checks that a process may add an entry to a directory.
    fn check_creation(&self, tasks: &Tasks, pid: u32, directory: Ino) -> Result<(), Errno> {
        if self.vfs.stat(directory)?.nlink == 0 {
            return Err(Errno::ENOENT);
        }
        self.check_permission(tasks, pid, directory, W_OK | X_OK)
    }

    fn check_metadata_space(&mut self, directory: Ino, bytes: u64) -> Result<(), Errno> {
        self.throttle_changes(directory)?;
        self.wait_for_growth(directory)?;
        if bytes > self.vfs.free_metadata_bytes(directory) { Err(Errno::ENOSPC) } else { Ok(()) }
    }

    /// Creates an inode for `directory` without linking it. Applies the directory's default ACL, or else the umask.
    pub(crate) fn create_inode(
        &mut self,
        context: &Context,
        tasks: &Tasks,
        pid: u32,
        directory: Ino,
        mode: u32,
        data: InodeData,
    ) -> Result<Ino, Errno> {
        self.check_creation(tasks, pid, directory)?;
        if matches!(data, InodeData::Device(_)) {
            tasks.credentials_of(pid)?.require(CAP_MKNOD)?;
        }
        let is_link = mode & S_IFMT == S_IFLNK;
        let default_acl = if is_link { None } else { self.vfs.acl(directory, DEFAULT_ACL) };
        // A new directory gets that ACL twice.
        let acl_bytes = default_acl.as_ref().map_or(0, |_| 2 * pollux_volume::xattr_bytes(self.vfs.xattrs(directory)));
        let bytes = data.metadata_bytes() + name_bytes(&[0; pollux_volume::NAME_MAX]) + acl_bytes;
        self.check_metadata_space(directory, bytes)?;
        let is_volume_full = volume_of(directory).is_some() && self.vfs.free_pages(directory) == 0;
        if self.vfs.is_full() || is_volume_full || context.is_memory_short {
            return Err(Errno::ENOSPC);
        }
        let umask = match &default_acl {
            Some(acl) => !acl.mode() & 0o777,
            None if is_link => 0,
            None => tasks.process(pid).map_or(0, |process| process.umask),
        };
        let who = tasks.credentials_of(pid)?;
        let Permissions { mode, uid, gid } = self.permissions(directory)?.of_new_file(who, mode, umask);
        let ino = self.vfs.add_beside(directory, mode, data, context.wall_clock());
        let inode = self.vfs.get_mut(ino)?;
        inode.uid = uid;
        inode.gid = gid;
        if let Some(mut acl) = default_acl {
            if mode & S_IFMT == S_IFDIR {
                self.vfs.store_acl(ino, DEFAULT_ACL, &acl);
            }
            if acl.is_extended() {
                acl.set_mode(mode);
                self.vfs.store_acl(ino, ACCESS_ACL, &acl);
            }
        }
        Ok(ino)
    }

    /// Creates the file that `lookup` has not found.
    pub(crate) fn create_file(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        pid: u32,
        lookup: &PathLookup,
        mode: u32,
        data: InodeData,
    ) -> Result<Ino, Errno> {
        let (directory, name) = lookup.new_entry(mode & S_IFMT == S_IFDIR)?;
        self.vfs.directory(directory)?;
        self.check_writable(lookup.parent)?;
        let ino = self.create_inode(context, tasks, pid, directory, mode, data)?;
        self.vfs.link(directory, name, ino, context.wall_clock())?;
        self.notify_entry(context, (directory, name), ino, IN_CREATE);
        Ok(ino)
    }

    pub(crate) fn link(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        pid: u32,
        source: Node,
        target: &PathLookup,
    ) -> Result<(), Errno> {
        let (directory, name) = target.new_entry(false)?;
        self.check_writable(target.parent)?;
        let ino = self.ino_of(source).ok_or(Errno::EXDEV)?;
        if self.file_system(context, tasks, source) != self.file_system(context, tasks, target.parent) {
            return Err(Errno::EXDEV);
        }
        self.check_creation(tasks, pid, directory)?;
        if self.vfs.get(ino)?.kind() == S_IFDIR {
            return Err(Errno::EPERM);
        }
        self.check_metadata_space(directory, name_bytes(name))?;
        if self.vfs.get(ino)?.nlink == 0 && !self.vfs.linkable.remove(&ino) {
            return Err(Errno::ENOENT);
        }
        self.vfs.link(directory, name, ino, context.wall_clock())?;
        self.notify_link_count(context, ino);
        self.notify_entry(context, (directory, name), ino, IN_CREATE);
        Ok(())
    }

    /// Checks that a process may remove the entry of `ino`, and that it is a directory exactly if one is expected.
    fn check_removal(
        &self,
        tasks: &Tasks,
        pid: u32,
        (directory, name): EntryName<'_>,
        ino: Ino,
        expects_directory: bool,
    ) -> Result<(), Errno> {
        let is_mount_point = self.vfs.directory(directory)?.has_mount_point(name);
        self.check_permission(tasks, pid, directory, W_OK | X_OK)?;
        self.permissions(directory)?.check_removal(tasks.credentials_of(pid)?, self.permissions(ino)?)?;
        match (self.vfs.directory(ino).is_ok(), expects_directory) {
            (true, false) => Err(Errno::EISDIR),
            (false, true) => Err(Errno::ENOTDIR),
            _ if is_mount_point => Err(Errno::EBUSY),
            _ => Ok(()),
        }
    }

    /// `rmdir` if `is_rmdir`, and otherwise `unlink`.
    pub(crate) fn remove(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        pid: u32,
        lookup: &PathLookup,
        is_rmdir: bool,
    ) -> Result<(), Errno> {
        if !lookup.name.is_empty() {
            self.check_writable(lookup.parent)?;
        }
        let node = lookup.existing_node()?;
        if lookup.name.is_empty() {
            return Err(match is_rmdir {
                false => Errno::EISDIR,
                true if lookup.is_parent => Errno::ENOTEMPTY,
                true => Errno::EINVAL,
            });
        }
        if lookup.must_be_directory && !is_rmdir {
            return Err(if self.is_directory(node) { Errno::EISDIR } else { Errno::ENOTDIR });
        }
        let (Node::File(ino, _), entry) = (node, lookup.parent_and_name()?) else { return Err(Errno::EPERM) };
        self.check_removal(tasks, pid, entry, ino, is_rmdir)?;
        self.remove_entry(context, entry, ino)?;
        self.notify_entry(context, entry, ino, IN_DELETE);
        Ok(())
    }

    fn remove_entry(&mut self, context: &mut Context, (directory, name): EntryName<'_>, ino: Ino) -> Result<(), Errno> {
        if self.vfs.directory(ino).is_ok_and(|directory| !directory.entries.is_empty()) {
            return Err(Errno::ENOTEMPTY);
        }
        self.vfs.unlink(directory, name, context.wall_clock())?;
        self.notify_link_count(context, ino);
        self.vfs.queue_if_orphaned(ino);
        Ok(())
    }

    pub(crate) fn rename(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        pid: u32,
        source: &PathLookup,
        target: &PathLookup,
        flags: RenameFlags,
    ) -> Result<(), Errno> {
        let exchanges = flags == RenameFlags::RENAME_EXCHANGE;
        let keeps_target = flags == RenameFlags::RENAME_NOREPLACE;
        if source.name.is_empty() || target.name.is_empty() {
            return Err(if keeps_target && !source.name.is_empty() { Errno::EEXIST } else { Errno::EBUSY });
        }
        let old = source.parent_and_name()?;
        let new = target.parent_and_name()?;
        if source.parent != target.parent
            && self.file_system(context, tasks, source.parent) != self.file_system(context, tasks, target.parent)
        {
            return Err(Errno::EXDEV);
        }
        self.check_writable(source.parent)?;
        let Node::File(ino, _) = source.existing_node()? else { return Err(Errno::EXDEV) };
        if target.node.is_none() {
            self.check_metadata_space(new.0, name_bytes(new.1).saturating_sub(name_bytes(old.1)))?;
        }
        let existing = match target.node {
            Some(_) if keeps_target => return Err(Errno::EEXIST),
            None if exchanges => return Err(Errno::ENOENT),
            Some(node) => Some(self.ino_of(node).ok_or(Errno::EXDEV)?),
            None => None,
        };
        let is_directory = |ino| self.vfs.directory(ino).is_ok();
        // The file whose type the target's name must suit.
        let at_target = if exchanges { existing.unwrap_or(ino) } else { ino };
        if (source.must_be_directory && !is_directory(ino)) || (target.must_be_directory && !is_directory(at_target)) {
            return Err(Errno::ENOTDIR);
        }
        if is_directory(ino) && self.vfs.is_within(new.0, ino) {
            return Err(Errno::EINVAL);
        }
        if existing.is_some_and(|existing| is_directory(existing) && self.vfs.is_within(old.0, existing)) {
            return Err(if exchanges { Errno::EINVAL } else { Errno::ENOTEMPTY });
        }
        if existing == Some(ino) {
            return Ok(());
        }
        self.check_removal(tasks, pid, old, ino, is_directory(ino))?;
        match existing {
            Some(existing) => self.check_removal(tasks, pid, new, existing, is_directory(at_target))?,
            None => self.check_creation(tasks, pid, new.0)?,
        }
        // A directory that gets a new parent has its `..` entry changed.
        for moved in [ino, at_target].into_iter().filter(|&moved| old.0 != new.0 && is_directory(moved)) {
            self.check_permission(tasks, pid, moved, W_OK)?;
        }
        match existing {
            Some(existing) if exchanges => return self.move_entries(context, &[(ino, old, new), (existing, new, old)]),
            Some(existing) => self.remove_entry(context, new, existing)?,
            None => {}
        }
        self.move_entries(context, &[(ino, old, new)])
    }

    /// Removes all old entries before it adds the new ones, so that entries can be exchanged.
    fn move_entries(
        &mut self,
        context: &mut Context,
        moves: &[(Ino, EntryName<'_>, EntryName<'_>)],
    ) -> Result<(), Errno> {
        let now = context.wall_clock();
        for &(_, (directory, name), _) in moves {
            self.vfs.unlink(directory, name, now)?;
        }
        for &(ino, old, new @ (directory, name)) in moves {
            self.vfs.link(directory, name, ino, now)?;
            self.notify_move(context, old, new, ino);
        }
        Ok(())
    }

    /// Creates the inode of a pseudo-terminal, and keeps it until [`Self::remove_pty_file`]. It gets the name that `lookup`
    /// has searched for, if that is free and not on a volume.
    pub(crate) fn add_pty_file(
        &mut self,
        context: &Context,
        lookup: Option<&PathLookup>,
        id: u32,
        owner: (u32, u32),
    ) -> Result<Ino, Errno> {
        let entry = lookup.filter(|lookup| lookup.node.is_none()).and_then(|lookup| lookup.parent_and_name().ok());
        let entry = entry.filter(|&(directory, _)| volume_of(directory).is_none());
        let directory = entry.and_then(|(directory, _)| self.vfs.get(directory).ok());
        let minor = directory.map_or(FIRST_MINOR, |directory| directory.minor);
        let now = context.wall_clock();
        let ino = self.vfs.add(minor, S_IFCHR | 0o620, InodeData::Device(Device::Pty(id)), now);
        self.vfs.acquire_inode(ino);
        let inode = self.vfs.get_mut(ino)?;
        (inode.uid, inode.gid) = owner;
        if let Some((directory, name)) = entry {
            self.vfs.link(directory, name, ino, now)?;
        }
        Ok(ino)
    }

    pub(crate) fn remove_pty_file(&mut self, context: &Context, ino: Ino) {
        if let Some((directory, name)) = self.vfs.newest_name(ino) {
            let _ = self.vfs.unlink(directory, &name, context.wall_clock());
        }
        self.vfs.release_inode(ino);
    }
}
