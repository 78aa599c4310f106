//! Validates the values and combinations in a workload specification that its types cannot enforce. No check reads a
//! file.

use super::network::is_dns_name;
use super::{Clock, Console, Machine, Native, Protection, Restart, Spec, Strategy, StrategyKind, VERSION, VmSpec};
use crate::error::{Error, ErrorCode};
use crate::units::Interval;
use std::time::Duration;

/// Number of virtio slots of a VM.
const VM_SLOTS: usize = 8;
const MAX_RISCV_CPUS: u32 = 8;
const MAX_KVM_CPUS: u32 = 32;
const MAX_PARALLEL_THREADS: u32 = 32;
/// `HOST_NAME_MAX` of Linux.
const MAX_HOST_NAME_BYTES: usize = 64;
const LOG_BYTES: std::ops::RangeInclusive<u64> = 1 << 10..=16 << 20;

/// Why a specification is rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SpecError {
    /// The dotted path of the key, such as `protection.failure-timeout`. Empty for a syntax error.
    pub key: String,
    pub cause: String,
    pub hint: String,
}

impl SpecError {
    /// Converts this into a user-facing error. `location` is `FILE:LINE` if the key comes from a file.
    #[must_use]
    pub fn into_error(self, location: Option<String>) -> Error {
        let parts = [location.unwrap_or_default(), self.key, self.cause];
        let parts: Vec<_> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        let message = format!("cannot use the specification: {}", parts.join(": "));
        Error::new(ErrorCode::InvalidSpec, message).hint(self.hint)
    }
}

impl From<SpecError> for Error {
    fn from(error: SpecError) -> Self {
        error.into_error(None)
    }
}

pub(super) type ValidationResult = Result<(), SpecError>;

pub(super) fn ensure(
    condition: bool,
    key: &str,
    cause: impl Into<String>,
    hint: impl Into<String>,
) -> ValidationResult {
    if condition { Ok(()) } else { Err(SpecError { key: key.into(), cause: cause.into(), hint: hint.into() }) }
}

pub(super) fn check_version(version: u32) -> ValidationResult {
    let cause = format!("this build reads version {VERSION}, not {version}");
    ensure(version == VERSION, "version", cause, "use a build of Pollux that matches the file")
}

impl Spec {
    /// Checks the rules that apply wherever the workload runs.
    ///
    /// Fails with a [`SpecError`] for the first key that breaks a rule.
    pub fn validate(&self) -> ValidationResult {
        check_version(self.version)?;
        if let Err(error) = pollux_arbiter::validate_name(&self.name) {
            ensure(false, "name", format!("{:?}: {error}", self.name), "use letters, digits, '-', '_' and '.'")?;
        }
        let memory = self.memory_bytes();
        let is_valid = (16 << 20..=64 << 30).contains(&memory) && memory.is_multiple_of(2 << 20);
        ensure(is_valid, "memory", "not a multiple of 2M from 16M to 64G", "write a size such as 512M")?;
        let is_representable = self.boot_time.is_none_or(|seconds| seconds <= i64::MAX as u64 / 1_000_000_000);
        ensure(is_representable, "boot-time", "later than the year 2262", "write seconds since 1970")?;
        ensure(!self.labels.contains_key(""), "labels", "a label has no name", "write NAME=VALUE")?;
        self.validate_network()?;
        self.validate_lifecycle()?;
        self.protection.validate()?;
        if let Some(history) = &self.history {
            ensure(history.interval.0.as_secs() > 0, "history.interval", "less than 1s", "write 1s or more")?;
            let interval = history.snapshot_interval;
            let kept = history.keep_snapshots;
            let key = "history.snapshot-interval";
            ensure(interval.is_none_or(|interval| interval.0.as_secs() > 0), key, "less than 1s", "write 1s or more")?;
            ensure(
                interval.is_some() || kept.is_none(),
                key,
                "keep-snapshots needs it",
                "write an interval such as 6h",
            )?;
            let is_shared = self.machine.disks().iter().any(|disk| disk.mode == super::DiskMode::Shared);
            ensure(interval.is_none() || !is_shared, key, "a shared disk cannot be copied", "remove the key")?;
            ensure(kept != Some(0), "history.keep-snapshots", "it is 0", "write 1 or more")?;
        }
        if let Some(watch) = &self.watch {
            let is_positive = watch.interval.is_none_or(|interval| !interval.0.is_zero());
            ensure(is_positive, "watch.interval", "zero", "write a duration such as 1s")?;
            let is_percent = watch.pressure.is_none_or(|percent| (1..=100).contains(&percent));
            ensure(is_percent, "watch.pressure", "not from 1 to 100", "write a percentage")?;
            let hint = "move a long command to a script";
            for text in &watch.on {
                ensure(!text.contains(['\n', '\0']), "watch.on", "an entry has several lines", hint)?;
                let cause = text.parse::<super::Reaction>().err();
                ensure(cause.is_none(), "watch.on", cause.unwrap_or_default(), "write one such as deadlock=restart")?;
            }
            let is_line = |command: &String| !command.trim().is_empty() && !command.contains(['\n', '\0']);
            ensure(watch.programs.iter().all(is_line), "watch.programs", "an entry is not one line", hint)?;
            let cause = format!("it has more than {} entries", super::Watch::MAX_PROGRAMS);
            ensure(watch.programs.len() <= super::Watch::MAX_PROGRAMS, "watch.programs", cause, "combine some")?;
            for rule in &watch.ignore {
                let (kind, text) = rule.split_once('=').unzip();
                let is_valid = pollux_view::is_finding_name(kind.unwrap_or(rule)) && text != Some("");
                let hint = format!("KIND is one of: {}", pollux_view::FINDING_NAMES);
                ensure(is_valid, "watch.ignore", format!("{rule:?} is not KIND or KIND=TEXT"), &hint)?;
            }
        }
        match &self.machine {
            Machine::Native(native) => native.validate_volume_names().and_then(|()| self.validate_native(native)),
            Machine::Riscv(vm) => self.validate_vm(vm, MAX_RISCV_CPUS),
            Machine::Kvm(vm) => self.validate_kvm(vm),
        }?;
        self.validate_strategy(self.protection.strategy)
    }

