//! All of Pollux's strategies beside each other: the page that says which one to choose.

use super::Lab;
use super::load::Load;
use super::page::Page;
use super::vm::{Backup, Way, percentiles_ms};
use anyhow::Result;

const WAYS: [(&str, Way, Backup); 6] = [
    ("lockstep", Way::Lockstep, Backup::Plain),
    ("epochs of 32768, revised", Way::Revised(32_768), Backup::Plain),
    ("epochs of 32768, original", Way::Original(32_768), Backup::Plain),
    ("checkpoints, 50 ms", Way::Checkpoints(50), Backup::Plain),
    ("journal, 2 s", Way::Journal(2000), Backup::Cold),
    ("journal, 60 s, warm", Way::Journal(60_000), Backup::Warm),
];

const HEAD: &str = "\
`lockstep`, unless the backup's host has better things to do than to compute everything a second time: then
`checkpoint`, which is what `auto` goes over to. For many VMs that mostly wait, `journal`. Epochs are there to be
compared.

## What the VM and its clients feel

Speed, that of a VM without a backup being 1; what a single client of redis waits; and how long outputs were held for
the backup, over all of this.";

const BACKUP: &str = "\
## What the backup costs

While the 16 clients are at work. Memory that lies in a file, as a journal's guest does, is not counted; the backup of
a VM that has never worked has [far less](../performance.md#memory).";

const FAILOVER: &str = "\
## A failover

One `kill -9` of the primary right after all that work, in ms. A host that falls silent is missed 300 ms later.";

pub fn run(lab: &Lab<'_>) -> Result<Page> {
    let mut page = Page::new("Which strategy to choose", HEAD);
    page.table(
        "strategy | sorting | redis, 16 clients | a request p50, ms | p99 | p99.9 | held p50, ms | p99",
    );
    let alone = lab.alone.measure(Load::Redis(1), lab.time() * 5)?;
    page.row(&format!("no backup | 1 | 1 | {} | – | –", alone.latency_cells()));
    let (mut costs, mut gaps) = (Vec::new(), Vec::new());
    for (name, way, backup) in lab.some(&WAYS) {
        let vm = lab.start(backup)?;
        vm.set_way(way)?;
        let (many, one) = (lab.compare(&vm, Load::Redis(16))?, lab.compare(&vm, Load::Redis(1))?.second);
        let sorting = lab.compare(&vm, Load::Compute)?.speed;
        let [p50, p99] = percentiles_ms(vm.settle()?.outputs.hold);
        page.row(&format!(
            "{name} | {sorting:.2} | {:.2} | {} | {p50:.2} | {p99:.2}",
            many.speed,
            one.latency_cells()
        ));
        let (sent, busy) =
            (many.second.sent_mbit_per_s(), 100.0 * many.second.backup_s / many.second.seconds);
        costs.push(format!("{name} | {sent:.1} | {busy:.0} | {:.0}", vm.backup_mib()?));
        gaps.push(format!("{name} | {}", vm.kill()?.map(|ms| format!("{ms:.1}")).join(" | ")));
    }
    page.say(BACKUP);
    page.table("strategy | to the backup, Mbit/s | % of a processor | memory, MiB");
    costs.iter().for_each(|row| page.row(row));
    page.say(FAILOVER);
    page.table("strategy | the client's gap | detect | arbiter | replay | go live | reply");
    gaps.iter().for_each(|row| page.row(row));
    Ok(page)
}
