//! Root file system archives for sandboxed processes (native workloads), built from the amd64 packages of Debian or,
//! on an Ubuntu host, of Ubuntu.
//!
//! dpkg and the package scripts run in a native workload without a network, so the host needs neither root nor user
//! namespaces (decision 20). The workload's last step writes its own file system to a volume, as a tar archive.
//!
//! An archive has up to three layers. Each is a complete archive, built from the previous one and cached separately:
//!
//! ```text
//!   base: the required packages        ─► roots/BASE.tar
//!     packages: --packages             ─► roots/PACKAGES.tar
//!       files: --overlay, --only       ─► roots/FILES.tar
//! ```

use crate::apt::{Apt, PackageSelection};
use crate::sources::Distribution;
use crate::stage1::{self, REQUIRED_PACKAGES, fresh_staging, write};
use crate::{
    Architecture, BuildOptions, ImageError, LayerTree, Progress, cache, cache_name, clean_up_failed_build, io_error,
    lock, plan, rootfs, stage2, tools,
};
use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, BufWriter, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Increment this whenever the same options and scripts produce a different archive.
const RECIPE_VERSION: u32 = 3;
const ARCHITECTURE: Architecture = Architecture::Amd64;
/// In the base system besides the required packages. Without the last two, many services would depend on systemd.
const SUPPORT_PACKAGES: [&str; 3] = ["netbase", "systemd-standalone-sysusers", "systemd-standalone-tmpfiles"];
/// The guest's directory with the scripts, the packages and the overlay. It is not archived.
const WORK_DIR: &str = ".pollux-build";
const SCRIPTS: [(&str, &str); 5] = [
    ("stage2", include_str!("guest/native/stage2")),
    ("steps", stage2::STEPS_SCRIPT),
    ("finish", include_str!("guest/native/finish")),
    ("subset", include_str!("guest/native/subset")),
    ("unit-directories", include_str!("guest/native/unit-directories")),
];
/// The largest archive. The volume is a sparse file, so unused capacity is free.
const VOLUME_BYTES: u64 = 8 << 30;
/// The workload's memory holds the packages, the installed files, and their copy in the volume.
const MEMORY_BYTES: u64 = 3 * VOLUME_BYTES;
const MAX_STATUS_BYTES: u64 = 64 << 20;

/// The configuration of a native workload that installs packages.
#[derive(Clone, Debug)]
pub struct NativeConfig<'a> {
    /// The root file system, a tar archive.
    pub rootfs: &'a Path,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The limit of the workload's memory, in bytes.
    pub memory_bytes: u64,
    /// The image of a volume, which the runner creates.
    pub volume: &'a Path,
    /// The volume's capacity in bytes.
    pub volume_bytes: u64,
    /// The volume's mount point.
    pub mount_point: String,
    /// The file to create from the volume's file of the same name.
    pub output: &'a Path,
}

