//! The structures of `linux/time.h`.

use super::{Errno, abi_structs};
use linux_raw_sys::general;

pub(crate) const NS_PER_SECOND: u64 = 1_000_000_000;
/// The length of a clock tick in `times` and `/proc` (`USER_HZ` is 100).
pub(crate) const NS_PER_TICK: u64 = 10_000_000;

abi_structs! {
    struct Timespec = general::timespec {
        seconds: i64,
        nanoseconds: i64,
    }

    struct Timeval = general::timeval {
        seconds: i64,
        microseconds: i64,
    }
}

impl Timespec {
    #[inline]
    pub(crate) fn from_ns(ns: u64) -> Self {
        Self { seconds: (ns / NS_PER_SECOND) as i64, nanoseconds: (ns % NS_PER_SECOND) as i64 }
    }

    /// Saturates at `u64::MAX`. Fails with `EINVAL` if a field is negative or the fraction is a second or more.
    pub(crate) fn to_ns(self) -> Result<u64, Errno> {
        match (u64::try_from(self.seconds), u64::try_from(self.nanoseconds)) {
            (Ok(seconds), Ok(ns @ ..NS_PER_SECOND)) => Ok(seconds.saturating_mul(NS_PER_SECOND).saturating_add(ns)),
            _ => Err(Errno::EINVAL),
        }
    }
}

impl Timeval {
    #[inline]
    pub(crate) fn from_ns(ns: u64) -> Self {
        Self { seconds: (ns / NS_PER_SECOND) as i64, microseconds: (ns % NS_PER_SECOND / 1000) as i64 }
    }

    /// Like [`Timespec::to_ns`].
    pub(crate) fn to_ns(self) -> Result<u64, Errno> {
        Timespec { seconds: self.seconds, nanoseconds: self.microseconds.saturating_mul(1000) }.to_ns()
    }
}
