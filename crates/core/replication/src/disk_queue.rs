//! Lets the backup's machine run ahead of its disks.
//!
//! The guest gets the logged success of a write, a zeroing or a flush at once. This queue keeps those completions and
//! the guest's requests in the order in which the guest has seen them, and the disks follow in that order.
//!
//! Invariant: a request leaves the queue only when each completion before it is *confirmed*: its request has succeeded
//! on this host. The disks thus get what they would get if the guest had waited for them.
//!
//! `completions` submits the requests and retries them.

use alloc::collections::VecDeque;
use pollux_types::{DiskOp, DiskRequest, Icount, Lsn, RequestId, SlotId, VirtTime};

/// The replay waits at this many entries, or bytes to write. The requests of one run can exceed both.
const MAX_ENTRIES: usize = 1024;
const MAX_BYTES: usize = 16 << 20;

/// The record of a request that has succeeded on the primary, and returns no data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoggedSuccess {
    pub(crate) lsn: Lsn,
    pub(crate) icount: Icount,
    pub(crate) slot: SlotId,
    pub(crate) request: RequestId,
}

#[derive(Debug)]
enum Entry {
    Request(DiskRequest),
    /// The guest has received the next of [`DiskQueue::unconfirmed`], in the run that has ended at this time.
    Completion(VirtTime),
}

/// What the guest has done and the disks have not, oldest first.
#[derive(Debug, Default)]
pub(crate) struct DiskQueue {
    entries: VecDeque<Entry>,
    /// Includes those of a batch that the machine has not reached.
    unconfirmed: VecDeque<LoggedSuccess>,
    bytes: usize,
}

fn data_bytes(request: &DiskRequest) -> usize {
    match &request.op {
        DiskOp::Write { data, .. } => data.len(),
        _ => 0,
    }
}

impl DiskQueue {
    /// Adds a completion that leaves the log. [`Self::handle_applied`] follows when the guest gets it.
    pub(crate) fn push_success(&mut self, success: LoggedSuccess) {
        self.unconfirmed.push_back(success);
    }

    /// Makes all further requests wait for the next completion.
    pub(crate) fn handle_applied(&mut self, time: VirtTime) {
        assert!(!self.unconfirmed.is_empty(), "the guest gets only logged completions");
        self.entries.push_back(Entry::Completion(time));
    }

    pub(crate) fn push_request(&mut self, request: DiskRequest) {
        self.bytes += data_bytes(&request);
        self.entries.push_back(Entry::Request(request));
    }

    /// Removes the next request, if it may be submitted.
    pub(crate) fn pop_request(&mut self) -> Option<DiskRequest> {
        match self.entries.pop_front()? {
            Entry::Request(request) => {
                self.bytes -= data_bytes(&request);
                Some(request)
            }
            Entry::Completion(time) => {
                self.entries.push_front(Entry::Completion(time));
                None
            }
        }
    }

    /// Returns the completion for which the rest of the queue waits.
    pub(crate) fn awaited(&self) -> Option<LoggedSuccess> {
        match self.entries.front()? {
            Entry::Completion(_) => self.oldest_unconfirmed(),
            Entry::Request(_) => None,
        }
    }

    /// Returns the guest's time at the awaited completion, from which the primary computes the lag.
    pub(crate) fn awaited_time(&self) -> Option<VirtTime> {
        match self.entries.front()? {
            Entry::Completion(time) => Some(*time),
            Entry::Request(_) => None,
        }
    }

    /// Removes the awaited completion.
    pub(crate) fn confirm(&mut self) {
        assert!(self.awaited().is_some(), "completions are confirmed in order");
        self.entries.pop_front();
        self.unconfirmed.pop_front();
    }

    pub(crate) fn oldest_unconfirmed(&self) -> Option<LoggedSuccess> {
        self.unconfirmed.front().copied()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.unconfirmed.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.entries.len() >= MAX_ENTRIES || self.bytes >= MAX_BYTES
    }
}
