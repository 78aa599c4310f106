//! A VM's description: a TOML file, flags, or both. Every key of the file is also a flag; a flag wins.

pub use crate::choices::{ClockMode, OnEnd, OnNetLoss, OnTerm, Way};
use crate::engine::Engine;
pub use crate::net_spec::NetSpec;
use crate::volume_spec::{self, VolumeSpec};
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use pollux_host::console::ConsoleTarget;
use pollux_replica::{DiskMode, Pacing};
use pollux_riscv::config::RNG_SEED_BYTES;
use pollux_riscv::{Config, DeviceConfig, OnPanic, OnReset};
use pollux_store::ArbiterPlace;
use pollux_trust::Policy;
use serde::Deserialize;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// Smallest and largest RAM that is accepted, in bytes.
const RAM_BYTES: std::ops::RangeInclusive<u64> = 16 << 20..=64 << 30;

/// The largest VM file that is read, in bytes.
const VM_FILE_BYTES_MAX: u64 = 1 << 20;

/// Where the help has what only programs have.
const PROGRAMS: &str = "Programs without a kernel (--native)";

/// The flags of a VM; also the keys of its file (with `disk` and `net` as tables).
#[derive(Args, Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct VmArgs {
    /// The VM's name: what the arbiter, `pollux status` and the backup know it by
    #[arg(long)]
    pub name: Option<String>,
    /// Linux kernel (`Image`, not compressed) or S-mode ELF to start
    #[arg(long, value_name = "FILE")]
    pub kernel: Option<PathBuf>,
    /// Initial RAM disk
    #[arg(long, value_name = "FILE")]
    pub initrd: Option<PathBuf>,
    /// Kernel command line
    #[arg(long, value_name = "TEXT")]
    pub append: Option<String>,
    /// Firmware (ELF or flat image) started in M-mode; with --kernel, OpenSBI hands over to that
    #[arg(long, value_name = "FILE")]
    pub bios: Option<PathBuf>,
    /// RAM, e.g. 512M or 2G [default: 512M; 2G with --native]
    #[arg(long, value_name = "SIZE")]
    pub memory: Option<String>,
    /// Number of harts, 1 to 8 [default: 1]
    #[arg(long)]
    pub harts: Option<u32>,
    /// A disk image: PATH[,mode=replicated|shared][,readonly][,serial=TEXT]; may be repeated
    #[arg(long, value_name = "SPEC")]
    pub disk: Vec<DiskSpec>,
    /// A folder of a program's that outlives the machine, for `--native`: IMAGE:/FOLDER[,size=SIZE]. The
    /// disk image is made at first use; a host's folder in its place is copied into FOLDER.volume then; may be repeated
    #[arg(long, value_name = "IMAGE:/FOLDER")]
    pub volume: Vec<VolumeSpec>,
    /// A network card: switch=ADDR | tap=NAME | none [,mac=XX:XX:XX:XX:XX:XX]; may be repeated
    #[arg(long, value_name = "SPEC")]
    pub net: Vec<NetSpec>,
    /// The console: stdio, none, socket, socket=PATH or file=PATH [default: stdio]
    #[arg(long, value_name = "WHERE")]
    pub console: Option<String>,
    /// A port of this host that leads to the VM, as containers have it: [ADDR:]PORT:PORT[/udp]; may be repeated
    #[arg(short, long, value_name = "PORT:PORT")]
    #[serde(alias = "ports")]
    pub publish: Vec<String>,
    /// Leave out the random number generator
    #[arg(long)]
    pub no_rng: bool,
    /// Give the guest the port through which its programs have tasks run in copies of the machine (docs/orbit.md)
    #[arg(long)]
    pub orbit: bool,
    /// What executes the guest's instructions [default: jit on x86-64 Linux, else interpreter]
    #[arg(long, value_enum, env = "POLLUX_ENGINE")]
    pub engine: Option<Engine>,
    /// How the guest's clock goes [default: real]
    #[arg(long, value_enum)]
    pub clock: Option<ClockMode>,
    /// Wall-clock time at reset in seconds since 1970 [default: now]
    #[arg(long, value_name = "SECONDS")]
    pub rtc: Option<u64>,
    /// What the guest's random number generator is seeded with: 64 hex digits [default: drawn by the host]
    #[arg(long, value_name = "HEX")]
    pub rng_seed: Option<String>,
    /// What becomes of the VM when its guest reboots [default: restart]
    #[arg(long, value_enum)]
    pub on_reset: Option<OnEnd>,
    /// What becomes of the VM when its guest ends with a failure status, or panics [default: stop]
    #[arg(long, value_enum)]
    pub on_panic: Option<OnEnd>,
    /// How long the other side may be silent before it counts as dead, in ms [default: 300]
    #[arg(long, value_name = "MS")]
    pub failure_ms: Option<u64>,
    /// Interval of heartbeats in ms [default: 50]
    #[arg(long, value_name = "MS")]
    pub heartbeat_ms: Option<u64>,
    /// What SIGTERM and SIGHUP do to a primary that has a healthy backup [default: handover]
    #[arg(long, value_enum)]
    pub on_term: Option<OnTerm>,
    /// What a primary does that has lost its service network while its backup reaches it [default: handover]
    #[arg(long, value_enum)]
    pub on_net_loss: Option<OnNetLoss>,
    /// How the two sides are kept one VM [default: lockstep]
    #[arg(long, value_enum)]
    pub strategy: Option<Way>,
    /// Instructions in an epoch, 1000 to 10000000 [default: 32768]
    #[arg(long, value_name = "INSTRUCTIONS")]
    pub epoch: Option<u32>,
    /// Milliseconds that the VM executes between two checkpoints, 1 to 60000: a takeover executes them again [default: 50; of
    /// a journal 2000]
    #[arg(long, value_name = "MS")]
    pub checkpoint_ms: Option<u32>,
    /// A backup that executes nothing for so many ms, or whose window is full for so long, is given up [default: 5000]
    #[arg(long, value_name = "MS")]
    pub stall_ms: Option<u64>,
    /// How long a disk may take over one request before it counts as hung, in ms [default: 5000]
    #[arg(long, value_name = "MS")]
    pub disk_hang_ms: Option<u64>,
    /// Seconds between comparisons of the state digest; 0 for none [default: 1]
    #[arg(long, value_name = "S")]
    pub digest_s: Option<f64>,
    /// Protect the VM: HOST:PORT of a `pollux backup`, or several with commas: whenever the VM has lost its backup, the
    /// next of them that waits becomes one while it runs; `none`: run it alone, whatever its file says. A token that a
    /// backup has given out may stand for its address, once: then both hosts know each other
    #[arg(long, value_name = "HOST:PORT|TOKEN")]
    pub backup: Option<String>,
    /// Send no more than so much a second to a backup that joins while the VM runs, e.g. 50M [default: all that passes]
    #[arg(long, value_name = "SIZE")]
    pub clone_bandwidth: Option<String>,
    /// Who decides which side may run: a folder that all hosts reach, witness:HOST:PORT, or etcd:HOST:PORT,…
    #[arg(long, value_name = "PLACE")]
    pub arbiter: Option<ArbiterPlace>,
    /// Folder with this host's key and the peers that it knows. If it is named, TCP is authenticated on loopback, too
    /// [default: /var/lib/pollux/trust for root, else ~/.local/state/pollux/trust]
    #[arg(long, value_name = "FOLDER", env = "POLLUX_TRUST")]
    pub trust: Option<PathBuf>,
    /// Speak plain text over TCP, to other hosts as well: whoever is on the way can read and change it
    #[arg(long)]
    pub insecure: bool,
    /// A program's root file system, instead of a kernel: a folder, or a tar archive of one; without it, the program
    /// alone, with the libraries that this host has for it
    #[arg(long, value_name = "FOLDER|TAR", help_heading = PROGRAMS)]
    pub root: Option<PathBuf>,
    /// A variable for the program's environment; may be repeated
    #[arg(long, value_name = "NAME=VALUE", help_heading = PROGRAMS)]
    pub env: Vec<String>,
    /// Who the program runs as: USER[:GROUP], by name or number [default: root, or what the image says]
    #[arg(long, help_heading = PROGRAMS)]
    pub user: Option<String>,
    /// Where the program begins [default: /, or what the image says]
    #[arg(long, value_name = "FOLDER", help_heading = PROGRAMS)]
    pub workdir: Option<PathBuf>,
    /// The CPU that it is shown: host, x86-64-v3 or x86-64-v2. Every backup needs its features [default: host]
    #[arg(long, value_name = "MODEL", help_heading = PROGRAMS)]
    pub cpu: Option<pollux_native::CpuModel>,
    /// What stands before the program's words, in place of what the image says: a key of the file alone.
    #[arg(skip)]
    pub entrypoint: Vec<String>,
    /// The program and its arguments, unless the command line has them: a key of the file alone.
    #[arg(skip)]
    pub command: Vec<String>,
    /// As `--native`: a key of the file alone.
    #[arg(skip)]
    pub native: bool,
    /// Host ports that lead to the VM, for `pollux switch --vm`: a key of the file alone.
    #[arg(skip)]
    pub forward: Vec<String>,
    /// For `pollux watch --vm`: a table of the file alone.
    #[arg(skip)]
    pub watch: WatchTable,
    /// The file that these come from, if any.
    #[arg(skip)]
    #[serde(skip)]
    pub source: Option<PathBuf>,
}

