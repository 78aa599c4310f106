//! Keeps the guest's virtual time close to real time by generating clock adjustments.
//!
//! Virtual time advances by a fixed amount per *step* (an instruction of a VM, a syscall of a native workload). An
//! adjustment sets the time and that rate. Each adjustment is an event in the log, so the backup never reads a host
//! clock.
//!
//! Virtual time follows `origin + host time` and is monotonic. For a busy guest, a small gap is closed by slewing: the
//! clock runs at between half and twice the rate derived from the guest's measured speed. The clock jumps only after an
//! idle wait, or over a gap so large that the host must have been suspended.
//!
//! The guest's speed is measured between adjustments. Host interference can only make the guest look slower, so a
//! faster sample is used immediately and a slower one only after a second sample confirms it.

use core::time::Duration;
use pollux_protocol::HostTime;
use pollux_types::{ClockRate, Input, VirtTime, nanos};

/// Minimum interval between adjustments for a busy guest, in host or virtual time.
pub const ADJUST_INTERVAL: Duration = Duration::from_millis(1);
/// Approximate time over which a gap is closed.
const CATCH_UP: Duration = Duration::from_millis(20);
/// A clock that is behind by more than this jumps forward.
const JUMP_THRESHOLD: Duration = Duration::from_millis(100);
/// A wall clock that differs from the host's by more than this is stepped, where the machine can do that.
const STEP_THRESHOLD: Duration = Duration::from_secs(1);
/// Any other wall clock that is further ahead keeps its rate, because it would run at half speed for too long.
const MAX_SLEW: Duration = Duration::from_secs(60);
/// Maximum factor by which the clock runs faster or slower than nominal while it closes a gap.
const MAX_RATE_FACTOR: u32 = 2;
/// Weight of the newest sample in the moving average that sizes time slices, in sixteenths.
const SAMPLE_WEIGHT: u64 = 2;
/// Minimum steps for a usable speed sample.
const MIN_SAMPLE_STEPS: u64 = 1000;
/// Range to which samples are clamped, in picoseconds per step.
const PS_PER_STEP_RANGE: core::ops::RangeInclusive<u64> = 50..=10_000_000;
/// The most time for a step of a native workload. Its clock catches up when it is read, but could not go back. It is also
/// the time when steps are too sparse to measure: programs misbehave if they read the same microsecond over ten times.
const MAX_VARIABLE_PS_PER_STEP: u64 = 125_000;
/// Assumed speed before the first sample: 100 million steps per second.
const INITIAL_PS_PER_STEP: u64 = 10_000;

/// How virtual time relates to host time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Pacing {
    /// Virtual time follows the host's clock.
    RealTime,
    /// Virtual time advances at a fixed rate and jumps over idle waits: for replays, tests and batch jobs.
    Virtual,
}

/// Generates clock adjustments on the primary.
#[derive(Debug)]
pub struct Pacer {
    pacing: Pacing,
    /// Host time at which virtual time was `origin_virt`.
    origin_host: HostTime,
    origin_virt: VirtTime,
    /// Moving average of host picoseconds per step, counting execution only.
    ps_per_step: u64,
    /// Picoseconds per step including overhead between steps, for the last three adjustment intervals.
    samples: [u64; 3],
    /// Steps since the last adjustment. `spent` is the host time that they took.
    steps: u64,
    spent: Duration,
    adjusted_at: HostTime,
    adjusted_virt_time: VirtTime,
    /// An adjustment is due at once.
    has_target_jumped: bool,
    /// The target has been compared with this host's wall clock.
    is_synchronized: bool,
    /// A step can take unbounded time.
    has_variable_steps: bool,
}

impl Pacer {
    /// Creates a pacer for a guest whose clock shows `virt` at host time `host`.
    #[must_use]
    pub fn new(pacing: Pacing, host: HostTime, virt: VirtTime) -> Self {
        Self {
            pacing,
            origin_host: host,
            origin_virt: virt,
            ps_per_step: INITIAL_PS_PER_STEP,
            samples: [INITIAL_PS_PER_STEP; 3],
            steps: 0,
            spent: Duration::ZERO,
            adjusted_at: host,
            adjusted_virt_time: virt,
            has_target_jumped: false,
            is_synchronized: false,
            has_variable_steps: false,
        }
    }

