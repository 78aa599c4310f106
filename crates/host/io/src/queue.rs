//! A bounded output queue with a writer thread, so that a stalled terminal, pipe or switch cannot block the
//! replication loop.
//!
//! Invariants: [`OutputQueue::try_push`] never waits for the reader. Accepted chunks are written completely
//! and in order. A chunk that does not fit is dropped entirely and counted; the writer thread logs the count
//! when it makes progress again.

use crate::rate::RateLimiter;
use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const MAX_QUEUED_FRAMES: usize = 65_536;
pub(crate) const MAX_QUEUED_BYTES: usize = 4 << 20;
/// Target size of one write, in bytes.
const BATCH_BYTES: usize = 64 * 1024;
/// How long queued output may still be written at shutdown.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The type of item in a queue, which is also the unit in which drops are counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ItemKind {
    /// Chunks of a byte stream, which may be merged.
    Bytes,
    /// Complete lines, which may be merged.
    Lines,
    /// Frames, which are never merged.
    Frames,
}

impl ItemKind {
    fn name(self) -> &'static str {
        match self {
            Self::Bytes => "bytes",
            Self::Lines => "lines",
            Self::Frames => "frames",
        }
    }
}

#[derive(Debug, Default)]
struct QueueState {
    chunks: VecDeque<Vec<u8>>,
    bytes: usize,
    closed: bool,
}

#[derive(Debug)]
struct SharedQueue {
    unit: ItemKind,
    state: Mutex<QueueState>,
    changed: Condvar,
    dropped: AtomicU64,
}

/// A bounded queue and its writer thread. Dropping it waits up to [`DRAIN_TIMEOUT`] for the thread.
#[derive(Debug)]
pub struct OutputQueue {
    queue: Arc<SharedQueue>,
    /// Carries no messages. It disconnects when the thread exits.
    exited: Receiver<()>,
}

impl OutputQueue {
    /// Spawns the writer thread `name`. `write` receives batches of chunks, oldest first, and may block. The
    /// queue closes when `write` returns false.
    ///
    /// Fails if the thread cannot be started.
    pub fn spawn(
        name: String,
        unit: ItemKind,
        mut write: impl FnMut(Vec<Vec<u8>>) -> bool + Send + 'static,
    ) -> io::Result<Self> {
        let (exit_guard, exited) = sync_channel(0);
        let dropped = Default::default();
        let queue = Arc::new(SharedQueue { unit, state: Default::default(), changed: Default::default(), dropped });
        let shared = queue.clone();
        std::thread::Builder::new().name(name.clone()).spawn(move || {
            let _exit_guard = exit_guard;
            let mut reported = 0;
            let mut limiter = RateLimiter::default();
            while let Some(batch) = shared.next_batch() {
                if !write(batch) {
                    shared.close();
                    return;
                }
                let dropped = shared.dropped.load(Ordering::Relaxed);
                // Drops whose warning is rate-limited are included in the next warning.
                if dropped > reported && limiter.try_acquire().is_some() {
                    tracing::warn!("{name} stalled: dropped {} {}", dropped - reported, unit.name());
                    reported = dropped;
                }
            }
        })?;
        Ok(Self { queue, exited })
    }

    /// Queues `chunk`. Returns false if it was dropped because the queue is full or closed.
    pub fn try_push(&self, chunk: Vec<u8>) -> bool {
        let size = if self.queue.unit == ItemKind::Bytes { chunk.len() as u64 } else { 1 };
        let accepted = self.queue.push(chunk);
        if !accepted {
            self.queue.dropped.fetch_add(size, Ordering::Relaxed);
        }
        accepted
    }

    /// Closes the queue. The thread exits after writing the queued chunks.
    pub fn close(&mut self) {
        self.queue.close();
    }

    /// After [`OutputQueue::close`], waits for the thread to exit, at most until `deadline`. Returns true if
    /// it has exited.
    pub fn wait_closed(&self, deadline: Instant) -> bool {
        let remaining = deadline.saturating_duration_since(Instant::now());
        self.exited.recv_timeout(remaining) == Err(RecvTimeoutError::Disconnected)
    }
}