/// `[watch]`: the flags of `pollux watch` that have these names.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WatchTable {
    pub every: Option<f64>,
    pub hung: Option<u64>,
    pub pressure: Option<u32>,
    pub on: Vec<String>,
}

/// The elements of a list with commas.
pub fn backup_list(said: &str) -> Vec<String> {
    said.split(',').map(str::trim).filter(|backup| !backup.is_empty()).map(str::to_owned).collect()
}

/// A disk as a flag or a `[[disk]]` table.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct DiskSpec {
    /// The raw image.
    pub path: PathBuf,
    /// `replicated` or `shared`.
    #[serde(default)]
    pub mode: DiskSpecMode,
    /// Refuse writes.
    #[serde(default)]
    pub readonly: bool,
    /// What the guest reads as its serial number.
    #[serde(default)]
    pub serial: Option<String>,
    /// The folder that a program finds its files in, if it is a volume.
    #[serde(skip)]
    pub at: Option<String>,
}

/// See [`DiskMode`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskSpecMode {
    /// Each host has its own image.
    #[default]
    Replicated,
    /// Both hosts reach one image.
    Shared,
}

impl DiskSpec {
    /// As a flag of `pollux backup`.
    pub fn flag(&self) -> OsString {
        let mut flag = self.path.clone().into_os_string();
        if self.mode == DiskSpecMode::Shared {
            flag.push(",mode=shared");
        }
        if self.readonly {
            flag.push(",readonly");
        }
        flag
    }
}

