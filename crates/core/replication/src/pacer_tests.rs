//! Tests the guest clock guarantees with varying guest speeds and host pauses.

use super::*;

const MS: u64 = 1_000_000;

/// Simulates a guest and its host: time slices, clock adjustments and pauses.
struct Simulation {
    pacer: Pacer,
    host_ns: u64,
    /// Virtual time in units of 2^-32 ns.
    virt: u128,
    rate: u64,
    /// Largest clock jump that the guest saw while busy.
    max_jump_ns: u64,
}

impl Simulation {
    fn new() -> Self {
        let pacer = Pacer::new(Pacing::RealTime, HostTime(0), VirtTime(0));
        Self { pacer, host_ns: 0, virt: 0, rate: ClockRate::default().0, max_jump_ns: 0 }
    }

    fn virt(&self) -> u64 {
        (self.virt >> 32) as u64
    }

    fn apply_adjustment(&mut self, input: Option<Input>, busy: bool) {
        let Some(Input::Clock { time, rate }) = input else { return };
        let jump = time.0.checked_sub(self.virt()).expect("time never runs backwards");
        if busy {
            self.max_jump_ns = self.max_jump_ns.max(jump);
        }
        if jump > 0 {
            self.virt = u128::from(time.0) << 32;
        }
        self.rate = rate.0;
    }

    /// Runs one time slice at `ps` picoseconds per guest step (instruction), after a host pause of `pause_ns`.
    fn run_slice(&mut self, ps: u64, pause_ns: u64) {
        let adjustment = self.pacer.poll_adjustment(HostTime(self.host_ns), VirtTime(self.virt()), false);
        self.apply_adjustment(adjustment, true);
        let steps = self.pacer.steps_in(Duration::from_micros(200)).max(1000);
        let spent_ns = pause_ns + steps * ps / 1000;
        self.host_ns += spent_ns;
        self.virt += u128::from(steps) * u128::from(self.rate);
        self.pacer.handle_sample(steps, Duration::from_nanos(spent_ns));
    }

    /// Runs for `ns` of host time. Returns the speed of the guest clock in permille of the host clock.
    fn run_for(&mut self, ns: u64, ps: u64) -> u64 {
        let host = self.host_ns;
        let virt = self.virt();
        while self.host_ns < host + ns {
            self.run_slice(ps, 0);
        }
        (self.virt() - virt) * 1000 / (self.host_ns - host)
    }

    fn clock_error_ns(&self) -> u64 {
        self.virt().abs_diff(self.host_ns)
    }
}

/// Returns a deterministic pseudo-random number below `limit`.
fn random_below(seed: &mut u64, limit: u64) -> u64 {
    *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    (*seed >> 33) % limit
}

#[test]
fn clock_converges_within_300_ms_of_speed_change() {
    for from in [100, 300, 1_000, 10_000, 60_000] {
        for to in [100, 300, 1_000, 10_000, 60_000] {
            let mut sim = Simulation::new();
            sim.run_for(100 * MS, from);
            sim.run_for(300 * MS, to);
            let rate_permille = sim.run_for(10 * MS, to);
            assert!((900..=1100).contains(&rate_permille), "from {from} to {to} ps per step: {rate_permille} permille");
            assert!(sim.clock_error_ns() < MS, "from {from} to {to} ps per step: {} ns", sim.clock_error_ns());
        }
    }
}

#[test]
fn short_intervals_are_accurate_within_factor_two() {
    for from in [100, 300, 1_000, 10_000, 60_000] {
        for to in [100, 300, 1_000, 10_000] {
            let mut sim = Simulation::new();
            sim.run_for(200 * MS, from);
            // Skip the time slices that run before the pacer has measured the new speed.
            sim.run_for(2 * MS, to);
            for window in 0..10 {
                let rate_permille = sim.run_for(10 * MS, to);
                assert!(
                    (500..=2000).contains(&rate_permille),
                    "from {from} to {to}, window {window}: {rate_permille} permille"
                );
            }
        }
    }
}

#[test]
fn short_host_pause_is_slewed() {
    for pause_ns in [MS, 5 * MS, 20 * MS, 90 * MS] {
        let mut sim = Simulation::new();
        sim.run_for(200 * MS, 300);
        sim.run_slice(300, pause_ns);
        for window in 0..200 {
            let rate_permille = sim.run_for(2 * MS, 300);
            assert!((500..=2050).contains(&rate_permille), "{pause_ns} ns, window {window}: {rate_permille} permille");
        }
        assert_eq!(sim.max_jump_ns, 0);
        assert!(sim.clock_error_ns() < MS, "{pause_ns} ns pause: a gap of {} ns remains", sim.clock_error_ns());
    }
}

#[test]
fn large_gap_causes_one_jump() {
    let mut sim = Simulation::new();
    sim.run_for(50 * MS, 300);
    sim.run_slice(300, 3_000 * MS);
    sim.run_for(5 * MS, 300);
    assert!(sim.max_jump_ns > 2_900 * MS && sim.clock_error_ns() < 10 * MS);
    sim.max_jump_ns = 0;
    sim.run_for(500 * MS, 300);
    assert_eq!(sim.max_jump_ns, 0);
}

