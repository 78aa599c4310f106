//! Detects processes that grow steadily while free memory is low.

use super::super::Finding;
use super::SECOND_NS;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::vec::Vec;
use pollux_view::GuestView;

const WINDOW_S: u64 = 30;
/// Growth is reported if memory would run out within this time, and less than [`LOW_MEMORY_PERCENT`] is free.
const EXHAUSTION_S: u64 = 300;
const LOW_MEMORY_PERCENT: u64 = 40;
/// A process must have grown in each of this many parts of the window. One large allocation is no leak.
const PARTS: usize = 3;

#[derive(Clone, Default)]
pub(super) struct Growth {
    /// At most one for each second: that second, and the resident KiB by process ID.
    samples: VecDeque<(u64, BTreeMap<u32, u64>)>,
}

impl Growth {
    pub(super) fn detect(&mut self, view: &GuestView, time_ns: u64, findings: &mut Vec<Finding>) {
        let now_s = time_ns / SECOND_NS;
        let processes = view.programs.iter().map(|program| &program.process);
        if self.samples.back().is_none_or(|(second, _)| *second < now_s) {
            self.samples.push_back((now_s, processes.clone().map(|process| (process.pid, process.rss_kib)).collect()));
        }
        while self.samples.len() > PARTS + 1 && self.samples[1].0 + WINDOW_S <= now_s {
            self.samples.pop_front();
        }
        let span_s = now_s.saturating_sub(self.samples[0].0);
        let free_kib = view.system.free_kib.saturating_add(view.system.files_kib);
        if span_s < WINDOW_S || free_kib > view.system.memory_kib / 100 * LOW_MEMORY_PERCENT {
            return;
        }
        for process in processes {
            let sizes: Option<Vec<u64>> = self.samples.iter().map(|(_, all)| all.get(&process.pid).copied()).collect();
            let Some(sizes) = sizes.filter(|sizes| sizes.is_sorted()) else { continue };
            let size_after = |part: usize| sizes[part * (sizes.len() - 1) / PARTS];
            let least_kib = (0..PARTS).map(|part| size_after(part + 1) - size_after(part)).min().unwrap_or(0);
            let rate = least_kib.saturating_mul(PARTS as u64) / span_s;
            if let Some(remaining_s @ ..EXHAUSTION_S) = free_kib.checked_div(rate) {
                let message =
                    format!("{} grows by {rate} KiB a second; memory will run out in {remaining_s} s", process.comm);
                findings.push(
                    Finding::new("memory-growth", message)
                        .with_pid(process.pid)
                        .suggest_command("ps")
                        .with_likely_confidence(),
                );
            }
        }
    }
}
