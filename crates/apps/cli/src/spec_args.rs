//! The command-line flags that set keys of a workload specification. A flag overrides the file, except that `--env`
//! and `--label` add to it.

use crate::container::{self, ContainerArgs};
use crate::errors::invalid_argument;
use crate::mount_args::{MountArgs, place_host_volumes};
use crate::protection_args::ProtectionArgs;
use crate::runtime_args::RuntimeArgs;
use anyhow::{Context, Result};
use clap::Args;
use pollux_api::spec::{
    Clock, Console, CpuModel, Cpus, Destination, Disk, Engine, HealthCheck, History, HttpTarget, InterfaceAddress,
    Machine, Native, Net, OnExit, Port, Restart, Secret, Seed, Signal, SpecError, SpecFile, VmSpec,
};
use pollux_api::{ByteSize, Interval, Spec};
use pollux_compose::MAX_PORTS;
use pollux_io::outfile::InputFiles;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

/// The largest `--env-file`, in bytes.
const MAX_ENV_FILE_BYTES: u64 = 1 << 20;

#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Workload")]
pub struct SpecArgs {
    /// A container image, or the specification as a TOML file whose keys the flags override
    #[arg(value_name = "IMAGE|FILE.toml")]
    source: Option<PathBuf>,
    /// The workload's name [default: the name of the file, the image or the program]
    #[arg(long)]
    name: Option<String>,
    /// Set a label
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    label: Vec<String>,
    /// Guest memory [default: 2G for a native workload, 512M for a VM]
    #[arg(short, long, value_name = "SIZE")]
    memory: Option<ByteSize>,
    /// Limit the CPU time to that of N CPUs, such as 0.5; needs -d. For a VM: its virtual CPUs [default: no limit; 1 for a VM]
    #[arg(long, value_name = "N")]
    cpus: Option<Cpus>,
    /// Publish a port, or a range such as 8000-8009:8000-8009, with -d on every host; /proxy-v1 or /proxy-v2 sends the client's address first
    #[arg(short, long, value_name = "[IP:]HOST_PORT:PORT[/udp]")]
    publish: Vec<PortRange>,
    /// Add a network interface: cluster, tap=NAME or none, then [,mac=MAC] [default with -d: cluster]
    #[arg(long, value_name = "NET")]
    net: Vec<Net>,
    /// A further name on the cluster network, for the workloads that have an alias in the same group
    #[arg(long, value_name = "NAME.GROUP")]
    network_alias: Vec<String>,
    /// On the cluster network, talk only to the workloads that have an alias in one of its groups
    #[arg(long)]
    isolate: bool,
    /// Reach nothing outside the cluster network
    #[arg(long)]
    internal: bool,
    /// Let the workload reach a host's own service, a link-local address or the store
    #[arg(long, value_name = "host|IP[/PREFIX][:PORT]")]
    allow_egress: Vec<Destination>,
    /// An address in your network that follows the primary; needs -d, or --net tap=NAME. In the foreground with -p: the guest's address
    #[arg(long, value_name = "IP/PREFIX")]
    ip: Option<InterfaceAddress>,
    /// With --ip: the default route
    #[arg(long, value_name = "IP")]
    gateway: Option<Ipv4Addr>,
    /// A DNS server for the names outside the cluster network; a VM needs --ip for it
    #[arg(long, value_name = "IP")]
    dns: Vec<IpAddr>,
    /// Connect the console: stdio, attach, none, socket=PATH or file=PATH [default: stdio; attach with -d]
    #[arg(long)]
    console: Option<Console>,
    /// How the guest's clock advances [default: real]
    #[arg(long)]
    clock: Option<Clock>,
    /// The guest's time at boot, in seconds since 1970 [default: now]
    #[arg(long, value_name = "SECONDS")]
    boot_time: Option<u64>,
    /// Seed the guest's random number generator with 64 hexadecimal digits [default: random]
    #[arg(long, value_name = "HEX")]
    rng_seed: Option<Seed>,
    /// Add the port for Orbit tasks, which run in copies of the machine
    #[arg(long)]
    orbit: bool,
    #[command(flatten)]
    lifecycle: LifecycleArgs,
    #[command(flatten)]
    update: UpdateArgs,
    #[command(flatten)]
    container: ContainerArgs,
    #[command(flatten)]
    native: NativeArgs,
    #[command(flatten)]
    runtime: RuntimeArgs,
    #[command(flatten)]
    mounts: MountArgs,
    #[command(flatten)]
    vm: VmArgs,
    #[command(flatten)]
    history: HistoryArgs,
    #[command(flatten)]
    protection: ProtectionArgs,
}

