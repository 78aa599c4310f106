//! Moves through a recording in both directions, to an instant (an icount, or number of executed instructions), a
//! breakpoint or a watchpoint.
//!
//! A machine cannot execute backwards. To find the previous hit, the timeline restores the latest earlier snapshot,
//! replays to the current instant, and takes the last hit. If there is none, it repeats this for the interval before
//! that snapshot.

use crate::snapshots::Snapshots;
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::fmt;
use pollux_machine::{CowSnapshot, HeapMemory, Inspect, Machine};
use pollux_replication::Divergence;
use pollux_replication::replay::{Replay, ReplayProgress};
use pollux_riscv::engine::Engine;
use pollux_riscv::snapshot::SnapshotError;
use pollux_riscv::{DebugTriggers, RiscvMachine, TriggerHit};
use pollux_types::{Icount, Record};

/// The number of steps between checks for an interruption; about 10 ms.
const SLICE_STEPS: u64 = 10_000_000;
/// The number of steps between snapshots.
const SNAPSHOT_INTERVAL_STEPS: u64 = 500_000_000;
/// A long seek takes a snapshot this many steps before its target, which makes stepping backwards from there
/// fast.
const NEAR_SNAPSHOT_STEPS: u64 = 30_000_000;

/// After this many hits in one interval, the search bisects instead of visiting each.
const MAX_HITS: u32 = 1000;

/// A seekable source of log records.
pub trait RecordSource {
    /// A position between two records.
    type Position: Clone;
    type Error: fmt::Display + fmt::Debug;
    /// Returns the position before the next record.
    fn position(&self) -> Self::Position;
    /// Continues reading at `position`.
    ///
    /// Fails if the source cannot return to `position`.
    fn seek(&mut self, position: &Self::Position) -> Result<(), Self::Error>;
    /// Returns the next record, or `None` at the end.
    ///
    /// Fails if the source cannot be read or is corrupt.
    fn next(&mut self) -> Result<Option<Record>, Self::Error>;
}

/// Creates the execution engine for each restored machine. `None` selects the interpreter.
pub type EngineFactory = Box<dyn FnMut() -> Option<Box<dyn Engine>>>;

/// An error while moving through a recording.
#[derive(Debug, thiserror::Error)]
pub enum SeekError<E: fmt::Display + fmt::Debug> {
    #[error("the replay differs from the recording at icount {}: {}", .0.icount, .0.difference)]
    Diverged(Divergence),
    #[error("{0}")]
    RecordSource(E),
    #[error("cannot restore a snapshot: {0}")]
    Snapshot(SnapshotError),
}

/// A breakpoint or watchpoint hit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hit {
    pub cause: TriggerHit,
    /// The hart that caused the hit, or `None` for a device's DMA.
    pub hart: Option<usize>,
}

/// Why the timeline stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StopReason {
    /// The requested instant was reached.
    Reached,
    /// A breakpoint or watchpoint was hit.
    Hit(Hit),
    /// The start or the end of the recording was reached.
    EndOfRecording,
    /// The caller interrupted the run.
    Interrupted,
}

/// The result of a search for the last hit in an interval.
enum SearchResult {
    NotFound,
    /// The instant of the breakpoint, or the one before the watched write.
    Found(Icount, Hit),
    Interrupted,
}

type Position<R> = (<R as RecordSource>::Position, Option<Record>);

/// A recording, and a machine at one of its instants.
///
/// A move fails with `Diverged` if the replay differs from the recording, with `RecordSource` if the records cannot be
/// read, and with `Snapshot` if a snapshot cannot be restored. The timeline may then be at any instant.
pub struct Timeline<R: RecordSource> {
    records: R,
    /// The first record that has not been applied.
    next_record: Option<Record>,
    replay: Replay<RiscvMachine>,
    engine_factory: EngineFactory,
    snapshots: Snapshots<Position<R>>,
    stops: DebugTriggers,
    start_icount: Icount,
    /// The icount of the last snapshot, even if it was dropped.
    last_snapshot_attempt: Icount,
}

impl<R: RecordSource> Timeline<R> {
    /// Opens a recording whose initial state is `machine`. Snapshots may use `max_bytes` of memory.
    ///
    /// Fails with `RecordSource` or `Diverged` if the records of the first instant cannot be read or replayed.
    pub fn new(
        mut machine: RiscvMachine,
        mut records: R,
        mut engine_factory: EngineFactory,
        max_bytes: usize,
    ) -> Result<Self, SeekError<R::Error>> {
        machine.set_engine(engine_factory());
        let next = records.next().map_err(SeekError::RecordSource)?;
        let start_icount = machine.icount();
        let snapshots = Snapshots::new(max_bytes);
        let replay = Replay::new(machine);
        let mut timeline = Self {
            records,
            next_record: next,
            replay,
            engine_factory,
            snapshots,
            stops: DebugTriggers::default(),
            start_icount,
            last_snapshot_attempt: start_icount,
        };
        // Apply the inputs of the first instant.
        timeline.run_to(start_icount, &mut || true)?;
        timeline.take_snapshot();
        Ok(timeline)
    }

