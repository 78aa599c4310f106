//! The outputs of a machine between a run's report and the caller, and the disk requests among them until they complete.
//!
//! A compromised worker writes what it likes, so this module bounds what its outputs can cost the host.

use pollux_libos::VolumeConfig;
use pollux_runner_interface::output_hash::{OutputHasher, Writer};
use pollux_types::{DiskOp, DiskRequest, Output, OutputHash, RequestId, SlotId};
use std::collections::VecDeque;

/// Limits on the size and number of disk requests. The library OS stays well below them.
const MAX_DISK_REQUEST_BYTES: u64 = 4 << 20;
pub(crate) const MAX_DISK_REQUESTS: usize = 256;

/// A scheduled disk completion that a run has applied. Its request may be among the outputs of the same run.
#[derive(Clone, Copy, Debug)]
struct AppliedCompletion {
    slot: SlotId,
    request: RequestId,
    /// The value of `taken` when all earlier outputs are taken.
    position: u64,
}

fn is_within_volume(request: &DiskRequest, volumes: &[VolumeConfig]) -> bool {
    let Some(volume) = volumes.iter().find(|volume| volume.slot == request.slot) else {
        return false;
    };
    let (offset, len) = match &request.op {
        DiskOp::Read { offset, len } | DiskOp::ReadChecked { offset, len, .. } => (*offset, u64::from(*len)),
        DiskOp::Write { offset, data } => (*offset, data.len() as u64),
        DiskOp::Zero { offset, len, .. } => {
            return offset.checked_add(*len).is_some_and(|end| end <= volume.bytes);
        }
        DiskOp::Flush => (0, 0),
    };
    len <= MAX_DISK_REQUEST_BYTES && offset.checked_add(len).is_some_and(|end| end <= volume.bytes)
}

/// Returns whether each request lies within its volume, and is not too large.
pub(crate) fn are_within_volumes(requests: &[DiskRequest], volumes: &[VolumeConfig]) -> bool {
    requests.iter().all(|request| is_within_volume(request, volumes))
}

#[derive(Default)]
pub(crate) struct Outputs {
    /// What the caller has not taken, oldest first.
    queue: VecDeque<Output>,
    /// How many outputs the caller has taken.
    taken: u64,
    /// The disk requests that the caller has taken and not completed, oldest first.
    pending_requests: Vec<DiskRequest>,
    applied_completions: VecDeque<AppliedCompletion>,
    hasher: OutputHasher,
}

impl Outputs {
    /// Continues from a snapshot or a checkpoint.
    pub(crate) fn resume(pending_requests: Vec<DiskRequest>, hash: OutputHash) -> Self {
        Self { pending_requests, hasher: OutputHasher::resume(hash), ..Self::default() }
    }

    /// Queues the outputs of a run. Returns the cause if they are invalid, and then queues none.
    pub(crate) fn accept(
        &mut self,
        outputs: Vec<(Output, Writer)>,
        volumes: &[VolumeConfig],
        is_hashed: bool,
    ) -> Result<(), &'static str> {
        let mut disk_requests = self.pending_requests.len();
        for output in self.queue.iter().chain(outputs.iter().map(|(output, _)| output)) {
            match output {
                Output::Disk(request) if !is_within_volume(request, volumes) => return Err("invalid disk request"),
                Output::Disk(_) => disk_requests += 1,
                Output::EntropyWanted { .. } => return Err("invalid output"),
                _ => {}
            }
        }
        if disk_requests.saturating_sub(self.applied_completions.len()) > MAX_DISK_REQUESTS {
            return Err("too many disk requests");
        }
        for (output, writer) in outputs {
            if is_hashed {
                self.hasher.add(&output, writer);
            }
            self.queue.push_back(output);
        }
        Ok(())
    }

    /// Returns whether the caller has taken every output.
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Takes the oldest output. A disk request is pending from now on.
    pub(crate) fn take(&mut self) -> Option<Output> {
        let output = self.queue.pop_front()?;
        self.taken += 1;
        if let Output::Disk(request) = &output {
            self.pending_requests.push(request.clone());
        }
        Some(output)
    }

    pub(crate) fn pending_requests(&self) -> &[DiskRequest] {
        &self.pending_requests
    }

    pub(crate) fn complete(&mut self, slot: SlotId, request: RequestId) {
        self.pending_requests.retain(|pending| (pending.slot, pending.request) != (slot, request));
    }

    /// Notes a completion that a run has applied after `position` of its outputs, which have not been accepted yet.
    pub(crate) fn defer_completion(&mut self, slot: SlotId, request: RequestId, position: u32) {
        let position = self.taken + self.queue.len() as u64 + u64::from(position);
        self.applied_completions.push_back(AppliedCompletion { slot, request, position });
    }

    pub(crate) fn has_deferred_completions(&self) -> bool {
        !self.applied_completions.is_empty()
    }

    /// Completes the deferred requests whose earlier outputs the caller has taken. Returns their number.
    pub(crate) fn take_completions(&mut self) -> usize {
        let mut count = 0;
        while let Some(&AppliedCompletion { slot, request, position }) = self.applied_completions.front()
            && position <= self.taken
        {
            self.applied_completions.pop_front();
            self.complete(slot, request);
            count += 1;
        }
        count
    }

    /// Returns the hash of the outputs so far.
    pub(crate) fn hash(&self) -> OutputHash {
        self.hasher.current()
    }

    /// See [`OutputHasher::take`].
    pub(crate) fn take_hash(&mut self) -> Option<OutputHash> {
        self.hasher.take()
    }

    /// See [`OutputHasher::verify`].
    pub(crate) fn verify_hash(&mut self, expected: OutputHash) -> Result<(), String> {
        self.hasher.verify(expected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accept_reads(outputs: &mut Outputs, count: usize, offset: u64) -> Result<(), &'static str> {
        let volumes = [VolumeConfig { bytes: 8192, ..VolumeConfig::default() }];
        let read = |request| Output::Disk(DiskRequest { slot: 0, request, op: DiskOp::Read { offset, len: 4096 } });
        let reads = (0..count as RequestId).map(|request| (read(request), Writer { thread: 1, name: [0; 16] }));
        outputs.accept(reads.collect(), &volumes, true)
    }

    #[test]
    fn request_beyond_its_volume_is_refused() {
        let mut outputs = Outputs::default();
        for offset in [4097, u64::MAX] {
            assert_eq!(accept_reads(&mut outputs, 1, offset), Err("invalid disk request"));
        }
        assert!(outputs.is_empty());
    }

    #[test]
    fn taken_requests_count_until_they_complete() {
        let mut outputs = Outputs::default();
        assert_eq!(accept_reads(&mut outputs, MAX_DISK_REQUESTS, 0), Ok(()));
        outputs.take();
        assert_eq!(accept_reads(&mut outputs, 1, 0), Err("too many disk requests"));
        outputs.complete(0, 0);
        assert_eq!(accept_reads(&mut outputs, 1, 0), Ok(()));
    }

    #[test]
    fn completion_follows_the_request_of_the_same_run() {
        let mut outputs = Outputs::default();
        outputs.defer_completion(0, 0, 1);
        assert_eq!(accept_reads(&mut outputs, 1, 0), Ok(()));
        assert_eq!(outputs.take_completions(), 0);
        outputs.take();
        assert_eq!(outputs.take_completions(), 1);
        assert!(outputs.pending_requests().is_empty());
    }
}