#[derive(Args, Clone, PartialEq, Debug, Default)]
#[command(next_help_heading = "Restarts and health checks")]
struct LifecycleArgs {
    /// When a daemon starts the workload again [default: on-failure]
    #[arg(long, value_name = "POLICY")]
    restart: Option<Restart>,
    /// The signal that asks a native workload to exit [default: the image's, or SIGTERM]
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<Signal>,
    /// How long the guest may take to shut down [default: 1m]
    #[arg(long, value_name = "DURATION")]
    stop_timeout: Option<Interval>,
    /// Check the workload by running this with its /bin/sh
    #[arg(long, value_name = "COMMAND", group = "health")]
    health_cmd: Option<String>,
    /// Check the workload by connecting to this port
    #[arg(long, value_name = "PORT", group = "health")]
    health_tcp: Option<u16>,
    /// Check the workload with a GET request
    #[arg(long, value_name = "PORT[/PATH]", group = "health")]
    health_http: Option<HttpTarget>,
    /// Run no health check, not even the image's
    #[arg(long, group = "health")]
    no_healthcheck: bool,
    /// The time between checks [default: 30s]
    #[arg(long, value_name = "DURATION")]
    health_interval: Option<Interval>,
    /// How long a check may take [default: 30s]
    #[arg(long, value_name = "DURATION")]
    health_timeout: Option<Interval>,
    /// How many consecutive failures restart the workload [default: 3]
    #[arg(long, value_name = "N")]
    health_retries: Option<u32>,
    /// How long after a start failures are not counted [default: 0s]
    #[arg(long, value_name = "DURATION")]
    health_start_period: Option<Interval>,
}

#[derive(Args, Clone, PartialEq, Debug, Default)]
#[command(next_help_heading = "Changes")]
struct UpdateArgs {
    /// How long a changed workload must run and be healthy [default: 5s]
    #[arg(long, value_name = "DURATION")]
    min_healthy_time: Option<Interval>,
    /// How long it may take to have been healthy for that long [default: 5m]
    #[arg(long, value_name = "DURATION")]
    healthy_deadline: Option<Interval>,
    /// Return to the previous specification if a change fails [default: true]
    #[arg(long, value_name = "BOOL")]
    auto_revert: Option<bool>,
}

#[derive(Args, Clone, PartialEq, Debug, Default)]
#[command(next_help_heading = "Native workloads")]
struct NativeArgs {
    /// The root file system: a directory or a tar archive [default: the host's program with its libraries]
    #[arg(long, value_name = "PATH")]
    rootfs: Option<PathBuf>,
    /// A directory or a tar archive to lay over the root file system
    #[arg(long, value_name = "PATH")]
    overlay: Option<PathBuf>,
    /// Set an environment variable; without a value, copy it from the current environment
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Read environment variables from a file, one per line
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Provide a file as /run/secrets/NAME
    #[arg(long, value_name = "[NAME=]FILE")]
    secret: Vec<Secret>,
    /// The user, by name or number [default: the image's, or root]
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// The working directory [default: the image's, or /]
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// The host name that the program sees [default: the workload's name]
    #[arg(long, value_name = "NAME")]
    hostname: Option<String>,
    /// Replace the image's entry point and command
    #[arg(long, value_name = "PROGRAM")]
    entrypoint: Option<String>,
    /// The CPU features that the program sees; every backup needs them [default: cluster]
    #[arg(long, value_name = "MODEL")]
    cpu: Option<CpuModel>,
    /// Run up to N threads at once. Above 1, each response waits for a checkpoint, which is slow for short requests [default: 1]
    #[arg(long, value_name = "N")]
    parallel_threads: Option<u32>,
    /// Leave the code in memory unchanged, for a program that checks it. Syscalls are slow, and the strategy is remus
    #[arg(long)]
    no_code_patches: bool,
    /// How much of the recent output `pollux logs` can show, at most 16M [default: 256K]
    #[arg(long, value_name = "SIZE")]
    log_size: Option<ByteSize>,
    /// Log every syscall
    #[arg(long)]
    trace: bool,
    /// The program and its arguments
    #[arg(last = true)]
    command: Vec<String>,
}