impl From<DiskSpecMode> for DiskMode {
    fn from(mode: DiskSpecMode) -> Self {
        match mode {
            DiskSpecMode::Replicated => Self::Replicated,
            DiskSpecMode::Shared => Self::Shared,
        }
    }
}

impl std::str::FromStr for DiskSpec {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut parts = text.split(',');
        let path = parts.next().unwrap_or_default();
        ensure!(!path.is_empty(), "a disk needs a path: PATH[,mode=shared][,readonly][,serial=TEXT]");
        let mut spec = Self {
            path: path.into(),
            mode: DiskSpecMode::default(),
            readonly: false,
            serial: None,
            at: None,
        };
        for part in parts {
            match part.split_once('=').unwrap_or((part, "")) {
                ("mode", "replicated") => spec.mode = DiskSpecMode::Replicated,
                ("mode", "shared") => spec.mode = DiskSpecMode::Shared,
                ("readonly", "") => spec.readonly = true,
                ("serial", serial) => spec.serial = Some(serial.into()),
                _ => bail!(
                    "unknown disk option {part:?}; there are mode=replicated|shared, readonly and serial=TEXT"
                ),
            }
        }
        Ok(spec)
    }
}

/// A VM that is ready to be built.
#[derive(Clone, Debug)]
pub struct Vm {
    /// Its name.
    pub name: String,
    /// The machine.
    pub machine: Config,
    /// Disks, in slot order.
    pub disks: Vec<(u8, DiskSpec)>,
    /// Network cards with their addresses.
    pub nets: Vec<(u8, [u8; 6], NetSpec)>,
    /// The console.
    pub console: ConsoleTarget,
    /// How the node behaves.
    pub settings: pollux_replica::Settings,
    /// What starts.
    pub args: VmArgs,
}

