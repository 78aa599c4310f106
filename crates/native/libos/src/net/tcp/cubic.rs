//! CUBIC congestion control, in integers. Windows are in bytes.
//!
//! Source: RFC 9438; RFC 6928 for the initial window; RFC 2861 for idle connections.

use crate::net::ip::MILLISECOND;
use serde::{Deserialize, Serialize};

const INITIAL_SEGMENTS: u64 = 10;
const MAX_WINDOW: u64 = 8 << 20;
/// The inverse of C = 0.4 segments per cubic second, in cubic milliseconds per segment.
const INVERSE_C: u64 = 2_500_000_000;
/// Keeps the cube within 64 bits. The window is at its limit long before.
const MAX_DISTANCE_MS: u64 = 100_000;

/// A period of congestion avoidance.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Epoch {
    start: u64,
    /// When, after the start, the curve reaches `plateau` (K).
    plateau_ms: u64,
    plateau: u64,
    /// The window that Reno would have (W_est).
    reno_window: u64,
    /// The remainders of the divisions, so that small acknowledgements add up.
    reno_remainder: u64,
    remainder: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Cubic {
    pub(super) window: u64,
    pub(super) threshold: u64,
    /// The window at the last loss (W_max).
    last_max: u64,
    epoch: Option<Epoch>,
}

fn cube_root(value: u64) -> u64 {
    (0..21).rev().fold(0, |root: u64, bit| Some(root | 1 << bit).filter(|next| next.pow(3) <= value).unwrap_or(root))
}

impl Cubic {
    pub(super) fn new(mss: u64) -> Self {
        Self { window: INITIAL_SEGMENTS * mss, threshold: u64::MAX, last_max: 0, epoch: None }
    }

    /// Grows the window for bytes that were delivered while it limited the sender.
    pub(super) fn grow(&mut self, now: u64, bytes: u64, rtt: u64, mss: u64) {
        let slow_start = bytes.min(self.threshold.saturating_sub(self.window));
        self.window = (self.window + slow_start).min(MAX_WINDOW);
        let window = self.window;
        let bytes = bytes - slow_start;
        if bytes == 0 {
            return;
        }
        let epoch = self.epoch.get_or_insert_with(|| Epoch {
            start: now,
            plateau_ms: cube_root(self.last_max.saturating_sub(window) * INVERSE_C / mss),
            plateau: self.last_max.max(window),
            reno_window: window,
            reno_remainder: 0,
            remainder: 0,
        });
        let time_ms = (now - epoch.start).saturating_add(rtt) / MILLISECOND;
        let distance = time_ms.abs_diff(epoch.plateau_ms).min(MAX_DISTANCE_MS).pow(3) * mss / INVERSE_C;
        let curve =
            if time_ms < epoch.plateau_ms { epoch.plateau.saturating_sub(distance) } else { epoch.plateau + distance };
        let target = curve.clamp(window, window + window / 2);
        let growth = (target - window) * bytes + epoch.remainder;
        // 9/17 is 3 (1 - beta) / (1 + beta).
        let reno_step = if epoch.reno_window < self.last_max { mss * 9 / 17 } else { mss };
        let reno_growth = reno_step * bytes + epoch.reno_remainder;
        epoch.remainder = growth % window;
        epoch.reno_remainder = reno_growth % window;
        epoch.reno_window += reno_growth / window;
        self.window = (window + growth / window).min(target).max(epoch.reno_window).min(MAX_WINDOW);
    }

    /// Stops the curve while the application, not the window, limits the sender.
    pub(super) fn pause(&mut self) {
        self.epoch = None;
    }

    /// Reduces the window after a loss, to beta = 0.7.
    pub(super) fn reduce(&mut self, mss: u64) {
        // A flow whose window shrinks leaves more room for others (fast convergence).
        self.last_max = if self.window < self.last_max { self.window * 17 / 20 } else { self.window };
        self.threshold = (self.window * 7 / 10).max(2 * mss);
        self.window = self.threshold;
        self.epoch = None;
    }

    /// Halves the window for each of `timeouts` that the connection was idle, down to the initial window.
    pub(super) fn decay(&mut self, timeouts: u64, mss: u64) {
        self.threshold = self.threshold.max(self.window * 3 / 4);
        self.window = (self.window >> timeouts.min(32)).max(self.window.min(INITIAL_SEGMENTS * mss));
        self.epoch = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With W_max = 1,000 segments, K is the cube root of 300 / 0.4, or 9.09 s.
    #[test]
    fn window_follows_the_cubic_curve() {
        let mss = 1000;
        let rtt = 100 * MILLISECOND;
        let mut cubic = Cubic { window: 1000 * mss, ..Cubic::new(mss) };
        cubic.reduce(mss);
        for round in 0..150 {
            for _ in 0..cubic.window / mss {
                cubic.grow(round * rtt, mss, rtt, mss);
            }
            let expected = 1000.0 + 0.4 * (round as f64 / 10.0 - 9.086).powi(3);
            assert!(((cubic.window / mss) as f64 - expected).abs() < 10.0, "round {round}: {cubic:?}");
        }
    }
}