#[derive(Args, Clone, PartialEq, Debug, Default)]
#[command(next_help_heading = "VMs")]
struct VmArgs {
    /// Run an x86-64 VM on KVM instead of a RISC-V VM (experimental: tested under nested emulation of AMD only, speed not measured)
    #[arg(long)]
    kvm: bool,
    /// An uncompressed Linux Image or an S-mode ELF file; with --kvm, a bzImage
    #[arg(long, value_name = "FILE")]
    kernel: Option<PathBuf>,
    /// The initial RAM disk
    #[arg(long, value_name = "FILE")]
    initrd: Option<PathBuf>,
    /// The kernel command line
    #[arg(long, value_name = "TEXT")]
    append: Option<String>,
    /// Firmware (ELF or flat) that starts in M-mode
    #[arg(long, value_name = "FILE")]
    bios: Option<PathBuf>,
    /// Resume this machine snapshot instead of booting
    #[arg(long, value_name = "FILE")]
    snapshot: Option<PathBuf>,
    /// Add a raw disk image
    #[arg(long, value_name = "PATH[,mode=shared][,readonly][,serial=TEXT]")]
    disk: Vec<Disk>,
    /// Leave out the entropy device
    #[arg(long)]
    no_rng: bool,
    /// The execution engine [default: jit where supported]
    #[arg(long)]
    engine: Option<Engine>,
    /// What a reboot of the guest does [default: restart]
    #[arg(long)]
    on_reset: Option<OnExit>,
    /// What a kernel panic does [default: stop]
    #[arg(long)]
    on_panic: Option<OnExit>,
}

#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "History")]
struct HistoryArgs {
    /// Keep the recent execution as recordings in this directory
    #[arg(long, value_name = "DIR")]
    history_dir: Option<PathBuf>,
    /// The space that the recordings may take [default: 10G]
    #[arg(long, value_name = "SIZE")]
    history_keep: Option<ByteSize>,
    /// How often a new recording starts [default: 10m]
    #[arg(long, value_name = "DURATION")]
    history_interval: Option<Interval>,
    /// Save a snapshot in the history's directory this often
    #[arg(long, value_name = "DURATION")]
    snapshot_interval: Option<Interval>,
    /// How many of those snapshots each host keeps [default: 2]
    #[arg(long, value_name = "COUNT")]
    keep_snapshots: Option<u32>,
}

/// The ports of one `--publish`.
#[derive(Clone, Debug)]
struct PortRange(Vec<Port>);

impl std::str::FromStr for PortRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let numbers = text.split('/').next().unwrap_or_default();
        if !numbers.contains('-') {
            return Ok(Self(vec![text.parse()?]));
        }
        let ports = pollux_compose::parse_ports(text).filter(|ports| ports.len() > 1);
        let form = "two ranges of the same length, such as 8000-8009:9000-9009";
        ports.map(Self).ok_or_else(|| format!("invalid ports {text:?}: expected {form}"))
    }
}

