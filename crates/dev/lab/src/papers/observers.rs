//! Measures the overhead of inspecting a running VM for faults in four ways: on its backup, on its primary, from a copy
//! of its memory (as the second VM of VMResponder, DSN 2023, requires), and with an in-guest agent.

use super::ExperimentContext;
use super::page::Page;
use crate::measure::clients::TIMEOUT;
use crate::measure::load::{Load, Sample};
use crate::measure::spread::Spread;
use crate::measure::vm::{BackupKind, Vm};
use crate::measure::workload::{NAME, Side};
use crate::process::{Process, output_of};
use anyhow::{Context, Result, anyhow};
use pollux_api::archive::Archive;
use pollux_api::spec::{Spec, Watch};
use pollux_testbed::wait_until;
use rustix::process::Signal;
use std::process::{Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

const SCAN_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
enum Observer {
    /// Runs `pollux observe watch` on this replica.
    Watch(Side),
    MemoryCopy,
    InGuestAgent,
    Disabled,
}

const OBSERVERS: [(Observer, &str); 5] = [
    (Observer::Watch(Side::Backup), "`pollux observe watch` on the backup"),
    (Observer::Watch(Side::Primary), "`pollux observe watch` on the primary"),
    (Observer::Disabled, "none (control)"),
    (Observer::MemoryCopy, "a copy of the primary's memory"),
    (Observer::InGuestAgent, "`ps`, `ss`, `dmesg` in the guest"),
];

const INTRODUCTION: &str = "**The claim** of VMResponder (2023) and Orbit (2022): an observer belongs in another fault \
     domain, and can still have cheap access to the observed state. **We reproduce that for a VM**, with the backup as \
     that domain.\n\n## CPU time on each host\n\nEach observer examines an idle Debian VM in lockstep once a second. The \
     table shows all processes of a host, in percent of one processor. A backup repeats what an agent in the guest does. \
     The row with the copy estimates the cost of VMResponder, which copies the guest's memory to a second VM. It runs \
     `pollux observe NAME core`.";

const SPEED_SECTION: &str = "## Effect on a busy VM\n\nValues are relative to the same VM without an observer. Both \
     hosts share their processors here, so the VM also pays for an observer on the backup's host.";

const SCAN_SECTION: &str = "## One scan\n\nRun time of `pollux observe` on the backup of a guest with 1 GiB \
     and 300 extra processes.";

/// Returns `pollux observe` for a replica, without a subcommand.
fn observe_command(vm: &Vm, side: Side) -> Command {
    let mut command = vm.workload.command(side);
    command.arg("observe");
    if side == Side::Backup {
        command.arg("--backup");
    }
    command.arg(NAME);
    command
}

/// Runs `load` while calling `scan` periodically.
fn run_with_scans(scan: impl Fn() -> Result<()> + Send, load: impl FnOnce() -> Result<Sample>) -> Result<Sample> {
    let (stop_sender, stop_receiver) = channel::<()>();
    std::thread::scope(|scope| {
        let scanner = scope.spawn(move || {
            let mut delay = SCAN_INTERVAL / 2;
            while stop_receiver.recv_timeout(std::mem::replace(&mut delay, SCAN_INTERVAL))
                == Err(RecvTimeoutError::Timeout)
            {
                scan()?;
            }
            anyhow::Ok(())
        });
        let sample = load();
        drop(stop_sender);
        scanner.join().map_err(|_| anyhow!("an observer thread panicked"))?.and(sample)
    })
}

/// Does the work of an observer that has no process of its own.
fn scan_once(vm: &Vm, observer: Observer) -> Result<()> {
    match observer {
        Observer::MemoryCopy => {
            let core = vm.workload.testbed.directory().join("core");
            output_of(observe_command(vm, Side::Primary).arg("core").arg(&core))?;
            Ok(std::fs::remove_file(core)?)
        }
        Observer::InGuestAgent => vm.run_shell("(ps -ef && ss -anp && dmesg) > /dev/null 2>&1"),
        Observer::Watch(_) | Observer::Disabled => Ok(()),
    }
}

/// Returns the seconds in two fields of proc_pid_stat(5), of which `first` is the first.
fn stat_seconds(pid: &str, first: usize) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(first - 3).take(2);
    fields.filter_map(|field| field.parse::<f64>().ok()).sum::<f64>() / rustix::param::clock_ticks_per_second() as f64
}

/// Returns the CPU time of a host's processes. That of the primary's host includes the commands
/// that this process has run.
fn host_cpu_seconds(vm: &Vm, side: Side) -> f64 {
    const OWN_TIME: usize = 14;
    const CHILDREN_TIME: usize = 16;
    let pids = vm.workload.testbed.processes(side.host());
    let commands = if side == Side::Primary { stat_seconds("self", CHILDREN_TIME) } else { 0.0 };
    commands + pids.iter().map(|pid| stat_seconds(&pid.to_string(), OWN_TIME)).sum::<f64>()
}

