//! The guest: Debian with the packages that are timed, or one kernel with our own program as its init.

use super::system::System;
use super::{GuestArgs, Plan, say};
use anyhow::{Context, Result};
use pollux_api::spec::Disk;
use pollux_demo::guest_files::OwnFile;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// The guest's half of the benchmark.
pub const DRIVER: &str = include_str!("guest/driver");
/// Our workloads, built by `guests/workloads/build.sh`.
const WORKLOADS_ELF: &[u8] =
    include_bytes!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../guests/workloads/workloads.elf"));
/// What is timed of Debian's.
const PACKAGES: [&str; 8] = [
    "openssl",
    "python3-minimal",
    "mawk",
    "gron",
    "openjdk-21-jre-headless",
    "gcc",
    "sqlite3",
    "redis-server",
];
/// Room for them.
const DISK_BYTES: u64 = 3 << 29;
/// The redis of the image starts when its turn comes, not at every boot.
const NO_SERVICE: &str = "# Not executable: the benchmark's driver starts redis itself.\n";

/// What every system boots.
#[derive(Debug, Default)]
pub struct Guest {
    /// Linux `Image`.
    pub kernel: PathBuf,
    /// Initial RAM disk.
    pub initrd: PathBuf,
    /// Root disk, to be copied for each VM; our own programs need none.
    pub disk: Option<PathBuf>,
    /// The kernel's command line, with what the driver is told.
    pub command_line: String,
    /// Packages in it, as `name_version_architecture`.
    pub packages: Vec<String>,
    /// Holds the initial RAM disk of our own, and goes with this value.
    pub _directory: Option<TempDir>,
}

impl Guest {
    /// Builds it, or finds it in the cache.
    pub fn find(args: &GuestArgs, plan: &Plan) -> Result<Self> {
        if plan.systems == [System::Native] {
            return Ok(Self::default());
        }
        let names: Vec<_> = plan.workloads.iter().map(|w| w.name).collect();
        // Java knows no address spaces of five levels, which QEMU offers.
        let told = format!("no5lvl pollux.run={} pollux.repeats={}", names.join(","), plan.repeats);
        if let Some(kernel) = &args.kernel {
            let directory = tempfile::tempdir().context("cannot make a working directory")?;
            let initrd = directory.path().join("initrd");
            pollux_image::write_program_initramfs(&initrd, WORKLOADS_ELF)?;
            return Ok(Self {
                kernel: kernel.clone(),
                initrd,
                disk: None,
                command_line: format!("console=ttyS0 quiet {told}"),
                packages: Vec::new(),
                _directory: Some(directory),
            });
        }
        say("looking for the Debian image (the first time it is built: a few minutes)");
        let image = args.debian.build(&PACKAGES, DISK_BYTES, "bench-overlay", &FILES).context(
            "`pollux-lab bench vm --kernel FILE` needs no Debian guest, and times Pollux's own workloads alone",
        )?;
        Ok(Self {
            kernel: image.kernel,
            initrd: image.initrd,
            disk: Some(image.disk),
            command_line: format!("{} {told}", image.command_line),
            packages: image.packages,
            _directory: None,
        })
    }

    /// A copy of the disk, if there is one, as `NAME.img` in `directory`.
    pub fn own_disk(&self, directory: &Path, name: &str) -> Result<Option<Disk>> {
        self.disk
            .as_ref()
            .map(|disk| crate::pair::own_disk(disk, directory.join(format!("{name}.img"))))
            .transpose()
    }

    /// Versions of the packages that are timed.
    pub fn timed_packages(&self) -> Vec<&str> {
        let is_timed = |package: &&String| {
            PACKAGES.iter().any(|name| package.starts_with(&format!("{name}_")))
                || package.starts_with("linux-image-")
        };
        self.packages.iter().filter(is_timed).map(String::as_str).collect()
    }
}

/// What comes over Debian's files.
const FILES: [OwnFile; 10] = [
    ("etc/inittab", include_bytes!("guest/inittab"), 0o644),
    ("etc/pollux/services/redis", NO_SERVICE.as_bytes(), 0o644),
    ("bench/driver", DRIVER.as_bytes(), 0o755),
    ("bench/workloads", WORKLOADS_ELF, 0o755),
    ("bench/workloads.c", super::native::SOURCE.as_bytes(), 0o644),
    ("bench/libm.awk", include_bytes!("guest/libm.awk"), 0o644),
    ("bench/document.awk", include_bytes!("guest/document.awk"), 0o644),
    ("bench/work.py", include_bytes!("guest/work.py"), 0o644),
    ("bench/Work.java", include_bytes!("guest/Work.java"), 0o644),
    ("bench/work.sql", include_bytes!("guest/work.sql"), 0o644),
];
