//! Tasks (guest threads).

use crate::abi::Regs;
use crate::abi::signal_frame::AltStack;
use crate::backend::TaskId;
use crate::cpu_mask::CpuMask;
use crate::credentials::Credentials;
use crate::ids::FileId;
use crate::task::clock::Usage;
use crate::task::descriptors::ResolvedFd;
use crate::task::seccomp::Seccomp;
use crate::task::signal::PendingSignals;
use crate::wait_queue::{AlarmId, WaitEntry, WaitKey, WaitMode};
use alloc::sync::Arc;
use alloc::vec::Vec;
use linux_raw_sys::general::{SCHED_IDLE, SCHED_NORMAL, SCHED_RESET_ON_FORK};
use pollux_types::VirtTime;
use serde::{Deserialize, Serialize};

/// The size of a thread's name, including a NUL byte.
pub(crate) const NAME_BYTES: usize = 16;
const DEFAULT_TIMER_SLACK_NS: u64 = 50_000;

/// A thread's scheduling settings. The I/O priority and the timer slack are only reported back.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Scheduling {
    /// A `SCHED_*` policy, possibly with `SCHED_RESET_ON_FORK`.
    pub(crate) policy: u32,
    pub(crate) nice: i32,
    /// Its CPU time, scaled by its priority. A new thread continues its creator's.
    #[serde(default)]
    pub(crate) weighted_ns: u64,
    /// The CPUs that it may use. It may have bits for others than those of the machine.
    pub(crate) affinity: CpuMask,
    pub(crate) last_cpu: usize,
    pub(crate) io_priority: u16,
    pub(crate) timer_slack_ns: u64,
    /// The slack that the thread had at its creation.
    default_timer_slack_ns: u64,
}

impl Default for Scheduling {
    fn default() -> Self {
        Self {
            policy: SCHED_NORMAL,
            nice: 0,
            weighted_ns: 0,
            affinity: CpuMask::MAX,
            last_cpu: 0,
            io_priority: 0,
            timer_slack_ns: DEFAULT_TIMER_SLACK_NS,
            default_timer_slack_ns: DEFAULT_TIMER_SLACK_NS,
        }
    }
}

impl Scheduling {
    /// Returns the nice value that decides the thread's share.
    pub(crate) fn level(&self) -> i32 {
        /// `SCHED_IDLE` has about a fifth of the share of nice 19.
        const IDLE_LEVEL: i32 = 26;
        if self.policy & !SCHED_RESET_ON_FORK == SCHED_IDLE { IDLE_LEVEL } else { self.nice }
    }

    /// Returns what a CPU time adds to `weighted_ns`. Each level of `nice` is a factor of 1.25. Source: sched(7).
    pub(crate) fn weigh(&self, cpu_ns: u64) -> u64 {
        let level = self.level();
        let [up, down] = if level < 0 { [4u128, 5] } else { [5, 4] }.map(|base| base.pow(level.unsigned_abs()));
        (u128::from(cpu_ns) * up / down).try_into().unwrap_or(u64::MAX)
    }

    /// Returns the settings that a new thread inherits.
    pub(crate) fn for_child(self) -> Self {
        let nice = if self.policy & SCHED_RESET_ON_FORK == 0 { self.nice } else { self.nice.max(0) };
        Self { policy: self.policy & !SCHED_RESET_ON_FORK, nice, default_timer_slack_ns: self.timer_slack_ns, ..self }
    }

    /// 0 restores the default.
    pub(crate) fn set_timer_slack(&mut self, slack_ns: u64) {
        self.timer_slack_ns = if slack_ns == 0 { self.default_timer_slack_ns } else { slack_ns };
    }
}

/// A thread's recent use of the CPU.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Runtime {
    /// Since it last blocked, excluding the current quantum.
    pub(crate) run_ns: u64,
    /// When it last gave way to another thread.
    pub(crate) preempted_at: VirtTime,
    /// Half the time that it had waited by then, minus the time that it had run.
    pub(crate) owed_ns: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum TaskState {
    Running,
    /// Runnable but not scheduled.
    Ready,
    /// Blocked in a syscall.
    Blocked,
    /// Its process is stopped by a signal.
    Stopped,
    /// Computing outside the scheduler.
    Detached,
}

