//! The host side of a native workload. It drives the workers and validates their responses.
//!
//! The machine runs only from a call of [`Machine::run`] until that call or a later one receives the response. Inputs
//! are queued until the next run, because they have no effect before it. Progress is counted in *steps*: syscalls and
//! traps. While a pipeline is open, one run follows another without a call (`pipeline`). A machine with several CPUs keeps
//! running between the calls (`parallel`).

mod checkpoint;
mod computation_timer;
mod cow_snapshot;
mod fork;
mod interrupt;
mod memory_limit;
mod parallel;
mod pipeline;
mod query;
mod run;
mod schedule;
mod transfer;
mod upgrade;

pub use fork::{ForkSource, ForkedCopy};
pub use run::EventFds;
pub use upgrade::UpgradeResult;

use crate::memory_budget::MemoryBudget;
use crate::memory_file;
use crate::original::Original;
use crate::outputs::{MAX_DISK_REQUESTS, Outputs, are_within_volumes};
use crate::process::{PoolKind, PoolOptions, WorkerFiles, WorkerPool};
use crate::progress::ProgressProbe;
use crate::snapshot::{NativeBuilder, SnapshotMetadata, SnapshotStream};
use crate::watchdog::Watchdog;
use pollux_libos::container::ContainerReport;
use pollux_libos::exec_agent::{AGENT_CONSOLE, AGENT_INPUT_BYTES};
use pollux_libos::{LibosConfig, LimitCounts, LimitKind, ORBIT_CONSOLE, ORBIT_INPUT_BYTES};
use pollux_machine::{
    AppliedInput, CowSnapshot, Difference, Inspect, LogReaders, Machine, MachineLayout, MemorySource, Pipeline,
    Preempt, Replayable, Restore, StopReason, TrackChanges,
};
use pollux_runner_interface::config::{Hardware, MachineConfig, disks};
use pollux_runner_interface::control_event::{ControlEvent, VolumeResize};
use pollux_runner_interface::image::Image;
use pollux_runner_interface::ipc::{GuestRequest, GuestResponse, RunReport, RunnerStop, ScheduledInput};
use pollux_runner_interface::memory_usage::{MemoryEvent, ResidentSizeCache};
use pollux_runner_interface::model::CpuChoice;
use pollux_runner_interface::preemption::{PreemptionEvent, PreemptionPolicy};
use pollux_runner_interface::runner::{RunnerError, RunnerId, RunnerStore};
use pollux_types::{Clock, ConsoleId, Digest, Hint, Icount, Input, Output, OutputHash, SlotId, VirtTime};
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use transfer::{HashRequest, Transfer};

/// The error returned when a native machine cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// The guest process could not be started.
    #[error("cannot start the guest process: {0}")]
    Process(#[from] io::Error),
    /// The guest process rejected the machine for this reason.
    #[error("{0}")]
    Rejected(String),
    /// This host cannot execute the machine's runner.
    #[error(transparent)]
    Runner(#[from] RunnerError),
}

impl Hint for BuildError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Runner(error) => error.hint(),
            _ => None,
        }
    }
}

/// A machine that runs x86-64 programs on the host CPU.
pub struct NativeMachine {
    libos_config: LibosConfig,
    hardware: Hardware,
    phase: Phase,
    /// It has several CPUs, and they may be running.
    is_active: bool,
    /// When its last run has ended.
    reported_at: Instant,
    pool: WorkerPool,
    event_fds: Option<EventFds>,
    /// `None` unless this machine is the primary.
    readers: Option<LogReaders>,
    steps: Icount,
    clock: Clock,
    next_run: NextRun,
    /// The inputs that runs have generated or taken from the queue, and that are not in the log yet.
    applied_inputs: VecDeque<AppliedInput>,
    queues: pipeline::Queues,
    /// The state after the last run, without its outputs, and updated for the inputs since.
    report: RunReport,
    run: Option<run::Run>,
    query: query::QueryState,
    /// Reaches its end when a forked child no longer needs the memory file.
    fork_pause: Option<io::PipeReader>,
    interrupted_at: Option<Instant>,
    computations: interrupt::Computations,
    timer: computation_timer::ComputationTimer,
    /// The longest computation that has delayed other work.
    max_compute_time: Duration,
    /// Inputs queued for the next request.
    inputs: Vec<Input>,
    /// Inputs for later steps, in their order.
    scheduled: Vec<ScheduledInput>,
    outputs: Outputs,
    snapshot: Option<Box<SnapshotStream>>,
    /// The receiver of the next snapshot has the root image.
    omits_root: bool,
    checkpoints: checkpoint::Checkpoints,
    policy: PreemptionPolicy,
    transfer: Option<Transfer>,
    hash_request: Option<HashRequest>,
    watchdog: Watchdog,
    upgrade: upgrade::Upgrade,
    budget: MemoryBudget,
    /// The limits that only this host has reached.
    host_limit_counts: LimitCounts,
    resident_sizes: ResidentSizeCache,
}

