//! The exit of threads and processes.
//!
//! Orphans are reparented to the nearest subreaper, or else to the first process of their container. If that has exited,
//! or the container has the setting `init`, the library OS reaps them.
//!
//! Source: _exit(2), wait(2).

use crate::backend::{Backend, TaskId};
use crate::ids::{container_of, first_pid, local_id};
use crate::kernel::Libos;
use crate::task::process::ChildEvent;
use crate::task::signal::{self, SIG_IGN, SIGCHLD, SIGCONT, SIGHUP, SigInfo};
use crate::wait_queue::{Readiness, WaitKey};
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use linux_raw_sys::general::{SA_NOCLDWAIT, SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGSEGV};
use pollux_view::LogRecord;

const MAX_LOG_RECORDS: usize = 64;
/// `KERN_ERR`.
const ERROR_LEVEL: u8 = 3;

/// Converts a wait status to the status that a shell reports.
fn shell_status(status: i32) -> i32 {
    if status & 0x7f == 0 { status >> 8 & 0xff } else { 128 + (status & 0x7f) }
}

impl Libos {
    /// Destroys a thread.
    pub(crate) fn remove_task(&mut self, id: TaskId, backend: &mut dyn Backend) {
        self.remove_from_cpu(id);
        self.leave_wait_queues(id);
        self.end_detachment(id);
        let Some(task) = self.tasks.remove(&id) else { return };
        if let Some(process) = self.processes.get_mut(&task.process) {
            process.tasks.remove(&id);
            if id.0 == process.id {
                process.last_name = task.name;
            }
        }
        if let Some(file) = task.opening_fifo {
            self.close_file(file);
        }
        self.unpin(task.pinned_files, backend);
        signal::retarget_shared_signals(self, task.process, !task.signal_mask);
        backend.drop_task(id);
    }

    /// Ends a process with the wait status `status`: destroys its remaining threads, releases its resources, and
    /// notifies its parent. Guest memory is not accessed.
    pub(crate) fn exit_process(&mut self, pid: u32, status: i32, backend: &mut dyn Backend) {
        if let signal @ (SIGILL | SIGABRT | SIGBUS | SIGFPE | SIGSEGV) = status as u32 & 0x7f {
            self.log_crash(pid, |name| format!("{name}[{pid}]: unhandled signal {signal}"));
        }
        let tasks = self.processes.get(&pid).map(|process| process.tasks.clone()).unwrap_or_default();
        for id in tasks {
            self.remove_task(id, backend);
        }
        self.update_peak_resident_size(pid);
        self.sharing.remove_process(pid);
        self.close_all(pid);
        let Some(process) = self.processes.get_mut(&pid) else { return };
        process.exit_status = Some(status);
        process.is_stopped = false;
        process.unreported = None;
        let directory = process.cwd;
        let space = process.space;
        let leads_session = process.session == pid;
        let timers = core::mem::take(&mut process.timers);
        let timers = timers.posix.into_values().chain(timers.interval.into_iter().flatten()).chain(timers.cpu_limit);
        for timer in timers {
            self.delete_timer(timer);
        }
        self.resume_cpu_timers(pid);
        self.release_space(space, backend);
        self.vfs.release(directory);
        self.wake_all(WaitKey::VforkDone(pid));
        self.notify(WaitKey::Exited(pid), Readiness::IN);
        self.undo_semaphores(pid);
        if leads_session {
            self.release_controlling_terminal(pid);
        }
        self.reparent_children(pid);
        if local_id(pid) == 1 {
            self.mark_container_exited(container_of(pid), shell_status(status));
            // Observers read the last state of a machine that exits.
            if self.exit_status.is_none() {
                self.processes.remove(&pid);
            }
            return;
        }
        self.mark_process_exited(pid);
        if self.processes.get(&pid).is_some_and(|process| process.parent == 0) {
            self.processes.remove(&pid);
            self.report_exec_exit(pid, shell_status(status));
            self.report_hook_exit(pid, shell_status(status));
        } else {
            self.notify_parent(pid, status);
        }
    }

