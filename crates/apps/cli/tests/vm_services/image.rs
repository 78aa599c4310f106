//! Builds the tests' Debian image, with systemd and fully installed packages.
//!
//! The host unpacks the required packages. A VM then boots `guest/stage2` from a second disk, and runs dpkg. The base
//! system and each image on top of it are cached separately.

use super::settings;
use crate::common::{POLLUX, Process};
use anyhow::{Context, Result, ensure};
use pollux_image::stages::{self, Apt, PackageSelection, REQUIRED_PACKAGES};
use pollux_image::{Architecture, BuildOptions, Image};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

const ARCHITECTURE: Architecture = Architecture::Riscv64;
const BASE_DISK_BYTES: u64 = 2 << 30;
const DISK_BYTES: u64 = 4 << 30;
/// The disk with the packages is a sparse file.
const SECOND_DISK_BYTES: u64 = 2 << 30;
/// The installation fails after a period of this length in which the guest has printed nothing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The remaining packages of the base system, except the kernel.
const SYSTEM_PACKAGES: [&str; 19] = [
    "apt",
    "ca-certificates",
    "dbus",
    "debian-archive-keyring",
    "e2fsprogs",
    "iproute2",
    "iputils-ping",
    "kmod",
    "less",
    "libnss-myhostname",
    "libpam-systemd",
    "linux-sysctl-defaults",
    "nano",
    "netbase",
    "procps",
    "systemd",
    "systemd-resolved",
    "systemd-sysv",
    "udev",
];
/// An empty package that satisfies the kernel's dependency on an initramfs tool. Pollux supplies the
/// initramfs itself.
const INITRD_PACKAGE: &str = "Package: pollux-initrd\nVersion: 1\nArchitecture: all\nMaintainer: Pollux <pollux@localhost>\n\
    Provides: linux-initramfs-tool\nDescription: the initial RAM disk of this machine comes from outside\n \
    Kernel and initial RAM disk are given to the machine by Pollux. This package has no files.\n";
/// Modules that systemd loads at every boot. Decompressing and verifying Debian's copies would take an eighth
/// of the boot's instructions.
const SYSTEMD_MODULES: [&str; 5] = ["autofs4", "configfs", "fuse", "ip_tables", "nfnetlink"];
const INIT: &str = include_str!("guest/init");
const SCRIPTS: [(&str, &str); 3] = [
    ("stage2", include_str!("guest/stage2")),
    ("steps", stages::STEPS_SCRIPT),
    ("finish", include_str!("guest/finish")),
];

/// Returns the image with `packages`, and with `files`, which are paths and contents.
pub fn build(cache: &Path, packages: &[&str], files: &[(&str, &str)]) -> Result<Image> {
    let _lock = pollux_image::lock(cache, &mut ())?;
    let recipe = format!("{} {INIT} {SCRIPTS:?} {REQUIRED_PACKAGES:?} {:?}", include_str!("image.rs"), settings::FILES);
    let base = find_or_build(cache, &recipe, |staging| build_base(cache, staging))?;
    let top = find_or_build(cache, &format!("{recipe} {packages:?} {files:?}"), |staging| {
        for name in ["kernel", "initrd", "busybox", "disk.img"] {
            pollux_image::copy_disk_image(&base.join(name), &staging.join(name))?;
        }
        File::options().write(true).open(staging.join("disk.img"))?.set_len(DISK_BYTES)?;
        let apt = prepare_apt(cache, &fs::read_to_string(base.join("status"))?)?;
        install(staging, &BTreeSet::new(), &apt.download_with_dependencies(packages, &mut ())?, files)
    })?;
    Ok(Image::open(&top)?)
}

/// Returns the directory of the image that `recipe` describes. If it is not cached, `build` fills a staging directory.
fn find_or_build(cache: &Path, recipe: &str, build: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    let dir = cache.join("images").join(format!("systemd-{:.16}", pollux_fs::digest(recipe.as_bytes())));
    if Image::open(&dir).is_err() {
        let staging = stages::fresh_staging(&dir)?;
        build(&staging)?;
        let image = Image {
            architecture: ARCHITECTURE,
            kernel: dir.join("kernel"),
            initrd: dir.join("initrd"),
            disk: dir.join("disk.img"),
            command_line: ARCHITECTURE.command_line().into(),
            packages: Vec::new(),
        };
        stages::replace_image(&image, &staging, &dir)?;
    }
    Ok(dir)
}

/// `status` is dpkg's list of the installed packages.
fn prepare_apt(cache: &Path, status: &str) -> Result<Apt> {
    let status = format!("{status}{}", stages::status_entry(INITRD_PACKAGE));
    let apt = Apt::prepare(cache, &BuildOptions::default(), &status, ARCHITECTURE)?;
    apt.update()?;
    Ok(apt)
}

