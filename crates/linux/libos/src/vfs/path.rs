//! Path resolution.
//!
//! At most [`MAX_SYMLINKS`] symbolic links are followed, so resolution always terminates.

use super::proc::{self, ProcNode};
use super::{Ino, InodeData, NAME_MAX, Node, ROOT, S_IFDIR};
use crate::context::SyscallContext;
use crate::errno::Errno;
use crate::file::FileKind;
use crate::kernel::Libos;
use alloc::vec::Vec;

const MAX_SYMLINKS: u32 = 40;
const AT_FDCWD: i32 = -100;

/// The result of resolving a path: the parent directory, the last component, and its node if it exists.
#[derive(Clone, Debug)]
pub(crate) struct PathLookup {
    pub(crate) parent: Node,
    /// Empty if the path is `/`, or ends in `.` or `..`.
    pub(crate) name: Vec<u8>,
    pub(crate) node: Option<Node>,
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
            Node::File(ino) => Ok((ino, &self.name)),
            _ => Err(Errno::EPERM),
        }
    }
}

impl Libos {
    /// Checks a process's access to a file. `bits` are 4 for read, 2 for write and 1 for execute.
    pub(crate) fn check_permission(&self, pid: u32, ino: Ino, bits: u32) -> Result<(), Errno> {
        let (inode, process) = (self.vfs.get(ino)?, self.processes.get(&pid).ok_or(Errno::ESRCH)?);
        let uid = process.uid[1];
        if uid == 0 {
            let is_executable = bits & 1 == 0 || inode.mode & 0o111 != 0 || inode.kind() == S_IFDIR;
            return if is_executable { Ok(()) } else { Err(Errno::EACCES) };
        }
        let in_group = process.gid[1] == inode.gid || process.groups.contains(&inode.gid);
        let granted = match (uid == inode.uid, in_group) {
            (true, _) => inode.mode >> 6,
            (false, true) => inode.mode >> 3,
            (false, false) => inode.mode,
        };
        if granted & bits == bits { Ok(()) } else { Err(Errno::EACCES) }
    }

    fn root_of(&self, pid: u32) -> Ino {
        self.processes.get(&pid).map_or(ROOT, |process| process.root)
    }

    fn lookup_entry(&self, pid: u32, directory: Node, name: &[u8]) -> Result<Option<Node>, Errno> {
        match directory {
            Node::File(ino) => {
                let dir = self.vfs.directory(ino)?;
                self.check_permission(pid, ino, 1)?;
                if name == b".." {
                    return Ok(Some(Node::File(if ino == self.root_of(pid) { ino } else { dir.parent })));
                }
                let entry = dir.entries.get(name).map(|entry| Node::File(entry.ino));
                if entry.is_none() && dir.is_proc_root {
                    return Ok(proc::process_named(self, pid, name).map(Node::Proc));
                }
                Ok(entry)
            }
            Node::Proc(at) => proc::lookup(self, at, name),
            Node::Open(_) => Err(Errno::ENOTDIR),
        }
    }

    /// Returns the target if `node` is a symbolic link.
    pub(crate) fn link_target(&self, node: Node) -> Option<Vec<u8>> {
        match node {
            Node::File(ino) => match &self.vfs.get(ino).ok()?.data {
                InodeData::Symlink(target) => Some(target.clone()),
                _ => None,
            },
            Node::Proc(at) => proc::link_target(self, at),
            Node::Open(_) => None,
        }
    }

    /// Resolves a `/proc/PID/fd/N` link to its open file.
    fn resolve_magic_link(&self, node: Node) -> Option<Node> {
        let Node::Proc(ProcNode::Fd(pid, fd)) = node else { return None };
        let fd = self.processes.get(&pid)?.fds.get(fd as usize)?.as_ref()?;
        match self.files.get(fd.file)?.kind {
            FileKind::Directory(directory) => Some(directory),
            _ => Some(Node::Open(fd.file)),
        }
    }

