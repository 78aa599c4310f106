//! How tasks and processes end, and how their parents hear of it.
//!
//! Invariant: when the first process ends, the machine does. Whoever loses its parent becomes a child of the first process,
//! or of an ancestor that asked for that.

use crate::arch::put_u64;
use crate::backend::TaskId;
use crate::errno::Errno;
use crate::futex::{FUTEX_ID, FUTEX_OWNER_DIED, FUTEX_WAITERS};
use crate::kernel::Libos;
use crate::process::child_info;
use crate::signal::{self, IGNORE, Info, SA_NOCLDWAIT, SIGCHLD, SIGCONT, SIGKILL};
use crate::turn::{Answer, Halt, Turn};
use crate::waits::Key;
use alloc::vec;
use alloc::vec::Vec;

/// Most locks that are looked at when a task ends that held some (`ROBUST_LIST_LIMIT`).
const ROBUST_MAX: usize = 2048;

const WNOHANG: u64 = 1;
const WUNTRACED: u64 = 2;
const WEXITED: u64 = 4;
const WCONTINUED: u64 = 8;
const WNOWAIT: u64 = 0x100_0000;
/// `__WALL`, `__WCLONE`, `__WNOTHREAD`.
const WAIT_OTHER: u64 = 0xe000_0000;

/// What a parent hears of a child.
#[derive(Clone, Copy)]
struct News {
    pid: u32,
    uid: u32,
    /// As `wait4` has it.
    status: i32,
    /// `CLD_EXITED` and its like, and what it says with that.
    code: (i32, i32),
    ran_ns: u64,
}

