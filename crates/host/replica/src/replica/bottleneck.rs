//! Finds out whether a native workload would be faster with parallel threads, or without them.
//!
//! The inputs are values that each update of the status measures anyway. A result describes one whole period, so a burst
//! does not cause advice. `docs/explanation/cpus.md` has the measurements behind the rules.

use pollux_api::Bottleneck;

const PERIOD_NS: u64 = 10_000_000_000;
/// The use of one CPU, in percent, from which the guest counts as busy.
const BUSY_PERCENT: u64 = 70;
/// The time, in percent, from which the guest counts as waiting for checkpoints.
const WAITING_PERCENT: u64 = 50;
/// The time, in percent, for which a computation must have delayed other threads. It is low because a sample that falls on a
/// syscall shows no computation.
const CONTENDED_PERCENT: u64 = 10;

/// The state of a primary at one instant. The durations are totals.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    pub(crate) at_ns: u64,
    pub(crate) is_parallel: bool,
    /// The guest's CPU time, without that of replication.
    pub(crate) guest_cpu_ns: u64,
    /// The sum of the outputs' hold times and of the pauses for checkpoints.
    pub(crate) delay_ns: u64,
    /// Whether the thread that computes delays others. `None` if no thread is in a long computation.
    pub(crate) is_contended: Option<bool>,
}

/// How the time of one period was spent.
#[derive(Debug, Default)]
struct Period {
    length_ns: u64,
    guest_cpu_ns: u64,
    delayed_ns: u64,
    contended_ns: u64,
    uncontended_ns: u64,
}

impl Period {
    fn add(&mut self, previous: Sample, sample: Sample) {
        let interval_ns = sample.at_ns.saturating_sub(previous.at_ns);
        self.length_ns += interval_ns;
        // The totals start again with a new runner or a new backup.
        self.guest_cpu_ns += sample.guest_cpu_ns.saturating_sub(previous.guest_cpu_ns);
        // Many outputs wait at the same time.
        self.delayed_ns += sample.delay_ns.saturating_sub(previous.delay_ns).min(interval_ns);
        match sample.is_contended {
            Some(true) => self.contended_ns += interval_ns,
            Some(false) => self.uncontended_ns += interval_ns,
            None => {}
        }
    }

    fn bottleneck(&self, is_parallel: bool) -> Option<Bottleneck> {
        let reaches = |ns: u64, percent: u64| ns >= self.length_ns / 100 * percent;
        let is_busy = reaches(self.guest_cpu_ns, BUSY_PERCENT);
        if is_parallel {
            return (!is_busy && reaches(self.delayed_ns, WAITING_PERCENT)).then_some(Bottleneck::Checkpoints);
        }
        let is_contended = reaches(self.contended_ns, CONTENDED_PERCENT) && self.contended_ns > self.uncontended_ns;
        (is_busy && is_contended).then_some(Bottleneck::OneCpu)
    }
}

#[derive(Debug, Default)]
pub(crate) struct BottleneckDetector {
    previous: Option<Sample>,
    period: Period,
    result: Option<Bottleneck>,
}

impl BottleneckDetector {
    /// Returns the bottleneck of the last complete period.
    pub(crate) fn handle_sample(&mut self, sample: Sample) -> Option<Bottleneck> {
        if let Some(previous) = self.previous {
            self.period.add(previous, sample);
        }
        self.previous = Some(sample);
        if self.period.length_ns >= PERIOD_NS {
            self.result = self.period.bottleneck(sample.is_parallel);
            self.period = Period::default();
        }
        self.result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Feeds one period of samples, 100 ms apart. `advance` gets the index of each.
    fn run_period(detector: &mut BottleneckDetector, advance: impl Fn(u64, &mut Sample)) -> Option<Bottleneck> {
        let mut sample = detector.previous.unwrap_or_default();
        let mut result = detector.handle_sample(sample);
        for index in 0..100 {
            sample.at_ns += 100 * MS;
            advance(index, &mut sample);
            result = detector.handle_sample(sample);
        }
        result
    }

    #[test]
    fn other_mode_is_advised_only_where_it_helps() {
        let mut detector = BottleneckDetector::default();
        for (workload, is_parallel, cpu_ms, delay_ms, is_contended, expected) in [
            ("short requests", true, 20, 900, None, Some(Bottleneck::Checkpoints)),
            ("long requests", true, 150, 900, None, None),
            ("rare requests", true, 1, 5, None, None),
            ("threads that compute", false, 95, 0, Some(true), Some(Bottleneck::OneCpu)),
            ("one thread that computes", false, 100, 0, Some(false), None),
            ("short requests", false, 95, 900, None, None),
            ("a low CPU limit", false, 50, 0, Some(true), None),
        ] {
            let result = run_period(&mut detector, |_, sample| {
                sample.is_parallel = is_parallel;
                sample.guest_cpu_ns += cpu_ms * MS;
                sample.delay_ns += delay_ms * MS;
                sample.is_contended = is_contended;
            });
            assert_eq!(result, expected, "{workload}");
        }
    }

    #[test]
    fn burst_of_outputs_and_restarted_total_cause_no_advice() {
        let result = run_period(&mut BottleneckDetector::default(), |index, sample| {
            sample.is_parallel = true;
            sample.delay_ns = if index == 50 { 60_000 * MS } else { 0 };
        });
        assert_eq!(result, None);
    }
}
