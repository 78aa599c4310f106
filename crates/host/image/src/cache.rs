//! The cache of images: what is in it, and how it is made smaller.
//!
//! Invariant: what is in use stays: nothing is removed while a build runs, nor an image that a process holds (its disk
//! or its boot files are locked), nor one that was asked for within [`RECENT`]. An image loses its name before its
//! files, so that nobody finds half of one.

use crate::held::Held;
use crate::{Image, ImageError, io_error};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// An image that was asked for so lately is about to be used, whatever else is said.
pub const RECENT: Duration = Duration::from_secs(3600);

/// An image in the cache, or the root file system of programs without a kernel, which is one file.
#[derive(Clone, Debug, serde::Serialize)]
pub struct Entry {
    /// Its name: that of its folder or file.
    pub name: String,
    /// Where it is.
    pub folder: PathBuf,
    /// Bytes that it takes on the host's disk.
    pub bytes: u64,
    /// Seconds since it was last built or asked for.
    pub unused_s: u64,
    /// Whether a process uses it.
    pub in_use: bool,
    /// Whether it is whole: a build that was interrupted leaves one that is not.
    pub whole: bool,
    /// How many packages are in it, if it says so.
    pub packages: usize,
}

/// What [`prune`] may remove.
#[derive(Clone, Copy, Debug)]
pub struct Prune {
    /// Images that nobody has asked for in this time.
    pub unused: Duration,
    /// Package lists and downloaded packages, too.
    pub downloads: bool,
    /// Only say what would be removed.
    pub dry_run: bool,
}

/// What was removed.
#[derive(Clone, Debug, Default)]
pub struct Pruned {
    /// Names of images, and of folders with downloads.
    pub removed: Vec<String>,
    /// Bytes that they took.
    pub bytes: u64,
}

/// The images in `cache`, by name.
pub fn list(cache: &Path) -> Result<Vec<Entry>, ImageError> {
    let mut found = Vec::new();
    for (name, has_files) in [("images", false), ("roots", true)] {
        let images = cache.join(name);
        if !images.exists() {
            continue;
        }
        for entry in fs::read_dir(&images).map_err(io_error("cannot read", &images))? {
            let place = entry.map_err(io_error("cannot read", &images))?.path();
            if has_files || place.is_dir() {
                found.push(look_at(place));
            }
        }
    }
    found.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(found)
}

fn look_at(folder: PathBuf) -> Entry {
    let name = folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
    // What is being made, or being removed, has another name than an image.
    let is_named = !name.starts_with('.') && folder.extension().is_none_or(|_| folder.is_file());
    let image = Image::open(&folder).ok().filter(|_| is_named);
    let parts = parts(&folder).filter(|_| is_named);
    let marked = [folder.join("manifest.json"), folder.clone()];
    let used = marked.iter().find_map(|path| path.metadata().and_then(|meta| meta.modified()).ok());
    let unused = used.and_then(|used| SystemTime::now().duration_since(used).ok()).unwrap_or_default();
    Entry {
        name,
        bytes: size_of(&folder),
        unused_s: unused.as_secs(),
        in_use: parts.as_ref().is_some_and(|parts| hold(parts).is_none()),
        whole: parts.is_some(),
        packages: image.map_or(0, |image| image.packages.len()),
        folder,
    }
}

/// Says that an image has been asked for: its manifest, or the one file that it is.
pub(crate) fn mark_used(file: &Path) {
    // A cache that may only be read is never pruned from here, either.
    let file = File::options().append(true).open(file);
    let _ = file.and_then(|file| file.set_modified(SystemTime::now()));
}

/// The files of an image that is whole.
fn parts(place: &Path) -> Option<Vec<PathBuf>> {
    if place.is_file() {
        return Some(vec![place.to_owned()]);
    }
    Image::open(place).ok().map(|image| vec![image.kernel, image.initrd, image.disk])
}

/// Removes what `what` names and nobody uses.
pub fn prune(cache: &Path, what: Prune) -> Result<Pruned, ImageError> {
    let mut pruned = Pruned::default();
    if !cache.exists() {
        return Ok(pruned);
    }
    let lock_path = cache.join("lock");
    let lock = File::create(&lock_path).map_err(io_error("cannot create", &lock_path))?;
    let _lock = Held::alone(lock).map_err(|_| ImageError::Building)?;
    for entry in list(cache)? {
        let unused = Duration::from_secs(entry.unused_s);
        if entry.whole && (entry.in_use || unused < what.unused.max(RECENT)) {
            continue;
        }
        if !what.dry_run && !remove(&entry)? {
            continue;
        }
        pruned.bytes += entry.bytes;
        pruned.removed.push(entry.name);
    }
    for name in ["apt", "apt-amd64"] {
        let apt = cache.join(name);
        if !what.downloads || !apt.exists() {
            continue;
        }
        pruned.bytes += size_of(&apt);
        pruned.removed.push(name.into());
        if !what.dry_run {
            fs::remove_dir_all(&apt).map_err(io_error("cannot remove", &apt))?;
        }
    }
    Ok(pruned)
}