    /// Returns the current instant.
    pub fn icount(&self) -> Icount {
        self.replay.icount()
    }

    /// Returns the first instant of the recording.
    #[must_use]
    pub fn start_icount(&self) -> Icount {
        self.start_icount
    }

    /// Returns the machine, with a snapshot of the current instant active for inspection.
    pub fn machine(&mut self) -> &RiscvMachine {
        let machine = self.replay.machine();
        if machine.snapshot_icount() != Some(machine.icount()) {
            machine.begin_snapshot();
        }
        machine
    }

    /// The hart that has taken the last step, or is about to take the next one.
    pub fn current_hart(&mut self) -> usize {
        self.replay.machine().current_hart()
    }

    /// Returns the breakpoints and watchpoints.
    pub fn stops(&mut self) -> &mut DebugTriggers {
        &mut self.stops
    }

    /// Runs to the next hit or to `until`, ignoring a hit at the current instant. Calls `should_continue`
    /// periodically.
    ///
    /// Fails as described at [`Timeline`].
    pub fn run_forward(
        &mut self,
        until: Icount,
        should_continue: &mut dyn FnMut() -> bool,
    ) -> Result<StopReason, SeekError<R::Error>> {
        self.arm_stops(true);
        self.run_to(until, should_continue)
    }

    /// Moves to an instant, clamped to the recording. Ignores breakpoints.
    ///
    /// Fails as described at [`Timeline`].
    pub fn seek(&mut self, at: Icount) -> Result<StopReason, SeekError<R::Error>> {
        self.seek_while(at, &mut || true)
    }

    /// Like [`Self::seek`], but calls `should_continue` periodically.
    ///
    /// Fails as described at [`Timeline`].
    pub fn seek_while(
        &mut self,
        at: Icount,
        should_continue: &mut dyn FnMut() -> bool,
    ) -> Result<StopReason, SeekError<R::Error>> {
        let target = at.max(self.start_icount);
        let near = Icount(target.0.saturating_sub(NEAR_SNAPSHOT_STEPS)).max(self.start_icount);
        let start = self.snapshots.latest(target).map_or(self.start_icount, |snapshot| snapshot.at);
        if target < self.icount() || start > self.icount() {
            self.restore(start)?;
        }
        self.replay.machine().set_debug_triggers(&DebugTriggers::default(), false);
        if near.0 > self.icount().0.saturating_add(NEAR_SNAPSHOT_STEPS)
            && self.run_to(near, should_continue)? == StopReason::Reached
        {
            self.take_snapshot();
        }
        let reason = self.run_to(target, should_continue)?;
        Ok(if at < self.start_icount { StopReason::EndOfRecording } else { reason })
    }

    /// Moves to the previous hit. For a watchpoint, it stops directly before the write.
    ///
    /// Fails as described at [`Timeline`].
    pub fn run_backward(
        &mut self,
        should_continue: &mut dyn FnMut() -> bool,
    ) -> Result<StopReason, SeekError<R::Error>> {
        let origin = self.icount();
        let mut end = origin;
        while end > self.start_icount {
            let start = self.snapshots.latest(Icount(end.0 - 1)).map_or(self.start_icount, |snapshot| snapshot.at);
            match self.last_hit(start, end, should_continue)? {
                SearchResult::NotFound => end = start,
                SearchResult::Interrupted => {
                    self.seek(origin)?;
                    return Ok(StopReason::Interrupted);
                }
                SearchResult::Found(at, hit) => {
                    self.seek(at)?;
                    if matches!(hit.cause, TriggerHit::Breakpoint(_)) {
                        // The breakpoint may be in an interrupt handler, so let the hart take a pending
                        // interrupt.
                        self.arm_stops(false);
                        self.run_to(at.after(1), &mut || true)?;
                    }
                    return Ok(StopReason::Hit(hit));
                }
            }
        }
        self.seek(self.start_icount)?;
        Ok(StopReason::EndOfRecording)
    }

