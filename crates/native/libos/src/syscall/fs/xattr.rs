//! The syscalls for extended attributes.
//!
//! Source: getxattr(2), listxattr(2), setxattr(2), removexattr(2).

use super::path::AtFlags;
use crate::abi::Errno;
use crate::fs::xattr::{XattrChange, XattrFlags};
use crate::node::Node;
use crate::syscall::context::{SyscallContext, SyscallResult};
use alloc::vec::Vec;
use linux_raw_sys::general::{AT_FDCWD, XATTR_NAME_MAX, XATTR_SIZE_MAX};

/// How a syscall names its file.
#[derive(Clone, Copy)]
enum Target {
    Path(u64),
    /// A path whose last component is not followed.
    Link(u64),
    Descriptor(i32),
}

impl SyscallContext<'_> {
    pub(crate) fn sys_getxattr(&mut self, path: u64, name: u64, addr: u64, size: u64) -> SyscallResult {
        self.get_xattr(Target::Path(path), name, addr, size)
    }

    pub(crate) fn sys_lgetxattr(&mut self, path: u64, name: u64, addr: u64, size: u64) -> SyscallResult {
        self.get_xattr(Target::Link(path), name, addr, size)
    }

    pub(crate) fn sys_fgetxattr(&mut self, fd: i32, name: u64, addr: u64, size: u64) -> SyscallResult {
        self.get_xattr(Target::Descriptor(fd), name, addr, size)
    }

    pub(crate) fn sys_listxattr(&mut self, path: u64, addr: u64, size: u64) -> SyscallResult {
        self.list_xattr(Target::Path(path), addr, size)
    }

    pub(crate) fn sys_llistxattr(&mut self, path: u64, addr: u64, size: u64) -> SyscallResult {
        self.list_xattr(Target::Link(path), addr, size)
    }

    pub(crate) fn sys_flistxattr(&mut self, fd: i32, addr: u64, size: u64) -> SyscallResult {
        self.list_xattr(Target::Descriptor(fd), addr, size)
    }

    pub(crate) fn sys_setxattr(&mut self, path: u64, name: u64, addr: u64, size: u64, flags: u32) -> SyscallResult {
        self.set_xattr(Target::Path(path), name, addr, size, flags)
    }

    pub(crate) fn sys_lsetxattr(&mut self, path: u64, name: u64, addr: u64, size: u64, flags: u32) -> SyscallResult {
        self.set_xattr(Target::Link(path), name, addr, size, flags)
    }

    pub(crate) fn sys_fsetxattr(&mut self, fd: i32, name: u64, addr: u64, size: u64, flags: u32) -> SyscallResult {
        self.set_xattr(Target::Descriptor(fd), name, addr, size, flags)
    }

    pub(crate) fn sys_removexattr(&mut self, path: u64, name: u64) -> SyscallResult {
        self.remove_xattr(Target::Path(path), name)
    }

    pub(crate) fn sys_lremovexattr(&mut self, path: u64, name: u64) -> SyscallResult {
        self.remove_xattr(Target::Link(path), name)
    }

    pub(crate) fn sys_fremovexattr(&mut self, fd: i32, name: u64) -> SyscallResult {
        self.remove_xattr(Target::Descriptor(fd), name)
    }

    fn xattr_node(&mut self, target: Target) -> Result<Node, Errno> {
        match target {
            Target::Path(path) => self.lookup_at(AT_FDCWD, path, AtFlags::empty()),
            Target::Link(path) => self.lookup_at(AT_FDCWD, path, AtFlags::AT_SYMLINK_NOFOLLOW),
            Target::Descriptor(fd) => self.file(fd).map(Node::Open),
        }
    }

    fn read_xattr_name(&mut self, addr: u64) -> Result<Vec<u8>, Errno> {
        self.read_string(addr, XATTR_NAME_MAX as usize + 1)?.filter(|name| !name.is_empty()).ok_or(Errno::ERANGE)
    }

    /// Returns the length of `bytes`, and copies them out unless `size` is 0.
    fn write_xattr_result(&mut self, bytes: &[u8], addr: u64, size: u64) -> SyscallResult {
        let len = bytes.len() as u64;
        let max = u64::from(XATTR_SIZE_MAX);
        match size {
            0 => {}
            _ if len <= size.min(max) => self.write(addr, bytes)?,
            _ => return Err(if size >= max { Errno::E2BIG } else { Errno::ERANGE }.into()),
        }
        Ok(len)
    }

    fn get_xattr(&mut self, target: Target, name: u64, addr: u64, size: u64) -> SyscallResult {
        let name = self.read_xattr_name(name)?;
        let node = self.xattr_node(target)?;
        let value = self.os.fs.get_xattr(&self.os.context, &self.os.tasks, self.pid, node, &name)?;
        self.write_xattr_result(&value, addr, size)
    }

    fn list_xattr(&mut self, target: Target, addr: u64, size: u64) -> SyscallResult {
        let node = self.xattr_node(target)?;
        let names = self.os.fs.list_xattrs(&self.os.tasks, self.pid, node)?;
        self.write_xattr_result(&names, addr, size)
    }

    fn set_xattr(&mut self, target: Target, name: u64, addr: u64, size: u64, flags: u32) -> SyscallResult {
        let flags = XattrFlags::parse(flags)?;
        let name = self.read_xattr_name(name)?;
        if size > XATTR_SIZE_MAX.into() {
            return Err(Errno::E2BIG.into());
        }
        let value = self.read(addr, size as usize)?;
        let node = self.xattr_node(target)?;
        self.os.fs.set_xattr(
            &mut self.os.context,
            &self.os.tasks,
            self.pid,
            node,
            &name,
            XattrChange { value: Some(value), flags },
        )?;
        Ok(0)
    }

    fn remove_xattr(&mut self, target: Target, name: u64) -> SyscallResult {
        let name = self.read_xattr_name(name)?;
        let node = self.xattr_node(target)?;
        self.os.fs.set_xattr(
            &mut self.os.context,
            &self.os.tasks,
            self.pid,
            node,
            &name,
            XattrChange { value: None, flags: XattrFlags::XATTR_REPLACE },
        )?;
        Ok(0)
    }
}
