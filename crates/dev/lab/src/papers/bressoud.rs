//! Repeats the experiment of Bressoud and Schneider, *Hypervisor-based Fault-tolerance* (SOSP 1995): normalised run
//! time by epoch length (the number of instructions between input deliveries), for CPU, disk write and disk read loads,
//! under the paper's original and revised protocols.

use super::ExperimentContext;
use super::page::{Page, format_published};
use crate::measure::chart::{Figure, Line};
use crate::measure::load::Load;
use crate::measure::vm::{BackupKind, StrategyChoice};
use anyhow::Result;

/// Epoch length in instructions, and the published slowdown of the CPU-bound load under the original
/// protocol.
const EPOCH_LENGTHS: [(u32, Option<f64>); 5] =
    [(1_000, Some(22.2)), (4_000, Some(6.5)), (8_000, Some(3.8)), (32_000, Some(1.84)), (385_000, Some(1.24))];
const LOADS: [(Load, &str); 3] = [(Load::Compute, "CPU"), (Load::Write, "writes"), (Load::Read, "reads")];

const INTRODUCTION: &str = "**The paper's claim:** a hypervisor can keep a backup identical by delivering inputs only \
     between epochs, and the overhead falls steeply as the epochs get longer. **We reproduce that.**\n\nIn the \
     *original* protocol, the primary waits for the backup at each boundary. In the *revised* protocol, only outputs \
     wait. The table shows run time relative to an unprotected VM. The loads are sorting, and writing and reading 8 KiB \
     blocks.\n\n*Published* is the authors' CPU-bound load with the original protocol, on two HP \
     9000/720 machines and 10 Mbit/s Ethernet. The last point is their estimate. These numbers have not been checked \
     against the paper.";

const DISCUSSION: &str = "The original protocol has a fixed cost per epoch, as in the paper, so short epochs are \
     expensive. The revised protocol has no cost per epoch: it does not wait, and the emulator already counts \
     instructions. The overhead that remains is the same for every length. It differs between two runs of the \
     experiment by more than these ranges show: [Strategies side by side](strategies.md) measures the same sorting.";

pub fn run(ctx: &ExperimentContext<'_>) -> Result<Page> {
    let mut page = Page::new("Epochs: Bressoud and Schneider 1995", INTRODUCTION);
    let vm = ctx.start_vm(BackupKind::Local)?;
    let names =
        ["original", "revised"].map(|protocol| LOADS.map(|(_, load_name)| format!("{load_name}, {protocol}"))).concat();
    page.table(&format!("instructions per epoch | published | {}", names.join(" | ")));
    let noise =
        LOADS.iter().map(|(load, _)| Ok(ctx.noise(*load)?.inverse().to_string())).collect::<Result<Vec<_>>>()?;
    page.row(&format!("control | – | {0} | {0}", noise.join(" | ")));
    let mut lines: Vec<_> = names.iter().map(|name| Line::measured(name, Vec::new())).collect();
    for (epoch_length, published_time) in ctx.select_points(&EPOCH_LENGTHS[usize::from(ctx.args.quick) * 3..]) {
        let mut row = format!("{epoch_length} | {}", format_published(published_time));
        for (strategy, lines) in
            [StrategyChoice::EpochOriginal(epoch_length), StrategyChoice::EpochRevised(epoch_length)]
                .into_iter()
                .zip(lines.chunks_mut(LOADS.len()))
        {
            vm.set_strategy(strategy)?;
            for ((load, _), line) in LOADS.iter().zip(lines) {
                let time = ctx.compare(&vm, *load)?.speed.inverse();
                row += &format!(" | {time}");
                line.add(epoch_length.into(), time);
            }
        }
        page.row(&row);
    }
    let points = EPOCH_LENGTHS.iter().filter_map(|(epoch_length, time)| Some((f64::from(*epoch_length), (*time)?)));
    lines.push(Line::published("CPU, original, 1995", points.collect()));
    let axes = ["instructions per epoch", "run time, unprotected = 1"];
    page.figure("bressoud", Figure { title: "Overhead by epoch length", axes, is_log_scale: true, lines });
    page.paragraph(DISCUSSION);
    Ok(page)
}
