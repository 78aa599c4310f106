//! The part of a specification that depends on the kind of machine.

use super::container::{Container, Resolver, Runtime};
use super::devices::Disk;
use super::mounts::{Bind, Tmpfs, Volume};
use super::protection::StrategyKind;
use crate::units::ByteSize;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

/// The table `[machine.native]`, `[machine.riscv]` or `[machine.kvm]`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[expect(clippy::large_enum_variant, reason = "a workload has one, and a box would hinder every pattern")]
pub enum Machine {
    Native(Native),
    /// An emulated RV64 machine.
    Riscv(VmSpec),
    /// An x86-64 machine on KVM.
    Kvm(VmSpec),
}

impl Default for Machine {
    fn default() -> Self {
        Self::Native(Native::default())
    }
}

/// A variant of [`Machine`] without its settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MachineKind {
    #[default]
    Native,
    Riscv,
    Kvm,
}

impl MachineKind {
    /// Whether such machines can be deterministic. See [`Machine::can_replay`].
    #[must_use]
    pub fn can_replay(self) -> bool {
        self != Self::Kvm
    }
}

impl fmt::Display for MachineKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Native => "native",
            Self::Riscv => "riscv",
            Self::Kvm => "kvm",
        })
    }
}

impl Machine {
    /// Returns the format of its disks. The content does not decide, because a VM could imitate a volume.
    #[must_use]
    pub fn disk_format(&self) -> crate::DiskFormat {
        match self {
            Self::Native(_) => crate::DiskFormat::Volume,
            Self::Riscv(_) | Self::Kvm(_) => crate::DiskFormat::Raw,
        }
    }

    #[must_use]
    pub fn kind(&self) -> MachineKind {
        match self {
            Self::Native(_) => MachineKind::Native,
            Self::Riscv(_) => MachineKind::Riscv,
            Self::Kvm(_) => MachineKind::Kvm,
        }
    }

    /// Whether the machine is deterministic, so that a log of its inputs can be replayed.
    #[must_use]
    pub fn can_replay(&self) -> bool {
        match self {
            Self::Native(native) => native.cpu_count() <= 1 && !native.no_code_patches,
            Self::Riscv(_) | Self::Kvm(_) => self.kind().can_replay(),
        }
    }

    /// The strategy of a specification that names none.
    #[must_use]
    pub fn default_strategy(&self) -> StrategyKind {
        if self.can_replay() { StrategyKind::default() } else { StrategyKind::Remus }
    }

    /// The disk images, including those of volumes. The index is the slot.
    #[must_use]
    pub fn disks(&self) -> Vec<Disk> {
        match self {
            Self::Native(native) => {
                native.volumes.iter().map(|volume| Disk { path: volume.source.clone(), ..Disk::default() }).collect()
            }
            Self::Riscv(vm) | Self::Kvm(vm) => vm.disks.clone(),
        }
    }

    /// The files that are read only when the workload starts. A backup can join without them. A file that
    /// several containers use appears once.
    #[must_use]
    pub fn boot_files(&self) -> Vec<PathBuf> {
        let mut paths = Vec::new();
        for file in self.clone().boot_files_mut() {
            if !paths.contains(file.path) {
                paths.push(file.path.clone());
            }
        }
        paths
    }

    /// The boot files that several workloads may have in common: root file systems, kernels, RAM disks and firmware.
    #[must_use]
    pub fn image_files(&self) -> Vec<PathBuf> {
        let mut machine = self.clone();
        let images = machine.boot_files_mut().into_iter().filter(|file| file.is_image);
        images.map(|file| file.path.clone()).collect()
    }

