//! The files of the guests that the demo and `pollux-lab` start: a Debian image from the cache or from the
//! user, or the built-in guest.

use crate::processes;
use crate::progress::ProgressDisplay;
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_api::{ByteSize, Interval};
use pollux_image::{Architecture, BuildOptions, Image};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The flags that select and size the guest.
#[derive(Args, Clone, Debug)]
pub struct GuestSource {
    /// RAM of the guest
    #[arg(long, default_value = "512M")]
    pub memory: ByteSize,
    /// How long the guest may take to respond after its start
    #[arg(long, default_value = "3m", value_name = "DURATION")]
    pub start_timeout: Interval,
    #[command(flatten)]
    pub debian: DebianSource,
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

/// The flags for building a Debian image.
#[derive(Args, Clone, Debug, Default)]
pub struct DebianSource {
    /// The architecture of VM images.
    #[arg(skip)]
    pub architecture: Architecture,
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

/// Starts redis in a VM, on all addresses and without a password.
pub const REDIS_SERVICE: OverlayFile = ("etc/pollux/services/redis", include_bytes!("redis-service"), 0o755);

impl DebianSource {
    /// Builds a minimal VM image with `packages` and `files`.
    ///
    /// Fails if `files` cannot be written to a temporary directory, or as [`pollux_image::build`] does.
    pub fn build(&self, packages: &[&str], size_bytes: u64, files: &[OverlayFile]) -> Result<Image> {
        let overlay = tempfile::tempdir().context("cannot create a temporary directory")?;
        write_overlay(overlay.path(), files)?;
        let options = BuildOptions {
            architecture: self.architecture,
            packages: packages.iter().copied().map(str::to_owned).collect(),
            size_bytes,
            cache_dir: self.cache.clone(),
            overlay: Some(overlay.path().into()),
            mirror: self.mirror.clone(),
            keyring: self.keyring.clone(),
        };
        pollux_image::build(&options, &mut ProgressDisplay::default()).context("cannot build the Debian guest")
    }

    /// Builds a minimal VM image that runs [`REDIS_SERVICE`].
    ///
    /// Fails as [`Self::build`] does.
    pub fn build_with_redis(&self) -> Result<Image> {
        self.build(&["redis-server"], 1 << 30, &[REDIS_SERVICE])
    }

    /// Builds a root file system with `pollux image build --native`, whose `--only` gets the paths in `only`.
    ///
    /// Fails if the command cannot be started or does not succeed. The command prints the cause to standard error.
    pub fn build_rootfs(&self, packages: &[&str], only: &[&str]) -> Result<PathBuf> {
        let mut command = Command::new(processes::binary()?);
        command.args(["image", "build", "--native", "--packages", &packages.join(",")]);
        command.args(only.iter().flat_map(|path| ["--only", path]));
        command.args(self.mirror.iter().flat_map(|mirror| ["--mirror", mirror]));
        for (flag, path) in [("--cache", &self.cache), ("--keyring", &self.keyring)] {
            command.args(path.iter().flat_map(|path| [Path::new(flag), path]));
        }
        processes::exit_with_parent(&mut command);
        let output = command.stderr(Stdio::inherit()).output().context("cannot run pollux image build")?;
        ensure!(output.status.success(), "cannot build a root file system with {}", packages.join(", "));
        Ok(OsStr::from_bytes(output.stdout.trim_ascii_end()).into())
    }
}

fn write_overlay(overlay: &Path, files: &[OverlayFile]) -> Result<()> {
    for &(name, content, mode) in files {
        let path = overlay.join(name);
        let write = || -> std::io::Result<()> {
            fs::create_dir_all(path.parent().unwrap_or(overlay))?;
            fs::write(&path, content)?;
            // The guest's users must be able to enter the directories, whatever the umask is.
            for directory in path.ancestors().skip(1).take_while(|directory| directory.starts_with(overlay)) {
                fs::set_permissions(directory, fs::Permissions::from_mode(0o755))?;
            }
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

/// The command for native redis. Debian's configuration file is not used, because it binds to loopback.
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
    ///
    /// Fails as [`DebianSource::build`] does. The user's files are not checked.
    pub fn debian(source: &GuestSource, print: impl Fn(&str)) -> Result<Self> {
        let port = "127.0.0.1:0:6379";
        if let (Some(kernel), Some(disk)) = (&source.kernel, &source.disk) {
            let kernel = Some(kernel.clone());
            let disk = Some(disk.clone());
            let initrd = source.initrd.clone();
            return Ok(Self { kernel, initrd, disk, command_line: source.append.clone(), port, program: None });
        }
        print("preparing the Debian image (the first build takes a few minutes)");
        let image = source.debian.build_with_redis()?;
        Ok(Self {
            kernel: Some(image.kernel),
            initrd: Some(image.initrd),
            disk: Some(image.disk),
            command_line: image.command_line,
            port,
            program: None,
        })
    }

    /// Returns the distribution's redis as a native workload. Its root file system is built if it is not in the cache.
    ///
    /// Fails if the host is not x86-64, or as [`DebianSource::build_rootfs`] does.
    pub fn native(source: &GuestSource, print: impl Fn(&str)) -> Result<Self> {
        ensure!(cfg!(target_arch = "x86_64"), "cannot run a native workload: the host is not x86-64");
        print("preparing the amd64 packages of redis (they are installed once)");
        let rootfs = source.debian.build_rootfs(&["redis-server"], &REDIS_COMMAND[..1])?;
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