impl Turn<'_> {
    /// This task ends: `exit`. `status` is its process's if it is the last one.
    pub(crate) fn end_task(&mut self, status: i32) -> Halt {
        self.release_locks(self.id);
        let place = self.task().clear_id;
        if place != 0 && self.write_u32(place, 0).is_ok() {
            self.wake_word(place, 1);
        }
        let (id, pid) = (self.id, self.pid);
        self.os.forget_task(id, self.back);
        self.os.current = None;
        let is_last = self.os.processes.get(&pid).is_some_and(|process| process.tasks.is_empty());
        if is_last {
            self.os.end_process(pid, status, self.back);
        }
        Halt::Done
    }

    /// The process ends with a status as `wait4` has it.
    pub(crate) fn end_process(&mut self, status: i32) {
        let pid = self.pid;
        self.end_other_tasks();
        self.end_task(status);
        // Its last task may have been another's to end.
        debug_assert!(self.os.processes.get(&pid).is_none_or(|process| process.tasks.is_empty()));
    }

    /// `exit_group`, for the other tasks of a process that becomes another program.
    pub(crate) fn end_other_tasks(&mut self) {
        let id = self.id;
        let others: Vec<TaskId> = self.process().tasks.iter().copied().filter(|&other| other != id).collect();
        for other in others {
            self.release_locks(other);
            self.os.forget_task(other, self.back);
        }
    }

    /// Marks locks that a task of this process holds (`set_robust_list`) and wakes one who waits for each.
    fn release_locks(&mut self, id: TaskId) {
        let head = self.os.tasks.get(&id).map_or(0, |task| task.robust_list);
        let Ok(words) = self.read(head, 24) else { return };
        let word = |i: usize| crate::arch::get_u64(&words, i * 8);
        let (offset, pending) = (word(1), word(2));
        let mut entry = word(0);
        for _ in 0..ROBUST_MAX {
            if entry == head || entry == 0 {
                break;
            }
            let next = self.read_u64(entry & !1);
            self.release_lock(id, (entry & !1).wrapping_add(offset));
            match next {
                Ok(next) => entry = next,
                Err(_) => break,
            }
        }
        if pending != 0 {
            self.release_lock(id, (pending & !1).wrapping_add(offset));
        }
    }

    fn release_lock(&mut self, id: TaskId, place: u64) {
        let Ok(value) = self.read_u32(place) else { return };
        if place.is_multiple_of(4) && value & FUTEX_ID == id.0 {
            let _ = self.write_u32(place, value & FUTEX_WAITERS | FUTEX_OWNER_DIED);
            if value & FUTEX_WAITERS != 0 {
                self.wake_word(place, 1);
            }
        }
    }

    /// The first child that `is_meant` and has news, which is told only this once unless it `stays`.
    fn hear(&mut self, is_meant: impl Fn(u32, u32) -> bool, flags: u64) -> Result<Option<News>, Errno> {
        let own = self.pid;
        let mut has_children = false;
        let mut found = None;
        for (&pid, child) in &self.os.processes {
            if child.parent != own || !is_meant(pid, child.group) {
                continue;
            }
            has_children = true;
            let (uid, ran_ns) = (child.uid[0], child.ran_ns.iter().sum());
            let news = |status, code| Some(News { pid, uid, status, code, ran_ns });
            found = match (child.ended, child.stopped) {
                (Some(status), _) if flags & WEXITED != 0 => match status & 0x7f {
                    0 => news(status, (1, status >> 8)),
                    signal => news(status, (2, signal)),
                },
                (None, Some((signal, false))) if flags & WUNTRACED != 0 => {
                    news((signal as i32) << 8 | 0x7f, (5, signal as i32))
                }
                (None, None) if child.has_continued && flags & WCONTINUED != 0 => {
                    news(0xffff, (6, SIGCONT as i32))
                }
                _ => None,
            };
            if found.is_some() {
                break;
            }
        }
        let Some(news) = found else {
            return if has_children { Ok(None) } else { Err(Errno::ECHILD) };
        };
        if flags & WNOWAIT == 0 {
            self.os.heard(news.pid);
        }
        Ok(Some(news))
    }

    pub(crate) fn wait4(&mut self, target: u64, status: u64, flags: u64, usage: u64) -> Answer {
        if flags & !(WNOHANG | WUNTRACED | WCONTINUED | WAIT_OTHER) & 0xffff_ffff != 0 {
            return Err(Errno::EINVAL.into());
        }
        let (target, own_group) = (target as i32, self.process().group);
        let is_meant = move |pid: u32, group: u32| match target {
            -1 => true,
            0 => group == own_group,
            ..0 => group == target.unsigned_abs(),
            _ => pid == target as u32,
        };
        let Some(news) = self.hear(is_meant, flags | WEXITED)? else {
            return if flags & WNOHANG != 0 { Ok(0) } else { Err(self.wait(Key::Child(self.pid))) };
        };
        self.write_if(status, &news.status.to_le_bytes())?;
        self.write_if(usage, &usage_bytes(news.ran_ns))?;
        Ok(u64::from(news.pid))
    }

    pub(crate) fn waitid(&mut self, kind: u64, target: u64, info: u64, flags: u64, usage: u64) -> Answer {
        let wanted = WEXITED | WUNTRACED | WCONTINUED;
        if flags & !(wanted | WNOHANG | WNOWAIT | WAIT_OTHER) != 0 || flags & wanted == 0 {
            return Err(Errno::EINVAL.into());
        }
        const P_PIDFD: u64 = 3;
        let never_waits = kind == P_PIDFD && self.description(target)?.flags & crate::file::O_NONBLOCK != 0;
        let target = if kind == P_PIDFD { self.pid_of(target)?.ok_or(Errno::ECHILD)? } else { target as u32 };
        let own_group = self.process().group;
        let is_meant = move |pid: u32, group: u32| match kind {
            0 => true,
            1 | P_PIDFD => pid == target,
            _ => group == if target == 0 { own_group } else { target },
        };
        if kind > P_PIDFD {
            return Err(Errno::EINVAL.into());
        }
        let news = self.hear(is_meant, flags)?;
        let bytes = match news {
            Some(News { pid, uid, code: (code, status), .. }) => child_info(pid, uid, code, status),
            None if flags & WNOHANG == 0 && never_waits => return Err(Errno::EAGAIN.into()),
            None if flags & WNOHANG == 0 => return Err(self.wait(Key::Child(self.pid))),
            None => [0; 128],
        };
        self.write_if(info, &bytes)?;
        if let Some(news) = news {
            self.write_if(usage, &usage_bytes(news.ran_ns))?;
        }
        Ok(0)
    }
}

/// `struct rusage` of somebody who has run this long.
pub(crate) fn usage_bytes(ran_ns: u64) -> Vec<u8> {
    let mut bytes = vec![0; 144];
    put_u64(&mut bytes, 0, ran_ns / 1_000_000_000);
    put_u64(&mut bytes, 8, ran_ns % 1_000_000_000 / 1000);
    bytes
}