/// Runs native workloads on behalf of this crate.
pub trait NativeRunner {
    /// Runs the workload without a network until it exits, passing each line of its output to `line`, and then creates
    /// the output file. Fails if the workload fails or prints nothing for too long.
    fn run(&mut self, config: &NativeConfig<'_>, line: &mut dyn FnMut(&str)) -> Result<(), String>;
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Layer {
    Base,
    Packages,
    Files,
}

/// Builds the archive with the packages and the overlay of `options`, or finds it in the cache.
///
/// If `only` is not empty, the archive has just those paths, their libraries, the overlay, `/etc`, `/run` and `/var`.
///
/// Fails as [`crate::build`] does, and with `SecondStage`, which names a log, if the installation in the workload
/// fails. Layers that were complete stay in the cache.
pub fn build_root(
    options: &BuildOptions,
    only: &[String],
    runner: &mut dyn NativeRunner,
    progress: &mut dyn Progress,
) -> Result<PathBuf, ImageError> {
    let cache = options.cache()?;
    let dir = cache.join("roots");
    let distribution = Distribution::for_native(options);
    let layers = layers(&distribution, options, only, &dir)?;
    let (_, archive) = layers.last().expect("there is a base layer");
    if !archive.is_file() {
        tools::check_installed()?;
        fs::create_dir_all(&dir).map_err(io_error("cannot create", &dir))?;
        let _lock = lock(&cache, progress)?;
        let first = layers.iter().rposition(|(_, archive)| archive.is_file()).map_or(0, |cached| cached + 1);
        let steps = layers[first..].iter().map(|(layer, _)| if *layer == Layer::Files { 1 } else { 2 }).sum();
        let mut builder =
            Builder { distribution, options, only, cache, runner, progress, step: 0, steps, has_fresh_lists: false };
        let result = layers.iter().enumerate().skip(first).try_for_each(|(index, (layer, archive))| {
            let lower = index.checked_sub(1).map(|index| layers[index].1.as_path());
            lower.inspect(|lower| cache::mark_used(lower));
            builder.build(*layer, lower, archive).map_err(|error| clean_up_failed_build(archive, error))
        });
        result.inspect_err(|_| progress.finish())?;
    }
    cache::mark_used(archive);
    progress.finish();
    Ok(archive.clone())
}

/// Returns the layers that the options need, lowest first, with their archives in `dir`.
fn layers(
    distribution: &Distribution,
    options: &BuildOptions,
    only: &[String],
    dir: &Path,
) -> Result<Vec<(Layer, PathBuf)>, ImageError> {
    let mut key = String::new();
    let mut layer = |layer, description: String| {
        key += &description;
        (layer, dir.join(cache_name(distribution.suite(), ARCHITECTURE, &key)).with_extension("tar"))
    };
    let source = (&options.mirror, &options.keyring);
    let base = format!("{RECIPE_VERSION} {SCRIPTS:?} {REQUIRED_PACKAGES:?} {SUPPORT_PACKAGES:?} {source:?}");
    let mut layers = vec![layer(Layer::Base, base)];
    if !options.packages.is_empty() {
        layers.push(layer(Layer::Packages, format!("packages {:?}", BTreeSet::from_iter(&options.packages))));
    }
    if options.overlay.is_some() || !only.is_empty() {
        layers.push(layer(Layer::Files, format!("files {only:?} {}", options.overlay_digest()?)));
    }
    Ok(layers)
}

/// Returns the packages of the base layer.
fn base_packages(distribution: &Distribution) -> Vec<&'static str> {
    let mut packages = [&REQUIRED_PACKAGES[..], &SUPPORT_PACKAGES].concat();
    if *distribution != Distribution::Debian {
        // Up to Ubuntu 24.04, `login` has this file. Later, it depends on the package.
        packages.retain(|name| *name != "login.defs");
    }
    packages
}

struct Builder<'a> {
    distribution: Distribution,
    options: &'a BuildOptions,
    only: &'a [String],
    cache: PathBuf,
    runner: &'a mut dyn NativeRunner,
    progress: &'a mut dyn Progress,
    step: usize,
    steps: usize,
    has_fresh_lists: bool,
}

impl Builder<'_> {
    fn next_step(&mut self, name: &str) {
        self.step += 1;
        self.progress.step(name, self.step, self.steps);
    }

    /// Downloads `wanted`, and the dependencies that the archive `lower` lacks.
    fn download(&mut self, wanted: &[&str], lower: Option<&Path>) -> Result<PackageSelection, ImageError> {
        let status = lower.map(dpkg_status).transpose()?.unwrap_or_default();
        let apt = Apt::prepare_for(&self.distribution, &self.cache, self.options, &status, ARCHITECTURE)?;
        if !std::mem::replace(&mut self.has_fresh_lists, true) {
            apt.update()?;
        }
        apt.download_with_dependencies(wanted, self.progress)
    }

    /// Builds `archive` on top of the archive `lower`.
    fn build(&mut self, layer: Layer, lower: Option<&Path>, archive: &Path) -> Result<(), ImageError> {
        let staging = fresh_staging(archive)?;
        // The staged files come from packages, and some have set-ID bits.
        set_mode(&staging, 0o700)?;
        let work = staging.join("work");
        let guest_work = Path::new(WORK_DIR);
        SCRIPTS.iter().try_for_each(|(name, text)| write(&work, name, text))?;
        let mut inputs = vec![(work.clone(), guest_work.to_owned())];
        let mut required = BTreeSet::new();
        let selection = match layer {
            Layer::Base => {
                self.next_step("downloading the base system");
                let selection = self.download(&base_packages(&self.distribution), None)?;
                self.next_step("installing the base system");
                required.extend(selection.debs.iter().map(|(name, _)| name.clone()));
                stage1::unpack_required(&staging.join("root"), &required, &selection, &mut ())?;
                inputs.insert(0, (staging.join("root"), ".".into()));
                selection
            }
            Layer::Packages => {
                self.next_step("downloading packages");
                let selection = self.download(&Vec::from_iter(self.options.packages.iter().map(|p| &p[..])), lower)?;
                self.next_step("installing packages");
                selection
            }
            Layer::Files => {
                self.next_step("copying files");
                write(&work, "only", &self.only.iter().map(|path| format!("{path}\n")).collect::<String>())?;
                inputs.extend(self.options.overlay.iter().map(|from| (from.join("."), guest_work.join("overlay"))));
                PackageSelection::default()
            }
        };
        write(&work, "plan", &plan::plan(&required, &selection.debs, &selection.simulation))?;
        fs::create_dir(work.join("debs")).map_err(io_error("cannot create a directory in", &work))?;
        for (_, deb) in &selection.debs {
            inputs.push((deb.clone(), guest_work.join("debs").join(deb.file_name().unwrap_or_default())));
        }
        let rootfs = staging.join("input.tar");
        write_input(&rootfs, lower, &inputs).map_err(io_error("cannot write", &rootfs))?;
        let output = staging.join("root.tar");
        let config = NativeConfig {
            rootfs: &rootfs,
            command: vec!["/bin/sh".into(), format!("/{WORK_DIR}/stage2")],
            memory_bytes: MEMORY_BYTES,
            volume: &staging.join("volume.img"),
            volume_bytes: VOLUME_BYTES,
            mount_point: format!("/{WORK_DIR}/out"),
            output: &output,
        };
        let log = staging.join("install.log");
        stage2::supervise(log, selection.debs.len(), self.progress, |line| self.runner.run(&config, line))?;
        // Package scripts generate private keys.
        set_mode(&output, 0o600)?;
        File::open(&output).and_then(|file| file.sync_all()).map_err(io_error("cannot sync", &output))?;
        fs::rename(&output, archive).map_err(io_error("cannot rename to", archive))?;
        fs::remove_dir_all(&staging).map_err(io_error("cannot remove", &staging))
    }
}

