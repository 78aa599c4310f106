//! Scales et al., *The Design of a Practical System for Fault-Tolerant Virtual Machines* (OSR 2010), tables 1 and 2: how fast
//! a VM in lockstep is beside one alone, and how large its log.

use super::Lab;
use super::figure::{Figure, Line};
use super::link::Shape;
use super::load::{Load, Sample};
use super::page::Page;
use super::vm::Backup;
use anyhow::Result;

/// What is run; and theirs that it is held against, with its speed and its log.
const LOADS: [(Load, &str, &str); 4] = [
    (Load::Compute, "sorting", "SPECjbb2005 | 0.98 | 1.5"),
    (Load::Compile, "gcc", "kernel compile | 0.95 | 3.0"),
    (Load::Orders(4), "PostgreSQL, like TPC-C, 4 clients", "Oracle Swingbench | 0.99 | 12"),
    (Load::Redis(16), "redis, 16 clients", "MS-SQL DVD Store | 0.94 | 18"),
];
/// Gbit/s of the log's link; and their Mbit/s with a backup and of the log, receiving and transmitting.
const LINKS: [(f64, Option<[[f64; 2]; 2]>); 4] = [
    (0.1, None),
    (0.3, None),
    (1.0, Some([[604.0, 730.0], [855.0, 42.0]])),
    (10.0, Some([[860.0, 990.0], [935.0, 60.0]])),
];

const HEAD: &str = "\
The backup executes what the VM does. The speed of a load, that of a VM without a backup being 1, and how large its
log is. *Theirs* was measured on two hosts of 8 cores at 2.8 GHz, with clients on a third. Here all share one machine
and one disk: where clients and the switch have much to do, the backup takes their processor.";

const NETWORK: &str = "\
## One TCP stream

In Mbit/s. The log goes through a relay with a token bucket. All that the guest receives is in the log; of what it
transmits, only the acknowledgements are. Their VM without a backup reached 940 both ways, all that its card had.";

pub fn run(lab: &Lab<'_>) -> Result<Page> {
    let mut page = Page::new("Lockstep: Scales et al. 2010", HEAD);
    programs(lab, &mut page)?;
    streams(lab, &mut page)?;
    Ok(page)
}

fn programs(lab: &Lab<'_>, page: &mut Page) -> Result<()> {
    let vm = lab.start(Backup::Plain)?;
    page.table("load | speed | log, Mbit/s | theirs | speed | log, Mbit/s");
    vm.settle()?;
    let idle = vm.count(|| {
        let time = lab.time() * 10;
        std::thread::sleep(time);
        Ok(Sample { seconds: time.as_secs_f64(), ..Sample::default() })
    })?;
    page.row(&format!("idle | – | {:.2} | idle | – | 0.5 to 1.5", idle.sent_mbit_per_s()));
    for (load, name, theirs) in lab.some(&LOADS) {
        let found = if matches!(load, Load::Orders(_)) {
            let both = |command| [&lab.alone, &vm].iter().try_for_each(|vm| vm.shell(command));
            both("/papers/database")?;
            // A connection's first transactions make their plans.
            let time = lab.time() * 4;
            let found = lab.in_turns(5, || lab.alone.measure(load, time), || vm.measure(load, time))?;
            both("pkill -KILL postgres; rm -r /papers/data /run/postgresql; sync")?;
            found
        } else {
            lab.compare(&vm, load)?
        };
        page.row(&format!("{name} | {:.2} | {:.2} | {theirs}", found.speed, found.second.sent_mbit_per_s()));
    }
    Ok(())
}

fn streams(lab: &Lab<'_>, page: &mut Page) -> Result<()> {
    let vm = lab.start(Backup::Far)?;
    page.say(NETWORK);
    page.table("the guest | the log's link | without a backup | with one | log | theirs, with one | log");
    let mut lines = Vec::new();
    for (index, (load, does)) in
        [(Load::Receive, "receives"), (Load::Transmit, "transmits")].into_iter().enumerate()
    {
        let mut both = [Line::ours(does, Vec::new()), Line::theirs(&format!("{does}, 2010"), Vec::new())];
        for (gbit_per_s, theirs) in lab.some(&LINKS) {
            vm.set_link(Shape { gbit_per_s, ..Shape::FAST });
            let (found, link, theirs) =
                (lab.compare(&vm, load)?, gbit_per_s * 1e3, theirs.map(|theirs| theirs[index]));
            let (alone, with, log) =
                (found.first.rate(), found.second.rate(), found.second.sent_mbit_per_s());
            let cells = theirs.map_or("– | –".into(), |[with, log]| format!("{with} | {log}"));
            page.row(&format!("{does} | {link:.0} | {alone:.0} | {with:.0} | {log:.0} | {cells}"));
            both[0].points.push((link, with));
            both[1].points.extend(theirs.map(|[with, _]| (link, with)));
        }
        lines.extend(both);
    }
    let axes = ["the log's link, Mbit/s", "the stream, Mbit/s"];
    page.figure("vmft", Figure { title: "One TCP stream of a VM in lockstep", axes, is_log: true, lines });
    Ok(())
}
