//! The exit of threads and processes.
//!
//! Orphans are reparented to the nearest subreaper, or else to the first process of their container. If that has exited,
//! or the container has the setting `init`, the library OS reaps them.
//!
//! Source: _exit(2), wait(2).

use crate::backend::{Backend, TaskId};
use crate::ids::{container_of, local_id};
use crate::kernel::Libos;
use crate::task::sharing::Resource;
use crate::wait_queue::{Readiness, WaitKey};
use alloc::format;
use alloc::string::String;
use linux_raw_sys::general::{SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGSEGV};

/// `KERN_ERR`.
const ERROR_LEVEL: u8 = 3;

/// Converts a wait status to the status that a shell reports.
fn shell_status(status: i32) -> i32 {
    if status & 0x7f == 0 { status >> 8 & 0xff } else { 128 + (status & 0x7f) }
}

impl Libos {
    /// Destroys a thread.
    pub(crate) fn remove_task(&mut self, id: TaskId, backend: &mut dyn Backend) {
        let Some(task) = self.tasks.take_task(&mut self.context, id) else { return };
        self.fs.end_paging_use(id);
        if let Some(file) = task.opening_fifo {
            self.close_file(file);
        }
        self.unpin(task.pinned_files, backend);
        self.tasks.retarget_shared_signals(&mut self.context, task.process, !task.signal_mask);
        backend.drop_task(id);
    }

    /// Ends a process with the wait status `status`: destroys its remaining threads, releases its resources, and
    /// notifies its parent. Guest memory is not accessed.
    pub(crate) fn exit_process(&mut self, pid: u32, status: i32, backend: &mut dyn Backend) {
        if let signal @ (SIGILL | SIGABRT | SIGBUS | SIGFPE | SIGSEGV) = status as u32 & 0x7f {
            self.log_crash(pid, |name| format!("{name}[{pid}]: unhandled signal {signal}"));
        }
        let tasks = self.tasks.process(pid).map(|process| process.tasks.clone()).unwrap_or_default();
        for id in tasks {
            self.remove_task(id, backend);
        }
        self.memory.update_peak_resident_size(&mut self.tasks, pid);
        self.tasks.unshare_all(pid);
        self.close_all(pid);
        let Some(process) = self.tasks.process_mut(pid) else { return };
        process.exit_status = Some(status);
        process.is_stopped = false;
        process.unreported = None;
        let directory = process.cwd;
        let space = process.space;
        let leads_session = process.session == pid;
        let timers = core::mem::take(&mut process.timers);
        let timers = timers.posix.into_values().chain(timers.interval.into_iter().flatten()).chain(timers.cpu_limit);
        for timer in timers {
            self.timers.delete_timer(&mut self.context, &mut self.tasks, timer);
        }
        self.timers.resume_cpu_timers(&mut self.context, &self.tasks, pid);
        self.leave_space(space, backend);
        self.fs.release_node(directory);
        self.context.wake_all(WaitKey::VforkDone(pid));
        self.context.notify(WaitKey::Exited(pid), Readiness::IN);
        self.ipc.semaphores.undo_semaphores(&mut self.context, &mut self.tasks, pid);
        if leads_session {
            self.terminals.release_controlling_terminal(&mut self.context, &mut self.tasks, pid);
        }
        self.tasks.reparent_children(&mut self.context, pid);
        if local_id(pid) == 1 {
            self.containers.mark_container_exited(&self.context, container_of(pid), shell_status(status));
            // Observers read the last state of a machine that exits.
            if !self.is_exiting() {
                self.tasks.remove_process(pid);
            }
            return;
        }
        self.containers.mark_process_exited(pid);
        if self.tasks.process(pid).is_some_and(|process| process.parent == 0) {
            self.tasks.remove_process(pid);
            self.report_exec_exit(pid, shell_status(status));
            self.containers.report_hook_exit(&mut self.context, &mut self.tasks, pid, shell_status(status));
        } else {
            self.tasks.notify_parent(&mut self.context, pid, status);
        }
    }

    /// Logs the end of a process that still has its threads. `describe` gets its name, and uses Linux's wording.
    pub(crate) fn log_crash(&mut self, pid: u32, describe: impl FnOnce(&str) -> String) {
        let Some(&task) = self.tasks.process(pid).and_then(|process| process.tasks.first()) else { return };
        let text = describe(&String::from_utf8_lossy(self.tasks.task_name(task)));
        self.diagnostics.log(self.context.now, ERROR_LEVEL, text);
    }

    /// Copies what the process `pid` shares to the processes that it shares it with.
    #[inline]
    pub(crate) fn propagate_shared(&mut self, pid: u32) {
        if self.tasks.sharing().is_empty() {
            return;
        }
        for (other, resource) in self.tasks.sharing().peers_of(pid) {
            self.copy_resource(resource, pid, other);
        }
    }

    pub(crate) fn copy_resource(&mut self, resource: Resource, from: u32, to: u32) -> Option<()> {
        let source = self.tasks.process(from)?;
        match resource {
            Resource::Descriptors if source.fds == self.tasks.process(to)?.fds => {}
            Resource::Descriptors => {
                let fds = source.fds.clone();
                for fd in fds.iter().flatten() {
                    self.fs.hold_file(fd.file);
                }
                let old = core::mem::replace(&mut self.tasks.process_mut(to)?.fds, fds);
                for fd in old.iter().flatten() {
                    self.close_file(fd.file);
                }
            }
            Resource::Directories => {
                let cwd = source.cwd;
                let root = source.root;
                let umask = source.umask;
                let target = self.tasks.process_mut(to)?;
                target.root = root;
                target.umask = umask;
                self.fs.acquire_node(cwd);
                self.fs.release_node(core::mem::replace(&mut target.cwd, cwd));
            }
            Resource::SignalActions => {
                let actions = source.actions;
                self.tasks.process_mut(to)?.actions = actions;
            }
        }
        Some(())
    }
}
