//! The systems under comparison. Boots each one, reads its console and stops its processes.

use super::console::{BootResult, read_markers};
use super::guest::Guest;
use super::{Plan, log, native};
use crate::measure::workload::{self, NAME, Side, Workload};
use crate::process::Process;
use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use pollux_api::ByteSize;
use pollux_demo::processes::{binary, exit_with_parent};
use pollux_testbed::wait_until;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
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
    /// Pollux with the JIT and a backup, in a cluster of two hosts on this machine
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
        match self {
            Self::Native => native::measure(plan),
            Self::Protected => measure_protected(guest, plan),
            _ => self.measure_unprotected(guest, plan),
        }
    }

    fn measure_unprotected(self, guest: &Guest, plan: &Plan) -> Result<BootResult> {
        let directory = tempfile::Builder::new().prefix("pollux-bench").tempdir_in(workload::DISK_DIRECTORY)?;
        let disk = guest.copy_disk(directory.path(), "system")?;
        let mut command = match self {
            Self::Qemu | Self::Icount | Self::Record => self.qemu_command(guest, directory.path(), disk.as_deref()),
            _ => pollux_run_command(&binary()?, guest, disk.as_deref()),
        };
        if self == Self::Interpreter {
            command.arg("--engine=interpreter");
        }
        exit_with_parent(command.env("POLLUX_RUN_DIR", directory.path()).env("POLLUX_LOG", "warn"));
        let log = directory.path().join("system.log");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(File::create(&log)?);
        let started = Instant::now();
        let mut process = Process::spawn(&mut command)?;
        read_console(&mut process, started, plan)
            .with_context(|| format!("cannot complete the run: {}", std::fs::read_to_string(&log).unwrap_or_default()))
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

/// Returns the flags of `pollux run` that describe the machine.
fn machine_args(guest: &Guest, disk: Option<&Path>) -> Vec<String> {
    let mut args = vec![
        format!("--memory={MEMORY}"),
        format!("--kernel={}", guest.kernel.display()),
        format!("--initrd={}", guest.initrd.display()),
        format!("--append={}", guest.command_line),
    ];
    if let Some(disk) = disk {
        args.push(format!("--disk={}", disk.display()));
    }
    args
}

/// Returns the `pollux run` command for the guest, with the console on standard output.
pub fn pollux_run_command(pollux: &Path, guest: &Guest, disk: Option<&Path>) -> Command {
    let mut command = Command::new(pollux);
    command.args(["run", "--name", "bench", "--console", "stdio"]).args(machine_args(guest, disk));
    command
}

fn read_console(process: &mut Process, started: Instant, plan: &Plan) -> Result<BootResult> {
    let console = process.0.stdout.take().context("cannot capture the console")?;
    read_markers(console, move || started.elapsed().as_secs_f64(), plan.timeout)
}

fn measure_protected(guest: &Guest, plan: &Plan) -> Result<BootResult> {
    let mut args = machine_args(guest, guest.disk.as_deref());
    args.push("--net=none".into());
    let workload = Workload::create(workload::layout(None)?, true)?;
    let result = std::thread::scope(|scope| {
        let reader = scope.spawn(|| follow_console(&workload, plan));
        workload.run(&args)?;
        reader.join().ok().context("the console's reader has panicked")?
    });
    let boot_result = result.with_context(|| workload.log_tails())?;
    workload.check()?;
    Ok(boot_result)
}

/// The guest starts when its backup has joined. The console is followed from before that, so no marker is read late.
fn follow_console(workload: &Workload, plan: &Plan) -> Result<BootResult> {
    wait_until(plan.timeout, || Ok(workload.status(Side::Primary).ok().filter(|status| status.role.is_primary())))?;
    let mut command = workload.command(Side::Primary);
    let mut logs = Process::spawn(command.args(["logs", "--follow", NAME]).stdout(Stdio::piped()))?;
    workload.wait_until_running()?;
    read_console(&mut logs, Instant::now(), plan)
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