    /// Like [`Self::boot_files`], with each use of a file, and its name in a [`crate::archive::Archive`].
    pub fn boot_files_mut(&mut self) -> Vec<BootFile<'_>> {
        let mut files = Vec::new();
        match self {
            Self::Native(native) => native.add_boot_files(&mut files),
            Self::Riscv(vm) | Self::Kvm(vm) => {
                files.extend(BootFile::image("kernel", &mut vm.kernel));
                files.extend(BootFile::image("initrd", &mut vm.initrd));
                files.extend(BootFile::image("bios", &mut vm.bios));
                files.extend(BootFile::private("snapshot", &mut vm.snapshot));
            }
        }
        files
    }

    /// The paths of the disks, or of the volumes' images. The index is the slot.
    pub fn disk_paths_mut(&mut self) -> Vec<&mut PathBuf> {
        match self {
            Self::Native(native) => native.volumes.iter_mut().map(|volume| &mut volume.source).collect(),
            Self::Riscv(vm) | Self::Kvm(vm) => vm.disks.iter_mut().map(|disk| &mut disk.path).collect(),
        }
    }

    /// The volumes of a native workload. A VM has none.
    #[must_use]
    pub fn volumes(&self) -> &[Volume] {
        match self {
            Self::Native(native) => &native.volumes,
            Self::Riscv(_) | Self::Kvm(_) => &[],
        }
    }

    /// The machine snapshot to resume.
    #[must_use]
    pub fn snapshot(&self) -> Option<&Path> {
        match self {
            Self::Native(native) => native.snapshot.as_deref(),
            Self::Riscv(vm) | Self::Kvm(vm) => vm.snapshot.as_deref(),
        }
    }

    /// Drops the snapshot. Once the workload has run, its disks no longer match that memory image.
    pub fn clear_snapshot(&mut self) {
        match self {
            Self::Native(native) => native.snapshot = None,
            Self::Riscv(vm) | Self::Kvm(vm) => vm.snapshot = None,
        }
    }

    pub(super) fn resolve_paths(&mut self, base: &Path) {
        // Without a root file system, the program's path refers to the host.
        if let Self::Native(native @ Native { image: None, rootfs: None, .. }) = self
            && let Some(program) = native.entrypoint.iter_mut().chain(&mut native.command).next()
            && program.contains('/')
        {
            *program = base.join(&*program).to_string_lossy().into_owned();
        }
        for file in self.boot_files_mut() {
            *file.path = base.join(&*file.path);
        }
        // The empty path is that of a volume which a daemon provides.
        for path in self.disk_paths_mut().into_iter().filter(|path| !path.as_os_str().is_empty()) {
            *path = base.join(&*path);
        }
        if let Self::Native(native) = self {
            for files in native.host_files_mut() {
                files.path = base.join(&files.path).components().collect();
            }
        }
    }
}

/// The path of a boot file in a specification.
#[derive(Debug)]
pub struct BootFile<'a> {
    /// The name of its entry in a [`crate::archive::Archive`].
    pub entry: String,
    /// Whether several workloads may have the same file.
    pub is_image: bool,
    pub path: &'a mut PathBuf,
}

impl<'a> BootFile<'a> {
    fn image(entry: impl Into<String>, path: &'a mut Option<PathBuf>) -> Option<Self> {
        Some(Self { entry: entry.into(), is_image: true, path: path.as_mut()? })
    }

    fn private(entry: impl Into<String>, path: &'a mut Option<PathBuf>) -> Option<Self> {
        Some(Self { entry: entry.into(), is_image: false, path: path.as_mut()? })
    }
}

impl Native {
    fn add_boot_files<'a>(&'a mut self, files: &mut Vec<BootFile<'a>>) {
        files.extend(BootFile::image("rootfs.tar", &mut self.rootfs));
        files.extend(BootFile::private("overlay.tar", &mut self.overlay));
        files.extend(BootFile::private("snapshot", &mut self.snapshot));
        let mut secrets = Vec::from_iter(&mut self.secrets);
        let mut binds = Vec::from_iter(&mut self.binds);
        for (index, container) in self.containers.iter_mut().enumerate() {
            files.extend(BootFile::image(format!("rootfs{index}.tar"), &mut container.rootfs));
            files.extend(BootFile::private(format!("overlay{index}.tar"), &mut container.overlay));
            secrets.extend(&mut container.secrets);
            binds.extend(&mut container.binds);
        }
        for (index, secret) in secrets.into_iter().enumerate() {
            files.push(BootFile { entry: format!("secret{index}"), is_image: false, path: &mut secret.source });
        }
        for (index, bind) in binds.into_iter().enumerate() {
            files.extend(BootFile::private(format!("bind{index}.tar"), &mut bind.host.archive));
        }
        for (index, host) in self.volumes.iter_mut().filter_map(|volume| volume.host.as_mut()).enumerate() {
            files.extend(BootFile::private(format!("files{index}.tar"), &mut host.archive));
        }
    }
}

