//! The logged inputs that change the capacity of a volume, and that let it grow.

use pollux_types::{ConsoleId, SlotId};

/// A new size for the volume in `slot`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct VolumeResize {
    /// The volume's disk.
    pub slot: SlotId,
    /// The capacity in bytes.
    pub capacity: u64,
    /// The length in bytes to which the image is extended.
    pub image_bytes: u64,
}

impl VolumeResize {
    /// The console that carries these inputs, one at a time.
    pub const CONSOLE: ConsoleId = ConsoleId::Virtio(12);
    pub(crate) const BYTES: usize = 17;

    /// Returns the input that keeps the size, and only makes the library OS write all metadata again from its memory.
    #[must_use]
    pub fn compaction(slot: SlotId) -> Self {
        Self { slot, capacity: 0, image_bytes: 0 }
    }

    /// Returns the fields in order, as little-endian integers.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        [&[self.slot][..], &self.capacity.to_le_bytes(), &self.image_bytes.to_le_bytes()].concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (&slot, rest) = bytes.split_first()?;
        let (&[capacity, image_bytes], []) = rest.as_chunks() else { return None };
        Some(Self { slot, capacity: u64::from_le_bytes(capacity), image_bytes: u64::from_le_bytes(image_bytes) })
    }
}

/// By how much the volume in `slot` may grow from now on. The library OS asks for a [`VolumeResize`] within that.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VolumeHeadroom {
    /// The volume's disk.
    pub slot: SlotId,
    /// The further capacity in bytes.
    pub bytes: u64,
}

impl VolumeHeadroom {
    /// The console that carries these inputs, one at a time.
    pub const CONSOLE: ConsoleId = ConsoleId::Virtio(15);
    pub(crate) const BYTES: usize = 9;

    /// Returns the fields in order, as little-endian integers.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        [&[self.slot][..], &self.bytes.to_le_bytes()].concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (&slot, rest) = bytes.split_first()?;
        Some(Self { slot, bytes: u64::from_le_bytes(rest.try_into().ok()?) })
    }
}
