//! Implements [`Preempt`] for [`NativeMachine`]: the inputs that the primary generates itself.

use super::*;

impl NativeMachine {
    /// Fetches the first chunk of the running thread's state. See [`GuestRequest::Preempt`].
    pub(super) fn begin_preemption(&mut self, force: bool, kill: bool) -> Option<Input> {
        let max_bytes = max_state_bytes(self.compute_time[0]);
        self.fetch_preemption_chunk(&GuestRequest::Preempt { force, kill, max_bytes })
    }

    /// Fetches one chunk of preemption state from the guest process.
    fn fetch_preemption_chunk(&mut self, request: &GuestRequest) -> Option<Input> {
        let (started, bytes_so_far) =
            self.preemption_transfer.take().map_or((Instant::now(), 0), |transfer| (transfer.started, transfer.bytes));
        let GuestResponse::PreemptionChunk(chunk) = self.round_trip(request) else {
            self.process.abort("unexpected response")
        };
        let Some(chunk) = chunk else {
            self.preemption_policy.record_oversized(self.compute_time[0]);
            return None;
        };
        let bytes = bytes_so_far + chunk.len();
        if chunk.len() as u64 > 2 * CHUNK_BYTES || bytes as u64 > 2 * max_state_bytes(self.compute_time[0]) {
            self.process.abort("preemption state exceeds the size limit");
        }
        match chunk.first().is_some_and(|flags| flags & LAST_CHUNK != 0) {
            true => self.preemption_policy.record_transfer(bytes, started.elapsed()),
            false => self.preemption_transfer = Some(PreemptionTransfer { started, bytes, should_yield: true }),
        }
        Some(Input::Console { console: PREEMPTION_CONSOLE, bytes: chunk.into_vec() })
    }
}

impl Preempt for NativeMachine {
    fn is_in_long_step(&self) -> bool {
        self.is_run_in_progress
    }

    fn request_stop(&mut self) {}

    fn has_detached_threads(&self) -> bool {
        false
    }

    fn interrupt(&mut self, force: bool) -> Option<Input> {
        if let Some(transfer) = &mut self.preemption_transfer {
            return if std::mem::take(&mut transfer.should_yield) {
                None
            } else {
                self.fetch_preemption_chunk(&GuestRequest::NextChunk)
            };
        }
        if !self.is_run_in_progress
            && let Some(input) = self.enforce_memory_limit().or_else(|| self.measure_memory())
        {
            return Some(input);
        }
        if self.is_run_in_progress || !self.is_mid_step || !self.preemption_policy.is_due(self.compute_time[0], force) {
            return None;
        }
        self.begin_preemption(force, false)
    }
}
