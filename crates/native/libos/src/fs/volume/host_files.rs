//! Keeps a volume in step with a directory or a file of the host, which Docker would mount writable.
//!
//! At each start, the host's files are compared with a *manifest* of those that were applied last. Only the differences
//! are applied, so the volume keeps what the guest has written to other files. If that would overwrite a later write of
//! the guest, nothing is applied. The manifest is committed together with the files.

use super::ino_of;
use crate::LibosConfig;
use crate::abi::time::NS_PER_SECOND;
use crate::backend::Backend;
use crate::context::Context;
use crate::fs::FileSystem;
use crate::fs::contents::FileContents;
use crate::fs::image::{self, RootImageError};
use crate::fs::vfs::{FIRST_MINOR, InodeData, S_IFDIR, S_IFMT, Vfs};
use crate::ids::Ino;
use crate::vma::PAGE;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_volume::{NAME_MAX, VolumeWriter};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

/// The extended attribute of the volume's root that holds the manifest. Guests cannot use its namespace.
const MANIFEST_NAME: &[u8] = b"pollux.host-files";
/// How many files a message names.
const MAX_NAMED_FILES: usize = 10;
const TOO_SMALL: &str = "too small for the host's files";

/// A file as it was applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Entry {
    mode: u32,
    /// Of a regular file's data, or of a symbolic link's target.
    hash: u128,
    mtime_ns: i64,
    /// The hash of the version that was applied before this one. A change that is reverted brings it back.
    previous_hash: Option<u128>,
}

impl Entry {
    fn is_directory(self) -> bool {
        self.mode & S_IFMT == S_IFDIR
    }

    fn has_content_of(self, other: Self) -> bool {
        self.hash == other.hash && self.mode & S_IFMT == other.mode & S_IFMT
    }
}

/// The components of a relative path. A directory sorts before its content.
type Path = Vec<Vec<u8>>;
type Manifest = BTreeMap<Path, Entry>;

/// What a start changes in the volume.
#[derive(Default)]
struct Plan {
    /// Each before its directory.
    removals: Vec<Path>,
    /// Each after its directory.
    copies: Vec<Path>,
    new_modes: Vec<(Path, u32)>,
    conflicts: Vec<Path>,
    manifest: Manifest,
}

impl Vfs {
    /// Loads the archives of the volumes that stand for files of the host.
    pub(crate) fn load_host_files(&mut self, config: &LibosConfig) -> Result<(), RootImageError> {
        for (index, volume) in config.volumes.iter().enumerate() {
            if let Some(range) = volume.host_files.clone() {
                let root = self.add_root(FIRST_MINOR, config.epoch_ns);
                image::load(self, root, range, config.epoch_ns)?;
                self.volumes[index].host_files = Some(root);
            }
        }
        Ok(())
    }

    /// Returns the inode at `path`, without following symbolic links.
    fn inode_at(&self, root: Ino, path: &[Vec<u8>]) -> Option<Ino> {
        path.iter().try_fold(root, |directory, name| self.child(directory, name))
    }

    /// Describes the files below a directory that was loaded from an archive.
    fn describe_host_files(&self, root: Ino) -> Manifest {
        let mut manifest = Manifest::new();
        let mut directories = Vec::from([(Path::new(), root)]);
        while let Some((parent, directory)) = directories.pop() {
            for entry in self.directory(directory).iter().flat_map(|directory| &directory.entries) {
                let Ok(inode) = self.get(entry.id) else { continue };
                let path = [&parent[..], &[entry.name.to_vec()]].concat();
                let content = match &inode.data {
                    InodeData::File(contents) => (*self.image).as_ref().get(contents.image_range()).unwrap_or_default(),
                    InodeData::Symlink(target) => target,
                    _ => &[],
                };
                if inode.kind() == S_IFDIR {
                    directories.push((path.clone(), entry.id));
                }
                let hash = xxh3_128(content);
                manifest.insert(path, Entry { mode: inode.mode, hash, mtime_ns: inode.times[1], previous_hash: None });
            }
        }
        manifest
    }

    /// Returns whether the guest has left the file as it was applied.
    fn is_unchanged(&self, ino: Ino, applied: Entry) -> bool {
        self.get(ino).is_ok_and(|inode| inode.kind() == applied.mode & S_IFMT && inode.times[1] == applied.mtime_ns)
    }

