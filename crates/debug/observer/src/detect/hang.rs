//! Tasks that sleep for long and that nothing can wake but what they wait for; tasks that wait for a processor; threads that
//! wait for each other; services that take no connections any more.
//!
//! The same tasks as the kernel's own `khungtaskd` reports after two minutes (`kernel/hung_task.c`), and sooner.

use super::{Detector, Finding, Sight, deadlock, lock};
use crate::constants::{
    SCHED_IDLE, TASK_FROZEN, TASK_NOLOAD, TASK_RUNNING, TASK_UNINTERRUPTIBLE, TASK_WAKEKILL,
};
use crate::record::Record;
use crate::socket::Socket;
use alloc::format;
use alloc::vec::Vec;

pub(super) struct Hang;

impl Detector for Hang {
    fn name(&self) -> &'static str {
        "hang"
    }

    fn look(&self, sight: &Sight<'_>, found: &mut Vec<Finding>) {
        let kernel = sight.kernel;
        // Without the time that interrupts took, as in `exec_start`; and with it, as in `last_queued`.
        let clocks = [kernel.clocks("clock_task"), kernel.clocks("clock")];
        for leader in sight.leaders() {
            for task in &kernel.threads(leader) {
                let cpu = task.num("thread_info.cpu").unwrap_or(0) as usize;
                let since = |clock: usize, then| {
                    clocks[clock].get(cpu).copied().unwrap_or(0).saturating_sub(then) / 1_000_000_000
                };
                let least = sight.thresholds.hung_ns / 1_000_000_000;
                if is_stuck(task) {
                    let seconds = since(0, task.num("se.exec_start").unwrap_or(u64::MAX));
                    found.extend((seconds >= least).then(|| stuck(sight, task, seconds)));
                } else if is_waiting(task) {
                    let seconds = since(1, task.num("sched_info.last_queued").unwrap_or(u64::MAX));
                    found.extend((seconds >= least).then(|| starved(sight, task, (cpu, seconds))));
                }
            }
        }
        deadlock::find(sight, found);
        // Of a listening socket: how many connections wait, and how many may.
        let is_full = |socket: &&Socket| (1..=socket.received).contains(&socket.unsent);
        found.extend(sight.listening().filter(is_full).map(|socket| {
            let users = socket.users.iter().map(|user| format!("{} ({})", user.comm, user.pid));
            let what = format!("nobody takes connections at {}: {} wait", socket.local, socket.received);
            let pid = socket.users.first().map(|user| user.pid.into());
            Finding::of("full-backlog", what).by(users.collect()).process(pid).closer("sockets")
        }));
    }
}

fn is_stuck(task: &Record<'_>) -> bool {
    let state = task.num("__state").unwrap_or(0);
    state & TASK_UNINTERRUPTIBLE != 0 && state & (TASK_WAKEKILL | TASK_NOLOAD | TASK_FROZEN) == 0
}

fn stuck(sight: &Sight<'_>, task: &Record<'_>, seconds: u64) -> Finding {
    let kernel = sight.kernel;
    let comm = kernel.comm(task);
    let pid = task.num("tgid");
    let (mut by, mut evidence) = (alloc::string::String::new(), kernel.stack(task));
    if let Some(owner) = lock::owner(sight, task) {
        let name = format!("{} ({})", kernel.comm(&owner), owner.num("pid").unwrap_or(0));
        by = format!(", for a lock that {name} has");
        evidence.extend(kernel.stack(&owner).into_iter().take(4).map(|line| format!("{name}: {line}")));
    }
    Finding::of("hung-task", format!("{comm} has waited for {seconds} s{by}, and cannot even be killed"))
        .by(evidence)
        .process(pid)
        .about(task.num("pid").unwrap_or(0))
        .closer(format!("stack {}", pid.unwrap_or(0)))
}

/// Ready to run, and not let. Who is only to run when nobody else wants to has no claim.
fn is_waiting(task: &Record<'_>) -> bool {
    task.num("__state") == Some(TASK_RUNNING)
        && task.num("on_cpu") == Some(0)
        && task.num("on_rq") == Some(1)
        && task.num("policy") != Some(SCHED_IDLE)
        && task.num("sched_info.last_queued").is_some_and(|since| since != 0)
}

fn starved(sight: &Sight<'_>, task: &Record<'_>, (cpu, seconds): (usize, u64)) -> Finding {
    let kernel = sight.kernel;
    let runs = kernel.running_on(cpu);
    let has = runs.as_ref().map_or_else(
        || "somebody".into(),
        |runs| format!("{} ({})", kernel.comm(runs), runs.num("pid").unwrap_or(0)),
    );
    let evidence = runs.map(|runs| kernel.stack(&runs)).unwrap_or_default();
    let what = format!("{} has waited {seconds} s for processor {cpu}, which {has} has", kernel.comm(task));
    // All that wait for one processor wait for one reason.
    Finding::of("starved", what).by(evidence).process(task.num("tgid")).about(cpu as u64)
}
