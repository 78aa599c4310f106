//! The syscall layer: the only code that reads registers and guest memory.
//!
//! `table` maps each number to a handler. A handler decodes and checks its arguments, calls its subsystem, and encodes
//! the result. A handler that blocks runs again from its start when the task wakes.

pub(crate) mod context;
mod fast_path;
pub(crate) mod fs;
mod handler;
pub(crate) mod ipc;
pub(crate) mod mm;
pub(crate) mod net;
mod reached_limit;
mod shortage;
mod system;
mod table;
pub(crate) mod task;
pub(crate) mod time;
pub(crate) mod tty;

pub use fast_path::{ClockSyscalls, FastPathState};
pub use handler::{Support, SyscallInfo};
pub use table::SYSCALLS;

use crate::abi::Errno;
use crate::task::thread::Task;
use alloc::format;
use alloc::string::String;
use context::{Restart, SyscallContext, SyscallExit, SyscallResult};
use core::fmt::Write;
use linux_raw_sys::general as nr;

/// Returns the name of a syscall, or `syscall NUMBER` if Linux defines none.
pub(crate) fn name_of(number: u32) -> String {
    let info = SYSCALLS.iter().find(|info| info.number == number);
    info.map_or_else(|| format!("syscall {number}"), |info| info.name().into())
}

/// Pseudo-syscall that loads the program of an exec session, or copies files. Guest code cannot invoke it.
pub(crate) const EXEC_PSEUDO_SYSCALL: u64 = u64::MAX;
/// Pseudo-syscall that loads the program of a container.
pub(crate) const START_PSEUDO_SYSCALL: u64 = u64::MAX - 1;

/// The syscalls whose arguments are addresses that they do not access.
const MAPPING_SYSCALLS: [u32; 7] = [
    nr::__NR_mmap,
    nr::__NR_munmap,
    nr::__NR_mprotect,
    nr::__NR_mremap,
    nr::__NR_madvise,
    nr::__NR_msync,
    nr::__NR_mincore,
];

impl SyscallContext<'_> {
    /// Executes one syscall.
    pub(crate) fn dispatch(&mut self, number: u64, args: [u64; 6]) -> SyscallResult {
        if number >= START_PSEUDO_SYSCALL
            && let Some(result) =
                if number == EXEC_PSEUDO_SYSCALL { self.run_agent_task() } else { self.run_first_program() }
        {
            return self.block_for_disk(result);
        }
        // Linux ignores the upper half of the register.
        let number = number as u32;
        self.syscall = (number, args);
        let task = self.task();
        let sync_wait = task.progress.sync_wait.take();
        let pinned = core::mem::take(&mut task.pinned_files);
        self.os.fs.begin_attempt(pinned);
        let mut refusal = if self.os.context.is_memory_short { shortage::refusal(number, args) } else { None };
        if self.os.fs.has_paged_files() && refusal.is_none() && !MAPPING_SYSCALLS.contains(&number) {
            self.os.fs.end_paging_use(self.tid);
            refusal = self.page_in_arguments(args).err();
        }
        // Otherwise the call below could wake this task after it has joined a wait queue, and before it blocks.
        self.os.complete_aio_polls(self.backend);
        let result = match (sync_wait, refusal) {
            (Some(sync_wait), _) => self.continue_sync(sync_wait),
            (None, Some(errno)) => Err(errno.into()),
            (None, None) => table::call_handler(self, number, args),
        };
        if result != Err(SyscallExit::WaitForDisk) {
            self.os.fs.end_paging_use(self.tid);
        }
        if let Err(SyscallExit::Error(errno)) = result {
            self.count_reached_limit(errno);
        }
        self.os.complete_aio_polls(self.backend);
        let result = self.block_for_disk(result);
        let blocks = matches!(result, Err(SyscallExit::Block(_)));
        if blocks {
            self.pin_files();
        } else {
            let pinned = self.os.fs.take_pinned();
            self.os.unpin(pinned, self.backend);
        }
        if !blocks {
            self.finish_waiting();
        }
        if self.os.is_traced() {
            self.trace_syscall(result);
        }
        result
    }

    fn block_for_disk(&mut self, result: SyscallResult) -> SyscallResult {
        if result != Err(SyscallExit::WaitForDisk) {
            return result;
        }
        let key = self.os.fs.take_disk_wait_key();
        self.enqueue_waiter(key);
        self.os.fs.issue_requests(&mut self.os.context);
        Err(SyscallExit::Block(Restart::Uninterruptible))
    }

    /// Leaves all wait queues, and restores a temporary signal mask. After an interrupted wait, signal delivery
    /// restores the mask instead.
    fn finish_waiting(&mut self) {
        let Some(task) = self.os.tasks.task_mut(self.tid) else { return };
        if let Some(mask) = task.saved_signal_mask.take() {
            task.signal_mask = mask;
        }
        let is_queued = |task: &Task| !task.wait_entries.is_empty() || task.alarm.is_some();
        if is_queued(task) {
            self.leave_wait_queues();
        }
    }

    /// Reports that the running syscall needs `feature`, which Linux has and the library OS lacks. Returns `errno`.
    pub(crate) fn refuse(&mut self, feature: &str, errno: Errno) -> Errno {
        let name = name_of(self.syscall.0);
        let args = self.syscall.1;
        self.report_unsupported(if feature.is_empty() { name } else { format!("{name}({feature})") }, args);
        errno
    }

    fn trace_syscall(&mut self, result: SyscallResult) {
        let (number, args) = self.syscall;
        let mut line = format!("{} {}({}", self.tid.0, name_of(number), args.map(|arg| format!("{arg:#x}")).join(", "));
        let _ = match result {
            Ok(value) => write!(line, ") = {value:#x}"),
            Err(SyscallExit::Error(errno)) => write!(line, ") = -1 {}", errno.name()),
            Err(SyscallExit::Block(_)) => write!(line, ") <blocked>"),
            Err(_) => write!(line, ") = done"),
        };
        let path = match number {
            // A successful `execve` has unmapped its path argument.
            nr::__NR_execve if result == Err(SyscallExit::NoReturn) => {
                self.os.tasks.process(self.pid).map(|process| process.program.path.clone())
            }
            nr::__NR_open | nr::__NR_execve => self.read_path(args[0]).ok(),
            nr::__NR_openat | nr::__NR_newfstatat | nr::__NR_readlinkat | nr::__NR_faccessat => {
                self.read_path(args[1]).ok()
            }
            _ => None,
        };
        if let Some(path) = path {
            let _ = write!(line, "  {}", String::from_utf8_lossy(&path));
        }
        self.os.diagnostics.push_trace(line);
    }
}
