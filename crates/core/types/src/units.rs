//! Newtypes for the logical clock (icount), log positions, failover numbers, guest addresses and virtual time.
//!
//! Invariant: virtual time is a function of icount. [`Clock`] implements that function in integer arithmetic, so every
//! host computes the same result.

use core::fmt;
use core::time::Duration;
use serde::{Deserialize, Serialize};

macro_rules! unit {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

unit! {
    /// The machine's logical clock: steps since reset, summed over all virtual CPUs. This is the machine's only source
    /// of time.
    ///
    /// In a VM, each attempted instruction is one step, whether it retires or traps; taking an interrupt is not a step.
    /// In a native workload, the steps are syscalls.
    Icount
}
unit! {
    /// Log sequence number. The first record of a generation's log has LSN 1; 0 means "none yet".
    Lsn
}
unit! {
    /// The workload's failover number, which increases at each primary election. The shared store grants each
    /// generation to one replica.
    Generation
}
unit! {
    /// A guest physical address.
    GuestAddr
}
unit! {
    /// Virtual time in nanoseconds since the machine's reset. Never runs backwards.
    VirtTime
}

impl Icount {
    /// Returns the icount `steps` later, saturating at `u64::MAX`.
    #[must_use]
    #[inline]
    pub const fn after(self, steps: u64) -> Self {
        Self(self.0.saturating_add(steps))
    }
    /// Returns the steps from `earlier` to `self`, or 0 if `earlier` is later.
    #[must_use]
    #[inline]
    pub const fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl VirtTime {
    /// Returns the time `duration` later, saturating.
    #[must_use]
    #[inline]
    pub const fn after(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(nanos(duration)))
    }
    /// Returns the time since `earlier`, or zero if `earlier` is later.
    #[must_use]
    #[inline]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// Returns `duration` in nanoseconds, as the formats store it. It saturates at 584 years.
#[must_use]
#[inline]
pub const fn nanos(duration: Duration) -> u64 {
    duration.as_secs().saturating_mul(1_000_000_000).saturating_add(duration.subsec_nanos() as u64)
}

impl Lsn {
    /// Returns the LSN of the following record.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl Generation {
    /// Returns the generation that a replica must win to take over.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// Nanoseconds of virtual time per step, as a 32.32 fixed-point number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ClockRate(pub u64);

impl Default for ClockRate {
    /// Ten nanoseconds per step: 100 million steps per second.
    fn default() -> Self {
        Self(10 << 32)
    }
}

/// Virtual time as a linear function of icount: `base + (icount - base_icount) * rate`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Clock {
    /// Icount of the last adjustment.
    pub base_icount: Icount,
    /// Virtual time at `base_icount`.
    pub base: VirtTime,
    pub rate: ClockRate,
}

impl Clock {
    /// Returns the virtual time at `icount`, or `base` if `icount` precedes `base_icount`.
    #[must_use]
    #[inline]
    pub const fn time_at(&self, icount: Icount) -> VirtTime {
        let ns = (icount.since(self.base_icount) as u128 * self.rate.0 as u128) >> 32;
        VirtTime(self.base.0.saturating_add(if ns > u64::MAX as u128 { u64::MAX } else { ns as u64 }))
    }

    /// Returns the first icount at which [`Clock::time_at`] reaches `time`, or `Icount(u64::MAX)` if it never does.
    #[must_use]
    pub const fn icount_reaching(&self, time: VirtTime) -> Icount {
        if time.0 <= self.base.0 {
            return self.base_icount;
        }
        if self.rate.0 == 0 {
            return Icount(u64::MAX);
        }
        let ns = (time.0 - self.base.0) as u128;
        let steps = (ns << 32).div_ceil(self.rate.0 as u128);
        if steps > u64::MAX as u128 { Icount(u64::MAX) } else { self.base_icount.after(steps as u64) }
    }

    /// Returns a clock that continues from `icount` with `time` and `rate`. A `time` in the past is raised to
    /// the current time, because virtual time is monotonic.
    #[must_use]
    pub fn adjusted(&self, icount: Icount, time: VirtTime, rate: ClockRate) -> Self {
        Self { base_icount: icount, base: time.max(self.time_at(icount)), rate }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn icount_reaching_is_exact() {
        for rate in [1u64, 3, 1 << 31, 10 << 32, (10 << 32) + 12345, 977 << 32] {
            let clock = Clock { base_icount: Icount(1000), base: VirtTime(77), rate: ClockRate(rate) };
            for ns in [78u64, 79, 100, 1_000, 123_456_789] {
                let at = clock.icount_reaching(VirtTime(ns));
                assert!(clock.time_at(at) >= VirtTime(ns), "rate {rate} ns {ns}");
                assert!(clock.time_at(Icount(at.0 - 1)) < VirtTime(ns), "rate {rate} ns {ns}");
            }
        }
    }

    #[test]
    fn adjustment_never_moves_time_backwards() {
        let clock = Clock::default();
        let now = clock.time_at(Icount(1_000_000));
        let adjusted = clock.adjusted(Icount(1_000_000), VirtTime(5), ClockRate(1));
        assert_eq!(adjusted.time_at(Icount(1_000_000)), now);
    }
}
