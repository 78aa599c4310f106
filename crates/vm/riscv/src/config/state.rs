//! Snapshot format of the machine config.

use super::{Config, DeviceConfig, OnPanic, OnReset, RNG_SEED_BYTES};
use alloc::vec::Vec;
use pollux_persist::{Persist, state};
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
pub enum ExitActionV1 {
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
