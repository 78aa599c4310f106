//! Builds a standard Debian system with systemd, udev, modules, updates and fully installed packages.
//!
//! An image has up to three layers. Each runs a second stage (`stage2`) on a copy of the previous layer and
//! is cached separately. The base system is thus installed once, and changing the access options costs one
//! short boot:
//!
//! ```text
//!   base: Debian's required packages, systemd, kernel      ─► images/BASE
//!     packages: --packages, --overlay, --size              ─► images/PACKAGES
//!       access: --hostname, --ssh-key, --root-password, …  ─► images/ACCESS
//! ```

use crate::apt::{Apt, PackageSelection, guest_sources};
use crate::assemble::{create_disk, extract_kernel, replace_image};
use crate::settings;
use crate::stage1::{REQUIRED_PACKAGES, control_of, fresh_staging, status_entry, unpack, unpack_required, write};
use crate::stage2::{self, InstallJob, VmRunner};
use crate::tools::{command, run};
use crate::{
    Architecture, BuildOptions, Image, ImageError, Progress, cache_name, copy_disk_image, find_or_build, initramfs,
    io_error, plan,
};
use serde::Serialize;
use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Increment this whenever the same options produce a different image.
const RECIPE_VERSION: u32 = 2;
/// Size of the base system's disk, and the minimum root disk size.
pub(crate) const BASE_DISK_BYTES: u64 = 2 << 30;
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
const INIT: &str = include_str!("guest/systemd/init");
const AUTOLOGIN: &str = include_str!("guest/systemd/autologin.conf");
/// The limit in Linux.
const MAX_HOSTNAME_BYTES: usize = 64;

/// Options for a systemd guest.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct SystemdOptions {
    /// Also use `trixie-updates` and `trixie-security`.
    pub updates: bool,
    /// Install recommended packages.
    pub recommends: bool,
    /// Login and host name settings.
    #[serde(skip)]
    pub access: AccessOptions,
}

impl Default for SystemdOptions {
    fn default() -> Self {
        Self { updates: true, recommends: false, access: AccessOptions::default() }
    }
}

/// A guest's login and host name settings. By default, root is locked and no login is possible.
#[derive(Clone, PartialEq, Eq, Default, Serialize)]
pub struct AccessOptions {
    /// `/etc/hostname`.
    pub hostname: Option<String>,
    /// Lines of root's `authorized_keys`.
    pub ssh_keys: Option<String>,
    /// Root's password.
    pub root_password: Option<String>,
    /// A root shell on the console, without a password.
    pub autologin: bool,
    /// cloud-init's `user-data`.
    pub user_data: Option<String>,
    /// cloud-init's `meta-data`.
    pub meta_data: Option<String>,
}

/// Omits the credentials.
impl std::fmt::Debug for AccessOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Access").field("hostname", &self.hostname).finish_non_exhaustive()
    }
}

impl AccessOptions {
    fn wants_cloud_init(&self) -> bool {
        self.user_data.is_some() || self.meta_data.is_some()
    }

    /// Rejects values that would fail silently inside the guest.
    fn validate(&self) -> Result<(), ImageError> {
        let invalid = |text: String| Err(ImageError::InvalidInput(text));
        if let Some(name) = &self.hostname {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '.';
            let has_invalid_edge = name.starts_with(['-', '.']) || name.ends_with(['-', '.']);
            if name.is_empty() || name.len() > MAX_HOSTNAME_BYTES || has_invalid_edge || !name.chars().all(is_allowed) {
                return invalid(format!(
                    "invalid host name {name:?}: expected 1 to {MAX_HOSTNAME_BYTES} letters, \
                     digits, hyphens and dots"
                ));
            }
        }
        if let Some(keys) = &self.ssh_keys {
            let is_key = |line: &str| {
                let kind = line.split_whitespace().find(|word| word.contains("ssh-") || word.contains("ecdsa-"));
                line.trim().is_empty() || line.starts_with('#') || kind.is_some()
            };
            if keys.trim().is_empty() || keys.contains("PRIVATE KEY") || !keys.lines().all(is_key) {
                return invalid("--ssh-key requires a file with public keys, such as id_ed25519.pub".into());
            }
        }
        if self.root_password.as_ref().is_some_and(|p| p.is_empty() || p.contains(['\n', '\0'])) {
            return invalid("--root-password requires a single non-empty line".into());
        }
        Ok(())
    }
}

