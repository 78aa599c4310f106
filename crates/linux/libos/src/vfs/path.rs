//! From a path to what it leads to.
//!
//! Invariant: at most [`LINKS_MAX`] symbolic links are followed, so that every path comes to an end.

use super::proc::{self, Proc};
use super::{Body, Ino, NAME_MAX, Node, ROOT, S_IFDIR};
use crate::errno::Errno;
use crate::file::Kind;
use crate::kernel::Libos;
use crate::turn::Turn;
use alloc::vec::Vec;

const LINKS_MAX: u32 = 40;
const AT_FDCWD: i32 = -100;

/// Where a path leads: the last folder, the name in it, and what has that name.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) folder: Node,
    /// Empty if the path ends with a folder itself, as `/` and `..` do.
    pub(crate) name: Vec<u8>,
    pub(crate) node: Option<Node>,
    /// It ended with a slash: only a folder will do.
    pub(crate) wants_folder: bool,
}

impl Place {
    pub(crate) fn found(&self) -> Result<Node, Errno> {
        self.node.ok_or(Errno::ENOENT)
    }

    /// The folder in the tree and the name, for who makes, moves or deletes.
    pub(crate) fn entry(&self) -> Result<(Ino, &[u8]), Errno> {
        match self.folder {
            Node::File(ino) => Ok((ino, &self.name)),
            _ => Err(Errno::EPERM),
        }
    }
}

impl Libos {
    /// Who asks: may it do this (4 read, 2 write, 1 execute) to a file?
    pub(crate) fn may(&self, pid: u32, ino: Ino, bits: u32) -> Result<(), Errno> {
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

    /// What has this name in a folder.
    fn look_up(&self, pid: u32, folder: Node, name: &[u8]) -> Result<Option<Node>, Errno> {
        match folder {
            Node::File(ino) => {
                let found = self.vfs.folder(ino)?;
                self.may(pid, ino, 1)?;
                if name == b".." {
                    return Ok(Some(Node::File(if ino == self.root_of(pid) { ino } else { found.parent })));
                }
                let entry = found.entries.get(name).map(|entry| Node::File(entry.ino));
                if entry.is_none() && found.has_processes {
                    return Ok(proc::process_named(self, pid, name).map(Node::Proc));
                }
                Ok(entry)
            }
            Node::Proc(at) => proc::look_up(self, at, name),
            Node::Open(_) => Err(Errno::ENOTDIR),
        }
    }

    /// The target of a symbolic link, if it is one.
    pub(crate) fn link_target(&self, node: Node) -> Option<Vec<u8>> {
        match node {
            Node::File(ino) => match &self.vfs.get(ino).ok()?.body {
                Body::Link(target) => Some(target.clone()),
                _ => None,
            },
            Node::Proc(at) => proc::link_target(self, at),
            Node::Open(_) => None,
        }
    }

    /// What stands behind a link of `/proc` that is no path: an open file.
    fn behind(&self, node: Node) -> Option<Node> {
        let Node::Proc(Proc::Fd(pid, fd)) = node else { return None };
        let fd = self.processes.get(&pid)?.fds.get(fd as usize)?.as_ref()?;
        match self.files.get(fd.file)?.kind {
            Kind::Folder(folder) => Some(folder),
            _ => Some(Node::Open(fd.file)),
        }
    }

    pub(crate) fn walk(&self, pid: u32, start: Node, path: &[u8], follows: bool) -> Result<Place, Errno> {
        if path.is_empty() {
            return Err(Errno::ENOENT);
        }
        let mut rest: Vec<u8> = path.to_vec();
        let mut links = 0;
        let mut at = if path[0] == b'/' { Node::File(self.root_of(pid)) } else { start };
        let mut folder = at;
        let mut name = Vec::new();
        let mut wants_folder = false;
        loop {
            let begin = rest.iter().position(|&byte| byte != b'/');
            let Some(begin) = begin else {
                return Ok(Place { folder, name, node: Some(at), wants_folder });
            };
            let end =
                rest[begin..].iter().position(|&byte| byte == b'/').map_or(rest.len(), |len| begin + len);
            let part = rest[begin..end].to_vec();
            let tail = rest[end..].to_vec();
            let is_last = tail.iter().all(|&byte| byte == b'/');
            if part.len() > NAME_MAX {
                return Err(Errno::ENAMETOOLONG);
            }
            wants_folder = is_last && !tail.is_empty();
            let found = if part == b"." {
                // Of a file there is no `.`.
                self.look_up(pid, at, b"..")?;
                Some(at)
            } else {
                self.look_up(pid, at, &part)?
            };
            folder = at;
            name = if part == b"." || part == b".." { Vec::new() } else { part };
            let Some(found) = found else {
                let place = Place { folder, name, node: None, wants_folder };
                return if is_last { Ok(place) } else { Err(Errno::ENOENT) };
            };
            at = found;
            if !is_last || follows || wants_folder {
                if let Some(open) = self.behind(found) {
                    at = open;
                } else if let Some(target) = self.link_target(found) {
                    links += 1;
                    if links > LINKS_MAX {
                        return Err(Errno::ELOOP);
                    }
                    if target.is_empty() {
                        return Err(Errno::ENOENT);
                    }
                    at = if target[0] == b'/' { Node::File(self.root_of(pid)) } else { folder };
                    rest = [&target[..], &tail[..]].concat();
                    continue;
                }
            }
            rest = tail;
        }
    }

    /// The path of something, for `getcwd`, `/proc` and error texts.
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
            let (folder, name) = self.vfs.newest_name(at).or_else(|| {
                let parent = self.vfs.folder(at).ok()?.parent;
                let (name, _) =
                    self.vfs.folder(parent).ok()?.entries.iter().find(|(_, entry)| entry.ino == at)?;
                Some((parent, name.clone()))
            })?;
            parts.push(name);
            at = folder;
        }
        let path: Vec<u8> = parts.iter().rev().flat_map(|part| [b"/", &part[..]].concat()).collect();
        Some(if path.is_empty() { b"/".to_vec() } else { path })
    }

    /// The path of what a place names.
    pub(crate) fn place_path(&self, place: &Place) -> Vec<u8> {
        if place.name.is_empty() {
            return place.node.map_or(Vec::new(), |node| self.path_of(node));
        }
        let mut path = self.path_of(place.folder);
        if path != b"/" {
            path.push(b'/');
        }
        path.extend_from_slice(&place.name);
        path
    }
}