/// Fails for a systemd unit, whose syntax would be reported as mistakes in TOML.
fn refuse_unit_file(path: &Path) -> Result<(), pollux_api::Error> {
    if path.extension().is_none_or(|extension| extension != "service") || !path.is_file() {
        return Ok(());
    }
    let hint = "build a root file system with `pollux image build --native --packages PACKAGE`, and run the unit's \
        ExecStart in it: `pollux run --rootfs FILE -- COMMAND`";
    Err(invalid_argument(format!("cannot run {}: Pollux does not read systemd units", path.display()), hint))
}

/// Overwrites `key` if the flag was given.
pub fn override_key<T>(key: &mut T, flag: Option<impl Into<T>>) {
    if let Some(value) = flag {
        *key = value.into();
    }
}

pub fn override_list<T>(key: &mut Vec<T>, flags: Vec<T>) {
    override_key(key, Some(flags).filter(|flags| !flags.is_empty()));
}

fn conflict_error(key: &str, cause: &str, hint: &str) -> SpecError {
    SpecError { key: key.into(), cause: cause.into(), hint: hint.into() }
}

/// Where a workload is going to run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// The specification is only shown or checked.
    Undecided,
    Foreground,
    Daemon,
}

impl SpecArgs {
    /// Loads the specification, finds or pulls its image, applies the flags and makes paths absolute.
    pub fn load(self, target: Target) -> Result<Spec> {
        self.load_over(Spec::default(), target)
    }

    /// The workload's name, if it is given by a flag and there is no file.
    pub fn name_without_file(&self) -> Option<&str> {
        if self.has_file() { None } else { self.name.as_deref() }
    }

    pub fn has_file(&self) -> bool {
        self.source.as_deref().is_some_and(container::is_file_argument)
    }

    /// Like [`SpecArgs::load`]. Without a file, the flags change `base`.
    pub fn load_over(mut self, base: Spec, target: Target) -> Result<Spec> {
        if let Some(source) = &self.source {
            refuse_unit_file(source)?;
        }
        let path = self.source.take_if(|source| container::is_file_argument(source));
        let file = path.as_deref().map(SpecFile::read).transpose()?;
        let mut spec = file.as_ref().map_or(Ok(base), SpecFile::parse)?;
        self.native.env = expand_env(&self.native.env_file, &self.native.env)?;
        let locate =
            |error: SpecError| file.as_ref().map_or_else(|| error.clone().into(), |file| file.locate(error.clone()));
        self.choose_root(&mut spec.machine, file.is_some()).map_err(locate)?;
        // The image's settings are defaults, so they go before the flags. Its volumes and ports are additions.
        let container = self.container;
        let has_daemon = target == Target::Daemon;
        override_key(&mut spec.stop_signal, self.lifecycle.stop_signal.take());
        let images = container.resolve(&mut spec, has_daemon)?;
        let directory = std::env::current_dir().context("cannot find the working directory")?;
        self.apply(&mut spec, &directory).map_err(locate)?;
        if let Machine::Native(native) = &mut spec.machine {
            place_host_volumes(native, target == Target::Foreground);
        }
        for image in &images {
            container.add_volumes_and_ports(&mut spec, image, has_daemon, None)?;
        }
        match target {
            Target::Undecided => spec.validate(),
            Target::Foreground => spec.validate_foreground(),
            Target::Daemon => spec.validate_managed(),
        }
        .map_err(locate)?;
        spec.resolve_paths(&directory);
        // Refuse a console file that would overwrite the specification file. The replica checks the other input files,
        // but does not know this one.
        if let (Some(file), Some(Console::File(console))) = (&path, &spec.console) {
            let mut inputs = InputFiles::default();
            inputs.add("specification", file);
            inputs.check_output(console).context("cannot open the console")?;
        }
        Ok(spec)
    }