/// Builds the image, or finds it in the cache.
pub(crate) fn build(
    options: &BuildOptions,
    system: &SystemdOptions,
    runner: &mut dyn VmRunner,
    progress: &mut dyn Progress,
) -> Result<Image, ImageError> {
    system.access.validate()?;
    if options.size_bytes < BASE_DISK_BYTES {
        return Err(ImageError::InvalidInput(format!(
            "a systemd image requires at least --size {}G",
            BASE_DISK_BYTES >> 30
        )));
    }
    let mut options = options.clone();
    for (name, wanted) in
        [("openssh-server", system.access.ssh_keys.is_some()), ("cloud-init", system.access.wants_cloud_init())]
    {
        if wanted && !options.packages.iter().any(|package| package == name) {
            options.packages.push(name.into());
        }
    }
    let cache = options.cache()?;
    let builder = Builder { options: &options, system, cache: &cache };
    let base_name = builder.layer_name(&[RECIPE_VERSION.to_string(), builtin_content(options.architecture)]);
    let base =
        find_or_build(&cache, &base_name, progress, |dir, progress| builder.build_base_layer(dir, runner, progress))?;
    let description = serde_json::to_string(&options).unwrap_or_default();
    let name = cache_name(options.architecture, &format!("{base_name} {description}{}", options.overlay_digest()?));
    let is_base_only =
        options.packages.is_empty() && options.overlay.is_none() && options.size_bytes == BASE_DISK_BYTES;
    let image = if is_base_only {
        base
    } else {
        find_or_build(&cache, &name, progress, |dir, progress| {
            builder.build_packages_layer(&base, dir, runner, progress)
        })?
    };
    if system.access == AccessOptions::default() {
        return Ok(image);
    }
    // A cache key derived from the password would allow offline guessing, so use a random key and always
    // rebuild.
    let salt = if system.access.root_password.is_some() { random_salt()? } else { String::new() };
    let access = serde_json::to_string(&system.access).unwrap_or_default();
    let description = if salt.is_empty() { access } else { salt };
    let name = cache_name(options.architecture, &format!("{name} {description}"));
    find_or_build(&cache, &name, progress, |dir, progress| builder.build_access_layer(&image, dir, runner, progress))
}

fn random_salt() -> Result<String, ImageError> {
    let path = Path::new("/dev/urandom");
    let mut bytes = [0; 16];
    fs::File::open(path).and_then(|mut f| f.read_exact(&mut bytes)).map_err(io_error("cannot read", path))?;
    Ok(format!("{bytes:x?}"))
}

/// Returns all built-in content of the base system, for the cache key.
fn builtin_content(architecture: Architecture) -> String {
    let system = [&SYSTEM_PACKAGES[..], &[architecture.kernel_metapackage()]].concat();
    let lists = [&REQUIRED_PACKAGES[..], &system, &initramfs::SYSTEMD_MODULES].map(|list| list.join(" ")).concat();
    let files = settings::FILES.map(|(path, text)| [path, text].concat()).concat();
    [lists, stage2::builtin_content(), files, [INITRD_PACKAGE, architecture.command_line(), INIT, AUTOLOGIN].concat()]
        .concat()
}

struct Builder<'a> {
    options: &'a BuildOptions,
    system: &'a SystemdOptions,
    cache: &'a Path,
}

