//! The guest's mounts, as in `/proc/mounts` without file-system-specific options, and path reconstruction.
//!
//! Source: Linux, `fs/proc_namespace.c`, `fs/d_path.c`.

use crate::constants::{MNT_FLAGS, MNT_READONLY, SB_RDONLY};
use crate::kernel::Kernel;
use crate::record::Record;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_view::Mount;

/// The maximum number of components in a path.
const MAX_DEPTH: usize = 512;
const MAX_MOUNTS: usize = 100_000;

impl Kernel<'_> {
    /// Returns the mounts in init's namespace, oldest first.
    #[must_use]
    pub fn mounts(&self) -> Vec<Mount> {
        let id = |mount: &Record<'_>| mount.read_u64("mnt_id_unique").or_else(|| mount.read_u64("mnt_id")).unwrap_or(0);
        let mut found = self.mount_tree();
        found.sort_by_key(id);
        found.iter().map(|mount| self.mount(mount)).collect()
    }

    /// Returns the superblock, root dentry and mount point of each mount.
    pub(crate) fn mount_roots(&self) -> Vec<(u64, u64, String)> {
        let describe = |mount: &Record<'_>| {
            let root = mount.read_u64("mnt.mnt_root").unwrap_or(0);
            (mount.read_u64("mnt.mnt_sb").unwrap_or(0), root, self.path_of(mount, root))
        };
        self.mount_tree().iter().map(describe).collect()
    }

    /// Returns all mounts under init's root.
    fn mount_tree(&self) -> Vec<Record<'_>> {
        let root = self
            .thread_group_leader(1)
            .and_then(|init| init.follow("fs", "fs_struct"))
            .and_then(|fs| fs.read_u64("root.mnt"));
        let mut pending: Vec<u64> = root.and_then(|mnt| self.mount_of(mnt)).into_iter().collect();
        let mut visited = BTreeSet::new();
        let mut found = Vec::new();
        while let Some(addr) = pending.pop() {
            if !visited.insert(addr) || visited.len() > MAX_MOUNTS {
                continue;
            }
            let Some(mount) = self.read_record("mount", addr) else { continue };
            let children = mount.addr_of("mnt_mounts").map(|head| self.list(head, "mount", "mnt_child"));
            pending.extend(children.unwrap_or_default());
            found.push(mount);
        }
        found
    }

    fn path_of(&self, mount: &Record<'_>, root: u64) -> String {
        mount.addr_of("mnt").and_then(|mnt| self.path(mnt, root)).unwrap_or_default()
    }

    fn mount(&self, mount: &Record<'_>) -> Mount {
        let flags = mount.read_u64("mnt.mnt_flags").unwrap_or(0);
        let super_block =
            mount.read_u64("mnt.mnt_sb").and_then(|super_block| self.read_record("super_block", super_block));
        let super_block_flags =
            super_block.as_ref().and_then(|super_block| super_block.read_u64("s_flags")).unwrap_or(0);
        let is_read_only = flags & MNT_READONLY != 0 || super_block_flags & SB_RDONLY != 0;
        let mut options = String::from(if is_read_only { "ro" } else { "rw" });
        for (_, name) in MNT_FLAGS.iter().filter(|(flag, _)| flags & flag != 0) {
            options.push(',');
            options.push_str(name);
        }
        let root = mount.read_u64("mnt.mnt_root").unwrap_or(0);
        Mount {
            device: mount.read_u64("mnt_devname").and_then(|name| self.read_string(name)).unwrap_or_default(),
            path: self.path_of(mount, root),
            kind: super_block.and_then(|super_block| self.fs_type(&super_block)).unwrap_or_default(),
            options,
        }
    }

    /// Returns the name of the file system type.
    pub(crate) fn fs_type(&self, super_block: &Record<'_>) -> Option<String> {
        self.read_string(self.read_field_u64("file_system_type", super_block.read_u64("s_type")?, "name")?)
    }

    /// Returns the `struct mount` that contains a `struct vfsmount`.
    fn mount_of(&self, mnt: u64) -> Option<u64> {
        mnt.checked_sub(self.field("mount", "mnt")?.offset.into())
    }

    /// Returns the absolute path of a dentry, like the kernel's `d_path`.
    pub(crate) fn path(&self, mnt: u64, dentry: u64) -> Option<String> {
        let mut mount = self.read_record("mount", self.mount_of(mnt)?)?;
        let mut entry = dentry;
        let mut names = Vec::new();
        for _ in 0..MAX_DEPTH {
            if Some(entry) == mount.read_u64("mnt.mnt_root") {
                let parent = mount.read_u64("mnt_parent")?;
                if parent == mount.addr {
                    break;
                }
                entry = mount.read_u64("mnt_mountpoint")?;
                mount = self.read_record("mount", parent)?;
                continue;
            }
            let dentry = self.read_record("dentry", entry)?;
            let parent = dentry.read_u64("d_parent")?;
            if parent == entry {
                break;
            }
            names.push(self.read_string(dentry.read_u64("d_name.name")?)?);
            entry = parent;
        }
        let path = names.iter().rev().fold(String::new(), |path, name| path + "/" + name);
        Some(if path.is_empty() { "/".into() } else { path })
    }
}