/// How far a machine has come since it was built or restored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// It has not run or received input yet.
    Unstarted,
    /// It has been restored for a join, and has neither run nor applied a checkpoint since.
    JoinSnapshot,
    Started,
}

impl Phase {
    /// Notes that the state has changed without a run.
    fn mark_changed(&mut self) {
        if *self == Self::Unstarted {
            *self = Self::Started;
        }
    }
}

/// What applies only to the next call of [`Machine::run`].
#[derive(Default)]
struct NextRun {
    /// See [`pollux_runner_interface::ipc::RunOptions::clock_origin_ns`].
    clock_origin_ns: Option<u64>,
    /// See [`Preempt::limit_wait`].
    wait_deadline: Option<Instant>,
    /// See [`Pipeline::allow_opening`].
    may_open: bool,
}

fn unexpected_response() -> BuildError {
    io::Error::other("unexpected response").into()
}

impl NativeMachine {
    /// Creates a machine with this host's current runner and no step executed. `root` holds the bytes
    /// of `libos_config.root`.
    ///
    /// Fails with `Runner` if the runner cannot be used, with `Process` if the guest process cannot be started or
    /// exits, and with `Rejected` if that process refuses to create the guest.
    pub fn new(libos_config: LibosConfig, root: Arc<Image>, cpu: CpuChoice) -> Result<Self, BuildError> {
        let hardware = Hardware { ram_bytes: libos_config.max_memory, cpu: Vec::new() };
        let files = WorkerFiles { runner: RunnerStore::get().current()?, root };
        Self::create(MachineConfig::new(&libos_config, &hardware), files, Some(cpu))
    }

    /// Without `choice`, the machine gets the CPU in `config`.
    pub(crate) fn create(
        config: MachineConfig,
        files: WorkerFiles,
        choice: Option<CpuChoice>,
    ) -> Result<Self, BuildError> {
        let (libos_config, hardware) = config.clone().into_parts(files.root.clone());
        let cpu = choice.is_none().then_some(hardware.cpu);
        let request = GuestRequest::Create { config: Box::new(config), cpu, choice: choice.unwrap_or_default() };
        let options = PoolOptions { kind: PoolKind::Full, cpus: libos_config.cpus, preserves_file: false };
        let mut pool = WorkerPool::start(memory_file::create()?, files, options)?;
        pool.send_first(&request)?;
        let GuestResponse::Created { cpu } = pool.receive_first(None)? else { return Err(unexpected_response()) };
        Ok(Self::from_parts(libos_config, Hardware { cpu, ..hardware }, pool))
    }

    /// Returns the CPU features that the programs may use.
    #[must_use]
    pub fn cpu_features(&self) -> Option<pollux_types::CpuFeatures> {
        Some(pollux_runner_interface::cpu::Cpu::decode(&self.hardware.cpu)?.features())
    }

    /// Resumes a machine from a copy of its memory file. With `original`, that copy is incomplete, and this process is
    /// a forked child.
    pub(crate) fn resume(
        metadata: SnapshotMetadata,
        memory: File,
        files: WorkerFiles,
        original: Option<Original>,
    ) -> Result<Self, BuildError> {
        let (libos_config, hardware) = metadata.config.into_parts(files.root.clone());
        let kind = if original.is_some() { PoolKind::Forked } else { PoolKind::Full };
        let request = if original.is_some() { GuestRequest::ResumeCopy } else { GuestRequest::Resume };
        let options = PoolOptions { kind, cpus: libos_config.cpus, preserves_file: metadata.is_for_join };
        let mut pool = WorkerPool::start(memory, files, options)?;
        pool.original = original;
        pool.send_first(&request)?;
        let GuestResponse::Resumed { cow, steps, clock, console_space } = pool.receive_first(None)? else {
            return Err(unexpected_response());
        };
        pool.cow = cow;
        let mut machine = Self::from_parts(libos_config, hardware, pool);
        let (base_icount, base, rate) = clock;
        machine.clock = Clock { base_icount, base, rate };
        machine.steps = steps;
        machine.phase = if metadata.is_for_join { Phase::JoinSnapshot } else { Phase::Started };
        machine.report.console_space = console_space;
        let requests = metadata.pending_requests;
        if requests.len() > MAX_DISK_REQUESTS || !are_within_volumes(&requests, &machine.libos_config.volumes) {
            return Err(BuildError::Rejected("snapshot contains an invalid disk request".into()));
        }
        machine.outputs = Outputs::resume(requests, metadata.output_hash);
        Ok(machine)
    }

