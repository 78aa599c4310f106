//! Downloads Debian or Ubuntu packages with the host's apt, using a private state directory.
//!
//! apt verifies signatures as usual. The mirror and keys are the host's; only the suite and architecture
//! differ. The host's package database is neither read nor written.

use crate::sources::{Distribution, read_entries};
use crate::tools::{classify_error, command, is_signature_error, output, output_tail, run};
use crate::{Architecture, BuildOptions, ImageError, Progress, io_error};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// Installed in every guest with their dependencies, but without recommended packages.
const BASE_PACKAGES: [&str; 19] = [
    "base-files",
    "base-passwd",
    "bash",
    "busybox-static",
    "coreutils",
    "dash",
    "e2fsprogs",
    "grep",
    "hostname",
    "iproute2",
    "kmod",
    "libc-bin",
    "libc6",
    "login",
    "mount",
    "procps",
    "sed",
    "sysvinit-core",
    "util-linux",
];
/// Interval between download progress checks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The downloaded packages of a build.
pub(crate) struct Debs {
    /// The guest's user space.
    pub(crate) packages: Vec<PathBuf>,
    /// The kernel's package.
    pub(crate) kernel: PathBuf,
}

/// The downloaded packages of an installation, in apt's installation order.
#[derive(Default)]
pub struct PackageSelection {
    /// The name and file of each package.
    pub debs: Vec<(String, PathBuf)>,
    /// The output of `apt-get --simulate`, one step per line.
    pub simulation: String,
}

/// An apt instance with private state.
///
/// If apt fails, its output selects the error: `NoPackage`, `Signature`, `HostDiskFull`, or else `CommandFailed`.
/// After [`crate::interrupt`], a command fails with `Interrupted`.
pub struct Apt {
    state_dir: PathBuf,
    config: PathBuf,
}

impl Apt {
    /// Creates the state directory for Debian in `cache`. `status` is the content of dpkg's status file.
    ///
    /// Fails with `NoSource` if neither `options` nor the host's apt names a Debian mirror, with `NoKeyring` if the
    /// keyring is missing, and with `Io` if the state cannot be written.
    pub fn prepare(
        cache: &Path,
        options: &BuildOptions,
        status: &str,
        architecture: Architecture,
    ) -> Result<Self, ImageError> {
        Self::prepare_for(&Distribution::Debian, cache, options, status, architecture)
    }

    pub(crate) fn prepare_for(
        distribution: &Distribution,
        cache: &Path,
        options: &BuildOptions,
        status: &str,
        architecture: Architecture,
    ) -> Result<Self, ImageError> {
        let state_dir = cache.join(architecture.apt_directory());
        let architecture = architecture.name();
        let create_dir = |path: &Path| fs::create_dir_all(path).map_err(io_error("cannot create", path));
        for sub in ["state/lists/partial", "cache/archives/partial", "etc/preferences.d"] {
            create_dir(&state_dir.join(sub))?;
        }
        let write = |path: &Path, text: &str| fs::write(path, text).map_err(io_error("cannot write", path));
        let keyring = distribution.keyring(options);
        let sources = distribution.sources_list(options, &read_entries(Path::new("/etc/apt")))?;
        if !keyring.is_file() {
            return Err(ImageError::NoKeyring { path: keyring });
        }
        write(&state_dir.join("sources.list"), &sources)?;
        write(&state_dir.join("state/status"), status)?;
        let config = state_dir.join("apt.conf");
        let dir = |name: &str, path: &str| format!("Dir::{name} \"{}\";\n", state_dir.join(path).display());
        // apt reads this file last (`-c`), so it overrides the host's settings but keeps its proxies. Clear
        // the host's hooks, because a common one empties the host's package cache.
        let text = [
            "#clear APT::Update::Pre-Invoke;\n#clear APT::Update::Post-Invoke;\n".into(),
            "#clear APT::Update::Post-Invoke-Success;\n#clear APT::Architectures;\n".into(),
            dir("State", "state"),
            dir("State::status", "state/status"),
            dir("Cache", "cache"),
            // Container images disable these caches, without which each call parses the lists again.
            "Dir::Cache::pkgcache \"pkgcache.bin\";\nDir::Cache::srcpkgcache \"srcpkgcache.bin\";\n".into(),
            dir("Etc::sourcelist", "sources.list"),
            "Dir::Etc::sourceparts \"-\";\n".into(),
            dir("Etc::preferencesparts", "etc/preferences.d"),
            "Dir::Etc::preferences \"-\";\n".into(),
            format!("APT::Architecture \"{architecture}\";\nAPT::Architectures {{ \"{architecture}\"; }};\n"),
            "APT::Default-Release \"\";\nAPT::Install-Recommends \"false\";\nAcquire::Languages \"none\";\n".into(),
            "APT::Sandbox::User \"\";\nAcquire::Retries \"3\";\nDpkg::Use-Pty \"0\";\n".into(),
            // Otherwise the versions of Ubuntu's packages depend on the host's machine ID.
            "APT::Get::Always-Include-Phased-Updates \"true\";\n".into(),
        ]
        .concat();
        write(&config, &text)?;
        Ok(Self { state_dir, config })
    }

