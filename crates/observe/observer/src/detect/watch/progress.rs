//! Detects CPUs that are stuck with interrupts disabled.

use super::super::Finding;
use super::{Sample, TrendDetector};
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec::Vec;

/// `mstatus.SIE`.
const STATUS_SIE: u64 = 2;
/// Values of the pseudo-registers `mode` and `activity` from `inspect_harts`.
const SUPERVISOR: u64 = 1;
const RUNNING: u64 = 0;

#[derive(Clone, Default)]
pub(super) struct Progress {
    /// For each hart with interrupts disabled: its current task, and since when.
    harts: BTreeMap<usize, (u64, u64)>,
}

impl TrendDetector for Progress {
    fn name(&self) -> &'static str {
        "hang"
    }

    fn detect(&mut self, sample: &Sample<'_, '_>, findings: &mut Vec<Finding>) {
        self.find_stuck_cpus(sample, findings);
    }
}

impl Progress {
    /// Interrupts are normally disabled only briefly, so repeatedly finding the same task in that state
    /// indicates a lockup.
    fn find_stuck_cpus(&mut self, sample: &Sample<'_, '_>, findings: &mut Vec<Finding>) {
        let kernel = sample.state.kernel;
        for (index, hart) in kernel.view().harts().iter().enumerate() {
            let has_interrupts_off = hart.get("mode") == Some(SUPERVISOR)
                && hart.get("activity") == Some(RUNNING)
                && hart.get("mstatus").is_some_and(|status| status & STATUS_SIE == 0);
            let x86_task = crate::x86::runs_without_interrupts(hart).then(|| Some(kernel.running_on(index)?.addr));
            let riscv_task = if has_interrupts_off { hart.get("tp") } else { None };
            let Some(task) = riscv_task.or(x86_task.flatten()) else {
                self.harts.remove(&index);
                continue;
            };
            let known = self.harts.get(&index).filter(|(previous_task, _)| *previous_task == task);
            let since_ns = known.map_or(sample.time_ns, |(_, since)| *since);
            self.harts.insert(index, (task, since_ns));
            let stalled_ns = sample.time_ns.saturating_sub(since_ns);
            if stalled_ns < sample.state.thresholds.hung_ns {
                continue;
            }
            let task = kernel.read_record("task_struct", task);
            let comm = task.as_ref().map(|task| kernel.comm(task)).unwrap_or_default();
            let seconds = stalled_ns / 1_000_000_000;
            let message = format!("CPU {index} has had interrupts disabled for {seconds} s in {comm}");
            let evidence = task.as_ref().map(|task| kernel.stack(task)).unwrap_or_default();
            let pid = task.and_then(|task| task.read_u64("tgid"));
            findings.push(
                Finding::new("stuck-cpu", message)
                    .with_evidence(evidence)
                    .with_process(pid)
                    .with_dedup_key(index as u64),
            );
        }
    }
}
