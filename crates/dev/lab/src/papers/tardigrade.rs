//! Repeats the experiments of Lorch et al., *Tardigrade* (NSDI 2015): the latency of a replicated service on a library OS
//! and in a full VM, how it depends on the rate at which memory is changed, and the time of a failover. A last experiment
//! compares that design with `lockstep`.

use super::ExperimentContext;
use super::page::Page;
use crate::measure::chart::{Figure, Line};
use crate::measure::clients::{self, connect, read_line};
use crate::measure::load::{Load, Sample, run_clients};
use crate::measure::spread::Spread;
use crate::measure::vm::{BackupKind, Guest, Service, StrategyChoice, Vm};
use crate::process::output_of;
use anyhow::Result;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const INTRODUCTION: &str = "**The paper's claim:** a full VM is a poor unit for checkpoints, because background \
     processes enlarge them and clients wait for them. A service alone on a library OS has no such processes, and \
     keeps its latency low. **We reproduce that.**\n\n## A background process\n\nOne client uses redis in a VM. The \
     *job* has the lowest priority, and repeatedly modifies 16 MiB. It also delays redis without a backup, so the rows \
     without one are the controls.";

const SERVICES_SECTION: &str = "## ZooKeeper and etcd\n\nThe paper measured a coordination service and a metadata \
     service, which these two stand in for. Each runs as a native workload with a volume. One client writes 16 bytes, \
     and waits until they are durable. The paper's hardware and its figures are not comparable.\n\nThe rows of a service \
     are measured in this order, and Java may still be compiling during the first. That is the likely cause if \
     ZooKeeper's tail is longer without a backup.";

const LATENCY_COLUMNS: &str = "latency p50, ms | p99 | p99.9 | to the backup, Mbit/s";
const ETCD: &str = "exec etcd --data-dir /data/etcd --log-level error --listen-client-urls http://0.0.0.0:6379 \
     --advertise-client-urls http://0.0.0.0:6379";
const ZOOKEEPER: &str = "exec /usr/lib/jvm/default-java/bin/java -Xmx256m -Dzookeeper.admin.enableServer=false -cp /usr/share/java/zookeeper.jar \
     org.apache.zookeeper.server.ZooKeeperServerMain 6379 /data";

const DIRTYING_SECTION: &str = "## Changes of memory\n\nA server with two CPUs responds at once to one client, while \
     another thread overwrites memory with random data. As in the paper, checkpoints grow with that rate, and the \
     latency with them.";
const FAILOVER_SECTION: &str = "## Failover\n\nThe primary of that server is killed, so its backup needs no timeout \
     to notice. Times are in ms.";
const CHOICE_SECTION: &str = "## One CPU or two\n\nThe paper has no such experiment. The same server computes before \
     each response. The table shows its requests per second with two CPUs and `remus`, divided by those with one CPU \
     and `lockstep`. The ratio can exceed 2 for long requests, because `lockstep` then adds a \
     [counter](../native.md#preemption) to this server's very short loop.";

const SINGLE_CLIENT_LOAD: Load = Load::Redis(1);
const DIRTY_RATES_MB_PER_S: [u32; 5] = [0, 10, 25, 50, 100];
const WORK_US: [u32; 5] = [10, 100, 300, 1000, 10_000];
const CLIENTS: [usize; 3] = [1, 4, 32];