    fn from_parts(libos_config: LibosConfig, hardware: Hardware, pool: WorkerPool) -> Self {
        let budget = MemoryBudget::new(libos_config.max_memory, Instant::now());
        Self {
            libos_config,
            hardware,
            phase: Phase::Unstarted,
            is_active: false,
            reported_at: Instant::now(),
            pool,
            event_fds: None,
            readers: None,
            steps: Icount(0),
            clock: Clock::default(),
            next_run: NextRun::default(),
            applied_inputs: VecDeque::new(),
            queues: Default::default(),
            // Without room from the start, the end of the input would overtake the input.
            report: RunReport { console_space: pollux_libos::CONSOLE_INPUT_BYTES as u64, ..RunReport::default() },
            run: None,
            query: Default::default(),
            fork_pause: None,
            interrupted_at: None,
            computations: Default::default(),
            timer: Default::default(),
            max_compute_time: Duration::ZERO,
            inputs: Vec::new(),
            scheduled: Vec::new(),
            outputs: Outputs::default(),
            snapshot: None,
            omits_root: false,
            checkpoints: Default::default(),
            policy: PreemptionPolicy::default(),
            transfer: None,
            hash_request: None,
            watchdog: Watchdog::default(),
            upgrade: Default::default(),
            budget,
            host_limit_counts: LimitCounts::default(),
            resident_sizes: ResidentSizeCache::default(),
        }
    }

    /// Returns the digest of the machine's runner.
    #[must_use]
    pub fn runner(&self) -> RunnerId {
        self.pool.files.runner.id()
    }

    /// Returns the number of CPUs that the guest sees.
    #[must_use]
    pub fn cpu_count(&self) -> u32 {
        self.libos_config.cpus
    }

    /// Returns whether the guest's code runs without patches.
    #[must_use]
    pub fn has_no_code_patches(&self) -> bool {
        self.libos_config.no_code_patches
    }

    /// Returns whether the last disk is the writable layer.
    #[must_use]
    pub fn has_layer(&self) -> bool {
        self.libos_config.layer_index().is_some()
    }

    /// Returns the slot and MAC address of the NIC.
    #[must_use]
    pub fn nic(&self) -> Option<(SlotId, [u8; 6])> {
        self.libos_config.net.map(|nic| (nic.slot, nic.mac))
    }

    /// Returns the name and the untrusted state of each container after the last run. A plain workload has none.
    pub fn containers(&self) -> impl Iterator<Item = (&str, ContainerReport)> {
        let named = self.libos_config.containers.iter().filter(|container| !container.name.is_empty());
        let reports = self.report.containers.iter().copied().chain(std::iter::repeat_with(ContainerReport::default));
        named.map(|container| container.name.as_str()).zip(reports)
    }

    /// Returns the untrusted size to which a volume needs to grow. The guest may be waiting until the primary applies it, or
    /// a [`ControlEvent::VolumeHeadroom`] of 0.
    #[must_use]
    pub fn growth_request(&self) -> Option<VolumeResize> {
        self.report.growth_request
    }

    /// Enables or disables syscall tracing to standard error.
    pub fn trace(&mut self, enabled: bool) {
        self.pool.timeouts = (!enabled).then_some(0);
        if !matches!(self.round_trip(&GuestRequest::Trace(enabled)), GuestResponse::Done) {
            self.pool.abort("unexpected response");
        }
    }

    /// Returns the unsupported features that the guest has used.
    pub fn unsupported_features(&mut self) -> Vec<pollux_libos::UnsupportedFeature> {
        match self.round_trip(&GuestRequest::Unsupported) {
            GuestResponse::Unsupported(features) => features,
            _ => self.pool.abort("unexpected response"),
        }
    }

    /// Returns the longest time that a thread ran without a step, delaying all other threads and inputs.
    #[must_use]
    pub fn max_compute_time(&self) -> Duration {
        self.max_compute_time
    }

