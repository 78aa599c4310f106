//! Logs the state of a thread that is preempted between two steps. The machine does not run meanwhile.
//!
//! ```text
//! primary:  dirty ranges ─► Compare ─► hashes its pages ─► Pages that differ ─► Preempt
//! backup:                      └─────► hashes its pages ──────┘ (replies, outside the log)
//! ```
//!
//! A backup waits at the last step, so it has the memory from which the thread started. Every other reader of the log
//! has the same memory there, so the differences are valid for all.

use super::computation_timer::TOLERATED_TIME;
use super::*;
use pollux_runner_interface::memory_file::PAGE;
use pollux_runner_interface::preemption::{
    CHUNK_BYTES, HASHED_CHUNK_BYTES, PageHashes, SMALL_STATE_BYTES, max_state_bytes, take_chunk,
};
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;

const HASH_BYTES: usize = 16;
/// Without a reply for this long, the remaining pages count as different.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// A preemption whose events are being logged.
#[derive(Debug)]
pub(super) struct Transfer {
    started: Instant,
    /// The part of its duration that has been counted as a delay.
    counted_delay: Duration,
    kill: bool,
    comparison: Option<Comparison>,
    /// The pages that remain to be logged.
    ranges: Vec<Range<u64>>,
    logged_bytes: Option<u64>,
    /// The current iteration of the replication loop has done its share of the work.
    should_yield: bool,
}

#[derive(Debug)]
struct Comparison {
    seed: u64,
    unhashed: Vec<Range<u64>>,
    /// The chunks that only this side, or only the backup, has hashed.
    local: VecDeque<(Vec<Range<u64>>, Vec<u8>)>,
    remote: VecDeque<Vec<u8>>,
    replies: usize,
    replied_at: Instant,
}

/// A [`PreemptionEvent::Compare`] that this backup has not finished.
#[derive(Debug)]
pub(super) struct HashRequest {
    pub(super) seed: u64,
    pub(super) ranges: Vec<Range<u64>>,
    pub(super) chunk: usize,
}

fn total_bytes(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().fold(0, |total: u64, range| total.saturating_add(range.end.wrapping_sub(range.start)))
}

fn has_whole_pages(range: &Range<u64>) -> bool {
    !range.is_empty() && (range.start | range.end).is_multiple_of(PAGE)
}

/// Appends the pages of `ranges` whose hashes are not equal to `different`.
fn compare(ranges: &[Range<u64>], [local, remote]: [&[u8]; 2], different: &mut Vec<Range<u64>>) {
    let hash = |hashes: &[u8], index: usize| hashes.as_chunks::<HASH_BYTES>().0.get(index).copied();
    for (index, page) in ranges.iter().flat_map(|range| range.clone().step_by(PAGE as usize)).enumerate() {
        if hash(local, index).is_none_or(|local| Some(local) != hash(remote, index) || local == [0; HASH_BYTES]) {
            match different.last_mut() {
                Some(last) if last.end == page => last.end = page.saturating_add(PAGE),
                _ => different.push(page..page.saturating_add(PAGE)),
            }
        }
    }
}

impl Transfer {
    /// Returns whether nothing can be done before the backup replies.
    pub(super) fn is_waiting(&self) -> bool {
        self.comparison
            .as_ref()
            .is_some_and(|comparison| comparison.unhashed.is_empty() && comparison.remote.is_empty())
    }
}