/// Returns the cells for the primary's and the backup's host.
fn measure_host_cpu(ctx: &ExperimentContext<'_>, vm: &Vm, observer: Observer) -> Result<String> {
    const SIDES: [Side; 2] = [Side::Primary, Side::Backup];
    // The most expensive detectors run in every tenth check.
    let time = SCAN_INTERVAL * if ctx.args.quick { 1 } else { 10 };
    let mut percents = [Vec::new(), Vec::new()];
    for _ in 0..if ctx.args.quick { 1 } else { 3 } {
        let before = SIDES.map(|side| host_cpu_seconds(vm, side));
        let started = Instant::now();
        let idle = || {
            std::thread::sleep(time);
            Ok(Sample::default())
        };
        run_with_scans(|| scan_once(vm, observer), idle)?;
        for (index, side) in SIDES.into_iter().enumerate() {
            percents[index]
                .push(100.0 * (host_cpu_seconds(vm, side) - before[index]) / started.elapsed().as_secs_f64());
        }
    }
    Ok(percents.map(|values| Spread::of(&values).to_string()).join(" | "))
}

/// Adds or removes the table `[watch]`, and waits until that has taken effect.
fn set_watched(vm: &Vm, is_watched: bool) -> Result<()> {
    let daemon = vm.workload.testbed.client(Side::Primary.host()).daemon();
    let spec = Spec { watch: is_watched.then(Watch::default), ..daemon.workload(NAME)?.spec };
    daemon.apply(&Archive::new(&spec)?, false)?;
    let is_observed = || Ok(daemon.workload(NAME)?.observer.is_some_and(|observer| observer.host.is_some()));
    wait_until(TIMEOUT, || is_observed().map(|is_observed: bool| (is_observed == is_watched).then_some(())))?;
    // The first checks also read the kernel's symbols and types.
    std::thread::sleep(3 * SCAN_INTERVAL);
    Ok(())
}

fn measure_overhead(ctx: &ExperimentContext<'_>, vm: &Vm, observer: Observer) -> Result<String> {
    // The first scan is slow because it analyzes the guest kernel. So keep one watcher process running, and pause it
    // with SIGSTOP during baseline runs.
    let mut watcher = None;
    if let Observer::Watch(side) = observer {
        watcher = Some(Process::spawn(observe_command(vm, side).arg("watch").stdout(Stdio::null()))?);
        std::thread::sleep(SCAN_INTERVAL * 5 / 2);
    }
    let signal_watcher = |signal| watcher.as_ref().map_or(Ok(()), |watcher| watcher.signal(signal));
    let scan = || scan_once(vm, observer);
    let compare = |load| {
        let run = |signal| {
            signal_watcher(signal).context("the watcher has exited").and_then(|()| vm.measure(load, SCAN_INTERVAL))
        };
        ctx.compare_alternating(6, || run(Signal::STOP), || run_with_scans(scan, || run(Signal::CONT)))
    };
    let gcc = compare(Load::Compile)?;
    let redis = compare(Load::Redis(16))?;
    let p99 = redis.second.latency_ms(99.0) / redis.first.latency_ms(99.0);
    Ok(format!("{} | {} | {p99:.2}", gcc.speed, redis.speed))
}

pub fn run(ctx: &ExperimentContext<'_>) -> Result<Page> {
    let mut page = Page::new("Observer overhead", INTRODUCTION);
    let vm = ctx.start_vm(BackupKind::Local)?;
    // A guest that has just booted is not idle yet.
    std::thread::sleep(SCAN_INTERVAL * if ctx.args.quick { 1 } else { 60 });
    page.table("observer | the primary's host | the backup's host");
    page.row(&format!("none (control) | {}", measure_host_cpu(ctx, &vm, Observer::Disabled)?));
    set_watched(&vm, true)?;
    page.row(&format!("`[watch]` | {}", measure_host_cpu(ctx, &vm, Observer::Disabled)?));
    set_watched(&vm, false)?;
    for (observer, name) in &OBSERVERS[3..] {
        page.row(&format!("{name} | {}", measure_host_cpu(ctx, &vm, *observer)?));
    }
    page.paragraph(SPEED_SECTION);
    page.table("observer | gcc speed | redis speed, 16 clients | redis p99 latency");
    for (observer, name) in ctx.select_points(&OBSERVERS) {
        page.row(&format!("{name} | {}", measure_overhead(ctx, &vm, observer)?));
    }
    vm.run_shell("for i in $(seq 300); do sleep 1000 & done; sleep 1")?;
    vm.wait_until_caught_up()?;
    page.paragraph(SCAN_SECTION);
    page.table("subcommand | ms");
    for subcommand in ["read redis-server server:i32", "ps", "check"] {
        let time_one_run = |_| {
            let started = Instant::now();
            output_of(observe_command(&vm, Side::Backup).args(subcommand.split(' ')))
                .map(|_| started.elapsed().as_secs_f64() * 1e3)
        };
        let times = (0..11).map(time_one_run).collect::<Result<Vec<_>>>()?;
        page.row(&format!("`{subcommand}` | {}", Spread::of(&times)));
    }
    Ok(page)
}