impl Turn<'_> {
    /// Where relative paths begin.
    pub(crate) fn base(&mut self, fd: u64) -> Result<Node, Errno> {
        if fd as i32 == AT_FDCWD {
            return Ok(self.process().folder);
        }
        let file = self.any_file(fd)?;
        self.os.files.get(file).and_then(|file| file.node).ok_or(Errno::ENOTDIR)
    }

    /// Where the path at `path` leads, from a descriptor's folder on.
    pub(crate) fn find(&mut self, fd: u64, path: u64, follows: bool) -> Result<Place, Errno> {
        let path = self.read_path(path)?;
        let start = match path.first() {
            Some(b'/') => Node::File(ROOT),
            _ => self.base(fd)?,
        };
        self.os.walk(self.pid, start, &path, follows)
    }

    /// The same, or the descriptor itself for an empty path, if `AT_EMPTY_PATH` says so.
    pub(crate) fn find_at(&mut self, fd: u64, path: u64, flags: u64) -> Result<Node, Errno> {
        const AT_SYMLINK_NOFOLLOW: u64 = 0x100;
        const AT_EMPTY_PATH: u64 = 0x1000;
        if flags & AT_EMPTY_PATH != 0 && (path == 0 || self.read_path(path)?.is_empty()) {
            if fd as i32 == AT_FDCWD {
                return Ok(self.process().folder);
            }
            return Ok(Node::Open(self.any_file(fd)?));
        }
        let place = self.find(fd, path, flags & AT_SYMLINK_NOFOLLOW == 0)?;
        let node = place.found()?;
        if place.wants_folder && !self.os.is_folder(node) {
            return Err(Errno::ENOTDIR);
        }
        Ok(node)
    }
}

impl Libos {
    pub(crate) fn is_folder(&self, node: Node) -> bool {
        match node {
            Node::File(ino) => self.vfs.folder(ino).is_ok(),
            Node::Proc(at) => proc::is_folder(at),
            Node::Open(file) => {
                self.files.get(file).and_then(|file| file.node).is_some_and(|node| match node {
                    Node::Open(_) => false,
                    node => self.is_folder(node),
                })
            }
        }
    }
}
