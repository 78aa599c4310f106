//! Checks the bounds on a board's outputs and memory use, and completes its requests. Used by the random
//! hostile guest (`hostile.rs`) and the fuzzer (`fuzz/src/guest.rs`).

use super::driver::BoardFixture;
use pollux_types::{DiskOp, DiskRequest, DiskStatus, Input, Output};

/// Maximum outputs from one kick: one per queue entry.
const MAX_OUTPUTS: usize = 256;
/// Maximum bytes in pending disk requests: the in-flight limit plus one request.
const MAX_PENDING_BYTES: u64 = (64 + 16) << 20;

/// Takes the board's outputs, and checks that they and the pending requests are valid and within bounds. The
/// caller checks which slot they came from.
pub fn take_checked_outputs(fixture: &mut BoardFixture, disk_bytes: u64) -> Vec<Output> {
    let outputs = fixture.take_outputs();
    assert!(outputs.len() <= MAX_OUTPUTS, "{} outputs at once", outputs.len());
    for output in &outputs {
        match output {
            Output::Packet { frame, .. } => assert!((14..=1518).contains(&frame.len())),
            Output::Disk(DiskRequest { op, .. }) => check_op(op, disk_bytes),
            Output::EntropyWanted { len, .. } => assert!(*len <= 4096),
            Output::Console { bytes, .. } => assert!(bytes.len() <= 64 << 10),
            _ => {}
        }
    }
    let buffered_bytes = |output: &Output| match output {
        Output::Disk(DiskRequest { op: DiskOp::Write { data, .. }, .. }) => data.len() as u64,
        _ => 0,
    };
    let pending = fixture.board.pending_requests();
    assert!(pending.len() <= 2 * 256, "{} requests are pending", pending.len());
    assert!(pending.iter().map(buffered_bytes).sum::<u64>() <= MAX_PENDING_BYTES);
    outputs
}

/// Checks that a request is sector-aligned and within the disk, because the host executes it as is.
fn check_op(op: &DiskOp, disk_bytes: u64) {
    let (offset, len) = match op {
        DiskOp::Read { offset, len } | DiskOp::ReadChecked { offset, len, .. } => (*offset, u64::from(*len)),
        DiskOp::Write { offset, data } => (*offset, data.len() as u64),
        DiskOp::Zero { offset, len, .. } => (*offset, *len),
        DiskOp::Flush => return,
    };
    assert!(len > 0 && len.is_multiple_of(512) && offset.is_multiple_of(512) && offset + len <= disk_bytes);
}

/// Number of completed requests kept for duplicate completions.
const MAX_COMPLETED: usize = 16;

/// A simulated host that completes requests at any time, in any order and across resets, sometimes with
/// errors or twice.
#[derive(Default)]
pub struct SimulatedHost {
    pending: Vec<Output>,
    completed: Vec<Output>,
}

impl SimulatedHost {
    /// Records `output` if it is a request.
    pub fn record_request(&mut self, output: &Output) {
        if matches!(output, Output::Disk(_) | Output::EntropyWanted { .. }) {
            self.pending.push(output.clone());
        }
    }

    /// Builds the completion of the `nth` pending request, or with `is_duplicate` of an already completed one. `len`
    /// maps the requested length to the returned one.
    pub fn next_completion(
        &mut self,
        nth: usize,
        is_duplicate: bool,
        status: DiskStatus,
        fill: u8,
        len: impl FnOnce(u32) -> u32,
    ) -> Option<Input> {
        let from = if is_duplicate { &mut self.completed } else { &mut self.pending };
        let request = if from.is_empty() { return None } else { from.swap_remove(nth % from.len()) };
        if !is_duplicate && self.completed.len() < MAX_COMPLETED {
            self.completed.push(request.clone());
        }
        build_completion(request, status, fill, len)
    }

    /// Removes the pending request that `input` happens to complete, if any.
    pub fn remove_completed(&mut self, input: &Input) {
        let matches_input = |output: &Output| match (output, input) {
            (Output::Disk(requested), Input::DiskDone { slot, request, .. }) => {
                (requested.slot, requested.request) == (*slot, *request)
            }
            (Output::EntropyWanted { slot: s, request: r, .. }, Input::Entropy { slot, request, .. }) => {
                (s, r) == (slot, request)
            }
            _ => false,
        };
        self.pending.retain(|output| !matches_input(output));
    }

    /// Checks that the host and the board agree on the pending requests, so that the board's limits also
    /// bound the host.
    pub fn assert_pending_matches(&self, fixture: &BoardFixture) {
        let key = |output: &Output| match output {
            Output::Disk(DiskRequest { slot, request, .. }) => (*slot, *request),
            Output::EntropyWanted { slot, request, .. } => (*slot, *request),
            _ => unreachable!("only requests can be pending"),
        };
        let sorted = |outputs: &[Output]| {
            let mut keys: Vec<_> = outputs.iter().map(key).collect();
            keys.sort_unstable();
            keys
        };
        assert_eq!(
            sorted(&self.pending),
            sorted(&fixture.board.pending_requests()),
            "the host and the board must agree on the pending requests"
        );
    }
}

fn build_completion(
    request_output: Output,
    status: DiskStatus,
    fill: u8,
    len: impl FnOnce(u32) -> u32,
) -> Option<Input> {
    match request_output {
        Output::Disk(DiskRequest { slot, request, op }) => {
            let requested = if let DiskOp::Read { len, .. } = op { len } else { 0 };
            Some(Input::DiskDone { slot, request, status, data: vec![fill; len(requested) as usize] })
        }
        Output::EntropyWanted { slot, request, len: requested } => {
            Some(Input::Entropy { slot, request, bytes: vec![fill; len(requested) as usize] })
        }
        _ => None,
    }
}
