//! The requests of the host process and the responses of the workers, which `mailbox` carries.
//!
//! The host process does not trust responses: their size is bounded, and the decoder accepts arbitrary bytes. A forged
//! response can only make the machine behave as the guest chooses, which the guest can do anyway.
//!
//! These types are part of the runner's interface ([`crate::runner::INTERFACE_VERSION`]).
//!
//! A *step* is one syscall or trap. The step count is the workload's logical clock.

use crate::clock_advance::ClockAdvance;
use crate::config::MachineConfig;
use crate::memory_file::CowBounds;
use crate::memory_usage::Victim;
use crate::output_hash::Writer;
use crate::preemption::{CounterSite, DirtyRange, ThreadState};
use pollux_types::{ClockRate, Digest, Icount, Input, Output, VirtTime};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The settings of one run.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct RunOptions {
    pub until: Icount,
    /// End the copy-on-write snapshot first.
    pub release_snapshot: bool,
    pub stop_dirty_tracking: bool,
    /// The log has no reader, so a thread may be preempted between two steps without a record.
    pub may_preempt: bool,
    /// The host's `CLOCK_MONOTONIC` at virtual time 0, modulo 2^64, if the guest's clock should follow it.
    pub clock_origin_ns: Option<u64>,
    /// With several CPUs, a run ends at once and the guest continues. With this, it ends when all CPUs have stopped.
    pub suspends: bool,
    #[serde(default)]
    pub pipeline: Option<PipelineOptions>,
}

/// Lets the workers start further runs without a request, each with the inputs in [`crate::mailbox::Queue::Inputs`]. The
/// report of the last run is the response, and the earlier ones go to [`crate::mailbox::Queue::Reports`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct PipelineOptions {
    /// The most runs after this one.
    pub further_runs: u32,
    /// The most steps of each.
    pub steps: u64,
}

/// An input that a run applies when it reaches a step.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScheduledInput {
    pub icount: Icount,
    pub input: Input,
}

/// A request from the host process.
#[derive(Debug, Serialize, Deserialize)]
pub enum GuestRequest {
    /// Creates the machine. Standard output is the memory file.
    Create {
        config: Box<MachineConfig>,
        /// The encoded CPU, or `None` to derive it from the host and `choice`.
        cpu: Option<Vec<u8>>,
        choice: crate::model::CpuChoice,
    },
    /// Resumes the machine in the memory file on standard output.
    /// With a snapshot number in the mailbox, copy-on-write starts before the first change.
    Resume,
    /// Applies inputs and runs.
    Run {
        inputs: Vec<Input>,
        /// The length of the data of each disk completion in `inputs`. The data is attached to the message instead,
        /// which saves two copies.
        attached: Vec<u32>,
        /// In the order of their steps.
        scheduled: Vec<ScheduledInput>,
        options: RunOptions,
    },
    /// Applies inputs and starts a copy-on-write snapshot, which lasts until a run releases it or the next one starts.
    /// The host process then clears the preserved chunks, and puts a new snapshot number in the mailbox.
    BeginSnapshot { inputs: Vec<Input> },
    /// Follows the running thread for some instructions, and requests a place for a counter.
    FindCounterSite,
    /// Requests the memory that the running thread may have changed since its last step.
    DirtyRanges { shared_only: bool, max_bytes: u64 },
    /// Applies inputs and requests a hash of each page in `ranges` of the running address space.
    HashPages { inputs: Vec<Input>, seed: u64, ranges: Vec<Range<u64>> },
    /// Requests the content of such pages.
    ReadPages { ranges: Vec<Range<u64>> },
    /// Requests the state of the running thread.
    ThreadState,
    /// Requests the resident size of an address space.
    ResidentSize { space: u32 },
    /// Applies inputs and asks which process to kill for lack of memory.
    ChooseVictim { inputs: Vec<Input> },
    /// Afterwards, all state is in the memory file.
    ApplyInputs { inputs: Vec<Input> },
    /// Applies inputs and requests a state digest.
    Digest { inputs: Vec<Input> },
    /// Requests the unsupported features that the guest has used.
    Unsupported,
    /// Requests the workload's last output.
    RecentOutput,
    /// Enables or disables syscall tracing to standard error.
    Trace(bool),
    /// An observer's encoded `pollux_view::Query`.
    Query {
        query: serde_bytes::ByteBuf,
        /// The memory that programs use on this host.
        used_bytes: u64,
    },
    /// Executes single instructions of the running thread, but makes no step.
    SingleStep { max_instructions: u64, stops: crate::stepping::DebugStops },
    /// Makes a worker free its page tables, unless it runs a detached thread. `holder` has the token before and after.
    ReleaseMappings { worker: u16, holder: u16 },
    /// Requests the memory in use, for a restart of the write log. Later allocations lie outside it.
    EndAllocations,
    /// Applies inputs, and writes all state but the guest's memory to `mailbox::state_range`, for another runner.
    ExportState {
        inputs: Vec<Input>,
        /// The limit of the heap, and of the encoded state.
        max_bytes: u64,
    },
    /// Builds the heap of an empty memory file from such a state of `len` bytes. The worker cannot run that machine.
    ImportState { len: u64 },
    /// Like `Resume`, for a memory file that has received such a heap. A snapshot in progress continues.
    Continue,
    /// Frees up to `bytes` of the pages that are copies of the root image. No worker may be running a detached thread.
    EvictCleanPages { bytes: u64 },
    /// Makes the machine use only its first `count` workers. None may be running a detached thread.
    RemoveWorkers { count: u16 },
    /// Like `Resume`, for a memory file that has only the heap of another machine. The worker requests the guest memory of
    /// that original through [`Word::Original`](crate::mailbox::Word::Original).
    ResumeCopy,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum RunnerStop {
    #[default]
    Limit,
    Idle(Option<VirtTime>),
    Halted,
}

/// A thread that is between two steps.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Computation {
    /// Changes when the thread makes a step.
    pub id: u64,
    pub thread: BusyThread,
    /// The thread delays other work, or has a signal.
    pub is_contended: bool,
    /// Detaching it would let another process run.
    pub should_detach: bool,
    /// It has been detached since its last step.
    pub was_detached: bool,
    /// The number of dirty pages of its address space, if tracking is on.
    pub dirty_pages: Option<u64>,
}

