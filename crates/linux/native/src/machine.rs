//! The host side of a native workload (a sandboxed Linux process). It drives the guest process and validates its
//! responses.
//!
//! The guest process runs only from a call of [`Machine::run`] until that call or a later one receives the response.
//! Inputs are queued until the next run, because they have no effect before it. Progress is counted in *steps*:
//! syscalls and traps.

mod cow_snapshot;
mod interrupt;
mod memory_limit;

use crate::config::{Hardware, MachineConfig, disks};
use crate::initial::InitialSnapshot;
use crate::ipc::{GuestRequest, GuestResponse, IpcChannel, RunnerStop};
use crate::memory_file;
use crate::memory_usage::{MEMORY_CONSOLE, MemoryEvent, ResidentSizeCache};
use crate::model::CpuModel;
use crate::output_hash::OutputHasher;
use crate::preemption::{
    BASE_STATE_BYTES, CHUNK_BYTES, KILL_PROCESS, LAST_CHUNK, PREEMPTION_CONSOLE, PreemptionPolicy, PreemptionTransfer,
    max_state_bytes,
};
use crate::process::GuestProcess;
use crate::progress::ProgressProbe;
use crate::snapshot::{NativeBuilder, SnapshotMetadata, SnapshotStream};
use crate::watchdog::Watchdog;
use pollux_codec::snapshot::SectionChecksum;
use pollux_libos::LibosConfig;
use pollux_libos::exec_agent::{AGENT_CONSOLE, AGENT_INPUT_BYTES};
use pollux_machine::{
    CowSnapshot, Difference, Inspect, Machine, MachineLayout, MemorySource, Preempt, Replayable, Restore, StopReason,
    TrackChanges,
};
use pollux_types::{
    Clock, ConsoleId, Digest, DiskOp, DiskRequest, Icount, Input, Output, OutputHash, SlotId, VirtTime,
};
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Consecutive 10 ms timeouts after which the library OS is considered hung.
const MAX_RESPONSE_TIMEOUTS: u32 = 6000;

/// Limits on the size and number of disk requests. The library OS stays well below them.
const MAX_DISK_REQUEST_BYTES: u64 = 4 << 20;
const MAX_DISK_REQUESTS: usize = 256;

/// The error returned when a native machine cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// The guest process could not be started.
    #[error("cannot start the guest process: {0}")]
    Process(#[from] io::Error),
    /// The guest process rejected the machine for this reason.
    #[error("{0}")]
    Rejected(String),
}

/// A machine that runs x86-64 programs on the host CPU.
pub struct NativeMachine {
    /// Holds the root image only until the machine starts. The memory file keeps a permanent copy.
    libos_config: LibosConfig,
    hardware: Hardware,
    /// The machine has not run or received input yet.
    is_unstarted: bool,
    process: GuestProcess,
    channel: IpcChannel<UnixStream>,
    memory: Arc<File>,
    /// The size and the checksum of the root image.
    pub(crate) root: SectionChecksum,
    steps: Icount,
    clock: Clock,
    /// Why the last run ended.
    stop_reason: RunnerStop,
    is_mid_step: bool,
    /// Run time since the last step, and its maximum so far.
    compute_time: [Duration; 2],
    /// A run up to `until` is in progress.
    is_run_in_progress: bool,
    until: Icount,
    /// Inputs queued for the next request.
    inputs: Vec<Input>,
    outputs: VecDeque<Output>,
    /// Outstanding disk requests, oldest first.
    pending_requests: Vec<DiskRequest>,
    console_space: usize,
    /// The snapshot being read, if the machine has not started.
    initial_snapshot: Option<InitialSnapshot>,
    snapshot: Option<Box<SnapshotStream>>,
    /// The receiver of the next snapshot has the root image.
    omits_root: bool,
    /// The guest process still preserves pages for a snapshot that was dropped.
    release_snapshot: bool,
    preemption_policy: PreemptionPolicy,
    preemption_transfer: Option<PreemptionTransfer>,
    watchdog: Watchdog,

