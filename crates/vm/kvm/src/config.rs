//! The machine config, and the guest's physical address map.

use pollux_persist::{Persist, state};
use pollux_types::SECTOR_BYTES;
use pollux_virtio::DeviceConfig;

/// Maximum number of vCPUs.
pub const MAX_VCPUS: u32 = 32;
/// Number of virtio-mmio slots.
pub const VIRTIO_SLOTS: usize = 8;
/// Maximum size of guest memory.
pub const MAX_RAM_BYTES: u64 = 256 << 30;

pub(crate) const PAGE: usize = pollux_types::PAGE_BYTES as usize;
/// RAM beyond this size continues at [`HIGH_RAM_BASE`]. The addresses in between belong to devices.
pub(crate) const LOW_RAM_END: u64 = 3 << 30;
pub(crate) const HIGH_RAM_BASE: u64 = 4 << 30;
pub(crate) const VIRTIO_BASE: u64 = 0xd000_0000;

/// The user-selected properties of a machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// RAM in bytes: a multiple of 2 MiB, at most [`MAX_RAM_BYTES`].
    pub ram_bytes: u64,
    /// From 1 to [`MAX_VCPUS`].
    pub vcpus: u32,
    /// Devices by slot, at most [`VIRTIO_SLOTS`]. Slot N is at `0xd000_0000 + N * 0x1000`, and has interrupt 16 + N.
    pub devices: Vec<DeviceConfig>,
    /// The time of the CMOS clock at the first boot, in nanoseconds since 1970.
    pub rtc_base_ns: u64,
    pub reboot: Reboot,
}

/// When the guest boots again in place. Otherwise the machine halts, after a panic with status 1.
///
/// A warm reset counts as a panic. Linux requests one with `reboot=panic_warm`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reboot {
    pub after_reset: bool,
    pub after_panic: bool,
}

impl Reboot {
    pub(crate) const NEVER: Self = Self { after_reset: false, after_panic: false };
}

impl Persist for Reboot {
    type State = u8;

    fn save(&self) -> u8 {
        u8::from(self.after_reset) | u8::from(self.after_panic) << 1
    }

    fn from_state(bits: u8) -> Self {
        Self { after_reset: bits & 1 != 0, after_panic: bits & 2 != 0 }
    }
}

state!(
    /// Version 1.
    ConfigV1 of Config { ram_bytes: u64, vcpus: u32, devices: Vec<DeviceConfig>, rtc_base_ns: u64, reboot: Reboot }
);

impl Config {
    pub(crate) fn validate(&self) -> Result<(), String> {
        if !(1..=MAX_RAM_BYTES).contains(&self.ram_bytes) || !self.ram_bytes.is_multiple_of(2 << 20) {
            return Err(format!("memory must be a multiple of 2 MiB, and at most {} GiB", MAX_RAM_BYTES >> 30));
        }
        if !(1..=MAX_VCPUS).contains(&self.vcpus) {
            return Err(format!("the number of CPUs must be from 1 to {MAX_VCPUS}"));
        }
        if self.devices.len() > VIRTIO_SLOTS {
            return Err(format!("a VM has at most {VIRTIO_SLOTS} virtio devices"));
        }
        self.devices.iter().try_for_each(|device| match device {
            DeviceConfig::Block { bytes, .. } if !bytes.is_multiple_of(SECTOR_BYTES) => {
                Err(format!("the size of a disk must be a multiple of {SECTOR_BYTES} bytes"))
            }
            DeviceConfig::PowerButton | DeviceConfig::OrbitPort => Err(format!("{device:?} needs a RISC-V VM")),
            _ => Ok(()),
        })
    }

    pub(crate) fn device(&self, slot: usize) -> &DeviceConfig {
        self.devices.get(slot).unwrap_or(&DeviceConfig::Empty)
    }

    /// Returns the address after the last byte of RAM.
    pub(crate) fn ram_end(&self) -> u64 {
        address_of(self.ram_bytes - 1) + 1
    }
}

/// Converts an offset in RAM to a guest physical address.
pub(crate) fn address_of(offset: u64) -> u64 {
    if offset < LOW_RAM_END { offset } else { offset - LOW_RAM_END + HIGH_RAM_BASE }
}

/// Returns the offset and the length of each contiguous region of RAM.
pub(crate) fn ram_regions(ram_bytes: u64) -> impl Iterator<Item = (u64, u64)> {
    let low = ram_bytes.min(LOW_RAM_END);
    [(0, low), (low, ram_bytes - low)].into_iter().filter(|(_, len)| *len > 0)
}
