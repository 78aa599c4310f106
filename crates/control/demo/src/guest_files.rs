//! The files of a guest that `demo` and `chaos` start: Debian from the cache or of the user's own, or the embedded guest.

use crate::bar::Bar;
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_api::{ByteSize, Interval};
use pollux_image::{BuildOptions, Image};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Where Debian comes from, what it gets, and how long it may take.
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

/// Where the Debian of a trial that installs packages of its own comes from.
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

/// A file that comes over Debian's: its path, what it holds, its mode.
pub type OwnFile = (&'static str, &'static [u8], u32);

impl DebianSource {
    fn options(&self, packages: &[&str]) -> BuildOptions {
        BuildOptions {
            packages: packages.iter().copied().map(str::to_owned).collect(),
            cache_dir: self.cache.clone(),
            mirror: self.mirror.clone(),
            keyring: self.keyring.clone(),
            init: pollux_image::Init::Minimal,
            ..BuildOptions::default()
        }
    }

    /// An image with these packages and files; the files are kept in a directory of the cache that is called `overlay`.
    pub fn build(
        &self,
        packages: &[&str],
        size_bytes: u64,
        overlay: &str,
        files: &[OwnFile],
    ) -> Result<Image> {
        let cache = self.cache.clone().unwrap_or_else(pollux_image::default_cache);
        let overlay = cache.join(overlay);
        lay_out(&overlay, files)?;
        let options = BuildOptions {
            size_bytes,
            cache_dir: Some(cache),
            overlay: Some(overlay),
            ..self.options(packages)
        };
        pollux_image::build(&options, &mut Bar::default()).context("cannot build the Debian guest")
    }

    /// A root file system with these packages for the host's own CPU.
    pub fn build_root(&self, packages: &[&str]) -> Result<PathBuf> {
        pollux_image::build_root(&self.options(packages), &mut Bar::default())
            .context("cannot fetch Debian's packages")
    }
}

/// What is as it should be is left alone: the image's name depends on times.
fn lay_out(overlay: &Path, files: &[OwnFile]) -> Result<()> {
    for &(name, content, mode) in files {
        let path = overlay.join(name);
        if fs::read(&path).is_ok_and(|there| there == content) {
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

/// What the guest is made of.
pub struct GuestFiles {
    /// `None`: the embedded guest.
    pub kernel: Option<PathBuf>,
    /// Initial RAM disk.
    pub initrd: Option<PathBuf>,
    /// Copied for each side. `None`: an empty one.
    pub disk: Option<PathBuf>,
    /// The kernel's.
    pub command_line: String,
    /// The service's port, as the value of `--publish`.
    pub port: &'static str,
    /// A program instead of a kernel: its root file system, and its words.
    pub program: Option<(PathBuf, &'static [&'static str])>,
}

/// Where a program has the files that outlive it.
pub const VOLUME_AT: &str = "/data";
/// Bytes that they may be.
pub const VOLUME_BYTES: u64 = 100 << 20;

/// redis without its configuration, which is for a Debian that boots.
const REDIS: [&str; 11] = [
    "/usr/bin/redis-server",
    "--dir",
    VOLUME_AT,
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
    /// Debian: the user's own files, or an image from the cache, built if it is not there.
    pub fn debian(source: &GuestSource, say: impl Fn(&str)) -> Result<Self> {
        let port = "127.0.0.1:0:6379";
        if let (Some(kernel), Some(disk)) = (&source.kernel, &source.disk) {
            let (kernel, disk, initrd) = (Some(kernel.clone()), Some(disk.clone()), source.initrd.clone());
            return Ok(Self {
                kernel,
                initrd,
                disk,
                command_line: source.append.clone(),
                port,
                program: None,
            });
        }
        say("looking for the Debian image (the first time it is built: a few minutes)");
        let options = BuildOptions { cache_dir: source.cache.clone(), ..BuildOptions::default() };
        let image: Image =
            pollux_image::build(&options, &mut Bar::default()).context("cannot build the Debian guest")?;
        Ok(Self {
            kernel: Some(image.kernel),
            initrd: Some(image.initrd),
            disk: Some(image.disk),
            command_line: image.command_line,
            port,
            program: None,
        })
    }

    /// Debian's redis for the host's own CPU, without a kernel: from the cache, or built if it is not there.
    pub fn native(source: &GuestSource, say: impl Fn(&str)) -> Result<Self> {
        ensure!(cfg!(target_arch = "x86_64"), "cannot run a native workload: the host is not x86-64");
        say("looking for Debian's amd64 packages (the first time they are fetched)");
        let options = BuildOptions { cache_dir: source.cache.clone(), ..BuildOptions::default() };
        let root = pollux_image::build_root_of(&options, &[REDIS[0].into()], &mut Bar::default())
            .context("cannot fetch redis from Debian")?;
        let port = "127.0.0.1:0:6379";
        let program = Some((root, &REDIS[..]));
        Ok(Self { kernel: None, initrd: None, disk: None, command_line: String::new(), port, program })
    }

    /// The embedded guest.
    pub fn tiny() -> Self {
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
    fn a_file_of_the_overlay_that_is_right_is_not_written_again() {
        let files: [OwnFile; 2] = [("etc/inittab", b"one", 0o644), ("bench/driver", b"two", 0o755)];
        let directory = tempfile::tempdir().expect("a directory");
        lay_out(directory.path(), &files).expect("room");
        let inode_and_time = |name: &str| {
            let meta = fs::metadata(directory.path().join(name)).expect("there");
            (meta.ino(), meta.mtime_nsec(), meta.mode() & 0o777)
        };
        let before = inode_and_time("bench/driver");
        assert_eq!(before.2, 0o755);
        fs::write(directory.path().join("etc/inittab"), "other").expect("ours");
        lay_out(directory.path(), &files).expect("room");
        assert_eq!(inode_and_time("bench/driver"), before);
        assert_ne!(fs::read(directory.path().join("etc/inittab")).expect("there"), b"other");
    }
}
