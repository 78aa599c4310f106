//! Extended attributes in the `user`, `trusted` and `security` namespaces, and those that hold ACLs.
//!
//! The attributes of a file count toward the same page limits as its data.
//!
//! Source: xattr(7), setxattr(2), capabilities(7).

use crate::abi::{Errno, abi_flags};
use crate::context::Context;
use crate::credentials::FileCapabilities;
use crate::fs::FileSystem;
use crate::fs::acl::{ACCESS_ACL, Acl, DEFAULT_ACL};
use crate::fs::permission::Permissions;
use crate::fs::vfs::{S_IFDIR, S_IFLNK, S_IFMT, S_IFREG, Vfs};
use crate::fs::volume::volume_of;
use crate::ids::Ino;
use crate::node::Node;
use crate::task::Tasks;
use crate::vma::PAGE;
use alloc::vec::Vec;
use linux_raw_sys::general::{CAP_SETFCAP, CAP_SYS_ADMIN, IN_ATTRIB, R_OK, S_ISVTX, W_OK};
use pollux_volume::{Xattrs, xattr_bytes};

const USER: &[u8] = b"user.";
const TRUSTED: &[u8] = b"trusted.";
const SECURITY: &[u8] = b"security.";
const CAPABILITY: &[u8] = b"security.capability";
/// Limit on the attributes of one file.
const MAX_PAGES: u64 = 32;
/// The bytes that an attribute needs besides its name and value.
const ENTRY_OVERHEAD_BYTES: usize = 64;

abi_flags! {
    struct XattrFlags: general { XATTR_CREATE XATTR_REPLACE }
}

/// Returns whether guests can use the attribute. The library OS keeps others for itself.
pub(super) fn is_supported(name: &[u8]) -> bool {
    [USER, TRUSTED, SECURITY].iter().any(|prefix| name.starts_with(prefix)) || is_acl(name)
}

fn is_acl(name: &[u8]) -> bool {
    name == ACCESS_ACL || name == DEFAULT_ACL
}

fn page_count(xattrs: &Xattrs) -> u64 {
    xattrs
        .iter()
        .filter(|(name, _)| is_supported(name))
        .map(|(name, value)| (name.len() + value.len() + ENTRY_OVERHEAD_BYTES) as u64)
        .sum::<u64>()
        .div_ceil(PAGE)
}

impl Vfs {
    /// Returns the attributes of a file by their full names.
    pub(crate) fn xattrs(&self, ino: Ino) -> &Xattrs {
        static NONE: Xattrs = Xattrs::new();
        self.xattrs.get(&ino).unwrap_or(&NONE)
    }

    /// Replaces all attributes of a file, without checking any limit.
    pub(super) fn replace_xattrs(&mut self, ino: Ino, xattrs: Xattrs) {
        if *self.xattrs(ino) == xattrs || !self.inodes.contains_key(&ino) {
            return;
        }
        let pages = page_count(&xattrs);
        let bytes = xattr_bytes(&xattrs);
        let old = self.xattrs.remove(&ino).unwrap_or_default();
        if !xattrs.is_empty() {
            self.xattrs.insert(ino, xattrs);
        }
        if volume_of(ino).is_none() {
            self.account_pages(ino, pages, page_count(&old));
        }
        self.mark_xattrs_dirty(ino, xattr_bytes(&old), bytes);
    }

    pub(super) fn remove_file_capabilities(&mut self, ino: Ino) {
        if self.xattrs(ino).contains_key(CAPABILITY) {
            let mut xattrs = self.xattrs(ino).clone();
            xattrs.remove(CAPABILITY);
            self.replace_xattrs(ino, xattrs);
        }
    }
}

/// The new value of an attribute, or `None` to remove it, and whether it must exist.
pub(crate) struct XattrChange {
    pub(crate) value: Option<Vec<u8>>,
    pub(crate) flags: XattrFlags,
}

impl FileSystem {
    /// Checks that a process may read (`R_OK`) or change (`W_OK`) an attribute, and returns the file's inode.
    fn check_xattr_access(
        &self,
        context: &Context,
        tasks: &Tasks,
        pid: u32,
        node: Node,
        name: &[u8],
        access: u32,
    ) -> Result<Ino, Errno> {
        let who = tasks.credentials_of(pid)?;
        let file = Permissions::from(self.stat(context, tasks, node)?);
        let writes = access == W_OK;
        let kind = file.mode & S_IFMT;
        let is_hidden = (name.starts_with(TRUSTED) && !who.has(CAP_SYS_ADMIN))
            || (name.starts_with(USER) && !matches!(kind, S_IFREG | S_IFDIR));
        if is_hidden {
            return Err(if writes { Errno::EPERM } else { Errno::ENODATA });
        }
        if name.starts_with(USER) {
            if writes && kind == S_IFDIR && file.mode & S_ISVTX != 0 {
                file.require_owner(who)?;
            }
            self.check_access(file, self.ino_of(node), who, access)?;
        } else if is_acl(name) && kind == S_IFLNK {
            return Err(Errno::EOPNOTSUPP);
        } else if name.starts_with(SECURITY) && writes {
            who.require(if name == CAPABILITY { CAP_SETFCAP } else { CAP_SYS_ADMIN })?;
        }
        if [USER, TRUSTED, SECURITY].contains(&name) {
            return Err(Errno::EINVAL);
        }
        if !is_supported(name) {
            return Err(Errno::EOPNOTSUPP);
        }
        self.ino_of(node).ok_or(Errno::EOPNOTSUPP)
    }

