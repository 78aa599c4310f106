//! Decides whether the host thread gets another CPU than the workers.
//!
//! That costs interrupts and misses of the caches, and pays only if both really run at the same time. It does not with one
//! client, under a limit of one CPU, or if the other CPUs are busy. The rule therefore tries it, and measures the result.
//! The load can change meanwhile, so the rule also returns to turns from time to time, and measures those again.

use pollux_types::Output;
use std::time::Duration;

/// The group must use this share of its CPU, and the host thread this share of it, before a trial.
const MIN_GROUP_SHARE: f64 = 0.8;
const MIN_HOST_SHARE: f64 = 0.1;
/// With fewer frames in a run, the guest has one client, which waits while the host thread works.
const MIN_FRAMES_PER_RUN: f64 = 1.1;
/// Overlap pays if the guest has this multiple of its outputs in turns, and the group this multiple of one CPU.
const MIN_GAIN: f64 = 1.05;
const MIN_PARALLELISM: f64 = 1.05;
/// After enough intervals in which it has paid, overlap survives one less than this many in which it does not.
const MAX_CREDIT: u32 = 4;
/// The intervals between two trials double with each failure, between these limits.
const MIN_PAUSE: u32 = 1;
const MAX_PAUSE: u32 = 256;
/// The intervals until turns are measured again grow by this factor with each success, between these limits.
const STAY_FACTOR: u32 = 4;
const MIN_STAY: u32 = 8;
const MAX_STAY: u32 = 256;

/// Shares of one CPU's time during an interval.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    /// Without the time in which a worker has polled.
    pub(super) workers: f64,
    pub(super) host: f64,
    /// The idle time of the least used other CPU.
    pub(super) other_idle: f64,
    /// The guest's frames and other outputs per second. Its steps would rise with smaller batches alone.
    pub(super) output_rate: f64,
    /// The mean over the runs that have sent frames.
    pub(super) frames_per_run: f64,
}

/// The outputs of the guest during an interval.
#[derive(Default)]
pub(super) struct OutputCounts {
    frames: usize,
    others: usize,
    runs_with_frames: usize,
}

impl OutputCounts {
    pub(super) fn add_run<'a>(&mut self, outputs: impl Iterator<Item = &'a Output>) {
        let frames_before = self.frames;
        for output in outputs {
            match output {
                Output::Frames { frames, .. } => self.frames = self.frames.saturating_add(frames.count()),
                _ => self.others += 1,
            }
        }
        if self.frames > frames_before {
            self.runs_with_frames += 1;
        }
    }

    pub(super) fn rate(&self, elapsed: Duration) -> f64 {
        self.frames.saturating_add(self.others) as f64 / elapsed.as_secs_f64()
    }

    pub(super) fn frames_per_run(&self) -> f64 {
        self.frames as f64 / self.runs_with_frames.max(1) as f64
    }
}

#[derive(Clone, Copy, Debug)]
enum State {
    Turns {
        /// The intervals until the next trial.
        pause: u32,
    },
    Overlap {
        /// [`Usage::output_rate`] before the trial.
        rate_in_turns: f64,
        credit: u32,
        /// The intervals since the trial began.
        age: u32,
    },
}

#[derive(Debug)]
pub(super) struct OverlapRule {
    state: State,
    next_pause: u32,
    stay: u32,
}

impl Default for OverlapRule {
    fn default() -> Self {
        Self { state: State::Turns { pause: 0 }, next_pause: MIN_PAUSE, stay: MIN_STAY }
    }
}

impl OverlapRule {
    pub(super) fn is_overlapping(&self) -> bool {
        matches!(self.state, State::Overlap { .. })
    }

