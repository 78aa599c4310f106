//! Builds Debian guest images without root, from unmodified packages that the host's apt fetches and
//! verifies.
//!
//! ```text
//!   sources  ─► apt (private state) ─► .deb files ─► staging tree ─► kernel, initrd, disk.img
//! ```
//!
//! No maintainer script runs on the host. Minimal guests (`assemble`) boot quickly, run no package scripts
//! and use the files in `guest/`. For the root file systems of native workloads (`root`), the packages
//! are installed inside a native workload.
//!
//! Every result is built under a temporary name and renamed when complete. An interrupted build reuses what
//! is already cached.

mod apt;
mod architecture;
mod assemble;
mod bootconfig;
pub mod cache;
mod config;
mod copy;
mod file_lock;
mod import;
mod initramfs;
mod libraries;
mod module;
pub mod oci;
mod plan;
mod root;
pub mod rootfs;
mod sources;
mod stage1;
mod stage2;
mod tools;
mod tree;

pub use architecture::Architecture;
pub use config::{ImageConfig, ImageHealthCheck};
pub use copy::copy_disk_image;
pub use import::{import, print_boot_files, resize};
pub use oci::{fuzz_image, fuzz_layer};
pub use root::{NativeConfig, NativeRunner, build_root};
pub use tools::{interrupt, is_interrupted};
pub use tree::{LayerTree, TreeError};

/// The single steps of a build. The tests of services in VMs install Debian with systemd from them.
pub mod stages {
    pub use crate::apt::{Apt, PackageSelection};
    pub use crate::assemble::{create_disk, extract_kernel, replace_image};
    pub use crate::initramfs::{busybox, write as write_initramfs};
    pub use crate::plan::plan;
    pub use crate::stage1::{
        REQUIRED_PACKAGES, control_of, fresh_staging, status_entry, unpack, unpack_required, write,
    };
    pub use crate::stage2::STEPS_SCRIPT;
}

use pollux_types::Hint;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// Increment this whenever the same options produce a different image.
const RECIPE_VERSION: u32 = 3;

/// Options for building a guest image.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct BuildOptions {
    /// The architecture of a VM. A root file system for native workloads is always amd64.
    #[serde(skip)]
    pub architecture: Architecture,
    /// Packages to install in addition to the base system.
    pub packages: Vec<String>,
    /// Size of the root disk in bytes.
    pub size_bytes: u64,
    /// Cache for images and downloads. `None` selects the user's cache directory.
    #[serde(skip)]
    pub cache_dir: Option<PathBuf>,
    /// A directory to copy over the root file system.
    #[serde(skip)]
    pub overlay: Option<PathBuf>,
    /// A Debian mirror, if the host's apt has no Debian source.
    pub mirror: Option<String>,
    /// The keyring for the mirror.
    pub keyring: Option<PathBuf>,
}

impl BuildOptions {
    /// Returns the cache directory as an absolute path, for use by child processes.
    ///
    /// Fails with `Io` if the path is empty, or is relative and the working directory cannot be determined.
    pub fn cache(&self) -> Result<PathBuf, ImageError> {
        let dir = self.cache_dir.clone().unwrap_or_else(default_cache);
        std::path::absolute(&dir).map_err(io_error("cannot resolve the cache directory", &dir))
    }

    /// Returns a digest of the overlay's names, modes and contents for a cache key, or an empty string without an overlay.
    fn overlay_digest(&self) -> Result<String, ImageError> {
        let Some(overlay) = &self.overlay else { return Ok(String::new()) };
        let mut listing = String::new();
        list_directory(overlay, &mut listing)?;
        Ok(pollux_fs::digest(listing.as_bytes()))
    }
}

impl Default for BuildOptions {
    fn default() -> Self {
        Self {
            architecture: Architecture::default(),
            packages: Vec::new(),
            size_bytes: 1 << 30,
            cache_dir: None,
            overlay: None,
            mirror: None,
            keyring: None,
        }
    }
}

/// A guest that is ready to start.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Image {
    #[serde(default)]
    pub architecture: Architecture,
    /// Linux `Image` or `bzImage`.
    pub kernel: PathBuf,
    /// Initial RAM disk.
    pub initrd: PathBuf,
    /// Root file system, ext4 in a raw image. Copy it ([`copy_disk_image`]) before a VM writes to it.
    pub disk: PathBuf,
    /// The kernel command line.
    pub command_line: String,
    /// Installed packages, as `name_version_architecture`.
    pub packages: Vec<String>,
}

