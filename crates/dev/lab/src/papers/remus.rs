//! Cully et al., *Remus* (NSDI 2008): what checkpoints cost a compiler, a web server and a disk, and what one takes by the
//! pages that have changed.

use super::Lab;
use super::figure::{Figure, Line};
use super::link::Shape;
use super::load::Load;
use super::page::{Page, theirs};
use super::vm::{Backup, Vm, Way, percentiles_ms};
use anyhow::Result;
use std::time::Duration;

/// Milliseconds between two, and how much longer a kernel's compilation took them.
const INTERVALS: [(u32, Option<f64>); 7] = [
    (100, Some(1.31)),
    (50, Some(1.52)),
    (33, Some(1.80)),
    (25, Some(2.03)),
    (10, None),
    (5, None),
    (2, None),
];
const WEB: Load = Load::Web(8);

const HEAD: &str = "\
The backup executes nothing, and is sent what has changed of a guest with 1 GiB. *Theirs* is Xen on two hosts with one
3.2 GHz Pentium 4 each and Gigabit Ethernet. What their VM says waits for the checkpoint, on average half an interval;
here it waits for the log alone ([decision 11](../decisions/0011-checkpoints-and-the-log.md)).";

const COMPILER: &str = "\
## A compiler

The time that gcc takes, that of a VM without a backup being 1; they compiled a kernel. One checkpoint is under way at
a time, so fewer may be made than were asked for.";

const SERVICES: &str = "\
## A web server, redis, a disk

Speed, that of a VM without a backup being 1: nginx with 8 clients and a file of 16 KiB, and blocks of 8 KiB that are
each on the disk before the next. Their SPECweb reached somewhat more than 0.25, and their Postmark lost nothing to
speak of. The last column is what a single client of redis waits longer, in the median.";

const DELAY: &str = "\
## A backup far away

The same web server, with 20 checkpoints a second. They found that it was the delay of its answers which cost their
server most. Here an answer is delayed by the way to the backup and back, which a relay makes longer.";

const PAGES: &str = "\
## One checkpoint

A program changes a byte in each of so many pages, again and again; 20 checkpoints a second are asked for.";

pub fn run(lab: &Lab<'_>) -> Result<Page> {
    let mut page = Page::new("Checkpoints: Cully et al. 2008", HEAD);
    let vm = lab.start(Backup::Plain)?;
    compiler(lab, &vm, &mut page)?;
    pages(lab, &vm, &mut page)?;
    services(lab, &vm, &mut page)?;
    drop(vm);
    delay(lab, &mut page)?;
    Ok(page)
}

fn compiler(lab: &Lab<'_>, vm: &Vm, page: &mut Page) -> Result<()> {
    page.say(COMPILER);
    page.table("asked for, a second | made | theirs | ours | pause p50, ms | p99 | to the backup, Mbit/s");
    let mut lines = vec![Line::ours("Pollux", Vec::new()), Line::theirs("Remus, 2008", Vec::new())];
    for (every_ms, their_time) in lab.some(&INTERVALS) {
        vm.set_way(Way::Checkpoints(every_ms))?;
        let found = lab.compare(vm, Load::Compile)?;
        let (asked, made) = (1000 / every_ms, found.second.checkpoints as f64 / found.second.seconds);
        let (time, sent) = (1.0 / found.speed, found.second.sent_mbit_per_s());
        let [p50, p99] = percentiles_ms(vm.settle()?.checkpoints.pause);
        page.row(&format!(
            "{asked} | {made:.0} | {} | {time:.2} | {p50:.2} | {p99:.2} | {sent:.0}",
            theirs(their_time)
        ));
        lines[0].points.push((asked.into(), time));
        lines[1].points.extend(their_time.map(|time| (asked.into(), time)));
    }
    let axes = ["checkpoints a second that are asked for", "time, without a backup = 1"];
    page.figure("remus", Figure { title: "What checkpoints cost a compiler", axes, is_log: false, lines });
    Ok(())
}

fn pages(lab: &Lab<'_>, vm: &Vm, page: &mut Page) -> Result<()> {
    page.say(PAGES);
    page.table("pages | MiB | pause p50, ms | p99 | from one to the next, ms");
    let mut lines = vec![Line::ours("median", Vec::new()), Line::ours("99th percentile", Vec::new())];
    for pages in lab.some(&[256, 1024, 2560, 4096, 16384]) {
        // Pauses are counted from here.
        vm.set_way(Way::Checkpoints(50))?;
        let sample = vm.measure(Load::Dirty(pages), lab.time() * if lab.args.quick { 1 } else { 8 })?;
        let [p50, p99] = percentiles_ms(vm.settle()?.checkpoints.pause);
        let apart_ms = sample.seconds * 1e3 / sample.checkpoints.max(1) as f64;
        page.row(&format!("{pages} | {} | {p50:.2} | {p99:.2} | {apart_ms:.0}", pages / 256));
        lines.iter_mut().zip([p50, p99]).for_each(|(line, ms)| line.points.push((pages.into(), ms)));
    }
    let axes = ["pages of 4 KiB that have changed", "the VM stands still, ms"];
    page.figure("remus-pages", Figure { title: "The pause of a checkpoint", axes, is_log: false, lines });
    Ok(())
}

fn services(lab: &Lab<'_>, vm: &Vm, page: &mut Page) -> Result<()> {
    page.say(SERVICES);
    page.table("checkpoints a second | web server | disk | redis' client, ms");
    for every_ms in lab.some(&[100, 50, 25, 5]) {
        vm.set_way(Way::Checkpoints(every_ms))?;
        let (web, disk) = (lab.compare(vm, WEB)?.speed, lab.compare(vm, Load::Write)?.speed);
        let redis = lab.compare(vm, Load::Redis(1))?;
        let added = redis.second.latency_ms(50.0) - redis.first.latency_ms(50.0);
        page.row(&format!("{} | {web:.2} | {disk:.2} | {added:.2}", 1000 / every_ms));
    }
    Ok(())
}

fn delay(lab: &Lab<'_>, page: &mut Page) -> Result<()> {
    let vm = lab.start(Backup::Far)?;
    vm.set_way(Way::Checkpoints(50))?;
    page.say(DELAY);
    page.table("added round trip, ms | speed | a request p50, ms | p99 | p99.9");
    let mut points = Vec::new();
    for ms in lab.some(&[0u32, 1, 2, 5, 10, 25]) {
        vm.set_link(Shape { delay: Duration::from_micros(500) * ms, ..Shape::FAST });
        let found = lab.compare(&vm, WEB)?;
        page.row(&format!("{ms} | {:.2} | {}", found.speed, found.second.latency_cells()));
        points.push((ms.into(), found.speed));
    }
    let (axes, lines) =
        (["added round trip, ms", "speed, without a backup = 1"], vec![Line::ours("8 clients", points)]);
    page.figure(
        "remus-delay",
        Figure { title: "A web server whose backup is far away", axes, is_log: false, lines },
    );
    Ok(())
}