    /// Plans to remove the files that the host no longer has, unless the guest has changed them.
    fn plan_removals(&self, root: Ino, old: &Manifest, new: &Manifest) -> Vec<Path> {
        let mut removals = Vec::new();
        let mut removed_entries = BTreeMap::<&[Vec<u8>], usize>::new();
        for (path, &applied) in old.iter().rev() {
            let is_kept = new.get(path).is_some_and(|entry| entry.is_directory() == applied.is_directory());
            let Some(ino) = self.inode_at(root, path) else { continue };
            if is_kept {
                continue;
            }
            let is_removed = match self.directory(ino) {
                Ok(directory) => {
                    applied.is_directory()
                        && directory.entries.len() == removed_entries.get(&path[..]).copied().unwrap_or(0)
                }
                Err(_) => self.is_unchanged(ino, applied),
            };
            if is_removed && let Some((_, parent)) = path.split_last() {
                *removed_entries.entry(parent).or_default() += 1;
                removals.push(path.clone());
            }
        }
        removals
    }

    fn plan_host_changes(&self, root: Ino, old: &Manifest, new: &Manifest) -> Plan {
        let mut plan = Plan { removals: self.plan_removals(root, old, new), ..Plan::default() };
        let is_removed = |path: &[Vec<u8>]| plan.removals.binary_search_by(|other| path.cmp(other)).is_ok();
        let remaining = |path: &[Vec<u8>]| {
            let ino = self.inode_at(root, path)?;
            if is_removed(path) { None } else { self.get(ino).ok() }
        };
        // An archive has whole seconds.
        let seconds = |ns: i64| ns.div_euclid(NS_PER_SECOND as i64);
        for (path, &entry) in new {
            let applied = old.get(path).copied();
            if let Some(applied) = applied.filter(|applied| applied.has_content_of(entry)) {
                if applied.mode != entry.mode {
                    plan.new_modes.push((path.clone(), entry.mode));
                }
                plan.manifest.insert(path.clone(), Entry { mode: entry.mode, ..applied });
                continue;
            }
            let is_below_file = (1..path.len()).any(|len| {
                let parent = &path[..len];
                let is_replaced = plan.copies.binary_search_by(|other| other[..].cmp(parent)).is_ok();
                !is_replaced && remaining(parent).is_some_and(|inode| inode.kind() != S_IFDIR)
            });
            let is_conflict = remaining(path).is_some_and(|inode| match &inode.data {
                InodeData::Directory(directory) => !entry.is_directory() && !directory.entries.is_empty(),
                _ if applied.is_some_and(|applied| applied.mtime_ns == inode.times[1]) => false,
                _ if applied.is_some_and(|applied| applied.previous_hash == Some(entry.hash)) => false,
                _ => seconds(inode.times[1]) > seconds(entry.mtime_ns),
            });
            if is_below_file || is_conflict { &mut plan.conflicts } else { &mut plan.copies }.push(path.clone());
            plan.manifest.insert(path.clone(), Entry { previous_hash: applied.map(|applied| applied.hash), ..entry });
        }
        plan
    }

    fn remove_path(&mut self, root: Ino, path: &[Vec<u8>], now: u64) {
        if let Some((name, parent)) = path.split_last()
            && let Some(directory) = self.inode_at(root, parent)
            && let Ok(ino) = self.unlink(directory, name, now)
        {
            self.queue_if_orphaned(ino);
        }
    }
}

fn describe_conflicts(paths: &[Path]) -> String {
    let name = |path: &Path| format!("{:?}", String::from_utf8_lossy(&path.join(&b'/')));
    let mut names: Vec<String> = paths.iter().take(MAX_NAMED_FILES).map(name).collect();
    if paths.len() > MAX_NAMED_FILES {
        names.push(format!("and {} more", paths.len() - MAX_NAMED_FILES));
    }
    format!(
        "these files have changed on the host, and later in the workload: {}\n\
         hint: to keep the workload's version, remove the file on the host; to discard it, `touch` the host's",
        names.join(", ")
    )
}

