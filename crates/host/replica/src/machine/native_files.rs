//! Opens the boot files of a native workload, and packs those that are directories or programs of the host.

use super::interface::{MAX_BOOT_FILE_BYTES, keep_locked};
use anyhow::{Context, Result};
use pollux_api::spec::{Container, Native, Secret};
use pollux_api::{Error, ErrorCode};
use pollux_image::rootfs;
use pollux_native::Image;
use pollux_native::runner::RunnerStore;
use pollux_storage::volume;
use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

const MAX_SECRET_BYTES: u64 = 1 << 20;

/// What [`pack_roots`] has packed and [`open_rootfs`] has not taken yet, by the path of the directory or the program.
static PACKED_ROOTS: Mutex<Vec<(PathBuf, Result<Arc<Image>>)>> = Mutex::new(Vec::new());

/// Packs the root file systems that are directories or programs of the host. A confined process could read neither a
/// program's libraries nor the files of other users. [`open_rootfs`] returns the errors.
pub(super) fn pack_roots(native: &Native) {
    let mut packed = PACKED_ROOTS.lock().unwrap_or_else(PoisonError::into_inner);
    let mut directories = Vec::new();
    for container in native.all_containers() {
        if let Some(path) = container.rootfs {
            // Such containers share one root.
            let root = (path.clone(), container.overlay);
            if path.is_dir() && !directories.contains(&root) {
                directories.push(root);
                packed.push((path.clone(), pack_now(&path)));
            }
        } else if let Some(path) =
            container.entrypoint.iter().chain(&container.command).next().and_then(|name| find_program(name))
        {
            packed.push((path.clone(), pack_now(&path)));
        }
    }
}

fn pack_now(path: &Path) -> Result<Arc<Image>> {
    let archive = if path.is_dir() { rootfs::pack_directory(path)? } else { rootfs::pack_program(path)? };
    Ok(Image::copy(&archive[..])?)
}

/// Returns the archive of a directory, or of a program with its libraries.
fn pack(path: &Path) -> Result<Arc<Image>> {
    let mut packed = PACKED_ROOTS.lock().unwrap_or_else(PoisonError::into_inner);
    match packed.iter().position(|(source, _)| source == path) {
        Some(index) => packed.remove(index).1,
        None => {
            drop(packed);
            pack_now(path)
        }
    }
}

/// Replaces each directory and host program of `native` by a regular file in `directory`, and drops the source of each
/// volume whose image does not exist. A relative path names a file that the cluster already has.
pub(super) fn pack_files(native: &mut Native, directory: &Path) -> Result<()> {
    let is_local_directory = |path: &Path| path.is_absolute() && path.is_dir();
    let mut containers = native.all_containers();
    let mut packed_roots = BTreeMap::<PathBuf, PathBuf>::new();
    for (index, container) in containers.iter_mut().enumerate() {
        let needs_root = match &container.rootfs {
            Some(path) => is_local_directory(path),
            None => !container.entrypoint.is_empty() || !container.command.is_empty(),
        };
        if let Some(archive) = container.rootfs.as_ref().and_then(|path| packed_roots.get(path)) {
            container.rootfs = Some(archive.clone());
        } else if needs_root {
            let root = open_rootfs(container)?;
            let archive = write_private_file(directory.join(format!("rootfs{index}.tar")), (*root).as_ref())?;
            if let Some(path) = container.rootfs.take() {
                packed_roots.insert(path, archive.clone());
            }
            container.rootfs = Some(archive);
        }
        if let Some(overlay) = &mut container.overlay
            && is_local_directory(overlay)
        {
            let archive = rootfs::pack_directory(overlay)?;
            *overlay = write_private_file(directory.join(format!("overlay{index}.tar")), &archive)?;
        }
        for secret in container.secrets.iter().filter(|secret| secret.source.is_absolute()) {
            // Report a secret that is too large before it is sent.
            read_secret(secret)?;
        }
    }
    native.set_containers(containers);
    for volume in native.volumes.iter_mut().filter(|volume| volume.source.is_absolute()) {
        let image = &volume.source;
        if image.exists() {
            volume::Volume::open(image)?;
        } else {
            let has_parent = image.parent().is_some_and(Path::is_dir);
            if !has_parent {
                let message = format!("cannot find the volume {image:?}");
                let error = Error::new(ErrorCode::Failed, message);
                return Err(error.hint("for a new volume, name an existing directory").into());
            }
            volume.source = PathBuf::new();
        }
    }
    Ok(())
}

/// Opens and locks a boot file. One in the daemon's directory or in the user's image cache never changes, and is mapped.
/// Any other is copied, because its owner may overwrite it while the workload runs.
pub(super) fn open_boot_image(path: &Path, description: &str) -> Result<Arc<Image>> {
    let (file, len) = pollux_io::files::open(path, description, MAX_BOOT_FILE_BYTES)?;
    let stores = [RunnerStore::get().host_dir(), &pollux_image::default_cache()].map(Path::canonicalize);
    let is_stored = path.canonicalize().is_ok_and(|path| stores.iter().flatten().any(|store| path.starts_with(store)));
    let image = if is_stored { file.try_clone().and_then(Image::map) } else { Image::copy((&file).take(len)) };
    keep_locked(file);
    image.with_context(|| format!("cannot read the {description} {}", path.display()))
}

fn write_private_file(path: PathBuf, bytes: &[u8]) -> Result<PathBuf> {
    pollux_fs::replace(&path, 0o600, bytes).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path)
}

pub(super) fn read_secret(secret: &Secret) -> Result<Vec<u8>> {
    pollux_io::files::read_file(&secret.source, "secret", MAX_SECRET_BYTES)
}

/// Returns the root file system as a tar archive. Without `rootfs`, sets the program to its absolute path on the host.
pub(super) fn open_rootfs(container: &mut Container) -> Result<Arc<Image>> {
    match &container.rootfs {
        Some(path) if path.is_dir() => pack(path),
        Some(path) => open_boot_image(path, "root file system"),
        None => {
            let program =
                container.entrypoint.iter_mut().chain(&mut container.command).next().ok_or_else(no_program)?;
            let path = find_program(program).ok_or_else(|| {
                let message = format!("cannot find the program {program}");
                let hint = "use --rootfs to name the directory or archive that contains it";
                Error::new(ErrorCode::Failed, message).hint(hint)
            })?;
            *program = path.to_str().context("the program's path is not UTF-8")?.into();
            pack(&path)
        }
    }
}

/// Finds a program as a shell does. Resolves symbolic links in its directory path, because the archive will
/// not contain them.
fn find_program(name: &str) -> Option<PathBuf> {
    let search = if name.contains('/') { None } else { std::env::var_os("PATH") };
    let directories = search.map_or_else(|| vec![".".into()], |path| std::env::split_paths(&path).collect());
    let path = directories.iter().map(|directory| directory.join(name)).find(|path| path.is_file())?;
    Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
}

pub(super) fn no_program() -> Error {
    Error::new(ErrorCode::Failed, "no program to run").hint("name one after `--`, or as `command` in the specification")
}
