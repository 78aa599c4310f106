//! Bressoud and Schneider, *Hypervisor-based Fault-tolerance* (SOSP 1995): normalised performance by the length of an epoch,
//! of a load that computes, one that writes to a disk, and one that reads from it; in the original protocol and the revised.

use super::Lab;
use super::figure::{Figure, Line};
use super::load::Load;
use super::page::{Page, theirs};
use super::vm::{Backup, Way};
use anyhow::Result;

/// Instructions in an epoch, and how much longer their CPU-bound load took in the original protocol.
const LENGTHS: [(u32, Option<f64>); 6] = [
    (1_000, Some(22.2)),
    (4_000, Some(6.5)),
    (8_000, Some(3.8)),
    (32_000, Some(1.84)),
    (100_000, None),
    (385_000, Some(1.24)),
];
const LOADS: [(Load, &str); 3] =
    [(Load::Compute, "computes"), (Load::Write, "writes"), (Load::Read, "reads")];

const HEAD: &str = "\
Events come at the ends of epochs alone. In the *original* protocol the VM waits at each end until its backup has all
that was logged; in the *revised* one it never does, and only what it says waits. The table has the time that a load
takes: sorting numbers, and writing and reading blocks of 8 KiB one by one. Both hosts are one machine here, so 1 is
the slower of two VMs without a backup that have the load at once. [Another page](strategies.md) has a single one.

*Theirs* is their CPU-bound load on two HP 9000/720 and a 10 Mbit/s Ethernet, in the original protocol; the last point
is their estimate. Their disk loads took about twice the time. These numbers were not checked against the paper.";

const SHAPE: &str = "\
The original protocol's curve has the paper's shape, a fixed cost for each epoch, and lies higher. Their processor
took 0.6 ms for 32,000 instructions; this one is far faster, and a message and its answer have not gained as much.
The revised protocol's curve is flat, which theirs was not: this machine counts its instructions anyway, and runs
through the end of an epoch at which nothing waits.";

pub fn run(lab: &Lab<'_>) -> Result<Page> {
    let mut page = Page::new("Epochs: Bressoud and Schneider 1995", HEAD);
    let (vm, neighbour) = (lab.start(Backup::Plain)?, lab.start(Backup::None)?);
    let names =
        ["original", "revised"].map(|protocol| LOADS.map(|(_, does)| format!("{does}, {protocol}"))).concat();
    page.table(&format!("instructions in an epoch | theirs | {}", names.join(" | ")));
    let mut lines: Vec<_> = names.iter().map(|name| Line::ours(name, Vec::new())).collect();
    for (steps, their_time) in lab.some(&LENGTHS[usize::from(lab.args.quick) * 3..]) {
        let mut row = format!("{steps} | {}", theirs(their_time));
        for (way, lines) in
            [Way::Original(steps), Way::Revised(steps)].into_iter().zip(lines.chunks_mut(LOADS.len()))
        {
            vm.set_way(way)?;
            for ((load, _), line) in LOADS.iter().zip(lines) {
                let time = 1.0 / lab.compare_with_two(&vm, &neighbour, *load)?.speed;
                row += &format!(" | {time:.2}");
                line.points.push((steps.into(), time));
            }
        }
        page.row(&row);
    }
    let points = LENGTHS.iter().filter_map(|(steps, time)| Some((f64::from(*steps), (*time)?)));
    lines.push(Line::theirs("computes, original, 1995", points.collect()));
    let axes = ["instructions in an epoch", "time, without a backup = 1"];
    page.figure("bressoud", Figure { title: "What epochs cost, by their length", axes, is_log: true, lines });
    page.say(SHAPE);
    Ok(page)
}