    /// Checks that the workload can use a strategy.
    ///
    /// Fails if the strategy replays a log and the machine cannot be replayed, or if it is `remus` and the workload
    /// keeps a history.
    pub fn validate_strategy(&self, kind: StrategyKind) -> ValidationResult {
        let key = "protection.strategy";
        let is_remus = kind == StrategyKind::Remus;
        let cause = "this strategy replays a log, and a VM on KVM cannot be replayed";
        ensure(
            is_remus || self.machine.kind().can_replay(),
            key,
            cause,
            "use remus, or a native workload or a RISC-V VM",
        )?;
        let has_patches = !matches!(&self.machine, Machine::Native(native) if native.no_code_patches);
        let cause = "this strategy replays a log, and code without patches cannot be replayed";
        ensure(is_remus || has_patches, key, cause, "use remus, or remove `no-code-patches`")?;
        let cause = "this strategy replays a log, and threads that run on several CPUs cannot be replayed";
        ensure(is_remus || self.machine.can_replay(), key, cause, "use remus, or no parallel threads")?;
        let cause = "remus keeps no log, from which a history is made";
        ensure(!is_remus || self.history.is_none(), key, cause, "remove the history, or use another strategy")
    }

    /// Checks the specification of a workload that runs in the foreground, without a daemon.
    ///
    /// Fails as [`Spec::validate`] does, and for a key that needs a daemon or does not fit a foreground network.
    pub fn validate_foreground(&self) -> ValidationResult {
        self.validate()?;
        self.validate_foreground_network()?;
        let cause = "only a daemon can keep a backup";
        let hint = "add -d to run the workload in the cluster";
        ensure(self.protection.enabled != Some(true), "protection.enabled", cause, hint)?;
        ensure(self.protection.backups == 1, "protection.backups", cause, hint)?;
        ensure(self.protection.prefer.is_empty(), "protection.prefer", cause, hint)?;
        let cause = "only a daemon can check and restart a workload";
        ensure(self.restart.is_none_or(|restart| restart == Restart::No), "restart", cause, hint)?;
        ensure(self.health_check().is_none(), "health", cause, hint)?;
        let has_checks = self.containers().iter().any(|container| container.health_check().is_some());
        ensure(!has_checks, "machine.native.container.health", "only a daemon runs health checks", hint)?;
        ensure(self.update.is_none(), "update", cause, hint)?;
        let Machine::Native(native) = &self.machine else { return Ok(()) };
        let cause = "only a daemon creates the control group that limits the CPU time";
        let hint = "add -d, or use `systemd-run -p CPUQuota=`; for more than one CPU, set `parallel-threads`";
        ensure(native.cpus.is_none(), "machine.native.cpus", cause, hint)?;
        let is_local = native.volumes.iter().all(|volume| volume.name.is_none() && !volume.has_no_source());
        let cause = "only a cluster keeps named and anonymous volumes";
        let hint = "add -d; to look into a volume, use `pollux volume ls`, `cp` or `export`";
        ensure(is_local, "machine.native.volume", cause, hint)
    }

