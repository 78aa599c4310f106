//! Root file system archives for sandboxed processes (native workloads), built from Debian's amd64 packages.
//!
//! No package scripts run. The archive has only the users and directories that `assemble::create_base_files` adds.

use crate::libraries;
use crate::tools::{self, command, run};
use crate::{BuildOptions, ImageError, Progress, apt, assemble, cache, cache_name_for, io_error, lock};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Increment this whenever the same packages produce a different archive.
const RECIPE_VERSION: u32 = 2;
const ARCHITECTURE: &str = "amd64";
/// Included in every root file system, with their dependencies.
const BASE_PACKAGES: [&str; 6] = ["base-files", "base-passwd", "bash", "coreutils", "dash", "libc-bin"];
/// The dynamic linker, which even a minimal subset includes.
const LOADER: &str = "usr/lib64/ld-linux-x86-64.so.2";
const ESSENTIAL_PATHS: [&str; 9] = ["bin", "sbin", "lib", "lib64", "etc", "tmp", "var", "usr/lib/locale", LOADER];

/// Builds the archive with the packages of `options`, or finds it in the cache.
pub fn build_root(options: &BuildOptions, progress: &mut dyn Progress) -> Result<PathBuf, ImageError> {
    build_root_subset(options, &[], progress)
}

/// Like [`build_root`], but if `only` is not empty, includes just those paths and their libraries. Every
/// replica holds the archive in memory.
pub fn build_root_subset(
    options: &BuildOptions,
    only: &[String],
    progress: &mut dyn Progress,
) -> Result<PathBuf, ImageError> {
    let cache = options.cache()?;
    let dir = cache.join("roots");
    let name =
        cache_name_for(ARCHITECTURE, &format!("{RECIPE_VERSION} {}", [&options.packages, only].concat().join(" ")));
    let archive = dir.join(name).with_extension("tar");
    if archive.is_file() {
        cache::mark_used(&archive);
        progress.finish();
        return Ok(archive);
    }
    tools::check_installed()?;
    fs::create_dir_all(&dir).map_err(io_error("cannot create", &dir))?;
    let _lock = lock(&cache, progress)?;
    let staging = archive.with_extension("new");
    let result = match archive.is_file() {
        true => Ok(()),
        false => build_archive(options, only, &cache, &staging, &archive, progress),
    };
    progress.finish();
    let _ = fs::remove_dir_all(&staging);
    result.map(|()| archive)
}

fn build_archive(
    options: &BuildOptions,
    only: &[String],
    cache: &Path,
    staging: &Path,
    archive: &Path,
    progress: &mut dyn Progress,
) -> Result<(), ImageError> {
    let root = staging.join("root");
    if staging.exists() {
        fs::remove_dir_all(staging).map_err(io_error("cannot clear", staging))?;
    }
    fs::create_dir_all(&root).map_err(io_error("cannot create", &root))?;
    let apt = apt::Apt::prepare(&cache.join("apt-amd64"), options, "", ARCHITECTURE)?;
    progress.step("updating package lists", 1, 4);
    apt.update()?;
    progress.step("downloading packages", 2, 4);
    let wanted: Vec<&str> = BASE_PACKAGES.into_iter().chain(options.packages.iter().map(String::as_str)).collect();
    let debs = apt.download_with_dependencies(&wanted, false, progress)?.debs;
    progress.step("unpacking packages", 3, 4);
    assemble::merge_usr(&root, &["bin", "sbin", "lib", "lib64"])?;
    for (index, (name, deb)) in debs.iter().enumerate() {
        progress.advance(index as u64, debs.len() as u64);
        run(&format!("unpacking {name}"), command("dpkg-deb").arg("-x").arg(deb).arg(&root))?;
    }
    assemble::create_base_files(&root)?;
    let (zone, link) = (Path::new("usr/share/zoneinfo/Etc/UTC"), root.join("etc/localtime"));
    if root.join(zone).exists() && !link.is_symlink() {
        // tzdata's script would create this link. PostgreSQL cannot list time zones without it.
        std::os::unix::fs::symlink(Path::new("/").join(zone), &link).map_err(io_error("cannot create", &link))?;
    }
    progress.step("archiving the root file system", 4, 4);
    let packed = staging.join("root.tar");
    let paths = selected_paths(&root, only)?;
    fs::File::create(&packed)
        .and_then(|file| crate::rootfs::pack_as_root(&root, &paths, std::io::BufWriter::new(file)))
        .map_err(io_error("cannot write", &packed))?;
    fs::rename(&packed, archive).map_err(io_error("cannot rename to", archive))
}

/// Returns the paths under `root` to include in the archive.
fn selected_paths(root: &Path, only: &[String]) -> Result<BTreeSet<PathBuf>, ImageError> {
    if only.is_empty() {
        return Ok([".".into()].into());
    }
    let root = root.canonicalize().map_err(io_error("cannot find", root))?;
    let directories = libraries::DEFAULT_DIRECTORIES.map(PathBuf::from);
    let mut wanted = Vec::new();
    for name in ESSENTIAL_PATHS.into_iter().chain(only.iter().map(|name| name.trim_start_matches('/'))) {
        wanted.push(root.join(name));
        let needed = libraries::needed_by(&root, &Path::new("/").join(name), &directories);
        wanted.extend(needed.into_iter().map(|file| file.host));
    }
    let mut selected_paths = BTreeSet::new();
    while let Some(path) = wanted.pop() {
        let real = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
        let found = real().filter(|real| real.symlink_metadata().is_ok());
        let Some(name) = found.as_ref().and_then(|real| real.strip_prefix(&root).ok()) else {
            let name = Path::new("/").join(path.strip_prefix(&root).unwrap_or(&path));
            return Err(io_error("--only: the packages do not contain", &name)(std::io::ErrorKind::NotFound.into()));
        };
        // Follow symlinks, except top-level ones such as `/bin`.
        if selected_paths.insert(name.to_owned())
            && name.iter().count() > 1
            && let Ok(target) = path.read_link()
        {
            wanted.push(target.strip_prefix("/").map_or_else(|_| path.with_file_name(&target), |rest| root.join(rest)));
        }
    }
    Ok(selected_paths)
}
