//! Moves through the recording of a native workload, in both directions.
//!
//! A replay runs from step to step at full speed. Between two steps, and to find a breakpoint, it executes single
//! instructions, which is far slower. It goes back by starting again at the beginning of the recording.

use anyhow::{Context, Result, anyhow, ensure};
use pollux_machine::{HeapMemory, Restore, RestoreBuilder};
use pollux_native::{DebugStops, NativeMachine, RunningThread, Stepped};
use pollux_replica::history::recording::{self, RESTORE_CONTEXT, RecordingReader};
use pollux_replica::machine::snapshot_file::load_machine;
use pollux_replication::Divergence;
use pollux_replication::replay::{Replay, ReplayProgress};
use pollux_types::{Icount, Record};
use std::io::Read;
use std::path::PathBuf;

/// The instructions of one request, between which a search can be interrupted.
const BATCH_INSTRUCTIONS: u64 = 20_000;

/// Returns whether a snapshot or a recording holds a native workload. An unreadable file does not.
pub(crate) fn is_native(path: &PathBuf) -> bool {
    let mut prefix = Vec::new();
    let _ = std::fs::File::open(path)
        .and_then(|file| file.take(pollux_native::PROBE_BYTES as u64).read_to_end(&mut prefix));
    pollux_native::is_native(&recording::snapshot_prefix(path).unwrap_or(prefix))
}

fn diverged(Divergence { icount, difference }: Divergence) -> anyhow::Error {
    anyhow!("cannot replay the recording: it differs at icount {icount}: {difference}")
}

/// An instant: the steps so far, and the instructions since the last step and its inputs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Position {
    pub icount: u64,
    pub instructions: u64,
}

impl Position {
    pub(crate) fn at_step(icount: u64) -> Self {
        Self { icount, instructions: 0 }
    }
}

/// The end of one call of [`NativeTimeline::advance`].
pub(crate) struct Move {
    /// The instant before the last instruction, and the thread that has executed it.
    pub from: Position,
    pub thread: Option<RunningThread>,
    /// The start of a watched range that this instruction has changed.
    pub changed: Option<u64>,
}

pub(crate) struct NativeTimeline {
    /// `None` if there is only one instant.
    recording: Option<(PathBuf, RecordingReader)>,
    replay: Replay<NativeMachine>,
    /// The first record after the current icount.
    next: Option<Record>,
    instructions: u64,
    pub start_icount: u64,
    /// After a change, call [`Self::refresh`].
    pub stops: DebugStops,
    pub state: Stepped,
}

impl NativeTimeline {
    pub(crate) fn of_machine(machine: NativeMachine) -> Self {
        let replay = Replay::new(machine);
        let stops = DebugStops::default();
        let state = Stepped::default();
        Self { recording: None, start_icount: replay.icount().0, replay, next: None, instructions: 0, stops, state }
    }

    /// Opens a snapshot, or a recording at its start.
    pub(crate) fn open(path: &PathBuf) -> Result<Self> {
        if recording::is_snapshot(path)? {
            return load_machine(path).map(Self::of_machine);
        }
        let mut builder = NativeMachine::builder(Box::new(HeapMemory));
        let mut log = RecordingReader::open(path, |chunk| builder.push(chunk).context(RESTORE_CONTEXT))?;
        let machine = builder.finish().context(RESTORE_CONTEXT)?;
        let mut timeline =
            Self { next: log.next_record()?, recording: Some((path.clone(), log)), ..Self::of_machine(machine) };
        timeline.run_to(timeline.start_icount)?;
        Ok(timeline)
    }

    pub(crate) fn machine(&mut self) -> &mut NativeMachine {
        self.replay.machine()
    }

    pub(crate) fn position(&self) -> Position {
        Position { icount: self.replay.icount().0, instructions: self.instructions }
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.next.is_none()
    }

    /// Returns the running thread, if it belongs to the process of `stops`.
    pub(crate) fn own_thread(&self) -> Option<RunningThread> {
        self.state.running.filter(|thread| thread.pid == self.stops.pid)
    }

    pub(crate) fn is_at_breakpoint(&self) -> bool {
        self.own_thread().is_some_and(|thread| self.stops.breakpoints.contains(&thread.pc))
    }

