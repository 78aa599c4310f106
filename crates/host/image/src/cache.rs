//! Listing and pruning of the image cache.
//!
//! Pruning never runs during a build. It keeps images whose files are locked, and images requested within
//! [`MIN_UNUSED_AGE`]. An image is renamed before it is deleted, so readers never see a partial image.

use crate::file_lock::FileLock;
use crate::{Image, ImageError, io_error};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// An image requested more recently than this is never pruned, because it may be about to be used.
pub const MIN_UNUSED_AGE: Duration = Duration::from_secs(3600);

/// A cached VM image, or the root file system archive of a sandboxed process (native workload).
#[derive(Clone, Debug, serde::Serialize)]
pub struct CacheEntry {
    /// The name of the directory or file.
    pub name: String,
    /// The path of the directory or file.
    pub path: PathBuf,
    /// Disk usage in bytes.
    pub bytes: u64,
    /// Seconds since the image was last built or requested.
    pub unused_s: u64,
    /// Whether a process uses it.
    pub in_use: bool,
    /// `false` for the remains of an interrupted build.
    pub complete: bool,
    /// Number of packages, or 0 if unknown.
    pub packages: usize,
}

/// What [`prune`] may remove.
#[derive(Clone, Copy, Debug)]
pub struct PruneOptions {
    /// Remove images unused for at least this long.
    pub unused: Duration,
    /// Also remove package lists and downloaded packages.
    pub downloads: bool,
    /// Only report what would be removed.
    pub dry_run: bool,
}

/// What was removed.
#[derive(Clone, Debug, Default)]
pub struct PruneReport {
    /// Names of the removed images and download directories.
    pub removed: Vec<String>,
    /// Bytes freed.
    pub bytes: u64,
}

/// Lists the images in `cache`, sorted by name.
///
/// Fails with `Io` if a directory of the cache exists and cannot be read.
pub fn list(cache: &Path) -> Result<Vec<CacheEntry>, ImageError> {
    let mut entries = Vec::new();
    for (name, entries_are_archives) in [("images", false), ("roots", true)] {
        let images = cache.join(name);
        if !images.exists() {
            continue;
        }
        for entry in fs::read_dir(&images).map_err(io_error("cannot read", &images))? {
            let entry_path = entry.map_err(io_error("cannot read", &images))?.path();
            let is_log = entry_path.extension().is_some_and(|extension| extension == "log");
            if (entries_are_archives && !is_log) || entry_path.is_dir() {
                entries.push(inspect_entry(entry_path));
            }
        }
    }
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(entries)
}

fn inspect_entry(path: PathBuf) -> CacheEntry {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    // Images being built or removed have temporary names.
    let has_final_name = !name.starts_with('.') && path.extension().is_none_or(|_| path.is_file());
    let image = if has_final_name { Image::open(&path).ok() } else { None };
    let files = if has_final_name { image_files(&path) } else { None };
    let timestamp_paths = [path.join("manifest.json"), path.clone()];
    let last_used =
        timestamp_paths.iter().find_map(|candidate| candidate.metadata().and_then(|meta| meta.modified()).ok());
    let unused = last_used.and_then(|last_used| SystemTime::now().duration_since(last_used).ok()).unwrap_or_default();
    CacheEntry {
        name,
        bytes: disk_usage(&path),
        unused_s: unused.as_secs(),
        in_use: files.as_ref().is_some_and(|files| try_lock_all(files).is_none()),
        complete: files.is_some(),
        packages: image.map_or(0, |image| image.packages.len()),
        path,
    }
}

/// Records a use by touching the image's manifest or archive.
pub(crate) fn mark_used(file: &Path) {
    // Ignore errors: this process cannot prune a read-only cache either.
    let file = File::options().append(true).open(file);
    let _ = file.and_then(|file| file.set_modified(SystemTime::now()));
}

/// Returns the files of a complete image.
fn image_files(entry_path: &Path) -> Option<Vec<PathBuf>> {
    if entry_path.is_file() {
        return Some(vec![entry_path.to_owned()]);
    }
    Image::open(entry_path).ok().map(|image| vec![image.kernel, image.initrd, image.disk])
}

/// Removes the unused entries selected by `options`.
///
/// Fails with `CacheLocked` if the cache cannot be locked at once, and with `Io` if it cannot be read or changed. Some
/// entries may then have been removed.
pub fn prune(cache: &Path, options: PruneOptions) -> Result<PruneReport, ImageError> {
    let mut pruned = PruneReport::default();
    if !cache.exists() {
        return Ok(pruned);
    }
    let lock_path = cache.join("lock");
    let lock = File::create(&lock_path).map_err(io_error("cannot create", &lock_path))?;
    let _lock = FileLock::try_exclusive(lock).map_err(|_| ImageError::CacheLocked)?;
    for entry in list(cache)? {
        let unused = Duration::from_secs(entry.unused_s);
        if entry.complete && (entry.in_use || unused < options.unused.max(MIN_UNUSED_AGE)) {
            continue;
        }
        if !options.dry_run && !remove(&entry)? {
            continue;
        }
        pruned.bytes += entry.bytes;
        pruned.removed.push(entry.name);
    }
    for name in [crate::Architecture::Riscv64, crate::Architecture::Amd64].map(crate::Architecture::apt_directory) {
        let apt = cache.join(name);
        if !options.downloads || !apt.exists() {
            continue;
        }
        pruned.bytes += disk_usage(&apt);
        pruned.removed.push(name.into());
        if !options.dry_run {
            fs::remove_dir_all(&apt).map_err(io_error("cannot remove", &apt))?;
        }
    }
    Ok(pruned)
}

