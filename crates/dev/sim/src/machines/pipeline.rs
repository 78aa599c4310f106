//! Gives any machine a [`pollux_machine::Pipeline`], as a native workload has.
//!
//! The machine executes a random number of runs ahead of the loop, and reports a random number of them. A pipeline may
//! also close by itself, refuse to open, have no room, or outlast the wait for its last run.

use crate::random::Rng;
use pollux_machine::{AppliedInput, Machine, StopReason};
use pollux_types::{Icount, Input, Output, VirtTime};
use std::collections::VecDeque;

const OPENING_PERMILLE: u64 = 900;
/// Shares of the runs after which the pipeline closes by itself, if the guest is busy and if it is idle.
const BUSY_CLOSING_PERMILLE: u64 = 30;
const IDLE_CLOSING_PERMILLE: u64 = 300;
const SLOW_CLOSING_PERMILLE: u64 = 100;
/// The most runs that the machine executes, or reports, during one call.
const MAX_RUNS_PER_CALL: u64 = 2;
const MAX_QUEUED_INPUTS: usize = 6;
const MAX_INPUT_BYTES: usize = 8 << 10;

/// The result of a run.
struct Report {
    inputs: Vec<AppliedInput>,
    outputs: Vec<Output>,
    icount: Icount,
    time: VirtTime,
    is_last: bool,
}

/// A pipeline whose last run has not been reported.
struct Runs {
    steps: u64,
    is_open: bool,
    /// The machine has executed the last run.
    has_ended: bool,
    /// Where the last reported run has ended.
    icount: Icount,
    time: VirtTime,
    queued: Vec<Input>,
    unreported: VecDeque<Report>,
}

pub(super) struct ModelPipeline {
    random: Rng,
    pub(super) may_open: bool,
    runs: Option<Runs>,
    pub(super) applied: VecDeque<AppliedInput>,
    pub(super) outputs: VecDeque<Output>,
}

fn take_outputs(machine: &mut dyn Machine) -> Vec<Output> {
    Vec::from_iter(std::iter::from_fn(|| machine.take_output()))
}

fn apply_all(machine: &mut dyn Machine, inputs: Vec<Input>) -> Vec<AppliedInput> {
    let mut applied = Vec::new();
    for input in inputs {
        machine.apply(&input);
        applied.push(AppliedInput { icount: machine.icount(), input });
    }
    applied
}

impl ModelPipeline {
    pub(super) fn new(random: Rng) -> Self {
        Self { random, may_open: false, runs: None, applied: VecDeque::new(), outputs: VecDeque::new() }
    }

    /// Returns where the last reported run has ended, while the machine is ahead of that.
    pub(super) fn position(&self) -> Option<(Icount, VirtTime)> {
        self.runs.as_ref().map(|runs| (runs.icount, runs.time))
    }

    pub(super) fn is_open(&self) -> bool {
        self.runs.as_ref().is_some_and(|runs| runs.is_open)
    }

    pub(super) fn has_room(&self, bytes: usize) -> bool {
        bytes <= MAX_INPUT_BYTES && self.runs.as_ref().is_some_and(|runs| runs.queued.len() < MAX_QUEUED_INPUTS)
    }

    pub(super) fn queue(&mut self, input: Input) {
        assert!(self.is_open() && self.has_room(0), "only an open pipeline with room takes inputs");
        self.runs.as_mut().expect("the pipeline is open").queued.push(input);
    }

    /// Implements [`Machine::run`].
    pub(super) fn run(&mut self, machine: &mut dyn Machine, until: Icount) -> StopReason {
        let may_open = std::mem::take(&mut self.may_open);
        if !self.outputs.is_empty() {
            return StopReason::Output;
        }
        if self.runs.is_some() {
            for _ in 0..self.random.below(MAX_RUNS_PER_CALL + 1) {
                self.execute(machine);
            }
            for _ in 0..self.random.below(MAX_RUNS_PER_CALL + 1) {
                self.report(machine);
            }
            return StopReason::Limit;
        }
        let icount = machine.icount();
        // An idle machine starts no run.
        if !may_open || !self.random.chance(OPENING_PERMILLE) || machine.run(icount) != StopReason::Limit {
            return machine.run(until);
        }
        let steps = until.since(icount);
        let time = machine.time();
        let unreported = VecDeque::new();
        self.runs = Some(Runs { steps, is_open: true, has_ended: false, icount, time, queued: Vec::new(), unreported });
        StopReason::Limit
    }

    pub(super) fn close(&mut self, machine: &mut dyn Machine) {
        self.runs.as_mut().expect("the loop closes only an open pipeline").is_open = false;
        if self.random.chance(SLOW_CLOSING_PERMILLE) {
            return;
        }
        self.execute(machine);
        while self.runs.is_some() {
            self.report(machine);
        }
    }

    fn execute(&mut self, machine: &mut dyn Machine) {
        let Some(runs) = self.runs.as_mut().filter(|runs| !runs.has_ended) else { return };
        let inputs = apply_all(machine, std::mem::take(&mut runs.queued));
        let closing_permille = match machine.run(machine.icount().after(runs.steps)) {
            StopReason::Limit | StopReason::Output => BUSY_CLOSING_PERMILLE,
            StopReason::Idle { .. } => IDLE_CLOSING_PERMILLE,
            StopReason::Halted => 1000,
        };
        let outputs = take_outputs(machine);
        let has_exited = outputs.iter().any(|output| matches!(output, Output::PowerOff { .. } | Output::Reset));
        runs.has_ended = !runs.is_open || has_exited || self.random.chance(closing_permille);
        let is_last = runs.has_ended;
        runs.unreported.push_back(Report { inputs, outputs, icount: machine.icount(), time: machine.time(), is_last });
    }

    fn report(&mut self, machine: &mut dyn Machine) {
        let Some(runs) = &mut self.runs else { return };
        let Some(report) = runs.unreported.pop_front() else { return };
        runs.icount = report.icount;
        runs.time = report.time;
        self.applied.extend(report.inputs);
        self.outputs.extend(report.outputs);
        if report.is_last {
            self.applied.extend(apply_all(machine, std::mem::take(&mut runs.queued)));
            self.outputs.extend(take_outputs(machine));
            self.runs = None;
        }
    }
}
