//! A process's execution domain and the flags that emulate older systems.
//!
//! Source: personality(2). The values are those of `linux/personality.h`, which `linux-raw-sys` lacks.

use crate::abi::{KERNEL_RELEASE, MACHINE};
use serde::{Deserialize, Serialize};

const DOMAIN_MASK: u32 = 0xff;
const PER_LINUX32: u32 = 8;
const UNAME26: u32 = 0x2_0000;
const STICKY_TIMEOUTS: u32 = 0x400_0000;
/// The other flags have no effect on a 64-bit program whose addresses are never random.
const UNSUPPORTED: [(u32, &str); 2] = [(0x20_0000, "ADDR_COMPAT_LAYOUT"), (0x40_0000, "READ_IMPLIES_EXEC")];
/// Linux reports its version X.Y as 2.6.(60 + Y).
const UNAME26_RELEASE: &str = "2.6.61-pollux";

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Personality(u32);

impl Personality {
    /// Fails with the name of an unsupported flag.
    pub(crate) fn new(bits: u32) -> Result<Self, &'static str> {
        UNSUPPORTED.iter().find(|(flag, _)| bits & flag != 0).map_or(Ok(Self(bits)), |(_, name)| Err(name))
    }

    pub(crate) fn bits(self) -> u32 {
        self.0
    }

    /// Returns whether `select` and `ppoll` leave their timeout argument unchanged.
    pub(crate) fn has_sticky_timeouts(self) -> bool {
        self.0 & STICKY_TIMEOUTS != 0
    }

    /// `uname -r`.
    pub(crate) fn release(self) -> &'static str {
        if self.0 & UNAME26 == 0 { KERNEL_RELEASE } else { UNAME26_RELEASE }
    }

    /// `uname -m`.
    pub(crate) fn machine(self) -> &'static str {
        if self.0 & DOMAIN_MASK == PER_LINUX32 { "i686" } else { MACHINE }
    }
}
