//! The files of the guests that the demo and `pollux-lab` start: a Debian image from the cache or from the
//! user, or the built-in guest.

use crate::progress::ProgressDisplay;
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_api::{ByteSize, Interval};
use pollux_image::{BuildOptions, Image};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The flags that select and size the guest.
#[derive(Args, Clone, Debug)]
pub struct GuestSource {
    /// RAM of the guest
    #[arg(long, default_value = "512M")]
    pub memory: ByteSize,
    /// How long the guest may take to respond after its start
    #[arg(long, default_value = "3m", value_name = "DURATION")]
    pub start_timeout: Interval,
    /// Where images are kept [default: the user's cache directory]
    #[arg(long, value_name = "DIR")]
    pub cache: Option<PathBuf>,
    /// Use this kernel, --initrd and --disk (with redis on port 6379) and build nothing
    #[arg(long, value_name = "FILE", requires = "disk")]
    pub kernel: Option<PathBuf>,
    /// Initial RAM disk to go with --kernel
    #[arg(long, value_name = "FILE", requires = "kernel")]
    pub initrd: Option<PathBuf>,
    /// Raw disk image to go with --kernel; it is copied, not changed
    #[arg(long, value_name = "FILE", requires = "kernel")]
    pub disk: Option<PathBuf>,
    /// Kernel command line to go with --kernel
    #[arg(long, value_name = "TEXT", default_value = "console=ttyS0 root=/dev/vda rw quiet")]
    pub append: String,
}

/// The flags for an experiment that builds its own Debian image.
#[derive(Args, Clone, Debug)]
pub struct DebianSource {
    /// Where images are kept [default: the user's cache directory]
    #[arg(long, value_name = "DIR")]
    pub cache: Option<PathBuf>,
    /// A Debian mirror, for hosts whose apt has no Debian source
    #[arg(long, value_name = "URI")]
    pub mirror: Option<String>,
    /// The keyring that the mirror's signatures are checked with
    #[arg(long, value_name = "FILE")]
    pub keyring: Option<PathBuf>,
}

/// A file that is added to a Debian image: its path, content and mode.
pub type OverlayFile = (&'static str, &'static [u8], u32);

impl DebianSource {
    fn build_options(&self, packages: &[&str]) -> BuildOptions {
        BuildOptions {
            packages: packages.iter().copied().map(str::to_owned).collect(),
            cache_dir: self.cache.clone(),
            mirror: self.mirror.clone(),
            keyring: self.keyring.clone(),
            init: pollux_image::InitSystem::Minimal,
            ..BuildOptions::default()
        }
    }

    /// Builds a VM image with `packages` and `files`. The files are staged in the cache's subdirectory
    /// `overlay`.
    pub fn build(&self, packages: &[&str], size_bytes: u64, overlay: &str, files: &[OverlayFile]) -> Result<Image> {
        let cache = self.cache.clone().unwrap_or_else(pollux_image::default_cache);
        let overlay = cache.join(overlay);
        write_overlay(&overlay, files)?;
        let options =
            BuildOptions { size_bytes, cache_dir: Some(cache), overlay: Some(overlay), ..self.build_options(packages) };
        pollux_image::build(&options, &mut ProgressDisplay::default()).context("cannot build the Debian guest")
    }

    /// Builds an x86-64 root file system with `packages`.
    pub fn build_rootfs(&self, packages: &[&str]) -> Result<PathBuf> {
        pollux_image::build_root(&self.build_options(packages), &mut ProgressDisplay::default())
            .context("cannot fetch Debian's packages")
    }
}

