//! Tasks (guest threads). `process` creates them and `exit` destroys them.

use crate::arch::Regs;
use crate::backend::TaskId;
use crate::signal::PendingSignals;
use crate::wait_queue::{AlarmId, WaitEntry};
use alloc::vec::Vec;
use pollux_types::VirtTime;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TaskState {
    Running,
    /// Runnable but not scheduled.
    Ready,
    /// Blocked in a syscall.
    Blocked,
    /// Its process is stopped by a signal.
    Stopped,
}

/// State that a blocked syscall keeps across retries. Each new syscall resets it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SyscallProgress {
    /// The awaited event has occurred.
    pub(crate) is_woken: bool,
    pub(crate) timed_out: bool,
    pub(crate) deadline: Option<VirtTime>,
    /// Work completed so far, usually in bytes.
    pub(crate) done: u64,
    /// Set when the syscall only waits for its changes to become durable.
    pub(crate) sync_wait: Option<crate::volume::SyncWait>,
}

pub(crate) struct Task {
    pub(crate) id: TaskId,
    /// PID of the owning process.
    pub(crate) process: u32,
    pub(crate) state: TaskState,
    /// Saved registers while the task is not running.
    pub(crate) regs: Regs,
    /// Number and arguments of the syscall to retry.
    pub(crate) blocked_syscall: Option<(u64, [u64; 6])>,
    pub(crate) progress: SyscallProgress,
    /// The FIFO that the task holds open while it waits for the other end.
    pub(crate) opening_fifo: Option<u32>,
    /// The open files that its blocked syscall refers to.
    pub(crate) pinned_files: Vec<crate::file::ResolvedFd>,
    pub(crate) wait_entries: Vec<WaitEntry>,
    pub(crate) alarm: Option<AlarmId>,
    /// Blocked signals.
    pub(crate) signal_mask: u64,
    /// The mask to restore after a syscall that uses a temporary mask.
    pub(crate) saved_signal_mask: Option<u64>,
    pub(crate) pending_signals: PendingSignals,
    /// The alternate signal stack: address, flags and size.
    pub(crate) alt_stack: [u64; 3],
    /// Address that is cleared and futex-woken when the task exits.
    pub(crate) clear_child_tid: u64,
    pub(crate) robust_list: u64,
    pub(crate) name: [u8; 16],
    /// Scheduling policy and priority.
    pub(crate) policy: (u32, u32),
    /// CPU time, excluding the current quantum.
    pub(crate) cpu_time_ns: u64,
}

impl Task {
    pub(crate) fn new(id: TaskId, process: u32, regs: Regs) -> Self {
        Self {
            id,
            process,
            state: TaskState::Ready,
            regs,
            blocked_syscall: None,
            opening_fifo: None,
            pinned_files: Vec::new(),
            progress: SyscallProgress::default(),
            wait_entries: Vec::new(),
            alarm: None,
            signal_mask: 0,
            saved_signal_mask: None,
            pending_signals: PendingSignals::default(),
            alt_stack: [0, crate::signal::SS_DISABLE, 0],
            clear_child_tid: 0,
            robust_list: 0,
            name: [0; 16],
            policy: (0, 0),
            cpu_time_ns: 0,
        }
    }

    /// Returns the name without its NUL padding.
    pub(crate) fn name(&self) -> &[u8] {
        self.name.split(|&byte| byte == 0).next().unwrap_or(&[])
    }

    pub(crate) fn set_name(&mut self, name: &[u8]) {
        self.name = [0; 16];
        let len = name.len().min(15);
        self.name[..len].copy_from_slice(&name[..len]);
    }
}
