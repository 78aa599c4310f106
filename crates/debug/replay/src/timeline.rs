//! Goes to any instant of a recording, and to whatever is waited for, forwards and backwards.
//!
//! ```text
//!  snapshots   S0 ─────────── S1 ─────────── S2 ──────────── S3
//!  forwards                         here ──────► stops where something is met
//!  backwards   from S1: ├──x───x──x─here     the last that was met; if nothing was, the same from S0 to S1
//! ```
//!
//! A machine cannot execute backwards, but a recording can be replayed from before, at full speed, as often as one likes.

use crate::snapshots::Snapshots;
use crate::traffic::Traffic;
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::fmt;
use pollux_machine::{Freeze, Inspect, Machine, OwnMemory};
use pollux_replica::Divergence;
use pollux_replica::replay::{Replay, Replayed};
use pollux_riscv::engine::Engine;
use pollux_riscv::snapshot::SnapshotError;
use pollux_riscv::{Computer, Stopped, Stops};
use pollux_types::{Icount, Record, VirtTime};

/// Steps between two looks at whether to go on: some 10 ms.
const SLICE_STEPS: u64 = 10_000_000;
/// Steps between two snapshots on new ground.
const SPACING_STEPS: u64 = 500_000_000;
/// A snapshot is taken so many steps before an instant that one goes to, if there is none near: who looks at an instant
/// wants to see those before it.
const NEAR_STEPS: u64 = 30_000_000;

/// What is met so often on one stretch is met all the time.
const MET_MAX: u32 = 1000;

/// What enters the machine, from any place on.
pub trait Records {
    /// Somewhere between two records.
    type Place: Clone;
    /// Why they cannot be read.
    type Error: fmt::Display + fmt::Debug;
    /// Before the next one.
    fn place(&self) -> Self::Place;
    /// Goes on from there.
    fn go_to(&mut self, place: &Self::Place) -> Result<(), Self::Error>;
    /// The next one; `None` at the end.
    fn next(&mut self) -> Result<Option<Record>, Self::Error>;
}

/// Makes what runs the harts, for each machine anew; `None` is the interpreter.
pub type Engines = Box<dyn FnMut() -> Option<Box<dyn Engine>>>;

/// Why one cannot go on.
#[derive(Debug, thiserror::Error)]
pub enum TravelError<E: fmt::Display + fmt::Debug> {
    /// The recording was made by another machine, or is damaged.
    #[error("the replay differs from the recording at icount {}: {}", .0.icount, .0.what)]
    Diverged(Divergence),
    /// The records cannot be read.
    #[error("{0}")]
    Records(E),
    /// There is no room for another machine.
    #[error("the machine cannot be restored: {0}")]
    Snapshot(SnapshotError),
}

/// What was met, and who did it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Met {
    /// What is waited for.
    pub what: Stopped,
    /// The hart whose step it is; `None`: an event did it, such as a disk that has read.
    pub hart: Option<usize>,
}

/// Where a way has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Halt {
    /// At its end.
    Reached,
    /// Where something was met that is waited for.
    Met(Met),
    /// Where the recording begins or ends.
    Edge,
    /// Somewhere: whoever drives it did not want to go on.
    Interrupted,
}

/// What was met last.
enum Found {
    Nothing,
    /// There, or right before the step that changed something.
    At(Icount, Met),
    Interrupted,
}

type Place<R> = (<R as Records>::Place, Option<Record>);

/// A recording, and a machine that stands at one of its instants.
pub struct Timeline<R: Records> {
    records: R,
    /// The first that has not been applied.
    next: Option<Record>,
    replay: Replay<Computer>,
    engines: Engines,
    snapshots: Snapshots<Place<R>>,
    stops: Stops,
    begin: Icount,
    /// Where a snapshot was last taken.
    tried: Icount,
    /// Where [`Timeline::go_on_for`] is to stop at the latest.
    until: Option<VirtTime>,
    traffic: Traffic,
}

impl<R: Records> Timeline<R> {
    /// A recording from its beginning, where `machine` is. Its snapshots may take `bytes_max` bytes of memory.
    pub fn new(
        mut machine: Computer,
        mut records: R,
        mut engines: Engines,
        bytes_max: usize,
    ) -> Result<Self, TravelError<R::Error>> {
        machine.set_engine(engines());
        let next = records.next().map_err(TravelError::Records)?;
        let begin = machine.icount();
        let snapshots = Snapshots::new(bytes_max);
        let replay = Replay::new(machine);
        let mut timeline = Self {
            records,
            next,
            replay,
            engines,
            snapshots,
            stops: Stops::default(),
            begin,
            tried: begin,
            until: None,
            traffic: Traffic::default(),
        };
        // What came in at the first instant belongs to it.
        timeline.run_to(begin, &mut || true)?;
        timeline.keep();
        Ok(timeline)
    }