/// Receives progress reports from a build.
pub trait Progress {
    /// Starts step `index` (from 1) of `total`.
    fn step(&mut self, name: &str, index: usize, total: usize);
    /// Reports progress within the current step.
    fn advance(&mut self, done: u64, total: u64);
    /// Reports an informational message.
    fn note(&mut self, text: &str) {
        let _ = text;
    }
    /// All steps are done.
    fn finish(&mut self);
}

/// Discards all reports.
impl Progress for () {
    fn step(&mut self, _name: &str, _index: usize, _total: usize) {}
    fn advance(&mut self, _done: u64, _total: u64) {}
    fn finish(&mut self) {}
}

/// An error from building or importing an image.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// A program is missing.
    #[error("{tool} is not installed")]
    MissingTool {
        /// The program.
        tool: &'static str,
        /// The Debian package that provides it.
        package: &'static str,
    },
    /// The host's apt has no Debian source.
    #[error("no Debian source is configured in this host's apt")]
    NoSource,
    /// The host runs Ubuntu, but its apt has no source for Ubuntu's archive.
    #[error("no source for Ubuntu {codename} is configured in this host's apt")]
    NoUbuntuSource {
        /// The host's release, such as `noble`.
        codename: String,
    },
    /// The archive keyring is missing.
    #[error("keyring {path} not found")]
    NoKeyring {
        /// The expected path.
        path: PathBuf,
    },
    /// The archive's signature is missing, bad, or made by a key that this host does not have.
    #[error("cannot verify the archive signature:\n{output}")]
    Signature {
        /// The last lines of apt's output.
        output: String,
    },
    /// Package installation inside the guest failed.
    #[error("cannot build the image: {context}\n{output}")]
    SecondStage {
        /// The cause.
        context: String,
        /// The guest's console log.
        log: PathBuf,
        /// The last lines of the log.
        output: String,
    },
    /// [`interrupt`] was called.
    #[error("interrupted; partial results were removed and downloads were kept")]
    Interrupted,
    /// An option or input file is invalid.
    #[error("{0}")]
    InvalidInput(String),
    /// A file cannot be used, and the user can correct that.
    #[error("{message}")]
    UnusableFile { message: String, hint: String },
    /// A build holds the cache lock.
    #[error("the cache is locked by a running build")]
    CacheLocked,
    /// The distribution has no such package.
    #[error("the package archive has no package {name} for this architecture")]
    NoPackage {
        /// The package name.
        name: String,
    },
    /// The packages do not fit on the root disk.
    #[error("the root disk is too small for the packages")]
    DiskTooSmall,
    /// The host's disk is full.
    #[error("{context}: no space left on this host's disk")]
    HostDiskFull {
        /// The failed operation.
        context: String,
    },
    /// A program failed.
    #[error("{context} failed:\n{output}")]
    CommandFailed {
        /// The failed operation.
        context: String,
        /// The last lines of the program's output.
        output: String,
    },
    /// A file could not be read or written.
    #[error("{context} {path}: {source}")]
    Io {
        /// The failed operation.
        context: &'static str,
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The packages lack an expected file.
    #[error("no {0} found; Debian's package layout may have changed")]
    Missing(&'static str),
    /// Ownership cannot be set without root.
    #[error("cannot make root the owner of the image's files: neither `unshare -r` nor `fakeroot` works")]
    Ownership,
}

impl Hint for ImageError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::MissingTool { package, .. } => {
                Some(format!("install the Debian package {package}, or supply your own image with --kernel and --disk"))
            }
            Self::NoSource => Some(
                "pass --mirror URI with a Debian mirror, and --keyring FILE from Debian 13's debian-archive-keyring"
                    .into(),
            ),
            Self::NoUbuntuSource { .. } => Some("add one, or pass --mirror URI with a Debian mirror".into()),
            Self::NoKeyring { .. } => Some(
                "install debian-archive-keyring (ubuntu-keyring for Ubuntu's packages), or pass --keyring FILE".into(),
            ),
            Self::Signature { .. } => Some(
                "if debian-archive-keyring is older than Debian 13 (trixie), update it or pass a newer --keyring \
                 FILE; for Ubuntu's packages, update ubuntu-keyring"
                    .into(),
            ),
            Self::SecondStage { log, .. } => Some(format!("see the full log in {}", log.display())),
            Self::CacheLocked => Some("retry when the build has finished".into()),
            Self::DiskTooSmall => Some("increase --size".into()),
            Self::HostDiskFull { .. } => Some("free some space and retry; downloads are kept".into()),
            Self::Ownership => Some("install fakeroot, or run as root".into()),
            Self::UnusableFile { hint, .. } => Some(hint.clone()),
            _ => None,
        }
    }
}

pub(crate) fn io_error<'a>(context: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> ImageError + 'a {
    move |source| ImageError::Io { context, path: path.into(), source }
}