/// State that a blocked syscall keeps across retries. Each new syscall resets it.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SyscallProgress {
    /// The awaited event has occurred.
    pub(crate) is_woken: bool,
    pub(crate) timed_out: bool,
    pub(crate) deadline: Option<VirtTime>,
    /// The memory usage was measured for this syscall.
    pub(crate) has_measurement: bool,
    /// Work completed so far, usually in bytes.
    pub(crate) done: u64,
    /// The bytes that a read or write has moved before it had to wait for a volume.
    pub(crate) file_bytes: u64,
    /// The bytes of the slices that a large read or write has completed.
    pub(crate) sliced_bytes: u64,
    /// The bytes of the windows of paged files that it has completed.
    pub(crate) window_bytes: u64,
    /// The result, if another task has completed the syscall.
    pub(crate) outcome: Option<Result<(), crate::abi::Errno>>,
    /// The messages that `sendmmsg` or `recvmmsg` has completed, and the time limit of the whole batch.
    pub(crate) batch: (u32, Option<VirtTime>),
    /// Set when the syscall only waits for its changes to become durable.
    pub(crate) sync_wait: Option<SyncWait>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Task {
    pub(crate) id: TaskId,
    /// PID of the owning process.
    pub(crate) process: u32,
    pub(crate) state: TaskState,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) seccomp: Seccomp,
    /// Saved registers while the task is not running.
    pub(crate) regs: Regs,
    /// Number and arguments of the syscall to retry.
    pub(crate) blocked_syscall: Option<(u64, [u64; 6])>,
    pub(crate) progress: SyscallProgress,
    /// The FIFO that the task holds open while it waits for the other end.
    pub(crate) opening_fifo: Option<FileId>,
    /// The open files that its blocked syscall refers to.
    pub(crate) pinned_files: Vec<ResolvedFd>,
    pub(crate) wait_entries: Vec<WaitEntry>,
    /// The exclusive wait from which it was woken, until it has retried its syscall.
    pub(crate) wakeup: Option<(WaitKey, WaitMode)>,
    pub(crate) alarm: Option<AlarmId>,
    /// Blocked signals.
    pub(crate) signal_mask: u64,
    /// The mask to restore after a syscall that uses a temporary mask.
    pub(crate) saved_signal_mask: Option<u64>,
    pub(crate) pending_signals: PendingSignals,
    pub(crate) alt_stack: AltStack,
    /// Address that is cleared and futex-woken when the task exits.
    pub(crate) clear_child_tid: u64,
    pub(crate) robust_list: u64,
    pub(crate) name: [u8; NAME_BYTES],
    pub(crate) scheduling: Scheduling,
    pub(crate) runtime: Runtime,
    /// Excludes the CPU time since the last call of `Libos::charge`.
    pub(crate) usage: Usage,
}

impl Task {
    pub(crate) fn new(id: TaskId, process: u32, regs: Regs, credentials: Arc<Credentials>) -> Self {
        Self {
            credentials,
            seccomp: Seccomp::Disabled,
            id,
            process,
            state: TaskState::Ready,
            regs,
            blocked_syscall: None,
            opening_fifo: None,
            pinned_files: Vec::new(),
            progress: SyscallProgress::default(),
            wait_entries: Vec::new(),
            wakeup: None,
            alarm: None,
            signal_mask: 0,
            saved_signal_mask: None,
            pending_signals: PendingSignals::default(),
            alt_stack: AltStack::DISABLED,
            clear_child_tid: 0,
            robust_list: 0,
            name: [0; NAME_BYTES],
            scheduling: Scheduling::default(),
            runtime: Runtime::default(),
            usage: Usage::default(),
        }
    }

    /// Returns the name without its NUL padding.
    pub(crate) fn name(&self) -> &[u8] {
        self.name.split(|&byte| byte == 0).next().unwrap_or(&[])
    }

    pub(crate) fn set_name(&mut self, name: &[u8]) {
        self.name = [0; NAME_BYTES];
        let len = name.len().min(NAME_BYTES - 1);
        self.name[..len].copy_from_slice(&name[..len]);
    }
}

/// State of a syscall that waits for durability.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct SyncWait {
    /// The volume being awaited. The syscall covers all volumes below `end`.
    pub(crate) volume: usize,
    pub(crate) end: usize,
    /// The awaited commit, once known.
    pub(crate) commit: Option<u64>,
    /// The syscall's return value.
    pub(crate) result: u64,
}
