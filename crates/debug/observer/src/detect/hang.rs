//! Detects hung tasks, starved tasks, deadlocks and full accept queues.
//!
//! The hung tasks are those that the kernel's `khungtaskd` reports after two minutes (`kernel/hung_task.c`).

use super::{Detector, Finding, GuestState, deadlock, lock};
use crate::constants::{SCHED_IDLE, TASK_FROZEN, TASK_NOLOAD, TASK_RUNNING, TASK_UNINTERRUPTIBLE, TASK_WAKEKILL};
use crate::record::Record;
use crate::socket::Socket;
use alloc::format;
use alloc::vec::Vec;

pub(super) struct Hang;

impl Detector for Hang {
    fn name(&self) -> &'static str {
        "hang"
    }

    fn detect(&self, state: &GuestState<'_>, found: &mut Vec<Finding>) {
        let kernel = state.kernel;
        // `exec_start` uses `clock_task`, which excludes interrupt time; `last_queued` uses `clock`.
        let clocks = [kernel.clocks("clock_task"), kernel.clocks("clock")];
        for leader in state.leaders() {
            for task in &kernel.threads(leader) {
                let cpu = task.num("thread_info.cpu").unwrap_or(0) as usize;
                let since = |clock: usize, then| {
                    clocks[clock].get(cpu).copied().unwrap_or(0).saturating_sub(then) / 1_000_000_000
                };
                let threshold_s = state.thresholds.hung_ns / 1_000_000_000;
                if is_uninterruptible(task) {
                    let seconds = since(0, task.num("se.exec_start").unwrap_or(u64::MAX));
                    found.extend((seconds >= threshold_s).then(|| hung_task(state, task, seconds)));
                } else if is_runnable(task) {
                    let seconds = since(1, task.num("sched_info.last_queued").unwrap_or(u64::MAX));
                    found.extend((seconds >= threshold_s).then(|| starved(state, task, (cpu, seconds))));
                }
            }
        }
        deadlock::find(state, found);
        // For a listening socket, these fields are the length and the limit of the accept queue.
        let is_full = |socket: &&Socket| (1..=socket.received).contains(&socket.unsent);
        found.extend(state.listening().filter(is_full).map(|socket| {
            let users = socket.users.iter().map(|user| format!("{} ({})", user.comm, user.pid));
            let what = format!("the accept queue of {} is full with {} connections", socket.local, socket.received);
            let pid = socket.users.first().map(|user| user.pid.into());
            Finding::new("full-backlog", what).with_evidence(users.collect()).with_process(pid).next_step("sockets")
        }));
    }
}

fn is_uninterruptible(task: &Record<'_>) -> bool {
    let state = task.num("__state").unwrap_or(0);
    state & TASK_UNINTERRUPTIBLE != 0 && state & (TASK_WAKEKILL | TASK_NOLOAD | TASK_FROZEN) == 0
}

fn hung_task(state: &GuestState<'_>, task: &Record<'_>, seconds: u64) -> Finding {
    let kernel = state.kernel;
    let comm = kernel.comm(task);
    let pid = task.num("tgid");
    let (mut lock_note, mut evidence) = (alloc::string::String::new(), kernel.stack(task));
    if let Some(owner) = lock::owner(state, task) {
        let name = format!("{} ({})", kernel.comm(&owner), owner.num("pid").unwrap_or(0));
        lock_note = format!(" on a lock held by {name}");
        evidence.extend(kernel.stack(&owner).into_iter().take(4).map(|line| format!("{name}: {line}")));
    }
    Finding::new("hung-task", format!("{comm} has been in uninterruptible sleep for {seconds} s{lock_note}"))
        .with_evidence(evidence)
        .with_process(pid)
        .with_subject(task.num("pid").unwrap_or(0))
        .next_step(format!("stack {}", pid.unwrap_or(0)))
}

/// Whether the task is runnable but not running. `SCHED_IDLE` tasks are expected to wait.
fn is_runnable(task: &Record<'_>) -> bool {
    task.num("__state") == Some(TASK_RUNNING)
        && task.num("on_cpu") == Some(0)
        && task.num("on_rq") == Some(1)
        && task.num("policy") != Some(SCHED_IDLE)
        && task.num("sched_info.last_queued").is_some_and(|since| since != 0)
}

fn starved(state: &GuestState<'_>, task: &Record<'_>, (cpu, seconds): (usize, u64)) -> Finding {
    let kernel = state.kernel;
    let current = kernel.running_on(cpu);
    let running_task = current.as_ref().map_or_else(
        || "an unknown task".into(),
        |current| format!("{} ({})", kernel.comm(current), current.num("pid").unwrap_or(0)),
    );
    let evidence = current.map(|current| kernel.stack(&current)).unwrap_or_default();
    let what = format!("{} has waited {seconds} s for CPU {cpu}, which runs {running_task}", kernel.comm(task));
    // Report one finding per CPU, because all its waiting tasks have the same cause.
    Finding::new("starved", what).with_evidence(evidence).with_process(task.num("tgid")).with_subject(cpu as u64)
}
