//! Path arguments, which are relative to a directory descriptor or the working directory.
//!
//! Source: openat(2), path_resolution(7).

use crate::abi::{Errno, abi_flags};
use crate::fs::path::{Follow, PathLookup, Resolve, WalkOptions};
use crate::node::Node;
use crate::syscall::context::SyscallContext;
use linux_raw_sys::general::AT_FDCWD;

abi_flags! {
    struct AtFlags: general { AT_SYMLINK_NOFOLLOW AT_EMPTY_PATH }
}

impl SyscallContext<'_> {
    /// Returns the directory that relative paths start from.
    pub(crate) fn base_directory(&mut self, fd: i32) -> Result<Node, Errno> {
        if fd == AT_FDCWD {
            return Ok(self.process().cwd);
        }
        let file = self.file_or_path(fd)?;
        self.os.fs.underlying_node(Node::Open(file)).ok_or(Errno::ENOTDIR)
    }

    /// Resolves the path at guest address `path`, relative to `fd`.
    pub(super) fn resolve(
        &mut self,
        fd: i32,
        path: u64,
        follow: Follow,
        resolve: Resolve,
    ) -> Result<PathLookup, Errno> {
        let path = self.read_path(path)?;
        let start = match path.first() {
            None => return Err(Errno::ENOENT),
            Some(b'/') if !resolve.contains(Resolve::RESOLVE_IN_ROOT) => self.process().root,
            Some(_) => self.base_directory(fd)?,
        };
        self.os.fs.walk_with(&self.os.context, &self.os.tasks, self.pid, start, &path, WalkOptions { follow, resolve })
    }

    /// Resolves a path to the directory entry that a syscall creates, renames or removes.
    pub(super) fn lookup_entry(&mut self, fd: i32, path: u64) -> Result<PathLookup, Errno> {
        self.resolve(fd, path, Follow::Never, Resolve::empty())
    }

    /// Resolves a path to an existing node.
    pub(crate) fn lookup_at(&mut self, fd: i32, path: u64, flags: AtFlags) -> Result<Node, Errno> {
        if flags.contains(AtFlags::AT_EMPTY_PATH) && (path == 0 || self.read_value::<u8>(path)? == 0) {
            return Ok(if fd == AT_FDCWD { self.process().cwd } else { Node::Open(self.file_or_path(fd)?) });
        }
        let follow =
            if flags.contains(AtFlags::AT_SYMLINK_NOFOLLOW) { Follow::IfTrailingSlash } else { Follow::Always };
        let lookup = self.resolve(fd, path, follow, Resolve::empty())?;
        let node = lookup.existing_node()?;
        if lookup.must_be_directory && !self.os.fs.is_directory(node) { Err(Errno::ENOTDIR) } else { Ok(node) }
    }
}
