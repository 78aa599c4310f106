//! Gives a running machine another runner, and so another library OS. The guest's memory is not copied.
//!
//! ```text
//! old runner ── exported state ──► new runner, with a memory file of its own ── heap ──► the machine's memory file
//! ```
//!
//! The primary logs [`PreemptionEvent::Upgrade`], and a replica that replays the log does the same at that step. A
//! checkpoint names its runner instead.
//!
//! Invariant: the primary changes and logs nothing until the new runner has read the state.

use super::*;
use crate::changes::{HEAP_RANGE, copy_range};
use crate::mailbox::{MAX_EXPORT_BYTES, state_range};
use crate::memory_file::data_ranges;
use crate::process::HANG_TIMEOUT;
use crate::runner::{MAX_STATE_BYTES, Runner};

/// The result of [`NativeMachine::request_upgrade`]: how long the guest has paused, or why it has kept its runner.
pub type UpgradeResult = Result<Duration, String>;

/// What an upgrade may take.
struct Limits {
    state_bytes: u64,
    /// By how much the heap may grow. What threads have shared, such as their credentials, is imported for each.
    growth_bytes: u64,
    /// For the import.
    timeout: Duration,
}

/// The timeout is below the default `stall-timeout`.
const PRIMARY_LIMITS: Limits =
    Limits { state_bytes: MAX_STATE_BYTES, growth_bytes: 32 << 20, timeout: Duration::from_secs(4) };
/// The heaps of replicas differ slightly, and a replica must not refuse what its primary has done.
const REPLAY_LIMITS: Limits = Limits { state_bytes: u64::MAX, growth_bytes: u64::MAX, timeout: HANG_TIMEOUT };

/// A runner, and a memory file whose heap has the machine's state for it.
struct Prepared {
    runner: Runner,
    /// The worker that has read the state.
    pool: WorkerPool,
    started_at: Instant,
}

/// A primary's progress.
#[derive(Default)]
pub(super) struct Upgrade {
    requested: Option<Runner>,
    /// For the event that is about to be applied.
    prepared: Option<Prepared>,
    result: Option<UpgradeResult>,
}

impl Upgrade {
    pub(super) fn is_requested(&self) -> bool {
        self.requested.is_some()
    }
}

impl NativeMachine {
    /// Makes [`Preempt::interrupt`] return the input that changes the runner, at the next step boundary. `None` withdraws
    /// the request. Every replica must have `runner` in its store, or it fails.
    pub fn request_upgrade(&mut self, runner: Option<Runner>) {
        self.upgrade = Upgrade { requested: runner, ..Upgrade::default() };
    }

    /// Returns the result of that request, once.
    pub fn take_upgrade_result(&mut self) -> Option<UpgradeResult> {
        self.upgrade.result.take()
    }

    /// Returns the machine's own runner if that is `id`, and otherwise one from the store.
    pub(super) fn find_runner(&self, id: RunnerId) -> Result<Runner, RunnerError> {
        if id == self.runner() { Ok(self.pool.files.runner.clone()) } else { RunnerStore::get().load(id) }
    }

    /// Returns the event for the requested upgrade, if the machine is ready for it and the new runner accepts the state.
    pub(super) fn begin_upgrade(&mut self) -> Option<PreemptionEvent> {
        if self.is_mid_step() || self.has_detached_threads() {
            return None;
        }
        let runner = self.upgrade.requested.take()?;
        let event = PreemptionEvent::Upgrade { runner: runner.id() };
        match self.prepare_upgrade(runner, &PRIMARY_LIMITS) {
            Ok(prepared) => self.upgrade.prepared = Some(prepared),
            Err(error) => {
                self.upgrade.result = Some(Err(error.to_string()));
                return None;
            }
        }
        Some(event)
    }

    /// Exports the state, and requests its import from `target`. Returns the size of the heap that it came from.
    fn send_state(&mut self, target: &mut WorkerPool, max_bytes: u64) -> Result<u64, BuildError> {
        self.stop_cpus();
        let inputs = self.take_inputs();
        let (len, heap_bytes) = match self.round_trip(&GuestRequest::ExportState { inputs, max_bytes }) {
            GuestResponse::Exported { len: len @ ..=MAX_EXPORT_BYTES, heap_bytes } => (len, heap_bytes),
            GuestResponse::Rejected { reason } => return Err(BuildError::Rejected(reason)),
            _ => self.pool.abort("unexpected response"),
        };
        copy_range(&self.pool.memory, state_range(len), &target.memory, state_range(len).start)?;
        target.send_first(&GuestRequest::ImportState { len })?;
        Ok(heap_bytes)
    }

    fn prepare_upgrade(&mut self, runner: Runner, limits: &Limits) -> Result<Prepared, BuildError> {
        let started_at = Instant::now();
        // The new worker starts during the export, and the exported state is freed during the import.
        self.pool.unpin();
        let files = WorkerFiles { runner: runner.clone(), root: self.pool.files.root.clone() };
        let options = PoolOptions { kind: PoolKind::Forked, cpus: 1, preserves_file: false };
        let mut pool = WorkerPool::start(memory_file::create()?, files, options)?;
        let sent = self.send_state(&mut pool, limits.state_bytes);
        memory_file::clear(&self.pool.memory, state_range(MAX_EXPORT_BYTES))?;
        let heap_bytes = sent?;
        if !matches!(pool.receive_first(Some(limits.timeout))?, GuestResponse::Done) {
            return Err(unexpected_response());
        }
        let new_bytes: u64 = data_ranges(&pool.memory, HEAP_RANGE).iter().map(|range| range.end - range.start).sum();
        if new_bytes.saturating_sub(heap_bytes) > limits.growth_bytes {
            let cause = format!("the state would take {} MiB instead of {} MiB", new_bytes >> 20, heap_bytes >> 20);
            return Err(BuildError::Rejected(cause));
        }
        Ok(Prepared { runner, pool, started_at })
    }

    /// Applies [`PreemptionEvent::Upgrade`]. Exits the process if that fails, because the log continues with that runner.
    pub(super) fn apply_upgrade(&mut self, id: RunnerId) {
        let result = self.try_apply_upgrade(id);
        let pause = result.unwrap_or_else(|error| self.pool.abort(&format!("cannot change the runner: {error}")));
        tracing::info!(pause_ms = pause.as_millis() as u64, "the workload continues with the runner {id}");
        self.upgrade.result = Some(Ok(pause));
    }

    fn try_apply_upgrade(&mut self, id: RunnerId) -> Result<Duration, BuildError> {
        let prepared = match self.upgrade.prepared.take() {
            Some(prepared) => prepared,
            None => self.prepare_upgrade(self.find_runner(id)?, &REPLAY_LIMITS)?,
        };
        assert_eq!(prepared.runner.id(), id, "an event is applied before the next one is made");
        let Prepared { runner, pool, started_at } = prepared;
        self.pool.replace_runner(runner, pool)?;
        self.resend_heap();
        Ok(started_at.elapsed())
    }
}