    /// Where the machine stands.
    pub fn icount(&self) -> Icount {
        self.replay.icount()
    }

    /// Where the recording begins.
    #[must_use]
    pub fn begin(&self) -> Icount {
        self.begin
    }

    /// The machine, frozen as it stands, to be looked into.
    pub fn machine(&mut self) -> &Computer {
        let machine = self.replay.machine();
        if machine.frozen_at() != Some(machine.icount()) {
            machine.freeze();
        }
        machine
    }

    /// The hart that has taken the last step, or is about to take the next one.
    pub fn current_hart(&mut self) -> usize {
        self.replay.machine().current_hart()
    }

    /// What is to be met from now on.
    pub fn stops(&mut self) -> &mut Stops {
        &mut self.stops
    }

    /// Goes on until something is met, or `until` is reached. What is met right here has been seen. `goes_on` is asked now
    /// and then.
    pub fn go_on(
        &mut self,
        until: Icount,
        goes_on: &mut dyn FnMut() -> bool,
    ) -> Result<Halt, TravelError<R::Error>> {
        self.watch(true);
        self.run_to(until, goes_on)
    }

    /// Goes on until something is met, or, with [`Halt::Interrupted`], a little beyond where the guest's clock shows `until`.
    /// Adds what has entered and left the machine on the way to `traffic`. `is_seen`: what is met right here is not met again.
    pub fn go_on_for(
        &mut self,
        until: VirtTime,
        is_seen: bool,
        traffic: &mut Traffic,
    ) -> Result<Halt, TravelError<R::Error>> {
        self.watch(is_seen);
        (self.until, self.traffic) = (Some(until), *traffic);
        let halt = self.run_to(Icount(u64::MAX), &mut || true);
        (self.until, *traffic) = (None, self.traffic);
        halt
    }

    /// Goes to an instant, whichever way it lies. At most to the recording's edges.
    pub fn go_to(&mut self, at: Icount) -> Result<Halt, TravelError<R::Error>> {
        self.go_to_while(at, &mut || true)
    }

    /// The same; `goes_on` is asked now and then.
    pub fn go_to_while(
        &mut self,
        at: Icount,
        goes_on: &mut dyn FnMut() -> bool,
    ) -> Result<Halt, TravelError<R::Error>> {
        let at_least = at.max(self.begin);
        let near = Icount(at_least.0.saturating_sub(NEAR_STEPS)).max(self.begin);
        let start = self.snapshots.latest(at_least).map_or(self.begin, |snapshot| snapshot.at);
        if at_least < self.icount() || start > self.icount() {
            self.restore(start)?;
        }
        self.replay.machine().set_stops(&Stops::default(), false);
        if near.0 > self.icount().0.saturating_add(NEAR_STEPS) && self.run_to(near, goes_on)? == Halt::Reached
        {
            self.keep();
        }
        let halt = self.run_to(at_least, goes_on)?;
        Ok(if at < self.begin { Halt::Edge } else { halt })
    }

    /// Goes back to the last instant before this one at which something is met: right before the step that changes watched
    /// memory, as before an instruction with a breakpoint.
    pub fn go_back(&mut self, goes_on: &mut dyn FnMut() -> bool) -> Result<Halt, TravelError<R::Error>> {
        let here = self.icount();
        let mut end = here;
        while end > self.begin {
            let start = self.snapshots.latest(Icount(end.0 - 1)).map_or(self.begin, |snapshot| snapshot.at);
            match self.last_met(start, end, goes_on)? {
                Found::Nothing => end = start,
                Found::Interrupted => {
                    self.go_to(here)?;
                    return Ok(Halt::Interrupted);
                }
                Found::At(at, met) => {
                    self.go_to(at)?;
                    if matches!(met.what, Stopped::Breakpoint(_)) {
                        // An interrupt may lead there: the instruction is the next one only once that is taken.
                        self.watch(false);
                        self.run_to(at.after(1), &mut || true)?;
                    }
                    return Ok(Halt::Met(met));
                }
            }
        }
        self.go_to(self.begin)?;
        Ok(Halt::Edge)
    }