#[test]
fn rate_stays_within_factor_two_of_nominal() {
    let mut seed = 1;
    for _ in 0..200 {
        let mut sim = Simulation::new();
        for _ in 0..300 {
            let ps = 50 << random_below(&mut seed, 12);
            let pause_ns = if random_below(&mut seed, 10) == 0 { random_below(&mut seed, 30 * MS) } else { 0 };
            sim.run_slice(ps, pause_ns);
            if random_below(&mut seed, 8) == 0 {
                sim.host_ns += random_below(&mut seed, 5 * MS);
                let adjustment = sim.pacer.end_idle_wait(HostTime(sim.host_ns), VirtTime(sim.virt()), None);
                sim.apply_adjustment(Some(adjustment), false);
            }
            let nominal_rate = (u128::from(sim.pacer.expected_ps_per_step()) << 32) / 1000;
            let rate = u128::from(sim.rate);
            let has_initial_rate = sim.rate == ClockRate::default().0;
            let adjusted = sim.pacer.steps == 0;
            assert!(
                has_initial_rate || !adjusted || (nominal_rate / 2 <= rate + 1 && rate <= nominal_rate * 2),
                "rate {rate}, nominal rate {nominal_rate}"
            );
            assert!(sim.max_jump_ns == 0 || sim.max_jump_ns > nanos(JUMP_THRESHOLD));
        }
    }
}

#[test]
fn idle_wait_ends_at_host_time() {
    let mut pacer = Pacer::new(Pacing::RealTime, HostTime(0), VirtTime(0));
    let adjustment = pacer.end_idle_wait(HostTime(7 * MS), VirtTime(MS), Some(VirtTime(7 * MS)));
    assert!(matches!(adjustment, Input::Clock { time: VirtTime(7_000_000), .. }), "{adjustment:?}");
    let ahead = pacer.end_idle_wait(HostTime(8 * MS), VirtTime(9 * MS), None);
    assert!(matches!(ahead, Input::Clock { time: VirtTime(9_000_000), .. }), "time never runs backwards: {ahead:?}");
}

#[test]
fn time_conversions_saturate() {
    let pacer = Pacer::new(Pacing::RealTime, HostTime(7), VirtTime(1));
    assert_eq!(pacer.host_time_of(VirtTime(u64::MAX)), HostTime(u64::MAX));
    let near_overflow = Pacer::new(Pacing::RealTime, HostTime(7), VirtTime(u64::MAX - 1));
    assert_eq!(near_overflow.target_time(HostTime(100)), VirtTime(u64::MAX));
}

#[test]
fn adjustments_are_one_millisecond_apart() {
    let mut pacer = Pacer::new(Pacing::RealTime, HostTime(0), VirtTime(0));
    assert!(pacer.poll_adjustment(HostTime(2_000_000), VirtTime(0), false).is_some());
    assert!(pacer.poll_adjustment(HostTime(2_900_000), VirtTime(900_000), false).is_none());
    assert!(
        pacer.poll_adjustment(HostTime(2_900_000), VirtTime(1_000_000), false).is_some(),
        "virtual time has advanced by the interval"
    );
    assert!(pacer.poll_adjustment(HostTime(3_900_000), VirtTime(1_000_000), false).is_some());
}

#[test]
fn clock_advances_without_steps() {
    let mut pacer = Pacer::new(Pacing::RealTime, HostTime(0), VirtTime(0));
    let adjustment = pacer.poll_adjustment(HostTime(4_000_000), VirtTime(0), true);
    assert!(matches!(adjustment, Some(Input::Clock { time: VirtTime(4_000_000), .. })), "{adjustment:?}");
}

#[test]
fn burst_of_steps_after_sparse_ones_cannot_put_the_clock_far_ahead() {
    let mut pacer = Pacer::new(Pacing::RealTime, HostTime(0), VirtTime(0));
    let Some(Input::Clock { rate, .. }) = pacer.poll_adjustment(HostTime(4 * MS), VirtTime(0), true) else {
        panic!("an adjustment is due");
    };
    assert!((pacer.steps_in(Duration::from_millis(5)) * rate.0) >> 32 <= MS);
}

#[test]
fn later_target_is_adopted_at_once_and_earlier_one_at_half_speed() {
    let mut pacer = Pacer::new(Pacing::RealTime, HostTime(0), VirtTime(1000 * MS));
    pacer.set_target(HostTime(0), VirtTime(21_000 * MS));
    let adjustment = pacer.poll_adjustment(HostTime(0), VirtTime(1000 * MS), true);
    assert!(matches!(adjustment, Some(Input::Clock { time, .. }) if time.0 == 21_000 * MS));
    pacer.set_target(HostTime(100 * MS), VirtTime(0));
    assert_eq!(pacer.target_time(HostTime(100 * MS)), VirtTime(21_050 * MS));
}

#[test]
fn wrong_host_clock_steps_the_wall_clock_and_leaves_virtual_time_alone() {
    const YEAR: u64 = 365 * 86_400_000 * MS;
    const BOOT: u64 = 50 * YEAR;
    let mut pacer = Pacer::new(Pacing::RealTime, HostTime(0), VirtTime(0));
    assert_eq!(pacer.follow_wall_clock(HostTime(0), BOOT + 5000 * MS, BOOT, true), None, "a takeover");
    for wrong in [BOOT + YEAR, BOOT - YEAR] {
        assert_eq!(pacer.follow_wall_clock(HostTime(0), wrong + 5000 * MS, BOOT, true), Some(wrong));
    }
    // No boot time fits a host that shows 1970, and a VM cannot be stepped. Neither slows the guest down.
    assert_eq!(pacer.follow_wall_clock(HostTime(MS), 0, BOOT, false), None);
    assert_eq!(pacer.follow_wall_clock(HostTime(MS), 0, BOOT, true), Some(0));
    assert_eq!(pacer.target_time(HostTime(100 * MS)), VirtTime(5100 * MS));
}