impl VmArgs {
    /// Reads `file`, if given, and lays these flags over it.
    pub fn merged_with(self, file: Option<&Path>) -> Result<Self> {
        let Some(path) = file else { return Ok(self) };
        let bytes = crate::files::read_file(path, "VM file", VM_FILE_BYTES_MAX)?;
        let text =
            String::from_utf8(bytes).with_context(|| format!("{} is not a VM file", path.display()))?;
        let folder = path.parent().unwrap_or(Path::new("."));
        let merged =
            self.over(&text, folder).with_context(|| format!("{} is not a VM file", path.display()))?;
        Ok(Self { source: Some(path.into()), ..merged })
    }

    /// Lays these flags over the text of a VM file that lies in `folder`.
    pub fn over(self, text: &str, folder: &Path) -> Result<Self> {
        let base: Self = toml::from_str(text)?;
        let base = base.relative_to(folder);
        Ok(Self {
            name: self.name.or(base.name),
            kernel: self.kernel.or(base.kernel),
            initrd: self.initrd.or(base.initrd),
            append: self.append.or(base.append),
            bios: self.bios.or(base.bios),
            memory: self.memory.or(base.memory),
            harts: self.harts.or(base.harts),
            disk: if self.disk.is_empty() { base.disk } else { self.disk },
            volume: if self.volume.is_empty() { base.volume } else { self.volume },
            net: if self.net.is_empty() { base.net } else { self.net },
            console: self.console.or(base.console),
            publish: if self.publish.is_empty() { base.publish } else { self.publish },
            no_rng: self.no_rng || base.no_rng,
            orbit: self.orbit || base.orbit,
            engine: self.engine.or(base.engine),
            clock: self.clock.or(base.clock),
            rtc: self.rtc.or(base.rtc),
            rng_seed: self.rng_seed.or(base.rng_seed),
            on_reset: self.on_reset.or(base.on_reset),
            on_panic: self.on_panic.or(base.on_panic),
            failure_ms: self.failure_ms.or(base.failure_ms),
            heartbeat_ms: self.heartbeat_ms.or(base.heartbeat_ms),
            on_term: self.on_term.or(base.on_term),
            on_net_loss: self.on_net_loss.or(base.on_net_loss),
            strategy: self.strategy.or(base.strategy),
            epoch: self.epoch.or(base.epoch),
            checkpoint_ms: self.checkpoint_ms.or(base.checkpoint_ms),
            stall_ms: self.stall_ms.or(base.stall_ms),
            disk_hang_ms: self.disk_hang_ms.or(base.disk_hang_ms),
            digest_s: self.digest_s.or(base.digest_s),
            backup: self.backup.or(base.backup),
            clone_bandwidth: self.clone_bandwidth.or(base.clone_bandwidth),
            arbiter: self.arbiter.or(base.arbiter),
            trust: self.trust.or(base.trust),
            insecure: self.insecure || base.insecure,
            root: self.root.or(base.root),
            // The last one of a name counts.
            env: base.env.into_iter().chain(self.env).collect(),
            user: self.user.or(base.user),
            workdir: self.workdir.or(base.workdir),
            cpu: self.cpu.or(base.cpu),
            entrypoint: base.entrypoint,
            command: base.command,
            native: self.native || base.native,
            forward: base.forward,
            watch: base.watch,
            source: self.source,
        })
    }

    /// Paths in a file are relative to the file.
    fn relative_to(mut self, folder: &Path) -> Self {
        let paths = [&mut self.kernel, &mut self.initrd, &mut self.bios, &mut self.root, &mut self.trust];
        for path in paths.into_iter().flatten().chain(self.disk.iter_mut().map(|disk| &mut disk.path)) {
            *path = folder.join(&*path);
        }
        self.volume.iter_mut().for_each(|volume| volume.source = folder.join(&volume.source));
        self.arbiter = self.arbiter.map(|place| place.relative_to(folder));
        if let Some((kind @ ("file" | "socket"), path)) =
            self.console.as_deref().and_then(|c| c.split_once('='))
            && !path.is_empty()
        {
            self.console = Some(format!("{kind}={}", folder.join(path).display()));
        }
        self
    }

    /// How this VM's process speaks over TCP.
    pub fn policy(&self) -> Policy {
        Policy::new(self.trust.clone(), self.insecure)
    }

