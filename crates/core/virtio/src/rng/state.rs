//! Snapshot format of the entropy device.

use super::{InFlight, Rng};
use crate::queue::Segment;
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use pollux_persist::state;
use pollux_types::RequestId;

state!(
    /// A request in flight, version 1. `answer` holds the guest buffers for the response.
    RngInFlightV1 of InFlight { request: RequestId, head: u16, len: u32, answer: Vec<Segment> }
);

state!(
    /// Version 1.
    RngV1 of Rng { next_request: RequestId, in_flight: VecDeque<InFlight> }
);