    /// Consecutive response timeouts. `None` while tracing, because a slow trace reader can stall the guest
    /// process.
    response_timeouts: Option<u32>,
    /// Memory used by the library OS and its files.
    system_bytes: u64,
    next_memory_check: Instant,
    /// When processes were recently killed for lack of memory.
    kill_times: Vec<Instant>,
    /// See [`GuestResponse::Ran`].
    memory_request: Option<Option<u32>>,
    resident_sizes: ResidentSizeCache,
    output_hasher: OutputHasher,
}

fn unexpected_response() -> BuildError {
    io::Error::other("unexpected response").into()
}

impl NativeMachine {
    /// Creates a machine with its program loaded and no step executed.
    pub fn new(libos_config: LibosConfig, model: CpuModel) -> Result<Self, BuildError> {
        let hardware = Hardware { ram_bytes: libos_config.max_memory, cpu: Vec::new() };
        Self::create(libos_config, hardware, None, model)
    }

    pub(crate) fn create(
        libos_config: LibosConfig,
        mut hardware: Hardware,
        cpu: Option<Vec<u8>>,
        model: CpuModel,
    ) -> Result<Self, BuildError> {
        let memory = memory_file::create()?;
        let root = (*libos_config.root).as_ref();
        let root_bytes = root.len() as u64;
        let request = GuestRequest::Create {
            config: Box::new(MachineConfig::new(&libos_config, &hardware)),
            cpu,
            model,
            root_bytes,
        };
        // A backup needs the checksum before the first step, and it takes as long as the copy.
        let mut checksum = SectionChecksum::default();
        let (process, channel, response) = std::thread::scope(|scope| {
            std::thread::Builder::new().name("root-checksum".into()).spawn_scoped(scope, || checksum.add(root))?;
            memory.write_all_at(root, memory_file::ROOT)?;
            GuestProcess::start(&memory, &request)
        })?;
        let GuestResponse::Created { cpu } = response else { return Err(unexpected_response()) };
        hardware.cpu = cpu;
        Ok(Self::from_parts(libos_config, hardware, (process, channel), (memory, checksum)))
    }

    /// Resumes a machine from a copy of its memory file.
    pub(crate) fn resume(metadata: SnapshotMetadata, memory: File, root: SectionChecksum) -> Result<Self, BuildError> {
        let (libos_config, hardware) = metadata.config.into_parts(Arc::new([]));
        let request = GuestRequest::Resume { build_id: metadata.build_id, root_bytes: root.len() };
        let (process, channel, response) = GuestProcess::start(&memory, &request)?;
        let GuestResponse::Resumed { steps, clock, is_mid_step, console_space } = response else {
            return Err(unexpected_response());
        };
        let mut machine = Self::from_parts(libos_config, hardware, (process, channel), (memory, root));
        let (base_icount, base, rate) = clock;
        machine.clock = Clock { base_icount, base, rate };
        (machine.steps, machine.is_mid_step) = (steps, is_mid_step);
        (machine.is_unstarted, machine.console_space) = (false, console_space as usize);
        machine.output_hasher = OutputHasher::resume(metadata.output_hash);
        for disk_request in metadata.pending_requests {
            if !machine.is_valid_disk_request(&disk_request) {
                return Err(BuildError::Rejected("snapshot contains an invalid disk request".into()));
            }
            machine.pending_requests.push(disk_request);
        }
        Ok(machine)
    }

    fn from_parts(
        libos_config: LibosConfig,
        hardware: Hardware,
        (process, channel): (GuestProcess, IpcChannel<UnixStream>),
        (memory, root): (File, SectionChecksum),
    ) -> Self {
        Self {
            libos_config,
            hardware,
            is_unstarted: true,
            process,
            channel,
            memory: Arc::new(memory),
            root,
            steps: Icount(0),
            clock: Clock::default(),
            stop_reason: RunnerStop::Limit,
            is_mid_step: false,
            compute_time: [Duration::ZERO; 2],
            is_run_in_progress: false,
            until: Icount(0),
            inputs: Vec::new(),
            outputs: VecDeque::new(),
            pending_requests: Vec::new(),
            console_space: 0,
            initial_snapshot: None,
            snapshot: None,
            omits_root: false,
            release_snapshot: false,
            preemption_policy: PreemptionPolicy::default(),
            preemption_transfer: None,
            watchdog: Watchdog::default(),

            response_timeouts: Some(0),
            system_bytes: u64::MAX,
            next_memory_check: Instant::now(),
            kill_times: Vec::new(),
            memory_request: None,
            resident_sizes: ResidentSizeCache::default(),
            output_hasher: OutputHasher::default(),
        }
    }