    fn command(&self, tool: &'static str) -> Command {
        let mut command = command(tool);
        command.arg("-c").arg(&self.config).current_dir(&self.state_dir);
        command
    }

    /// Updates the package lists.
    ///
    /// Fails as described at [`Apt`], also if apt prints an error and exits with status 0.
    pub fn update(&self) -> Result<(), ImageError> {
        const OPERATION: &str = "apt-get update";
        let output = output(OPERATION, self.command("apt-get").args(["update", "-q"]), &mut || ())?;
        // apt-get update can exit with 0 after a failed fetch if it has an older list, so check its output
        // too.
        let text = output_tail(&output);
        let has_errors = text.lines().any(|line| line.starts_with("E:")) || is_signature_error(&text);
        if output.status.success() && !has_errors {
            return Ok(());
        }
        Err(classify_error(OPERATION, text))
    }

    /// Downloads `wanted` and its dependencies that are not yet installed.
    ///
    /// Fails as described at [`Apt`], and with `Missing` or `Io` if a downloaded package cannot be found.
    pub fn download_with_dependencies(
        &self,
        wanted: &[&str],
        progress: &mut dyn Progress,
    ) -> Result<PackageSelection, ImageError> {
        let install = ["install", "-y", "-q", "--no-install-recommends"];
        self.fetch(&install, wanted, progress)?;
        let list = run(
            "apt-get install (listing the packages)",
            self.command("apt-get").args(install).args(["--simulate"]).args(wanted),
        )?;
        let simulation = String::from_utf8_lossy(&list.stdout).into_owned();
        Ok(PackageSelection { debs: self.deb_files(&simulation)?, simulation })
    }

    /// Downloads the packages needed to install `wanted`, skipping cached files.
    fn fetch(&self, install: &[&str; 4], wanted: &[&str], progress: &mut dyn Progress) -> Result<(), ImageError> {
        let plan = run(
            "apt-get install (resolving dependencies)",
            self.command("apt-get").args(install).arg("--print-uris").args(wanted),
        )?;
        // 'URI' name_version_arch.deb bytes hash
        let text = String::from_utf8_lossy(&plan.stdout).into_owned();
        let bytes = |line: &str| line.strip_prefix('\'')?.split_whitespace().nth(2)?.parse::<u64>().ok();
        let total = text.lines().filter_map(bytes).sum();
        let archives = self.state_dir.join("cache/archives");
        let mut download = || {
            let mut command = self.command("apt-get");
            command.args(install).arg("--download-only").args(wanted);
            run_with_progress("apt-get install --download-only", command, &archives, total, progress)
        };
        match download() {
            // This happens when the mirror changes during the download. Fresh lists fix it.
            Err(ImageError::CommandFailed { output, .. }) if output.contains("Can't find a source to download") => {
                self.update()?;
                download()
            }
            result => result,
        }
    }

