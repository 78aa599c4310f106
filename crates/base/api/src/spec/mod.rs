//! The specification of a workload, which is either a VM or a native workload (a sandboxed Linux process).
//!
//! The TOML file, the flags of `pollux run`, the record in the cluster's store and the handshake between primary and
//! backup all use this one type. The doc comments of the fields are the source of docs/reference/specification.md.

mod container;
mod devices;
mod encoding;
mod file;
mod lifecycle;
mod machine;
mod mount_request;
mod mounts;
mod network;
mod protection;
mod redact;
mod runtime;
#[cfg(test)]
mod tests;
mod validate;
mod validate_containers;
mod watch;

pub use container::{Condition, Container, Hook, Resolver, Runtime, Ulimit};
pub use devices::{Console, Disk, DiskMode, InterfaceAddress, Mac, Net, Port, Protocol};
pub use file::SpecFile;
pub use lifecycle::{HealthCheck, HttpTarget, Restart, Signal, Update};
pub use machine::{BootFile, CpuModel, Cpus, Engine, Machine, MachineKind, Native, OnExit, Secret, VmSpec};
pub use mount_request::{MountRequest, MountSource, WritablePaths, host_volume_name};
pub use mounts::{Bind, HostFiles, RESERVED_MOUNTS, Tmpfs, Volume, VolumeMount, normalize_target};
pub use network::Destination;
pub use protection::{OnNetLoss, OnTerm, Protection, Strategy, StrategyKind};
pub use runtime::{CapabilityChanges, resource_number, sysctl_has_effect};
pub use validate::{SpecError, check_env};
pub use watch::{Action, Reaction, Watch};

use crate::units::{ByteSize, Interval, serde_as_text};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// The version of the specification that this build reads and writes.
pub const VERSION: u32 = 1;

/// What a workload is and how it is protected. [`Spec::validate`] checks what the types cannot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default, remote = "Self")]
pub struct Spec {
    /// The version of this format.
    pub version: u32,
    /// Unique in the cluster. Letters, digits, `-`, `_` and `.`. The default is the file's name.
    pub name: String,
    /// Text for people and tools, by name. Pollux does not interpret it, except for the labels of `pollux compose`.
    pub labels: BTreeMap<String, String>,
    /// Guest memory: a multiple of 2M from 16M to 64G. The default is 2G for a native workload and 512M for a VM.
    pub memory: Option<ByteSize>,
    /// Published ports, each `[IP:]HOST_PORT:PORT[/udp|/proxy-v1|/proxy-v2]`. Under a daemon, on every host.
    pub ports: Vec<Port>,
    /// Further names on the cluster network, each `NAME.GROUP`. Only workloads that have an alias in the same group
    /// resolve it, also as `NAME`.
    pub aliases: Vec<String>,
    /// On the cluster network, reaches and is reached by only the workloads that have an alias in one of its groups.
    pub isolate: bool,
    /// Reaches nothing outside the cluster network, except for the clients of its published ports.
    pub internal: bool,
    /// Restricted destinations that the workload may reach, each `IP[/PREFIX][:PORT]`, or `host[:PORT]` for all
    /// addresses of all hosts. Restricted are the hosts except for published ports, link-local addresses, and the store,
    /// which needs an entry with its port.
    pub allow_egress: Vec<Destination>,
    /// `stdio`, `attach`, `none`, `socket=PATH` or `file=PATH`. The default is `stdio`, or `attach` under a daemon.
    pub console: Option<Console>,
    /// How the guest's clock advances.
    pub clock: Clock,
    /// The guest's wall-clock time at boot, in seconds since 1970. The default is the host's time, which the clock
    /// then follows. If this is set, a resumed snapshot continues at its own time.
    pub boot_time: Option<u64>,
    /// The seed of the guest's random number generator: 64 hexadecimal digits. The default is random at each start.
    pub rng_seed: Option<Seed>,
    /// When a daemon starts the workload again. The default is `on-failure`. The delay starts at 250ms, and doubles up to
    /// 1m while runs last less than 10s.
    pub restart: Option<Restart>,
    /// The signal that asks a native workload's first process to exit, such as `SIGINT`. The default is `SIGTERM`.
    pub stop_signal: Option<Signal>,
    /// How long the guest may take to shut down before it is stopped.
    pub stop_timeout: Interval,
    /// Network interfaces, in slot order. A native workload has one, which can have both a floating address and an entry
    /// for the cluster network.
    #[serde(rename = "net")]
    pub nets: Vec<Net>,
    /// One of `[machine.native]`, `[machine.riscv]` and `[machine.kvm]`.
    pub machine: Machine,
    /// Replication settings.
    pub protection: Protection,
    /// A check whose failure restarts the workload. Only under a daemon.
    pub health: Option<HealthCheck>,
    /// How a daemon checks a changed specification.
    pub update: Option<Update>,
    /// Keeps the recent execution as recordings.
    pub history: Option<History>,
    /// Makes the cluster observe the workload, and act on what it finds. An empty table runs the detectors.
    pub watch: Option<Watch>,
}

