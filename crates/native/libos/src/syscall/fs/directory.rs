//! Directory listings, the working directory and the root directory.
//!
//! Source: getdents(2), getcwd(3), chdir(2), chroot(2).

use super::path::AtFlags;
use crate::abi::Errno;
use crate::fs::directory::ListedEntry;
use crate::fs::file::FileKind;
use crate::ids::container_of;
use crate::node::Node;
use crate::syscall::context::{SyscallContext, SyscallResult};
use alloc::vec::Vec;
use linux_raw_sys::general::{AT_FDCWD, CAP_SYS_CHROOT, X_OK};

const MAX_LISTING_BYTES: u32 = 1 << 20;
/// The inode number, offset, length and type of a record, and the NUL after its name.
const RECORD_OVERHEAD_BYTES: usize = 20;

/// Encodes a `linux_dirent64`, or a `linux_dirent`, which has the type in its last byte.
fn encode_entry(entry: &ListedEntry, is_64: bool) -> Vec<u8> {
    let len = (RECORD_OVERHEAD_BYTES + entry.name.len()).next_multiple_of(align_of::<u64>());
    let mut record =
        [&entry.ino.to_ne_bytes()[..], &entry.next_offset.to_ne_bytes(), &(len as u16).to_ne_bytes()].concat();
    record.extend(is_64.then_some(entry.kind));
    record.extend(&entry.name);
    record.resize(len - 1, 0);
    record.push(if is_64 { 0 } else { entry.kind });
    record
}

impl SyscallContext<'_> {
    pub(crate) fn sys_getdents(&mut self, fd: i32, addr: u64, len: u32) -> SyscallResult {
        self.read_directory(fd, addr, len, false)
    }

    pub(crate) fn sys_getdents64(&mut self, fd: i32, addr: u64, len: u32) -> SyscallResult {
        self.read_directory(fd, addr, len, true)
    }

    fn read_directory(&mut self, fd: i32, addr: u64, len: u32, is_64: bool) -> SyscallResult {
        let description = self.file_description(fd)?;
        let (&FileKind::Directory(node), mut offset, flags) =
            (&description.kind, description.offset, description.flags)
        else {
            return Err(Errno::ENOTDIR.into());
        };
        let room = self.accessible_len(addr, len.min(MAX_LISTING_BYTES).into(), true) as usize;
        let mut records = Vec::new();
        for entry in self.os.fs.list_directory(
            &self.os.context,
            &self.os.tasks,
            node,
            offset,
            room / RECORD_OVERHEAD_BYTES + 1,
        )? {
            let record = encode_entry(&entry, is_64);
            if records.len() + record.len() > room {
                if records.is_empty() {
                    return Err(if record.len() > len as usize { Errno::EINVAL } else { Errno::EFAULT }.into());
                }
                break;
            }
            records.extend(record);
            offset = entry.next_offset;
        }
        self.write(addr, &records)?;
        self.file_description(fd)?.offset = offset;
        if let Node::File(ino, _) = node {
            self.os.fs.record_read(&mut self.os.context, ino, flags, true);
        }
        Ok(records.len() as u64)
    }

    pub(crate) fn sys_getcwd(&mut self, addr: u64, len: u64) -> SyscallResult {
        let cwd = self.process().cwd;
        let root = self.process().root;
        let mut path = self.os.fs.path_of(cwd);
        if !path.starts_with(b"/") {
            return Err(if self.os.fs.stat(&self.os.context, &self.os.tasks, cwd)?.nlink == 0 {
                Errno::ENOENT
            } else {
                Errno::ENAMETOOLONG
            }
            .into());
        }
        if root != self.os.fs.vfs().mounts.root_of(container_of(self.pid)) {
            path = match path.strip_prefix(&self.os.fs.path_of(root)[..]) {
                Some([]) => b"/".to_vec(),
                Some(relative @ [b'/', ..]) => relative.to_vec(),
                _ => [b"(unreachable)", &path[..]].concat(),
            };
        }
        path.push(0);
        if path.len() as u64 > len {
            return Err(Errno::ERANGE.into());
        }
        self.write(addr, &path)?;
        Ok(path.len() as u64)
    }

    /// Returns the directory behind `node`, if the caller may search it.
    fn searchable_directory(&self, node: Node) -> Result<Node, Errno> {
        let node =
            self.os.fs.underlying_node(node).filter(|&node| self.os.fs.is_directory(node)).ok_or(Errno::ENOTDIR)?;
        if let Node::File(ino, _) = node {
            self.os.fs.check_permission(&self.os.tasks, self.pid, ino, X_OK)?;
        }
        Ok(node)
    }

    pub(crate) fn sys_chdir(&mut self, path: u64) -> SyscallResult {
        let node = self.lookup_at(AT_FDCWD, path, AtFlags::empty())?;
        self.change_directory(node)
    }

    pub(crate) fn sys_fchdir(&mut self, fd: i32) -> SyscallResult {
        let file = self.file_or_path(fd)?;
        self.change_directory(Node::Open(file))
    }

    fn change_directory(&mut self, node: Node) -> SyscallResult {
        let node = self.searchable_directory(node)?;
        self.os.fs.acquire_node(node);
        let old = core::mem::replace(&mut self.process().cwd, node);
        self.os.fs.release_node(old);
        Ok(0)
    }

    pub(crate) fn sys_chroot(&mut self, path: u64) -> SyscallResult {
        let node = self.lookup_at(AT_FDCWD, path, AtFlags::empty())?;
        let node = self.searchable_directory(node)?;
        self.credentials().require(CAP_SYS_CHROOT)?;
        self.os.fs.ino_of(node).ok_or(Errno::ENOTDIR)?;
        self.process().root = node;
        Ok(0)
    }
}
