//! The NIC (virtio 1.2, 5.1). It has one queue pair and no offloads, so it exchanges plain Ethernet frames.

pub mod state;

use super::Context;
use super::queue::{MAX_QUEUE_SIZE, Queue, QueueError, gather, scatter, total_len};
use crate::GuestMemory;
use alloc::vec::Vec;
use pollux_types::Output;

const F_MAC: u64 = 1 << 5;
const F_STATUS: u64 = 1 << 16;
/// Offered feature bits.
pub const FEATURES: u64 = F_MAC | F_STATUS;
/// Size of `struct virtio_net_hdr` with `num_buffers`, which VERSION_1 always includes (5.1.6).
const HEADER_BYTES: usize = 12;
/// Size of the header without `num_buffers`, for a driver that has not accepted VERSION_1 (5.1.6.1).
const LEGACY_HEADER_BYTES: usize = 10;
/// Minimum size of a transmitted frame: two addresses and an EtherType.
const MIN_FRAME_BYTES: usize = 14;
/// Maximum frame size in either direction.
pub const MAX_FRAME_BYTES: usize = 1514 + 4;
const RX: usize = 0;
const TX: usize = 1;
const LINK_UP: u16 = 1;

/// The NIC device model.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Net {
    mac: [u8; 6],
}

impl Net {
    /// Creates a NIC with the given MAC address.
    #[must_use]
    pub fn new(mac: [u8; 6]) -> Self {
        Self { mac }
    }

    /// `struct virtio_net_config` (5.1.4) up to `status`.
    #[must_use]
    pub fn config_space(&self) -> Vec<u8> {
        [&self.mac[..], &LINK_UP.to_le_bytes()].concat()
    }
}

/// Returns the size of the header that precedes each frame.
pub(crate) const fn header_bytes(version_1: bool) -> usize {
    if version_1 { HEADER_BYTES } else { LEGACY_HEADER_BYTES }
}

/// Returns whether the next receive buffer can hold a minimal frame.
pub(crate) fn has_rx_buffer(queues: &[Queue], ram: &dyn GuestMemory, header: usize) -> bool {
    let next = queues.get(RX).map(|queue| queue.peek(ram));
    // Accept the frame if the queue is corrupt, so that the device detects the error.
    match next {
        Some(Ok(Some(chain))) => total_len(&chain.writable) >= (header + MIN_FRAME_BYTES) as u64,
        Some(Ok(None)) | None => false,
        Some(Err(_)) => true,
    }
}

/// Transmits the frames that the guest has queued.
pub(crate) fn handle_kick(queue: usize, context: &mut Context<'_>) -> Result<(), QueueError> {
    if queue != TX {
        return Ok(());
    }
    let header = header_bytes(context.version_1);
    for _ in 0..MAX_QUEUE_SIZE {
        let Some(chain) = context.pop(TX)? else { break };
        let mut frame = gather(context.ram, &chain.readable, header + MAX_FRAME_BYTES)?;
        let is_complete = total_len(&chain.readable) as usize == frame.len();
        if is_complete && frame.len() >= header + MIN_FRAME_BYTES {
            frame.drain(..header);
            context.outputs.push_back(Output::Packet { slot: context.slot, frame });
        }
        context.push(TX, chain.head, 0)?;
    }
    Ok(())
}

/// Delivers a received frame, or drops it if there is no large enough buffer.
pub(crate) fn handle_packet(frame: &[u8], context: &mut Context<'_>) -> Result<(), QueueError> {
    let header = header_bytes(context.version_1);
    let Some(queue) = context.queues.get_mut(RX) else { return Ok(()) };
    let Some(chain) = queue.peek(context.ram)? else { return Ok(()) };
    if total_len(&chain.writable) < (header + frame.len()) as u64 || frame.len() > MAX_FRAME_BYTES {
        return Ok(());
    }
    // A second walk could find a different chain.
    queue.advance();
    context.ram.charge_device_work(chain.cost());
    let mut bytes = Vec::with_capacity(header + frame.len());
    bytes.extend_from_slice(&[0; LEGACY_HEADER_BYTES]);
    if context.version_1 {
        bytes.extend_from_slice(&1u16.to_le_bytes());
    }
    bytes.extend_from_slice(frame);
    let written = scatter(context.ram, &chain.writable, &bytes)?;
    context.push(RX, chain.head, written)
}
