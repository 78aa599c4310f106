//! Path resolution.
//!
//! At most [`MAX_SYMLINKS`] symbolic links are followed, so resolution always terminates.
//!
//! Source: path_resolution(7), openat2(2).

use crate::abi::{Errno, abi_flags};
use crate::context::Context;
use crate::fs::FileSystem;
use crate::fs::file::FileKind;
use crate::fs::vfs::{InodeData, NAME_MAX};
use crate::ids::Ino;
use crate::node::{self, Node, ProcNode};
use crate::task::Tasks;
use alloc::vec::Vec;
use linux_raw_sys::general::X_OK;

pub(super) const MAX_SYMLINKS: u32 = 40;

abi_flags! {
    /// The restrictions of `openat2`.
    struct Resolve: general {
        RESOLVE_NO_XDEV RESOLVE_NO_MAGICLINKS RESOLVE_NO_SYMLINKS RESOLVE_BENEATH RESOLVE_IN_ROOT RESOLVE_CACHED
    }
}

impl Resolve {
    /// The flags that confine resolution to the starting directory.
    pub(crate) const SCOPED: Self = Self::RESOLVE_BENEATH.union(Self::RESOLVE_IN_ROOT);
}

/// Whether a symbolic link in the last component is followed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Follow {
    Always,
    IfTrailingSlash,
    /// For `O_CREAT`, which rejects a trailing slash whatever the entry is.
    UnlessTrailingSlash,
    /// For syscalls that create, rename or remove the entry itself.
    Never,
}

impl Follow {
    fn applies(self, has_trailing_slash: bool) -> bool {
        match self {
            Self::Always => true,
            Self::IfTrailingSlash => has_trailing_slash,
            Self::UnlessTrailingSlash => !has_trailing_slash,
            Self::Never => false,
        }
    }
}

/// The result of resolving a path: the parent directory, the last component, and its node if it exists.
#[derive(Clone, Debug)]
pub(crate) struct PathLookup {
    pub(crate) parent: Node,
    /// Empty if the path is `/`, or ends in `.` or `..`.
    pub(crate) name: Vec<u8>,
    pub(crate) node: Option<Node>,
    /// The last component was `..`.
    pub(crate) is_parent: bool,
    /// The path ended with a slash.
    pub(crate) must_be_directory: bool,
}

impl PathLookup {
    pub(crate) fn existing_node(&self) -> Result<Node, Errno> {
        self.node.ok_or(Errno::ENOENT)
    }

    /// Returns the parent inode and name, for creating, renaming or removing the entry.
    pub(crate) fn parent_and_name(&self) -> Result<(Ino, &[u8]), Errno> {
        match self.parent {
            Node::File(ino, _) => Ok((ino, &self.name)),
            _ => Err(Errno::EPERM),
        }
    }
}

/// Which symbolic links a walk follows, and the limits of `openat2`.
pub(crate) struct WalkOptions {
    pub(crate) follow: Follow,
    pub(crate) resolve: Resolve,
}

impl FileSystem {
    fn root_of(&self, tasks: &Tasks, pid: u32) -> Result<Node, Errno> {
        Ok(tasks.process(pid).ok_or(Errno::ESRCH)?.root)
    }

    fn lookup_entry(&self, tasks: &Tasks, pid: u32, directory: Node, name: &[u8]) -> Result<Option<Node>, Errno> {
        match directory {
            Node::File(ino, mount) => {
                let dir = self.vfs.directory(ino)?;
                self.check_permission(tasks, pid, ino, X_OK)?;
                if name == b".." {
                    return Ok(Some(if directory == self.root_of(tasks, pid)? {
                        directory
                    } else {
                        self.vfs.parent_of(directory)?
                    }));
                }
                let entry = dir.lookup(name, mount, &self.vfs.mounts)?;
                if entry.is_none() && dir.is_proc_root {
                    return Ok(self.proc_process_named(tasks, pid, name).map(Node::Proc));
                }
                Ok(entry)
            }
            Node::Proc(at) => self.proc_lookup(tasks, at, name),
            Node::Open(_) => Err(Errno::ENOTDIR),
        }
    }