/// An x86-64 Linux program that runs on the host's CPU, on the library OS.
///
/// A key that is not set takes its value from the image configuration in the root file system, if there is one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct Native {
    /// A container image, as `[REGISTRY/]NAME[:TAG][@DIGEST]`, instead of `rootfs`. The workload records the digest. The
    /// image supplies the defaults of the keys below and of `stop-signal`, and under a daemon those of `health` and
    /// `volume`.
    pub image: Option<String>,
    /// The root file system: a directory or a tar archive. The default holds only the host's program and its libraries.
    #[schema(value_type = Option<String>)]
    pub rootfs: Option<PathBuf>,
    /// A directory or a tar archive that is laid over the root file system at each start, like a layer of an image.
    #[schema(value_type = Option<String>)]
    pub overlay: Option<PathBuf>,
    /// Arguments before `command`. If set, the image's entry point and command are not used.
    pub entrypoint: Vec<String>,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// `NAME=VALUE` entries. The last entry of a name wins.
    pub env: Vec<String>,
    /// `USER[:GROUP]`, by name or number. The default is root.
    pub user: Option<String>,
    /// The working directory in the guest. The default is `/`.
    pub workdir: Option<String>,
    /// The host name that the program sees, of at most 64 characters. The default is the workload's name.
    pub hostname: Option<String>,
    /// A machine snapshot to resume, whose runner the host must have. It excludes the keys that describe the program.
    /// Under a daemon, such a workload cannot be started a second time.
    #[schema(value_type = Option<String>)]
    pub snapshot: Option<PathBuf>,
    /// The CPU features that the program sees. Every backup's host needs all of them.
    pub cpu: CpuModel,
    /// A limit on the CPU time of each replica, in CPUs from 0.1 to 32. It includes the work of replication, and needs a
    /// daemon with a delegated control group. It does not make threads run in parallel. The default is no limit.
    #[schema(value_type = Option<f64>)]
    pub cpus: Option<Cpus>,
    /// How many threads run at once, from 1 to 32. The program sees that many CPUs. Above 1 the strategy is `remus`, which
    /// is much slower for short requests. The default is 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parallel_threads: Option<u32>,
    /// Leaves the code in memory as it is in its files, for a program that checks it. Each syscall then costs a signal,
    /// the strategy is `remus`, and the program sees the host's CPU.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_code_patches: bool,
    /// Writes each syscall to the replica's standard error.
    pub trace: bool,
    /// Adds the port for Orbit tasks.
    pub orbit: bool,
    /// How much of the recent output of each container is kept, in the workload's memory: 1K to 16M. The default is
    /// 256K.
    pub log_size: Option<ByteSize>,
    /// Kernel parameters by their dotted names, such as `net.core.somaxconn`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sysctls: BTreeMap<String, String>,
    /// Name resolution.
    #[serde(skip_serializing_if = "Resolver::is_default")]
    pub resolver: Resolver,
    /// Privileges and limits.
    #[serde(skip_serializing_if = "Runtime::is_default")]
    pub runtime: Runtime,
    /// Read-only files of the host.
    #[serde(rename = "bind", skip_serializing_if = "Vec::is_empty")]
    pub binds: Vec<Bind>,
    /// Directories in memory.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tmpfs: Vec<Tmpfs>,
    /// Several containers that fail over together. They exclude those keys above that a container also has.
    #[serde(rename = "container", skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<Container>,
    /// Persistent directories.
    #[serde(rename = "volume")]
    pub volumes: Vec<Volume>,
    /// Files that the workload reads in `/run/secrets`. Hosts copy them from each other, and not through the store.
    #[serde(rename = "secret")]
    pub secrets: Vec<Secret>,
}

impl Native {
    /// The number of CPUs that the program sees.
    #[must_use]
    pub fn cpu_count(&self) -> u32 {
        self.parallel_threads.unwrap_or(1)
    }

    /// Says whether the threads run in parallel, for a status.
    #[must_use]
    pub fn describe_threads(&self) -> String {
        match self.cpu_count() {
            1 => "all threads share one CPU".into(),
            count => format!("{count} threads run in parallel"),
        }
    }
}

/// A number of CPUs with up to three decimals, as for Docker's `--cpus`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "f64", into = "f64")]
pub struct Cpus(u32);

impl Cpus {
    /// The most CPUs of a workload.
    pub const MAX: f64 = 32.0;

    /// Returns the number in thousandths.
    #[must_use]
    pub fn millis(self) -> u32 {
        self.0
    }
}

impl TryFrom<f64> for Cpus {
    type Error = String;

