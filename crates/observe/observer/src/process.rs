//! The guest's processes, as shown by `ps` and `top`.
//!
//! Source: Linux, `fs/proc/array.c`, `kernel/workqueue.c`; procps, `ps/output.c`.

use crate::constants::{
    DEFAULT_PRIO, MM_SWAPENTS, PF_KTHREAD, PF_WQ_WORKER, TASK_FROZEN, TASK_IDLE, TASK_LETTERS, TASK_REPORT,
    TASK_RTLOCK_WAIT,
};
use crate::kernel::Kernel;
use crate::paging::AddressSpace;
use crate::record::Record;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::PAGE_BYTES;
use pollux_view::Process;

const MAX_ARGS_BYTES: u64 = 4096;

pub(crate) fn state_letter(task: &Record<'_>) -> char {
    let state = task.read_u64("__state").unwrap_or(0);
    if state & TASK_IDLE == TASK_IDLE {
        return 'I';
    }
    let state = if state & (TASK_RTLOCK_WAIT | TASK_FROZEN) != 0 { TASK_IDLE & TASK_REPORT } else { state };
    let shown = (state | task.read_u64("exit_state").unwrap_or(0)) & TASK_REPORT;
    let index = (u64::BITS - shown.leading_zeros()) as usize;
    TASK_LETTERS.get(index).copied().unwrap_or(b'?').into()
}

