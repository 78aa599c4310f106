//! Snapshot format of the device model in a slot.

use super::Chip;
use super::blk::state::BlkV1;
use super::button::state::ButtonV1;
use super::console::state::ConsoleV1;
use super::net::state::NetV1;
use super::port::state::PortV1;
use super::rng::state::RngV1;
use pollux_persist::Persist;
use serde::{Deserialize, Serialize};

/// The device model in a virtio slot. Version 2 adds the power button.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ChipV2 {
    Empty,
    Blk(BlkV1),
    Net(NetV1),
    Console(ConsoleV1),
    Rng(RngV1),
    Button(ButtonV1),
    Port(PortV1),
}

impl Persist for Chip {
    type State = ChipV2;

    fn save(&self) -> ChipV2 {
        match self {
            Self::Empty => ChipV2::Empty,
            Self::Blk(device) => ChipV2::Blk(device.save()),
            Self::Net(device) => ChipV2::Net(device.save()),
            Self::Console(device) => ChipV2::Console(device.save()),
            Self::Rng(device) => ChipV2::Rng(device.save()),
            Self::Button(device) => ChipV2::Button(device.save()),
            Self::Port(device) => ChipV2::Port(device.save()),
        }
    }

    fn from_state(state: ChipV2) -> Self {
        match state {
            ChipV2::Empty => Self::Empty,
            ChipV2::Blk(device) => Self::Blk(Persist::from_state(device)),
            ChipV2::Net(device) => Self::Net(Persist::from_state(device)),
            ChipV2::Console(device) => Self::Console(Persist::from_state(device)),
            ChipV2::Rng(device) => Self::Rng(Persist::from_state(device)),
            ChipV2::Button(device) => Self::Button(Persist::from_state(device)),
            ChipV2::Port(device) => Self::Port(Persist::from_state(device)),
        }
    }
}
