//! Access to RAM for the virtio devices. No hart runs during such an access, so no fence is needed.

use super::{BadAddress, Ram};
use alloc::vec::Vec;
use pollux_types::GuestAddr;
use pollux_virtio::GuestMemory;

impl GuestMemory for Ram {
    fn contains(&self, addr: GuestAddr, len: u64) -> bool {
        self.slice(addr, len).is_some()
    }

    fn read(&self, addr: GuestAddr, to: &mut [u8]) -> Result<(), BadAddress> {
        Ram::read(self, addr, to)
    }

    fn append(&self, addr: GuestAddr, len: u64, to: &mut Vec<u8>) -> Result<(), BadAddress> {
        to.extend_from_slice(self.slice(addr, len).ok_or(BadAddress { addr: addr.0, len })?);
        Ok(())
    }

    fn write(&mut self, addr: GuestAddr, from: &[u8]) -> Result<(), BadAddress> {
        Ram::write(self, addr, from)
    }

    fn fence(&self) {}

    fn charge_device_work(&mut self, bytes: u64) {
        Ram::charge_device_work(self, bytes);
    }
}
