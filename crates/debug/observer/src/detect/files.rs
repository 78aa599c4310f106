//! Files that give away more than they should: a program that runs as root for whoever starts it, where no package puts one;
//! a library that every program has to begin with.
//!
//! Only files that the kernel has looked at lately are known: those are all that were used. Source: Linux, `include/linux/fs.h`.

use super::{Detector, Finding, Sight};
use crate::constants::{S_IFMT, S_IFREG, S_ISUID};
use crate::kernel::Kernel;
use crate::record::Record;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// Where packages put programs.
const PROGRAM_FOLDERS: [&str; 8] =
    ["/usr/", "/bin/", "/sbin/", "/lib", "/opt/", "/snap/", "/nix/", "/var/lib/"];
/// Folders that a path may be in.
const DEPTH_MAX: usize = 256;
/// Read by the loader before every program.
const PRELOAD: [&str; 2] = ["etc", "ld.so.preload"];

pub(super) struct Files;

impl Detector for Files {
    fn name(&self) -> &'static str {
        "intrusion"
    }

    fn look(&self, sight: &Sight<'_>, found: &mut Vec<Finding>) {
        let kernel = sight.kernel;
        let mounted = kernel.mounted();
        let blocks = kernel.symbol("super_blocks").map(|head| kernel.ring(head, "super_block", "s_list"));
        for block in blocks.unwrap_or_default() {
            let Some(block) = kernel.record("super_block", block) else { continue };
            let inodes = block.addr_of("s_inodes").map(|head| kernel.ring(head, "inode", "i_sb_list"));
            let root_runs = |inode: &u64| {
                let mode = kernel.num_at("inode", *inode, "i_mode").unwrap_or(0);
                mode & S_IFMT == S_IFREG
                    && mode & S_ISUID != 0
                    && kernel.num_at("inode", *inode, "i_uid") == Some(0)
            };
            for inode in inodes.unwrap_or_default().into_iter().filter(root_runs) {
                let Some(path) = path_of(kernel, inode, &mounted) else { continue };
                if !PROGRAM_FOLDERS.iter().any(|folder| path.starts_with(folder)) {
                    let what = format!("whoever starts {path} is root");
                    let evidence = alloc::vec![format!("inode at {inode:#x}")];
                    found.push(Finding::of("root-program", what).by(evidence).about(inode).likely());
                }
            }
        }
        if let Some(entry) = preload(kernel) {
            let what = "every program begins with a library that /etc/ld.so.preload names";
            found.push(Finding::of("preload", what).about(entry).likely());
        }
    }
}

/// The path of a file where people see it, if it still has one.
fn path_of(kernel: &Kernel<'_>, inode: u64, mounted: &[(u64, u64, String)]) -> Option<String> {
    let first = kernel.num_at("inode", inode, "i_dentry").filter(|first| *first != 0)?;
    let alias = kernel.place("dentry", "d_u.d_alias")?.offset;
    let mut entry = kernel.record("dentry", first.checked_sub(alias.into())?)?;
    if entry.num("d_hash.pprev") == Some(0) {
        return None;
    }
    let mut names = Vec::new();
    for _ in 0..DEPTH_MAX {
        if let Some((.., at)) = mounted.iter().find(|(_, root, _)| *root == entry.addr) {
            let at = String::from(at.trim_end_matches('/'));
            return Some(names.iter().rev().fold(at, |path, name: &String| path + "/" + name));
        }
        let parent = entry.num("d_parent")?;
        if parent == entry.addr {
            // Nobody has mounted this part.
            return None;
        }
        names.push(kernel.text(entry.num("d_name.name")?)?);
        entry = kernel.record("dentry", parent)?;
    }
    None
}

/// The directory entry of the loader's list, if there is such a file.
fn preload(kernel: &Kernel<'_>) -> Option<u64> {
    let mut entry = kernel.leader(1)?.follow("fs", "fs_struct")?.follow("root.dentry", "dentry")?;
    for name in PRELOAD {
        let children = kernel.chain(entry.num("d_children")?, "dentry", "d_sib");
        let is_it = |child: &Record<'_>| {
            child.num("d_name.name").and_then(|at| kernel.text(at)).as_deref() == Some(name)
        };
        entry = children.into_iter().filter_map(|child| kernel.record("dentry", child)).find(is_it)?;
    }
    // That it is not there is remembered, too.
    entry.num("d_inode").filter(|inode| *inode != 0).map(|_| entry.addr)
}
