//! The logged decisions of a primary that belong to no device. The log carries each as an [`Input::ControlEvent`].
//!
//! Invariant: a replica stops at an event that it cannot decode, because it would diverge without it.

use crate::clock_advance::{ClockAdvance, MAX_ADVANCES};
use crate::memory_usage::MemoryEvent;
use crate::preemption::PreemptionEvent;
use pollux_types::{Input, SlotId};
use serde::{Deserialize, Serialize};

/// Every event of this kind. The encoding is postcard, and is part of the runner's interface.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ControlEvent {
    /// Interrupts a thread that computes, announces a checkpoint, or changes the runner.
    Preemption(PreemptionEvent),
    /// Reports the use of memory, or enforces its limit.
    Memory(MemoryEvent),
    /// The forward steps of the guest's clock in the next run.
    AdvanceClock(Vec<ClockAdvance>),
    /// Sets the time of boot, in nanoseconds since 1970.
    StepWallClock { boot_time_ns: u64 },
    /// Changes the size of a volume.
    ResizeVolume(VolumeResize),
    /// Lets the capacity of the volume in `slot` grow by `bytes` from now on. The library OS requests a [`VolumeResize`]
    /// within that.
    VolumeHeadroom { slot: SlotId, bytes: u64 },
}

/// A new size for the volume in `slot`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VolumeResize {
    /// The volume's disk.
    pub slot: SlotId,
    /// The capacity in bytes.
    pub capacity: u64,
    /// The length in bytes to which the image is extended.
    pub image_bytes: u64,
}

impl VolumeResize {
    /// Returns the value that keeps the size, and only makes the library OS write all metadata again from its memory.
    #[must_use]
    pub fn compaction(slot: SlotId) -> Self {
        Self { slot, capacity: 0, image_bytes: 0 }
    }
}

impl ControlEvent {
    /// Returns the bytes of the [`Input::ControlEvent`].
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, Vec::new()).expect("a vector accepts any number of bytes")
    }

    pub fn into_input(self) -> Input {
        Input::ControlEvent { bytes: self.encode() }
    }

    /// Returns `None` unless `bytes` are exactly one valid event.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        match postcard::take_from_bytes(bytes).ok()? {
            (Self::AdvanceClock(advances), _) if advances.len() > MAX_ADVANCES => None,
            (event, []) => Some(event),
            _ => None,
        }
    }

    /// Looks only at the index of the variant, because such an event can have megabytes.
    pub fn is_preemption(bytes: &[u8]) -> bool {
        bytes.first() == Some(&0)
    }
}

impl PreemptionEvent {
    pub fn into_input(self) -> Input {
        ControlEvent::Preemption(self).into_input()
    }
}

impl MemoryEvent {
    pub fn into_input(self) -> Input {
        ControlEvent::Memory(self).into_input()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_and_known_event_is_decoded() {
        let event = ControlEvent::VolumeHeadroom { slot: 1, bytes: 2 };
        let bytes = event.encode();
        assert_eq!(ControlEvent::decode(&bytes), Some(event));
        assert_eq!(ControlEvent::decode(&bytes[..bytes.len() - 1]), None);
        assert_eq!(ControlEvent::decode(&[&bytes[..], &[0]].concat()), None);
        assert_eq!(ControlEvent::decode(&[100]), None);
        let advances = vec![ClockAdvance { step: 1, ns: 1 }; MAX_ADVANCES + 1];
        assert_eq!(ControlEvent::decode(&ControlEvent::AdvanceClock(advances).encode()), None);
    }

    #[test]
    fn preemption_is_recognised_without_decoding() {
        assert!(ControlEvent::is_preemption(&ControlEvent::Preemption(PreemptionEvent::Detach).encode()));
        assert!(!ControlEvent::is_preemption(&ControlEvent::Memory(MemoryEvent::KillAll).encode()));
    }
}
