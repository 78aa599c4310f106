//! Snapshot format of the block device.

use super::{Blk, InFlight};
use crate::queue::Segment;
use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_persist::state;
use pollux_types::{DiskOp, RequestId};

state!(
    /// A request in flight, version 1. `answer` holds the guest buffers for the response.
    BlkInFlightV1 of InFlight { request: RequestId, head: u16, op: DiskOp, answer: Vec<Segment>, issued: bool }
);

state!(
    /// Version 1.
    BlkV1 of Blk {
        bytes: u64,
        read_only: bool,
        serial: String,
        next_request: RequestId,
        in_flight: VecDeque<InFlight>,
    }
);