impl NativeMachine {
    /// Returns the first event that preempts the running thread, or `None` if more than `max_bytes` may have changed.
    /// With `kill`, its process is killed at the end.
    pub(super) fn begin_preemption(&mut self, kill: bool, max_bytes: u64) -> Option<PreemptionEvent> {
        if self.readers == Some(LogReaders::None) {
            return Some(PreemptionEvent::Preempt { state: None, kill, track: false });
        }
        let started = Instant::now();
        let ranges = match self.round_trip(&GuestRequest::DirtyRanges { shared_only: kill, max_bytes }) {
            GuestResponse::DirtyRanges(Some(ranges))
                if total_bytes(&ranges) <= max_bytes && ranges.iter().all(has_whole_pages) =>
            {
                ranges
            }
            GuestResponse::DirtyRanges(None) => {
                self.policy.record_oversized(self.computations.time);
                return None;
            }
            _ => self.pool.abort("unexpected response"),
        };
        let mut transfer = Transfer {
            started,
            counted_delay: Duration::ZERO,
            kill,
            comparison: None,
            ranges,
            logged_bytes: None,
            should_yield: false,
        };
        if self.readers != Some(LogReaders::Backup) || total_bytes(&transfer.ranges) <= SMALL_STATE_BYTES {
            self.transfer = Some(transfer);
            return self.continue_preemption();
        }
        // A guest that knew the seed could construct two pages with one hash.
        let seed = RandomState::new().hash_one(self.steps.0);
        let ranges = std::mem::take(&mut transfer.ranges);
        transfer.comparison = Some(Comparison {
            seed,
            unhashed: ranges.clone(),
            local: Default::default(),
            remote: Default::default(),
            replies: 0,
            replied_at: started,
        });
        self.transfer = Some(Transfer { should_yield: true, ..transfer });
        Some(PreemptionEvent::Compare { seed, ranges })
    }

    /// Does one chunk of the work, and returns the next event if that yields one.
    pub(super) fn continue_preemption(&mut self) -> Option<PreemptionEvent> {
        let mut transfer = self.transfer.take()?;
        let delay = transfer.started.elapsed().saturating_sub(TOLERATED_TIME);
        self.timer.add_delay(delay - transfer.counted_delay, self.computations.site.as_ref(), Instant::now());
        transfer.counted_delay = delay;
        if std::mem::take(&mut transfer.should_yield) {
            self.transfer = Some(transfer);
            return None;
        }
        if self.readers == Some(LogReaders::None) {
            return self.begin_preemption(transfer.kill, 0);
        }
        if let Some(comparison) = transfer.comparison.take() {
            transfer.comparison = self.continue_comparison(comparison, &mut transfer.ranges);
            if total_bytes(&transfer.ranges) > max_state_bytes(self.computations.time) {
                self.policy.record_oversized(self.computations.time);
            } else {
                self.transfer = Some(transfer);
            }
            return None;
        }
        if let Some(bytes) = transfer.logged_bytes
            && transfer.ranges.is_empty()
        {
            return Some(self.finish_preemption(&transfer, bytes));
        }
        let ranges = take_chunk(&mut transfer.ranges, CHUNK_BYTES);
        let is_first = transfer.logged_bytes.is_none();
        let bytes = total_bytes(&ranges);
        let ranges = match self.round_trip(&GuestRequest::ReadPages { ranges }) {
            GuestResponse::Pages(pages)
                if pages.iter().map(|it| it.bytes.len().max(1) as u64).sum::<u64>() <= bytes =>
            {
                pages
            }
            _ => self.pool.abort("unexpected response"),
        };
        let logged_bytes = Some(transfer.logged_bytes.unwrap_or(0) + bytes);
        self.transfer = Some(Transfer { logged_bytes, should_yield: !transfer.ranges.is_empty(), ..transfer });
        Some(PreemptionEvent::Pages { is_first, ranges })
    }

    /// Hashes one chunk, and adds the pages that are known to differ to `different`. Returns `None` at the end.
    fn continue_comparison(
        &mut self,
        mut comparison: Comparison,
        different: &mut Vec<Range<u64>>,
    ) -> Option<Comparison> {
        if self.readers != Some(LogReaders::Backup) || comparison.replied_at.elapsed() >= REPLY_TIMEOUT {
            different.extend(comparison.local.into_iter().flat_map(|(ranges, _)| ranges).chain(comparison.unhashed));
            return None;
        }
        let ranges = take_chunk(&mut comparison.unhashed, HASHED_CHUNK_BYTES);
        if !ranges.is_empty() {
            let hashes = self.hash_pages(Vec::new(), comparison.seed, ranges.clone());
            comparison.local.push_back((ranges, hashes));
        }
        let count = comparison.local.len().min(comparison.remote.len());
        for ((ranges, local), remote) in comparison.local.drain(..count).zip(comparison.remote.drain(..count)) {
            compare(&ranges, [&local, &remote], different);
        }
        (!comparison.local.is_empty() || !comparison.unhashed.is_empty()).then_some(comparison)
    }