    /// Returns the slot and MAC address of the NIC.
    #[must_use]
    pub fn nic(&self) -> Option<(SlotId, [u8; 6])> {
        self.libos_config.net.map(|nic| (nic.slot, nic.mac))
    }

    /// Enables or disables syscall tracing to standard error.
    pub fn trace(&mut self, enabled: bool) {
        self.response_timeouts = (!enabled).then_some(0);
        if !matches!(self.round_trip(&GuestRequest::Trace(enabled)), GuestResponse::Done) {
            self.process.abort("unexpected response");
        }
    }

    /// Returns the unsupported features that the guest has used.
    pub fn unsupported_features(&mut self) -> Vec<pollux_libos::UnsupportedFeature> {
        match self.round_trip(&GuestRequest::Unsupported) {
            GuestResponse::Unsupported(features) => features,
            _ => self.process.abort("unexpected response"),
        }
    }

    /// Returns the longest time that a thread ran without a step, delaying all other threads and inputs.
    #[must_use]
    pub fn max_compute_time(&self) -> Duration {
        self.compute_time[1]
    }

    /// Returns the most recent console output.
    pub fn recent_output(&mut self) -> Vec<u8> {
        match self.round_trip(&GuestRequest::RecentOutput) {
            GuestResponse::RecentOutput(bytes) => bytes.into_vec(),
            _ => self.process.abort("unexpected response"),
        }
    }

    /// Returns a probe with which another thread can detect that the guest process is stalled.
    #[must_use]
    pub fn progress_probe(&self) -> ProgressProbe {
        self.process.progress_probe()
    }

    fn send(&mut self, request: &GuestRequest) {
        self.process.activity.is_sending.store(true, Ordering::Relaxed);
        if let Err(error) = self.channel.send(request) {
            self.process.abort(&error.to_string());
        }
        self.process.activity.is_sending.store(false, Ordering::Relaxed);
    }

    /// Waits briefly for a response. Returns `None` on timeout.
    fn receive(&mut self) -> Option<GuestResponse> {
        let response = match self.channel.receive() {
            Ok(response) => Some(response),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            Err(error) => self.process.abort(&error.to_string()),
        };
        if response.is_some() {
            self.process.activity.responses.fetch_add(1, Ordering::Relaxed);
        } else if self.response_timeouts.is_some() {
            self.process.activity.timeouts.fetch_add(1, Ordering::Relaxed);
        }
        let timed_out = response.is_none() && !self.process.is_stopped();
        self.response_timeouts = self.response_timeouts.map(|timeouts| if timed_out { timeouts + 1 } else { 0 });
        if self.response_timeouts > Some(MAX_RESPONSE_TIMEOUTS) {
            self.process.abort("no response from the library OS for 60 s");
        }
        response
    }

    /// Finishes any run in progress, sends a request and waits for its response.
    fn round_trip(&mut self, request: &GuestRequest) -> GuestResponse {
        while self.is_run_in_progress {
            self.wait_for_run();
        }
        self.send(request);
        loop {
            if let Some(response) = self.receive() {
                return response;
            }
        }
    }

    /// Takes the queued inputs, and resets the last stop reason because the inputs may wake the guest.
    fn take_inputs(&mut self) -> Vec<Input> {
        if !self.inputs.is_empty() && self.stop_reason != RunnerStop::Halted {
            self.stop_reason = RunnerStop::Limit;
        }
        std::mem::take(&mut self.inputs)
    }

    /// Records that the machine config no longer describes the whole state.
    fn mark_started(&mut self) {
        if std::mem::take(&mut self.is_unstarted) {
            // Freeing hundreds of megabytes is slow, and a backup is waiting for the primary's first message.
            let root = std::mem::replace(&mut self.libos_config.root, Arc::new([]));
            let _ = std::thread::Builder::new().name("root-image".into()).spawn(move || drop(root));
        }
    }

    /// Unwraps the result of I/O on the memory file. Errors are fatal.
    fn unwrap_io<T>(&mut self, result: io::Result<T>) -> T {
        result.unwrap_or_else(|error| self.process.abort(&error.to_string()))
    }

