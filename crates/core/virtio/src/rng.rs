//! The entropy device (virtio 1.2, 5.4). Random bytes are requested from the host and arrive as a logged
//! input.
//!
//! As in `blk`, a reset discards the response buffers, but requests stay in flight until the host completes
//! them.

pub mod state;

use super::Context;
use super::queue::{MAX_QUEUE_SIZE, QueueError, Segment, scatter, total_len};
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use pollux_types::{Output, RequestId, SlotId};

/// Maximum bytes per request. A driver that needs more sends another request.
pub const MAX_REQUEST_BYTES: u64 = 4096;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InFlight {
    request: RequestId,
    head: u16,
    len: u32,
    /// Guest buffers for the response. Empty after a device reset.
    answer: Vec<Segment>,
}

/// The entropy device model.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Rng {
    next_request: RequestId,
    in_flight: VecDeque<InFlight>,
}

impl Rng {
    /// Returns whether a restored state is valid.
    pub(crate) fn is_valid(&self) -> bool {
        self.in_flight.len() <= usize::from(MAX_QUEUE_SIZE)
            && self.in_flight.iter().all(|entry| u64::from(entry.len) <= MAX_REQUEST_BYTES)
    }

    pub(crate) fn reset(&mut self) {
        for entry in self.in_flight.iter_mut() {
            entry.answer = Vec::new();
        }
    }

    fn retire_request(&mut self, request: RequestId) -> Option<InFlight> {
        let index = self.in_flight.iter().position(|entry| entry.request == request)?;
        self.in_flight.remove(index)
    }

    /// Retires a completed request while no driver is active.
    pub(crate) fn complete_without_driver(&mut self, request: RequestId) {
        self.retire_request(request);
    }

    pub(crate) fn handle_kick(&mut self, context: &mut Context<'_>) -> Result<(), QueueError> {
        for _ in 0..MAX_QUEUE_SIZE {
            if self.in_flight.len() >= usize::from(MAX_QUEUE_SIZE) {
                break;
            }
            let Some(chain) = context.pop(0)? else { break };
            if chain.writable.is_empty() {
                context.push(0, chain.head, 0)?;
                continue;
            }
            let len = total_len(&chain.writable).min(MAX_REQUEST_BYTES) as u32;
            let request = self.next_request;
            self.next_request = self.next_request.wrapping_add(1);
            self.in_flight.push_back(InFlight { request, head: chain.head, len, answer: chain.writable });
            context.outputs.push_back(Output::EntropyWanted { slot: context.slot, request, len });
        }
        Ok(())
    }

    pub(crate) fn handle_completion(
        &mut self,
        request: RequestId,
        bytes: &[u8],
        context: &mut Context<'_>,
    ) -> Result<(), QueueError> {
        let Some(completed) = self.retire_request(request) else { return Ok(()) };
        if !completed.answer.is_empty() {
            let written = scatter(context.ram, &completed.answer, &bytes[..bytes.len().min(completed.len as usize)])?;
            context.push(0, completed.head, written)?;
        }
        // The completion freed capacity, so accept requests still in the virtqueue.
        self.handle_kick(context)
    }

    /// Returns the requests that the host has not completed.
    #[must_use]
    pub fn pending_requests(&self, slot: SlotId) -> Vec<Output> {
        let to_output = |entry: &InFlight| Output::EntropyWanted { slot, request: entry.request, len: entry.len };
        self.in_flight.iter().map(to_output).collect()
    }
}