fn build_base(cache: &Path, staging: &Path) -> Result<()> {
    let apt = prepare_apt(cache, "")?;
    let tools = apt.download_with_dependencies(&["busybox-static"], &mut ())?;
    let required = apt.download_with_dependencies(&REQUIRED_PACKAGES, &mut ())?;
    let required = BTreeSet::from_iter(required.debs.into_iter().map(|(name, _)| name));
    let metapackage = ARCHITECTURE.kernel_metapackage();
    let wanted = [&REQUIRED_PACKAGES[..], &SYSTEM_PACKAGES, &[metapackage]].concat();
    let mut selection = apt.download_with_dependencies(&wanted, &mut ())?;
    let mut status = String::new();
    for (_, deb) in &selection.debs {
        status += &stages::status_entry(&stages::control_of(deb)?);
    }
    fs::write(staging.join("status"), status)?;

    let work = tempfile::tempdir_in(staging)?;
    let [root, kernel, busybox] = ["root", "kernel", "busybox"].map(|name| work.path().join(name));
    fs::create_dir(&root)?;
    stages::unpack_required(&root, &required, &selection, &mut ())?;
    stages::create_disk(&staging.join("disk.img"), &root, BASE_DISK_BYTES)?;
    let kernel_deb = selection.debs.iter().find(|(name, _)| name.starts_with("linux-image-") && name != metapackage);
    stages::unpack(&kernel_deb.context("apt has selected no kernel")?.1, &kernel)?;
    stages::extract_kernel(&kernel, &staging.join("kernel"))?;
    for (_, deb) in &tools.debs {
        stages::unpack(deb, &busybox)?;
    }
    stages::write_initramfs(&staging.join("initrd"), &busybox, &kernel, INIT, ARCHITECTURE, &SYSTEMD_MODULES)?;
    fs::copy(stages::busybox(&busybox)?, staging.join("busybox"))?;

    // The placeholder is installed right after the required packages, before its dependents.
    selection.debs.push(("pollux-initrd".into(), build_initrd_package(work.path())?));
    selection.simulation.insert_str(0, "Inst pollux-initrd (1)\nConf pollux-initrd (1)\n");
    stages::write(staging, "second/base", "")?;
    stages::write(staging, "second/hostname", "pollux\n")?;
    install(staging, &required, &selection, &settings::FILES)
}

fn build_initrd_package(work: &Path) -> Result<PathBuf> {
    let tree = work.join("placeholder");
    stages::write(&tree, "DEBIAN/control", INITRD_PACKAGE)?;
    let deb = work.join("pollux-initrd_1_all.deb");
    let output = Command::new("dpkg-deb").args(["--root-owner-group", "--build"]).args([&tree, &deb]).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(deb)
}

/// Installs `selection` and `files` on the disk in `staging`. Its directory `second` becomes the second disk.
fn install(
    staging: &Path,
    required: &BTreeSet<String>,
    selection: &PackageSelection,
    files: &[(&str, &str)],
) -> Result<()> {
    let tree = staging.join("second");
    fs::create_dir_all(tree.join("debs"))?;
    for (_, deb) in &selection.debs {
        fs::hard_link(deb, tree.join("debs").join(deb.file_name().unwrap_or_default()))?;
    }
    for (name, text) in SCRIPTS {
        stages::write(&tree, name, text)?;
    }
    fs::copy(staging.join("busybox"), tree.join("busybox"))?;
    for name in ["busybox", "stage2", "steps", "finish"] {
        fs::set_permissions(tree.join(name), fs::Permissions::from_mode(0o755))?;
    }
    stages::write(&tree, "plan", &stages::plan(required, &selection.debs, &selection.simulation))?;
    for (path, text) in files {
        stages::write(&tree.join("files"), path, text)?;
    }
    stages::create_disk(&staging.join("second.img"), &tree, SECOND_DISK_BYTES)?;
    fs::remove_dir_all(tree)?;
    run_installer(staging)?;
    Ok(fs::remove_file(staging.join("second.img"))?)
}

fn run_installer(staging: &Path) -> Result<()> {
    let run_dir = tempfile::tempdir()?;
    let log = staging.join("install.log");
    let file = File::create(&log)?;
    let mut command = Command::new(POLLUX);
    command.args(["run", "--name=localhost", "--memory=2G", "--on-reset=stop", "--kernel=kernel", "--initrd=initrd"]);
    command.args(["--disk=disk.img", "--disk=second.img,readonly"]);
    command.arg(format!("--append={} init=/mnt/stage2 pollux.second-disk=/dev/vdb", ARCHITECTURE.command_line()));
    command.current_dir(staging).env("POLLUX_RUN_DIR", run_dir.path());
    command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file.try_clone()?);
    let mut vm = Process { child: command.spawn()?, log };
    while vm.wait(Duration::from_secs(1)).is_none() {
        let idle = file.metadata()?.modified()?.elapsed().unwrap_or_default();
        ensure!(idle < IDLE_TIMEOUT, "the installation hangs; see {}", vm.log.display());
    }
    let is_done = String::from_utf8_lossy(&fs::read(&vm.log)?).contains("pollux-stage2: done");
    ensure!(is_done && vm.child.wait()?.success(), "the installation has failed; see {}", vm.log.display());
    Ok(())
}
