//! Repeats the experiments of Cully et al., *Remus* (NSDI 2008): checkpoint overhead for a compiler, a web server and a
//! disk, and checkpoint time by number of dirty pages.

use super::ExperimentContext;
use super::page::{Page, format_published};
use crate::measure::chart::{Figure, Line};
use crate::measure::load::Load;
use crate::measure::vm::{BackupKind, StrategyChoice, Vm, percentiles_ms};
use crate::wire::LinkConditions;
use anyhow::Result;
use std::time::Duration;

/// Checkpoint interval in milliseconds, and the published slowdown of a kernel build.
const INTERVALS: [(u32, Option<f64>); 5] =
    [(100, Some(1.31)), (50, Some(1.52)), (33, Some(1.80)), (25, Some(2.03)), (5, None)];
const WEB_LOAD: Load = Load::Web(8);

const INTRODUCTION: &str = "**The paper's claim:** frequent checkpoints protect an unmodified VM at a cost that grows \
     with their rate, and that is highest for a server whose responses wait for them. **We reproduce the cost for the \
     server.** The compiler loses less than in the paper, and its cost does not grow with the rate by more than the \
     noise.\n\nThe backup does not execute; it receives the changed state of a guest with 1 GiB. *Published* is Xen \
     on two hosts, each with one 3.2 GHz Pentium 4, over Gigabit Ethernet. The strategy is `remus`. In the paper, an \
     output waits for the end of the interval; here it starts a checkpoint. With the strategy `checkpoint`, it waits \
     only for the log ([decision 11](../decisions/0011-checkpoints-and-the-log.md)).";

const COMPILER_SECTION: &str = "## A compiler\n\nRun time of gcc relative to an unprotected VM; the paper compiled a \
     kernel. Only one checkpoint is in progress at a time, and each output starts one, so the achieved rate differs \
     from the requested rate. The plot shows the achieved one. The guest's CPU is emulated, so it changes less memory \
     each second than the paper's, and its checkpoints are smaller.";

const SERVICES_SECTION: &str = "## A web server, redis, a disk\n\nSpeed relative to an unprotected VM: nginx with 8 \
     clients and a 16 KiB file; synchronous 8 KiB writes. In the paper, SPECweb reached slightly more than 0.25 and \
     Postmark had negligible overhead. The last column is the added median latency for a single redis client.";

const DELAY_SECTION: &str = "## A distant backup\n\nThe same web server at 20 checkpoints per second. The paper found \
     that output delay was the main cost for its server. Here each checkpoint needs a round trip to the backup, which \
     a relay lengthens.";

const DIRTY_PAGES_SECTION: &str = "## One checkpoint\n\nA program repeatedly modifies one byte in each of the given \
     pages, with 20 checkpoints per second requested.";

pub fn run(ctx: &ExperimentContext<'_>) -> Result<Page> {
    let mut page = Page::new("Checkpoints: Cully et al. 2008", INTRODUCTION);
    let vm = ctx.start_vm(BackupKind::Local)?;
    measure_compiler(ctx, &vm, &mut page)?;
    measure_dirty_pages(ctx, &vm, &mut page)?;
    measure_services(ctx, &vm, &mut page)?;
    drop(vm);
    measure_link_delay(ctx, &mut page)?;
    Ok(page)
}

fn measure_compiler(ctx: &ExperimentContext<'_>, vm: &Vm, page: &mut Page) -> Result<()> {
    page.paragraph(COMPILER_SECTION);
    page.table("requested per second | achieved | published | measured | pause p50, ms | p99 | to the backup, Mbit/s");
    page.row(&format!("control | – | – | {} | – | – | –", ctx.noise(Load::Compile)?.inverse()));
    let mut lines = vec![Line::measured("Pollux", Vec::new()), Line::published("Remus, 2008", Vec::new())];
    for (interval_setting_ms, published_time) in ctx.select_points(&INTERVALS) {
        vm.set_strategy(StrategyChoice::Remus(interval_setting_ms))?;
        let comparison = ctx.compare(vm, Load::Compile)?;
        let requested = 1000 / interval_setting_ms;
        let achieved = comparison.second.checkpoints as f64 / comparison.second.seconds;
        let time = comparison.speed.inverse();
        let sent = comparison.second.sent_mbit_per_s();
        let [p50, p99] = percentiles_ms(vm.wait_until_caught_up()?.checkpoints.pause);
        page.row(&format!(
            "{requested} | {achieved:.0} | {} | {time} | {p50:.2} | {p99:.2} | {sent:.0}",
            format_published(published_time)
        ));
        lines[0].add(achieved, time);
        lines[1].points.extend(published_time.map(|time| (requested.into(), time)));
    }
    let axes = ["checkpoints per second", "run time, unprotected = 1"];
    page.figure("remus", Figure { title: "Checkpoint overhead for a compiler", axes, is_log_scale: false, lines });
    Ok(())
}

