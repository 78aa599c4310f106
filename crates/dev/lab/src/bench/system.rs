//! The systems under comparison. Boots each one, reads its console and stops its processes.

use super::console::{BootResult, read_markers};
use super::guest::Guest;
use super::{Plan, log, native};
use crate::pair::{self, LOOPBACK, Launcher, StartAs};
use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use pollux_api::spec::{Console, Machine, VmSpec};
use pollux_api::{ByteSize, Role, Spec};
use pollux_demo::processes::{binary, command, exit_with_parent, status_of};
use rustix::process::Pid;
use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

const QEMU: &str = "qemu-system-riscv64";
/// Two virtual nanoseconds per instruction. A fixed shift is the fair choice: with `auto`, a recording QEMU's
/// clock lags so far while the guest sleeps that booting takes half a minute, and with `sleep=off` the boot
/// never completes.
const ICOUNT: &str = "shift=1";
/// RAM of every guest.
const MEMORY: ByteSize = ByteSize(512 << 20);

/// A system that runs the workloads.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum System {
    /// Unprotected Pollux with the JIT
    Pollux,
    /// Pollux with the JIT and a backup on this host
    Protected,
    /// Unprotected Pollux with the interpreter
    Interpreter,
    /// QEMU, TCG with one thread
    Qemu,
    /// QEMU with instruction counting (-icount shift=1)
    Icount,
    /// QEMU recording for replay (-icount shift=1,rr=record)
    Record,
    /// The host itself (built-in workloads only)
    Native,
}

/// Systems measured by default. `--all` adds the rest.
const DEFAULT_SYSTEMS: [System; 6] =
    [System::Pollux, System::Protected, System::Qemu, System::Icount, System::Record, System::Native];

/// Returns the requested systems, or else the default ones that are available.
pub fn select(requested: &[System], all: bool) -> Result<Vec<System>> {
    let mut systems: Vec<System> = if !requested.is_empty() {
        requested.to_vec()
    } else if all {
        System::value_variants().to_vec()
    } else {
        DEFAULT_SYSTEMS.to_vec()
    };
    systems.sort();
    systems.dedup();
    for (group, is_available, requirement) in [
        (
            &[System::Qemu, System::Icount, System::Record][..],
            is_installed(QEMU),
            "qemu-system-riscv64 (Debian's package qemu-system-misc)",
        ),
        (&[System::Native][..], native::is_supported(), "a C compiler (cc) on a supported architecture"),
    ] {
        if is_available {
            continue;
        }
        ensure!(
            !requested.iter().any(|s| group.contains(s)),
            "cannot run the systems in --engines: they require {requirement}"
        );
        let before = systems.len();
        systems.retain(|system| !group.contains(system));
        if systems.len() < before {
            log(&format!("skipping the systems that require {requirement}"));
        }
    }
    Ok(systems)
}

fn is_installed(program: &str) -> bool {
    Command::new(program).arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok()
}

/// Returns the first line of QEMU's version output.
pub fn qemu_version() -> Option<String> {
    let output = Command::new(QEMU).arg("--version").output().ok()?;
    Some(String::from_utf8_lossy(&output.stdout).lines().next()?.to_owned())
}

/// Child processes that are killed in reverse order on drop.
#[derive(Debug, Default)]
pub struct Processes(Vec<Child>);

impl Processes {
    pub fn push(&mut self, child: Child) {
        self.0.push(child);
    }

    /// Returns the process IDs in start order.
    pub fn pids(&self) -> Vec<Pid> {
        self.0.iter().map(Pid::from_child).collect()
    }