    fn try_from(cpus: f64) -> Result<Self, String> {
        if !(0.1..=Self::MAX).contains(&cpus) {
            return Err(format!("invalid number of CPUs {cpus}: expected 0.1 to {}", Self::MAX));
        }
        Ok(Self((cpus * 1000.0).round() as u32))
    }
}

impl From<Cpus> for f64 {
    fn from(cpus: Cpus) -> Self {
        Self::from(cpus.0) / 1000.0
    }
}

impl std::str::FromStr for Cpus {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.parse::<f64>().map_err(|_| format!("invalid number of CPUs {text:?}"))?.try_into()
    }
}

/// A secret file. Flag: `[NAME=]FILE`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Secret {
    /// The file's name in `/run/secrets`.
    pub name: String,
    /// The file on the host, of at most 1 MiB.
    #[schema(value_type = String)]
    pub source: PathBuf,
}

impl Secret {
    /// Where a workload finds its secrets, as under Docker Compose.
    pub const DIRECTORY: &str = "/run/secrets";
}

impl std::str::FromStr for Secret {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split_once('=').or_else(|| Some((Path::new(text).file_name()?.to_str()?, text)));
        let (name, source) = parts.filter(|(_, source)| !source.is_empty()).ok_or("expected [NAME=]FILE")?;
        Ok(Self { name: name.into(), source: source.into() })
    }
}

/// The CPU features that a native workload sees. Every backup's host needs all of them.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub enum CpuModel {
    /// The features that all hosts of the cluster have when the workload starts
    #[default]
    #[serde(rename = "cluster")]
    Cluster,
    /// All features of the host on which the workload starts
    #[serde(rename = "host")]
    Host,
    /// Up to SSE4.2, with AES and PCLMULQDQ if all hosts have them
    #[serde(rename = "x86-64-v2")]
    #[value(name = "x86-64-v2")]
    V2,
    /// Also AVX2, FMA, BMI1 and BMI2
    #[serde(rename = "x86-64-v3")]
    #[value(name = "x86-64-v3")]
    V3,
}

/// A virtual machine of either architecture.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct VmSpec {
    /// For RISC-V, an uncompressed Linux `Image` or an S-mode ELF file. For KVM, a `bzImage`.
    #[schema(value_type = Option<String>)]
    pub kernel: Option<PathBuf>,
    /// The initial RAM disk.
    #[schema(value_type = Option<String>)]
    pub initrd: Option<PathBuf>,
    /// The kernel command line.
    pub append: Option<String>,
    /// Firmware (ELF or flat) that starts in M-mode. RISC-V only.
    #[schema(value_type = Option<String>)]
    pub bios: Option<PathBuf>,
    /// A machine snapshot to resume. Under a daemon only the first start uses it; later starts boot `kernel`.
    #[schema(value_type = Option<String>)]
    pub snapshot: Option<PathBuf>,
    /// The number of virtual CPUs: 1 to 8 for RISC-V, 1 to 32 for KVM.
    pub cpus: u32,
    /// Adds a virtio entropy device.
    pub rng: bool,
    /// Adds the port for Orbit tasks. RISC-V only.
    pub orbit: bool,
    /// The execution engine. The default is the JIT on x86-64 Linux hosts and the interpreter elsewhere. RISC-V only.
    pub engine: Option<Engine>,
    /// What a reboot of the guest does.
    pub on_reset: OnExit,
    /// What a kernel panic, or a shutdown with a failure status, does. The default is `stop`.
    pub on_panic: Option<OnExit>,
    /// Disks, in slot order.
    #[serde(rename = "disk")]
    pub disks: Vec<Disk>,
}

impl Default for VmSpec {
    fn default() -> Self {
        Self {
            kernel: None,
            initrd: None,
            append: None,
            bios: None,
            snapshot: None,
            cpus: 1,
            rng: true,
            orbit: false,
            engine: None,
            on_reset: OnExit::Restart,
            on_panic: None,
            disks: Vec::new(),
        }
    }
}

/// What executes RISC-V instructions. The guest cannot observe the choice, so replicas may differ in it.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Engine {
    /// The reference implementation; works on every host
    Interpreter,
    /// Translate to host code; x86-64 Linux hosts only
    Jit,
}

/// What happens to a VM when its guest resets or panics.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum OnExit {
    /// Reboot in place and stay protected
    Restart,
    /// Stop on both hosts
    Stop,
}