fn measure_dirty_pages(ctx: &ExperimentContext<'_>, vm: &Vm, page: &mut Page) -> Result<()> {
    page.paragraph(DIRTY_PAGES_SECTION);
    page.table("pages | MiB | pause p50, ms | p99 | interval, ms");
    let mut lines = vec![Line::measured("median", Vec::new()), Line::measured("99th percentile", Vec::new())];
    for page_count in ctx.select_points(&[256, 1024, 2560, 4096, 16384]) {
        // A change of the strategy resets the pause statistics.
        vm.set_strategy(StrategyChoice::Lockstep)?;
        vm.set_strategy(StrategyChoice::Remus(50))?;
        let sample = vm.measure(Load::Dirty(page_count), ctx.run_duration() * if ctx.args.quick { 1 } else { 8 })?;
        let [p50, p99] = percentiles_ms(vm.wait_until_caught_up()?.checkpoints.pause);
        let interval_ms = sample.seconds * 1e3 / sample.checkpoints.max(1) as f64;
        page.row(&format!("{page_count} | {} | {p50:.2} | {p99:.2} | {interval_ms:.0}", page_count / 256));
        for (line, ms) in lines.iter_mut().zip([p50, p99]) {
            line.points.push((page_count.into(), ms));
        }
    }
    let axes = ["dirty 4 KiB pages", "pause, ms"];
    page.figure("remus-pages", Figure { title: "Checkpoint pause", axes, is_log_scale: false, lines });
    Ok(())
}

fn measure_services(ctx: &ExperimentContext<'_>, vm: &Vm, page: &mut Page) -> Result<()> {
    page.paragraph(SERVICES_SECTION);
    page.table("strategy, 25 ms | web server | disk | added redis latency, ms");
    page.row(&format!("control | {} | {} | –", ctx.noise(WEB_LOAD)?, ctx.noise(Load::Write)?));
    for (name, strategy) in [("remus", StrategyChoice::Remus(25)), ("checkpoint", StrategyChoice::Checkpoints(25))] {
        vm.set_strategy(strategy)?;
        let web = ctx.compare(vm, WEB_LOAD)?.speed;
        let disk = ctx.compare(vm, Load::Write)?.speed;
        let redis = ctx.compare(vm, Load::Redis(1))?;
        let added_latency_ms = redis.second.latency_ms(50.0) - redis.first.latency_ms(50.0);
        page.row(&format!("{name} | {web} | {disk} | {added_latency_ms:.2}"));
    }
    Ok(())
}

fn measure_link_delay(ctx: &ExperimentContext<'_>, page: &mut Page) -> Result<()> {
    let vm = ctx.start_distant_vm()?;
    vm.set_strategy(StrategyChoice::Remus(50))?;
    page.paragraph(DELAY_SECTION);
    page.table("added round trip, ms | speed | latency p50, ms | p99 | p99.9");
    let mut line = Line::measured("8 clients", Vec::new());
    for ms in ctx.select_points(&[0u32, 1, 2, 5, 10, 25]) {
        ctx.link
            .set_conditions(LinkConditions { delay: Duration::from_micros(500) * ms, ..LinkConditions::default() })?;
        let comparison = ctx.compare(&vm, WEB_LOAD)?;
        page.row(&format!("{ms} | {} | {}", comparison.speed, comparison.second.latency_cells()));
        line.add(ms.into(), comparison.speed);
    }
    ctx.link.set_conditions(LinkConditions::default())?;
    let axes = ["added round trip, ms", "speed, unprotected = 1"];
    let lines = vec![line];
    page.figure("remus-delay", Figure { title: "Web server with a distant backup", axes, is_log_scale: false, lines });
    Ok(())
}