impl Builder<'_> {
    fn layer_name(&self, parts: &[String]) -> String {
        let options = (&self.options.mirror, &self.options.keyring, self.system);
        cache_name(
            self.options.architecture,
            &format!("systemd {} {}", parts.join(" "), serde_json::to_string(&options).unwrap_or_default()),
        )
    }

    fn prepare_apt(&self, status: &str, total: usize, progress: &mut dyn Progress) -> Result<Apt, ImageError> {
        let status = format!("{status}{}", status_entry(INITRD_PACKAGE));
        let apt = Apt::prepare(self.cache, self.options, &status, self.options.architecture)?;
        progress.step("updating package lists", 1, total);
        apt.update()?;
        progress.step("downloading packages", 2, total);
        Ok(apt)
    }

    /// Builds the base layer.
    fn build_base_layer(
        &self,
        dir: &Path,
        runner: &mut dyn VmRunner,
        progress: &mut dyn Progress,
    ) -> Result<Image, ImageError> {
        const STEPS: usize = 5;
        let apt = self.prepare_apt("", STEPS, progress)?;
        let tools = apt.download_with_dependencies(&["busybox-static"], false, progress)?;
        let required: BTreeSet<_> = apt
            .download_with_dependencies(&REQUIRED_PACKAGES, false, progress)?
            .debs
            .into_iter()
            .map(|(name, _)| name)
            .collect();
        let metapackage = self.options.architecture.kernel_metapackage();
        let wanted = [&REQUIRED_PACKAGES[..], &SYSTEM_PACKAGES, &[metapackage]].concat();
        let selection = apt.download_with_dependencies(&wanted, false, progress)?;
        let staging = fresh_staging(dir)?;
        let root = staging.join("root");
        let kernel = staging.join("kernel-package");
        let busybox = staging.join("tools");
        progress.step("unpacking the base system", 3, STEPS);
        for path in [&root, &kernel, &busybox] {
            fs::create_dir_all(path).map_err(io_error("cannot create", path))?;
        }
        unpack_required(&root, &required, &selection, progress)?;
        let image = |(name, _): &&(String, PathBuf)| name.starts_with("linux-image-") && name != metapackage;
        let kernel_deb = &selection.debs.iter().find(image).ok_or(ImageError::Missing("kernel package"))?.1;
        unpack(kernel_deb, &kernel)?;
        let tool = |(name, _): &&(String, PathBuf)| name == "busybox-static";
        unpack(&tools.debs.iter().find(tool).ok_or(ImageError::Missing("busybox"))?.1, &busybox)?;
        extract_kernel(&kernel, &staging.join("kernel"))?;
        initramfs::write(
            &staging.join("initrd"),
            &busybox,
            &kernel,
            INIT,
            self.options.architecture,
            &initramfs::SYSTEMD_MODULES,
        )?;
        let bytes = fs::read(initramfs::busybox(&busybox)?).map_err(io_error("cannot read", &busybox))?;
        // The upper layers need busybox too.
        let saved_busybox = staging.join("busybox");
        fs::write(&saved_busybox, bytes).map_err(io_error("cannot write", &saved_busybox))?;
        create_disk(&staging.join("disk.img"), &root, BASE_DISK_BYTES)?;
        for path in [&root, &kernel, &busybox] {
            fs::remove_dir_all(path).map_err(io_error("cannot remove", path))?;
        }
        self.write_base_files(&staging.join("files"))?;
        let initrd_placeholder = initrd_placeholder(&staging)?;
        let mut debs = selection.debs.clone();
        debs.push(("pollux-initrd".into(), initrd_placeholder.clone()));
        // Install the placeholder right after the required packages, before its dependents.
        let simulation = format!("Inst pollux-initrd (1)\nConf pollux-initrd (1)\n{}", selection.simulation);
        let job = InstallJob {
            plan: plan::plan(&required, &debs, &simulation),
            debs: &debs,
            files: &staging.join("files"),
            extra_files: vec![("base", String::new()), ("hostname", "pollux\n".into())],
            busybox: &saved_busybox,
        };
        progress.step("installing the base system in a VM", 4, STEPS);
        stage2::install(&job, self.options.architecture, &staging, runner, progress)?;
        fs::remove_file(&initrd_placeholder).map_err(io_error("cannot remove", &initrd_placeholder))?;
        progress.step("storing the image", 5, STEPS);
        let status = staging.join("status");
        fs::write(&status, dpkg_status(&selection)?).map_err(io_error("cannot write", &status))?;
        commit_layer(self.options.architecture, &staging, dir, &[], &selection)
    }

    /// Writes Pollux's configuration files for the base system.
    fn write_base_files(&self, files: &Path) -> Result<(), ImageError> {
        for (path, text) in settings::FILES {
            write(files, path, text)?;
        }
        write(files, "etc/apt/sources.list.d/debian.sources", &guest_sources(self.options)?)
    }

    /// Builds the packages layer.
    fn build_packages_layer(
        &self,
        base: &Image,
        dir: &Path,
        runner: &mut dyn VmRunner,
        progress: &mut dyn Progress,
    ) -> Result<Image, ImageError> {
        const STEPS: usize = 4;
        let lower = base.disk.parent().unwrap_or(Path::new("."));
        let status = lower.join("status");
        let status = fs::read_to_string(&status).map_err(io_error("cannot read", &status))?;
        let apt = self.prepare_apt(&status, STEPS, progress)?;
        let wanted: Vec<_> = self.options.packages.iter().map(String::as_str).collect();
        let selection = apt.download_with_dependencies(&wanted, self.system.recommends, progress)?;
        let staging = fresh_staging(dir)?;
        copy_lower_layer(lower, &staging, self.options.size_bytes)?;
        let files = staging.join("files");
        fs::create_dir_all(&files).map_err(io_error("cannot create", &files))?;
        if let Some(overlay) = &self.options.overlay {
            // Overlay files belong to root in the guest.
            let copy = ["-a", "--no-preserve=ownership"];
            let from = overlay.join(".");
            run("copying the overlay", Command::new("cp").args(copy).arg(from).arg(&files))?;
        }
        let job = InstallJob {
            plan: plan::plan(&BTreeSet::new(), &selection.debs, &selection.simulation),
            debs: &selection.debs,
            files: &files,
            extra_files: Vec::new(),
            busybox: &staging.join("busybox"),
        };
        progress.step("installing packages in a VM", 3, STEPS);
        stage2::install(&job, self.options.architecture, &staging, runner, progress)?;
        progress.step("storing the image", 4, STEPS);
        commit_layer(self.options.architecture, &staging, dir, &base.packages, &selection)
    }

    /// Builds the access layer.
    fn build_access_layer(
        &self,
        lower: &Image,
        dir: &Path,
        runner: &mut dyn VmRunner,
        progress: &mut dyn Progress,
    ) -> Result<Image, ImageError> {
        let access = &self.system.access;
        let staging = fresh_staging(dir)?;
        // This layer may contain credentials.
        fs::set_permissions(&staging, fs::Permissions::from_mode(0o700))
            .map_err(io_error("cannot set permissions on", &staging))?;
        copy_lower_layer(lower.disk.parent().unwrap_or(Path::new(".")), &staging, self.options.size_bytes)?;
        let files = staging.join("files");
        fs::create_dir_all(&files).map_err(io_error("cannot create", &files))?;
        if let Some(keys) = &access.ssh_keys {
            write(&files, "root/.ssh/authorized_keys", &format!("{}\n", keys.trim_end()))?;
        }
        if access.autologin {
            write(&files, "etc/systemd/system/serial-getty@ttyS0.service.d/autologin.conf", AUTOLOGIN)?;
        }
        if access.wants_cloud_init() {
            let seed = "var/lib/cloud/seed/nocloud";
            let default_meta_data = || {
                let id = cache_name(self.options.architecture, &serde_json::to_string(access).unwrap_or_default());
                format!("instance-id: {id}\nlocal-hostname: {}\n", access.hostname.as_deref().unwrap_or("pollux"))
            };
            write(&files, &format!("{seed}/user-data"), access.user_data.as_deref().unwrap_or("#cloud-config\n"))?;
            write(&files, &format!("{seed}/meta-data"), &access.meta_data.clone().unwrap_or_else(default_meta_data))?;
        }
        let mut extra_files = Vec::new();
        if let Some(name) = &access.hostname {
            extra_files.push(("hostname", format!("{name}\n")));
        }
        if let Some(password) = &access.root_password {
            extra_files.push(("root-password", format!("root:{password}\n")));
        }
        let busybox = staging.join("busybox");
        let job = InstallJob { plan: String::new(), debs: &[], files: &files, extra_files, busybox: &busybox };
        progress.step("configuring access in a VM", 1, 2);
        stage2::install(&job, self.options.architecture, &staging, runner, progress)?;
        progress.step("storing the image", 2, 2);
        commit_layer(self.options.architecture, &staging, dir, &lower.packages, &PackageSelection::default())
    }
}