/// Removes an image. Returns `false` if another process has started to use it.
fn remove(entry: &CacheEntry) -> Result<bool, ImageError> {
    let locks = match image_files(&entry.path) {
        Some(files) if entry.complete => match try_lock_all(&files) {
            Some(locks) => locks,
            None => return Ok(false),
        },
        _ => Vec::new(),
    };
    let hidden_path = entry.path.with_file_name(format!(".{}", entry.name));
    fs::rename(&entry.path, &hidden_path).map_err(io_error("cannot rename", &entry.path))?;
    let remove = if hidden_path.is_dir() { fs::remove_dir_all } else { fs::remove_file };
    remove(&hidden_path).map_err(io_error("cannot remove", &hidden_path))?;
    drop(locks);
    Ok(true)
}

/// Locks all files of an image. Returns `None` if one is in use.
fn try_lock_all(files: &[PathBuf]) -> Option<Vec<FileLock>> {
    files.iter().map(|path| FileLock::try_exclusive(File::open(path).ok()?).ok()).collect()
}

/// Returns the allocated bytes, because images are sparse.
fn disk_usage(path: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    let Ok(meta) = path.symlink_metadata() else { return 0 };
    let children_bytes: u64 = match fs::read_dir(path) {
        Ok(entries) if meta.is_dir() => entries.flatten().map(|entry| disk_usage(&entry.path())).sum(),
        _ => 0,
    };
    meta.blocks() * 512 + children_bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{FlockOperation, flock};

    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn image(cache: &Path, name: &str, age: Duration) -> Image {
        let dir = cache.join("images").join(name);
        fs::create_dir_all(&dir).expect("create the directory");
        let write_file = |file_name: &str| {
            fs::write(dir.join(file_name), vec![7; 8192]).expect("write the file");
            dir.join(file_name)
        };
        let image = Image {
            architecture: crate::Architecture::Riscv64,
            kernel: write_file("kernel"),
            initrd: write_file("initrd"),
            disk: write_file("disk.img"),
            command_line: String::new(),
            packages: vec!["redis_1_riscv64".into()],
        };
        let manifest = dir.join("manifest.json");
        fs::write(&manifest, serde_json::to_string(&image).expect("serialize the manifest"))
            .expect("write the manifest");
        let file = File::options().append(true).open(&manifest).expect("open the manifest");
        file.set_modified(SystemTime::now() - age).expect("set the mtime");
        image
    }

    fn names(cache: &Path) -> Vec<String> {
        list(cache).expect("list the cache").into_iter().map(|entry| entry.name).collect()
    }

    #[test]
    fn prune_skips_images_in_use() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let cache = dir.path();
        let used = image(cache, "used", 30 * DAY);
        let booted = image(cache, "booted", 30 * DAY);
        image(cache, "lately", Duration::from_secs(60));
        image(cache, "week", 6 * DAY);
        image(cache, "old", 8 * DAY);
        fs::create_dir_all(cache.join("images/half.new")).expect("create the directory");
        fs::create_dir_all(cache.join("roots")).expect("create the directory");
        let root = File::create(cache.join("roots/root.tar")).expect("create the archive");
        root.set_modified(SystemTime::now() - 8 * DAY).expect("set the mtime");
        flock(&root, FlockOperation::NonBlockingLockShared).expect("lock the archive");
        let disk = File::open(&used.disk).expect("open the disk");
        flock(&disk, FlockOperation::NonBlockingLockExclusive).expect("lock the disk");
        let kernel = File::open(&booted.kernel).expect("open the kernel");
        flock(&kernel, FlockOperation::NonBlockingLockShared).expect("lock the kernel");
        let all = PruneOptions { unused: Duration::ZERO, downloads: true, dry_run: false };
        let build_lock = File::create(cache.join("lock")).expect("create the lock file");
        let build_lock = FileLock::try_exclusive(build_lock).expect("lock the cache");
        assert!(matches!(prune(cache, all), Err(ImageError::CacheLocked)));
        drop(build_lock);
        let week = PruneOptions { unused: 7 * DAY, downloads: false, dry_run: true };
        let preview = prune(cache, week).expect("preview the pruning");
        assert_eq!((preview.removed, names(cache).len()), (vec!["half.new".to_owned(), "old".to_owned()], 7));
        let pruned = prune(cache, PruneOptions { dry_run: false, ..week }).expect("prune the cache");
        assert!(pruned.removed == ["half.new", "old"] && pruned.bytes >= 3 * 8192, "{pruned:?}");
        assert_eq!(prune(cache, all).expect("prune the cache").removed, ["week"]);
        assert_eq!(names(cache), ["booted", "lately", "root.tar", "used"]);
        drop([disk, kernel, root].map(FileLock));
        assert_eq!(prune(cache, all).expect("prune the cache").removed, ["booted", "root.tar", "used"]);
    }

    #[test]
    fn mark_used_resets_age() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        image(dir.path(), "old", 30 * DAY);
        assert!(list(dir.path()).expect("list the cache")[0].unused_s > 29 * 24 * 3600);
        mark_used(&dir.path().join("images/old/manifest.json"));
        assert!(list(dir.path()).expect("list the cache")[0].unused_s < 3600);
    }
}
