//! The median and the range of repeated measurements.

use crate::bench::results::median;
use std::fmt;

/// Shown as `0.93 (0.88–1.02)`.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Spread {
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

impl Spread {
    /// All fields are NaN if there is no value.
    pub fn of(values: &[f64]) -> Self {
        let extreme = |choose| values.iter().copied().reduce(choose).unwrap_or(f64::NAN);
        Self {
            median: median(values).unwrap_or(f64::NAN),
            min: extreme(f64::min as fn(_, _) -> _),
            max: extreme(f64::max),
        }
    }

    /// Converts a ratio of speeds to one of times.
    pub fn inverse(self) -> Self {
        Self { median: 1.0 / self.median, min: 1.0 / self.max, max: 1.0 / self.min }
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.2} ({:.2}–{:.2})", self.median, self.min, self.max)
    }
}