    /// Checks the specification of a workload that a daemon runs, on any host of its cluster.
    ///
    /// Fails as [`Spec::validate`] does, and for a network, a console or a clock that a daemon cannot provide.
    pub fn validate_managed(&self) -> ValidationResult {
        self.validate()?;
        self.validate_managed_network()?;
        ensure(
            matches!(self.console, None | Some(Console::Attach | Console::None)),
            "console",
            "a workload under a daemon has no terminal, file or socket that follows it to another host",
            "leave it out, and use `pollux console` and `pollux logs`",
        )?;
        ensure(
            self.clock == Clock::Real || self.interface_count() == 0,
            "clock",
            "a virtual clock skips idle time, so the guest's connections would time out while its outputs are held",
            "leave it out",
        )
    }

    fn validate_native(&self, native: &Native) -> ValidationResult {
        let has_pressure = self.watch.as_ref().is_some_and(|watch| watch.pressure.is_some());
        ensure(!has_pressure, "watch.pressure", "only a guest kernel measures pressure", "remove it")?;
        let hint = "remove the others; only a floating address and the cluster network can share it";
        ensure(self.nets.len() <= 1 || self.shares_interface(), "net", "a native workload has one interface", hint)?;
        let is_host_name = |name: &str| name.len() <= MAX_HOST_NAME_BYTES && is_dns_name(name);
        let key = "machine.native.hostname";
        let cause = "not a name of at most 64 characters";
        ensure(
            native.hostname.as_deref().is_none_or(is_host_name),
            key,
            cause,
            "use letters, digits, '-', '_' and '.'",
        )?;
        ensure(
            (1..=MAX_PARALLEL_THREADS).contains(&native.cpu_count()),
            "machine.native.parallel-threads",
            format!("not from 1 to {MAX_PARALLEL_THREADS}"),
            "write at most the number of the host's cores",
        )?;
        if native.cpu_count() > 1 {
            self.validate_without_replay(native, "several CPUs", "parallel-threads")?;
        }
        if native.no_code_patches {
            self.validate_without_replay(native, "code without patches", "no-code-patches")?;
            ensure(
                matches!(native.cpu, super::CpuModel::Cluster | super::CpuModel::Host),
                "machine.native.cpu",
                "code without patches sees the host's CPU",
                "remove it or `no-code-patches`",
            )?;
        }
        let Native { snapshot, cpus, parallel_threads, no_code_patches, trace, volumes, .. } = native.clone();
        ensure(
            snapshot.is_none()
                || *native
                    == Native {
                        snapshot,
                        cpus,
                        parallel_threads,
                        no_code_patches,
                        trace,
                        volumes,
                        ..Native::default()
                    },
            "machine.native.snapshot",
            "a snapshot continues the program that it holds",
            "remove the root file system, command, environment, user, working directory and CPU model",
        )?;
        let has_log_size = native.log_size.is_none_or(|size| LOG_BYTES.contains(&size.0));
        ensure(has_log_size, "machine.native.log-size", "not from 1K to 16M", "write a size such as 4M")?;
        let all_logs = native.log_size.map_or(0, |size| size.0 * (native.containers.len() as u64 + 1));
        let cause = "the logs of the workload and of its containers are larger than 64M together";
        ensure(all_logs <= 4 * LOG_BYTES.end(), "machine.native.log-size", cause, "write a smaller size")?;
        self.validate_containers(native)
    }

    /// Refuses what needs a deterministic machine. The key `setting` gives the workload `feature`.
    fn validate_without_replay(&self, native: &Native, feature: &str, setting: &str) -> ValidationResult {
        for (is_set, key, cause) in [
            (self.history.is_some(), "history", "cannot be replayed"),
            (self.clock != Clock::Real, "clock", "runs in real time"),
            (self.rng_seed.is_some(), "rng-seed", "is not deterministic"),
            (native.orbit, "machine.native.orbit", "cannot run Orbit tasks"),
        ] {
            ensure(!is_set, key, format!("a workload with {feature} {cause}"), format!("remove it or `{setting}`"))?;
        }
        Ok(())
    }

    fn validate_vm(&self, vm: &VmSpec, max_cpus: u32) -> ValidationResult {
        let key = |name| format!("machine.{}.{name}", self.machine.kind());
        ensure(
            vm.kernel.is_some() || vm.bios.is_some() || vm.snapshot.is_some(),
            &key("kernel"),
            "there is nothing to boot",
            "name a kernel; `pollux image build` makes a Debian guest",
        )?;
        let cause = format!("not from 1 to {max_cpus}");
        let hint = format!("use 1 to {max_cpus} CPUs");
        ensure((1..=max_cpus).contains(&vm.cpus), &key("cpus"), cause, hint)?;
        for serial in vm.disks.iter().filter_map(|disk| disk.serial.as_ref()) {
            let cause = format!("{serial:?} is not at most 20 ASCII characters");
            ensure(serial.is_ascii() && serial.len() <= 20, &key("disk.serial"), cause, "shorten it")?;
        }
        let devices = vm.disks.len() + self.interface_count() + usize::from(vm.rng) + usize::from(vm.orbit);
        let cause = format!("{devices} devices do not fit the board's {VM_SLOTS} slots");
        ensure(devices <= VM_SLOTS, &key("disk"), cause, "use fewer disks or interfaces")
    }