/// Builds a minimal image, or returns it from the cache.
///
/// Fails if a tool, a package source or a package is missing, if a command or a file operation fails, or with
/// `Interrupted` after [`interrupt`]. A failure removes the partial image and keeps the downloads.
pub fn build(options: &BuildOptions, progress: &mut dyn Progress) -> Result<Image, ImageError> {
    let cache = options.cache()?;
    find_or_build(&cache, &cache_key(options)?, progress, |dir, progress| {
        let apt = apt::Apt::prepare(&cache, options, "", options.architecture)?;
        progress.step("updating package lists", 1, 5);
        apt.update()?;
        progress.step("downloading packages", 2, 5);
        let debs = apt.download_minimal_guest(options, progress)?;
        assemble::assemble(options, &debs, dir, progress)
    })
}

/// Returns the cached image named `cache_key`, building it if necessary.
fn find_or_build(
    cache: &Path,
    cache_key: &str,
    progress: &mut dyn Progress,
    build_image: impl FnOnce(&Path, &mut dyn Progress) -> Result<Image, ImageError>,
) -> Result<Image, ImageError> {
    let dir = cache.join("images").join(cache_key);
    if let Ok(image) = Image::open(&dir) {
        cache::mark_used(&dir.join("manifest.json"));
        progress.finish();
        return Ok(image);
    }
    tools::check_installed()?;
    fs::create_dir_all(cache).map_err(io_error("cannot create the cache directory", cache))?;
    // Check again under the lock, because another process may have built the image.
    let _lock = lock(cache, progress)?;
    if let Ok(image) = Image::open(&dir) {
        cache::mark_used(&dir.join("manifest.json"));
        progress.finish();
        return Ok(image);
    }
    let result = build_image(&dir, progress);
    progress.finish();
    result.map_err(|error| clean_up_failed_build(&dir, error))
}

/// Locks the directory `cache` until the returned file is dropped. Waits while another process has the lock.
///
/// Fails with `Io` if the lock file cannot be created or locked, and with `Interrupted` after [`interrupt`].
pub fn lock(cache: &Path, progress: &mut dyn Progress) -> Result<File, ImageError> {
    let path = cache.join("lock");
    let lock = File::create(&path).map_err(io_error("cannot create", &path))?;
    wait_for_lock(&lock, progress).map_err(|e| io_error("cannot lock", &path)(e.into()))?;
    if is_interrupted() { Err(ImageError::Interrupted) } else { Ok(lock) }
}