/// Returns a dpkg status file in which all selected packages are installed.
fn dpkg_status(selection: &PackageSelection) -> Result<String, ImageError> {
    selection.debs.iter().map(|(_, deb)| Ok(status_entry(&control_of(deb)?))).collect()
}

/// Builds the placeholder package from [`INITRD_PACKAGE`].
fn initrd_placeholder(staging: &Path) -> Result<PathBuf, ImageError> {
    let tree = staging.join("stand-in");
    write(&tree, "DEBIAN/control", INITRD_PACKAGE)?;
    let deb = staging.join("pollux-initrd_1_all.deb");
    run(
        "dpkg-deb --build pollux-initrd",
        command("dpkg-deb").args(["--root-owner-group", "--build"]).arg(&tree).arg(&deb),
    )?;
    fs::remove_dir_all(&tree).map_err(io_error("cannot remove", &tree))?;
    Ok(deb)
}

/// Copies the lower layer's files to `staging` and grows the disk to at least `bytes`.
fn copy_lower_layer(lower: &Path, staging: &Path, bytes: u64) -> Result<(), ImageError> {
    for name in ["kernel", "initrd", "busybox", "disk.img"] {
        let from = lower.join(name);
        let to = staging.join(name);
        let is_hard_linked = name != "disk.img" && fs::hard_link(&from, &to).is_ok();
        if !is_hard_linked {
            copy_disk_image(&from, &to).map_err(io_error("cannot copy to", &to))?;
        }
    }
    let path = staging.join("disk.img");
    let disk = fs::File::options().write(true).open(&path).map_err(io_error("cannot open", &path))?;
    let current_bytes = disk.metadata().map_err(io_error("cannot read", &path))?.len();
    disk.set_len(bytes.max(current_bytes)).map_err(io_error("cannot enlarge", &path))
}

