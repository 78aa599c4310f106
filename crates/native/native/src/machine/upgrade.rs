//! Gives a running machine another runner, and so another library OS. The guest's memory is not copied.
//!
//! ```text
//! old runner ── exported state ──► importer ── heap ──► the machine's memory file
//! ```
//!
//! The *importer* is a worker of the new runner, with a memory file of its own.
//!
//! The primary logs [`PreemptionEvent::Upgrade`], and a replica that replays the log does the same at that step. A
//! checkpoint names its runner instead.
//!
//! Invariant: the primary changes and logs nothing until the new runner has read the state.

use super::*;
use crate::changes::{HEAP_RANGE, copy_range};
use crate::process::HANG_TIMEOUT;
use pollux_runner_interface::mailbox::{MAX_EXPORT_BYTES, state_range};
use pollux_runner_interface::memory_file::data_ranges;
use pollux_runner_interface::runner::{MAX_STATE_BYTES, Runner};
use pollux_types::Hint;
use std::fs::File;
use std::thread::JoinHandle;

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

const IMPORTER_OPTIONS: PoolOptions = PoolOptions { kind: PoolKind::Forked, cpus: 1, preserves_file: false };
/// The most memory that an importer gets in advance for the state, and for its heap.
const MAX_PREALLOCATED_BYTES: u64 = 16 << 20;

/// How long the pause is put off for the start of the importer. One that fails is noticed later.
const START_TIMEOUT: Duration = Duration::from_millis(200);

/// An importer whose heap has the machine's state.
pub(super) struct Prepared {
    importer: WorkerPool,
    started_at: Instant,
}

/// A primary's progress.
#[derive(Default)]
pub(super) enum Upgrade {
    #[default]
    Idle,
    /// The guest runs while this thread starts the importer.
    Starting(JoinHandle<Result<WorkerPool, BuildError>>),
    /// The importer waits for the state, which needs a step boundary.
    Started(WorkerPool),
    /// The event is about to be applied.
    Prepared(Prepared),
    Ended(UpgradeResult),
}

impl Upgrade {
    pub(super) fn needs_step_boundary(&self) -> bool {
        matches!(self, Self::Started(_))
    }
}

fn heap_file_bytes(memory: &File) -> u64 {
    data_ranges(memory, HEAP_RANGE).iter().map(|range| range.end - range.start).sum()
}

/// Starts the importer of the machine with the memory file `source`, and does what need not wait for the pause.
fn start_importer_early(files: WorkerFiles, source: &File) -> Result<WorkerPool, BuildError> {
    let memory = memory_file::create()?;
    // Allocating these pages would take a quarter of the import.
    let bytes = heap_file_bytes(source).min(MAX_PREALLOCATED_BYTES);
    memory_file::write_zeros(&memory, state_range(bytes))?;
    memory_file::write_zeros(&memory, HEAP_RANGE.start..HEAP_RANGE.start + bytes)?;
    let importer = WorkerPool::start(memory, files, IMPORTER_OPTIONS)?;
    importer.wait_until_idle(START_TIMEOUT);
    Ok(importer)
}

impl NativeMachine {
    /// Starts `runner` beside the guest. Once [`NativeMachine::poll_upgrade`] has noticed that, [`Preempt::interrupt`]
    /// returns the input that changes the runner, at the next step boundary. `None` withdraws the request. Every replica
    /// must have `runner` in its store, or it fails.
    pub fn request_upgrade(&mut self, runner: Option<Runner>) {
        self.upgrade = Upgrade::Idle;
        let Some(runner) = runner else { return };
        // The thread and the importer inherit the CPUs of this thread.
        self.pool.unpin();
        let files = WorkerFiles { runner, root: self.pool.files.root.clone() };
        let memory = self.pool.memory.clone();
        let start = move || start_importer_early(files, &memory);
        let thread = std::thread::Builder::new().name("importer".into()).spawn(start);
        self.upgrade = match thread {
            Ok(thread) => Upgrade::Starting(thread),
            Err(error) => Upgrade::Ended(Err(format!("cannot start a thread: {error}"))),
        };
    }