    pub(crate) fn refresh(&mut self) {
        self.state = self.replay.machine().single_step(0, &self.stops);
    }

    /// Runs at full speed to a step or to the end, and applies the records of that instant.
    pub(crate) fn run_to(&mut self, icount: u64) -> Result<()> {
        while let (Some(record), Some((_, log))) = (&self.next, &mut self.recording) {
            if record.icount.0 > icount {
                while !self.replay.run_towards(Icount(icount), record, &mut Vec::new()).map_err(diverged)? {}
                break;
            }
            if self.replay.step(record, &mut Vec::new()).map_err(diverged)? != ReplayProgress::Running {
                self.next = log.next_record()?;
            }
        }
        self.instructions = 0;
        self.refresh();
        Ok(())
    }

    /// Goes to the icount `at`, or to the end. Fails if the recording does not have that instant.
    pub(crate) fn go_to(&mut self, at: Option<u64>) -> Result<()> {
        self.seek(Position::at_step(at.unwrap_or(u64::MAX)))?;
        let icount = self.position().icount;
        ensure!(at.is_none_or(|at| at == icount), "cannot go to that icount: the nearest in the recording is {icount}");
        Ok(())
    }

    pub(crate) fn seek(&mut self, to: Position) -> Result<()> {
        if let Some((path, _)) = self.recording.as_ref()
            && to < self.position()
        {
            *self = Self { stops: self.stops.clone(), ..Self::open(path)? };
        }
        if to.icount > self.position().icount {
            self.run_to(to.icount)?;
        }
        self.refresh();
        while self.position() < to && !self.is_at_end() {
            self.advance(to.instructions - self.instructions)?;
        }
        Ok(())
    }

    /// Executes at least one instruction and at most `max`, up to a stop or through the next step. With 0, runs through
    /// the next step at full speed.
    pub(crate) fn advance(&mut self, max: u64) -> Result<Move> {
        let Stepped { running: thread, watched, .. } = std::mem::take(&mut self.state);
        if max > 0 {
            self.state = self.replay.machine().single_step(max.min(BATCH_INSTRUCTIONS), &self.stops);
            self.instructions += self.state.instructions;
        }
        let mut from = self.position();
        if self.state.is_at_step || self.state.instructions == 0 {
            self.run_to(from.icount.saturating_add(1))?;
        } else {
            from.instructions -= 1;
        }
        // Mapping or unmapping a range is no write.
        let index = watched.iter().zip(&self.state.watched).position(|(old, new)| old.len() == new.len() && old != new);
        Ok(Move { from, thread, changed: index.and_then(|index| Some(self.stops.watchpoints.get(index)?.start)) })
    }

    /// Goes back to the last instant at which `select` has returned a value, and returns that value. Otherwise stays at
    /// the current instant. `select` sees each move of the process of `stops`, and with `None` each instant between them.
    pub(crate) fn find_last<T>(
        &mut self,
        should_continue: &mut dyn FnMut() -> bool,
        select: impl Fn(&Self, Option<&Move>) -> Option<T>,
    ) -> Result<Option<T>> {
        let origin = self.position();
        let mut found = None;
        let mut steps = u64::from(origin.instructions == 0);
        let mut end = origin;
        while found.is_none() && end > Position::at_step(self.start_icount) {
            let start = Position::at_step(end.icount.saturating_sub(steps).max(self.start_icount));
            self.seek(start)?;
            while self.position() < end && !self.is_at_end() {
                if !should_continue() {
                    return self.seek(origin).map(|()| None);
                }
                found = select(self, None).map(|value| (self.position(), value)).or(found);
                let max =
                    if self.position().icount == end.icount { end.instructions - self.instructions } else { u64::MAX };
                let last = self.advance(self.own_thread().map_or(0, |_| max))?;
                found = select(self, Some(&last)).map(|value| (last.from, value)).or(found);
            }
            steps = steps.saturating_mul(2).max(1);
            end = start;
        }
        let (position, value) = found.unzip();
        self.seek(position.unwrap_or(origin)).map(|()| value)
    }
}