    /// Returns the target if `node` is a symbolic link.
    pub(crate) fn link_target(&self, tasks: &Tasks, node: Node) -> Option<Vec<u8>> {
        match node {
            Node::File(ino, _) => match &self.vfs.get(ino).ok()?.data {
                InodeData::Symlink(target) => Some(target.to_vec()),
                _ => None,
            },
            Node::Proc(at) => self.proc_link_target(tasks, at),
            Node::Open(_) => None,
        }
    }

    /// Resolves a `/proc/PID/fd/N` link to its open file, and a link in `/proc/PID/ns` to its namespace.
    fn resolve_magic_link(&self, tasks: &Tasks, node: Node) -> Option<Node> {
        if let Node::Proc(ProcNode::NamespaceLink(pid, index)) = node {
            return Some(Node::Proc(ProcNode::Namespace(pid, index)));
        }
        let Node::Proc(ProcNode::Fd(pid, fd)) = node else { return None };
        let fd = tasks.process(pid)?.fds.get(fd as usize)?.as_ref()?;
        match self.files.get(fd.file)?.kind {
            FileKind::Directory(directory) => Some(directory),
            _ => Some(Node::Open(fd.file)),
        }
    }

    pub(crate) fn walk(
        &self,
        context: &Context,
        tasks: &Tasks,
        pid: u32,
        start: Node,
        path: &[u8],
        follow: bool,
    ) -> Result<PathLookup, Errno> {
        self.walk_with(
            context,
            tasks,
            pid,
            start,
            path,
            WalkOptions {
                follow: if follow { Follow::Always } else { Follow::IfTrailingSlash },
                resolve: Resolve::empty(),
            },
        )
    }

    pub(crate) fn walk_with(
        &self,
        context: &Context,
        tasks: &Tasks,
        pid: u32,
        start: Node,
        path: &[u8],
        options: WalkOptions,
    ) -> Result<PathLookup, Errno> {
        let WalkOptions { follow, resolve } = options;
        let is_scoped = resolve.intersects(Resolve::SCOPED);
        let root = if is_scoped { start } else { self.root_of(tasks, pid)? };
        let first_node = |path: &[u8], directory| match path.first() {
            None => Err(Errno::ENOENT),
            Some(b'/') if resolve.contains(Resolve::RESOLVE_BENEATH) => Err(Errno::EXDEV),
            Some(b'/') => Ok(root),
            Some(_) => Ok(directory),
        };
        let mut rest = path.to_vec();
        let mut at = 0;
        let mut links = 0;
        let mut current = first_node(path, start)?;
        let mut lookup =
            PathLookup { parent: current, name: Vec::new(), node: None, is_parent: false, must_be_directory: false };
        while let Some(slashes) = rest[at..].iter().position(|&byte| byte != b'/') {
            let part = rest[at + slashes..].split(|&byte| byte == b'/').next().unwrap_or_default();
            at += slashes + part.len();
            let tail = &rest[at..];
            let directory = current;
            let is_last = tail.iter().all(|&byte| byte == b'/');
            let found = match part {
                b".." if directory == root && resolve.contains(Resolve::RESOLVE_BENEATH) => return Err(Errno::EXDEV),
                b".." if directory != root => self.lookup_entry(tasks, pid, directory, part)?,
                // These too need a directory that may be searched.
                b"." | b".." => self.lookup_entry(tasks, pid, directory, b"..").map(|_| Some(directory))?,
                _ => self.lookup_entry(tasks, pid, directory, part)?,
            };
            if part.len() > NAME_MAX {
                return Err(Errno::ENAMETOOLONG);
            }
            if is_last {
                let name = if matches!(part, b"." | b"..") { Vec::new() } else { part.to_vec() };
                lookup = PathLookup {
                    parent: directory,
                    name,
                    node: None,
                    is_parent: part == b"..",
                    must_be_directory: !tail.is_empty() || lookup.must_be_directory,
                };
            }
            let Some(found) = found else { return if is_last { Ok(lookup) } else { Err(Errno::ENOENT) } };
            current = found;
            if !is_last || follow.applies(!tail.is_empty()) {
                if let Some(open) = self.resolve_magic_link(tasks, found) {
                    self.check_link(tasks, found, resolve)?;
                    current = open;
                } else if let Some(target) = self.link_target(tasks, found) {
                    self.check_link(tasks, found, resolve)?;
                    links += 1;
                    if links > MAX_SYMLINKS {
                        return Err(Errno::ELOOP);
                    }
                    current = first_node(&target, directory)?;
                    lookup.name.clear();
                    rest = [&target[..], tail].concat();
                    at = 0;
                }
            }
            if resolve.contains(Resolve::RESOLVE_NO_XDEV)
                && self.file_system(context, tasks, directory) != self.file_system(context, tasks, current)
            {
                return Err(Errno::EXDEV);
            }
        }
        Ok(PathLookup { node: Some(current), ..lookup })
    }