    /// Logs the end of a process that still has its threads. `describe` gets its name, and uses Linux's wording.
    pub(crate) fn log_crash(&mut self, pid: u32, describe: impl FnOnce(&str) -> String) {
        let Some(&task) = self.processes.get(&pid).and_then(|process| process.tasks.first()) else { return };
        let text = describe(&String::from_utf8_lossy(self.task_name(task)));
        self.log(ERROR_LEVEL, text);
    }

    /// Adds a record with a `KERN_*` level to the kernel log, which observers read.
    pub(crate) fn log(&mut self, level: u8, text: String) {
        let seq = self.kernel_log.back().map_or(0, |record| record.seq + 1);
        if self.kernel_log.len() == MAX_LOG_RECORDS {
            self.kernel_log.pop_front();
        }
        self.kernel_log.push_back(LogRecord { seq, time_ns: self.now.0, level, text });
    }

    /// Signals the parent of a zombie, and reaps the zombie if the parent does not wait for its children.
    fn notify_parent(&mut self, pid: u32, status: i32) {
        let Some(child) = self.processes.get(&pid) else { return };
        let parent = child.parent;
        let info = ChildEvent::Exited(status).info(child.exit_signal, child);
        let action = self.processes.get(&parent).map(|parent| parent.action(SIGCHLD)).unwrap_or_default();
        let is_ignored = info.signal == SIGCHLD && action.handler == SIG_IGN;
        if is_ignored || info.signal == SIGCHLD && action.has_flag(SA_NOCLDWAIT) {
            self.processes.remove(&pid);
        }
        if signal::bit(info.signal) != 0 && !is_ignored {
            signal::send_to_process(self, parent, info);
        }
        self.wake_all(WaitKey::Child(parent));
    }

    fn reparent_children(&mut self, pid: u32) {
        let Some(exited) = self.processes.get(&pid) else { return };
        let mut ancestors = core::iter::successors(Some(exited), |process| self.processes.get(&process.parent));
        let reaper = ancestors.find(|process| process.is_subreaper && process.exit_status.is_none());
        let container = container_of(pid);
        let first = self.processes.get(&first_pid(container)).filter(|first| first.exit_status.is_none());
        let first = if first.is_some() && self.config.containers[container].reaps_orphans { None } else { first };
        let reaper = reaper.or(first).map_or(0, |process| process.id);
        // The groups for which the process may have been the last link to the rest of their session.
        let is_link = self.processes.get(&exited.parent).is_some_and(|parent| parent.group != exited.group);
        let own_group = exited.group;
        let mut groups = BTreeSet::from_iter(is_link.then_some(exited.group));
        let children = self.processes.children_of(pid).map(|child| child.id);
        for id in children.collect::<Vec<_>>() {
            self.processes.set_parent(id, reaper);
            let Some(child) = self.processes.get_mut(&id) else { continue };
            child.is_orphan = true;
            child.parent_thread = TaskId(reaper);
            child.exit_signal = SIGCHLD;
            groups.extend((child.group != own_group).then_some(child.group));
            match (child.exit_status, child.parent_death_signal) {
                (Some(_), _) if reaper == 0 => _ = self.processes.remove(&id),
                (Some(status), _) => self.notify_parent(id, status),
                (None, signal @ 1..) => _ = signal::send_to_process(self, id, SigInfo::kernel(signal)),
                _ => {}
            }
        }
        for group in groups {
            let is_stopped = self.processes.members_of(group).any(|member| member.is_stopped);
            if is_stopped && self.is_orphaned_group(group) {
                signal::send_to_group(self, group, SIGHUP);
                signal::send_to_group(self, group, SIGCONT);
            }
        }
    }

    /// Marks a child's event as reported, and reaps the child if it has exited.
    pub(crate) fn consume_child_event(&mut self, pid: u32) {
        let Some(child) = self.processes.get_mut(&pid) else { return };
        child.unreported = None;
        if child.exit_status.is_some()
            && let Some(child) = self.processes.remove(&pid)
            && let Some(parent) = self.processes.get_mut(&child.parent)
        {
            parent.children_usage.add(child.usage);
            parent.children_usage.add(child.children_usage);
        }
    }
}
