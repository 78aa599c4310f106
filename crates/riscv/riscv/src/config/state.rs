//! Snapshot format of the machine config.

use super::{Config, DeviceConfig, OnPanic, OnReset, RNG_SEED_BYTES};
use crate::state::{Persist, state};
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

/// Implements `Persist` for the given type, `OnReset` or `OnPanic`.
macro_rules! impl_persist_for_exit_action {
    ($ty:ident) => {
        impl Persist for $ty {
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

impl_persist_for_exit_action!(OnReset);
impl_persist_for_exit_action!(OnPanic);

/// Device config, version 1. `Button` is the power button. `Orbit` is the virtio port through which guest programs run
/// functions in a forked copy of the VM.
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

impl Persist for DeviceConfig {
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
            Self::PowerButton => DeviceV1::Button,
            Self::OrbitPort => DeviceV1::Orbit,
        }
    }

    fn from_state(state: DeviceV1) -> Self {
        match state {
            DeviceV1::Empty => Self::Empty,
            DeviceV1::Block { bytes, read_only, serial } => Self::Block { bytes, read_only, serial },
            DeviceV1::Net { mac } => Self::Net { mac },
            DeviceV1::Console => Self::Console,
            DeviceV1::Rng => Self::Rng,
            DeviceV1::Button => Self::PowerButton,
            DeviceV1::Orbit => Self::OrbitPort,
        }
    }
}