impl Libos {
    /// A task is no more.
    fn forget_task(&mut self, id: TaskId, back: &mut dyn crate::backend::Backend) {
        let Some(task) = self.tasks.remove(&id) else { return };
        task.tickets.into_iter().for_each(|ticket| self.waits.leave(ticket));
        if let Some(alarm) = task.alarm {
            self.alarms.cancel(alarm);
        }
        if let Some(process) = self.processes.get_mut(&task.process) {
            process.tasks.remove(&id);
            let turn_ns =
                if self.current == Some(id) { self.now.0.saturating_sub(self.turn_began.0) } else { 0 };
            process.ran_ns[0] += task.ran_ns + turn_ns;
        }
        task.opening.into_iter().for_each(|file| self.close_file(file));
        self.unpin(task.pinned, back);
        signal::pass_on(self, task.process, !task.mask);
        back.drop_task(id);
    }

    /// A process without tasks has ended.
    fn end_process(&mut self, pid: u32, status: i32, back: &mut dyn crate::backend::Backend) {
        self.close_all(pid);
        self.leave_space(pid, back);
        let Some(process) = self.processes.get_mut(&pid) else { return };
        process.ended = Some(status);
        process.stopped = None;
        let folder = process.folder;
        let alarms: Vec<_> = process
            .timers
            .values()
            .filter_map(|timer| timer.alarm)
            .chain(process.interval.0)
            .chain(process.cpu_timers.iter().filter_map(|timer| timer.alarm))
            .collect();
        let (parent, exit_signal, uid) = (process.parent, process.exit_signal, process.uid[0]);
        alarms.into_iter().for_each(|alarm| self.alarms.cancel(alarm));
        self.vfs.let_go(folder);
        self.wake_all(Key::Begun(pid));
        self.notify(Key::Ended(pid), crate::file::Ready::IN);
        self.undo_semaphores(pid);
        self.leave_terminal(pid);
        self.leave_children(pid);
        let as_shell = if status & 0x7f == 0 { status >> 8 & 0xff } else { 128 + (status & 0x7f) };
        if pid == 1 {
            self.ended = Some(as_shell);
            return;
        }
        if parent == 0 {
            self.heard(pid);
            self.program_ended(pid, as_shell);
            return;
        }
        let action = self.processes.get(&parent).map(|parent| parent.action(SIGCHLD)).unwrap_or_default();
        if exit_signal == SIGCHLD && (action.handler == IGNORE || action.flags & SA_NOCLDWAIT != 0) {
            self.heard(pid);
        }
        if exit_signal != 0 {
            let (code, value) = if status & 0x7f == 0 { (1, status >> 8) } else { (2, status & 0x7f) };
            let mut info = Info::user(exit_signal, code, pid, u64::from(value as u32));
            info.words[0] |= u64::from(uid) << 32;
            signal::send_process(self, parent, info);
        }
        self.wake_all(Key::Child(parent));
    }

    /// Children of a process that has ended get another parent.
    fn leave_children(&mut self, pid: u32) {
        let mut heir = self.processes.get(&pid).map_or(1, |process| process.parent);
        while heir > 1 && !self.processes.get(&heir).is_some_and(|p| p.is_subreaper && p.ended.is_none()) {
            heir = self.processes.get(&heir).map_or(1, |process| process.parent);
        }
        let heir = heir.max(1);
        let orphans: Vec<(u32, u32)> = self
            .processes
            .iter()
            .filter(|(_, child)| child.parent == pid)
            .map(|(&child, process)| (child, process.parent_death_signal))
            .collect();
        for (child, death_signal) in orphans {
            if let Some(process) = self.processes.get_mut(&child) {
                process.parent = heir;
                if process.ended.is_some() {
                    signal::send_process(self, heir, Info::user(SIGCHLD, 1, child, 0));
                }
            }
            if death_signal != 0 {
                signal::send_process(self, child, Info::kernel(death_signal));
            }
        }
        self.wake_all(Key::Child(heir));
    }

    /// A child's news have been told; of one that has ended nothing is left.
    fn heard(&mut self, pid: u32) {
        let Some(child) = self.processes.get_mut(&pid) else { return };
        child.has_continued = false;
        if let Some((_, is_known)) = &mut child.stopped {
            *is_known = true;
        }
        if child.ended.is_some() {
            let (parent, ran) = (child.parent, child.ran_ns.iter().sum::<u64>());
            self.processes.remove(&pid);
            if let Some(parent) = self.processes.get_mut(&parent) {
                parent.ran_ns[1] += ran;
            }
        }
    }

    /// Whether `SIGKILL` waits for a process: nothing puts that off.
    pub(crate) fn is_killed(&self, pid: u32) -> bool {
        self.processes.get(&pid).is_some_and(|process| process.pending.set & signal::bit(SIGKILL) != 0)
    }
}
