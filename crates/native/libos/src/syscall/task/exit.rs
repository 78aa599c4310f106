//! Syscalls that end threads and processes, and that wait for children.
//!
//! Source: _exit(2), wait(2).

use super::resources::ResourceUsage;
use crate::abi::{Errno, abi_flags};
use crate::fs::file::O_NONBLOCK;
use crate::syscall::context::{SyscallContext, SyscallExit, SyscallResult};
use crate::task::clock::Usage;
use crate::task::process::{ChildEvent, Process};
use crate::task::signal::{SIGCHLD, SigInfo};
use crate::wait_queue::WaitKey;
use alloc::vec::Vec;
use linux_raw_sys::general::{P_ALL, P_PGID, P_PID, P_PIDFD};
use zerocopy::IntoBytes;

/// A process that has used this much CPU time always has its resident size measured at its exit. A measurement would slow
/// shorter ones down.
const MEASURED_EXIT_CPU_NS: u64 = 20_000_000;

abi_flags! {
    struct WaitFlags: general { WNOHANG WSTOPPED WEXITED WCONTINUED WNOWAIT __WNOTHREAD __WALL __WCLONE }
}

/// The children that a wait selects.
#[derive(Clone, Copy)]
enum WaitTarget {
    Any,
    Process(u32),
    Group(u32),
}

/// The result of a wait.
struct Waited {
    event: ChildEvent,
    info: SigInfo,
    usage: ResourceUsage,
}