/// Writes only the files that differ, because the image's cache key depends on modification times.
fn write_overlay(overlay: &Path, files: &[OverlayFile]) -> Result<()> {
    for &(name, content, mode) in files {
        let path = overlay.join(name);
        if fs::read(&path).is_ok_and(|existing| existing == content) {
            continue;
        }
        let write = || -> std::io::Result<()> {
            fs::create_dir_all(path.parent().unwrap_or(overlay))?;
            fs::write(&path, content)?;
            fs::set_permissions(&path, fs::Permissions::from_mode(mode))
        };
        write().with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// The files and settings of a guest.
pub struct GuestFiles {
    /// `None` for the built-in guest and for native workloads (sandboxed Linux processes).
    pub kernel: Option<PathBuf>,
    /// Initial RAM disk.
    pub initrd: Option<PathBuf>,
    /// The disk image, of which each replica gets a copy. `None` means an empty disk.
    pub disk: Option<PathBuf>,
    /// The kernel command line.
    pub command_line: String,
    /// The service's port, as the value of `--publish`.
    pub port: &'static str,
    /// For a native workload: its root file system and its command.
    pub program: Option<(PathBuf, &'static [&'static str])>,
}

/// The mount point of a native workload's volume.
pub const VOLUME_MOUNT_POINT: &str = "/data";
/// The volume's capacity.
pub const VOLUME_BYTES: u64 = 100 << 20;

/// The command for native redis. Debian's configuration file is not used, because it expects an init system.
const REDIS_COMMAND: [&str; 11] = [
    "/usr/bin/redis-server",
    "--dir",
    VOLUME_MOUNT_POINT,
    "--protected-mode",
    "no",
    "--appendonly",
    "yes",
    "--appendfsync",
    "always",
    "--save",
    "",
];

impl GuestFiles {
    /// Returns the user's files, or else the Debian image from the cache, which is built if necessary.
    pub fn debian(source: &GuestSource, print: impl Fn(&str)) -> Result<Self> {
        let port = "127.0.0.1:0:6379";
        if let (Some(kernel), Some(disk)) = (&source.kernel, &source.disk) {
            let (kernel, disk, initrd) = (Some(kernel.clone()), Some(disk.clone()), source.initrd.clone());
            return Ok(Self { kernel, initrd, disk, command_line: source.append.clone(), port, program: None });
        }
        print("preparing the Debian image (the first build takes a few minutes)");
        let options = BuildOptions { cache_dir: source.cache.clone(), ..BuildOptions::default() };
        let image: Image =
            pollux_image::build(&options, &mut ProgressDisplay::default()).context("cannot build the Debian guest")?;
        Ok(Self {
            kernel: Some(image.kernel),
            initrd: Some(image.initrd),
            disk: Some(image.disk),
            command_line: image.command_line,
            port,
            program: None,
        })
    }

    /// Returns Debian's redis as a native workload. Its root file system is built if it is not in the cache.
    pub fn native(source: &GuestSource, print: impl Fn(&str)) -> Result<Self> {
        ensure!(cfg!(target_arch = "x86_64"), "cannot run a native workload: the host is not x86-64");
        print("preparing Debian's amd64 packages (they are downloaded once)");
        let options = BuildOptions { cache_dir: source.cache.clone(), ..BuildOptions::default() };
        let rootfs =
            pollux_image::build_root_subset(&options, &[REDIS_COMMAND[0].into()], &mut ProgressDisplay::default())
                .context("cannot fetch redis from Debian")?;
        let port = "127.0.0.1:0:6379";
        let program = Some((rootfs, &REDIS_COMMAND[..]));
        Ok(Self { kernel: None, initrd: None, disk: None, command_line: String::new(), port, program })
    }

    /// Returns the built-in guest.
    pub fn built_in() -> Self {
        Self {
            kernel: None,
            initrd: None,
            disk: None,
            command_line: String::new(),
            port: "127.0.0.1:0:7000/udp",
            program: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn unchanged_overlay_file_is_not_rewritten() {
        let files: [OverlayFile; 2] = [("etc/inittab", b"one", 0o644), ("bench/driver", b"two", 0o755)];
        let directory = tempfile::tempdir().expect("create a temporary directory");
        write_overlay(directory.path(), &files).unwrap();
        let inode_and_time = |name: &str| {
            let meta = fs::metadata(directory.path().join(name)).unwrap();
            (meta.ino(), meta.mtime_nsec(), meta.mode() & 0o777)
        };
        let before = inode_and_time("bench/driver");
        assert_eq!(before.2, 0o755);
        fs::write(directory.path().join("etc/inittab"), "other").unwrap();
        write_overlay(directory.path(), &files).unwrap();
        assert_eq!(inode_and_time("bench/driver"), before);
        assert_ne!(fs::read(directory.path().join("etc/inittab")).unwrap(), b"other");
    }
}
