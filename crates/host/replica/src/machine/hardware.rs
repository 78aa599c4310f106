//! The memory, CPUs and devices of a VM of either architecture.

use super::interface::snapshot_mismatch;
use anyhow::{Result, ensure};
use pollux_api::Spec;
use pollux_api::spec::VmSpec;
use pollux_riscv::DeviceConfig;
use pollux_types::SlotId;
use std::path::Path;

/// What a snapshot and its specification must agree on.
pub(super) struct Hardware {
    pub(super) ram_bytes: u64,
    pub(super) cpus: u32,
    /// In slot order.
    pub(super) devices: Vec<DeviceConfig>,
}

impl Hardware {
    pub(super) fn new(vm: &VmSpec, spec: &Spec, disk_bytes: &[u64]) -> Self {
        let disks = vm.disks.iter().zip(disk_bytes).enumerate().map(|(slot, (disk, bytes))| {
            let serial = disk.serial.clone().unwrap_or_else(|| format!("pollux{slot}"));
            DeviceConfig::Block { bytes: *bytes, read_only: disk.readonly, serial }
        });
        let nets =
            spec.nets.iter().enumerate().map(|(index, net)| DeviceConfig::Net { mac: net.mac(&spec.name, index) });
        let other_devices = [vm.rng.then_some(DeviceConfig::Rng), vm.orbit.then_some(DeviceConfig::OrbitPort)];
        let devices = disks.chain(nets).chain(other_devices.into_iter().flatten()).collect();
        Self { ram_bytes: spec.memory_bytes(), cpus: vm.cpus, devices }
    }

    /// Fails if `found`, the hardware of the snapshot at `path`, is different.
    pub(super) fn check_snapshot(&self, found: &Self, path: &Path, spec: &Spec) -> Result<()> {
        let devices = |config: &Self| {
            let describe = |device: &DeviceConfig| match device {
                DeviceConfig::Block { bytes, read_only, .. } => {
                    format!("disk of {bytes} bytes, readonly = {read_only}")
                }
                DeviceConfig::Net { .. } => "net".into(),
                other => format!("{other:?}").to_lowercase(),
            };
            config.devices.iter().map(describe).collect::<Vec<_>>()
        };
        let mismatch = |description, found: &dyn std::fmt::Debug| snapshot_mismatch(path, description, found);
        ensure!(
            spec.memory.is_none() || found.ram_bytes == self.ram_bytes,
            mismatch("memory in bytes is", &found.ram_bytes)
        );
        ensure!(found.cpus == self.cpus, mismatch("number of CPUs is", &found.cpus));
        ensure!(devices(found) == devices(self), mismatch("devices are", &devices(found)));
        Ok(())
    }
}

/// Returns the slot and MAC address of each NIC.
pub(super) fn nics(devices: &[DeviceConfig]) -> Vec<(SlotId, [u8; 6])> {
    let nic = |(slot, device): (SlotId, &DeviceConfig)| match device {
        DeviceConfig::Net { mac } => Some((slot, *mac)),
        _ => None,
    };
    (0..=SlotId::MAX).zip(devices).filter_map(nic).collect()
}
