//! How fast a new backup may be sent its disks and its machine, which have one bound together; and how fast it is.
//!
//! Not here: who waits (`recruit`).

use std::time::{Duration, Instant};

/// What was not used in this time is not saved up.
const BURST: Duration = Duration::from_millis(20);
/// How often the speed is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How much of the speed each look replaces: what was seconds ago does not count any more.
const NEWEST: f64 = 0.1;

/// A bound of bytes a second; none lets everything through.
#[derive(Debug)]
pub(crate) struct Pace {
    bytes_per_s_max: Option<u64>,
    /// When the bytes that were let through have had their time.
    free_at: Instant,
    /// Since when bytes are counted that the speed does not know of, and how many they are.
    uncounted: (Instant, u64),
    speed: Option<f64>,
}

impl Pace {
    pub(crate) fn new(now: Instant, bytes_per_s_max: Option<u64>) -> Self {
        Self { bytes_per_s_max, free_at: now, uncounted: (now, 0), speed: None }
    }

    /// How long the next bytes have to wait.
    pub(crate) fn wait(&self, now: Instant) -> Option<Duration> {
        self.free_at.checked_duration_since(now).filter(|wait| !wait.is_zero())
    }

    /// Bytes a second lately, whenever it is time to look.
    pub(crate) fn look(&mut self, now: Instant) -> Option<u64> {
        let (since, bytes) = self.uncounted;
        let seconds = now.saturating_duration_since(since);
        if seconds < LOOK_EVERY {
            return None;
        }
        let newest = bytes as f64 / seconds.as_secs_f64();
        let speed = self.speed.map_or(newest, |speed| speed + NEWEST * (newest - speed));
        (self.speed, self.uncounted) = (Some(speed), (now, 0));
        Some(speed as u64)
    }

    pub(crate) fn count(&mut self, now: Instant, bytes: usize) {
        self.uncounted.1 += bytes as u64;
        if let Some(bytes_per_s) = self.bytes_per_s_max {
            let took = Duration::from_secs_f64(bytes as f64 / bytes_per_s.max(1) as f64);
            self.free_at = self.free_at.max(now.checked_sub(BURST).unwrap_or(now)) + took;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_bytes_pass_than_are_allowed_and_none_are_saved_up() {
        let begun = Instant::now();
        let (mut now, mut limit, mut sent) = (begun, Pace::new(begun, Some(1_000_000)), 0);
        while now < begun + Duration::from_secs(10) {
            match limit.wait(now) {
                Some(wait) => now += wait,
                None => {
                    limit.count(now, 65_536);
                    sent += 65_536;
                }
            }
        }
        assert!((9_900_000..=10_100_000).contains(&sent), "{sent}");
        now += Duration::from_secs(100);
        limit.count(now, 1_000_000);
        assert!(limit.wait(now).is_some_and(|wait| wait > Duration::from_millis(900)));
        let mut free = Pace::new(now, None);
        free.count(now, 1 << 40);
        assert_eq!(free.wait(now), None);
    }

    #[test]
    fn the_speed_is_that_of_the_last_seconds() {
        let begun = Instant::now();
        let (mut pace, mut speed) = (Pace::new(begun, None), None);
        for tick in 1..=200 {
            let now = begun + LOOK_EVERY * tick;
            pace.count(now, if tick <= 100 { 100_000 } else { 1_000_000 });
            speed = pace.look(now);
            assert_eq!(pace.look(now), None, "it is not time yet");
            assert!(tick > 100 || speed == Some(1_000_000), "{speed:?}");
        }
        assert!(speed.is_some_and(|speed| (9_900_000..=10_000_000).contains(&speed)), "{speed:?}");
    }
}
