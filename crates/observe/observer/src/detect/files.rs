//! Detects set-user-ID root programs outside the standard directories, and `/etc/ld.so.preload`.
//!
//! Only files in the kernel's inode cache are examined, which includes all recently used files.
//!
//! Source: Linux, `include/linux/fs.h`.

use super::{Detector, Finding, GuestState};
use crate::constants::{S_IFMT, S_IFREG, S_ISUID};
use crate::kernel::Kernel;
use crate::record::Record;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// The directories in which packages install programs.
const PROGRAM_DIRS: [&str; 8] = ["/usr/", "/bin/", "/sbin/", "/lib", "/opt/", "/snap/", "/nix/", "/var/lib/"];
/// The maximum number of components in a path.
const MAX_DEPTH: usize = 256;
/// The path components of `/etc/ld.so.preload`.
const PRELOAD: [&str; 2] = ["etc", "ld.so.preload"];

pub(super) struct Files;

impl Detector for Files {
    fn name(&self) -> &'static str {
        "intrusion"
    }

    fn detect(&self, state: &GuestState<'_>, findings: &mut Vec<Finding>) {
        let kernel = state.kernel;
        let mounted = kernel.mount_roots();
        let super_blocks = kernel.symbol("super_blocks").map(|head| kernel.list(head, "super_block", "s_list"));
        for super_block in super_blocks.unwrap_or_default() {
            let Some(super_block) = kernel.read_record("super_block", super_block) else { continue };
            let inodes = super_block.addr_of("s_inodes").map(|head| kernel.list(head, "inode", "i_sb_list"));
            let is_setuid_root = |inode: &u64| {
                let mode = kernel.read_field_u64("inode", *inode, "i_mode").unwrap_or(0);
                mode & S_IFMT == S_IFREG
                    && mode & S_ISUID != 0
                    && kernel.read_field_u64("inode", *inode, "i_uid") == Some(0)
            };
            for inode in inodes.unwrap_or_default().into_iter().filter(is_setuid_root) {
                let Some(path) = path_of(kernel, inode, &mounted) else { continue };
                if !is_installed(&path) {
                    let message = format!("{path} is set-user-ID root");
                    let evidence = alloc::vec![format!("inode at {inode:#x}")];
                    findings.push(
                        Finding::new("setuid-root", message)
                            .with_evidence(evidence)
                            .with_dedup_key(inode)
                            .with_likely_confidence(),
                    );
                }
            }
        }
        if let Some(entry) = find_preload_dentry(kernel) {
            let message = "/etc/ld.so.preload injects a library into every program";
            findings.push(Finding::new("preload", message).with_dedup_key(entry).with_likely_confidence());
        }
    }
}

fn is_installed(path: &str) -> bool {
    PROGRAM_DIRS.iter().any(|directory| path.starts_with(directory))
}

/// Returns the cached entry of a directory, if its file exists.
fn find_child<'k>(kernel: &'k Kernel<'k>, directory: &Record<'_>, name: &str) -> Option<Record<'k>> {
    let children = kernel.hlist(directory.read_u64("d_children")?, "dentry", "d_sib");
    let has_name = |child: &Record<'_>| {
        child.read_u64("d_name.name").and_then(|at| kernel.read_string(at)).as_deref() == Some(name)
    };
    let child = children.into_iter().filter_map(|child| kernel.read_record("dentry", child)).find(has_name)?;
    // A negative dentry has no inode.
    child.read_u64("d_inode").is_some_and(|inode| inode != 0).then_some(child)
}

/// Returns the absolute path of an inode, or `None` if it is unlinked or not mounted. For a program that is
/// installed in an unpacked root file system, the path starts at that root, which is recognised by its `etc`.
fn path_of(kernel: &Kernel<'_>, inode: u64, mounted: &[(u64, u64, String)]) -> Option<String> {
    let first = kernel.read_field_u64("inode", inode, "i_dentry").filter(|first| *first != 0)?;
    let alias = kernel.field("dentry", "d_u.d_alias")?.offset;
    let mut entry = kernel.read_record("dentry", first.checked_sub(alias.into())?)?;
    if entry.read_u64("d_hash.pprev") == Some(0) {
        return None;
    }
    let mut names = Vec::new();
    for _ in 0..MAX_DEPTH {
        let relative = names.iter().rev().fold(String::new(), |path, name: &String| path + "/" + name);
        if is_installed(&relative) && find_child(kernel, &entry, "etc").is_some() {
            return Some(relative);
        }
        if let Some((.., at)) = mounted.iter().find(|(_, root, _)| *root == entry.addr) {
            return Some(String::from(at.trim_end_matches('/')) + &relative);
        }
        let parent = entry.read_u64("d_parent")?;
        if parent == entry.addr {
            // This subtree is not mounted.
            return None;
        }
        names.push(kernel.read_string(entry.read_u64("d_name.name")?)?);
        entry = kernel.read_record("dentry", parent)?;
    }
    None
}

/// Returns the dentry of `/etc/ld.so.preload`, if that file exists.
fn find_preload_dentry(kernel: &Kernel<'_>) -> Option<u64> {
    let root = kernel.thread_group_leader(1)?.follow("fs", "fs_struct")?.follow("root.dentry", "dentry")?;
    PRELOAD.iter().try_fold(root, |directory, name| find_child(kernel, &directory, name)).map(|entry| entry.addr)
}
