//! A monotonic host clock with its own origin, drift and forward jumps.

use pollux_replication::HostTime;

const MILLION: i128 = 1_000_000;

/// A linear mapping from global simulation time to host time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HostClock {
    sim_ns: u64,
    host_ns: u64,
    drift_ppm: i64,
}

impl HostClock {
    pub(crate) fn new(origin_ns: u64, drift_ppm: i64) -> Self {
        Self { sim_ns: 0, host_ns: origin_ns, drift_ppm }
    }

    /// Returns the host time at simulation time `sim_ns`.
    pub(crate) fn read(&self, sim_ns: u64) -> HostTime {
        let elapsed = i128::from(sim_ns.saturating_sub(self.sim_ns));
        HostTime(self.host_ns + (elapsed * (MILLION + i128::from(self.drift_ppm)) / MILLION) as u64)
    }

    /// Returns the earliest simulation time at which the clock reaches `time`, assuming no jump.
    pub(crate) fn sim_time_of(&self, time: HostTime) -> u64 {
        let elapsed = i128::from(time.0.saturating_sub(self.host_ns));
        let sim_elapsed = elapsed * MILLION / (MILLION + i128::from(self.drift_ppm)) + 1;
        self.sim_ns.saturating_add(u64::try_from(sim_elapsed).unwrap_or(u64::MAX))
    }

    /// Moves the clock forward by `by_ns` at simulation time `sim_ns`.
    pub(crate) fn jump(&mut self, sim_ns: u64, by_ns: u64) {
        *self = Self { sim_ns, host_ns: self.read(sim_ns).0 + by_ns, ..*self };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sim_time_of_rounds_up() {
        for drift_ppm in [-200, 0, 150] {
            let mut clock = HostClock::new(1_000_000, drift_ppm);
            clock.jump(5_000, 777);
            for time in [1_005_900, 2_000_001, 900_000_000_123] {
                assert!(clock.read(clock.sim_time_of(HostTime(time))) >= HostTime(time));
            }
        }
    }
}
