//! The open files of a process: what `ls -l /proc/PID/fd` shows.
//!
//! Source: Linux, `fs/file.c`, `fs/d_path.c`, and the `d_dname` of pipes, sockets and anonymous inodes.

use crate::constants::{FMODE_READ, FMODE_WRITE};
use crate::kernel::Kernel;
use crate::record::Record;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_view::File;

/// The maximum number of descriptors that are read for one process.
const MAX_FILES: u64 = 1 << 16;

impl Kernel<'_> {
    /// Returns the open files of the process that `task` belongs to.
    #[must_use]
    pub fn files(&self, task: &Record<'_>) -> Vec<File> {
        let files = self.file_records(task);
        files.iter().map(|(fd, file)| self.file(*fd, file)).collect()
    }

    /// Returns each descriptor with its `struct file`.
    pub(crate) fn file_records(&self, task: &Record<'_>) -> Vec<(u32, Record<'_>)> {
        let table = task.follow("files", "files_struct").and_then(|files| files.follow("fdt", "fdtable"));
        let Some(table) = table else { return Vec::new() };
        let count = table.read_u64("max_fds").unwrap_or(0).min(MAX_FILES);
        let Some(first) = table.read_u64("fd") else { return Vec::new() };
        let mut pointers = alloc::vec![0; count as usize * 8];
        if !self.read(first, &mut pointers) {
            return Vec::new();
        }
        let pointers =
            pointers.chunks_exact(8).map(|word| word.first_chunk().map_or(0, |word| u64::from_le_bytes(*word)));
        let open = (0..).zip(pointers).filter(|(_, file)| *file != 0);
        open.filter_map(|(fd, file)| Some((fd, self.read_record("file", file)?))).collect()
    }

    fn file(&self, fd: u32, file: &Record<'_>) -> File {
        let mode = file.read_u64("f_mode").unwrap_or(0);
        let letters = [(FMODE_READ, 'r'), (FMODE_WRITE, 'w')];
        File {
            fd,
            mode: letters.iter().filter(|(bit, _)| mode & bit != 0).map(|(_, letter)| *letter).collect(),
            name: self.file_name(file).unwrap_or_else(|| "?".into()),
            position: file.read_i64("f_pos").unwrap_or(0),
        }
    }

    pub(crate) fn file_name(&self, file: &Record<'_>) -> Option<String> {
        let entry = file.read_u64("f_path.dentry")?;
        let dentry = self.read_record("dentry", entry)?;
        let inode =
            file.read_u64("f_inode").and_then(|inode| self.read_field_u64("inode", inode, "i_ino")).unwrap_or(0);
        let kind = dentry.follow("d_sb", "super_block").and_then(|block| self.fs_type(&block));
        let dentry_name = || self.read_string(dentry.read_u64("d_name.name")?);
        Some(match kind.as_deref() {
            Some("pipefs") => format!("pipe:[{inode}]"),
            Some("sockfs") => format!("socket:[{inode}]"),
            Some("anon_inodefs") => format!("anon_inode:{}", dentry_name()?),
            _ => {
                let path = self.path(file.read_u64("f_path.mnt")?, entry)?;
                // An unhashed dentry has been unlinked.
                let is_unlinked =
                    dentry.read_u64("d_hash.pprev") == Some(0) && dentry.read_u64("d_parent") != Some(entry);
                if is_unlinked { path + " (deleted)" } else { path }
            }
        })
    }
}
