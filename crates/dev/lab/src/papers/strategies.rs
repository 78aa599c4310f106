//! Compares all replication strategies, to help users choose one.

use super::Lab;
use super::load::Load;
use super::page::Page;
use super::vm::{Backup, StrategyChoice, percentiles_ms};
use anyhow::Result;

const STRATEGIES: [(&str, StrategyChoice, Backup); 6] = [
    ("lockstep", StrategyChoice::Lockstep, Backup::Plain),
    ("epochs of 32768, revised", StrategyChoice::Revised(32_768), Backup::Plain),
    ("epochs of 32768, original", StrategyChoice::Original(32_768), Backup::Plain),
    ("checkpoints, 50 ms", StrategyChoice::Checkpoints(50), Backup::Plain),
    ("journal, 2 s", StrategyChoice::Journal(2000), Backup::Cold),
    ("journal, 60 s, warm", StrategyChoice::Journal(60_000), Backup::Warm),
];

const INTRODUCTION: &str = "Use `lockstep` unless the backup's host cannot spare the CPU time to repeat the computation. In \
     that case use\n`checkpoint`, which `auto` switches to. For many mostly idle VMs, use `journal`. \
     Epochs exist for comparison.\n## Effect on the VM and its clients\nSpeed relative to an unprotected \
     VM, latency of a single redis client, and the time that outputs were held for the\nbackup across \
     all loads.";

const BACKUP_SECTION: &str = "## Cost of the backup\nMeasured with 16 clients. File-backed memory, such as the guest memory of a \
     journal backup, is not counted. The backup\nof a VM that has always been idle uses [far \
     less](../performance.md#memory).";

const FAILOVER_SECTION: &str = "## A failover\nTimes in ms for one `kill -9` of the primary right after these loads. Detecting a \
     silent host takes 300 ms longer.";

pub fn run(lab: &Lab<'_>) -> Result<Page> {
    let mut page = Page::new("Which strategy to choose", INTRODUCTION);
    page.table("strategy | sorting | redis, 16 clients | latency p50, ms | p99 | p99.9 | held p50, ms | p99");
    let baseline = lab.baseline.measure(Load::Redis(1), lab.run_duration() * 5)?;
    page.row(&format!("no backup | 1 | 1 | {} | – | –", baseline.latency_cells()));
    let (mut costs, mut gaps) = (Vec::new(), Vec::new());
    for (name, strategy, backup) in lab.select_points(&STRATEGIES) {
        let vm = lab.start(backup)?;
        vm.set_strategy(strategy)?;
        let (many, one) = (lab.compare(&vm, Load::Redis(16))?, lab.compare(&vm, Load::Redis(1))?.second);
        let sorting = lab.compare(&vm, Load::Compute)?.speed;
        let [p50, p99] = percentiles_ms(vm.settle()?.outputs.hold);
        page.row(&format!("{name} | {sorting:.2} | {:.2} | {} | {p50:.2} | {p99:.2}", many.speed, one.latency_cells()));
        let (sent, busy) = (many.second.sent_mbit_per_s(), 100.0 * many.second.backup_s / many.second.seconds);
        costs.push(format!("{name} | {sent:.1} | {busy:.0} | {:.0}", vm.backup_mib()?));
        gaps.push(format!("{name} | {}", vm.measure_failover()?.map(|ms| format!("{ms:.1}")).join(" | ")));
    }
    page.paragraph(BACKUP_SECTION);
    page.table("strategy | to the backup, Mbit/s | % of a processor | memory, MiB");
    costs.iter().for_each(|row| page.row(row));
    page.paragraph(FAILOVER_SECTION);
    page.table("strategy | client gap | detect | arbiter | replay | take over | reply");
    gaps.iter().for_each(|row| page.row(row));
    Ok(page)
}
