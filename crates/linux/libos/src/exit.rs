//! Task and process exit, `wait4` and `waitid`.
//!
//! The workload stops when its initial process exits. Orphans are reparented to the nearest subreaper, or else to the
//! initial process.

use crate::arch::put_u64;
use crate::backend::TaskId;
use crate::context::{SyscallContext, SyscallExit, SyscallResult};
use crate::errno::Errno;
use crate::futex::{FUTEX_OWNER_DIED, FUTEX_TID_MASK, FUTEX_WAITERS};
use crate::kernel::Libos;
use crate::process::child_info;
use crate::signal::{self, SA_NOCLDWAIT, SIG_IGN, SIGCHLD, SIGCONT, SIGKILL, SigInfo};
use crate::wait_queue::WaitKey;
use alloc::vec;
use alloc::vec::Vec;

/// Maximum number of robust futexes released when a task exits.
const ROBUST_LIST_LIMIT: usize = 2048;

const WNOHANG: u64 = 1;
const WUNTRACED: u64 = 2;
const WEXITED: u64 = 4;
const WCONTINUED: u64 = 8;
const WNOWAIT: u64 = 0x100_0000;
/// `__WALL`, `__WCLONE`, `__WNOTHREAD`.
const IGNORED_WAIT_FLAGS: u64 = 0xe000_0000;

/// A child's state change, as reported to its parent.
#[derive(Clone, Copy)]
struct ChildStatus {
    pid: u32,
    uid: u32,
    /// Wait status in `wait4` format.
    status: i32,
    /// `si_code` (`CLD_*`) and `si_status`.
    code: (i32, i32),
    cpu_time_ns: u64,
}