    /// Validates a disk request, so that a compromised guest process cannot exhaust host resources.
    fn is_valid_disk_request(&self, request: &DiskRequest) -> bool {
        let Some(volume) = self.libos_config.volumes.iter().find(|volume| volume.slot == request.slot) else {
            return false;
        };
        let (offset, len) = match &request.op {
            DiskOp::Read { offset, len } => (*offset, u64::from(*len)),
            DiskOp::Write { offset, data } => (*offset, data.len() as u64),
            DiskOp::Zero { offset, len, .. } => {
                return offset.checked_add(*len).is_some_and(|end| end <= volume.bytes);
            }
            DiskOp::Flush => (0, 0),
        };
        len <= MAX_DISK_REQUEST_BYTES
            && self.pending_requests.len() < MAX_DISK_REQUESTS
            && offset.checked_add(len).is_some_and(|end| end <= volume.bytes)
    }

    /// Returns why the machine cannot run now, or `None` if it can.
    fn current_stop(&self, until: Icount) -> Option<StopReason> {
        match self.stop_reason {
            RunnerStop::Halted => Some(StopReason::Halted),
            _ if self.preemption_transfer.is_some() => Some(StopReason::Limit),
            _ if !self.inputs.is_empty() => None,
            RunnerStop::Limit if until > self.steps => None,
            reason => Some(reason.into()),
        }
    }

    /// Sends the queued inputs, and lets the guest run up to step `until`.
    fn start_run(&mut self, until: Icount) {
        while self.is_run_in_progress {
            self.wait_for_run();
        }
        self.mark_started();
        let release_snapshot = std::mem::take(&mut self.release_snapshot);
        let (track_dirty, inputs) = (self.preemption_policy.tracking_request(), self.take_inputs());
        (self.until, self.is_run_in_progress) = (until, true);
        self.send(&GuestRequest::Run { inputs, until, release_snapshot, track_dirty });
    }

    /// Waits briefly for the run in progress to end.
    fn wait_for_run(&mut self) {
        let started = Instant::now();
        let response = self.receive();
        self.compute_time[0] += started.elapsed();
        self.is_run_in_progress = response.is_none();
        let Some(response) = response else { return };
        let GuestResponse::Ran {
            reason,
            steps,
            is_mid_step,
            dirty_pages,
            system_bytes,
            busy_thread,
            memory_request,
            outputs,
            console_space,
        } = response
        else {
            self.process.abort("unexpected response");
        };
        if steps < self.steps || steps > self.until.max(self.steps) {
            self.process.abort("invalid step count");
        }
        if outputs
            .iter()
            .any(|(output, _)| matches!(output, Output::Disk(request) if !self.is_valid_disk_request(request)))
        {
            self.process.abort("invalid disk request");
        }
        match is_mid_step && steps == self.steps {
            true => self.compute_time[1] = self.compute_time[1].max(self.compute_time[0]),
            false => self.compute_time[0] = Duration::ZERO,
        }
        (self.stop_reason, self.steps, self.is_mid_step) = (reason, steps, is_mid_step);
        self.preemption_policy.observe_run(busy_thread.is_some(), self.compute_time[0], dirty_pages, Instant::now());
        if let Some(warning) = self.watchdog.observe(steps, busy_thread, Instant::now()) {
            tracing::warn!("{warning}");
        }
        self.set_system_bytes(system_bytes);
        for (output, writer) in outputs {
            self.output_hasher.add(&output, writer);
            self.outputs.push_back(output);
        }
        self.memory_request = memory_request;
        self.console_space = console_space as usize;
    }
}

impl From<RunnerStop> for StopReason {
    fn from(reason: RunnerStop) -> Self {
        match reason {
            RunnerStop::Limit => Self::Limit,
            RunnerStop::Idle(wake) => Self::Idle { wake },
            RunnerStop::Halted => Self::Halted,
        }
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
        loop {
            if !self.outputs.is_empty() {
                return StopReason::Output;
            }
            if !self.is_run_in_progress {
                if let Some(stop) = self.current_stop(until) {
                    return stop;
                }
                self.start_run(until);
            }
            self.wait_for_run();
            // Also return after a run that started earlier. If all runs are long, this is the caller's only
            // opportunity to apply inputs.
            if self.is_run_in_progress || self.outputs.is_empty() && self.inputs.is_empty() {
                return if self.is_run_in_progress { StopReason::Limit } else { self.stop_reason.into() };
            }
        }
    }