    pub(crate) fn get_xattr(
        &self,
        context: &Context,
        tasks: &Tasks,
        pid: u32,
        node: Node,
        name: &[u8],
    ) -> Result<Vec<u8>, Errno> {
        let ino = self.check_xattr_access(context, tasks, pid, node, name, R_OK)?;
        self.vfs.xattrs(ino).get(name).cloned().ok_or(Errno::ENODATA)
    }

    /// Returns the names that the process may see, each followed by a NUL.
    pub(crate) fn list_xattrs(&self, tasks: &Tasks, pid: u32, node: Node) -> Result<Vec<u8>, Errno> {
        let Some(ino) = self.ino_of(node) else { return Ok(Vec::new()) };
        let sees_trusted = tasks.credentials_of(pid)?.has(CAP_SYS_ADMIN);
        let names = self.vfs.xattrs(ino).keys().filter(|name| is_supported(name));
        let names = names.filter(|name| sees_trusted || !name.starts_with(TRUSTED));
        Ok(names.flat_map(|name| name.iter().copied().chain([0])).collect())
    }

    /// Sets or removes an attribute.
    pub(crate) fn set_xattr(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        pid: u32,
        node: Node,
        name: &[u8],
        change: XattrChange,
    ) -> Result<(), Errno> {
        if is_acl(name) {
            return self.set_acl(context, tasks, pid, node, name, change.value.as_deref());
        }
        let XattrChange { value, flags } = change;
        if name == CAPABILITY && value.as_deref().is_some_and(|value| FileCapabilities::parse(value).is_none()) {
            return Err(Errno::EINVAL);
        }
        self.check_writable(node)?;
        let ino = self.check_xattr_access(context, tasks, pid, node, name, W_OK)?;
        self.store_xattr(context, ino, name, XattrChange { value, flags })
    }

    /// Sets or removes an ACL. As on Linux, it does not matter whether the file has one.
    fn set_acl(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        pid: u32,
        node: Node,
        name: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), Errno> {
        self.check_writable(node)?;
        let mut acl = Acl::parse(value.unwrap_or_default())?;
        let ino = self.check_xattr_access(context, tasks, pid, node, name, W_OK)?;
        let who = tasks.credentials_of(pid)?;
        let mut file = self.permissions(ino)?;
        if name == DEFAULT_ACL && file.mode & S_IFMT != S_IFDIR {
            return if acl.is_some() { Err(Errno::EACCES) } else { Ok(()) };
        }
        file.require_owner(who)?;
        if name == ACCESS_ACL
            && let Some(access_acl) = &acl
        {
            file = file.after_chmod(who, file.mode & !0o777 | access_acl.mode())?;
            acl.take_if(|acl| !acl.is_extended());
        }
        let change = XattrChange { value: acl.as_ref().map(Acl::encode), flags: XattrFlags::empty() };
        self.store_xattr(context, ino, name, change)?;
        self.vfs.get_mut(ino)?.mode = file.mode;
        Ok(())
    }

    fn store_xattr(&mut self, context: &mut Context, ino: Ino, name: &[u8], change: XattrChange) -> Result<(), Errno> {
        let XattrChange { value, flags } = change;
        self.wait_for_growth(ino)?;
        let mut xattrs = self.vfs.xattrs(ino).clone();
        let before = page_count(&xattrs);
        let max_bytes = xattr_bytes(&xattrs).saturating_add(self.vfs.free_metadata_bytes(ino));
        let old = match value {
            Some(value) => xattrs.insert(name.to_vec(), value),
            None => xattrs.remove(name),
        };
        match old {
            Some(_) if flags.contains(XattrFlags::XATTR_CREATE) => return Err(Errno::EEXIST),
            None if flags.contains(XattrFlags::XATTR_REPLACE) => return Err(Errno::ENODATA),
            _ if xattr_bytes(&xattrs) > max_bytes => return Err(Errno::ENOSPC),
            _ if page_count(&xattrs) > MAX_PAGES.min(before + self.vfs.free_pages(ino)).max(before) => {
                return Err(Errno::ENOSPC);
            }
            _ => self.vfs.replace_xattrs(ino, xattrs),
        }
        self.vfs.get_mut(ino)?.times[2] = context.wall_clock() as i64;
        self.notify_file(context, ino, IN_ATTRIB);
        Ok(())
    }
}
