//! Machine inputs ([`Input`]) and outputs ([`Output`]), the only way a machine interacts with the outside.
//!
//! `serde_bytes` produces the same encoding as serde's default for sequences, but copies in bulk. This
//! matters because a digest may have to serialise 64 MiB of pending writes.

use crate::Frames;
use crate::units::{ClockRate, VirtTime};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Identifies a device of a machine. In a VM, it is the index of a virtio-mmio slot from 0 to 7, or 8 for the power button.
pub type SlotId = u8;
/// Per-device sequence number of a request. Never reused during the lifetime of a machine.
pub type RequestId = u64;

/// Identifies a guest console.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum ConsoleId {
    /// The 16550 UART.
    Uart,
    /// The virtio console in this slot.
    Virtio(SlotId),
}

/// An external event, applied to the machine at an exact value of its logical clock (icount).
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Input {
    /// An Ethernet frame (no virtio header, no FCS) arrived at the network device in `slot`.
    Packet {
        slot: SlotId,
        /// The frame, starting with the destination address.
        #[serde(with = "serde_bytes")]
        frame: Vec<u8>,
    },
    /// A disk request has finished.
    DiskDone {
        slot: SlotId,
        /// The ID from the [`DiskRequest`].
        request: RequestId,
        status: DiskStatus,
        /// The requested bytes for a successful read; otherwise empty.
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// Console input.
    Console {
        console: ConsoleId,
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    },
    /// Random bytes that the entropy device requested.
    Entropy {
        slot: SlotId,
        /// The ID from the [`Output::EntropyWanted`].
        request: RequestId,
        /// May be shorter than requested.
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    },
    /// Sets the clock to `time` and `rate`. A `time` in the past is raised to the current time. This input
    /// also ends an idle wait: the time advances and the icount does not.
    Clock {
        /// New virtual time.
        time: VirtTime,
        /// New rate.
        rate: ClockRate,
    },
    /// A press of the power button. The guest is notified, or powered off if no driver handles the button.
    PowerButton,
    /// The NIC in `slot` has a new attachment to the network, after a takeover or a reconnection. Frames may have been
    /// lost, so the guest may retransmit at once. A machine may ignore this input.
    LinkUp { slot: SlotId },
    /// A decision of the primary that belongs to no device, such as a preemption. Only native workloads have such
    /// events, and `pollux_native::ControlEvent` is their encoding.
    ControlEvent {
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    },
    /// Frames for a native workload, with the same effect as an [`Input::Packet`] for each. A VM gets none, because each
    /// of its frames needs a receive buffer.
    Frames { slot: SlotId, frames: Frames },
}

/// Result of a disk request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum DiskStatus {
    /// The request succeeded. For a flush, the data is on stable storage.
    Ok,
    /// The host disk returned an error; the guest sees `VIRTIO_BLK_S_IOERR`.
    IoError,
}

/// A disk request. Write data is copied when the guest notifies the queue.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct DiskRequest {
    pub slot: SlotId,
    /// Sequence number, incremented by one for each request of the device.
    pub request: RequestId,
    /// Within the bounds of the disk, because the device rejects other requests. After an operator has resized a volume,
    /// a [`DiskOp::Zero`] of its new last block extends the image.
    pub op: DiskOp,
}

/// A disk operation. Offsets and lengths are in bytes and are multiples of 512.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum DiskOp {
    /// Read `len` bytes at `offset`.
    Read {
        /// Byte offset.
        offset: u64,
        /// Byte count.
        len: u32,
    },
    /// Write `data` at `offset`.
    Write {
        /// Byte offset.
        offset: u64,
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// Commit all previously completed requests to stable storage (`fdatasync`).
    Flush,
    /// Zero a range, so that later reads return the same data on every host.
    Zero {
        /// Byte offset.
        offset: u64,
        /// Byte count.
        len: u64,
        /// Whether the host may deallocate the range.
        unmap: bool,
    },
    /// Like [`DiskOp::Read`], for blocks of a volume. Damage on one host is then a failure of that host's disk, and never
    /// reaches the guest while another replica exists.
    ReadChecked {
        /// Byte offset.
        offset: u64,
        /// Byte count.
        len: u32,
        /// The request fails unless `pollux_volume::extent_checksum` of the data equals this.
        checksum: u64,
    },
}

/// An externally visible effect of the machine.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Output {
    /// An Ethernet frame leaves the network device in `slot`.
    Packet {
        slot: SlotId,
        /// The frame, starting with the destination address.
        #[serde(with = "serde_bytes")]
        frame: Vec<u8>,
    },
    /// A disk request, completed by [`Input::DiskDone`].
    Disk(DiskRequest),
    /// Console output.
    Console {
        console: ConsoleId,
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    },
    /// The entropy device requests up to `len` random bytes, delivered by [`Input::Entropy`].
    EntropyWanted {
        slot: SlotId,
        /// Sequence number of the request.
        request: RequestId,
        /// Maximum number of bytes.
        len: u32,
    },
    /// The guest requested a reset. The machine has stopped.
    Reset,
    /// The guest powered off. The machine has stopped.
    PowerOff {
        /// 0 for a clean power-off; otherwise the code that the guest wrote to the test finisher device.
        status: i32,
    },
    /// Frames that a native workload transmits, of at most 65,535 bytes each. Replicas produce the same frames, and may
    /// divide them into batches differently.
    Frames { slot: SlotId, frames: Frames },
}
