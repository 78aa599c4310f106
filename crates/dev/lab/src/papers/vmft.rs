//! Repeats tables 1 and 2 of Scales et al., *The Design of a Practical System for Fault-Tolerant Virtual Machines* (OSR
//! 2010): speed and log bandwidth of a VM and of a native workload in lockstep.

use super::page::Page;
use super::tardigrade::{compile_server, configure};
use super::{Comparison, ExperimentContext};
use crate::measure::chart::{Figure, Line};
use crate::measure::load::{Load, Sample};
use crate::measure::spread::Spread;
use crate::measure::vm::{BackupKind, Guest, Vm};
use anyhow::Result;
use std::path::Path;

const SPECJBB: &str = "SPECjbb2005 | 0.98 | 1.5";
const DVD_STORE: &str = "MS-SQL DVD Store | 0.94 | 18";
/// Each load, its label, and the comparable published benchmark with its speed and log bandwidth.
const LOADS: [(Load, &str, &str); 4] = [
    (Load::Compute, "sorting", SPECJBB),
    (Load::Compile, "gcc", "kernel compile | 0.95 | 3.0"),
    (Load::Postgres(4), "PostgreSQL, like TPC-C, 4 clients", "Oracle Swingbench | 0.99 | 12"),
    (Load::Redis(16), "redis, 16 clients", DVD_STORE),
];
/// Bandwidth of the log link in Mbit/s, and the published stream and log rates in Mbit/s for receiving and
/// transmitting.
const LINKS: [(u32, Option<[[f64; 2]; 2]>); 4] = [
    (100, None),
    (300, None),
    (1000, Some([[604.0, 730.0], [855.0, 42.0]])),
    (10_000, Some([[860.0, 990.0], [935.0, 60.0]])),
];

const PROGRAM_COLUMNS: &str = "load | control | speed | log, Mbit/s | published | speed | log, Mbit/s";

/// The paper's unprotected VM was limited by its NIC.
const PUBLISHED_UNPROTECTED_MBIT_PER_S: f64 = 940.0;

const INTRODUCTION: &str = "**The paper's claim:** replaying a VM on a backup slows real applications by less than \
     10%, and needs less than 20 Mbit/s. **We reproduce the bandwidth, but not the speed.** Computations come close \
     to it. Busy servers and streams lose more, and their clients, gateway and backup share the processors \
     here.\n\nThe backup replays the VM. The table shows the speed of each load relative to an unprotected VM, and \
     its log bandwidth. *Published* was measured on two hosts with 8 cores at 2.8 GHz, with clients on a third. Here \
     all processes share one machine and one disk, so the backup competes for CPU time with busy clients and the \
     gateway.";

const NATIVE_SECTION: &str = "## Native workloads\n\nThe same figures for native workloads, relative to one without a \
     backup.";

const NETWORK_SECTION: &str = "## One TCP stream\n\nRates are in Mbit/s. The log passes through a token bucket filter. \
     The log contains all received data, but only the acknowledgements of transmitted data. The paper's unprotected \
     VM reached 940 in both directions, the limit of its NIC, and ours has no such limit. The plot therefore compares \
     each stream with that of its own unprotected VM.";

pub fn run(ctx: &ExperimentContext<'_>) -> Result<Page> {
    let mut page = Page::new("Lockstep: Scales et al. 2010", INTRODUCTION);
    measure_programs(ctx, &mut page)?;
    if let Some(root) = &ctx.redis_root {
        measure_native_programs(ctx, &mut page, root)?;
    }
    measure_streams(ctx, &mut page)?;
    Ok(page)
}

fn measure_programs(ctx: &ExperimentContext<'_>, page: &mut Page) -> Result<()> {
    let vm = ctx.start_vm(BackupKind::Local)?;
    page.table(PROGRAM_COLUMNS);
    measure_idle(ctx, page, &vm)?;
    for (load, name, published) in ctx.select_points(&LOADS) {
        let [control, comparison] = if matches!(load, Load::Postgres(_)) {
            let run_on_all_vms =
                |command| [&ctx.baseline, &ctx.control, &vm].iter().try_for_each(|vm| vm.run_shell(command));
            run_on_all_vms("/papers/database")?;
            // Run longer, because a connection's first transactions include query planning.
            let comparisons =
                [compare_long(ctx, &ctx.baseline, &ctx.control, load)?, compare_long(ctx, &ctx.baseline, &vm, load)?];
            run_on_all_vms("pkill -KILL postgres; rm -r /papers/data /run/postgresql; sync")?;
            comparisons
        } else {
            [ctx.compare(&ctx.control, load)?, ctx.compare(&vm, load)?]
        };
        add_row(page, name, control.speed, &comparison, published);
    }
    Ok(())
}

