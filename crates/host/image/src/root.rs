//! A root file system for programs without a kernel (`pollux run`), as an archive: Debian's amd64 packages, unpacked,
//! or a container image.
//!
//! No script of a package is run: what a service's installation would make (users, folders) is there as far as
//! `assemble::furnish` makes it.

use crate::libraries;
use crate::tools::{self, command, run};
use crate::words::Words;
use crate::{
    BuildOptions, ImageError, OciError, Progress, apt, assemble, cache, io_error, lock, name_for, oci,
};
use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

/// Changes whenever the same packages give another archive.
const RECIPE: u32 = 2;
const ARCHITECTURE: &str = "amd64";
/// As much of an archive has what it says of itself.
const FIRST_BYTES: u64 = 2 << 20;
/// What every root has, and what that depends on.
const BASE: [&str; 6] = ["base-files", "base-passwd", "bash", "coreutils", "dash", "libc-bin"];
/// What even the smallest root has.
const LOADER: &str = "usr/lib64/ld-linux-x86-64.so.2";
const ALWAYS: [&str; 9] = ["bin", "sbin", "lib", "lib64", "etc", "tmp", "var", "usr/lib/locale", LOADER];

/// Builds the archive with the packages of `options`, or finds it in the cache.
pub fn build_root(options: &BuildOptions, progress: &mut dyn Progress) -> Result<PathBuf, ImageError> {
    build_root_of(options, &[], progress)
}

/// The same with `only` these programs, files and folders, if any are named, and what the programs need to begin. Each new backup
/// is sent the archive, so its size is time without protection.
pub fn build_root_of(
    options: &BuildOptions,
    only: &[String],
    progress: &mut dyn Progress,
) -> Result<PathBuf, ImageError> {
    let cache = options.cache()?;
    let folder = cache.join("roots");
    let name = name_for(ARCHITECTURE, &format!("{RECIPE} {}", [&options.packages, only].concat().join(" ")));
    let archive = folder.join(name).with_extension("tar");
    if archive.is_file() {
        cache::mark_used(&archive);
        progress.finish();
        return Ok(archive);
    }
    tools::check()?;
    fs::create_dir_all(&folder).map_err(io_error("cannot make", &folder))?;
    let _lock = lock(&cache, progress)?;
    let staging = archive.with_extension("new");
    let made = match archive.is_file() {
        true => Ok(()),
        false => make(options, only, &cache, &staging, &archive, progress),
    };
    progress.finish();
    let _ = fs::remove_dir_all(&staging);
    made.map(|()| archive)
}

fn make(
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
    fs::create_dir_all(&root).map_err(io_error("cannot make", &root))?;
    let apt = apt::Apt::prepare(&cache.join("apt-amd64"), options, "", ARCHITECTURE)?;
    progress.step("asking Debian's archive for its packages", 1, 4);
    apt.update()?;
    progress.step("downloading packages", 2, 4);
    let wanted: Vec<&str> = BASE.into_iter().chain(options.packages.iter().map(String::as_str)).collect();
    let debs = apt.select(&wanted, false, progress)?.debs;
    progress.step("unpacking packages", 3, 4);
    assemble::merge_usr(&root, &["bin", "sbin", "lib", "lib64"])?;
    for (index, (name, deb)) in debs.iter().enumerate() {
        progress.advance(index as u64, debs.len() as u64);
        run(&format!("unpacking {name}"), command("dpkg-deb").arg("-x").arg(deb).arg(&root))?;
    }
    assemble::furnish(&root)?;
    let (zone, link) = (Path::new("usr/share/zoneinfo/Etc/UTC"), root.join("etc/localtime"));
    if root.join(zone).exists() && !link.is_symlink() {
        // tzdata's script would make it. PostgreSQL cannot list time zones without it.
        std::os::unix::fs::symlink(Path::new("/").join(zone), &link)
            .map_err(io_error("cannot make", &link))?;
    }
    progress.step("packing the root file system", 4, 4);
    let packed = staging.join("root.tar");
    let names = kept(&root, only)?;
    fs::File::create(&packed)
        .and_then(|file| crate::rootfs::pack_as_root(&root, &names, std::io::BufWriter::new(file)))
        .map_err(io_error("cannot write", &packed))?;
    fs::rename(&packed, archive).map_err(io_error("cannot rename to", archive))
}

/// What of `root` goes into the archive.
fn kept(root: &Path, only: &[String]) -> Result<BTreeSet<PathBuf>, ImageError> {
    if only.is_empty() {
        return Ok([".".into()].into());
    }
    let root = root.canonicalize().map_err(io_error("cannot find", root))?;
    let directories = libraries::DEFAULT_DIRECTORIES.map(PathBuf::from);
    let mut wanted = Vec::new();
    for name in ALWAYS.into_iter().chain(only.iter().map(|name| name.trim_start_matches('/'))) {
        wanted.push(root.join(name));
        let needed = libraries::needed_by(&root, &Path::new("/").join(name), &directories);
        wanted.extend(needed.into_iter().map(|file| file.host));
    }
    let mut kept = BTreeSet::new();
    while let Some(path) = wanted.pop() {
        let real = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
        let found = real().filter(|real| real.symlink_metadata().is_ok());
        let Some(name) = found.as_ref().and_then(|real| real.strip_prefix(&root).ok()) else {
            let name = Path::new("/").join(path.strip_prefix(&root).unwrap_or(&path));
            return Err(io_error("--only: the packages do not have", &name)(
                std::io::ErrorKind::NotFound.into(),
            ));
        };
        // `/bin` and its like stay links alone.
        if kept.insert(name.to_owned())
            && name.iter().count() > 1
            && let Ok(target) = path.read_link()
        {
            wanted.push(
                target
                    .strip_prefix("/")
                    .map_or_else(|_| path.with_file_name(&target), |rest| root.join(rest)),
            );
        }
    }
    Ok(kept)
}

/// Makes the archive of the container image at `path`, a file or a folder, or finds it in the cache; also says what runs
/// in it.
pub fn import_container(
    path: &Path,
    options: &BuildOptions,
    progress: &mut dyn Progress,
) -> Result<(PathBuf, Words), ImageError> {
    let refused = |why| ImageError::Container { path: path.to_owned(), why };
    let cache = options.cache()?;
    let folder = cache.join("roots");
    fs::create_dir_all(&folder).map_err(io_error("cannot make", &folder))?;
    let scratch = || tempfile::tempfile_in(&folder);
    let mut source = oci::open(path, scratch).map_err(refused)?;
    let name = format!("container-{RECIPE}-{}", oci::identity(&mut source).map_err(refused)?);
    let archive = folder.join(name).with_extension("tar");
    if let Ok(mut file) = fs::File::open(&archive) {
        // Its first entries are all that is wanted.
        let mut first = Vec::new();
        let read = file.by_ref().take(FIRST_BYTES).read_to_end(&mut first);
        read.map_err(io_error("cannot read", &archive))?;
        cache::mark_used(&archive);
        return Ok((archive, Words::of(&first)));
    }
    let _lock = lock(&cache, progress)?;
    progress.step("laying the container image's layers over each other", 1, 1);
    let converted = pollux_fs::replace_with(&archive, 0o600, |file| {
        oci::convert(&mut source, scratch, std::io::BufWriter::new(file)).map_err(std::io::Error::other)
    });
    progress.finish();
    let config = converted.map_err(|error| refused(error.downcast().unwrap_or_else(OciError::Io)))?;
    Ok((archive, config))
}
