//! The benchmark guest: Debian with the measured packages, or a kernel with the built-in workloads as init.

use super::system::System;
use super::{GuestArgs, Plan, log};
use anyhow::{Context, Result};
use pollux_demo::guest_files::OverlayFile;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// The script that runs the workloads inside the guest.
pub const DRIVER_SCRIPT: &str = include_str!("guest/driver");
/// The built-in workloads, built by `guests/workloads/build.sh`.
const WORKLOADS_ELF: &[u8] =
    include_bytes!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../guests/workloads/workloads.elf"));
/// Debian packages that are measured.
const PACKAGES: [&str; 8] =
    ["openssl", "python3-minimal", "mawk", "gron", "openjdk-21-jre-headless", "gcc", "sqlite3", "redis-server"];
/// Size of the root disk.
const DISK_BYTES: u64 = 3 << 29;

/// The files that every system boots.
#[derive(Debug, Default)]
pub struct Guest {
    /// Linux `Image`.
    pub kernel: PathBuf,
    /// Initial RAM disk.
    pub initrd: PathBuf,
    /// Root disk, copied for each VM. The built-in workloads need none.
    pub disk: Option<PathBuf>,
    /// Kernel command line, including the driver's parameters.
    pub command_line: String,
    /// Installed packages, as `name_version_architecture`.
    pub packages: Vec<String>,
    /// Temporary directory of the generated initrd, deleted on drop.
    pub _directory: Option<TempDir>,
}

impl Guest {
    /// Builds the guest or loads it from the cache.
    pub fn prepare(args: &GuestArgs, plan: &Plan) -> Result<Self> {
        if plan.systems == [System::Native] {
            return Ok(Self::default());
        }
        let names: Vec<_> = plan.workloads.iter().map(|w| w.name).collect();
        // Java does not support the five-level page tables that QEMU offers.
        let parameters = format!("no5lvl pollux.run={} pollux.repeats={}", names.join(","), plan.repeats);
        if let Some(kernel) = &args.kernel {
            let directory = tempfile::tempdir().context("cannot create a working directory")?;
            let initrd = directory.path().join("initrd");
            pollux_image::write_program_initramfs(&initrd, WORKLOADS_ELF)?;
            return Ok(Self {
                kernel: kernel.clone(),
                initrd,
                disk: None,
                command_line: format!("console=ttyS0 quiet {parameters}"),
                packages: Vec::new(),
                _directory: Some(directory),
            });
        }
        log("preparing the Debian image (the first build takes a few minutes)");
        let image = args.debian.build(&PACKAGES, DISK_BYTES, &OVERLAY_FILES).context(
            "cannot build the Debian guest (`pollux-lab bench vm --kernel FILE` runs the built-in \
             workloads without it)",
        )?;
        Ok(Self {
            kernel: image.kernel,
            initrd: image.initrd,
            disk: Some(image.disk),
            command_line: format!("{} {parameters}", image.command_line),
            packages: image.packages,
            _directory: None,
        })
    }

    /// Copies the disk, if any, to `NAME.img` in `directory`.
    pub fn copy_disk(&self, directory: &Path, name: &str) -> Result<Option<PathBuf>> {
        let Some(source) = &self.disk else { return Ok(None) };
        let path = directory.join(format!("{name}.img"));
        pollux_image::copy_disk_image(source, &path)
            .with_context(|| format!("cannot copy the disk to {}", path.display()))?;
        // Otherwise the guest's first flush would write the whole copy.
        std::fs::File::open(&path)?.sync_all()?;
        Ok(Some(path))
    }

    /// Returns the versions of the measured packages.
    pub fn measured_packages(&self) -> Vec<&str> {
        let is_measured = |package: &&String| {
            PACKAGES.iter().any(|name| package.starts_with(&format!("{name}_"))) || package.starts_with("linux-image-")
        };
        self.packages.iter().filter(is_measured).map(String::as_str).collect()
    }
}

/// Files added on top of the Debian image.
const OVERLAY_FILES: [OverlayFile; 9] = [
    ("etc/inittab", include_bytes!("guest/inittab"), 0o644),
    ("bench/driver", DRIVER_SCRIPT.as_bytes(), 0o755),
    ("bench/workloads", WORKLOADS_ELF, 0o755),
    ("bench/workloads.c", super::native::SOURCE.as_bytes(), 0o644),
    ("bench/libm.awk", include_bytes!("guest/libm.awk"), 0o644),
    ("bench/document.awk", include_bytes!("guest/document.awk"), 0o644),
    ("bench/work.py", include_bytes!("guest/work.py"), 0o644),
    ("bench/Work.java", include_bytes!("guest/Work.java"), 0o644),
    ("bench/work.sql", include_bytes!("guest/work.sql"), 0o644),
];