    /// Makes an image or a root file system on the command line replace both of those keys.
    fn choose_root(&self, machine: &mut Machine, is_from_file: bool) -> Result<(), SpecError> {
        let conflict = |cause| Err(conflict_error("machine.native.image", cause, "leave one of them out"));
        let is_vm = self.vm != VmArgs::default();
        match (machine, &self.source, &self.native.rootfs) {
            (Machine::Riscv(_) | Machine::Kvm(_), Some(_), _) => return conflict("a VM cannot run a container image"),
            (_, Some(_), _) if is_vm => return conflict("it excludes the flags of VMs, such as --disk and --kernel"),
            (_, Some(_), Some(_)) => return conflict("it excludes `rootfs`"),
            (Machine::Native(native), Some(image), None) => {
                native.image = Some(image.to_string_lossy().into_owned());
                native.rootfs = None;
            }
            (Machine::Native(native), None, Some(_)) => native.image = None,
            (Machine::Native(Native { image: Some(_), rootfs: Some(_), .. }), None, None) if is_from_file => {
                return conflict("it excludes `rootfs`");
            }
            _ => {}
        }
        Ok(())
    }

    /// Relative paths of mounts start at `directory`.
    fn apply(self, spec: &mut Spec, directory: &Path) -> Result<(), SpecError> {
        override_key(&mut spec.name, self.name);
        override_key(&mut spec.memory, self.memory);
        let labels = self.label.iter().map(|label| label.split_once('=').unwrap_or((label, "")));
        spec.labels.extend(labels.map(|(name, value)| (name.into(), value.into())));
        override_list(&mut spec.aliases, self.network_alias);
        spec.isolate |= self.isolate;
        spec.internal |= self.internal;
        override_list(&mut spec.allow_egress, self.allow_egress);
        let ports = Vec::from_iter(self.publish.into_iter().flat_map(|range| range.0));
        if ports.len() > MAX_PORTS {
            let cause = format!("more than {MAX_PORTS} ports");
            return Err(conflict_error("ports", &cause, "give the workload an address of its own with --ip"));
        }
        override_list(&mut spec.ports, ports);
        override_list(&mut spec.nets, self.net);
        let mut interface_dns = Vec::new();
        match &mut spec.machine {
            Machine::Native(native) if self.vm == VmArgs::default() => {
                override_list(&mut native.resolver.servers, self.dns)
            }
            _ => {
                for server in self.dns {
                    let IpAddr::V4(server) = server else {
                        return Err(conflict_error(
                            "net.dns",
                            "DHCP gives a VM only IPv4 servers",
                            "name another server",
                        ));
                    };
                    interface_dns.push(server);
                }
            }
        }
        if self.ip.is_some() || self.gateway.is_some() || !interface_dns.is_empty() {
            // These flags describe the first interface outside the cluster network.
            let index = spec.nets.iter().position(|net| !net.cluster).unwrap_or(spec.nets.len());
            spec.nets.resize(spec.nets.len().max(index + 1), Net::default());
            override_key(&mut spec.nets[index].ip, self.ip);
            override_key(&mut spec.nets[index].gateway, self.gateway);
            override_list(&mut spec.nets[index].dns, interface_dns);
        }
        override_key(&mut spec.console, self.console);
        override_key(&mut spec.clock, self.clock);
        override_key(&mut spec.boot_time, self.boot_time);
        override_key(&mut spec.rng_seed, self.rng_seed);
        self.lifecycle.apply(spec);
        self.update.apply(spec);
        self.history.apply(&mut spec.history)?;
        let has_native = self.native != NativeArgs::default()
            || self.runtime != RuntimeArgs::default()
            || self.mounts != MountArgs::default();
        let has_vm = self.vm != VmArgs::default();
        let old_default_strategy = spec.machine.default_strategy();
        if has_vm && spec.machine == Machine::default() {
            spec.machine = if self.vm.kvm { Machine::Kvm } else { Machine::Riscv }(VmSpec::default());
        }
        match &mut spec.machine {
            Machine::Native(native) if !has_vm => {
                let invalid = |cause: String| conflict_error("machine.native.volume", &cause, "leave that mount out");
                self.mounts.apply(native, directory).map_err(invalid)?;
                self.native.apply(native);
                self.runtime.apply(native);
            }
            Machine::Riscv(_) if self.vm.kvm => {
                return Err(conflict_error("machine.riscv", "it excludes --kvm", "write [machine.kvm] instead"));
            }
            Machine::Riscv(vm) | Machine::Kvm(vm) if !has_native => self.vm.apply(vm),
            _ => {
                let cause = "it has settings of both a native workload and a VM";
                return Err(conflict_error("machine", cause, "`pollux run --help-all` lists the flags of each kind"));
            }
        }
        match (&mut spec.machine, self.cpus) {
            (_, None) => {}
            (Machine::Native(native), cpus) => native.cpus = cpus,
            (Machine::Riscv(vm) | Machine::Kvm(vm), Some(cpus)) if cpus.millis() % 1000 == 0 => {
                vm.cpus = cpus.millis() / 1000;
            }
            _ => return Err(conflict_error("machine", "a VM cannot have a fraction of a CPU", "round --cpus up")),
        }
        spec.follow_default_strategy(old_default_strategy);
        self.protection.apply(&mut spec.protection);
        let (Machine::Native(Native { orbit, .. })
        | Machine::Riscv(VmSpec { orbit, .. })
        | Machine::Kvm(VmSpec { orbit, .. })) = &mut spec.machine;
        *orbit |= self.orbit;
        if spec.name.is_empty() {
            spec.name = default_name(&spec.machine);
        }
        Ok(())
    }
}