    fn validate_kvm(&self, vm: &VmSpec) -> ValidationResult {
        let other_kinds = "remove it, or use a native workload or a RISC-V VM";
        for (is_set, key, cause, hint) in [
            (self.history.is_some(), "history", "cannot be replayed", other_kinds),
            (self.clock != Clock::Real, "clock", "runs in real time", other_kinds),
            (self.rng_seed.is_some(), "rng-seed", "is not deterministic", other_kinds),
            (vm.orbit, "machine.kvm.orbit", "cannot run Orbit tasks", other_kinds),
            (vm.engine.is_some(), "machine.kvm.engine", "runs on the host's CPU", "remove it"),
            (vm.bios.is_some(), "machine.kvm.bios", "has no firmware", "`pollux image import` finds a disk's kernel"),
        ] {
            ensure(!is_set, key, format!("a VM on KVM {cause}"), hint)?;
        }
        self.validate_vm(vm, MAX_KVM_CPUS)
    }
}

/// Checks that each entry is `NAME=VALUE`.
///
/// Fails with a message that quotes the first entry that has no name, no `=`, or a NUL.
pub fn check_env(env: &[String]) -> Result<(), String> {
    let is_valid = |entry: &&String| entry.find('=').is_some_and(|at| at > 0) && !entry.contains('\0');
    env.iter().find(|entry| !is_valid(entry)).map_or(Ok(()), |entry| Err(format!("{entry:?} is not NAME=VALUE")))
}

impl Protection {
    /// Checks this table.
    ///
    /// Fails as [`Strategy::validate`] does, or if the number of backups, an interval, a timeout or the bandwidth is
    /// out of range.
    pub fn validate(&self) -> ValidationResult {
        self.strategy().validate()?;
        let hint = "write 1 or 2; `enabled = false` runs the workload without a backup";
        ensure((1..=2).contains(&self.backups), "protection.backups", "not 1 or 2", hint)?;
        let heartbeat = self.heartbeat_interval;
        let failure = self.failure_timeout;
        let hint = "write a duration such as 50ms";
        ensure(heartbeat >= Interval::millis(1), "protection.heartbeat-interval", "less than 1ms", hint)?;
        ensure(!self.disk_timeout.0.is_zero(), "protection.disk-timeout", "zero", "write a duration such as 5s")?;
        ensure(
            heartbeat.0 * 2 <= failure.0,
            "protection.failure-timeout",
            format!("{failure} is less than twice heartbeat-interval ({heartbeat})"),
            "raise it; otherwise one late heartbeat causes a failover",
        )?;
        ensure(
            self.stall_timeout.is_none_or(|stall| stall >= failure),
            "protection.stall-timeout",
            format!("less than failure-timeout ({failure})"),
            "raise it, or leave it out",
        )?;
        let is_positive = self.join_bandwidth.is_none_or(|bandwidth| bandwidth.0 > 0);
        ensure(is_positive, "protection.join-bandwidth", "zero", "leave it out for no limit")
    }
}

impl Strategy {
    /// Checks that the parameter belongs to the strategy and is in range.
    ///
    /// Fails with a [`SpecError`] for `protection.epoch-length` or `protection.checkpoint-interval`.
    pub fn validate(&self) -> ValidationResult {
        if let Some(length) = self.epoch_length {
            let key = "protection.epoch-length";
            let has_epochs = matches!(self.kind, StrategyKind::Epoch | StrategyKind::EpochOriginal);
            ensure(has_epochs, key, "only for the strategies epoch and epoch-original", "remove it")?;
            let cause = "not from 1000 to 10000000";
            ensure((1000..=10_000_000).contains(&length), key, cause, "write a number of instructions")?;
        }
        if let Some(Interval(interval)) = self.checkpoint_interval {
            let key = "protection.checkpoint-interval";
            let has_checkpoints =
                matches!(self.kind, StrategyKind::Checkpoint | StrategyKind::Journal | StrategyKind::Remus);
            ensure(has_checkpoints, key, "only for the strategies checkpoint, journal and remus", "remove it")?;
            let is_in_range = (Duration::from_millis(1)..=Duration::from_secs(60)).contains(&interval);
            let is_whole = interval.subsec_nanos().is_multiple_of(1_000_000);
            ensure(
                is_in_range && is_whole,
                key,
                "not whole milliseconds from 1ms to 60s",
                "write a duration such as 50ms",
            )?;
        }
        Ok(())
    }
}