    /// Downloads all packages of a minimal guest, skipping cached files.
    pub(crate) fn download_minimal_guest(
        &self,
        options: &BuildOptions,
        progress: &mut dyn Progress,
    ) -> Result<Debs, ImageError> {
        let kernel = self.kernel_name(options.architecture.kernel_metapackage())?;
        let wanted: Vec<&str> =
            BASE_PACKAGES.iter().copied().chain(options.packages.iter().map(String::as_str)).collect();
        let install = ["install", "-y", "-q", "--no-install-recommends"];
        self.fetch(&install, &wanted, progress)?;
        let archives = self.state_dir.join("cache/archives");
        run(
            "apt-get download of the kernel",
            self.command("apt-get").args(["download", "-q", &kernel]).current_dir(&archives),
        )?;
        let list = run(
            "apt-get install (listing the packages)",
            self.command("apt-get").args(install).args(["--simulate"]).args(&wanted),
        )?;
        let packages = self.deb_files(&String::from_utf8_lossy(&list.stdout))?;
        if packages.is_empty() {
            return Err(ImageError::Missing("packages"));
        }
        let kernel = self.find_deb(&kernel, None)?.ok_or(ImageError::Missing("kernel package"))?;
        Ok(Debs { packages: packages.into_iter().map(|(_, file)| file).collect(), kernel })
    }

    /// Returns the names and files of the packages in a simulated installation.
    fn deb_files(&self, simulation: &str) -> Result<Vec<(String, PathBuf)>, ImageError> {
        let mut packages = Vec::new();
        for (name, version) in simulation.lines().filter_map(parse_inst_line) {
            let file = self.find_deb(&name, Some(&version))?.ok_or(ImageError::Missing("downloaded package"))?;
            packages.push((name, file));
        }
        Ok(packages)
    }

    /// Finds the downloaded file of a package.
    fn find_deb(&self, name: &str, version: Option<&str>) -> Result<Option<PathBuf>, ImageError> {
        let archives = self.state_dir.join("cache/archives");
        let entries = fs::read_dir(&archives).map_err(io_error("cannot read", &archives))?;
        let prefix = match version {
            Some(version) => format!("{name}_{}_", version.replace(':', "%3a")),
            None => format!("{name}_"),
        };
        let files = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        Ok(files.filter(|f| f.starts_with(&prefix) && f.ends_with(".deb")).max().map(|f| archives.join(f)))
    }

    /// Returns the package that the kernel metapackage depends on.
    fn kernel_name(&self, metapackage: &str) -> Result<String, ImageError> {
        let output = run("apt-cache depends of the kernel", self.command("apt-cache").args(["depends", metapackage]))?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let name = text.lines().filter_map(|line| line.trim().strip_prefix("Depends: "));
        name.map(str::to_owned)
            .find(|name| name.starts_with("linux-image-"))
            .ok_or(ImageError::Missing("kernel package"))
    }
}

/// Parses the name and version from `Inst name [installed version] (version archive [arch])`.
fn parse_inst_line(line: &str) -> Option<(String, String)> {
    let rest = line.strip_prefix("Inst ")?;
    let name = rest.split_whitespace().next()?.split(':').next()?;
    let version = rest.split_once('(')?.1.split_whitespace().next()?;
    Some((name.to_owned(), version.to_owned()))
}

/// Runs a download command and reports the bytes received.
fn run_with_progress(
    operation: &str,
    mut command: Command,
    archives: &Path,
    total: u64,
    progress: &mut dyn Progress,
) -> Result<(), ImageError> {
    let size = || -> u64 {
        [archives.to_owned(), archives.join("partial")]
            .iter()
            .filter_map(|dir| fs::read_dir(dir).ok())
            .flat_map(|entries| entries.flatten())
            .filter_map(|entry| entry.metadata().ok())
            .filter(fs::Metadata::is_file)
            .map(|meta| meta.len())
            .sum()
    };
    let before = size();
    let mut last_poll = Instant::now();
    let output = output(operation, &mut command, &mut || {
        if last_poll.elapsed() >= POLL_INTERVAL {
            last_poll = Instant::now();
            progress.advance(size().saturating_sub(before).min(total), total);
        }
    })?;
    if output.status.success() { Ok(()) } else { Err(classify_error(operation, output_tail(&output))) }
}