impl Default for Spec {
    fn default() -> Self {
        Self {
            version: VERSION,
            name: String::new(),
            labels: BTreeMap::new(),
            memory: None,
            ports: Vec::new(),
            aliases: Vec::new(),
            isolate: false,
            internal: false,
            allow_egress: Vec::new(),
            console: None,
            clock: Clock::default(),
            boot_time: None,
            rng_seed: None,
            restart: None,
            stop_signal: None,
            stop_timeout: Interval::millis(60_000),
            nets: Vec::new(),
            machine: Machine::default(),
            protection: Protection::default(),
            health: None,
            update: None,
            history: None,
            watch: None,
        }
    }
}

impl Spec {
    /// Whether the workload limits its CPU time, which needs a control group.
    #[must_use]
    pub fn has_cpu_quota(&self) -> bool {
        matches!(&self.machine, Machine::Native(native) if native.cpus.is_some())
    }

    /// Call this after a change of the machine, whose default strategy was `old_default`. A workload with that strategy gets
    /// the new default.
    pub fn follow_default_strategy(&mut self, old_default: StrategyKind) {
        let kind = self.machine.default_strategy();
        if kind == old_default || self.protection.strategy != old_default {
            return;
        }
        self.protection.strategy = kind;
        if kind == StrategyKind::Lockstep {
            self.protection.checkpoint_interval = None;
        }
    }

    /// Guest memory in bytes. The default is 2 GiB for a native workload and 512 MiB for a VM.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        let default = match self.machine {
            Machine::Native(_) => 2 << 30,
            Machine::Riscv(_) | Machine::Kvm(_) => 512 << 20,
        };
        self.memory.map_or(default, |size| size.0)
    }

    /// The most memory that a replica may need, in bytes. While a backup joins, the guest's pages may exist three times,
    /// and the replica buffers a checkpoint or a log as well.
    #[must_use]
    pub fn replica_memory_limit(&self) -> u64 {
        self.memory_bytes().saturating_mul(5).saturating_add(1 << 30)
    }

    /// Resolves every relative path against `base`.
    pub fn resolve_paths(&mut self, base: &Path) {
        self.machine.resolve_paths(base);
        let console = match &mut self.console {
            Some(Console::File(path) | Console::Socket(path)) => Some(path),
            _ => None,
        };
        for path in console.into_iter().chain(self.history.as_mut().map(|history| &mut history.dir)) {
            *path = base.join(&*path);
        }
    }

    /// Returns the specification as a user writes it: without `rootfs` if that is only a host's copy of `image`.
    #[must_use]
    pub fn without_image_copy(mut self) -> Self {
        if let Machine::Native(native) = &mut self.machine {
            let mut containers = native.all_containers();
            for container in containers.iter_mut().filter(|container| container.image.is_some()) {
                container.rootfs = None;
            }
            native.set_containers(containers);
        }
        self
    }

    /// Returns the specification for a backup: the primary's settings, combined with the host resources in `self`.
    ///
    /// Host resources are files, network attachments, the console, the history directory and the execution engine.
    #[must_use]
    pub fn with_settings_of(self, primary: Self) -> Self {
        let Self { machine, nets, console, history, ports, .. } = self;
        Self { machine, nets, console, history, ports, ..primary }
    }
}

/// How the guest's clock advances.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Clock {
    /// Follow the host's clock
    #[default]
    Real,
    /// Advance with the instruction count, and jump over idle time
    Virtual,
}

/// 32 bytes, written as 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Seed(pub [u8; 32]);

impl FromStr for Seed {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let digits: Option<Vec<u32>> = text.chars().map(|digit| digit.to_digit(16)).collect();
        let digits = digits.filter(|digits| digits.len() == 64);
        let digits = digits.ok_or_else(|| format!("invalid seed {text:?}: expected 64 hexadecimal digits"))?;
        Ok(Self(std::array::from_fn(|i| (digits[2 * i] << 4 | digits[2 * i + 1]) as u8)))
    }
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

serde_as_text!(Seed);

/// Recordings of the recent execution, for `pollux debug` and `pollux snapshot restore`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct History {
    /// The directory for the recordings. Under a daemon, a replica uses the subdirectory with its host's name.
    #[schema(value_type = String)]
    pub dir: PathBuf,
    /// The space that all recordings may take; the oldest are removed first.
    #[serde(default = "History::default_keep")]
    pub keep: ByteSize,
    /// How often a new recording starts, each with a snapshot of its own. At least 1 s.
    #[serde(default = "History::default_interval")]
    pub interval: Interval,
    /// How often each replica saves a snapshot with the disks in the directory. At least 1 s.
    pub snapshot_interval: Option<Interval>,
    /// How many of those snapshots each host keeps, besides those after starts and failovers. The default is 2.
    pub keep_snapshots: Option<u32>,
}

impl History {
    /// The default of `keep-snapshots`.
    pub const DEFAULT_KEPT_SNAPSHOTS: u32 = 2;

    /// A history in `dir` that keeps 10 GiB and starts a recording every 10 minutes.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            keep: Self::default_keep(),
            interval: Self::default_interval(),
            snapshot_interval: None,
            keep_snapshots: None,
        }
    }

    fn default_keep() -> ByteSize {
        ByteSize(10 << 30)
    }

    fn default_interval() -> Interval {
        Interval::millis(600_000)
    }
}