fn set_mode(path: &Path, mode: u32) -> Result<(), ImageError> {
    fs::set_permissions(path, Permissions::from_mode(mode)).map_err(io_error("cannot set permissions on", path))
}

/// Reads dpkg's list of the packages that are installed in `archive`.
fn dpkg_status(archive: &Path) -> Result<String, ImageError> {
    let mut tree = LayerTree::default();
    let file = File::open(archive).map_err(io_error("cannot open", archive))?;
    tree.add_layer(file).map_err(io::Error::other).map_err(io_error("cannot read", archive))?;
    let status = tree.read(b"var/lib/dpkg/status", MAX_STATUS_BYTES).ok_or(ImageError::Missing("dpkg status"))?;
    Ok(String::from_utf8_lossy(&status).into_owned())
}

/// Writes the entries of the archive `lower`, and then `inputs`, to the archive `to`.
fn write_input(to: &Path, lower: Option<&Path>, inputs: &[(PathBuf, PathBuf)]) -> io::Result<()> {
    let mut file = File::create(to)?;
    if let Some(lower) = lower {
        let mut end = 0;
        for entry in tar::Archive::new(File::open(lower)?).entries_with_seek()? {
            let entry = entry?;
            end = entry.raw_file_position().saturating_add(entry.size().div_ceil(512).saturating_mul(512));
        }
        io::copy(&mut File::open(lower)?.take(end), &mut file)?;
    }
    rootfs::pack_as_root(inputs, BufWriter::new(file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_release_has_its_own_archives() {
        let ubuntu = |codename: &str| Distribution::Ubuntu { codename: codename.into() };
        let archives = [Distribution::Debian, ubuntu("jammy"), ubuntu("noble")].map(|distribution| {
            let layers = layers(&distribution, &BuildOptions::default(), &[], Path::new("roots"));
            layers.expect("name the layers").remove(0).1
        });
        assert_eq!(BTreeSet::from(archives).len(), 3);
    }

    #[test]
    fn each_option_rebuilds_only_its_own_layer_and_those_above() {
        let overlay = tempfile::tempdir().expect("create a temporary directory");
        let archives = |packages: &[&str], only: &[String]| {
            let packages = packages.iter().map(|name| (*name).to_owned()).collect();
            let options = BuildOptions { packages, overlay: Some(overlay.path().into()), ..BuildOptions::default() };
            layers(&Distribution::Debian, &options, only, Path::new("roots")).expect("read the overlay")
        };
        let first = archives(&["a", "b"], &[]);
        let shared = |other: Vec<_>| first.iter().zip(&other).filter(|(first, other)| first == other).count();
        assert_eq!(shared(archives(&["b", "a"], &[])), 3);
        assert_eq!(shared(archives(&["a"], &[])), 1);
        assert_eq!(shared(archives(&["a", "b"], &["/usr/bin/a".into()])), 2);
        fs::write(overlay.path().join("file"), "").expect("write the file");
        assert_eq!(shared(archives(&["a", "b"], &[])), 2);
    }
}
