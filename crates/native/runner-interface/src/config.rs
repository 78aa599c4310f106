//! The serializable config of a native workload (a sandboxed Linux process), as stored in snapshots. It holds
//! everything needed to build the machine except the root image.

use pollux_libos::container::ContainerConfig;
use pollux_libos::{LibosConfig, NicConfig, ResolverConfig, RootImage, VolumeConfig};
use pollux_machine::DiskLayout;
use pollux_types::SlotId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The virtual hardware of a machine.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Hardware {
    pub ram_bytes: u64,
    /// The encoded CPU description.
    pub cpu: Vec<u8>,
}

/// IPv4 address, prefix length and gateway.
type StaticAddress = ([u8; 4], u8, [u8; 4]);

/// The fields of [`LibosConfig`] except the root image, plus the hardware.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MachineConfig {
    containers: Vec<ContainerConfig>,
    epoch_ns: u64,
    seed: [u8; 32],
    hostname: Vec<u8>,
    max_memory: u64,
    cpus: u32,
    /// Slot, MAC address and optional static address.
    net: Option<(SlotId, [u8; 6], Option<StaticAddress>)>,
    resolver: ResolverConfig,
    sysctls: BTreeMap<String, String>,
    volumes: Vec<VolumeConfig>,
    hardware: Hardware,
    has_orbit_port: bool,
    log_bytes: u32,
    no_code_patches: bool,
}

impl MachineConfig {
    pub fn new(libos_config: &LibosConfig, hardware: &Hardware) -> Self {
        Self {
            containers: libos_config.containers.clone(),
            epoch_ns: libos_config.epoch_ns,
            seed: libos_config.seed,
            hostname: libos_config.hostname.clone(),
            max_memory: libos_config.max_memory,
            cpus: libos_config.cpus,
            net: libos_config.net.map(|nic| (nic.slot, nic.mac, nic.address)),
            resolver: libos_config.resolver.clone(),
            sysctls: libos_config.sysctls.clone(),
            volumes: libos_config.volumes.clone(),
            hardware: hardware.clone(),
            has_orbit_port: libos_config.has_orbit_port,
            log_bytes: libos_config.log_bytes,
            no_code_patches: libos_config.no_code_patches,
        }
    }

    /// Recombines the config with its root image.
    pub fn into_parts(self, root: RootImage) -> (LibosConfig, Hardware) {
        let libos_config = LibosConfig {
            root,
            containers: self.containers,
            epoch_ns: self.epoch_ns,
            seed: self.seed,
            hostname: self.hostname,
            max_memory: self.max_memory,
            cpus: self.cpus,
            net: self.net.map(|(slot, mac, address)| NicConfig { slot, mac, address }),
            resolver: self.resolver,
            sysctls: self.sysctls,
            has_orbit_port: self.has_orbit_port,
            log_bytes: self.log_bytes,
            no_code_patches: self.no_code_patches,
            volumes: self.volumes,
        };
        (libos_config, self.hardware)
    }
}

/// Returns the disks of a machine's volumes.
pub fn disks(libos_config: &LibosConfig) -> Vec<DiskLayout> {
    let disk = |volume: &VolumeConfig| DiskLayout { slot: volume.slot, bytes: volume.bytes, read_only: false };
    libos_config.volumes.iter().map(disk).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    /// The golden file of the runner's messages has the encoding of this sample.
    #[test]
    fn machine_config_keeps_every_field() {
        let (sample, rest) = postcard::take_from_bytes::<MachineConfig>(&[1; 1024]).expect("decode the sample");
        let (libos_config, hardware) = sample.into_parts(Arc::new([]));
        let encoded = postcard::to_allocvec(&MachineConfig::new(&libos_config, &hardware)).expect("encode the config");
        assert_eq!(encoded, vec![1; 1024 - rest.len()]);
    }
}