impl Drop for OutputQueue {
    fn drop(&mut self) {
        if self.queue.close() {
            self.wait_closed(Instant::now() + DRAIN_TIMEOUT);
        }
    }
}

impl SharedQueue {
    /// Locks the state. The lock is never held during a write.
    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push(&self, chunk: Vec<u8>) -> bool {
        let mut state = self.state();
        let fits = state.bytes + chunk.len() <= MAX_QUEUED_BYTES
            && (self.unit != ItemKind::Frames || state.chunks.len() < MAX_QUEUED_FRAMES);
        if state.closed || !fits {
            return false;
        }
        // The writer sleeps only on an empty queue, and waking it costs a syscall.
        let was_empty = state.chunks.is_empty();
        state.bytes += chunk.len();
        // A serial port produces one chunk per character. Without merging, the allocation overhead would be
        // many times the data.
        let merged = match state.chunks.back_mut() {
            Some(last) if self.unit != ItemKind::Frames && last.len() + chunk.len() <= BATCH_BYTES => {
                last.extend_from_slice(&chunk);
                true
            }
            _ => false,
        };
        if !merged {
            state.chunks.push_back(chunk);
        }
        drop(state);
        if was_empty {
            self.changed.notify_one();
        }
        true
    }

    /// Closes the queue. Returns true if it was open.
    fn close(&self) -> bool {
        let was_closed = std::mem::replace(&mut self.state().closed, true);
        self.changed.notify_one();
        !was_closed
    }

    /// Blocks until a chunk is queued, and returns one batch. Returns `None` once the queue is closed and
    /// empty.
    fn next_batch(&self) -> Option<Vec<Vec<u8>>> {
        let mut state = self.state();
        while state.chunks.is_empty() {
            if state.closed {
                return None;
            }
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some(chunk) = state.chunks.pop_front()
        {
            bytes += chunk.len();
            batch.push(chunk);
        }
        state.bytes -= bytes;
        Some(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::{Sender, channel};

    /// Returns a queue whose writer blocks until the returned sender is dropped, and a receiver for the
    /// written batches.
    fn blocked_queue(unit: ItemKind) -> (OutputQueue, Sender<()>, Receiver<Vec<Vec<u8>>>) {
        let (unblock, gate) = channel::<()>();
        let (written, batches) = channel();
        let queue = OutputQueue::spawn("test-out".into(), unit, move |batch| {
            let _ = gate.recv();
            written.send(batch).is_ok()
        });
        (queue.expect("spawn the queue thread"), unblock, batches)
    }

    #[test]
    fn stalled_queue_drops_entire_frames_without_blocking() {
        let (queue, unblock, batches) = blocked_queue(ItemKind::Frames);
        let chunk = |n: usize| (n as u64).to_le_bytes().repeat(128);
        let accepted: Vec<usize> = (0..8000).filter(|n| queue.try_push(chunk(*n))).collect();
        assert!((4096..8000).contains(&accepted.len()), "{} of 8000 KiB", accepted.len());
        drop(unblock);
        drop(queue);
        let received: Vec<Vec<u8>> = batches.into_iter().flatten().collect();
        assert_eq!(received, accepted.into_iter().map(chunk).collect::<Vec<_>>());
    }

    #[test]
    fn small_chunks_are_merged_and_bounded_in_bytes() {
        let (queue, unblock, batches) = blocked_queue(ItemKind::Bytes);
        let accepted = (0..MAX_QUEUED_BYTES + 3 * BATCH_BYTES).filter(|n| queue.try_push(vec![*n as u8])).count();
        assert!(accepted >= MAX_QUEUED_BYTES, "{accepted} characters");
        assert_eq!(queue.queue.dropped.load(Ordering::Relaxed), (MAX_QUEUED_BYTES + 3 * BATCH_BYTES - accepted) as u64);
        assert!(queue.queue.state().chunks.len() <= MAX_QUEUED_BYTES / BATCH_BYTES + 1, "chunks must be merged");
        drop(unblock);
        drop(queue);
        let received: Vec<u8> = batches.into_iter().flatten().flatten().collect();
        assert!(received.iter().enumerate().all(|(n, byte)| *byte == n as u8) && received.len() == accepted);
    }
}
