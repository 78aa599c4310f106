//! `bench builds`: runs the same guest concurrently on several Pollux builds, or QEMU, pinned to one CPU.
//!
//! The kernel switches between the processes every few milliseconds, so CPU noise affects them equally. The
//! metric is the CPU time between console markers.

use super::console::read_markers;
use super::guest::Guest;
use super::series::Series;
use super::system::{System, pollux_run_command};
use super::workload::BOOT;
use super::{GuestArgs, Plan, log};
use crate::process::Process;
use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use pollux_demo::processes::exit_with_parent;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

#[derive(Args, Clone, Debug)]
pub struct BuildsArgs {
    /// Paths of pollux binaries, or `qemu`; speeds are relative to the first
    #[arg(required = true, num_args = 2..)]
    builds: Vec<PathBuf>,
    /// CPU to pin all builds to
    #[arg(long, default_value_t = 0)]
    cpu: u32,
    #[command(flatten)]
    guest: GuestArgs,
}

/// Returns the CPU seconds of a process: of all threads, or only of the main thread, on which Pollux runs the
/// guest.
fn cpu_seconds(pid: u32, all_threads: bool) -> f64 {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let tasks = tasks.filter(|task| all_threads || task.file_name() == *pid.to_string());
    let texts = tasks.filter_map(|task| std::fs::read_to_string(task.path().join("schedstat")).ok());
    texts.filter_map(|text| text.split(' ').next()?.parse::<f64>().ok()).sum::<f64>() / 1e9
}

pub fn run(args: &BuildsArgs, out: &Path) -> Result<bool> {
    let plan = Plan::new(&args.guest, vec![System::Pollux])?;
    ensure!(Path::new("/proc/self/schedstat").exists(), "cannot measure CPU time: the kernel has no schedstat");
    let guest = Guest::prepare(&args.guest, &plan)?;
    let mut series = Series::new(&args.builds.iter().map(|path| path.display()).collect::<Vec<_>>());
    for round in 1..=plan.rounds {
        log(&format!("round {round} of {}", plan.rounds));
        let root = tempfile::tempdir()?;
        let mut processes = Vec::new();
        let mut commands = Vec::new();
        for (index, build) in args.builds.iter().enumerate() {
            let directory = root.path().join(index.to_string());
            let is_qemu = build == Path::new("qemu");
            std::fs::create_dir(&directory)?;
            let disk = guest.copy_disk(&directory, "disk")?;
            let vm_command = match is_qemu {
                true => System::Qemu.qemu_command(&guest, &directory, disk.as_deref()),
                false => pollux_run_command(build, &guest, disk.as_deref()),
            };
            let mut command = Command::new("taskset");
            command.args(["-c", &args.cpu.to_string()]).arg(vm_command.get_program()).args(vm_command.get_args());
            command.env("POLLUX_RUN_DIR", directory).env("POLLUX_LOG", "warn");
            exit_with_parent(command.stdin(Stdio::null()).stdout(Stdio::piped()));
            commands.push((command, is_qemu));
        }
        let mut reader_threads = Vec::new();
        for (mut command, is_qemu) in commands {
            let mut child = command.spawn().context("cannot start taskset")?;
            let console = child.stdout.take().context("cannot capture the console")?;
            let pid = child.id();
            let timeout = plan.timeout;
            processes.push(Process(child));
            reader_threads
                .push(std::thread::spawn(move || read_markers(console, move || cpu_seconds(pid, is_qemu), timeout)));
        }
        for (column, (reader_thread, build)) in reader_threads.into_iter().zip(&args.builds).enumerate() {
            let boot_result = reader_thread.join().map_err(|_| anyhow!("a console reader thread panicked"))?;
            let boot_result = boot_result.with_context(|| format!("cannot measure {}", build.display()))?;
            ensure!(
                boot_result.failures.is_empty(),
                "cannot measure {}: {}",
                build.display(),
                boot_result.failures.join("; ")
            );
            for (name, times) in
                [(BOOT.to_owned(), Vec::from_iter(boot_result.boot_s))].into_iter().chain(boot_result.times_s)
            {
                for seconds in times.iter() {
                    series.add(&format!("{name}, CPU s"), column, *seconds);
                }
            }
        }
    }
    series.report(out, "builds")
}