    /// Returns the virtual time that corresponds to `now`.
    #[must_use]
    pub fn target_time(&self, now: HostTime) -> VirtTime {
        self.origin_virt.after(now.since(self.origin_host))
    }

    /// Aims the guest's wall clock, which is `boot_time_ns` plus virtual time, at the host's. Returns the boot time that
    /// the machine should adopt instead, if it `can_step` and the difference is large.
    ///
    /// At the first call, a host that is ahead advances virtual time, because the guest has been stopped for an unknown
    /// time. Later, a large difference means that the host's clock was set.
    pub fn follow_wall_clock(&mut self, now: HostTime, host_ns: u64, boot_time_ns: u64, can_step: bool) -> Option<u64> {
        let current = self.target_time(now);
        let wanted = VirtTime(host_ns.saturating_sub(boot_time_ns));
        let stepped_boot_time_ns = host_ns.saturating_sub(current.0);
        let is_resuming = !core::mem::replace(&mut self.is_synchronized, true) && wanted > current;
        if can_step && !is_resuming && stepped_boot_time_ns.abs_diff(boot_time_ns) > nanos(STEP_THRESHOLD) {
            return Some(stepped_boot_time_ns);
        }
        if boot_time_ns.saturating_add(current.0).saturating_sub(host_ns) <= nanos(MAX_SLEW) {
            self.set_target(now, wanted);
        }
        None
    }

    /// Makes `target` the virtual time that corresponds to `now`. An earlier target is approached at half speed, so that
    /// the guest's timers keep running on a host whose clock is behind.
    fn set_target(&mut self, now: HostTime, target: VirtTime) {
        let min_advance = Duration::from_nanos(nanos(now.since(self.origin_host)).div_ceil(MAX_RATE_FACTOR.into()));
        let slowest = self.origin_virt.after(min_advance);
        self.has_target_jumped |= target > self.target_time(now).after(ADJUST_INTERVAL);
        self.origin_host = now;
        self.origin_virt = target.max(slowest);
    }

    /// Returns the host time that corresponds to `virt`, saturating at the maximum.
    #[must_use]
    pub fn host_time_of(&self, virt: VirtTime) -> HostTime {
        self.origin_host.after(virt.since(self.origin_virt))
    }

    /// Records that `steps` steps took `host_time`.
    pub fn handle_sample(&mut self, steps: u64, host_time: Duration) {
        self.steps = self.steps.saturating_add(steps);
        self.spent = self.spent.saturating_add(host_time);
        if let Some(sample) = ps_per_step(steps, host_time) {
            self.ps_per_step = (self.ps_per_step * (16 - SAMPLE_WEIGHT) + sample * SAMPLE_WEIGHT) / 16;
        }
    }

    /// Returns a clock adjustment if one is due for a busy guest whose clock shows `virt`. `has_variable_steps` is set
    /// if a step can take unbounded time, as in a native workload.
    pub fn poll_adjustment(&mut self, now: HostTime, virt: VirtTime, has_variable_steps: bool) -> Option<Input> {
        self.has_variable_steps = has_variable_steps;
        let spent = now.since(self.adjusted_at);
        let virt_elapsed = virt.since(self.adjusted_virt_time);
        let is_due = self.has_target_jumped || spent.max(virt_elapsed) >= ADJUST_INTERVAL;
        if self.pacing == Pacing::Virtual || !is_due {
            return None;
        }
        self.add_speed_sample(spent);
        if has_variable_steps && self.steps < MIN_SAMPLE_STEPS {
            self.samples = [MAX_VARIABLE_PS_PER_STEP; 3];
        }
        let target = self.target_time(now);
        // A computing native workload takes no steps, so no rate could close the gap.
        let should_jump = has_variable_steps || target.since(virt) > JUMP_THRESHOLD;
        let time = if should_jump { target.max(virt) } else { virt };
        Some(self.adjustment(now, time))
    }

