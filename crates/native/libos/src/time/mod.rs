//! Clocks and timers.

pub(crate) mod clock;
pub(crate) mod timer;
