//! Measures the guest's memory and enforces its limit.
//!
//! Which pages are allocated depends on the host, so the primary decides and logs a [`MemoryEvent`] as an input.

use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

/// A resident size is reused for this multiple of the time that measuring it took.
const REUSE_FACTOR: u32 = 20;
/// A measurement that took less time than this is never reused.
const CHEAP_MEASUREMENT: Duration = Duration::from_millis(2);

/// A decision of the primary about memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MemoryEvent {
    /// Answers the library OS's request for a measurement.
    Measured {
        /// What counts against the limit.
        used_bytes: u64,
        /// The resident size of the requested address space.
        resident_bytes: u64,
    },
    /// Kills the processes of an address space.
    Kill { space: u32 },
    /// Stops the machine, because no single process can be killed.
    KillAll,
    /// Makes the library OS refuse new objects, or accept them again.
    Pressure { is_short: bool },
    /// Sets how much memory the mapped files of volumes may use.
    PagingLimit { bytes: u64 },
}

/// The process that the library OS would kill now.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Victim {
    pub space: u32,
    pub pid: u32,
    pub name: String,
    /// One of its threads is between two steps.
    pub is_running: bool,
}

/// Remembers expensive measurements, so that a program that polls its resident size does not slow the machine down.
#[derive(Debug, Default)]
pub struct ResidentSizeCache {
    /// The address space, its resident size, and when the entry expires.
    entries: Vec<(u32, u64, Instant)>,
}

impl ResidentSizeCache {
    pub fn get(&mut self, space: u32, now: Instant) -> Option<u64> {
        self.entries.retain(|&(.., expiry)| now < expiry);
        self.entries.iter().find(|entry| entry.0 == space).map(|entry| entry.1)
    }

    pub fn insert(&mut self, space: u32, bytes: u64, cost: Duration, now: Instant) {
        if cost >= CHEAP_MEASUREMENT {
            self.entries.push((space, bytes, now + cost * REUSE_FACTOR));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_expensive_measurements_are_reused() {
        let mut cache = ResidentSizeCache::default();
        let now = Instant::now();
        cache.insert(1, 10, CHEAP_MEASUREMENT / 2, now);
        cache.insert(2, 20, CHEAP_MEASUREMENT, now);
        assert_eq!((cache.get(1, now), cache.get(2, now)), (None, Some(20)));
        assert_eq!(cache.get(2, now + CHEAP_MEASUREMENT * REUSE_FACTOR), None);
    }
}
