//! Detects hung and starved tasks.
//!
//! The hung tasks are those that the kernel's `khungtaskd` reports after two minutes (`kernel/hung_task.c`).

use super::{Detector, Finding, GuestState, lock};
use crate::constants::{SCHED_IDLE, TASK_FROZEN, TASK_NOLOAD, TASK_RUNNING, TASK_UNINTERRUPTIBLE, TASK_WAKEKILL};
use crate::record::Record;
use alloc::format;
use alloc::vec::Vec;

pub(super) struct Hang;

impl Detector for Hang {
    fn name(&self) -> &'static str {
        "hang"
    }

    fn detect(&self, state: &GuestState<'_>, findings: &mut Vec<Finding>) {
        let kernel = state.kernel;
        // `exec_start` uses `clock_task`, which excludes interrupt time; `last_queued` uses `clock`.
        let clocks = [kernel.scheduler_clocks("clock_task"), kernel.scheduler_clocks("clock")];
        for leader in state.thread_group_leaders() {
            for task in &kernel.threads(leader) {
                let cpu = task.read_u64("thread_info.cpu").unwrap_or(0) as usize;
                let seconds_since = |clock: usize, timestamp_ns| {
                    clocks[clock].get(cpu).copied().unwrap_or(0).saturating_sub(timestamp_ns) / 1_000_000_000
                };
                let threshold_s = state.thresholds.hung_ns / 1_000_000_000;
                if is_uninterruptible(task) {
                    let seconds = seconds_since(0, task.read_u64("se.exec_start").unwrap_or(u64::MAX));
                    findings.extend((seconds >= threshold_s).then(|| hung_task(state, task, seconds)));
                } else if is_waiting_for_cpu(task) {
                    let seconds = seconds_since(1, task.read_u64("sched_info.last_queued").unwrap_or(u64::MAX));
                    findings.extend((seconds >= threshold_s).then(|| starved_task(state, task, (cpu, seconds))));
                }
            }
        }
    }
}

fn is_uninterruptible(task: &Record<'_>) -> bool {
    let state = task.read_u64("__state").unwrap_or(0);
    state & TASK_UNINTERRUPTIBLE != 0 && state & (TASK_WAKEKILL | TASK_NOLOAD | TASK_FROZEN) == 0
}

fn hung_task(state: &GuestState<'_>, task: &Record<'_>, seconds: u64) -> Finding {
    let kernel = state.kernel;
    let comm = kernel.comm(task);
    let pid = task.read_u64("tgid");
    let mut lock_note = alloc::string::String::new();
    let mut evidence = kernel.stack(task);
    if let Some(owner) = lock::owner(state, task) {
        let name = format!("{} ({})", kernel.comm(&owner), owner.read_u64("pid").unwrap_or(0));
        lock_note = format!(" on a lock held by {name}");
        evidence.extend(kernel.stack(&owner).into_iter().take(4).map(|line| format!("{name}: {line}")));
    }
    Finding::new("hung-task", format!("{comm} has been in uninterruptible sleep for {seconds} s{lock_note}"))
        .with_evidence(evidence)
        .with_process(pid)
        .with_dedup_key(task.read_u64("pid").unwrap_or(0))
        .suggest_command(format!("stack {}", pid.unwrap_or(0)))
}

/// Whether the task is runnable but not running. `SCHED_IDLE` tasks are expected to wait.
fn is_waiting_for_cpu(task: &Record<'_>) -> bool {
    task.read_u64("__state") == Some(TASK_RUNNING)
        && task.read_u64("on_cpu") == Some(0)
        && task.read_u64("on_rq") == Some(1)
        && task.read_u64("policy") != Some(SCHED_IDLE)
        && task.read_u64("sched_info.last_queued").is_some_and(|since| since != 0)
}

fn starved_task(state: &GuestState<'_>, task: &Record<'_>, (cpu, seconds): (usize, u64)) -> Finding {
    let kernel = state.kernel;
    let current = kernel.running_on(cpu);
    let running_task = current.as_ref().map_or_else(
        || "an unknown task".into(),
        |current| format!("{} ({})", kernel.comm(current), current.read_u64("pid").unwrap_or(0)),
    );
    let evidence = current.map(|current| kernel.stack(&current)).unwrap_or_default();
    let message = format!("{} has waited {seconds} s for CPU {cpu}, which runs {running_task}", kernel.comm(task));
    // Report one finding per CPU, because all its waiting tasks have the same cause.
    Finding::new("starved", message)
        .with_evidence(evidence)
        .with_process(task.read_u64("tgid"))
        .with_dedup_key(cpu as u64)
}
