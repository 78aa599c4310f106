//! The guest's mounted file systems: what `/proc/mounts` shows, and the paths of files.
//!
//! Source: Linux, `fs/proc_namespace.c`, `fs/d_path.c`. Not here: the options that each file system prints by itself.

use crate::constants::{MNT_FLAGS, MNT_READONLY, SB_RDONLY};
use crate::kernel::Kernel;
use crate::record::Record;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use serde::Serialize;

/// Steps towards the root that a path may have.
const DEPTH_MAX: usize = 512;
/// Mounts that are followed.
const MOUNTS_MAX: usize = 100_000;

/// A mounted file system.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Mount {
    /// What is mounted.
    pub device: String,
    /// Where.
    pub path: String,
    /// Its kind.
    pub kind: String,
    /// How, as far as the kernel's common part knows: `rw,nosuid`.
    pub options: String,
}

impl Kernel<'_> {
    /// The mounts that the guest's first process sees, oldest first.
    #[must_use]
    pub fn mounts(&self) -> Vec<Mount> {
        let age =
            |mount: &Record<'_>| mount.num("mnt_id_unique").or_else(|| mount.num("mnt_id")).unwrap_or(0);
        let mut found = self.mount_tree();
        found.sort_by_key(age);
        found.iter().map(|mount| self.mount(mount)).collect()
    }

    /// Where file systems are mounted: the file system, the directory entry that is seen there, and the path.
    pub(crate) fn mounted(&self) -> Vec<(u64, u64, String)> {
        let place = |mount: &Record<'_>| {
            let root = mount.num("mnt.mnt_root").unwrap_or(0);
            (mount.num("mnt.mnt_sb").unwrap_or(0), root, self.path_of(mount, root))
        };
        self.mount_tree().iter().map(place).collect()
    }

    /// All that is mounted below the first process' root.
    fn mount_tree(&self) -> Vec<Record<'_>> {
        let root =
            self.leader(1).and_then(|init| init.follow("fs", "fs_struct")).and_then(|fs| fs.num("root.mnt"));
        let mut left: Vec<u64> = root.and_then(|mnt| self.mount_of(mnt)).into_iter().collect();
        let (mut seen, mut found) = (BTreeSet::new(), Vec::new());
        while let Some(addr) = left.pop() {
            if !seen.insert(addr) || seen.len() > MOUNTS_MAX {
                continue;
            }
            let Some(mount) = self.record("mount", addr) else { continue };
            let children = mount.addr_of("mnt_mounts").map(|head| self.ring(head, "mount", "mnt_child"));
            left.extend(children.unwrap_or_default());
            found.push(mount);
        }
        found
    }

    fn path_of(&self, mount: &Record<'_>, root: u64) -> String {
        mount.addr_of("mnt").and_then(|mnt| self.path(mnt, root)).unwrap_or_default()
    }

    fn mount(&self, mount: &Record<'_>) -> Mount {
        let flags = mount.num("mnt.mnt_flags").unwrap_or(0);
        let block = mount.num("mnt.mnt_sb").and_then(|block| self.record("super_block", block));
        let block_flags = block.as_ref().and_then(|block| block.num("s_flags")).unwrap_or(0);
        let is_read_only = flags & MNT_READONLY != 0 || block_flags & SB_RDONLY != 0;
        let mut options = String::from(if is_read_only { "ro" } else { "rw" });
        for (_, name) in MNT_FLAGS.iter().filter(|(flag, _)| flags & flag != 0) {
            options.push(',');
            options.push_str(name);
        }
        let root = mount.num("mnt.mnt_root").unwrap_or(0);
        Mount {
            device: mount.num("mnt_devname").and_then(|name| self.text(name)).unwrap_or_default(),
            path: self.path_of(mount, root),
            kind: block.and_then(|block| self.kind_of(&block)).unwrap_or_default(),
            options,
        }
    }

    /// The name of a file system's kind.
    pub(crate) fn kind_of(&self, super_block: &Record<'_>) -> Option<String> {
        self.text(self.num_at("file_system_type", super_block.num("s_type")?, "name")?)
    }

    /// The `struct mount` around a `struct vfsmount`.
    fn mount_of(&self, mnt: u64) -> Option<u64> {
        mnt.checked_sub(self.place("mount", "mnt")?.offset.into())
    }

    /// The path of a directory entry on a mounted file system, through all mounts below it.
    pub(crate) fn path(&self, mnt: u64, dentry: u64) -> Option<String> {
        let mut mount = self.record("mount", self.mount_of(mnt)?)?;
        let (mut entry, mut names) = (dentry, Vec::new());
        for _ in 0..DEPTH_MAX {
            if Some(entry) == mount.num("mnt.mnt_root") {
                let parent = mount.num("mnt_parent")?;
                if parent == mount.addr {
                    break;
                }
                entry = mount.num("mnt_mountpoint")?;
                mount = self.record("mount", parent)?;
                continue;
            }
            let dentry = self.record("dentry", entry)?;
            let parent = dentry.num("d_parent")?;
            if parent == entry {
                break;
            }
            names.push(self.text(dentry.num("d_name.name")?)?);
            entry = parent;
        }
        let path = names.iter().rev().fold(String::new(), |path, name| path + "/" + name);
        Some(if path.is_empty() { "/".into() } else { path })
    }
}
