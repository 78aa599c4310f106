//! Aggregates all boots into medians and ratios, and checks that the systems computed the same results.

use super::console::BootResult;
use super::system::System;
use super::workload::BOOT;
use std::collections::BTreeMap;

/// All measurements of a benchmark run.
#[derive(Debug, Default)]
pub struct Results {
    /// Duration of each run in seconds, by row and system.
    samples: BTreeMap<(String, System), Vec<f64>>,
    /// The first result of each workload, and the system that produced it.
    expected_results: BTreeMap<String, (System, String)>,
    /// Failures during the run.
    pub failures: Vec<String>,
    /// The 1, 5 and 15 minute load averages before the first run.
    pub load_before: String,
}

impl Results {
    /// Creates an empty result set.
    pub fn new(load_before: String) -> Self {
        Self { load_before, ..Self::default() }
    }

    /// Adds the measurements from one boot.
    pub fn add(&mut self, system: System, boot_result: BootResult) {
        if let Some(boot_s) = boot_result.boot_s {
            self.samples.entry((BOOT.into(), system)).or_default().push(boot_s);
        }
        for (name, times) in boot_result.times_s {
            self.samples.entry((name, system)).or_default().extend(times);
        }
        for (name, result) in boot_result.results {
            let (first_system, expected) =
                self.expected_results.entry(name.clone()).or_insert_with(|| (system, result.clone()));
            if *expected != result {
                let a = first_system.title();
                let b = system.title();
                self.failures.push(format!("{name}: {a} printed {expected:?}, {b} printed {result:?}"));
            }
        }
        self.failures.extend(boot_result.failures.into_iter().map(|failure| format!("{}: {failure}", system.title())));
    }

    /// Logs and records a failure.
    pub fn add_failure(&mut self, message: String) {
        super::log(&message);
        self.failures.push(message);
    }

    /// Returns the duration of each run in seconds.
    pub fn runs(&self, row: &str, system: System) -> &[f64] {
        self.samples.get(&(row.to_owned(), system)).map_or(&[], Vec::as_slice)
    }

    /// Returns the median duration in seconds.
    pub fn median(&self, row: &str, system: System) -> Option<f64> {
        median(self.runs(row, system))
    }

    /// Returns the speed of `system` relative to `baseline`. Above 1 is faster.
    pub fn speed(&self, row: &str, system: System, baseline: System) -> Option<f64> {
        Some(self.median(row, baseline)? / self.median(row, system)?)
    }
}

/// Returns the median, or `None` for an empty slice.
pub fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let low = sorted.get(sorted.len().checked_sub(1)? / 2)?;
    let high = sorted.get(sorted.len() / 2)?;
    Some((low + high) / 2.0)
}

/// Returns the geometric mean, or `None` for an empty slice.
pub fn geometric_mean(values: &[f64]) -> Option<f64> {
    if values.is_empty() {
        return None;
    }
    Some((values.iter().map(|v| v.ln()).sum::<f64>() / values.len() as f64).exp())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_boot_result(boot_s: f64, name: &str, times: &[f64], result: &str) -> BootResult {
        BootResult {
            boot_s: Some(boot_s),
            times_s: [(name.into(), times.to_vec())].into(),
            results: [(name.into(), result.into())].into(),
            failures: Vec::new(),
        }
    }

    #[test]
    fn median_covers_all_rounds() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[3.0]), Some(3.0));
        assert_eq!(median(&[9.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(&[4.0, 1.0, 2.0, 9.0]), Some(3.0));
        let mut results = Results::default();
        results.add(System::Qemu, make_boot_result(3.0, "fork", &[1.0, 8.0], "x"));
        results.add(System::Qemu, make_boot_result(5.0, "fork", &[2.0], "x"));
        results.add(System::Pollux, make_boot_result(2.0, "fork", &[4.0], "x"));
        assert_eq!(results.median("fork", System::Qemu), Some(2.0));
        assert_eq!(results.median(BOOT, System::Qemu), Some(4.0));
        assert_eq!(results.speed("fork", System::Pollux, System::Qemu), Some(0.5));
        assert_eq!(results.speed(BOOT, System::Pollux, System::Qemu), Some(2.0));
        assert_eq!(results.speed("fork", System::Native, System::Qemu), None);
        assert!(results.failures.is_empty());
    }

    #[test]
    fn geometric_mean_of_inverse_ratios_is_one() {
        assert_eq!(geometric_mean(&[]), None);
        let mean = geometric_mean(&[4.0, 0.25]).expect("the slice is not empty");
        assert!((mean - 1.0).abs() < 1e-12);
    }

    #[test]
    fn differing_results_are_a_failure() {
        let mut results = Results::default();
        results.add(System::Qemu, make_boot_result(1.0, "gcc", &[1.0], "123"));
        results.add(System::Pollux, make_boot_result(1.0, "gcc", &[1.0], "124"));
        assert_eq!(results.failures.len(), 1);
        assert!(results.failures[0].contains("QEMU") && results.failures[0].contains("Pollux"));
    }
}