    /// Returns the CPU time that the workers have used.
    #[must_use]
    pub fn cpu_time(&self) -> Duration {
        (0..self.pool.worker_count()).map(|worker| self.pool.cpu_time(worker)).sum()
    }

    /// Returns the host memory that the programs and the library OS occupy, in bytes.
    #[must_use]
    pub fn allocated_bytes(&self) -> u64 {
        // An observer's sandbox does not allow `statx`.
        let allocated = rustix::fs::fstat(&self.pool.memory).map_or(0, |file| file.st_blocks as u64 * 512);
        allocated.saturating_sub(self.pool.mailbox.used_bytes())
    }

    /// Returns the number of threads in all processes of the guest, as of its last run.
    #[must_use]
    pub fn thread_count(&self) -> u32 {
        self.report.thread_count
    }

    /// Returns how often the guest has reached each limit, as of its last run. The counts are untrusted.
    pub fn limit_counts(&self) -> impl Iterator<Item = (LimitKind, u64)> {
        self.report.limit_counts.iter().chain(self.host_limit_counts.iter())
    }

    /// Returns whether the running thread delayed other work at the end of the last run, or `None` if it was not CPU-bound.
    #[must_use]
    pub fn is_computation_contended(&self) -> Option<bool> {
        let computation = self.report.computation.as_ref()?;
        self.report.is_cpu_bound.then_some(computation.is_contended)
    }

    /// Returns the most recent console output, as `pollux_view::OutputLog::save` encodes it.
    pub fn recent_output(&mut self) -> Vec<u8> {
        match self.round_trip(&GuestRequest::RecentOutput) {
            GuestResponse::RecentOutput(bytes) => bytes.into_vec(),
            _ => self.pool.abort("unexpected response"),
        }
    }

    /// Returns a probe with which another thread can detect that the guest process is stalled.
    #[must_use]
    pub fn progress_probe(&self) -> ProgressProbe {
        self.pool.progress_probe()
    }

    /// Updates what the host process knows of the machine, for an input at the current step.
    fn observe_input(&mut self, input: &Input) {
        match input {
            Input::Clock { time, rate } => self.clock = self.clock.adjusted(self.steps, *time, *rate),
            Input::Console { console: ConsoleId::Uart, bytes } => {
                self.report.console_space = self.report.console_space.saturating_sub(bytes.len() as u64);
            }
            Input::ControlEvent { bytes } => {
                let event = self.decode_control_event(bytes);
                self.observe_control_event(&event);
            }
            Input::DiskDone { slot, request, .. } => {
                self.outputs.complete(*slot, *request);
            }
            _ => {}
        }
    }

    /// Exits the process if `bytes` are invalid.
    fn decode_control_event(&mut self, bytes: &[u8]) -> ControlEvent {
        match ControlEvent::decode(bytes) {
            Some(event) => event,
            None => self.pool.abort(&format!("the log has an unknown control event at step {}", self.steps.0)),
        }
    }

    fn observe_control_event(&mut self, event: &ControlEvent) {
        match *event {
            ControlEvent::Memory(MemoryEvent::Measured { .. }) => self.report.memory_request = None,
            ControlEvent::Memory(MemoryEvent::Pressure { is_short }) => self.report.is_memory_short = is_short,
            ControlEvent::Memory(MemoryEvent::PagingLimit { bytes }) => self.report.paging_limit = bytes,
            ControlEvent::ResizeVolume(resize) => {
                if let Some(volume) = self.libos_config.volumes.iter_mut().find(|volume| volume.slot == resize.slot) {
                    volume.bytes = volume.bytes.max(resize.image_bytes);
                }
            }
            ControlEvent::StepWallClock { boot_time_ns } => self.libos_config.epoch_ns = boot_time_ns,
            ControlEvent::Memory(MemoryEvent::Kill { .. } | MemoryEvent::KillAll)
            | ControlEvent::Preemption(_)
            | ControlEvent::AdvanceClock(_)
            | ControlEvent::VolumeHeadroom { .. } => {}
        }
    }

    /// Takes the queued inputs, and resets the last stop reason because the inputs may wake the guest.
    fn take_inputs(&mut self) -> Vec<Input> {
        if !self.inputs.is_empty() && self.report.reason != RunnerStop::Halted {
            self.report.reason = RunnerStop::Limit;
        }
        std::mem::take(&mut self.inputs)
    }

    /// Unwraps the result of I/O on the memory file. Errors are fatal.
    fn unwrap_io<T>(&mut self, result: io::Result<T>) -> T {
        result.unwrap_or_else(|error| self.pool.abort(&error.to_string()))
    }
}

