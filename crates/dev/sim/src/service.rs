//! The client protocol that both simulated machines (the model and the RISC-V guest) implement.

use crate::machines::MachineKind;
use crate::machines::frames::{Reply, guest, model};

/// A client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    /// Fills a block with a value. The response follows the flush.
    Write { key: u64, value: u64 },
    /// Reads a block.
    Read { key: u64 },
    /// Increments the counter and returns the new value.
    Increment,
    /// Reads the counter.
    ReadCounter,
    /// Reads random bytes or the time. Any response is valid, but repeats must match.
    Nondeterministic,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Response {
    Done,
    Value(u64),
    /// The disk failed.
    DiskError,
}

/// Encodes a request as a frame.
pub(crate) fn encode_request(kind: MachineKind, client: u64, seq: u64, op: Op) -> Vec<u8> {
    match kind {
        MachineKind::Model => model::Request { client, seq, op }.encode(),
        MachineKind::Guest => guest::request(client, seq, op),
    }
}

/// Parses a response frame. `is_block_read(client, seq)` tells whether the request was a block read.
pub(crate) fn parse_reply(kind: MachineKind, frame: &[u8], is_block_read: impl Fn(u64, u64) -> bool) -> Option<Reply> {
    match kind {
        MachineKind::Model => model::parse_response(frame),
        MachineKind::Guest => guest::parse_response(frame, is_block_read),
    }
}