    /// Checks that the restrictions allow following a link.
    fn check_link(&self, tasks: &Tasks, link: Node, resolve: Resolve) -> Result<(), Errno> {
        if resolve.is_empty() {
            return Ok(());
        }
        // All links below `/proc/PID` are magic links. `/proc/self` is not, and its target is a relative path.
        let is_magic = matches!(link, Node::Proc(_))
            && (self.resolve_magic_link(tasks, link).is_some()
                || self.link_target(tasks, link).is_some_and(|target| target.starts_with(b"/")));
        if resolve.contains(Resolve::RESOLVE_NO_SYMLINKS)
            || (is_magic && resolve.contains(Resolve::RESOLVE_NO_MAGICLINKS))
        {
            return Err(Errno::ELOOP);
        }
        if is_magic && resolve.intersects(Resolve::SCOPED) { Err(Errno::EXDEV) } else { Ok(()) }
    }

    /// Returns the node behind a `/proc/PID/fd` link, or `None` if the open file has none.
    pub(crate) fn underlying_node(&self, node: Node) -> Option<Node> {
        match node {
            Node::Open(file) => self.files.get(file)?.node,
            _ => Some(node),
        }
    }

    /// Returns the inode behind a node, if it is in the tree.
    pub(crate) fn ino_of(&self, node: Node) -> Option<Ino> {
        if let Some(Node::File(ino, _)) = self.underlying_node(node) { Some(ino) } else { None }
    }

    /// Returns a node's path, for `getcwd`, `/proc` and error messages.
    pub(crate) fn path_of(&self, node: Node) -> Vec<u8> {
        match node {
            Node::File(..) => self.vfs.path_of(node).unwrap_or_else(|| b"(deleted)".to_vec()),
            Node::Proc(at) => node::path(at),
            Node::Open(file) => self.files.get(file).map_or(Vec::new(), |file| file.path.clone()),
        }
    }

    /// Fails with `EROFS` if a file, or the file behind a descriptor, is on a read-only mount.
    pub(crate) fn check_writable(&self, node: Node) -> Result<(), Errno> {
        self.vfs.mounts.check_writable(self.underlying_node(node).unwrap_or(node))
    }

    /// Returns whether a file is on a mount without `noexec`.
    pub(crate) fn allows_exec(&self, node: Node) -> bool {
        !matches!(self.underlying_node(node), Some(Node::File(_, mount)) if !self.vfs.mounts.get(mount).allows_exec)
    }

    /// Returns the absolute path of a lookup result.
    pub(crate) fn lookup_path(&self, lookup: &PathLookup) -> Vec<u8> {
        if lookup.name.is_empty() {
            return lookup.node.map_or(Vec::new(), |node| self.path_of(node));
        }
        let mut path = self.path_of(lookup.parent);
        if path != b"/" {
            path.push(b'/');
        }
        path.extend_from_slice(&lookup.name);
        path
    }

    pub(crate) fn is_directory(&self, node: Node) -> bool {
        match node {
            Node::File(ino, _) => self.vfs.directory(ino).is_ok(),
            Node::Proc(at) => node::is_directory(at),
            Node::Open(file) => self.files.get(file).and_then(|file| file.node).is_some_and(|node| match node {
                Node::Open(_) => false,
                node => self.is_directory(node),
            }),
        }
    }
}
