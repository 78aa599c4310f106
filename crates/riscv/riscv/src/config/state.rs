//! Snapshot format of the machine config.

use super::{Config, DeviceConfig, OnPanic, OnReset, RNG_SEED_BYTES};
use crate::state::{Saved, state};
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

state!(
    /// Version 2. In version 1 a guest reset always halted the machine.
    ConfigV2 of Config {
        ram_bytes: u64,
        harts: u32,
        devices: Vec<DeviceConfig>,
        rtc_base_ns: u64,
        rng_seed: [u8; RNG_SEED_BYTES],
        on_reset: OnReset,
        on_panic: OnPanic,
    }
);

/// Action on reset or panic, version 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ExitActionV1 {
    Stop,
    Restart,
}

/// Implements `Saved` for `OnReset` or `OnPanic`.
macro_rules! end {
    ($live:ident) => {
        impl Saved for $live {
            type State = ExitActionV1;

            fn save(&self) -> ExitActionV1 {
                match self {
                    Self::Stop => ExitActionV1::Stop,
                    Self::Restart => ExitActionV1::Restart,
                }
            }

            fn from_state(state: ExitActionV1) -> Self {
                match state {
                    ExitActionV1::Stop => Self::Stop,
                    ExitActionV1::Restart => Self::Restart,
                }
            }
        }
    };
}

end!(OnReset);
end!(OnPanic);

/// Device config, version 1.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum DeviceV1 {
    Empty,
    Block { bytes: u64, read_only: bool, serial: String },
    Net { mac: [u8; 6] },
    Console,
    Rng,
    Button,
    Orbit,
}

impl Saved for DeviceConfig {
    type State = DeviceV1;

    fn save(&self) -> DeviceV1 {
        match self {
            Self::Empty => DeviceV1::Empty,
            Self::Block { bytes, read_only, serial } => {
                DeviceV1::Block { bytes: *bytes, read_only: *read_only, serial: serial.clone() }
            }
            Self::Net { mac } => DeviceV1::Net { mac: *mac },
            Self::Console => DeviceV1::Console,
            Self::Rng => DeviceV1::Rng,
            Self::Button => DeviceV1::Button,
            Self::Orbit => DeviceV1::Orbit,
        }
    }

    fn from_state(state: DeviceV1) -> Self {
        match state {
            DeviceV1::Empty => Self::Empty,
            DeviceV1::Block { bytes, read_only, serial } => Self::Block { bytes, read_only, serial },
            DeviceV1::Net { mac } => Self::Net { mac },
            DeviceV1::Console => Self::Console,
            DeviceV1::Rng => Self::Rng,
            DeviceV1::Button => Self::Button,
            DeviceV1::Orbit => Self::Orbit,
        }
    }
}
