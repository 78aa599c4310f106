//! The devices' access to guest memory.
//!
//! Invariant: a device never borrows guest memory. It copies a value once, and then checks and uses the copy, because
//! a vCPU may change the original at any time.

use alloc::vec::Vec;
use pollux_types::GuestAddr;

/// An address range is not entirely in RAM.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{len} bytes at guest physical address {addr:#x} are not in RAM")]
pub struct BadAddress {
    /// Start of the range.
    pub addr: u64,
    /// Length of the range in bytes.
    pub len: u64,
}

/// Guest physical memory. An aligned access of two bytes must be atomic, because ring indices have that size.
///
/// An access fails with [`BadAddress`] unless its whole range is RAM.
pub trait GuestMemory {
    /// Returns whether the `len` bytes at `addr` are RAM. The result never changes.
    fn contains(&self, addr: GuestAddr, len: u64) -> bool;

    /// Fills `to` from `addr`.
    ///
    /// Fails as described at [`GuestMemory`].
    fn read(&self, addr: GuestAddr, to: &mut [u8]) -> Result<(), BadAddress>;

    /// Copies `from` to `addr`, and marks the pages as dirty.
    ///
    /// Fails as described at [`GuestMemory`].
    fn write(&mut self, addr: GuestAddr, from: &[u8]) -> Result<(), BadAddress>;

    /// Orders all earlier accesses before all later ones, as the vCPUs see them (virtio 1.2, 2.7.13).
    fn fence(&self);

    /// Appends the `len` bytes at `addr` to `to`. The caller must limit `len`.
    ///
    /// Fails as described at [`GuestMemory`]. `to` may then have grown.
    fn append(&self, addr: GuestAddr, len: u64, to: &mut Vec<u8>) -> Result<(), BadAddress> {
        let start = to.len();
        to.resize(start + len as usize, 0);
        self.read(addr, &mut to[start..])
    }

    /// Reads a little-endian ring index or flags field.
    ///
    /// Fails as described at [`GuestMemory`].
    fn read_u16(&self, addr: GuestAddr) -> Result<u16, BadAddress> {
        let mut bytes = [0; 2];
        self.read(addr, &mut bytes).map(|()| u16::from_le_bytes(bytes))
    }

    /// Reports work that costs as much as copying `bytes`, for a machine that limits the duration of a run.
    fn charge_device_work(&mut self, _bytes: u64) {}
}
