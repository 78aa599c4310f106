//! Snapshot format of a virtio-mmio slot.

use super::Slot;
use crate::Chip;
use crate::queue::Queue;
use alloc::vec::Vec;
use pollux_persist::state;

state!(
    /// Version 2, which adds a slot for the power button. `chip` is the slot's device model.
    SlotV2 of Slot {
        chip: Chip,
        queues: Vec<Queue>,
        status: u32,
        interrupt: u32,
        driver_features: u64,
        device_features_sel: u32,
        driver_features_sel: u32,
        queue_sel: u32,
    }
);
