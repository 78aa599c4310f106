//! POSIX access control lists (ACLs), which a file stores as extended attributes.
//!
//! Invariant: the entries of an access ACL for the owner, the mask and others equal the file's mode. An ACL that says no
//! more than a mode is not stored.
//!
//! Source: acl(5); Linux, `include/uapi/linux/posix_acl_xattr.h`.

use crate::abi::Errno;
use crate::credentials::Credentials;
use crate::fs::vfs::Vfs;
use crate::ids::Ino;
use alloc::vec::Vec;

pub(super) const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
pub(super) const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";

const VERSION: u32 = 2;
const ENTRY_BYTES: usize = 8;
const UNDEFINED_ID: u32 = u32::MAX;
const ALL_RIGHTS: u32 = 7;

/// Whom an entry is for. An ACL has its entries in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Tag {
    Owner = 1,
    User = 2,
    OwningGroup = 4,
    Group = 8,
    Mask = 0x10,
    Other = 0x20,
}

const TAGS: [Tag; 6] = [Tag::Owner, Tag::User, Tag::OwningGroup, Tag::Group, Tag::Mask, Tag::Other];

impl Tag {
    fn has_id(self) -> bool {
        matches!(self, Self::User | Self::Group)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Entry {
    tag: Tag,
    /// `R_OK`, `W_OK` and `X_OK`.
    rights: u32,
    id: u32,
}

impl Entry {
    fn parse(&[a, b, c, d, id @ ..]: &[u8; ENTRY_BYTES]) -> Option<Self> {
        let tag = TAGS.into_iter().find(|&tag| tag as u16 == u16::from_le_bytes([a, b]))?;
        let rights = u32::from(u16::from_le_bytes([c, d]));
        let id = if tag.has_id() { u32::from_le_bytes(id) } else { UNDEFINED_ID };
        let is_valid = rights <= ALL_RIGHTS && tag.has_id() == (id != UNDEFINED_ID);
        is_valid.then_some(Self { tag, rights, id })
    }
}

/// A valid ACL.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Acl(Vec<Entry>);

impl Acl {
    /// Parses the value of an attribute. Returns `None` for one without entries, which removes the ACL.
    pub(super) fn parse(value: &[u8]) -> Result<Option<Self>, Errno> {
        if value.is_empty() {
            return Ok(None);
        }
        let (version, rest) = value.split_first_chunk().ok_or(Errno::EINVAL)?;
        if u32::from_le_bytes(*version) != VERSION {
            return Err(Errno::EOPNOTSUPP);
        }
        let (entries, []) = rest.as_chunks() else { return Err(Errno::EINVAL) };
        if entries.is_empty() {
            return Ok(None);
        }
        let acl = Self(entries.iter().map(Entry::parse).collect::<Option<_>>().ok_or(Errno::EINVAL)?);
        if acl.is_valid() { Ok(Some(acl)) } else { Err(Errno::EINVAL) }
    }

    fn is_valid(&self) -> bool {
        let count = |tag| self.0.iter().filter(|entry| entry.tag == tag).count();
        let needs_mask = self.0.iter().any(|entry| entry.tag.has_id());
        self.0.is_sorted_by_key(|entry| entry.tag)
            && [Tag::Owner, Tag::OwningGroup, Tag::Other].into_iter().all(|tag| count(tag) == 1)
            && (usize::from(needs_mask)..=1).contains(&count(Tag::Mask))
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = VERSION.to_le_bytes().to_vec();
        for entry in &self.0 {
            bytes.extend((entry.tag as u16).to_le_bytes());
            bytes.extend((entry.rights as u16).to_le_bytes());
            bytes.extend(entry.id.to_le_bytes());
        }
        bytes
    }

    fn rights_of(&self, tag: Tag) -> Option<u32> {
        self.0.iter().find(|entry| entry.tag == tag).map(|entry| entry.rights)
    }

    /// Returns whether the ACL says more than a mode can.
    pub(super) fn is_extended(&self) -> bool {
        self.rights_of(Tag::Mask).is_some()
    }

    /// Returns the entries that correspond to a mode, each with the position of its bits there.
    fn mode_entries(&self) -> [(Tag, u32); 3] {
        let group_class = if self.is_extended() { Tag::Mask } else { Tag::OwningGroup };
        [(Tag::Owner, 6), (group_class, 3), (Tag::Other, 0)]
    }

    /// Returns the nine permission bits of a mode.
    pub(super) fn mode(&self) -> u32 {
        self.mode_entries().into_iter().map(|(tag, shift)| self.rights_of(tag).unwrap_or(0) << shift).sum()
    }

    pub(super) fn set_mode(&mut self, mode: u32) {
        for (tag, shift) in self.mode_entries() {
            for entry in self.0.iter_mut().filter(|entry| entry.tag == tag) {
                entry.rights = mode >> shift & ALL_RIGHTS;
            }
        }
    }

    /// Returns whether `who`, who is not the owner, has all of `access` to a file of the group `gid`.
    pub(super) fn grants(&self, who: &Credentials, gid: u32, access: u32) -> bool {
        let mask = self.rights_of(Tag::Mask).unwrap_or(ALL_RIGHTS);
        let mut is_in_a_group = false;
        for entry in &self.0 {
            let is_granted = entry.rights & mask & access == access;
            match entry.tag {
                Tag::User if entry.id == who.uid().fs => return is_granted,
                Tag::OwningGroup | Tag::Group if who.in_group(if entry.tag.has_id() { entry.id } else { gid }) => {
                    if is_granted {
                        return true;
                    }
                    is_in_a_group = true;
                }
                Tag::Other => return !is_in_a_group && entry.rights & access == access,
                _ => {}
            }
        }
        false
    }
}

impl Vfs {
    /// Returns the ACL in the attribute `name`. An invalid one, which only an image can have, counts as none.
    pub(super) fn acl(&self, ino: Ino, name: &[u8]) -> Option<Acl> {
        Acl::parse(self.xattrs(ino).get(name)?).ok()?
    }

    /// Stores an ACL, without checking any limit.
    pub(super) fn store_acl(&mut self, ino: Ino, name: &[u8], acl: &Acl) {
        let mut xattrs = self.xattrs(ino).clone();
        xattrs.insert(name.to_vec(), acl.encode());
        self.replace_xattrs(ino, xattrs);
    }
}