/// Waits for the cache lock, or until the build is interrupted.
fn wait_for_lock(lock: &File, progress: &mut dyn Progress) -> rustix::io::Result<()> {
    const POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(200);
    let mut notified = false;
    loop {
        match rustix::fs::flock(lock, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Err(rustix::io::Errno::WOULDBLOCK) if !is_interrupted() => {}
            Err(rustix::io::Errno::WOULDBLOCK) => return Ok(()),
            other => return other,
        }
        if !notified {
            progress.note("waiting for another command to release the cache");
            notified = true;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Removes the staging directory of a failed build, but keeps the log that `error` refers to.
fn clean_up_failed_build(dir: &Path, mut error: ImageError) -> ImageError {
    let staging = dir.with_extension("new");
    if is_interrupted() {
        error = ImageError::Interrupted;
    }
    if let ImageError::SecondStage { log, .. } = &mut error {
        let kept = dir.with_extension("log");
        if fs::rename(&*log, &kept).is_ok() {
            *log = kept;
        }
    }
    let _ = fs::remove_dir_all(staging);
    error
}

fn cache_key(options: &BuildOptions) -> Result<String, ImageError> {
    let description = serde_json::to_string(options).unwrap_or_default();
    let overlay = options.overlay_digest()?;
    let content = assemble::builtin_content(options.architecture);
    Ok(cache_name(
        sources::DEBIAN_SUITE,
        options.architecture,
        &format!("{RECIPE_VERSION} {description} {content} {overlay}"),
    ))
}

/// Derives a cache entry name from the image description `text`.
fn cache_name(suite: &str, architecture: Architecture, text: &str) -> String {
    let hash = text.bytes().fold(0xcbf2_9ce4_8422_2325u64, |h, b| (h ^ u64::from(b)).wrapping_mul(0x100_0000_01b3));
    format!("{suite}-{}-{hash:016x}", architecture.name())
}

/// Appends the names, modes and link targets of all files below `dir` to `listing`, with the digests of their contents.
fn list_directory(dir: &Path, listing: &mut String) -> Result<(), ImageError> {
    use std::os::unix::fs::MetadataExt;
    const CONTEXT: &str = "cannot read the overlay at";
    let names = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
    let names: std::collections::BTreeSet<_> = names.map_err(io_error(CONTEXT, dir))?;
    listing.push_str(&format!("{names:?}"));
    for path in names.iter().map(|name| dir.join(name)) {
        let meta = path.symlink_metadata().map_err(io_error(CONTEXT, &path))?;
        listing.push_str(&format!("{} {:?} ", meta.mode(), path.read_link().ok()));
        if meta.is_dir() {
            list_directory(&path, listing)?;
        } else if meta.is_file() {
            listing.push_str(&pollux_fs::file_digest(&path).map_err(io_error(CONTEXT, &path))?);
        }
    }
    Ok(())
}

/// Returns the default cache directory.
pub fn default_cache() -> PathBuf {
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache"));
    let base = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from).or_else(home);
    base.unwrap_or_else(std::env::temp_dir).join("pollux")
}

/// Writes an initramfs with the static `program` as init.
///
/// Fails with `Io` if `to` cannot be written, which may leave a part of it.
pub fn write_program_initramfs(to: &Path, program: &[u8]) -> Result<(), ImageError> {
    initramfs::write_program(to, program).map_err(io_error("cannot write", to))
}

impl Image {
    /// Opens the image in `dir`. Fails if it is incomplete.
    pub fn open(dir: &Path) -> Result<Self, ImageError> {
        let path = dir.join("manifest.json");
        let text = fs::read_to_string(&path).map_err(io_error("cannot read", &path))?;
        let mut image: Self = serde_json::from_str(&text).map_err(|e| io_error("cannot parse", &path)(e.into()))?;
        // Resolve the files relative to `dir`, so that an image can be moved or copied.
        for file in [&mut image.kernel, &mut image.initrd, &mut image.disk] {
            *file = dir.join(file.file_name().unwrap_or_default());
        }
        for file in [&image.kernel, &image.initrd, &image.disk] {
            File::open(file).map_err(io_error("cannot open", file))?;
        }
        Ok(image)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_change_key_and_empty_directory_is_no_image() {
        let other = BuildOptions { size_bytes: 2 << 30, ..BuildOptions::default() };
        assert_ne!(cache_key(&other).ok(), cache_key(&BuildOptions::default()).ok());
        let dir = tempfile::tempdir().expect("create a temporary directory");
        assert!(Image::open(dir.path()).is_err());
    }

    #[test]
    fn cache_key_depends_on_the_content_of_the_overlay() {
        use std::os::unix::fs::PermissionsExt;
        let key = |name: &str, text: &str, mode| {
            let dir = tempfile::tempdir().expect("create a temporary directory");
            let file = dir.path().join("etc").join(name);
            fs::create_dir(dir.path().join("etc")).expect("create the directory");
            fs::write(&file, text).expect("write the file");
            fs::set_permissions(file, fs::Permissions::from_mode(mode)).expect("set the mode");
            cache_key(&BuildOptions { overlay: Some(dir.path().into()), ..BuildOptions::default() }).expect("read")
        };
        let first = key("motd", "hello", 0o644);
        assert_eq!(key("motd", "hello", 0o644), first);
        for other in [key("issue", "hello", 0o644), key("motd", "hallo", 0o644), key("motd", "hello", 0o755)] {
            assert_ne!(other, first);
        }
        let missing = cache_key(&BuildOptions { overlay: Some("/missing".into()), ..BuildOptions::default() });
        assert!(missing.expect_err("the overlay is missing").to_string().contains("/missing"));
    }

    #[test]
    fn moved_image_opens() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let old_dir = dir.path().join("a");
        let new_dir = dir.path().join("b");
        fs::create_dir(&old_dir).expect("create the directory");
        for name in ["kernel", "initrd", "disk.img"] {
            fs::write(old_dir.join(name), "").expect("write the file");
        }
        let image = Image {
            architecture: Architecture::Amd64,
            kernel: old_dir.join("kernel"),
            initrd: old_dir.join("initrd"),
            disk: old_dir.join("disk.img"),
            command_line: "quiet".into(),
            packages: Vec::new(),
        };
        fs::write(old_dir.join("manifest.json"), serde_json::to_string(&image).expect("serialize the manifest"))
            .expect("write the manifest");
        assert_eq!(Image::open(&old_dir).expect("open the image"), image);
        fs::rename(&old_dir, &new_dir).expect("move the image");
        assert_eq!(Image::open(&new_dir).expect("open the moved image").disk, new_dir.join("disk.img"));
        fs::remove_file(new_dir.join("initrd")).expect("remove the initrd");
        assert!(Image::open(&new_dir).is_err(), "the initrd is missing");
    }
}