fn default_name(machine: &Machine) -> String {
    let Machine::Native(native) = machine else { return "vm".into() };
    let repository = native.image.as_deref().and_then(|image| image.split('@').next());
    let program =
        repository.or(native.entrypoint.iter().chain(&native.command).next().map(String::as_str)).map(Path::new);
    let name = program.and_then(|program| program.file_name()?.to_str());
    name.filter(|name| pollux_arbiter::validate_name(name).is_ok()).unwrap_or("workload").into()
}

/// Reads `--env-file` and `--env` as Docker does: `#` starts a comment line, and a bare name takes this process's value.
pub fn expand_env(files: &[PathBuf], entries: &[String]) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for path in files {
        let text = String::from_utf8(pollux_io::files::read_file(path, "environment file", MAX_ENV_FILE_BYTES)?);
        let text = text.with_context(|| format!("cannot read {}", path.display()))?;
        let lines = text.lines().map(str::trim_start).filter(|line| !line.is_empty() && !line.starts_with('#'));
        all.extend(lines.map(str::to_owned));
    }
    all.extend_from_slice(entries);
    let expand = |entry: String| match entry.contains('=') || entry.is_empty() {
        true => Ok(entry),
        false => std::env::var(&entry).map(|value| format!("{entry}={value}")).map_err(|error| {
            invalid_argument(format!("cannot pass on {entry}: {error}"), "export it, or write NAME=VALUE").into()
        }),
    };
    all.into_iter().map(expand).collect()
}

impl NativeArgs {
    fn apply(self, native: &mut Native) {
        override_key(&mut native.rootfs, self.rootfs);
        override_key(&mut native.overlay, self.overlay);
        override_key(&mut native.hostname, self.hostname);
        native.env.retain(|old| self.env.iter().all(|new| new.split('=').next() != old.split('=').next()));
        native.env.extend(self.env);
        override_list(&mut native.secrets, self.secret);
        override_key(&mut native.user, self.user);
        override_key(&mut native.workdir, self.workdir);
        override_key(&mut native.entrypoint, self.entrypoint.map(|program| vec![program]));
        override_key(&mut native.cpu, self.cpu);
        override_key(&mut native.parallel_threads, self.parallel_threads);
        override_key(&mut native.log_size, self.log_size);
        native.no_code_patches |= self.no_code_patches;
        native.trace |= self.trace;
        override_list(&mut native.command, self.command);
    }
}