/// A thread that has been detached since its last step.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DetachedThread {
    pub thread: u32,
    /// The worker that runs it.
    pub worker: Option<u16>,
    /// It has been attached again, and runs when the scheduler picks it.
    pub is_attached: bool,
    /// It has a signal, or another thread waits for it.
    pub is_awaited: bool,
}

/// The state of the machine after a run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RunReport {
    pub reason: RunnerStop,
    pub steps: Icount,
    /// The last step that has changed the clock, and its time.
    pub clock_base: (Icount, VirtTime),
    pub clock_advances: Vec<ClockAdvance>,
    pub computation: Option<Computation>,
    pub detached: Vec<DetachedThread>,
    /// The running thread has neither blocked nor sent a frame for some time.
    pub is_cpu_bound: bool,
    /// When the next timer expires.
    pub wake_time: Option<VirtTime>,
    /// A thread has given way at a counter.
    pub has_used_counter: bool,
    pub has_costly_counters: bool,
    /// No worker is free for another address space.
    pub needs_worker: bool,
    /// An address space has taken the worker of another since the last report.
    pub has_shared_worker: bool,
    /// What `GuestRequest::EvictCleanPages` can free.
    pub evictable_bytes: u64,
    pub limit_counts: pollux_libos::LimitCounts,
    /// Upper bound on the memory that holds copies of volumes and of the root image.
    pub cache_bytes: u64,
    /// The memory of mapped files that can be paged out, and its limit.
    pub paged_bytes: u64,
    pub paging_limit: u64,
    /// The memory of the objects that the guest has created in the library OS, including its files.
    pub kernel_bytes: u64,
    /// The threads of all processes.
    pub thread_count: u32,
    /// The value in the last `MemoryEvent::Pressure`.
    pub is_memory_short: bool,
    /// `Some` while the guest waits for a measurement of its memory.
    pub memory_request: Option<MeasurementRequest>,
    pub outputs: Vec<(Output, Writer)>,
    /// For each scheduled disk completion that the run has applied, how many of its outputs precede it.
    pub completion_positions: Vec<u32>,
    /// How many of the scheduled inputs the run has applied.
    pub applied_inputs: u32,
    /// How many inputs the run has taken from the queue, and applied before its first step.
    pub taken_inputs: u32,
    /// Bytes of input that the console can accept.
    pub console_space: u64,
    /// The size to which a volume needs to grow.
    pub growth_request: Option<crate::control_event::VolumeResize>,
    /// The state of each container. It is empty for a plain workload, whose only container has no name.
    pub containers: Vec<pollux_libos::container::ContainerReport>,
}

/// A guest's request to measure its memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MeasurementRequest {
    /// The address space whose resident size the guest also needs.
    pub space: Option<u32>,
}

/// A response from a worker.
#[derive(Debug, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a box would cost each run an allocation")]
pub enum GuestResponse {
    Created {
        cpu: Vec<u8>,
    },
    Rejected {
        reason: String,
    },
    Resumed {
        cow: Option<CowBounds>,
        steps: Icount,
        clock: (Icount, VirtTime, ClockRate),
        console_space: u64,
    },
    /// The memory that was in use for `BeginSnapshot` or `EndAllocations`.
    Bounds(CowBounds),
    Ran(RunReport),
    Digest(Digest),
    ResidentSize(u64),
    Victim {
        victim: Option<Victim>,
        /// As in [`RunReport`].
        cache_bytes: u64,
    },
    CounterSite(Option<CounterSite>),
    /// `None` if the ranges exceed the limit.
    DirtyRanges(Option<Vec<Range<u64>>>),
    /// 16 bytes for each page.
    PageHashes(serde_bytes::ByteBuf),
    Pages(Vec<DirtyRange>),
    ThreadState(ThreadState),
    Done,
    Unsupported(Vec<pollux_libos::UnsupportedFeature>),
    RecentOutput(serde_bytes::ByteBuf),
    /// Only the observer decodes it.
    QueryResult(serde_bytes::ByteBuf),
    Stepped(crate::stepping::Stepped),
    Exported {
        /// The length of the encoded state.
        len: u64,
        /// The size of the heap's blocks in use.
        heap_bytes: u64,
    },
    /// The fields are as in [`RunReport`].
    Evicted {
        cache_bytes: u64,
        evictable_bytes: u64,
    },
}

/// A thread that was interrupted between two syscalls or traps.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BusyThread {
    /// Thread ID.
    pub thread: u32,
    pub name: String,
    pub pc: u64,
}

impl From<RunnerStop> for pollux_machine::StopReason {
    fn from(reason: RunnerStop) -> Self {
        match reason {
            RunnerStop::Limit => Self::Limit,
            RunnerStop::Idle(wake) => Self::Idle { wake },
            RunnerStop::Halted => Self::Halted,
        }
    }
}
