//! The machines under test: the RISC-V emulator with an embedded test guest, and a faster model. The replication loop
//! runs either through a [`TracedMachine`], which records steps (instructions) and outputs.

pub(crate) mod frames;
pub(crate) mod guest;
pub(crate) mod model;
mod pipeline;

use crate::random::Rng;
use pipeline::ModelPipeline;
use pollux_machine::{
    AppliedInput, CowSnapshot, Inspect, Machine, PageEncoder, Pipeline, Preempt, Replayable, StopReason, TrackChanges,
};
use pollux_riscv::RiscvMachine;
use pollux_types::{ConsoleId, Digest, Icount, Input, Output, SlotId, VirtTime};
use std::cell::RefCell;
use std::rc::Rc;
use xxhash_rust::xxh3::xxh3_64;

/// Device slots, the same in both machines.
pub(crate) const DISK_SLOT: SlotId = 0;
pub(crate) const NET_SLOT: SlotId = 1;
/// Size in bytes of the guest's disk blocks.
pub(crate) const BLOCK_BYTES: usize = 4096;

/// Which machine a run uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineKind {
    /// A small model in which each output includes a hash of all earlier events.
    Model,
    /// The RISC-V emulator with the embedded test guest.
    Guest,
}

impl MachineKind {
    /// Returns the memory size announced in the handshake.
    pub(crate) fn ram_bytes(self) -> u64 {
        match self {
            Self::Model => BLOCK_BYTES as u64,
            Self::Guest => guest::RAM_BYTES,
        }
    }

    /// Restores a machine from a snapshot.
    pub(crate) fn restore(self, snapshot: &[u8]) -> Result<Box<dyn CowSnapshot>, String> {
        match self {
            Self::Model => match model::ModelMachine::restore(snapshot) {
                Some(model) => Ok(Box::new(model)),
                None => Err("invalid model snapshot".into()),
            },
            Self::Guest => match RiscvMachine::restore(snapshot) {
                Ok(machine) => Ok(Box::new(machine)),
                Err(error) => Err(error.to_string()),
            },
        }
    }
}

/// Record of a machine's execution.
#[derive(Clone, Debug, Default)]
pub(crate) struct MachineTrace {
    /// Steps executed, replayed ones included.
    pub(crate) steps: u64,
    /// Instruction count and [`fingerprint`] of each externally visible output, in order.
    pub(crate) outputs: Vec<(Icount, u64)>,
}

/// Returns the fingerprint of an externally visible output, or `None` for other outputs.
pub(crate) fn fingerprint(output: &Output) -> Option<u64> {
    match output {
        Output::Packet { frame, .. } => Some(xxh3_64(frame)),
        Output::Frames { frames, .. } => Some(xxh3_64(frames.as_bytes())),
        Output::Console { bytes, .. } => Some(xxh3_64(bytes) ^ 1),
        Output::Disk(_) | Output::EntropyWanted { .. } | Output::Reset | Output::PowerOff { .. } => None,
    }
}

/// A machine wrapper that records a [`MachineTrace`].
pub(crate) struct TracedMachine {
    inner: Box<dyn CowSnapshot>,
    trace: Rc<RefCell<MachineTrace>>,
    /// The encoded output trace at the time of the checkpoint. A backup that applies the checkpoint inherits
    /// it.
    checkpoint_trace: Vec<u8>,
    /// If set, each run counts it up and gives it to the machine. It is in no log and no checkpoint, so the model
    /// machine cannot be replayed.
    noise: Option<u64>,
    pipeline: Option<ModelPipeline>,
}

impl TracedMachine {
    pub(crate) fn new(inner: Box<dyn CowSnapshot>, trace: Rc<RefCell<MachineTrace>>, noise: Option<u64>) -> Self {
        Self { inner, trace, checkpoint_trace: Vec::new(), noise, pipeline: None }
    }

    /// Gives the machine a pipeline, if there is a `seed` for its random choices.
    pub(crate) fn with_pipeline(self, seed: Option<u64>) -> Self {
        Self { pipeline: seed.map(|seed| ModelPipeline::new(Rng::new(seed, "pipeline"))), ..self }
    }

    fn reported_position(&self) -> Option<(Icount, VirtTime)> {
        self.pipeline.as_ref()?.position()
    }

    fn model_pipeline(&mut self) -> &mut ModelPipeline {
        self.pipeline.as_mut().expect("`pipeline_mut` has checked that there is one")
    }

    #[track_caller]
    fn assert_stopped(&self) {
        assert!(!self.is_running(), "the loop uses a machine that is running");
    }

    fn tracker(&mut self) -> &mut dyn TrackChanges {
        self.inner.change_tracker().expect("`change_tracker` has checked that the inner machine has one")
    }
}