impl LifecycleArgs {
    fn apply(self, spec: &mut Spec) {
        override_key(&mut spec.restart, self.restart);
        override_key(&mut spec.stop_timeout, self.stop_timeout);
        if self.no_healthcheck {
            // Without the table, an image's check would return when the specification is applied again.
            let has_image = matches!(spec.machine, Machine::Native(Native { image: Some(_), .. }));
            spec.health = has_image.then(HealthCheck::disabled);
        }
        let other_flags = Self { restart: None, stop_timeout: None, no_healthcheck: false, ..self };
        if other_flags == Self::default() {
            return;
        }
        let Self { health_cmd, health_tcp, health_http, .. } = other_flags.clone();
        let health: &mut HealthCheck = spec.health.get_or_insert_default();
        if health_cmd.is_some() || health_tcp.is_some() || health_http.is_some() {
            health.command = health_cmd.map_or_else(Vec::new, |script| vec!["/bin/sh".into(), "-c".into(), script]);
            health.tcp = health_tcp;
            health.http = health_http;
            health.disable = false;
        }
        override_key(&mut health.interval, other_flags.health_interval);
        override_key(&mut health.timeout, other_flags.health_timeout);
        override_key(&mut health.retries, other_flags.health_retries);
        override_key(&mut health.start_period, other_flags.health_start_period);
    }
}

impl UpdateArgs {
    fn apply(self, spec: &mut Spec) {
        if self != Self::default() {
            let update = spec.update.get_or_insert_default();
            override_key(&mut update.min_healthy_time, self.min_healthy_time);
            override_key(&mut update.healthy_deadline, self.healthy_deadline);
            override_key(&mut update.auto_revert, self.auto_revert);
        }
    }
}

impl VmArgs {
    fn apply(self, vm: &mut VmSpec) {
        override_key(&mut vm.kernel, self.kernel);
        override_key(&mut vm.initrd, self.initrd);
        override_key(&mut vm.append, self.append);
        override_key(&mut vm.bios, self.bios);
        override_key(&mut vm.snapshot, self.snapshot);
        override_list(&mut vm.disks, self.disk);
        vm.rng &= !self.no_rng;
        override_key(&mut vm.engine, self.engine);
        override_key(&mut vm.on_reset, self.on_reset);
        override_key(&mut vm.on_panic, self.on_panic);
    }
}