/// Writes the manifest and moves the image to its final name.
fn commit_layer(
    architecture: Architecture,
    staging: &Path,
    dir: &Path,
    lower: &[String],
    selection: &PackageSelection,
) -> Result<Image, ImageError> {
    let name = |path: &PathBuf| path.file_stem().map(|s| s.to_string_lossy().into_owned()).unwrap_or_default();
    let image = Image {
        architecture,
        kernel: dir.join("kernel"),
        initrd: dir.join("initrd"),
        disk: dir.join("disk.img"),
        command_line: architecture.command_line().into(),
        packages: lower.iter().cloned().chain(selection.debs.iter().map(|(_, path)| name(path))).collect(),
    };
    replace_image(&image, staging, dir)?;
    Ok(image)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_access_options_are_rejected() {
        let check = |access: AccessOptions| access.validate();
        let check_hostname =
            |name: &str| check(AccessOptions { hostname: Some(name.into()), ..AccessOptions::default() });
        assert!(check_hostname("db-1.example").is_ok());
        for bad in ["", "-a", "a b", "a_b", &"x".repeat(65)] {
            assert!(check_hostname(bad).is_err(), "{bad:?}");
        }
        let check_keys = |keys: &str| check(AccessOptions { ssh_keys: Some(keys.into()), ..AccessOptions::default() });
        assert!(check_keys("# mine\nssh-ed25519 AAAA me\n").is_ok());
        for bad in ["", "hello", "-----BEGIN OPENSSH PRIVATE KEY-----\nssh-"] {
            assert!(check_keys(bad).is_err(), "{bad:?}");
        }
        let password = |p: &str| check(AccessOptions { root_password: Some(p.into()), ..AccessOptions::default() });
        assert!(password("open sesame").is_ok() && password("").is_err() && password("a\nroot2:b").is_err());
    }

    #[test]
    fn debug_output_omits_password() {
        let access = AccessOptions { root_password: Some("open sesame".into()), ..AccessOptions::default() };
        assert!(!format!("{access:?}").contains("sesame"));
    }

    #[test]
    fn status_entry_matches_dpkg_format() {
        let text = status_entry("Package: a\nVersion: 1\nDescription: x\n y\n");
        assert_eq!(text, "Package: a\nStatus: install ok installed\nVersion: 1\nDescription: x\n y\n\n");
    }
}
