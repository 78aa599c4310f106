//! Detects processes whose steady growth will exhaust memory. The longer the growth has lasted, the further ahead the
//! detector predicts.

use super::super::Finding;
use super::SECOND_NS;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_view::GuestView;

/// Growth during `window_s` is reported if memory would run out within `horizon_s`.
struct Rule {
    window_s: u64,
    horizon_s: u64,
    /// Applies only while less than [`LOW_MEMORY_PERCENT`] is free, and then also to growth that slows down.
    is_urgent: bool,
}

const RULES: [Rule; 4] = [
    Rule { window_s: 30, horizon_s: 300, is_urgent: true },
    Rule { window_s: 60, horizon_s: 1800, is_urgent: false },
    Rule { window_s: 600, horizon_s: 6 * 3600, is_urgent: false },
    Rule { window_s: 2 * 3600, horizon_s: 72 * 3600, is_urgent: false },
];
const LOW_MEMORY_PERCENT: u64 = 40;
const SAMPLES_PER_WINDOW: u64 = 30;
/// A process must have grown in each of this many parts of the window. One large allocation is no leak.
const PARTS: usize = 3;

#[derive(Clone)]
struct Sample {
    time_s: u64,
    /// By process ID.
    resident_kib: BTreeMap<u32, u64>,
}

/// The samples for one rule, oldest first.
#[derive(Clone, Default)]
struct Window(VecDeque<Sample>);

impl Window {
    fn record(&mut self, rule: &Rule, view: &GuestView, time_s: u64) {
        if self.0.back().is_some_and(|last| time_s < last.time_s + rule.window_s / SAMPLES_PER_WINDOW) {
            return;
        }
        let resident_kib = view.programs.iter().map(|program| (program.process.pid, program.process.rss_kib)).collect();
        self.0.push_back(Sample { time_s, resident_kib });
        while self.0.len() > PARTS + 1 && self.0[1].time_s + rule.window_s <= time_s {
            self.0.pop_front();
        }
    }

    /// Returns by how many KiB a minute the process has at least grown throughout the window.
    fn rate(&self, rule: &Rule, pid: u32) -> Option<u64> {
        let span_s = self.0.back()?.time_s - self.0.front()?.time_s;
        if span_s < rule.window_s {
            return None;
        }
        let sizes: Vec<u64> =
            self.0.iter().map(|sample| sample.resident_kib.get(&pid).copied()).collect::<Option<_>>()?;
        if !sizes.is_sorted() {
            return None;
        }
        let size_after = |part: usize| sizes[part * (sizes.len() - 1) / PARTS];
        let growth_in = |part: usize| size_after(part + 1) - size_after(part);
        // A cache that is filling grows ever more slowly.
        if !rule.is_urgent && growth_in(PARTS - 1) < growth_in(0) / 3 * 2 {
            return None;
        }
        Some((0..PARTS).map(growth_in).min()?.saturating_mul(60 * PARTS as u64) / span_s)
    }
}

#[derive(Clone, Default)]
pub(super) struct Growth {
    windows: [Window; RULES.len()],
}

impl Growth {
    pub(super) fn detect(&mut self, view: &GuestView, time_ns: u64, findings: &mut Vec<Finding>) {
        for (window, rule) in self.windows.iter_mut().zip(&RULES) {
            window.record(rule, view, time_ns / SECOND_NS);
        }
        let free_kib = view.system.free_kib.saturating_add(view.system.files_kib);
        let is_low = free_kib <= view.system.memory_kib / 100 * LOW_MEMORY_PERCENT;
        for process in view.programs.iter().map(|program| &program.process) {
            for (window, rule) in self.windows.iter().zip(&RULES).filter(|(_, rule)| is_low || !rule.is_urgent) {
                let Some(rate @ 1..) = window.rate(rule, process.pid) else { continue };
                let remaining_s = free_kib.saturating_mul(60) / rate;
                if remaining_s < rule.horizon_s {
                    let remaining = format_duration(remaining_s);
                    let message =
                        format!("{} grows by {rate} KiB a minute; memory will run out in {remaining}", process.comm);
                    let finding = Finding::new("memory-growth", message).with_pid(process.pid);
                    findings.push(finding.suggest_command("ps").with_likely_confidence());
                    break;
                }
            }
        }
    }
}

fn format_duration(seconds: u64) -> String {
    match seconds {
        0..300 => format!("{seconds} s"),
        300..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second and the message of the first finding for a process in 256 MiB.
    fn first_finding(resident_kib: impl Fn(u64) -> u64) -> Option<(u64, String)> {
        let mut growth = Growth::default();
        let mut view = GuestView::default();
        view.programs.push(Default::default());
        view.system.memory_kib = 256 << 10;
        (0..8000).find_map(|second| {
            view.programs[0].process.rss_kib = resident_kib(second);
            view.system.free_kib = view.system.memory_kib - resident_kib(second);
            let mut findings = Vec::new();
            growth.detect(&view, second * SECOND_NS, &mut findings);
            Some((second, findings.pop()?.message))
        })
    }

    #[test]
    fn steady_leak_is_reported_early_with_the_remaining_time() {
        for (kib_per_s, expected_s, remaining) in [(1024, 60, "196 s"), (50, 600, "77 min"), (2, 7200, "34 h")] {
            let (second, message) = first_finding(|second| second * kib_per_s).expect("the leak is found");
            assert_eq!(second, expected_s);
            assert!(message.ends_with(remaining), "{message}");
        }
    }

    #[test]
    fn start_and_filling_cache_and_garbage_collection_are_no_leak() {
        assert_eq!(first_finding(|second| second.min(45) * 2048), None);
        assert_eq!(first_finding(|second| 100_000 * second / (second + 30)), None);
        assert_eq!(first_finding(|second| second % 40 * 1024), None);
    }
}