    pub(crate) fn walk(&self, pid: u32, start: Node, path: &[u8], follow: bool) -> Result<PathLookup, Errno> {
        if path.is_empty() {
            return Err(Errno::ENOENT);
        }
        let mut rest: Vec<u8> = path.to_vec();
        let mut links = 0;
        let mut current = if path[0] == b'/' { Node::File(self.root_of(pid)) } else { start };
        let mut directory = current;
        let mut name = Vec::new();
        let mut must_be_directory = false;
        loop {
            let component_start = rest.iter().position(|&byte| byte != b'/');
            let Some(component_start) = component_start else {
                return Ok(PathLookup { parent: directory, name, node: Some(current), must_be_directory });
            };
            let end = rest[component_start..]
                .iter()
                .position(|&byte| byte == b'/')
                .map_or(rest.len(), |len| component_start + len);
            let part = rest[component_start..end].to_vec();
            let tail = rest[end..].to_vec();
            let is_last = tail.iter().all(|&byte| byte == b'/');
            if part.len() > NAME_MAX {
                return Err(Errno::ENAMETOOLONG);
            }
            must_be_directory = is_last && !tail.is_empty();
            let found = if part == b"." {
                // `.` is valid only in a directory.
                self.lookup_entry(pid, current, b"..")?;
                Some(current)
            } else {
                self.lookup_entry(pid, current, &part)?
            };
            directory = current;
            name = if part == b"." || part == b".." { Vec::new() } else { part };
            let Some(found) = found else {
                let lookup = PathLookup { parent: directory, name, node: None, must_be_directory };
                return if is_last { Ok(lookup) } else { Err(Errno::ENOENT) };
            };
            current = found;
            if !is_last || follow || must_be_directory {
                if let Some(open) = self.resolve_magic_link(found) {
                    current = open;
                } else if let Some(target) = self.link_target(found) {
                    links += 1;
                    if links > MAX_SYMLINKS {
                        return Err(Errno::ELOOP);
                    }
                    if target.is_empty() {
                        return Err(Errno::ENOENT);
                    }
                    current = if target[0] == b'/' { Node::File(self.root_of(pid)) } else { directory };
                    rest = [&target[..], &tail[..]].concat();
                    continue;
                }
            }
            rest = tail;
        }
    }

    /// Returns a node's path, for `getcwd`, `/proc` and error messages.
    pub(crate) fn path_of(&self, node: Node) -> Vec<u8> {
        match node {
            Node::File(ino) => self.file_path(ino).unwrap_or_else(|| b"(deleted)".to_vec()),
            Node::Proc(at) => proc::path(at),
            Node::Open(file) => self.files.get(file).map_or(Vec::new(), |file| file.path.clone()),
        }
    }

    pub(crate) fn file_path(&self, ino: Ino) -> Option<Vec<u8>> {
        let mut parts = Vec::new();
        let mut at = ino;
        while at != ROOT {
            let (directory, name) = self.vfs.newest_name(at).or_else(|| {
                let parent = self.vfs.directory(at).ok()?.parent;
                let (name, _) = self.vfs.directory(parent).ok()?.entries.iter().find(|(_, entry)| entry.ino == at)?;
                Some((parent, name.clone()))
            })?;
            parts.push(name);
            at = directory;
        }
        let path: Vec<u8> = parts.iter().rev().flat_map(|part| [b"/", &part[..]].concat()).collect();
        Some(if path.is_empty() { b"/".to_vec() } else { path })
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
}

impl SyscallContext<'_> {
    /// Returns the directory that relative paths start from.
    pub(crate) fn base_directory(&mut self, fd: u64) -> Result<Node, Errno> {
        if fd as i32 == AT_FDCWD {
            return Ok(self.process().cwd);
        }
        let file = self.file_or_path(fd)?;
        self.os.files.get(file).and_then(|file| file.node).ok_or(Errno::ENOTDIR)
    }

    /// Resolves the path at guest address `path`, relative to `fd`.
    pub(crate) fn resolve(&mut self, fd: u64, path: u64, follow: bool) -> Result<PathLookup, Errno> {
        let path = self.read_path(path)?;
        let start = match path.first() {
            Some(b'/') => Node::File(ROOT),
            _ => self.base_directory(fd)?,
        };
        self.os.walk(self.pid, start, &path, follow)
    }

    /// Resolves a path to an existing node, honoring `AT_EMPTY_PATH` and `AT_SYMLINK_NOFOLLOW`.
    pub(crate) fn resolve_at(&mut self, fd: u64, path: u64, flags: u64) -> Result<Node, Errno> {
        const AT_SYMLINK_NOFOLLOW: u64 = 0x100;
        const AT_EMPTY_PATH: u64 = 0x1000;
        if flags & AT_EMPTY_PATH != 0 && (path == 0 || self.read_path(path)?.is_empty()) {
            if fd as i32 == AT_FDCWD {
                return Ok(self.process().cwd);
            }
            return Ok(Node::Open(self.file_or_path(fd)?));
        }
        let lookup = self.resolve(fd, path, flags & AT_SYMLINK_NOFOLLOW == 0)?;
        let node = lookup.existing_node()?;
        if lookup.must_be_directory && !self.os.is_directory(node) {
            return Err(Errno::ENOTDIR);
        }
        Ok(node)
    }
}

impl Libos {
    pub(crate) fn is_directory(&self, node: Node) -> bool {
        match node {
            Node::File(ino) => self.vfs.directory(ino).is_ok(),
            Node::Proc(at) => proc::is_directory(at),
            Node::Open(file) => self.files.get(file).and_then(|file| file.node).is_some_and(|node| match node {
                Node::Open(_) => false,
                node => self.is_directory(node),
            }),
        }
    }
}