impl Machine for NativeMachine {
    fn icount(&self) -> Icount {
        self.steps
    }

    fn time(&self) -> VirtTime {
        self.clock.time_at(self.steps)
    }

    fn run(&mut self, until: Icount) -> StopReason {
        self.run_until(until)
    }

    fn apply(&mut self, input: &Input) {
        self.apply_owned(input.clone());
    }

    fn apply_owned(&mut self, input: Input) {
        self.phase.mark_changed();
        if let Input::ControlEvent { bytes } = &input
            && ControlEvent::is_preemption(bytes)
            && let ControlEvent::Preemption(event) = self.decode_control_event(bytes)
        {
            let input = self.apply_preemption_event(event, &input);
            return self.inputs.extend(input);
        }
        self.observe_input(&input);
        // Running CPUs follow the host's clock by themselves.
        if !(self.is_active && matches!(input, Input::Clock { .. })) {
            self.inputs.push(input);
        }
    }

    fn take_output(&mut self) -> Option<Output> {
        let output = self.outputs.take()?;
        if let Some(original) = &mut self.pool.original
            && let Err(error) = original.handle_output(&output, &self.pool.memory)
        {
            self.pool.abort(&error.to_string());
        }
        Some(output)
    }

    fn can_receive_packet(&self, slot: SlotId) -> bool {
        self.libos_config.net.is_some_and(|nic| nic.slot == slot)
    }

    fn console_capacity(&self, console: ConsoleId) -> usize {
        match console {
            ConsoleId::Uart => self.report.console_space as usize,
            AGENT_CONSOLE => AGENT_INPUT_BYTES,
            ORBIT_CONSOLE if self.libos_config.has_orbit_port => ORBIT_INPUT_BYTES,
            ConsoleId::Virtio(_) => 0,
        }
    }

    fn pending_requests(&self) -> Vec<Output> {
        self.outputs.pending_requests().iter().cloned().map(Output::Disk).collect()
    }

    fn is_mid_step(&self) -> bool {
        self.report.computation.is_some()
            || self.run.is_some()
            || !self.applied_inputs.is_empty()
            || self.fork_pause.is_some()
            || !self.pool.unwritten.is_empty()
            || !self.scheduled.is_empty()
            || self.outputs.has_deferred_completions()
    }

    fn reboot_count(&self) -> u64 {
        0
    }

    fn is_free_running(&self) -> bool {
        self.is_parallel()
    }

    fn keeps_own_time(&self) -> bool {
        false
    }

    fn suspend(&mut self) {
        self.stop_cpus();
    }

    fn preemption(&self) -> Option<&dyn Preempt> {
        Some(self)
    }

    fn preemption_mut(&mut self) -> Option<&mut dyn Preempt> {
        Some(self)
    }

    fn pipeline(&self) -> Option<&dyn Pipeline> {
        Some(self)
    }

    fn pipeline_mut(&mut self) -> Option<&mut dyn Pipeline> {
        Some(self)
    }
}

impl Replayable for NativeMachine {
    fn prepare_digest(&mut self, _pages_max: usize) -> bool {
        self.wait_for_fork(true)
    }

    fn digest(&mut self) -> Digest {
        let inputs = self.take_inputs();
        match self.round_trip(&GuestRequest::Digest { inputs }) {
            GuestResponse::Digest(digest) => digest,
            _ => self.pool.abort("unexpected response"),
        }
    }

    fn take_output_hash(&mut self) -> Option<OutputHash> {
        self.outputs.take_hash()
    }

    fn verify_output_hash(&mut self, expected: OutputHash) -> Result<(), Difference> {
        if self.outputs.hash().count < expected.count {
            // Queued inputs can cause outputs without a step, such as a TCP acknowledgement.
            self.start_run(self.steps);
            self.finish_run();
        }
        Ok(self.outputs.verify_hash(expected)?)
    }

    fn boot_time_ns(&self) -> Option<u64> {
        Some(self.libos_config.epoch_ns)
    }

    fn wall_clock_step(&self, boot_time_ns: u64) -> Option<Input> {
        Some(ControlEvent::StepWallClock { boot_time_ns }.into_input())
    }

    fn change_tracker(&mut self) -> Option<&mut dyn TrackChanges> {
        Some(self)
    }

    fn input_scheduler(&mut self) -> Option<&mut dyn pollux_machine::ScheduleInputs> {
        Some(self)
    }
}