    fn apply(&mut self, input: &Input) {
        self.mark_started();
        match input {
            Input::Clock { time, rate } => self.clock = self.clock.adjusted(self.steps, *time, *rate),
            Input::Console { console: ConsoleId::Uart, bytes } => {
                self.console_space = self.console_space.saturating_sub(bytes.len());
            }
            Input::Console { console: MEMORY_CONSOLE, bytes } => {
                if let Some(MemoryEvent::Measured { .. }) = MemoryEvent::decode(bytes) {
                    self.memory_request = None;
                }
            }
            Input::Console { console: PREEMPTION_CONSOLE, bytes } => {
                let flags = bytes.first().map_or(0, |flags| flags & (LAST_CHUNK | KILL_PROCESS));
                let is_last = flags & LAST_CHUNK != 0;
                if is_last {
                    (self.compute_time[0], self.watchdog) = (Duration::ZERO, Watchdog::default());
                    self.preemption_policy.record_applied();
                }
                // The guest process produced this state itself, so it needs only the end marker.
                if self.is_mid_step {
                    self.is_mid_step = !is_last;
                    let end_marker = Input::Console { console: PREEMPTION_CONSOLE, bytes: vec![flags] };
                    return self.inputs.extend(is_last.then_some(end_marker));
                }
                if !is_last {
                    // All chunks together would not fit in one message.
                    let inputs = self.take_inputs();
                    self.round_trip(&GuestRequest::ApplyInputs { inputs });
                }
            }
            Input::DiskDone { slot, request, .. } => {
                self.pending_requests.retain(|pending| (pending.slot, pending.request) != (*slot, *request));
            }
            _ => {}
        }
        self.inputs.push(input.clone());
    }

    fn take_output(&mut self) -> Option<Output> {
        let output = self.outputs.pop_front();
        if let Some(Output::Disk(request)) = &output {
            self.pending_requests.push(request.clone());
        }
        output
    }

    fn can_receive_packet(&self, slot: SlotId) -> bool {
        self.libos_config.net.is_some_and(|nic| nic.slot == slot)
    }

    fn console_capacity(&self, console: ConsoleId) -> usize {
        match console {
            ConsoleId::Uart => self.console_space,
            AGENT_CONSOLE => AGENT_INPUT_BYTES,
            ConsoleId::Virtio(_) => 0,
        }
    }

    fn pending_requests(&self) -> Vec<Output> {
        self.pending_requests.iter().cloned().map(Output::Disk).collect()
    }

    fn is_mid_step(&self) -> bool {
        self.is_mid_step || self.is_run_in_progress
    }

    fn reboot_count(&self) -> u64 {
        0
    }

    fn preemption(&self) -> Option<&dyn Preempt> {
        Some(self)
    }

    fn preemption_mut(&mut self) -> Option<&mut dyn Preempt> {
        Some(self)
    }
}

impl Replayable for NativeMachine {
    fn prepare_digest(&mut self, _pages_max: usize) -> bool {
        true
    }

    fn digest(&mut self) -> Digest {
        let inputs = self.take_inputs();
        match self.round_trip(&GuestRequest::Digest { inputs }) {
            GuestResponse::Digest(digest) => digest,
            _ => self.process.abort("unexpected response"),
        }
    }

    fn take_output_hash(&mut self) -> Option<OutputHash> {
        self.output_hasher.take()
    }

    fn verify_output_hash(&mut self, expected: OutputHash) -> Result<(), Difference> {
        if self.output_hasher.current().count < expected.count {
            // Queued inputs can cause outputs without a step, such as a TCP acknowledgement.
            self.start_run(self.steps);
            while self.is_run_in_progress {
                self.wait_for_run();
            }
        }
        Ok(self.output_hasher.verify(expected)?)
    }

    fn boot_time_ns(&self) -> Option<u64> {
        Some(self.libos_config.epoch_ns)
    }

    fn change_tracker(&mut self) -> Option<&mut dyn TrackChanges> {
        None
    }
}