fn measure_native_programs(ctx: &ExperimentContext<'_>, page: &mut Page, redis_root: &Path) -> Result<()> {
    page.paragraph(NATIVE_SECTION);
    page.table(PROGRAM_COLUMNS);

    let start_three = |guest: &Guest<'_>| -> Result<[Vm; 3]> {
        Ok([
            Vm::start(guest, BackupKind::None)?,
            Vm::start(guest, BackupKind::None)?,
            Vm::start(guest, BackupKind::Local)?,
        ])
    };
    let measure = |page: &mut Page, [alone, control, protected]: [Vm; 3], load, name, published| -> Result<()> {
        let noise = compare_long(ctx, &alone, &control, load)?.speed;
        add_row(page, name, noise, &compare_long(ctx, &alone, &protected, load)?, published);
        Ok(())
    };
    let redis = start_three(&Guest::Native { root: redis_root, cpus: 1 })?;
    measure_idle(ctx, page, &redis[2])?;
    measure(page, redis, Load::Redis(16), "redis, 16 clients", DVD_STORE)?;

    let directory = tempfile::tempdir()?;
    let program = compile_server(directory.path())?;
    let busy = start_three(&Guest::Busy { program: &program, cpus: 1 })?;
    for server in &busy {
        configure(server, "work 2000")?;
    }
    measure(page, busy, Load::Redis(4), "requests that compute for 2 ms, 4 clients", SPECJBB)
}

fn compare_long(ctx: &ExperimentContext<'_>, first: &Vm, second: &Vm, load: Load) -> Result<Comparison> {
    let time = ctx.run_duration() * 2;
    ctx.compare_alternating(6, || first.measure(load, time), || second.measure(load, time))
}

fn measure_idle(ctx: &ExperimentContext<'_>, page: &mut Page, vm: &Vm) -> Result<()> {
    vm.wait_until_caught_up()?;
    let idle = vm.with_backup_stats(|| {
        let time = ctx.run_duration() * 10;
        std::thread::sleep(time);
        Ok(Sample { seconds: time.as_secs_f64(), ..Sample::default() })
    })?;
    page.row(&format!("idle | – | – | {:.2} | idle | – | 0.5 to 1.5", idle.sent_mbit_per_s()));
    Ok(())
}

fn add_row(page: &mut Page, name: &str, control: Spread, comparison: &Comparison, published: &str) {
    page.row(&format!(
        "{name} | {control} | {} | {:.2} | {published}",
        comparison.speed,
        comparison.second.sent_mbit_per_s()
    ));
}

fn measure_streams(ctx: &ExperimentContext<'_>, page: &mut Page) -> Result<()> {
    let vm = ctx.start_distant_vm()?;
    page.paragraph(NETWORK_SECTION);
    page.table("the guest | log link | unprotected | protected | ratio | log | published, ratio | log");
    let mut lines = Vec::new();
    for (index, (load, direction)) in
        [(Load::Receive, "receives"), (Load::Transmit, "transmits")].into_iter().enumerate()
    {
        let mut direction_lines =
            [Line::measured(direction, Vec::new()), Line::published(&format!("{direction}, 2010"), Vec::new())];
        page.row(&format!("{direction} | control | – | – | {} | – | – | –", ctx.noise(load)?));
        for (bandwidth, published) in ctx.select_points(&LINKS) {
            ctx.link.set_bandwidth(Some(bandwidth))?;
            let comparison = ctx.compare(&vm, load)?;
            let link_mbit_per_s = f64::from(bandwidth);
            let published = published.map(|published| published[index]);
            let published = published.map(|[protected, log]| [protected / PUBLISHED_UNPROTECTED_MBIT_PER_S, log]);
            let ratio = comparison.speed;
            let unprotected = comparison.first.rate();
            let protected = comparison.second.rate();
            let log = comparison.second.sent_mbit_per_s();
            let cells = published.map_or("– | –".into(), |[ratio, log]| format!("{ratio:.2} | {log}"));
            page.row(&format!(
                "{direction} | {link_mbit_per_s:.0} | {unprotected:.0} | {protected:.0} | {ratio} | {log:.0} | {cells}"
            ));
            direction_lines[0].add(link_mbit_per_s, ratio);
            direction_lines[1].points.extend(published.map(|[ratio, _]| (link_mbit_per_s, ratio)));
        }
        lines.extend(direction_lines);
    }
    ctx.link.set_bandwidth(None)?;
    let axes = ["log link, Mbit/s", "stream, unprotected = 1"];
    page.figure("vmft", Figure { title: "One TCP stream of a VM in lockstep", axes, is_log_scale: true, lines });
    Ok(())
}
