//! The machine config: all that a native machine is built from, except its root image, in the form that snapshots store.

use pollux_libos::{Card, Image, Setup, Volume};
use pollux_machine::DiskPart;
use pollux_types::SlotId;
use serde::{Deserialize, Serialize};

/// What a machine is made of besides what its programs see.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Hardware {
    /// Memory.
    pub(crate) ram_bytes: u64,
    /// What else the machine wants to know again: the CPU that it shows, say.
    pub(crate) more: Vec<u8>,
}

/// An address, the length of its prefix, the gateway.
type Address = ([u8; 4], u8, [u8; 4]);

/// All of [`Setup`] but the root image, and the hardware.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MachineConfig {
    args: Vec<Vec<u8>>,
    env: Vec<Vec<u8>>,
    folder: Vec<u8>,
    user: Vec<u8>,
    epoch_ns: u64,
    seed: [u8; 32],
    hostname: Vec<u8>,
    memory_max: u64,
    /// Slot, MAC, and the address if it is fixed.
    net: Option<(SlotId, [u8; 6], Option<Address>)>,
    is_terminal: bool,
    /// Slot, size and place of each.
    volumes: Vec<(SlotId, u64, Vec<u8>)>,
    hardware: Hardware,
}

impl MachineConfig {
    /// What is to be written of a machine.
    pub(crate) fn of(setup: &Setup, hardware: &Hardware) -> Self {
        Self {
            args: setup.args.clone(),
            env: setup.env.clone(),
            folder: setup.folder.clone(),
            user: setup.user.clone(),
            epoch_ns: setup.epoch_ns,
            seed: setup.seed,
            hostname: setup.hostname.clone(),
            memory_max: setup.memory_max,
            net: setup.net.map(|card| (card.slot, card.mac, card.address)),
            is_terminal: setup.is_terminal,
            volumes: setup
                .volumes
                .iter()
                .map(|volume| (volume.slot, volume.bytes, volume.at.clone()))
                .collect(),
            hardware: hardware.clone(),
        }
    }

    /// What it says, with the root image that it was for.
    pub(crate) fn parts(self, root: Image) -> (Setup, Hardware) {
        let setup = Setup {
            root,
            args: self.args,
            env: self.env,
            folder: self.folder,
            user: self.user,
            epoch_ns: self.epoch_ns,
            seed: self.seed,
            hostname: self.hostname,
            memory_max: self.memory_max,
            net: self.net.map(|(slot, mac, address)| Card { slot, mac, address }),
            is_terminal: self.is_terminal,
            volumes: self.volumes.into_iter().map(|(slot, bytes, at)| Volume { slot, bytes, at }).collect(),
        };
        (setup, self.hardware)
    }
}

/// The disks of a machine's volumes.
pub(crate) fn disks(setup: &Setup) -> Vec<DiskPart> {
    let disk = |volume: &Volume| DiskPart { slot: volume.slot, bytes: volume.bytes, read_only: false };
    setup.volumes.iter().map(disk).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    /// A config of this version, as it has been written since there is one. A field that comes or goes needs a new version,
    /// and new bytes here.
    const GOLDEN: &[u8] = &[
        2, 1, 97, 1, 98, 1, 3, 67, 61, 49, 2, 47, 100, 3, 101, 58, 102, 172, 2, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
        7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 1, 103, 128, 128, 64, 1, 1, 2, 2,
        2, 2, 2, 2, 1, 10, 0, 0, 2, 8, 10, 0, 0, 1, 1, 1, 3, 128, 32, 2, 47, 118, 128, 128, 64, 3, 99, 112,
        117,
    ];

    #[test]
    fn machine_config_matches_its_golden_bytes() {
        let text = |text: &str| text.as_bytes().to_vec();
        let setup = Setup {
            root: Arc::new([]),
            args: [text("a"), text("b")].into(),
            env: [text("C=1")].into(),
            folder: text("/d"),
            user: text("e:f"),
            epoch_ns: 300,
            seed: [7; 32],
            hostname: text("g"),
            memory_max: 1 << 20,
            net: Some(Card { slot: 1, mac: [2; 6], address: Some(([10, 0, 0, 2], 8, [10, 0, 0, 1])) }),
            is_terminal: true,
            volumes: [Volume { slot: 3, bytes: 4096, at: text("/v") }].into(),
        };
        let hardware = Hardware { ram_bytes: 1 << 20, more: text("cpu") };
        let written = postcard::to_allocvec(&MachineConfig::of(&setup, &hardware)).expect("it fits");
        assert_eq!(written, GOLDEN);
        let (read, again) =
            postcard::from_bytes::<MachineConfig>(GOLDEN).expect("it is one").parts(setup.root.clone());
        assert_eq!((again, read.user, read.volumes.len()), (hardware, setup.user, 1));
    }
}