    /// Returns the adjustment that ends an idle wait, which advances time without instructions. `wake` is the
    /// guest's next timer; virtual pacing jumps directly to it.
    pub fn end_idle_wait(&mut self, now: HostTime, virt: VirtTime, wake: Option<VirtTime>) -> Input {
        if self.pacing == Pacing::Virtual {
            return Input::Clock { time: wake.unwrap_or(virt).max(virt), rate: ClockRate::default() };
        }
        self.add_speed_sample(self.spent);
        self.adjustment(now, self.target_time(now).max(virt))
    }

    /// Returns whether an idle guest that waits for `wake` should be woken now.
    #[must_use]
    pub fn should_wake(&self, now: HostTime, wake: VirtTime) -> bool {
        self.pacing == Pacing::Virtual || self.target_time(now) >= wake
    }

    /// Adds a speed sample for the steps since the last adjustment, which took `host_time`.
    fn add_speed_sample(&mut self, host_time: Duration) {
        if let Some(sample) = ps_per_step(self.steps, host_time) {
            self.samples = [sample, self.samples[0], self.samples[1]];
        }
    }

    /// Returns the expected host picoseconds per step: the lower of the newest sample and the median of the
    /// last three.
    fn expected_ps_per_step(&self) -> u64 {
        let [newest, b, c] = self.samples;
        let median = newest.min(b).max(newest.max(b).min(c));
        let max = if self.has_variable_steps { MAX_VARIABLE_PS_PER_STEP } else { u64::MAX };
        newest.min(median).min(max)
    }

    /// Returns an adjustment that continues from `time` at a rate that closes the gap to host time.
    fn adjustment(&mut self, now: HostTime, time: VirtTime) -> Input {
        self.adjusted_at = now;
        self.adjusted_virt_time = time;
        self.steps = 0;
        self.spent = Duration::ZERO;
        self.has_target_jumped = false;
        let target = self.target_time(now);
        let behind = target.since(time);
        let ahead = time.since(target);
        // Virtual time to cover during the next `CATCH_UP` of host time, including the gap.
        let advance = CATCH_UP.saturating_add(behind).saturating_sub(ahead);
        let advance = advance.clamp(CATCH_UP / MAX_RATE_FACTOR, CATCH_UP * MAX_RATE_FACTOR);
        let nominal_rate = (u128::from(self.expected_ps_per_step()) << 32) / 1000;
        let rate = (nominal_rate * advance.as_nanos() / CATCH_UP.as_nanos()).max(1) as u64;
        Input::Clock { time, rate: ClockRate(rate) }
    }

    /// Returns how many steps take about `host_time` at the current speed.
    ///
    /// A native workload whose steps were sparse may suddenly take them ten times as fast as its clock assumes. It gets
    /// only as many as keep that clock within [`ADJUST_INTERVAL`] of the host's.
    #[must_use]
    pub fn steps_in(&self, host_time: Duration) -> u64 {
        let steps =
            ((host_time.as_nanos() * 1000) / u128::from(self.ps_per_step.max(1))).min(u128::from(u64::MAX)) as u64;
        if self.has_variable_steps && self.expected_ps_per_step() == MAX_VARIABLE_PS_PER_STEP {
            return steps.min(nanos(ADJUST_INTERVAL) * 1000 / MAX_VARIABLE_PS_PER_STEP);
        }
        steps
    }

    /// Returns the guest's measured speed in steps per second.
    #[must_use]
    pub fn steps_per_s(&self) -> u64 {
        1_000_000_000_000 / self.ps_per_step.max(1)
    }
}

/// Returns picoseconds per step, or `None` if there are too few steps for a sample.
fn ps_per_step(steps: u64, host_time: Duration) -> Option<u64> {
    let sample = (host_time.as_nanos() * 1000) / u128::from(steps.max(1));
    (steps >= MIN_SAMPLE_STEPS)
        .then(|| sample.clamp(u128::from(*PS_PER_STEP_RANGE.start()), u128::from(*PS_PER_STEP_RANGE.end())) as u64)
}

#[cfg(test)]
#[path = "pacer_tests.rs"]
mod tests;
