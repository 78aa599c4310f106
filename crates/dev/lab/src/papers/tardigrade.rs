//! Repeats the experiments of Lorch et al., *Tardigrade* (NSDI 2015): the latency of a replicated service on a library OS
//! and in a full VM, how it depends on the rate at which memory is changed, and the time of a failover. A last experiment
//! compares that design with `lockstep`.

use super::ExperimentContext;
use super::page::Page;
use crate::measure::chart::{Figure, Line};
use crate::measure::clients::{connect, read_line};
use crate::measure::load::{Load, Sample};
use crate::measure::vm::{BackupKind, Guest, Service, StrategyChoice, Vm};
use crate::process::output_of;
use anyhow::Result;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

const INTRODUCTION: &str = "The paper found that a full VM is a poor unit of replication: background activity \
     enlarges the checkpoints, and clients wait for them. Tardigrade therefore runs the service alone on a library \
     OS. This page measures one redis client against a VM, a VM with a lowest-priority job that repeatedly modifies \
     16 MiB, and an x86-64 native workload. With two CPUs, that is the paper's design. The paper used other services, \
     so its numbers are not comparable.";

const DIRTYING_SECTION: &str = "## Changes of memory\n\nA server with two CPUs responds at once to one client, while \
     another thread overwrites memory with random data. As in the paper, checkpoints grow with that rate, and the \
     latency with them.";
const FAILOVER_SECTION: &str = "## Failover\n\nThe primary of that server is killed, so its backup needs no timeout \
     to notice. Times are in ms.";
const CHOICE_SECTION: &str = "## One CPU or two\n\nThe paper has no such experiment. The same server computes before \
     each response. The table shows its requests per second with two CPUs and `remus`, divided by those with one CPU \
     and `lockstep`.";

const SINGLE_CLIENT_LOAD: Load = Load::Redis(1);
const DIRTY_RATES_MB_PER_S: [u32; 5] = [0, 10, 25, 50, 100];
const WORK_US: [u32; 7] = [10, 30, 100, 300, 1000, 3000, 10_000];
const CLIENTS: [usize; 3] = [1, 4, 32];

pub fn run(ctx: &ExperimentContext<'_>) -> Result<Page> {
    let mut page = Page::new("A service on a library OS: Lorch et al. 2015", INTRODUCTION);
    compare_with_vm(ctx, &mut page)?;
    if ctx.redis_root.is_some() {
        let directory = tempfile::tempdir()?;
        let program = compile_server(directory.path())?;
        vary_dirty_rate(ctx, &mut page, &program)?;
        fail_over(ctx, &mut page, &program)?;
        compare_with_lockstep(ctx, &mut page, &program)?;
    }
    Ok(page)
}

/// Compiles `busy.c` into `directory`, and returns the program's path.
pub fn compile_server(directory: &Path) -> Result<PathBuf> {
    let source = directory.join("busy.c");
    let program = directory.join("busy");
    std::fs::write(&source, crate::measure::BUSY_SOURCE)?;
    output_of(Command::new("cc").args(["-O2", "-static", "-pthread", "-o"]).arg(&program).arg(&source))?;
    Ok(program)
}

/// Sends a request that changes the behaviour of `busy.c`.
pub fn configure(server: &Vm, request: &str) -> Result<()> {
    let mut stream = connect(server.address(Service::Redis))?;
    stream.get_mut().write_all(request.as_bytes())?;
    read_line(&mut stream).map(drop)
}

fn start_server(program: &Path, cpus: u32) -> Result<Vm> {
    let server = Vm::start(&Guest::Busy { program, cpus }, BackupKind::Local)?;
    configure(&server, "work 0")?;
    Ok(server)
}

fn latency_line(name: &str, sample: &Sample) -> Line {
    let points = [2.0, 10.0, 100.0, 1000.0].map(|one_in| (one_in, sample.latency_ms(100.0 - 100.0 / one_in)));
    Line::measured(name, points.into())
}

fn latency_figure(title: &'static str, lines: Vec<Line>) -> Figure {
    Figure { title, axes: ["N, where one request in N takes longer", "ms"], is_log_scale: true, lines }
}

fn measure_latency(ctx: &ExperimentContext<'_>, vm: &Vm) -> Result<Sample> {
    vm.measure(SINGLE_CLIENT_LOAD, ctx.run_duration() * if ctx.args.quick { 1 } else { 6 })
}