    /// Kills the most recently started process.
    pub fn kill_last(&mut self) {
        if let Some(mut child) = self.0.pop() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for child in self.0.iter_mut().rev() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl System {
    /// Returns the column title.
    pub fn title(self) -> &'static str {
        match self {
            Self::Pollux => "Pollux unprotected",
            Self::Protected => "Pollux protected",
            Self::Interpreter => "Pollux interpreter",
            Self::Qemu => "QEMU",
            Self::Icount => "QEMU -icount",
            Self::Record => "QEMU record",
            Self::Native => "native",
        }
    }

    /// Returns the name used in `--engines` and JSON.
    pub fn key(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// Boots the system once and times the plan's workloads.
    pub fn measure(self, guest: &Guest, plan: &Plan) -> Result<BootResult> {
        if self == Self::Native {
            return native::measure(plan);
        }
        let directory = tempfile::Builder::new().prefix("pollux-bench").tempdir()?;
        let mut processes = Processes::default();
        let result = self.boot(guest, plan, directory.path(), &mut processes);
        drop(processes);
        result.with_context(|| {
            let logs = ["system", "backup"].map(|name| directory.path().join(format!("{name}.log")));
            let texts = logs.map(|log| std::fs::read_to_string(log).unwrap_or_default()).concat();
            let lines: Vec<_> = texts.lines().collect();
            format!(
                "cannot complete the run; last log lines:\n  {}\n ",
                lines[lines.len().saturating_sub(5)..].join("\n  ")
            )
        })
    }

    fn boot(self, guest: &Guest, plan: &Plan, directory: &Path, processes: &mut Processes) -> Result<BootResult> {
        let started = match self {
            Self::Protected => start_pair(guest, directory, processes)?,
            _ => self.start_unprotected(guest, directory, processes)?,
        };
        let console =
            processes.0.last_mut().and_then(|child| child.stdout.take()).context("cannot capture the console")?;
        let boot_result = read_markers(console, move || started.elapsed().as_secs_f64(), plan.timeout)?;
        if self == Self::Protected {
            let role = status_of(directory, "system")?.role;
            ensure!(role == Role::Primary, "the VM lost its backup (role {role})");
        }
        Ok(boot_result)
    }

    /// Starts the system without a backup and returns the start time.
    fn start_unprotected(self, guest: &Guest, directory: &Path, processes: &mut Processes) -> Result<Instant> {
        let disk = guest.copy_disk(directory, "system")?.map(|disk| disk.path);
        let mut command = match self {
            Self::Qemu | Self::Icount | Self::Record => self.qemu_command(guest, directory, disk.as_deref()),
            _ => pollux_run_command(&binary()?, guest, disk.as_deref()),
        };
        command.args((self == Self::Interpreter).then_some("--engine=interpreter"));
        exit_with_parent(command.env("POLLUX_RUN_DIR", directory).env("POLLUX_LOG", "warn"));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(File::create(directory.join("system.log"))?);
        let started = Instant::now();
        processes.push(command.spawn().with_context(|| format!("cannot start {}", self.title()))?);
        Ok(started)
    }

    pub fn qemu_command(self, guest: &Guest, directory: &Path, disk: Option<&Path>) -> Command {
        let mut command = Command::new(QEMU);
        command.args(["-machine", "virt", "-accel", "tcg,thread=single", "-smp", "1", "-m", &MEMORY.to_string()]);
        command.args(["-display", "none", "-monitor", "none", "-serial", "stdio", "-no-reboot", "-net", "none"]);
        command.args(["-global", "virtio-mmio.force-legacy=false", "-device", "virtio-rng-device"]);
        command.arg("-kernel").arg(&guest.kernel).arg("-initrd").arg(&guest.initrd);
        command.args(["-append", &guest.command_line]);
        match self {
            Self::Icount => drop(command.args(["-icount", ICOUNT])),
            Self::Record => {
                let log = directory.join("recording");
                command.arg("-icount").arg(format!("{ICOUNT},rr=record,rrfile={}", log.display()));
            }
            _ => {}
        }
        if let Some(disk) = disk {
            let file = |id: &str| format!("file={},format=raw,if=none,id={id}", disk.display());
            if self == Self::Record {
                command.args(["-drive", &file("direct")]);
                command.args(["-drive", "driver=blkreplay,if=none,image=direct,id=disk"]);
            } else {
                command.args(["-drive", &file("disk")]);
            }
            command.args(["-device", "virtio-blk-device,drive=disk"]);
        }
        command
    }
}

/// Returns the `pollux run` command for the guest, with the console on standard output.
pub fn pollux_run_command(pollux: &Path, guest: &Guest, disk: Option<&Path>) -> Command {
    let mut command = Command::new(pollux);
    command.args(["run", "--name", "bench", "--console", "stdio", "--memory", &MEMORY.to_string()]);
    command.arg("--kernel").arg(&guest.kernel).arg("--initrd").arg(&guest.initrd);
    command.args(["--append", &guest.command_line]).args(disk.iter().flat_map(|disk| [Path::new("--disk"), disk]));
    command
}

/// Starts a backup and then its primary. Returns the instant at which the backup has joined and the guest starts.
fn start_pair(guest: &Guest, directory: &Path, processes: &mut Processes) -> Result<Instant> {
    let launcher = Launcher::with_own_store(directory)?;
    for (instance, role) in [("backup", StartAs::Backup(LOOPBACK)), ("system", StartAs::Primary)] {
        let disks = guest.copy_disk(directory, instance)?.into_iter().collect();
        let machine = VmSpec { disks, ..pair::linux_config(&guest.kernel, Some(&guest.initrd), &guest.command_line)? };
        let (memory, machine, console) = (Some(MEMORY), Machine::Riscv(machine), Some(Console::Stdio));
        let spec = Spec { name: "bench".into(), memory, machine, console, ..Spec::default() };
        let mut command = command(directory, instance, &[])?;
        command.stdout(Stdio::piped());
        processes.push(launcher.start(command, instance, &spec, role)?);
    }
    launcher.add_backup("system", &launcher.listen_address("backup")?)?;
    Ok(Instant::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systems_are_sorted_and_deduplicated() {
        let requested = [System::Protected, System::Pollux, System::Protected];
        assert_eq!(select(&requested, false).unwrap(), [System::Pollux, System::Protected]);
        assert!(!select(&[], false).unwrap().contains(&System::Interpreter));
        assert!(select(&[], true).unwrap().contains(&System::Interpreter));
    }

    #[test]
    fn qemu_record_uses_blkreplay() {
        let guest = Guest { kernel: "k".into(), initrd: "i".into(), ..Guest::default() };
        let args = |system: System| {
            let command = system.qemu_command(&guest, Path::new("/x"), Some(Path::new("/x/d")));
            command.get_args().map(|a| a.to_string_lossy().into_owned()).collect::<Vec<_>>().join(" ")
        };
        assert!(args(System::Record).contains("rr=record,rrfile=/x/recording"));
        assert!(args(System::Record).contains("driver=blkreplay"));
        assert!(!args(System::Qemu).contains("icount"));
        assert!(args(System::Qemu).contains("file=/x/d,format=raw,if=none,id=disk"));
    }
}
