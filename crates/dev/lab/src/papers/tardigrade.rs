//! Lorch et al., *Tardigrade* (NSDI 2015): what a client waits for a replicated service that has a library OS under it, and
//! for one in a whole VM, whose other work is replicated with it.

use super::Lab;
use super::figure::{Figure, Line};
use super::load::Load;
use super::page::Page;
use super::vm::{Backup, Guest, Vm, Way};
use anyhow::Result;

const HEAD: &str = "\
They found that a whole VM makes a poor replica: whatever else its system does goes into the checkpoints, and clients
wait for those. So they put the service alone on a library OS. Here is one client of redis: in a VM, in the same while
a job of the lowest priority changes 16 MiB again and again, and as an x86-64 program without a kernel. Their services
were others, so no number of theirs stands beside these.";

const CLIENT: Load = Load::Redis(1);

pub fn run(lab: &Lab<'_>) -> Result<Page> {
    let mut page = Page::new("A service without a kernel: Lorch et al. 2015", HEAD);
    page.table("redis | a request p50, ms | p99 | p99.9 | to the backup, Mbit/s");
    let mut lines = Vec::new();
    let mut measure = |name: &str, vm: &Vm| -> Result<()> {
        let sample = vm.measure(CLIENT, lab.time() * if lab.args.quick { 1 } else { 6 })?;
        page.row(&format!("{name} | {} | {:.1}", sample.latency_cells(), sample.sent_mbit_per_s()));
        let points =
            [2.0, 10.0, 100.0, 1000.0].map(|one_in| (one_in, sample.latency_ms(100.0 - 100.0 / one_in)));
        lines.push(Line::ours(name, points.into()));
        Ok(())
    };
    measure("VM, no backup", &lab.alone)?;
    let vm = lab.start(Backup::Plain)?;
    measure("VM, lockstep", &vm)?;
    vm.set_way(Way::Checkpoints(50))?;
    measure("VM, checkpoints", &vm)?;
    let mut job = vm.agent("dirty 4096")?;
    vm.shell("busybox renice 19 $(pgrep -x agent) > /dev/null")?;
    std::io::Write::write_all(job.get_mut(), b".")?;
    measure("VM with the job, checkpoints", &vm)?;
    drop(vm);
    if cfg!(target_arch = "x86_64") {
        let root = lab.args.debian.build_root(&["redis-server"])?;
        for (name, backup) in [("no kernel, no backup", Backup::None), ("no kernel, lockstep", Backup::Plain)]
        {
            measure(name, &Vm::start(&Guest::Native(&root), backup)?)?;
        }
    }
    let axes = ["one request in so many takes longer", "ms"];
    page.figure("tardigrade", Figure { title: "What a client of redis waits", axes, is_log: true, lines });
    Ok(page)
}