    /// Revises the decision at the end of an interval.
    pub(super) fn update(&mut self, usage: Usage) {
        self.state = match self.state {
            State::Turns { pause: 0 } if is_worth_a_trial(usage) => {
                State::Overlap { rate_in_turns: usage.output_rate, credit: 1, age: 1 }
            }
            State::Turns { pause } => State::Turns { pause: pause.saturating_sub(1) },
            State::Overlap { age, .. } if age >= self.stay => {
                // One success can be chance, as when the load was still rising before the trial.
                if self.stay > MIN_STAY {
                    self.next_pause = MIN_PAUSE;
                }
                self.stay = MAX_STAY.min(self.stay * STAY_FACTOR);
                State::Turns { pause: 0 }
            }
            State::Overlap { rate_in_turns, credit, age } if has_paid(usage, rate_in_turns) => {
                State::Overlap { rate_in_turns, credit: MAX_CREDIT.min(credit + 1), age: age + 1 }
            }
            State::Overlap { credit: 1, .. } => {
                let pause = self.next_pause;
                self.next_pause = MAX_PAUSE.min(2 * pause);
                self.stay = MIN_STAY;
                State::Turns { pause }
            }
            State::Overlap { rate_in_turns, credit, age } => {
                State::Overlap { rate_in_turns, credit: credit - 1, age: age + 1 }
            }
        };
    }
}

fn is_worth_a_trial(usage: Usage) -> bool {
    let is_saturated = usage.workers + usage.host >= MIN_GROUP_SHARE;
    let has_parallel_work = usage.host >= MIN_HOST_SHARE && usage.frames_per_run >= MIN_FRAMES_PER_RUN;
    let has_spare_cpu = usage.other_idle >= usage.host / 2.0;
    is_saturated && has_parallel_work && has_spare_cpu
}

fn has_paid(usage: Usage, rate_in_turns: f64) -> bool {
    usage.output_rate >= rate_in_turns * MIN_GAIN && usage.workers + usage.host >= MIN_PARALLELISM
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUSY: Usage = Usage { workers: 0.55, host: 0.45, other_idle: 0.7, output_rate: 1000.0, frames_per_run: 4.0 };
    const PARALLEL: Usage = Usage { workers: 0.85, host: 0.6, other_idle: 0.0, output_rate: 1300.0, ..BUSY };

    /// Returns in how many of `intervals` the rule overlaps, given the usage in both states.
    fn overlaps(rule: &mut OverlapRule, intervals: usize, in_turns: Usage, overlapping: Usage) -> usize {
        let mut count = 0;
        for _ in 0..intervals {
            rule.update(if rule.is_overlapping() { overlapping } else { in_turns });
            count += usize::from(rule.is_overlapping());
        }
        count
    }

    #[test]
    fn overlap_that_pays_stays_through_a_short_disturbance() {
        let mut rule = OverlapRule::default();
        assert_eq!(overlaps(&mut rule, 100, BUSY, PARALLEL), 98);
        assert_eq!(overlaps(&mut rule, 3, BUSY, BUSY), 3);
        assert_eq!(overlaps(&mut rule, 1, BUSY, BUSY), 0);
        assert_eq!(overlaps(&mut rule, 9, BUSY, PARALLEL), 8);
    }

    #[test]
    fn load_that_has_risen_during_the_trial_does_not_count_as_a_gain() {
        let mut rule = OverlapRule::default();
        rule.update(Usage { output_rate: BUSY.output_rate / 2.0, ..BUSY });
        let slower = Usage { output_rate: BUSY.output_rate * 0.9, ..PARALLEL };
        assert!(overlaps(&mut rule, 100, BUSY, slower) <= 15);
    }

    #[test]
    fn there_is_no_trial_without_load_or_without_an_idle_cpu_or_with_one_client() {
        for in_turns in
            [Usage { workers: 0.2, ..BUSY }, Usage { other_idle: 0.1, ..BUSY }, Usage { frames_per_run: 1.0, ..BUSY }]
        {
            assert_eq!(overlaps(&mut OverlapRule::default(), 100, in_turns, PARALLEL), 0);
        }
    }

    #[test]
    fn trials_that_fail_become_rare() {
        let under_a_limit = Usage { workers: 0.6, host: 0.4, ..PARALLEL };
        let beside_a_backup = Usage { output_rate: BUSY.output_rate, ..PARALLEL };
        for overlapping in [under_a_limit, beside_a_backup] {
            let mut rule = OverlapRule::default();
            overlaps(&mut rule, 1000, BUSY, overlapping);
            assert!(overlaps(&mut rule, 1000, BUSY, overlapping) <= 4);
        }
    }
}