impl SyscallContext<'_> {
    /// Exits the calling task. If it is the last one, the process exits with `status`.
    pub(crate) fn exit_task(&mut self, status: i32) -> SyscallExit {
        self.release_robust_list(self.tid);
        let user_addr = self.task().clear_child_tid;
        if user_addr != 0 && self.write_u32(user_addr, 0).is_ok() {
            self.futex_wake(user_addr, 1);
        }
        let (id, pid) = (self.tid, self.pid);
        self.os.remove_task(id, self.backend);
        self.os.current = None;
        let is_last = self.os.processes.get(&pid).is_some_and(|process| process.tasks.is_empty());
        if is_last {
            self.os.exit_process(pid, status, self.backend);
        }
        SyscallExit::NoReturn
    }

    /// Exits the whole process with a wait status.
    pub(crate) fn exit_process(&mut self, status: i32) {
        let pid = self.pid;
        self.kill_other_threads();
        self.exit_task(status);
        debug_assert!(self.os.processes.get(&pid).is_none_or(|process| process.tasks.is_empty()));
    }

    /// Terminates all other tasks of the process, for `exit_group` and `execve`.
    pub(crate) fn kill_other_threads(&mut self) {
        let id = self.tid;
        let others: Vec<TaskId> = self.process().tasks.iter().copied().filter(|&other| other != id).collect();
        for other in others {
            self.release_robust_list(other);
            self.os.remove_task(other, self.backend);
        }
    }

    /// Marks the robust futexes that a task holds as owner-dead, and wakes one waiter of each.
    fn release_robust_list(&mut self, id: TaskId) {
        let head = self.os.tasks.get(&id).map_or(0, |task| task.robust_list);
        let Ok(words) = self.read(head, 24) else { return };
        let word = |i: usize| crate::arch::get_u64(&words, i * 8);
        let (offset, pending) = (word(1), word(2));
        let mut entry = word(0);
        for _ in 0..ROBUST_LIST_LIMIT {
            if entry == head || entry == 0 {
                break;
            }
            let next = self.read_u64(entry & !1);
            self.release_robust_futex(id, (entry & !1).wrapping_add(offset));
            match next {
                Ok(next) => entry = next,
                Err(_) => break,
            }
        }
        if pending != 0 {
            self.release_robust_futex(id, (pending & !1).wrapping_add(offset));
        }
    }

    fn release_robust_futex(&mut self, id: TaskId, user_addr: u64) {
        let Ok(value) = self.read_u32(user_addr) else { return };
        if user_addr.is_multiple_of(4) && value & FUTEX_TID_MASK == id.0 {
            let _ = self.write_u32(user_addr, value & FUTEX_WAITERS | FUTEX_OWNER_DIED);
            if value & FUTEX_WAITERS != 0 {
                self.futex_wake(user_addr, 1);
            }
        }
    }

    /// Returns the first state change of a matching child, and consumes it unless `WNOWAIT` is set.
    fn poll_children(
        &mut self,
        matches_target: impl Fn(u32, u32) -> bool,
        flags: u64,
    ) -> Result<Option<ChildStatus>, Errno> {
        let own_pid = self.pid;
        let mut has_children = false;
        let mut found = None;
        for (&pid, child) in &self.os.processes {
            if child.parent != own_pid || !matches_target(pid, child.group) {
                continue;
            }
            has_children = true;
            let (uid, cpu_time_ns) = (child.uid[0], child.cpu_time_ns.iter().sum());
            let child_status = |status, code| Some(ChildStatus { pid, uid, status, code, cpu_time_ns });
            found = match (child.exit_status, child.stopped) {
                (Some(status), _) if flags & WEXITED != 0 => match status & 0x7f {
                    0 => child_status(status, (1, status >> 8)),
                    signal => child_status(status, (2, signal)),
                },
                (None, Some((signal, false))) if flags & WUNTRACED != 0 => {
                    child_status((signal as i32) << 8 | 0x7f, (5, signal as i32))
                }
                (None, None) if child.has_continued && flags & WCONTINUED != 0 => {
                    child_status(0xffff, (6, SIGCONT as i32))
                }
                _ => None,
            };
            if found.is_some() {
                break;
            }
        }
        let Some(child_status) = found else {
            return if has_children { Ok(None) } else { Err(Errno::ECHILD) };
        };
        if flags & WNOWAIT == 0 {
            self.os.consume_child_status(child_status.pid);
        }
        Ok(Some(child_status))
    }

    pub(crate) fn wait4(&mut self, target: u64, status: u64, flags: u64, usage: u64) -> SyscallResult {
        if flags & !(WNOHANG | WUNTRACED | WCONTINUED | IGNORED_WAIT_FLAGS) & 0xffff_ffff != 0 {
            return Err(Errno::EINVAL.into());
        }
        let (target, own_group) = (target as i32, self.process().group);
        let matches_target = move |pid: u32, group: u32| match target {
            -1 => true,
            0 => group == own_group,
            ..0 => group == target.unsigned_abs(),
            _ => pid == target as u32,
        };
        let Some(child_status) = self.poll_children(matches_target, flags | WEXITED)? else {
            return if flags & WNOHANG != 0 { Ok(0) } else { Err(self.block_on(WaitKey::Child(self.pid))) };
        };
        self.write_optional(status, &child_status.status.to_le_bytes())?;
        self.write_optional(usage, &encode_rusage(child_status.cpu_time_ns))?;
        Ok(u64::from(child_status.pid))
    }

    pub(crate) fn waitid(&mut self, kind: u64, target: u64, info: u64, flags: u64, usage: u64) -> SyscallResult {
        let state_flags = WEXITED | WUNTRACED | WCONTINUED;
        if flags & !(state_flags | WNOHANG | WNOWAIT | IGNORED_WAIT_FLAGS) != 0 || flags & state_flags == 0 {
            return Err(Errno::EINVAL.into());
        }
        const P_PIDFD: u64 = 3;
        let nonblocking = kind == P_PIDFD && self.file_description(target)?.flags & crate::file::O_NONBLOCK != 0;
        let target = if kind == P_PIDFD { self.pid_of(target)?.ok_or(Errno::ECHILD)? } else { target as u32 };
        let own_group = self.process().group;
        let matches_target = move |pid: u32, group: u32| match kind {
            0 => true,
            1 | P_PIDFD => pid == target,
            _ => group == if target == 0 { own_group } else { target },
        };
        if kind > P_PIDFD {
            return Err(Errno::EINVAL.into());
        }
        let child_status = self.poll_children(matches_target, flags)?;
        let bytes = match child_status {
            Some(ChildStatus { pid, uid, code: (code, status), .. }) => child_info(pid, uid, code, status),
            None if flags & WNOHANG == 0 && nonblocking => return Err(Errno::EAGAIN.into()),
            None if flags & WNOHANG == 0 => return Err(self.block_on(WaitKey::Child(self.pid))),
            None => [0; 128],
        };
        self.write_optional(info, &bytes)?;
        if let Some(child_status) = child_status {
            self.write_optional(usage, &encode_rusage(child_status.cpu_time_ns))?;
        }
        Ok(0)
    }
}

/// Encodes a `struct rusage` with this CPU time.
pub(crate) fn encode_rusage(cpu_time_ns: u64) -> Vec<u8> {
    let mut bytes = vec![0; 144];
    put_u64(&mut bytes, 0, cpu_time_ns / 1_000_000_000);
    put_u64(&mut bytes, 8, cpu_time_ns % 1_000_000_000 / 1000);
    bytes
}

