//! Compares all replication strategies, to help users choose one.

use super::ExperimentContext;
use super::page::Page;
use crate::measure::load::Load;
use crate::measure::vm::{BackupKind, StrategyChoice, percentiles_ms};
use anyhow::Result;

const STRATEGIES: [(&str, StrategyChoice); 6] = [
    ("lockstep", StrategyChoice::Lockstep),
    ("epochs of 32768, revised", StrategyChoice::EpochRevised(32_768)),
    ("epochs of 32768, original", StrategyChoice::EpochOriginal(32_768)),
    ("checkpoints, 50 ms", StrategyChoice::Checkpoints(50)),
    ("remus, 25 ms", StrategyChoice::Remus(25)),
    ("journal, 2 s", StrategyChoice::Journal(2000)),
];

const INTRODUCTION: &str = "Use `lockstep` unless the backup's host cannot spare the CPU time to repeat the \
     computation. In that case use `checkpoint`. For many mostly idle VMs, use `journal`. Epochs exist for \
     comparison. `remus` is for machines that cannot replay a log.\n\n## Effect on the VM and its clients\n\nSpeed \
     relative to an unprotected VM, latency of a single redis client, and the time that outputs were held for the \
     backup across all loads.";

const BACKUP_SECTION: &str = "## Cost of the backup\n\nMeasured with 16 clients. File-backed memory, such as the \
     guest memory of a journal backup, is not counted.";

const FAILOVER_SECTION: &str = "## A failover\n\nTimes in ms for one `kill -9` of the primary right after these \
     loads. Detecting a silent host takes 300 ms longer.";

pub fn run(ctx: &ExperimentContext<'_>) -> Result<Page> {
    let mut page = Page::new("Strategies side by side", INTRODUCTION);
    page.table("strategy | sorting | redis, 16 clients | latency p50, ms | p99 | p99.9 | held p50, ms | p99");
    let baseline = ctx.baseline.measure(Load::Redis(1), ctx.run_duration() * 5)?;
    let noise = format!("{} | {}", ctx.noise(Load::Compute)?, ctx.noise(Load::Redis(16))?);
    page.row(&format!("no backup (control) | {noise} | {} | – | –", baseline.latency_cells()));
    let mut backup_cost_rows = Vec::new();
    let mut failover_rows = Vec::new();
    for (name, strategy) in ctx.select_points(&STRATEGIES) {
        let backup =
            if matches!(strategy, StrategyChoice::Journal(_)) { BackupKind::Journal } else { BackupKind::Local };
        let vm = ctx.start_vm(backup)?;
        vm.set_strategy(strategy)?;
        let sixteen_clients = ctx.compare(&vm, Load::Redis(16))?;
        let one_client = vm.measure(Load::Redis(1), ctx.run_duration() * 5)?;
        let sorting = ctx.compare(&vm, Load::Compute)?.speed;
        let [p50, p99] = percentiles_ms(vm.wait_until_caught_up()?.outputs.hold);
        page.row(&format!(
            "{name} | {sorting} | {} | {} | {p50:.2} | {p99:.2}",
            sixteen_clients.speed,
            one_client.latency_cells()
        ));
        let sent_mbit_per_s = sixteen_clients.second.sent_mbit_per_s();
        let backup_cpu_percent = 100.0 * sixteen_clients.second.backup_cpu_s / sixteen_clients.second.seconds;
        backup_cost_rows
            .push(format!("{name} | {sent_mbit_per_s:.1} | {backup_cpu_percent:.0} | {:.0}", vm.backup_memory_mib()?));
        failover_rows.push(format!("{name} | {}", vm.measure_failover()?.map(|ms| format!("{ms:.1}")).join(" | ")));
    }
    page.paragraph(BACKUP_SECTION);
    page.table("strategy | to the backup, Mbit/s | % of a processor | memory, MiB");
    for row in &backup_cost_rows {
        page.row(row);
    }
    page.paragraph(FAILOVER_SECTION);
    page.table("strategy | client wait | detection | election | replay | takeover | reply");
    for row in &failover_rows {
        page.row(row);
    }
    Ok(page)
}