pub fn run(ctx: &ExperimentContext<'_>) -> Result<Page> {
    let mut page = Page::new("A service on a library OS: Lorch et al. 2015", INTRODUCTION);
    compare_with_vm(ctx, &mut page)?;
    if let Some(root) = &ctx.services_root {
        measure_services(ctx, &mut page, root)?;
    }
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

/// The latencies of several runs.
struct Latencies {
    all: Sample,
    medians_ms: Spread,
}

impl Latencies {
    fn measure(ctx: &ExperimentContext<'_>, run: impl Fn(Duration) -> Result<Sample>) -> Result<Self> {
        let mut all = Sample::default();
        let mut medians_ms = Vec::new();
        for _ in 0..if ctx.args.quick { 1 } else { 4 } {
            let sample = run(ctx.run_duration() * 2)?;
            medians_ms.push(sample.latency_ms(50.0));
            all.add(sample);
        }
        Ok(Self { all, medians_ms: Spread::of(&medians_ms) })
    }

    fn of_redis(ctx: &ExperimentContext<'_>, vm: &Vm) -> Result<Self> {
        Self::measure(ctx, |time| vm.measure(SINGLE_CLIENT_LOAD, time))
    }

    fn cells(&self) -> String {
        format!("{} | {:.2} | {:.2}", self.medians_ms, self.all.latency_ms(99.0), self.all.latency_ms(99.9))
    }

    /// Adds a row with [`LATENCY_COLUMNS`], and returns the line for the figure.
    fn show(&self, page: &mut Page, name: &str) -> Line {
        page.row(&format!("{name} | {} | {:.1}", self.cells(), self.all.sent_mbit_per_s()));
        latency_line(name, &self.all)
    }
}

fn vary_dirty_rate(ctx: &ExperimentContext<'_>, page: &mut Page, program: &Path) -> Result<()> {
    page.paragraph(DIRTYING_SECTION);
    page.table("MB/s | latency p50, ms | p99 | p99.9 | checkpoints per s | mean size, KiB");
    let server = start_server(program, 2)?;
    let mut lines = Vec::new();
    for rate in ctx.select_points(&DIRTY_RATES_MB_PER_S) {
        configure(&server, &format!("dirty {rate}"))?;
        let latencies = Latencies::of_redis(ctx, &server)?;
        let sample = &latencies.all;
        let per_s = sample.checkpoints as f64 / sample.seconds;
        let kib = sample.sent_bytes as f64 / sample.checkpoints as f64 / 1024.0;
        page.row(&format!("{rate} | {} | {per_s:.0} | {kib:.1}", latencies.cells()));
        lines.push(latency_line(&format!("{rate} MB/s"), sample));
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
            let speed = ctx.compare_alternating(4, || measure(&lockstep), || measure(&remus))?.speed;
            row += &format!(" | {speed}");
            line.add(work_ms, speed);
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

/// Starts the background job, which runs until the VM is dropped.
fn start_job(vm: &Vm) -> Result<clients::Stream> {
    let mut job = vm.send_to_agent("dirty 4096")?;
    vm.run_shell("busybox renice 19 $(pgrep -x agent) > /dev/null")?;
    job.get_mut().write_all(b".")?;
    Ok(job)
}

fn compare_with_vm(ctx: &ExperimentContext<'_>, page: &mut Page) -> Result<()> {
    page.table(&format!("redis | {LATENCY_COLUMNS}"));
    let mut lines = Vec::new();
    for (name, backup) in [("no backup", BackupKind::None), ("remus", BackupKind::Local)] {
        let vm = ctx.start_vm(backup)?;
        if vm.workload.is_protected() {
            vm.set_strategy(StrategyChoice::Remus(50))?;
        }
        lines.push(Latencies::of_redis(ctx, &vm)?.show(page, &format!("VM, {name}")));
        let _job = start_job(&vm)?;
        lines.push(Latencies::of_redis(ctx, &vm)?.show(page, &format!("VM and job, {name}")));
    }
    if let Some(root) = &ctx.redis_root {
        let guest = Guest::Native { root, cpus: 1 };
        lines.push(Latencies::of_redis(ctx, &Vm::start(&guest, BackupKind::None)?)?.show(page, "native, no backup"));
        let vm = Vm::start(&guest, BackupKind::Local)?;
        vm.set_strategy(StrategyChoice::Remus(50))?;
        lines.push(Latencies::of_redis(ctx, &vm)?.show(page, "native, remus"));
    }
    page.figure("tardigrade", latency_figure("Latency of redis beside a background job", lines));
    Ok(())
}

fn measure_services(ctx: &ExperimentContext<'_>, page: &mut Page, root: &Path) -> Result<()> {
    page.paragraph(SERVICES_SECTION);
    page.table(&format!("service | {LATENCY_COLUMNS}"));
    let mut lines = Vec::new();
    for (service, script, client) in
        [("ZooKeeper", ZOOKEEPER, clients::zookeeper as fn(_) -> _), ("etcd", ETCD, clients::etcd)]
    {
        let mut vm = Vm::start(&Guest::Server { root, script, client }, BackupKind::None)?;
        let run = |vm: &Vm, time| vm.with_backup_stats(|| run_clients(client, vm.address(Service::Redis), 1, time));
        // Java compiles the code that is hot.
        run(&vm, ctx.run_duration() * 10)?;
        lines.push(Latencies::measure(ctx, |time| run(&vm, time))?.show(page, &format!("{service}, no backup")));
        vm.workload.set_protected(true)?;
        for (name, strategy) in [("remus", StrategyChoice::Remus(50)), ("lockstep", StrategyChoice::Lockstep)] {
            vm.set_strategy(strategy)?;
            lines.push(Latencies::measure(ctx, |time| run(&vm, time))?.show(page, &format!("{service}, {name}")));
        }
    }
    page.figure("tardigrade-services", latency_figure("Latency of a durable write", lines));
    Ok(())
}