    /// Where backups wait, the first one first; none: the VM is to run alone.
    pub fn backups(&self) -> Result<Vec<String>> {
        let said = self.backup.as_deref().filter(|backup| *backup != "none").unwrap_or_default();
        let backups = backup_list(said);
        ensure!(
            backups.is_empty() || self.arbiter.is_some(),
            "a VM that has a backup needs an arbiter, which decides who may run: --arbiter FOLDER, or `arbiter` in the VM file"
        );
        Ok(backups)
    }

    /// Checks everything that can be checked without opening anything but the disks (for their sizes).
    pub fn resolve(self, default_name: &str, disk_bytes: impl Fn(&DiskSpec) -> Result<u64>) -> Result<Vm> {
        let name = self.name.clone().unwrap_or_else(|| default_name.into());
        pollux_arbiter::validate_name(&name).map_err(|e| anyhow::anyhow!("--name {name:?}: {e}"))?;
        let ram_bytes =
            parse_size(self.memory.as_deref().unwrap_or(if self.native { "2G" } else { "512M" }))?;
        ensure!(
            RAM_BYTES.contains(&ram_bytes) && ram_bytes.is_multiple_of(2 << 20),
            "--memory must be a multiple of 2M from 16M to 64G, not {ram_bytes} bytes"
        );
        let harts = self.harts.unwrap_or(1);
        ensure!(
            (1..=pollux_riscv::config::HARTS_MAX).contains(&harts),
            "--harts must be 1 to 8, not {harts}"
        );
        let mut devices = Vec::new();
        let mut disks = Vec::new();
        volume_spec::check(&self.volume)?;
        for spec in self.disk.iter().cloned().chain(self.volume.iter().map(VolumeSpec::disk)) {
            let serial = spec.serial.clone().unwrap_or_else(|| format!("pollux{}", disks.len()));
            ensure!(
                serial.is_ascii() && serial.len() <= 20,
                "disk serial {serial:?}: at most 20 ASCII characters"
            );
            let (bytes, read_only) = (disk_bytes(&spec)?, spec.readonly);
            disks.push((devices.len() as u8, spec));
            devices.push(DeviceConfig::Block { bytes, read_only, serial });
        }
        let mut nets = Vec::new();
        for (index, spec) in self.net.iter().enumerate() {
            let mac = spec.mac(&name, index)?;
            nets.push((devices.len() as u8, mac, spec.clone()));
            devices.push(DeviceConfig::Net { mac });
        }
        devices.extend((!self.no_rng).then_some(DeviceConfig::Rng));
        devices.extend(self.orbit.then_some(DeviceConfig::Orbit));
        ensure!(
            devices.len() <= pollux_riscv::config::SLOTS,
            "{} devices, but the board has {} slots",
            devices.len(),
            pollux_riscv::config::SLOTS
        );
        let rtc_s = self.rtc.unwrap_or_else(|| {
            std::time::SystemTime::now()
                .duration_since(std::time::UNIX_EPOCH)
                .map_or(0, |since| since.as_secs())
        });
        let rtc_base_ns = rtc_s.checked_mul(1_000_000_000).context("--rtc lies too far in the future")?;
        let on_reset = match self.on_reset.unwrap_or(OnEnd::Restart) {
            OnEnd::Restart => OnReset::Restart,
            OnEnd::Stop => OnReset::Stop,
        };
        let on_panic = match self.on_panic.unwrap_or(OnEnd::Stop) {
            OnEnd::Restart => OnPanic::Restart,
            OnEnd::Stop => OnPanic::Stop,
        };
        let rng_seed = rng_seed(self.rng_seed.as_deref())?;
        let settings = self.settings(&disks)?;
        let console = parse_console(self.console.as_deref().unwrap_or("stdio"), &name)?;
        Ok(Vm {
            name,
            machine: Config { ram_bytes, harts, devices, rtc_base_ns, rng_seed, on_reset, on_panic },
            disks,
            nets,
            console,
            settings,
            args: self,
        })
    }