    fn finish_preemption(&mut self, transfer: &Transfer, bytes: u64) -> PreemptionEvent {
        let state = match self.round_trip(&GuestRequest::ThreadState) {
            GuestResponse::ThreadState(state)
                if state.registers.len() + state.vectors.len() + state.scans.len() <= CHUNK_BYTES as usize =>
            {
                state
            }
            _ => self.pool.abort("unexpected response"),
        };
        let now = Instant::now();
        let dirty_pages = self.report.computation.as_ref().and_then(|it| it.dirty_pages);
        let elapsed = now - transfer.started;
        if self.computations.is_site_optional && bytes <= SMALL_STATE_BYTES {
            self.computations.site = None;
        }
        let has_counter = self.computations.site.is_some();
        tracing::debug!(bytes, ?elapsed, computed = ?self.computations.time, "logged the state of a computing thread");
        self.computations.is_state_small =
            bytes <= SMALL_STATE_BYTES / 4 && elapsed < self.policy.detached_limit() / 20;
        let track = self.policy.record_preemption((bytes, elapsed), dirty_pages, has_counter, now);
        PreemptionEvent::Preempt { state: Some(state), kill: transfer.kill, track }
    }

    fn hash_pages(&mut self, inputs: Vec<Input>, seed: u64, ranges: Vec<Range<u64>>) -> Vec<u8> {
        let max_len = total_bytes(&ranges).div_ceil(PAGE) as usize * HASH_BYTES;
        match self.round_trip(&GuestRequest::HashPages { inputs, seed, ranges }) {
            GuestResponse::PageHashes(hashes) if hashes.len() <= max_len => hashes.into_vec(),
            _ => self.pool.abort("unexpected response"),
        }
    }

    /// On a backup, returns the next reply for the primary's [`NativeMachine::receive_reply`], if the log has asked for
    /// one. Each call takes some milliseconds.
    pub fn take_reply(&mut self) -> Option<Vec<u8>> {
        let mut request = self.hash_request.take()?;
        let ranges = take_chunk(&mut request.ranges, HASHED_CHUNK_BYTES);
        let inputs = self.take_inputs();
        let reply = PageHashes {
            seed: request.seed,
            chunk: request.chunk,
            hashes: self.hash_pages(inputs, request.seed, ranges),
        };
        self.hash_request =
            Some(HashRequest { chunk: request.chunk + 1, ..request }).filter(|it| !it.ranges.is_empty());
        postcard::to_allocvec(&reply).ok()
    }

    /// Accepts a reply from any backup. One that is late, repeated or invalid is ignored.
    pub fn receive_reply(&mut self, bytes: &[u8]) {
        if let Some(comparison) = self.transfer.as_mut().and_then(|transfer| transfer.comparison.as_mut())
            && let Some(reply) = PageHashes::decode(bytes)
            && (reply.seed, reply.chunk) == (comparison.seed, comparison.replies)
            && comparison.remote.len()
                < comparison.local.len() + total_bytes(&comparison.unhashed).div_ceil(HASHED_CHUNK_BYTES) as usize
        {
            comparison.remote.push_back(reply.hashes);
            comparison.replies += 1;
            comparison.replied_at = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_without_two_equal_hashes_differ() {
        let hashes = |values: &[u8]| values.iter().flat_map(|&value| [value; HASH_BYTES]).collect::<Vec<_>>();
        let mut different = Vec::new();
        compare(
            &[0..3 * PAGE, 8 * PAGE..10 * PAGE],
            [&hashes(&[1, 2, 0, 4, 5]), &hashes(&[1, 9, 0, 4])],
            &mut different,
        );
        assert_eq!(different, [PAGE..3 * PAGE, 9 * PAGE..10 * PAGE]);
    }
}