    /// Finds the last hit in `start..end`. If there are very many, it searches the later half first.
    fn last_hit(
        &mut self,
        start: Icount,
        end: Icount,
        should_continue: &mut dyn FnMut() -> bool,
    ) -> Result<SearchResult, SeekError<R::Error>> {
        let mut start = start;
        let mut until = end;
        let mut last = SearchResult::NotFound;
        // The earlier half, which is searched if the later one has no hit.
        let mut earlier = None;
        loop {
            self.seek(start)?;
            self.arm_stops(false);
            let mut count = 0;
            let reason = loop {
                match self.run_to(until, should_continue)? {
                    StopReason::Hit(hit) => {
                        let now = self.icount();
                        last = match hit.cause {
                            TriggerHit::Breakpoint(_) => SearchResult::Found(now, hit),
                            TriggerHit::Watchpoint(_) => {
                                SearchResult::Found(Icount(now.0.saturating_sub(1)).max(start), hit)
                            }
                        };
                        count += 1;
                        if count == MAX_HITS {
                            break StopReason::Hit(hit);
                        }
                        self.arm_stops(true);
                    }
                    reason => break reason,
                }
            };
            if reason == StopReason::Interrupted || !should_continue() {
                return Ok(SearchResult::Interrupted);
            }
            let now = self.icount();
            if !matches!(reason, StopReason::Hit(_)) || now >= until {
                match earlier.take() {
                    Some((next, next_until)) if count == 0 => {
                        start = next;
                        until = next_until;
                    }
                    _ => return Ok(last),
                }
                continue;
            }
            let middle = Icount(now.0 + (until.0 - now.0) / 2);
            earlier = Some((now, middle));
            start = middle;
        }
    }

    /// Installs the breakpoints and watchpoints in the machine.
    fn arm_stops(&mut self, skip_current: bool) {
        self.replay.machine().set_debug_triggers(&self.stops, skip_current);
    }

    /// Runs to an instant or a hit, and takes snapshots on the way.
    fn run_to(
        &mut self,
        until: Icount,
        should_continue: &mut dyn FnMut() -> bool,
    ) -> Result<StopReason, SeekError<R::Error>> {
        self.replay.machine().discard_snapshot();
        loop {
            let slice = self.icount().after(SLICE_STEPS).min(until);
            match self.advance(slice)? {
                StopReason::Reached if slice >= until => return Ok(StopReason::Reached),
                StopReason::Reached => {}
                other => return Ok(other),
            }
            let latest_snapshot =
                self.snapshots.latest(self.icount()).map_or(self.start_icount, |snapshot| snapshot.at);
            // If the last snapshot was dropped for lack of memory, wait a full interval before the next attempt.
            let last_snapshot_attempt = Some(self.last_snapshot_attempt)
                .filter(|last_snapshot_attempt| *last_snapshot_attempt <= self.icount())
                .unwrap_or_default();
            if self.icount().since(latest_snapshot.max(last_snapshot_attempt)) >= SNAPSHOT_INTERVAL_STEPS {
                self.take_snapshot();
            }
            if !should_continue() {
                return Ok(StopReason::Interrupted);
            }
        }
    }

    /// Runs to a nearby instant or a hit.
    fn advance(&mut self, until: Icount) -> Result<StopReason, SeekError<R::Error>> {
        let mut outputs = Vec::new();
        loop {
            let Some(next) = &self.next_record else { return Ok(StopReason::EndOfRecording) };
            let now = self.replay.icount();
            let is_record_due = next.icount <= now;
            if is_record_due {
                let replayed = self.replay.step(next, &mut outputs).map_err(SeekError::Diverged)?;
                if replayed == ReplayProgress::Ended {
                    return Ok(StopReason::EndOfRecording);
                }
                self.next_record = self.records.next().map_err(SeekError::RecordSource)?;
            } else if now >= until {
                return Ok(StopReason::Reached);
            } else {
                let limit = next.icount.min(until);
                self.replay.run(limit, next, &mut outputs).map_err(SeekError::Diverged)?;
            }
            outputs.clear();
            if let Some(cause) = self.replay.machine().take_trigger_hit() {
                let hart = (!is_record_due).then(|| self.replay.machine().current_hart());
                return Ok(StopReason::Hit(Hit { cause, hart }));
            }
        }
    }

    fn take_snapshot(&mut self) {
        self.last_snapshot_attempt = self.icount();
        let position = (self.records.position(), self.next_record.clone());
        self.snapshots.take(self.replay.machine(), position);
    }

    /// Restores the latest snapshot at or before `at`.
    fn restore(&mut self, at: Icount) -> Result<(), SeekError<R::Error>> {
        let Some(snapshot) = self.snapshots.latest(at) else { return Ok(()) };
        let mut machine = snapshot.restore(Box::new(HeapMemory)).map_err(SeekError::Snapshot)?;
        machine.set_engine((self.engine_factory)());
        let (position, next) = &snapshot.position;
        self.records.seek(position).map_err(SeekError::RecordSource)?;
        self.next_record.clone_from(next);
        self.replay = Replay::new(machine);
        Ok(())
    }
}