    /// The node's settings for these disks.
    pub fn settings(&self, disks: &[(u8, DiskSpec)]) -> Result<pollux_replica::Settings> {
        let mut protocol = pollux_protocol::Settings::default();
        let ms = |value: u64| value.saturating_mul(1_000_000);
        if let Some(failure) = self.failure_ms {
            protocol.failure_after_ns = ms(failure);
        }
        if let Some(heartbeat) = self.heartbeat_ms {
            protocol.heartbeat_every_ns = ms(heartbeat);
        }
        ensure!(
            protocol.heartbeat_every_ns > 0
                && protocol.heartbeat_every_ns.saturating_mul(2) <= protocol.failure_after_ns,
            "--failure-ms must be at least twice --heartbeat-ms, or one late heartbeat looks like a death"
        );
        protocol.strategy = crate::choices::strategy(self.strategy, self.epoch, self.checkpoint_ms)?;
        if let Some(stall) = self.stall_ms {
            protocol.stall_after_ns = ms(stall);
        }
        ensure!(
            protocol.stall_after_ns >= protocol.failure_after_ns,
            "--stall-ms must be at least --failure-ms: a backup is not given up for less than a death"
        );
        // Longer than the other side takes to find out that it is alone, and to claim.
        protocol.net_wait_ns = protocol.net_wait_ns.max(protocol.failure_after_ns.saturating_mul(3));
        if self.on_net_loss == Some(OnNetLoss::Stay) {
            protocol.net_loss_ns = None;
        }
        protocol.outlasts_lease = disks.iter().any(|(_, spec)| spec.mode == DiskSpecMode::Shared);
        let digest_s = self.digest_s.unwrap_or(1.0);
        ensure!((0.0..=86_400.0).contains(&digest_s), "--digest-s must be 0 to 86400 seconds");
        Ok(pollux_replica::Settings {
            protocol,
            pacing: match self.clock.unwrap_or(ClockMode::Real) {
                ClockMode::Real => Pacing::RealTime,
                ClockMode::Virtual => Pacing::Virtual,
            },
            disk_modes: disks.iter().map(|(slot, spec)| (*slot, spec.mode.into())).collect(),
            digest_every_ns: (digest_s * 1e9) as u64,
            digest_every_steps: 0,
        })
    }
}

/// The seed that was asked for, or one of the host's.
fn rng_seed(hex: Option<&str>) -> Result<[u8; RNG_SEED_BYTES]> {
    let mut seed = [0; RNG_SEED_BYTES];
    let Some(hex) = hex else {
        let got = rustix::rand::getrandom(&mut seed, rustix::rand::GetRandomFlags::empty())
            .context("the host has no random bytes for the guest's seed")?;
        ensure!(got == RNG_SEED_BYTES, "the host gave {got} of {RNG_SEED_BYTES} random bytes");
        return Ok(seed);
    };
    ensure!(
        hex.len() == 2 * RNG_SEED_BYTES && hex.bytes().all(|digit| digit.is_ascii_hexdigit()),
        "--rng-seed takes {} hex digits, not {hex:?}",
        2 * RNG_SEED_BYTES
    );
    for (byte, digits) in seed.iter_mut().zip(hex.as_bytes().chunks(2)) {
        *byte = u8::from_str_radix(&String::from_utf8_lossy(digits), 16)?;
    }
    Ok(seed)
}

/// Parses `512M`, `2G`, `65536K` or plain bytes.
pub fn parse_size(text: &str) -> Result<u64> {
    let (digits, unit) = text.split_at(text.trim_end_matches(|c: char| c.is_ascii_alphabetic()).len());
    let shift = match unit.to_ascii_uppercase().trim_end_matches("IB").trim_end_matches('B') {
        "" => 0,
        "K" => 10,
        "M" => 20,
        "G" => 30,
        _ => bail!("{text:?} is no size; write 512M or 2G"),
    };
    let number: u64 =
        digits.parse().ok().with_context(|| format!("{text:?} is no size; write 512M or 2G"))?;
    number.checked_mul(1 << shift).with_context(|| format!("{text:?} is too large"))
}

fn parse_console(text: &str, name: &str) -> Result<ConsoleTarget> {
    Ok(match text.split_once('=').unwrap_or((text, "")) {
        ("stdio", "") => ConsoleTarget::Stdio,
        ("none", "") => ConsoleTarget::None,
        ("socket", "") => {
            ConsoleTarget::Socket(pollux_host::control::run_folder().join(format!("{name}.console")))
        }
        ("socket", path) => ConsoleTarget::Socket(path.into()),
        ("file", path) if !path.is_empty() => ConsoleTarget::File(path.into()),
        _ => bail!("--console {text:?}: there are stdio, none, socket, socket=PATH and file=PATH"),
    })
}

#[cfg(test)]
#[path = "config_tests.rs"]
mod tests;
