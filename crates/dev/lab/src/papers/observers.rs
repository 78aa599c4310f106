//! What it costs a VM to be watched: from its backup, from its own host, through a copy of its memory (as the second VM of
//! VMResponder, DSN 2023, has to), and by an agent within it.

use super::Lab;
use super::load::{Load, Sample};
use super::page::Page;
use super::vm::{BACKUP, Backup, PRIMARY, Vm};
use crate::bench::results::median;
use crate::bench::system::Processes;
use anyhow::{Context, Result, anyhow, ensure};
use pollux_demo::processes::spawn;
use rustix::process::{Signal, kill_process};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// How often each of them looks.
const EVERY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
enum Observer {
    /// `pollux observe watch` of this instance.
    Watch(&'static str),
    Copy,
    Agent,
    Nobody,
}

const OBSERVERS: [(Observer, &str); 5] = [
    (Observer::Watch(BACKUP), "`pollux observe watch` on the backup"),
    (Observer::Watch(PRIMARY), "`pollux observe watch` on the primary"),
    (Observer::Nobody, "nobody: what is noise"),
    (Observer::Copy, "a copy of the primary's memory"),
    (Observer::Agent, "`ps`, `ss`, `dmesg` in the guest"),
];

const HEAD: &str = "\
A VM in lockstep is looked at once a second, with all detectors; 1 is the same VM a moment before, with nobody
looking. The copy stands for an observer in a second VM that has to be given the memory (VMResponder, 2023): it is
`pollux observe NAME core`, again a second after it has ended, and no second VM runs.";

const LOOKS: &str = "\
## One look

From the start of `pollux observe` to its end, on the backup of a guest with 1 GiB and 300 processes more; medians.";

fn observe(vm: &Vm, words: &[&str]) -> Result<()> {
    let status =
        spawn(vm.directory(), "observe", |c| _ = c.current_dir(vm.directory()).arg("observe").args(words))?
            .wait()?;
    ensure!(status.success(), "{}", std::fs::read_to_string(vm.directory().join("observe.log"))?);
    Ok(())
}

/// Runs a load while `look` is called again and again.
fn beside(look: impl Fn() -> Result<()> + Send, load: impl FnOnce() -> Result<Sample>) -> Result<Sample> {
    let (over, ended) = channel::<()>();
    std::thread::scope(|scope| {
        let looks = scope.spawn(move || {
            let mut rest = EVERY / 2;
            while ended.recv_timeout(std::mem::replace(&mut rest, EVERY)) == Err(RecvTimeoutError::Timeout) {
                look()?;
            }
            anyhow::Ok(())
        });
        let sample = load();
        drop(over);
        looks.join().map_err(|_| anyhow!("an observer has panicked"))?.and(sample)
    })
}

fn cost(lab: &Lab<'_>, vm: &Vm, observer: Observer) -> Result<String> {
    // It stays, for its first look learns the kernel; it stands still while nobody is to look.
    let mut watcher = Processes::default();
    if let Observer::Watch(instance) = observer {
        watcher.push(spawn(vm.directory(), "watch", |c| _ = c.args(["observe", instance, "watch"]))?);
        std::thread::sleep(EVERY * 5 / 2);
    }
    let tell = |signal| watcher.pids().into_iter().try_for_each(|pid| kill_process(pid, signal));
    let look = || match observer {
        Observer::Copy => {
            observe(vm, &[PRIMARY, "core", "core"])?;
            Ok(std::fs::remove_file(vm.directory().join("core"))?)
        }
        Observer::Agent => vm.shell("(ps -ef && ss -anp && dmesg) > /dev/null 2>&1"),
        Observer::Watch(_) | Observer::Nobody => Ok(()),
    };
    let compare = |load| {
        let run = |signal| tell(signal).context("the watcher is gone").and_then(|()| vm.measure(load, EVERY));
        lab.in_turns(7, || run(Signal::STOP), || beside(look, || run(Signal::CONT)))
    };
    let (gcc, redis) = (compare(Load::Compile)?, compare(Load::Redis(16))?);
    let p99 = redis.second.latency_ms(99.0) / redis.first.latency_ms(99.0);
    Ok(format!("{:.2} | {:.2} | {p99:.2}", gcc.speed, redis.speed))
}

pub fn run(lab: &Lab<'_>) -> Result<Page> {
    let mut page = Page::new("What observers cost", HEAD);
    let vm = lab.start(Backup::Plain)?;
    page.table("who looks | speed of gcc | of redis, 16 clients | their p99 latency");
    for (observer, name) in lab.some(&OBSERVERS) {
        page.row(&format!("{name} | {}", cost(lab, &vm, observer)?));
    }
    vm.shell("for i in $(seq 300); do sleep 1000 & done; sleep 1")?;
    vm.settle()?;
    page.say(LOOKS);
    page.table("view | ms");
    for view in ["ps", "check"] {
        let once = |_| {
            let begun = Instant::now();
            observe(&vm, &[BACKUP, view]).map(|()| begun.elapsed().as_secs_f64() * 1e3)
        };
        let times = (0..11).map(once).collect::<Result<Vec<_>>>()?;
        page.row(&format!("`{view}` | {:.0}", median(&times).unwrap_or_default()));
    }
    Ok(page)
}