impl Machine for TracedMachine {
    fn icount(&self) -> Icount {
        self.reported_position().map_or(self.inner.icount(), |(icount, _)| icount)
    }
    fn time(&self) -> VirtTime {
        self.reported_position().map_or(self.inner.time(), |(_, time)| time)
    }
    fn run(&mut self, until: Icount) -> StopReason {
        let from = self.inner.icount();
        if let Some(noise) = &mut self.noise {
            *noise += 1;
            self.inner.apply(&Input::Entropy { slot: SlotId::MAX, request: 0, bytes: noise.to_le_bytes().into() });
        }
        let stop = match &mut self.pipeline {
            Some(pipeline) => pipeline.run(&mut self.inner, until),
            None => self.inner.run(until),
        };
        self.trace.borrow_mut().steps += self.inner.icount().since(from);
        stop
    }
    fn apply(&mut self, input: &Input) {
        self.assert_stopped();
        self.inner.apply(input);
    }
    fn take_output(&mut self) -> Option<Output> {
        let reported = self.pipeline.as_mut().and_then(|pipeline| pipeline.outputs.pop_front());
        let output = if reported.is_some() || self.is_running() { reported? } else { self.inner.take_output()? };
        if let Some(hash) = fingerprint(&output) {
            self.trace.borrow_mut().outputs.push((self.icount(), hash));
        }
        Some(output)
    }
    fn can_receive_packet(&self, slot: SlotId) -> bool {
        self.inner.can_receive_packet(slot)
    }
    fn console_capacity(&self, console: ConsoleId) -> usize {
        self.inner.console_capacity(console)
    }
    fn pending_requests(&self) -> Vec<Output> {
        self.inner.pending_requests()
    }
    fn is_mid_step(&self) -> bool {
        let has_applied = self.pipeline.as_ref().is_some_and(|pipeline| !pipeline.applied.is_empty());
        self.is_running() || has_applied || self.inner.is_mid_step()
    }

    fn reboot_count(&self) -> u64 {
        self.inner.reboot_count()
    }

    fn preemption(&self) -> Option<&dyn Preempt> {
        self.inner.preemption()
    }

    fn preemption_mut(&mut self) -> Option<&mut dyn Preempt> {
        self.inner.preemption_mut()
    }

    fn pipeline(&self) -> Option<&dyn Pipeline> {
        self.pipeline.as_ref()?;
        Some(self)
    }

    fn pipeline_mut(&mut self) -> Option<&mut dyn Pipeline> {
        self.pipeline.as_ref()?;
        Some(self)
    }
}

impl Pipeline for TracedMachine {
    fn is_running(&self) -> bool {
        self.reported_position().is_some()
    }
    fn allow_opening(&mut self) {
        self.model_pipeline().may_open = true;
    }
    fn is_open(&self) -> bool {
        self.pipeline.as_ref().is_some_and(ModelPipeline::is_open)
    }
    fn has_room(&self, bytes: usize) -> bool {
        self.pipeline.as_ref().is_some_and(|pipeline| pipeline.has_room(bytes))
    }
    fn queue(&mut self, input: Input) {
        self.model_pipeline().queue(input);
    }
    fn close(&mut self) {
        let from = self.inner.icount();
        if let Some(pipeline) = &mut self.pipeline {
            pipeline.close(&mut self.inner);
        }
        self.trace.borrow_mut().steps += self.inner.icount().since(from);
    }
    fn take_applied_input(&mut self) -> Option<AppliedInput> {
        self.model_pipeline().applied.pop_front()
    }
}

impl Replayable for TracedMachine {
    fn prepare_digest(&mut self, max_pages: usize) -> bool {
        self.inner.prepare_digest(max_pages)
    }
    fn digest(&mut self) -> Digest {
        self.assert_stopped();
        self.inner.digest()
    }
    fn change_tracker(&mut self) -> Option<&mut dyn TrackChanges> {
        self.inner.change_tracker()?;
        Some(self)
    }
}

impl TrackChanges for TracedMachine {
    fn page_encoder(&mut self) -> Option<&mut PageEncoder> {
        self.tracker().page_encoder()
    }
    fn start_tracking(&mut self) {
        self.tracker().start_tracking();
    }
    fn capture_changes(&mut self) {
        self.assert_stopped();
        let trace = Rc::clone(&self.trace);
        let outputs = &trace.borrow().outputs;
        self.checkpoint_trace = (outputs.len() as u64).to_le_bytes().to_vec();
        self.checkpoint_trace.extend(outputs.iter().flat_map(|(at, hash)| [at.0, *hash]).flat_map(u64::to_le_bytes));
        self.tracker().capture_changes();
    }
    fn read_changes(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool {
        out.append(&mut self.checkpoint_trace);
        self.tracker().read_changes(max_pages, out)
    }
    fn begin_apply_changes(&mut self, changes: Vec<u8>) -> Result<(), String> {
        let (words, _) = changes.as_chunks::<8>();
        let mut words = words.iter().map(|word| u64::from_le_bytes(*word));
        let count = words.next().ok_or("checkpoint has no output trace")? as usize;
        let outputs = (0..count).filter_map(|_| Some((Icount(words.next()?), words.next()?))).collect();
        self.tracker().begin_apply_changes(changes.get(8 + 16 * count..).unwrap_or_default().to_vec())?;
        self.trace.borrow_mut().outputs = outputs;
        Ok(())
    }
    fn continue_apply_changes(&mut self, max_pages: usize) -> bool {
        self.tracker().continue_apply_changes(max_pages)
    }
    fn stop_tracking(&mut self) {
        self.tracker().stop_tracking();
    }
}

impl CowSnapshot for TracedMachine {
    fn begin_snapshot(&mut self) {
        self.assert_stopped();
        self.inner.begin_snapshot();
    }
    fn compute_snapshot_size(&mut self, max_pages: usize) -> Option<u64> {
        self.inner.compute_snapshot_size(max_pages)
    }
    fn read_snapshot(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool {
        self.inner.read_snapshot(max_pages, out)
    }
    fn discard_snapshot(&mut self) {
        self.inner.discard_snapshot();
    }

    fn inspector(&self) -> Option<&dyn Inspect> {
        self.inner.inspector()
    }
}