impl Libos {
    fn remove_task(&mut self, id: TaskId, backend: &mut dyn crate::backend::Backend) {
        let Some(task) = self.tasks.remove(&id) else { return };
        task.wait_entries.into_iter().for_each(|wait_entry| self.wait_queues.remove(wait_entry));
        if let Some(alarm) = task.alarm {
            self.alarms.cancel(alarm);
        }
        if let Some(process) = self.processes.get_mut(&task.process) {
            process.tasks.remove(&id);
            let quantum_ns = if self.current == Some(id) { self.now.0.saturating_sub(self.quantum_start.0) } else { 0 };
            process.cpu_time_ns[0] += task.cpu_time_ns + quantum_ns;
        }
        task.opening_fifo.into_iter().for_each(|file| self.close_file(file));
        self.unpin(task.pinned_files, backend);
        signal::retarget_shared_signals(self, task.process, !task.signal_mask);
        backend.drop_task(id);
    }

    /// Releases the resources of a process whose last task has exited, and notifies its parent.
    fn exit_process(&mut self, pid: u32, status: i32, backend: &mut dyn crate::backend::Backend) {
        self.close_all(pid);
        self.release_space(pid, backend);
        let Some(process) = self.processes.get_mut(&pid) else { return };
        process.exit_status = Some(status);
        process.stopped = None;
        let directory = process.cwd;
        let alarms: Vec<_> = process
            .timers
            .values()
            .filter_map(|timer| timer.alarm)
            .chain(process.real_timer.0)
            .chain(process.cpu_timers.iter().filter_map(|timer| timer.alarm))
            .collect();
        let (parent, exit_signal, uid) = (process.parent, process.exit_signal, process.uid[0]);
        alarms.into_iter().for_each(|alarm| self.alarms.cancel(alarm));
        self.vfs.release(directory);
        self.wake_all(WaitKey::VforkDone(pid));
        self.notify(WaitKey::Exited(pid), crate::file::Readiness::IN);
        self.undo_semaphores(pid);
        self.release_controlling_terminal(pid);
        self.reparent_children(pid);
        let shell_status = if status & 0x7f == 0 { status >> 8 & 0xff } else { 128 + (status & 0x7f) };
        if pid == 1 {
            self.exit_status = Some(shell_status);
            return;
        }
        if parent == 0 {
            self.consume_child_status(pid);
            self.report_exec_exit(pid, shell_status);
            return;
        }
        let action = self.processes.get(&parent).map(|parent| parent.action(SIGCHLD)).unwrap_or_default();
        if exit_signal == SIGCHLD && (action.handler == SIG_IGN || action.flags & SA_NOCLDWAIT != 0) {
            self.consume_child_status(pid);
        }
        if exit_signal != 0 {
            let (code, value) = if status & 0x7f == 0 { (1, status >> 8) } else { (2, status & 0x7f) };
            let mut info = SigInfo::user(exit_signal, code, pid, u64::from(value as u32));
            info.words[0] |= u64::from(uid) << 32;
            signal::send_to_process(self, parent, info);
        }
        self.wake_all(WaitKey::Child(parent));
    }

    fn reparent_children(&mut self, pid: u32) {
        let mut reaper = self.processes.get(&pid).map_or(1, |process| process.parent);
        while reaper > 1 && !self.processes.get(&reaper).is_some_and(|p| p.is_subreaper && p.exit_status.is_none()) {
            reaper = self.processes.get(&reaper).map_or(1, |process| process.parent);
        }
        let reaper = reaper.max(1);
        let orphans: Vec<(u32, u32)> = self
            .processes
            .iter()
            .filter(|(_, child)| child.parent == pid)
            .map(|(&child, process)| (child, process.parent_death_signal))
            .collect();
        for (child, death_signal) in orphans {
            if let Some(process) = self.processes.get_mut(&child) {
                process.parent = reaper;
                if process.exit_status.is_some() {
                    signal::send_to_process(self, reaper, SigInfo::user(SIGCHLD, 1, child, 0));
                }
            }
            if death_signal != 0 {
                signal::send_to_process(self, child, SigInfo::kernel(death_signal));
            }
        }
        self.wake_all(WaitKey::Child(reaper));
    }

    /// Marks a child's state change as reported, and reaps the child if it has exited.
    fn consume_child_status(&mut self, pid: u32) {
        let Some(child) = self.processes.get_mut(&pid) else { return };
        child.has_continued = false;
        if let Some((_, is_reported)) = &mut child.stopped {
            *is_reported = true;
        }
        if child.exit_status.is_some() {
            let (parent, cpu_ns) = (child.parent, child.cpu_time_ns.iter().sum::<u64>());
            self.processes.remove(&pid);
            if let Some(parent) = self.processes.get_mut(&parent) {
                parent.cpu_time_ns[1] += cpu_ns;
            }
        }
    }

    /// Returns whether `SIGKILL` is pending, which interrupts every wait.
    pub(crate) fn is_killed(&self, pid: u32) -> bool {
        self.processes.get(&pid).is_some_and(|process| process.pending.set & signal::bit(SIGKILL) != 0)
    }
}