    /// The last instant from `start` on and before `end` at which something is met. If that happens all
    /// the time, the later half is looked at first.
    fn last_met(
        &mut self,
        start: Icount,
        end: Icount,
        goes_on: &mut dyn FnMut() -> bool,
    ) -> Result<Found, TravelError<R::Error>> {
        let (mut start, mut until, mut last) = (start, end, Found::Nothing);
        // What is looked at if nothing is met later.
        let mut earlier = None;
        loop {
            self.go_to(start)?;
            self.watch(false);
            let mut count = 0;
            let halt = loop {
                match self.run_to(until, goes_on)? {
                    Halt::Met(met) => {
                        let now = self.icount();
                        last = match met.what {
                            Stopped::Breakpoint(_) => Found::At(now, met),
                            Stopped::Changed(_) => Found::At(Icount(now.0.saturating_sub(1)).max(start), met),
                        };
                        count += 1;
                        if count == MET_MAX {
                            break Halt::Met(met);
                        }
                        self.watch(true);
                    }
                    halt => break halt,
                }
            };
            if halt == Halt::Interrupted || !goes_on() {
                return Ok(Found::Interrupted);
            }
            let now = self.icount();
            if !matches!(halt, Halt::Met(_)) || now >= until {
                match earlier.take() {
                    Some((next, next_until)) if count == 0 => (start, until) = (next, next_until),
                    _ => return Ok(last),
                }
                continue;
            }
            let middle = Icount(now.0 + (until.0 - now.0) / 2);
            earlier = Some((now, middle));
            start = middle;
        }
    }

    /// Has the machine wait for what is to be met.
    fn watch(&mut self, is_seen: bool) {
        self.replay.machine().set_stops(&self.stops, is_seen);
    }

    /// Goes on to an instant, and takes snapshots on new ground.
    fn run_to(
        &mut self,
        until: Icount,
        goes_on: &mut dyn FnMut() -> bool,
    ) -> Result<Halt, TravelError<R::Error>> {
        self.replay.machine().thaw();
        loop {
            let slice = self.icount().after(SLICE_STEPS).min(until);
            match self.advance(slice)? {
                Halt::Reached if slice >= until => return Ok(Halt::Reached),
                Halt::Reached => {}
                other => return Ok(other),
            }
            let known = self.snapshots.latest(self.icount()).map_or(self.begin, |snapshot| snapshot.at);
            // One that there was no room for is not tried again at once.
            let tried = Some(self.tried).filter(|tried| *tried <= self.icount()).unwrap_or_default();
            if self.icount().since(known.max(tried)) >= SPACING_STEPS {
                self.keep();
            }
            if !goes_on() {
                return Ok(Halt::Interrupted);
            }
        }
    }

    /// Goes on to an instant that is not far, or to whatever is met before.
    fn advance(&mut self, until: Icount) -> Result<Halt, TravelError<R::Error>> {
        let mut outputs = Vec::new();
        loop {
            let Some(next) = &self.next else { return Ok(Halt::Edge) };
            let now = self.replay.icount();
            let is_event = next.icount <= now;
            if is_event {
                let replayed = self.replay.step(next, &mut outputs).map_err(TravelError::Diverged)?;
                if replayed == Replayed::Ended {
                    return Ok(Halt::Edge);
                }
                self.traffic.count_record(next);
                self.next = self.records.next().map_err(TravelError::Records)?;
            } else if now >= until {
                return Ok(Halt::Reached);
            } else {
                let limit = next.icount.min(until);
                self.replay.run(limit, next, &mut outputs).map_err(TravelError::Diverged)?;
            }
            outputs.drain(..).for_each(|output| self.traffic.count_output(&output));
            if let Some(what) = self.replay.machine().take_stopped() {
                let hart = (!is_event).then(|| self.replay.machine().current_hart());
                return Ok(Halt::Met(Met { what, hart }));
            }
            if self.until.is_some_and(|until| self.replay.machine().time() >= until) {
                return Ok(Halt::Interrupted);
            }
        }
    }

    /// Takes a snapshot of here and now.
    fn keep(&mut self) {
        self.tried = self.icount();
        let place = (self.records.place(), self.next.clone());
        self.snapshots.take(self.replay.machine(), place);
    }

    /// Puts the machine where the latest snapshot at or before an instant was taken.
    fn restore(&mut self, at: Icount) -> Result<(), TravelError<R::Error>> {
        let Some(snapshot) = self.snapshots.latest(at) else { return Ok(()) };
        let mut machine = snapshot.restore(Box::new(OwnMemory)).map_err(TravelError::Snapshot)?;
        machine.set_engine((self.engines)());
        let (place, next) = &snapshot.place;
        self.records.go_to(place).map_err(TravelError::Records)?;
        self.next.clone_from(next);
        self.replay = Replay::new(machine);
        Ok(())
    }
}