impl Kernel<'_> {
    /// Returns all processes in the order of the task list.
    #[must_use]
    pub fn processes(&self) -> Vec<Process> {
        let leaders = self.thread_group_leaders();
        // The command lines are scattered across memory, so fetch them in batches.
        let command_line_address = |task: &Record<'_>| {
            let mm = task.follow("mm", "mm_struct")?;
            Some((self.space_of(&mm)?, mm.read_u64("arg_start")?))
        };
        crate::paging::prefetch(&self.memory, &leaders.iter().filter_map(command_line_address).collect::<Vec<_>>());
        leaders.iter().map(|task| self.process(task)).collect()
    }

    /// Returns the thread-group leader of each process.
    #[must_use]
    pub fn thread_group_leaders(&self) -> Vec<Record<'_>> {
        let field = self.field("task_struct", "tasks");
        let head = self.symbol("init_task").zip(field).map(|(init, field)| init.wrapping_add(field.offset.into()));
        let tasks = head.map(|head| self.list(head, "task_struct", "tasks")).unwrap_or_default();
        tasks.into_iter().filter_map(|task| self.read_record("task_struct", task)).collect()
    }

    /// Returns the thread-group leader of the process `pid`.
    #[must_use]
    pub fn thread_group_leader(&self, pid: u32) -> Option<Record<'_>> {
        self.thread_group_leaders().into_iter().find(|task| task.read_u64("tgid") == Some(pid.into()))
    }

    /// All threads of a process.
    #[must_use]
    pub fn threads(&self, leader: &Record<'_>) -> Vec<Record<'_>> {
        let field = self.field("signal_struct", "thread_head");
        let head = leader.read_u64("signal").zip(field).map(|(signal, field)| signal.wrapping_add(field.offset.into()));
        let tasks = head.map(|head| self.list(head, "task_struct", "thread_node")).unwrap_or_default();
        tasks.into_iter().filter_map(|task| self.read_record("task_struct", task)).collect()
    }

    /// Describes the process whose thread-group leader is `task`.
    #[must_use]
    pub fn process(&self, task: &Record<'_>) -> Process {
        let number = |path| task.read_u64(path).unwrap_or(0) as u32;
        let signal = task.follow("signal", "signal_struct");
        let mm = task.follow("mm", "mm_struct");
        let ids = |kind: &'static str| {
            let index = self.enumerator("pid_type", kind)?;
            self.pid_number(signal.as_ref()?.read_element_u64("pids", index)?)
        };
        let tty = signal.as_ref().and_then(|signal| signal.read_u64("tty")).filter(|tty| *tty != 0);
        let foreground_group = tty
            .and_then(|tty| self.read_field_u64("tty_struct", tty, "ctrl.pgrp"))
            .and_then(|pid| self.pid_number(pid));
        let threads = signal.as_ref().and_then(|signal| signal.read_u64("nr_threads")).unwrap_or(1) as u32;
        let nice = task.read_i64("static_prio").unwrap_or(DEFAULT_PRIO).saturating_sub(DEFAULT_PRIO) as i32;
        let comm = self.comm(task);
        let mut stat = String::from(state_letter(task));
        let flags = [
            (nice < 0, '<'),
            (nice > 0, 'N'),
            (mm.as_ref().and_then(|mm| mm.read_u64("locked_vm")).is_some_and(|pages_to_kib| pages_to_kib > 0), 'L'),
            (ids("PIDTYPE_SID") == Some(number("tgid")), 's'),
            (threads > 1, 'l'),
            (foreground_group.is_some() && foreground_group == ids("PIDTYPE_PGID"), '+'),
        ];
        stat.extend(flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| *flag));
        let pages_to_kib = |count: u64| count.saturating_mul(PAGE_BYTES / 1024);
        Process {
            pid: number("tgid"),
            ppid: task
                .read_u64("real_parent")
                .and_then(|parent| self.read_field_u64("task_struct", parent, "tgid"))
                .unwrap_or(0) as u32,
            uid: task.follow("real_cred", "cred").and_then(|cred| cred.read_u64("euid")).unwrap_or(0) as u32,
            args: mm.as_ref().and_then(|mm| self.args(mm)).unwrap_or_else(|| format!("[{comm}]")),
            rss_kib: pages_to_kib(mm.as_ref().map_or(0, |mm| self.resident_pages(mm))),
            vsz_kib: pages_to_kib(mm.as_ref().and_then(|mm| mm.read_u64("total_vm")).unwrap_or(0)),
            tty: tty
                .and_then(|tty| self.read_string(tty.checked_add(self.field("tty_struct", "name")?.offset.into())?)),
            started_ns: task.read_u64("start_boottime").unwrap_or(0),
            cpu_ns: self.cpu_ns(task, signal.as_ref(), threads),
            task: task.addr,
            stat,
            comm,
            threads,
            nice,
        }
    }

    /// Returns the number of a `struct pid` in the initial namespace.
    fn pid_number(&self, pid: u64) -> Option<u32> {
        let first = pid.checked_add(self.field("pid", "numbers")?.offset.into())?;
        self.read_field_u64("upid", first, "nr").map(|number| number as u32)
    }

    fn cpu_ns(&self, leader: &Record<'_>, signal: Option<&Record<'_>>, threads: u32) -> u64 {
        let runtime_ns = |task: &Record<'_>| task.read_u64("se.sum_exec_runtime").unwrap_or(0);
        let live_threads = if threads > 1 {
            self.threads(leader).iter().map(runtime_ns).fold(0, u64::saturating_add)
        } else {
            runtime_ns(leader)
        };
        live_threads.saturating_add(signal.and_then(|signal| signal.read_u64("sum_sched_runtime")).unwrap_or(0))
    }

    /// Returns a task's name as in `/proc`, with the full name of a kernel thread and the work queue of a
    /// worker.
    pub(crate) fn comm(&self, task: &Record<'_>) -> String {
        let comm = task.read_string("comm").unwrap_or_default();
        let flags = task.read_u64("flags").unwrap_or(0);
        let thread = if flags & PF_KTHREAD != 0 { task.follow("worker_private", "kthread") } else { None };
        let Some(thread) = thread else { return comm };
        let full = thread.read_u64("full_name").filter(|name| *name != 0).and_then(|name| self.read_string(name));
        let comm = full.unwrap_or(comm);
        let worker = if flags & PF_WQ_WORKER != 0 { thread.follow("data", "worker") } else { None };
        let Some(worker) = worker.filter(|worker| worker.read_u64("pool") != Some(0)) else { return comm };
        let is_busy = worker.read_u64("current_work").is_some_and(|work| work != 0);
        match worker.read_string("desc").filter(|desc| !desc.is_empty()) {
            Some(desc) => format!("{comm}{}{desc}", if is_busy { '+' } else { '-' }),
            None => comm,
        }
    }

    /// Reads the command line from the process's memory, which may be modified or swapped out.
    fn args(&self, mm: &Record<'_>) -> Option<String> {
        let bytes = self.read_range(mm, ["arg_start", "arg_end"], MAX_ARGS_BYTES)?;
        let args = String::from_utf8_lossy(&bytes).replace('\0', " ");
        let args = args.trim_end();
        (!args.is_empty()).then(|| args.into())
    }

    /// Reads the resident part of a process's memory between two fields of its `mm_struct`.
    pub(crate) fn read_range(&self, mm: &Record<'_>, [from, to]: [&'static str; 2], max_bytes: u64) -> Option<Vec<u8>> {
        let start = mm.read_u64(from)?;
        let mut bytes = alloc::vec![0; mm.read_u64(to)?.checked_sub(start)?.min(max_bytes) as usize];
        let bytes_read = self.space_of(mm)?.read_partial(&self.memory, start, &mut bytes);
        bytes.truncate(bytes_read);
        Some(bytes)
    }

    pub(crate) fn space_of(&self, mm: &Record<'_>) -> Option<AddressSpace> {
        Some(self.space.with_root(self.space.translate(&self.memory, mm.read_u64("pgd")?)?))
    }

    /// Translates an address of the process `pid`. Returns `None` if the process or the mapping does not
    /// exist.
    #[must_use]
    pub fn translate(&self, pid: u32, addr: u64) -> Option<u64> {
        let mm = self.thread_group_leader(pid)?.follow("mm", "mm_struct")?;
        self.space_of(&mm)?.translate(&self.memory, addr)
    }

    pub(crate) fn resident_pages(&self, mm: &Record<'_>) -> u64 {
        let counter = |index| Some(self.sum_percpu_counter(&mm.element("rss_stat", index, "percpu_counter")?));
        let resident = (0..mm.array_len("rss_stat")).filter(|index| *index != MM_SWAPENTS);
        resident.filter_map(counter).map(|count| count.max(0).cast_unsigned()).fold(0, u64::saturating_add)
    }

    /// Returns the value of a `percpu_counter`, including the per-CPU deltas.
    fn sum_percpu_counter(&self, counter: &Record<'_>) -> i64 {
        let parts = counter.read_u64("counters").unwrap_or(0);
        let part = |offset: &u64| {
            let mut part = [0; 4];
            self.read(parts.wrapping_add(*offset), &mut part).then_some(i64::from(i32::from_le_bytes(part)))
        };
        let parts = self.per_cpu_offsets().iter().filter_map(part).fold(0, i64::saturating_add);
        counter.read_i64("count").unwrap_or(0).saturating_add(parts)
    }
}