impl SyscallContext<'_> {
    pub(crate) fn sys_exit(&mut self, code: i32) -> SyscallResult {
        self.exit_thread((code & 0xff) << 8);
        Err(SyscallExit::NoReturn)
    }

    /// Ends the calling thread. If it is the last one, its process gets the wait status `status`.
    pub(super) fn exit_thread(&mut self, status: i32) {
        self.release_futexes(self.tid);
        self.os.remove_task(self.tid, self.backend);
        if self.process().tasks.is_empty() {
            self.os.exit_process(self.pid, status, self.backend);
        }
    }

    pub(crate) fn sys_exit_group(&mut self, code: i32) -> SyscallResult {
        // The parent may ask for the peak resident size.
        if self.process().parent != 0 && self.address_space().extra_users == 0 {
            self.os.tasks.charge(&self.os.context, Usage::default());
            if self.process().usage.cpu_ns >= MEASURED_EXIT_CPU_NS
                || self.os.memory.may_measure_for_release(&self.os.context)
            {
                self.measure_memory(Some(self.space))?;
            }
        }
        self.exit_process((code & 0xff) << 8);
        Err(SyscallExit::NoReturn)
    }

    /// Ends the whole process with a wait status.
    pub(crate) fn exit_process(&mut self, status: i32) {
        self.kill_other_threads();
        self.release_futexes(self.tid);
        self.os.exit_process(self.pid, status, self.backend);
    }

    /// Destroys all other threads of the process.
    pub(crate) fn kill_other_threads(&mut self) {
        let own = self.tid;
        if self.os.tasks.running_tasks().any(|task| task.id != own && self.os.tasks.process_of(task.id.0) == self.pid) {
            // They must not take a robust futex after its list has been read.
            self.backend.stop_other_cpus();
        }
        for other in self.process().tasks.iter().copied().filter(|&other| other != own).collect::<Vec<_>>() {
            self.release_futexes(other);
            self.os.remove_task(other, self.backend);
        }
    }

    /// Returns the first event of a selected child, and consumes it unless `WNOWAIT` is set. Without an event, it blocks
    /// or, with `WNOHANG`, returns `None`.
    fn wait_for_child(&mut self, target: WaitTarget, flags: WaitFlags) -> Result<Option<Waited>, SyscallExit> {
        let is_selected = |child: &&Process| {
            let is_target = match target {
                WaitTarget::Any => true,
                WaitTarget::Process(pid) => child.id == pid,
                WaitTarget::Group(group) => child.group == group,
            };
            let belongs_to_other_thread =
                child.parent_thread != self.tid && self.os.tasks.has_task(child.parent_thread);
            child.parent == self.pid
                && is_target
                && (flags.contains(WaitFlags::__WALL)
                    || (child.exit_signal != SIGCHLD) == flags.contains(WaitFlags::__WCLONE))
                && !(flags.contains(WaitFlags::__WNOTHREAD) && belongs_to_other_thread)
                && (child.exit_status.is_none() || flags.contains(WaitFlags::WEXITED))
        };
        let (named, all) = match target {
            WaitTarget::Process(pid) => (self.os.tasks.process(pid), None),
            WaitTarget::Any | WaitTarget::Group(_) => (None, Some(self.os.tasks.processes().children_of(self.pid))),
        };
        let mut children = named.into_iter().chain(all.into_iter().flatten()).filter(is_selected).peekable();
        children.peek().ok_or(Errno::ECHILD)?;
        let found = children.find_map(|child| {
            let event = child.exit_status.map(ChildEvent::Exited).or(child.unreported).filter(|event| match event {
                ChildEvent::Exited(_) => true,
                ChildEvent::Stopped(_) => flags.contains(WaitFlags::WSTOPPED),
                ChildEvent::Continued => flags.contains(WaitFlags::WCONTINUED),
            })?;
            let mut usage = child.usage;
            usage.add(child.children_usage);
            Some(Waited { event, info: event.info(SIGCHLD, child), usage: usage.into() })
        });
        drop(children);
        match &found {
            Some(waited) if !flags.contains(WaitFlags::WNOWAIT) => {
                self.os.tasks.consume_child_event(self.global_id(waited.info.first_fields().0))
            }
            None if !flags.contains(WaitFlags::WNOHANG) => return Err(self.block_on(WaitKey::Child(self.pid))),
            _ => {}
        }
        Ok(found)
    }

    pub(crate) fn sys_wait4(&mut self, pid: i32, status: u64, flags: u32, usage: u64) -> SyscallResult {
        let flags = WaitFlags::parse(flags)?;
        let target = match pid {
            _ if flags.intersects(WaitFlags::WEXITED | WaitFlags::WNOWAIT) => return Err(Errno::EINVAL.into()),
            i32::MIN => return Err(Errno::ESRCH.into()),
            -1 => WaitTarget::Any,
            0 => WaitTarget::Group(self.process().group),
            _ if pid < 0 => WaitTarget::Group(self.global_id(pid.unsigned_abs())),
            _ => WaitTarget::Process(self.global_id(pid as u32)),
        };
        let Some(waited) = self.wait_for_child(target, flags | WaitFlags::WEXITED)? else { return Ok(0) };
        self.write_optional(status, waited.event.wait_status().as_bytes())?;
        self.write_optional(usage, waited.usage.as_bytes())?;
        Ok(waited.info.first_fields().0.into())
    }

    pub(crate) fn sys_waitid(&mut self, kind: u32, id: i32, info: u64, flags: u32, usage: u64) -> SyscallResult {
        let result = self.wait_for_id(kind, id, flags);
        let waited = match &result {
            Ok(waited) => waited.as_ref(),
            Err(exit @ SyscallExit::Block(_)) if !self.has_signal() => return Err(*exit),
            // Linux clears the structure even after a failure.
            Err(_) => None,
        };
        if let Some(waited) = waited {
            self.write_optional(usage, waited.usage.as_bytes())?;
        }
        self.write_optional(info, waited.map(|waited| waited.info.encode()).unwrap_or_default().as_bytes())?;
        result.map(|_| 0)
    }

    fn wait_for_id(&mut self, kind: u32, id: i32, flags: u32) -> Result<Option<Waited>, SyscallExit> {
        let flags = WaitFlags::parse(flags)?;
        if !flags.intersects(WaitFlags::WEXITED | WaitFlags::WSTOPPED | WaitFlags::WCONTINUED) {
            return Err(Errno::EINVAL.into());
        }
        let target = match (kind, id) {
            (P_ALL, _) => WaitTarget::Any,
            (P_PID, 1..) => WaitTarget::Process(self.global_id(id as u32)),
            (P_PGID, 0) => WaitTarget::Group(self.process().group),
            (P_PGID, 1..) => WaitTarget::Group(self.global_id(id as u32)),
            (P_PIDFD, 0..) => WaitTarget::Process(self.pid_of(id)?.ok_or(Errno::ECHILD)?),
            _ => return Err(Errno::EINVAL.into()),
        };
        let is_nonblocking = kind == P_PIDFD && self.file_description(id)?.flags & O_NONBLOCK != 0;
        let waited = self.wait_for_child(target, if is_nonblocking { flags | WaitFlags::WNOHANG } else { flags })?;
        if waited.is_none() && !flags.contains(WaitFlags::WNOHANG) { Err(Errno::EAGAIN.into()) } else { Ok(waited) }
    }
}
