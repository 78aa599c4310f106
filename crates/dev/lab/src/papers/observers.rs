//! Measures the overhead of inspecting a running VM for faults in four ways: on its backup, on its primary, from a copy
//! of its memory (as the second VM of VMResponder, DSN 2023, requires), and with an in-guest agent.

use super::ExperimentContext;
use super::page::Page;
use crate::bench::results::median;
use crate::measure::load::{Load, Sample};
use crate::measure::vm::{BackupKind, Vm};
use crate::measure::workload::{NAME, Side};
use crate::process::{Process, output_of};
use anyhow::{Context, Result, anyhow};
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
    (Observer::Disabled, "none (noise floor)"),
    (Observer::MemoryCopy, "a copy of the primary's memory"),
    (Observer::InGuestAgent, "`ps`, `ss`, `dmesg` in the guest"),
];

const INTRODUCTION: &str = "An observer reads a guest's kernel state from outside the guest. Here it runs all \
     detectors once a second, on a VM in lockstep. Values are relative to the same VM without an observer. The row \
     with the copy estimates the cost of VMResponder (2023), which copies the guest's memory to an observer in a \
     second VM. It runs `pollux observe NAME core`, with a pause of one second between runs.";

const SCAN_SECTION: &str = "## One scan\n\nMedian run time of `pollux observe` on the backup of a guest with 1 GiB \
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

fn measure_overhead(ctx: &ExperimentContext<'_>, vm: &Vm, observer: Observer) -> Result<String> {
    // The first scan is slow because it analyzes the guest kernel. So keep one watcher process running, and pause it
    // with SIGSTOP during baseline runs.
    let mut watcher = None;
    if let Observer::Watch(side) = observer {
        watcher = Some(Process::spawn(observe_command(vm, side).arg("watch").stdout(Stdio::null()))?);
        std::thread::sleep(SCAN_INTERVAL * 5 / 2);
    }
    let signal_watcher = |signal| watcher.as_ref().map_or(Ok(()), |watcher| watcher.signal(signal));
    let scan = || match observer {
        Observer::MemoryCopy => {
            let core = vm.workload.testbed.directory().join("core");
            output_of(observe_command(vm, Side::Primary).arg("core").arg(&core))?;
            Ok(std::fs::remove_file(core)?)
        }
        Observer::InGuestAgent => vm.run_shell("(ps -ef && ss -anp && dmesg) > /dev/null 2>&1"),
        Observer::Watch(_) | Observer::Disabled => Ok(()),
    };
    let compare = |load| {
        let run = |signal| {
            signal_watcher(signal).context("the watcher has exited").and_then(|()| vm.measure(load, SCAN_INTERVAL))
        };
        ctx.compare_alternating(7, || run(Signal::STOP), || run_with_scans(scan, || run(Signal::CONT)))
    };
    let gcc = compare(Load::Compile)?;
    let redis = compare(Load::Redis(16))?;
    let p99 = redis.second.latency_ms(99.0) / redis.first.latency_ms(99.0);
    Ok(format!("{:.2} | {:.2} | {p99:.2}", gcc.speed, redis.speed))
}

pub fn run(ctx: &ExperimentContext<'_>) -> Result<Page> {
    let mut page = Page::new("Observer overhead", INTRODUCTION);
    let vm = ctx.start_vm(BackupKind::Local)?;
    page.table("observer | gcc speed | redis speed, 16 clients | redis p99 latency");
    for (observer, name) in ctx.select_points(&OBSERVERS) {
        page.row(&format!("{name} | {}", measure_overhead(ctx, &vm, observer)?));
    }
    vm.run_shell("for i in $(seq 300); do sleep 1000 & done; sleep 1")?;
    vm.wait_until_caught_up()?;
    page.paragraph(SCAN_SECTION);
    page.table("subcommand | ms");
    for subcommand in ["ps", "check"] {
        let time_one_run = |_| {
            let started = Instant::now();
            output_of(observe_command(&vm, Side::Backup).arg(subcommand)).map(|_| started.elapsed().as_secs_f64() * 1e3)
        };
        let times = (0..11).map(time_one_run).collect::<Result<Vec<_>>>()?;
        page.row(&format!("`{subcommand}` | {:.0}", median(&times).unwrap_or_default()));
    }
    Ok(page)
}
