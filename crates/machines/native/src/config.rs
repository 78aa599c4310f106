//! The serializable config of a native workload (a sandboxed Linux process), as stored in snapshots. It holds
//! everything needed to build the machine except the root image.

use pollux_libos::{LibosConfig, NicConfig, RootImage, VolumeConfig};
use pollux_machine::DiskLayout;
use pollux_types::SlotId;
use serde::{Deserialize, Serialize};

/// The virtual hardware of a machine.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Hardware {
    pub(crate) ram_bytes: u64,
    /// The encoded CPU description.
    pub(crate) cpu: Vec<u8>,
}

/// IPv4 address, prefix length and gateway.
type StaticAddress = ([u8; 4], u8, [u8; 4]);

/// The fields of [`LibosConfig`] except the root image, plus the hardware.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MachineConfig {
    args: Vec<Vec<u8>>,
    env: Vec<Vec<u8>>,
    directory: Vec<u8>,
    user: Vec<u8>,
    epoch_ns: u64,
    seed: [u8; 32],
    hostname: Vec<u8>,
    max_memory: u64,
    /// Slot, MAC address and optional static address.
    net: Option<(SlotId, [u8; 6], Option<StaticAddress>)>,
    is_terminal: bool,
    /// Slot, size and mount path of each volume.
    volumes: Vec<(SlotId, u64, Vec<u8>)>,
    hardware: Hardware,
    has_orbit_port: bool,
    log_bytes: u32,
}

impl MachineConfig {
    pub(crate) fn new(libos_config: &LibosConfig, hardware: &Hardware) -> Self {
        Self {
            args: libos_config.args.clone(),
            env: libos_config.env.clone(),
            directory: libos_config.working_dir.clone(),
            user: libos_config.user.clone(),
            epoch_ns: libos_config.epoch_ns,
            seed: libos_config.seed,
            hostname: libos_config.hostname.clone(),
            max_memory: libos_config.max_memory,
            net: libos_config.net.map(|nic| (nic.slot, nic.mac, nic.address)),
            is_terminal: libos_config.is_terminal,
            volumes: libos_config
                .volumes
                .iter()
                .map(|volume| (volume.slot, volume.bytes, volume.mount_path.clone()))
                .collect(),
            hardware: hardware.clone(),
            has_orbit_port: libos_config.has_orbit_port,
            log_bytes: libos_config.log_bytes,
        }
    }

    /// Recombines the config with its root image.
    pub(crate) fn into_parts(self, root: RootImage) -> (LibosConfig, Hardware) {
        let libos_config = LibosConfig {
            root,
            args: self.args,
            env: self.env,
            working_dir: self.directory,
            user: self.user,
            epoch_ns: self.epoch_ns,
            seed: self.seed,
            hostname: self.hostname,
            max_memory: self.max_memory,
            net: self.net.map(|(slot, mac, address)| NicConfig { slot, mac, address }),
            is_terminal: self.is_terminal,
            has_orbit_port: self.has_orbit_port,
            log_bytes: self.log_bytes,
            volumes: self
                .volumes
                .into_iter()
                .map(|(slot, bytes, mount_path)| VolumeConfig { slot, bytes, mount_path })
                .collect(),
        };
        (libos_config, self.hardware)
    }
}

/// Returns the disks of a machine's volumes.
pub(crate) fn disks(libos_config: &LibosConfig) -> Vec<DiskLayout> {
    let disk = |volume: &VolumeConfig| DiskLayout { slot: volume.slot, bytes: volume.bytes, read_only: false };
    libos_config.volumes.iter().map(disk).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    /// The encoding of the current version. Adding or removing a field requires a new version and new bytes
    /// here.
    const GOLDEN: &[u8] = &[
        2, 1, 97, 1, 98, 1, 3, 67, 61, 49, 2, 47, 100, 3, 101, 58, 102, 172, 2, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
        7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 1, 103, 128, 128, 64, 1, 1, 2, 2, 2, 2, 2, 2, 1, 10,
        0, 0, 2, 8, 10, 0, 0, 1, 1, 1, 3, 128, 32, 2, 47, 118, 128, 128, 64, 3, 99, 112, 117, 1, 9,
    ];

    #[test]
    fn machine_config_matches_its_golden_bytes() {
        let to_bytes = |to_bytes: &str| to_bytes.as_bytes().to_vec();
        let libos_config = LibosConfig {
            root: Arc::new([]),
            args: [to_bytes("a"), to_bytes("b")].into(),
            env: [to_bytes("C=1")].into(),
            working_dir: to_bytes("/d"),
            user: to_bytes("e:f"),
            epoch_ns: 300,
            seed: [7; 32],
            hostname: to_bytes("g"),
            max_memory: 1 << 20,
            net: Some(NicConfig { slot: 1, mac: [2; 6], address: Some(([10, 0, 0, 2], 8, [10, 0, 0, 1])) }),
            is_terminal: true,
            has_orbit_port: true,
            log_bytes: 9,
            volumes: [VolumeConfig { slot: 3, bytes: 4096, mount_path: to_bytes("/v") }].into(),
        };
        let hardware = Hardware { ram_bytes: 1 << 20, cpu: to_bytes("cpu") };
        let encoded = postcard::to_allocvec(&MachineConfig::new(&libos_config, &hardware)).expect("encode the config");
        assert_eq!(encoded, GOLDEN);
        let (decoded, decoded_hardware) = postcard::from_bytes::<MachineConfig>(GOLDEN)
            .expect("decode the config")
            .into_parts(libos_config.root.clone());
        assert_eq!((decoded_hardware, decoded.user, decoded.volumes.len()), (hardware, libos_config.user, 1));
    }
}