    /// Advances that request, without blocking. Returns its result, once.
    ///
    /// An error says why the guest has kept its runner.
    pub fn poll_upgrade(&mut self) -> Option<UpgradeResult> {
        match std::mem::take(&mut self.upgrade) {
            Upgrade::Starting(thread) if thread.is_finished() => match thread.join() {
                Ok(Ok(importer)) => self.upgrade = Upgrade::Started(importer),
                Ok(Err(error)) => return Some(Err(error.to_string())),
                Err(_) => return Some(Err("the thread that starts the runner has panicked".into())),
            },
            Upgrade::Ended(result) => return Some(result),
            unchanged => self.upgrade = unchanged,
        }
        None
    }

    /// Returns the machine's own runner if that is `id`, and otherwise one from the store.
    pub(super) fn find_runner(&self, id: RunnerId) -> Result<Runner, RunnerError> {
        if id == self.runner() { Ok(self.pool.files.runner.clone()) } else { RunnerStore::get().load(id) }
    }

    /// Returns the event for the requested upgrade, if the machine is ready for it and the new runner accepts the state.
    pub(super) fn begin_upgrade(&mut self) -> Option<PreemptionEvent> {
        if !self.upgrade.needs_step_boundary() || self.is_mid_step() || self.has_detached_threads() {
            return None;
        }
        let Upgrade::Started(importer) = std::mem::take(&mut self.upgrade) else { return None };
        let event = PreemptionEvent::Upgrade { runner: importer.files.runner.id() };
        match self.prepare_upgrade(importer, &PRIMARY_LIMITS) {
            Ok(prepared) => self.upgrade = Upgrade::Prepared(prepared),
            Err(error) => {
                self.upgrade = Upgrade::Ended(Err(error.to_string()));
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

    fn prepare_upgrade(&mut self, mut importer: WorkerPool, limits: &Limits) -> Result<Prepared, BuildError> {
        let started_at = Instant::now();
        // The exported state is freed during the import, and the old workers exit while a new one starts.
        self.pool.unpin();
        let sent = self.send_state(&mut importer, limits.state_bytes);
        memory_file::clear(&self.pool.memory, state_range(MAX_EXPORT_BYTES))?;
        let heap_bytes = sent?;
        if !matches!(importer.receive_first(Some(limits.timeout))?, GuestResponse::Done) {
            return Err(unexpected_response());
        }
        let new_bytes = heap_file_bytes(&importer.memory);
        if new_bytes.saturating_sub(heap_bytes) > limits.growth_bytes {
            let cause = format!("the state would take {} MiB instead of {} MiB", new_bytes >> 20, heap_bytes >> 20);
            return Err(BuildError::Rejected(cause));
        }
        Ok(Prepared { importer, started_at })
    }

    /// Applies [`PreemptionEvent::Upgrade`]. Exits the process if that fails, because the log continues with that runner.
    pub(super) fn apply_upgrade(&mut self, id: RunnerId) {
        let result = self.try_apply_upgrade(id);
        let pause =
            result.unwrap_or_else(|error| self.pool.abort(&format!("cannot change the runner: {}", error.to_line())));
        tracing::info!(pause_ms = pause.as_millis() as u64, "the workload continues with the runner {id}");
        self.upgrade = Upgrade::Ended(Ok(pause));
    }

    fn try_apply_upgrade(&mut self, id: RunnerId) -> Result<Duration, BuildError> {
        let Prepared { importer, started_at } = match std::mem::take(&mut self.upgrade) {
            Upgrade::Prepared(prepared) => prepared,
            _ => {
                // A replica that replays has no notice. Its importer starts during the export.
                let started_at = Instant::now();
                let files = WorkerFiles { runner: self.find_runner(id)?, root: self.pool.files.root.clone() };
                self.pool.unpin();
                let importer = WorkerPool::start(memory_file::create()?, files, IMPORTER_OPTIONS)?;
                Prepared { started_at, ..self.prepare_upgrade(importer, &REPLAY_LIMITS)? }
            }
        };
        assert_eq!(importer.files.runner.id(), id, "an event is applied before the next one is made");
        self.pool.replace_runner(importer)?;
        self.resend_heap();
        Ok(started_at.elapsed())
    }
}