/// Removes an image, unless somebody has begun to use it. False: it stays.
fn remove(entry: &Entry) -> Result<bool, ImageError> {
    let held = match parts(&entry.folder).filter(|_| entry.whole) {
        Some(parts) => match hold(&parts) {
            Some(held) => held,
            None => return Ok(false),
        },
        None => Vec::new(),
    };
    let nameless = entry.folder.with_file_name(format!(".{}", entry.name));
    fs::rename(&entry.folder, &nameless).map_err(io_error("cannot rename", &entry.folder))?;
    let remove = if nameless.is_dir() { fs::remove_dir_all } else { fs::remove_file };
    remove(&nameless).map_err(io_error("cannot remove", &nameless))?;
    drop(held);
    Ok(true)
}

/// Locks an image's files, as whoever uses them does; `None` if somebody does.
fn hold(parts: &[PathBuf]) -> Option<Vec<Held>> {
    parts.iter().map(|path| Held::alone(File::open(path).ok()?).ok()).collect()
}

/// Bytes on the host's disk: images are sparse.
fn size_of(path: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    let Ok(meta) = path.symlink_metadata() else { return 0 };
    let inside: u64 = match fs::read_dir(path) {
        Ok(entries) if meta.is_dir() => entries.flatten().map(|entry| size_of(&entry.path())).sum(),
        _ => 0,
    };
    meta.blocks() * 512 + inside
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{FlockOperation, flock};

    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn image(cache: &Path, name: &str, age: Duration) -> Image {
        let folder = cache.join("images").join(name);
        fs::create_dir_all(&folder).expect("room");
        let part = |part: &str| {
            fs::write(folder.join(part), vec![7; 8192]).expect("room");
            folder.join(part)
        };
        let image = Image {
            kernel: part("kernel"),
            initrd: part("initrd"),
            disk: part("disk.img"),
            command_line: String::new(),
            packages: vec!["redis_1_riscv64".into()],
        };
        let manifest = folder.join("manifest.json");
        fs::write(&manifest, serde_json::to_string(&image).expect("plain")).expect("room");
        let file = File::options().append(true).open(&manifest).expect("there");
        file.set_modified(SystemTime::now() - age).expect("ours");
        image
    }

    fn names(cache: &Path) -> Vec<String> {
        list(cache).expect("readable").into_iter().map(|entry| entry.name).collect()
    }

    #[test]
    fn what_a_build_or_a_vm_uses_is_never_pruned() {
        let folder = tempfile::tempdir().expect("a folder");
        let cache = folder.path();
        let used = image(cache, "used", 30 * DAY);
        let booted = image(cache, "booted", 30 * DAY);
        image(cache, "lately", Duration::from_secs(60));
        image(cache, "week", 6 * DAY);
        image(cache, "old", 8 * DAY);
        fs::create_dir_all(cache.join("images/half.new")).expect("room");
        fs::create_dir_all(cache.join("roots")).expect("room");
        let root = File::create(cache.join("roots/root.tar")).expect("room");
        root.set_modified(SystemTime::now() - 8 * DAY).expect("ours");
        flock(&root, FlockOperation::NonBlockingLockShared).expect("free");
        let disk = File::open(&used.disk).expect("there");
        flock(&disk, FlockOperation::NonBlockingLockExclusive).expect("free");
        let kernel = File::open(&booted.kernel).expect("there");
        flock(&kernel, FlockOperation::NonBlockingLockShared).expect("free");
        let all = Prune { unused: Duration::ZERO, downloads: true, dry_run: false };
        let building = File::create(cache.join("lock")).expect("room");
        let building = Held::alone(building).expect("free");
        assert!(matches!(prune(cache, all), Err(ImageError::Building)));
        drop(building);
        let week = Prune { unused: 7 * DAY, downloads: false, dry_run: true };
        let would = prune(cache, week).expect("no failure");
        assert_eq!((would.removed, names(cache).len()), (vec!["half.new".to_owned(), "old".to_owned()], 7));
        let pruned = prune(cache, Prune { dry_run: false, ..week }).expect("no failure");
        assert!(pruned.removed == ["half.new", "old"] && pruned.bytes >= 3 * 8192, "{pruned:?}");
        assert_eq!(prune(cache, all).expect("no failure").removed, ["week"]);
        assert_eq!(names(cache), ["booted", "lately", "root.tar", "used"]);
        drop([disk, kernel, root].map(Held));
        assert_eq!(prune(cache, all).expect("no failure").removed, ["booted", "root.tar", "used"]);
    }

    #[test]
    fn an_image_that_is_asked_for_counts_as_used() {
        let folder = tempfile::tempdir().expect("a folder");
        image(folder.path(), "old", 30 * DAY);
        assert!(list(folder.path()).expect("readable")[0].unused_s > 29 * 24 * 3600);
        mark_used(&folder.path().join("images/old/manifest.json"));
        assert!(list(folder.path()).expect("readable")[0].unused_s < 3600);
    }
}
