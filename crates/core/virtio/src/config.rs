//! The config of a device, and its snapshot format.

use alloc::string::String;
use pollux_persist::Persist;
use serde::{Deserialize, Serialize};

/// The device in a virtio-mmio slot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DeviceConfig {
    /// No device (device ID 0).
    Empty,
    /// A disk.
    Block {
        /// Size in bytes, a multiple of 512.
        bytes: u64,
        /// Whether the disk rejects writes.
        read_only: bool,
        /// Serial number, at most 20 bytes of ASCII (VIRTIO_BLK_T_GET_ID).
        serial: String,
    },
    /// A NIC.
    Net {
        /// MAC address.
        mac: [u8; 6],
    },
    /// A console.
    Console,
    /// A source of entropy.
    Rng,
    /// The power button. The RISC-V board has exactly one, after the configurable slots.
    PowerButton,
    /// A virtio port through which guest programs run functions ("orbits") in a forked copy of the VM.
    OrbitPort,
}

/// Device config, version 1. `Button` is the power button. `Orbit` is the virtio port through which guest programs run
/// functions in a forked copy of the VM.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DeviceV1 {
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