impl HistoryArgs {
    fn apply(self, history: &mut Option<History>) -> Result<(), SpecError> {
        if let Some(dir) = self.history_dir {
            history.get_or_insert_with(|| History::new(PathBuf::new())).dir = dir;
        }
        match history {
            Some(history) => {
                override_key(&mut history.keep, self.history_keep);
                override_key(&mut history.interval, self.history_interval);
                history.snapshot_interval = self.snapshot_interval.or(history.snapshot_interval);
                history.keep_snapshots = self.keep_snapshots.or(history.keep_snapshots);
            }
            None if (self.history_keep, self.history_interval, self.snapshot_interval, self.keep_snapshots)
                == Default::default() => {}
            None => {
                return Err(conflict_error("history.dir", "the other history flags need it", "add --history-dir"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use pollux_api::spec::{Strategy, StrategyKind};

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        spec: SpecArgs,
    }

    fn load(file: &str, flags: &str) -> Result<Spec> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("db.toml");
        std::fs::write(&path, file)?;
        let args = ["run", path.to_str().unwrap()].into_iter().chain(flags.split_whitespace());
        TestCli::try_parse_from(args)?.spec.load(Target::Undecided)
    }

    #[test]
    fn flags_override_the_file_and_their_paths_are_relative_to_the_working_directory() {
        let file = "memory = '1G'\n[machine.native]\nenv = ['A=1']\ncommand = ['old']\n\
                    [protection]\nstrategy = 'epoch'\nepoch-length = 5000";
        let spec = load(file, "--memory 64M -e B=2 --rootfs root --strategy lockstep -- new -x").unwrap();
        let Machine::Native(native) = &spec.machine else { panic!("{spec:?}") };
        assert_eq!((&*spec.name, spec.memory_bytes()), ("db", 64 << 20));
        assert_eq!(
            (&native.env, &native.command),
            (&vec!["A=1".into(), "B=2".into()], &vec!["new".into(), "-x".into()])
        );
        assert_eq!(native.rootfs, Some(std::env::current_dir().unwrap().join("root")));
        assert_eq!(spec.protection.strategy(), Strategy::default());
    }

    #[test]
    fn parallel_threads_select_the_strategy_and_a_cpu_limit_does_not() {
        let parallel = "machine.native.parallel-threads = 2\nprotection.checkpoint-interval = '9ms'";
        for (file, flags, cpu_count, strategy) in [
            ("", "--cpus 4", 1, StrategyKind::Lockstep),
            ("", "--cpus 0.5 --parallel-threads 4", 4, StrategyKind::Remus),
            (parallel, "", 2, StrategyKind::Remus),
            (parallel, "--parallel-threads 1", 1, StrategyKind::Lockstep),
            (parallel, "--parallel-threads 1 --strategy remus", 1, StrategyKind::Remus),
            ("protection.strategy = 'remus'", "--parallel-threads 1", 1, StrategyKind::Remus),
        ] {
            let spec = load(file, &format!("{flags} -- a")).unwrap();
            let Machine::Native(native) = &spec.machine else { panic!("{spec:?}") };
            assert_eq!(native.cpu_count(), cpu_count, "{flags}");
            assert_eq!(spec.protection.strategy, strategy, "{flags}");
        }
    }

    #[test]
    fn port_range_publishes_each_port() {
        let spec = load("", "-p 127.0.0.1:8000-8001:9000-9001/udp -p 80:81/proxy-v1 -- a").unwrap();
        let ports = Vec::from_iter(spec.ports.iter().map(ToString::to_string));
        assert_eq!(ports, ["127.0.0.1:8000:9000/udp", "127.0.0.1:8001:9001/udp", "0.0.0.0:80:81/proxy-v1"]);
        for ports in ["1-3:1-2", "1-3:1", "1:1-3", "3-1:3-1", "1-1025:1-1025", "1-2:1-2 -p 2:3"] {
            assert!(load("", &format!("-p {ports} -- a")).is_err(), "{ports}");
        }
    }

    #[test]
    fn cpu_limit_is_refused_in_the_foreground() {
        let error = load("", "--cpus 2 -- a").unwrap().validate_foreground().unwrap_err();
        assert_eq!(error.key, "machine.native.cpus");
    }

    #[test]
    fn remus_is_the_default_on_kvm() {
        for (file, flags) in [("", "--kvm --kernel k --checkpoint-interval 9ms"), ("machine.kvm.kernel = 'k'", "")] {
            assert_eq!(load(file, flags).unwrap().protection.strategy, StrategyKind::Remus);
        }
    }

    #[test]
    fn a_flag_that_would_have_no_effect_is_refused() {
        for (file, flags) in [
            ("", "--kernel k -v a:/b"),
            ("", "--cpus 1.5 --kernel k"),
            ("", "--parallel-threads 2 --kernel k"),
            ("", "--no-code-patches --strategy lockstep -- a"),
            ("", "--no-code-patches --cpu x86-64-v2 -- a"),
            ("", "--parallel-threads 0 -- a"),
            ("", "--parallel-threads 33 -- a"),
            ("[machine.riscv]\nkernel = 'k'", "-e A=1"),
            ("", "--kernel k --history-keep 1G"),
            ("", "--kernel k --epoch-length 5000"),
            ("", "--kernel k --kvm --strategy lockstep"),
            ("[machine.riscv]\nkernel = 'k'", "--kvm"),
        ] {
            let error = load(file, flags).unwrap_err().downcast::<pollux_api::Error>().unwrap();
            assert_eq!(error.code, pollux_api::ErrorCode::InvalidSpec, "{flags}");
        }
    }
}
