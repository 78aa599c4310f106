//! Limits what all TCP connections send at once without a syscall.
//!
//! One small frame can make a connection send its whole window, and a takeover makes all connections do that. The host
//! takes the frames only after a batch of inputs, so they could use up the machine's memory. The limit depends on
//! replicated state alone, and not on when the host takes them.

use crate::net::ip::MILLISECOND;

const DURATION: u64 = MILLISECOND;
/// A burst may take this fraction of the memory size, within the two bounds.
const MEMORY_DIVISOR: u64 = 32;
const MIN_BYTES: u64 = 1 << 20;
const MAX_BYTES: u64 = 16 << 20;
/// What a queued frame takes beyond its bytes.
const FRAME_OVERHEAD_BYTES: u64 = 128;

#[derive(Default)]
pub(super) struct Burst {
    syscall_count: u64,
    /// In virtual nanoseconds.
    pub(super) ends_at: u64,
    remaining_bytes: u64,
}

impl Burst {
    /// Starts the next burst if the guest has made a syscall, or if the time is over.
    pub(super) fn renew(&mut self, syscall_count: u64, memory_bytes: u64, now: u64) {
        if syscall_count != self.syscall_count || now >= self.ends_at {
            let remaining_bytes = (memory_bytes / MEMORY_DIVISOR).clamp(MIN_BYTES, MAX_BYTES);
            *self = Self { syscall_count, ends_at: now.saturating_add(DURATION), remaining_bytes };
        }
    }

    pub(super) fn add_frame(&mut self, bytes: usize) {
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes as u64 + FRAME_OVERHEAD_BYTES);
    }

    pub(super) fn is_full(&self) -> bool {
        self.remaining_bytes == 0
    }
}