impl FileSystem {
    /// Applies what has changed in the host's files since the last start. Returns why it cannot.
    pub(super) fn apply_host_files(
        &mut self,
        context: &mut Context,
        index: usize,
        writer: &mut VolumeWriter,
        backend: &mut dyn Backend,
    ) -> Result<(), String> {
        let Some(source) = self.vfs.volumes[index].host_files else { return Ok(()) };
        let root = ino_of(index, pollux_volume::ROOT);
        let new = self.vfs.describe_host_files(source);
        // An empty directory is more often a missing one, as on another computer, than a request to remove everything.
        if new.is_empty() {
            return Ok(());
        }
        let mut xattrs = self.vfs.xattrs(root).clone();
        let old = xattrs.get(MANIFEST_NAME).and_then(|bytes| postcard::from_bytes(bytes).ok()).unwrap_or_default();
        let plan = self.vfs.plan_host_changes(root, &old, &new);
        if !plan.conflicts.is_empty() {
            return Err(describe_conflicts(&plan.conflicts));
        }
        let now = context.wall_clock();
        for path in &plan.removals {
            self.vfs.remove_path(root, path, now);
        }
        for path in &plan.copies {
            // The guest may have removed a directory that has not changed on the host.
            for len in 1..=path.len() {
                self.copy_host_file(context, index, source, &path[..len], writer, backend)?;
            }
        }
        for (path, mode) in plan.new_modes {
            let inode = self.vfs.inode_at(root, &path).and_then(|ino| self.vfs.get_mut(ino).ok());
            if let Some(inode) = inode.filter(|inode| inode.kind() == mode & S_IFMT) {
                inode.mode = mode;
            }
        }
        self.reap_orphans(context, backend);
        let manifest = postcard::to_extend(&plan.manifest, Vec::new()).map_err(|_| TOO_SMALL)?;
        xattrs.insert(MANIFEST_NAME.into(), manifest);
        self.vfs.replace_xattrs(root, xattrs);
        let volume = &self.vfs.volumes[index];
        let is_overfull = volume.pages * PAGE > volume.geometry.capacity || self.vfs.free_metadata_bytes(root) == 0;
        if is_overfull && !plan.copies.is_empty() { Err(TOO_SMALL.into()) } else { Ok(()) }
    }

    /// Copies a file whose directory exists in the volume. It keeps the owner of the file that it replaces. A directory
    /// that exists stays as it is.
    fn copy_host_file(
        &mut self,
        context: &Context,
        index: usize,
        source: Ino,
        path: &[Vec<u8>],
        writer: &mut VolumeWriter,
        backend: &mut dyn Backend,
    ) -> Result<(), &'static str> {
        const INVALID: &str = "a file of the host has an invalid name";
        let root = ino_of(index, pollux_volume::ROOT);
        let (name, parent) = path.split_last().ok_or(INVALID)?;
        let directory = self.vfs.inode_at(root, parent).ok_or(INVALID)?;
        if name.len() > NAME_MAX || name.contains(&0) {
            return Err(INVALID);
        }
        let from = self.vfs.inode_at(source, path).ok_or(INVALID)?;
        let old = self.vfs.child(directory, name).and_then(|ino| self.permissions(ino).ok());
        let new = self.permissions(from).map_err(|_| INVALID)?;
        if new.mode & S_IFMT == S_IFDIR && old.is_some_and(|old| old.mode & S_IFMT == S_IFDIR) {
            return Ok(());
        }
        let blocks = self.store_image_file(from, writer, backend).map_err(|_| TOO_SMALL)?;
        let pages = blocks.len();
        let original = self.vfs.get(from).map_err(|_| INVALID)?;
        let times = original.times;
        let data = match &original.data {
            InodeData::File(contents) => InodeData::File(FileContents::on_volume(contents.size(), blocks)),
            InodeData::Directory(_) => InodeData::empty_directory(),
            other => other.clone(),
        };
        let now = context.wall_clock();
        self.vfs.remove_path(root, path, now);
        let ino = self.vfs.add_beside(directory, new.mode, data, now);
        self.vfs.link(directory, name, ino, now).map_err(|_| INVALID)?;
        let volume = &mut self.vfs.volumes[index];
        volume.pages += pages;
        volume.change(ino).add_pages(0..pages);
        let inode = self.vfs.get_mut(ino).map_err(|_| INVALID)?;
        inode.uid = old.unwrap_or(new).uid;
        inode.gid = old.unwrap_or(new).gid;
        inode.times = times;
        Ok(())
    }
}