fn vary_dirty_rate(ctx: &ExperimentContext<'_>, page: &mut Page, program: &Path) -> Result<()> {
    page.paragraph(DIRTYING_SECTION);
    page.table("MB/s | latency p50, ms | p99 | p99.9 | checkpoints per s | mean size, KiB");
    let server = start_server(program, 2)?;
    let mut lines = Vec::new();
    for rate in ctx.select_points(&DIRTY_RATES_MB_PER_S) {
        configure(&server, &format!("dirty {rate}"))?;
        let sample = measure_latency(ctx, &server)?;
        let per_s = sample.checkpoints as f64 / sample.seconds;
        let kib = sample.sent_bytes as f64 / sample.checkpoints as f64 / 1024.0;
        page.row(&format!("{rate} | {} | {per_s:.0} | {kib:.1}", sample.latency_cells()));
        lines.push(latency_line(&format!("{rate} MB/s"), &sample));
    }
    page.figure("tardigrade-dirtying", latency_figure("Latency while memory is overwritten", lines));
    Ok(())
}

fn fail_over(ctx: &ExperimentContext<'_>, page: &mut Page, program: &Path) -> Result<()> {
    page.paragraph(FAILOVER_SECTION);
    page.table("round | client wait | detection | election | replay | takeover | reply");
    for round in ctx.select_points(&[1, 2, 3, 4, 5]) {
        let times = start_server(program, 2)?.measure_failover()?;
        page.row(&format!("{round} | {}", times.map(|ms| format!("{ms:.1}")).join(" | ")));
    }
    Ok(())
}

fn compare_with_lockstep(ctx: &ExperimentContext<'_>, page: &mut Page, program: &Path) -> Result<()> {
    page.paragraph(CHOICE_SECTION);
    page.table("ms per request | 1 client | 4 clients | 32 clients");
    let lockstep = start_server(program, 1)?;
    let remus = start_server(program, 2)?;
    let mut lines = Vec::from(["1 client", "4 clients", "32 clients"].map(|name| Line::measured(name, Vec::new())));
    for work_us in ctx.select_points(&WORK_US) {
        let work_ms = f64::from(work_us) / 1e3;
        let mut row = work_ms.to_string();
        for server in [&lockstep, &remus] {
            configure(server, &format!("work {work_us}"))?;
        }
        for (clients, line) in CLIENTS.into_iter().zip(&mut lines) {
            let measure = |server: &Vm| server.measure(Load::Redis(clients), ctx.run_duration());
            let speed = ctx.compare_alternating(3, || measure(&lockstep), || measure(&remus))?.speed;
            row += &format!(" | {speed:.2}");
            line.points.push((work_ms, speed));
        }
        page.row(&row);
    }
    let axes = ["CPU time of a request, ms", "requests per second, one CPU = 1"];
    page.figure(
        "tardigrade-choice",
        Figure { title: "Two CPUs against one, protected", axes, is_log_scale: true, lines },
    );
    Ok(())
}

fn compare_with_vm(ctx: &ExperimentContext<'_>, page: &mut Page) -> Result<()> {
    page.table("redis | latency p50, ms | p99 | p99.9 | to the backup, Mbit/s");
    let mut lines = Vec::new();
    let mut measure = |name: &str, vm: &Vm| -> Result<()> {
        let sample = measure_latency(ctx, vm)?;
        page.row(&format!("{name} | {} | {:.1}", sample.latency_cells(), sample.sent_mbit_per_s()));
        lines.push(latency_line(name, &sample));
        Ok(())
    };
    measure("VM, no backup", &ctx.baseline)?;
    let vm = ctx.start_vm(BackupKind::Local)?;
    measure("VM, lockstep", &vm)?;
    vm.set_strategy(StrategyChoice::Checkpoints(50))?;
    measure("VM, checkpoints", &vm)?;
    let mut job = vm.send_to_agent("dirty 4096")?;
    vm.run_shell("busybox renice 19 $(pgrep -x agent) > /dev/null")?;
    job.get_mut().write_all(b".")?;
    measure("VM with the job, checkpoints", &vm)?;
    drop(vm);
    if let Some(root) = &ctx.redis_root {
        for (name, cpus, backup) in [
            ("native, no backup", 1, BackupKind::None),
            ("native, lockstep", 1, BackupKind::Local),
            ("native, 2 CPUs, remus", 2, BackupKind::Local),
        ] {
            measure(name, &Vm::start(&Guest::Native { root, cpus }, backup)?)?;
        }
    }
    page.figure("tardigrade", latency_figure("Redis client latency", lines));
    Ok(())
}
