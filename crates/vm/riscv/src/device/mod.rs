//! Register-level device models. They hold no host resources: they only emit `Output` and receive `Input`.

pub mod clint;
pub mod finisher;
pub mod plic;
pub mod rtc;
pub mod uart;
