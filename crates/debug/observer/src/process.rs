//! The guest's processes: what `ps` and `top` show, from the kernel's own list.
//!
//! Source: Linux, `fs/proc/array.c` (states, times), `kernel/workqueue.c` (what a worker is called); procps, `ps/output.c`
//! (the letters behind a state).

use crate::constants::{
    DEFAULT_PRIO, MM_SWAPENTS, PF_KTHREAD, PF_WQ_WORKER, TASK_FROZEN, TASK_IDLE, TASK_LETTERS, TASK_REPORT,
    TASK_RTLOCK_WAIT,
};
use crate::kernel::Kernel;
use crate::paging::Space;
use crate::record::Record;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::PAGE_BYTES;
use serde::Serialize;

/// The longest command line that is read.
const ARGS_BYTES_MAX: u64 = 4096;

/// A process.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Process {
    /// Its number in the guest's first PID namespace.
    pub pid: u32,
    /// Its parent's.
    pub ppid: u32,
    /// Its effective user.
    pub uid: u32,
    /// Its state, as `ps` writes it: `Ss+`.
    pub stat: String,
    /// Its short name.
    pub comm: String,
    /// Its command line, or its name in brackets if it has none.
    pub args: String,
    /// Memory that it has in RAM, KiB.
    pub rss_kib: u64,
    /// Memory that it has mapped, KiB.
    pub vsz_kib: u64,
    /// Threads.
    pub threads: u32,
    /// Its terminal.
    pub tty: Option<String>,
    /// When it began, nanoseconds since the guest booted.
    pub started_ns: u64,
    /// How long it has run.
    pub cpu_ns: u64,
    /// Its nice value.
    pub nice: i32,
    /// Where its `task_struct` is.
    pub task: u64,
}

/// The letter of a task's state.
pub(crate) fn letter(task: &Record<'_>) -> char {
    let state = task.num("__state").unwrap_or(0);
    if state & TASK_IDLE == TASK_IDLE {
        return 'I';
    }
    let state = if state & (TASK_RTLOCK_WAIT | TASK_FROZEN) != 0 { TASK_IDLE & TASK_REPORT } else { state };
    let shown = (state | task.num("exit_state").unwrap_or(0)) & TASK_REPORT;
    let index = (u64::BITS - shown.leading_zeros()) as usize;
    TASK_LETTERS.get(index).copied().unwrap_or(b'?').into()
}

impl Kernel<'_> {
    /// Every process, in the kernel's order.
    #[must_use]
    pub fn processes(&self) -> Vec<Process> {
        let leaders = self.leaders();
        // Each command line lies behind page tables of its own, all over memory.
        let line = |task: &Record<'_>| {
            let mm = task.follow("mm", "mm_struct")?;
            Some((self.space_of(&mm)?, mm.num("arg_start")?))
        };
        crate::paging::expect(&self.memory, &leaders.iter().filter_map(line).collect::<Vec<_>>());
        leaders.iter().map(|task| self.process(task)).collect()
    }

    /// The first thread of each process.
    #[must_use]
    pub fn leaders(&self) -> Vec<Record<'_>> {
        let place = self.place("task_struct", "tasks");
        let head =
            self.symbol("init_task").zip(place).map(|(init, place)| init.wrapping_add(place.offset.into()));
        let tasks = head.map(|head| self.ring(head, "task_struct", "tasks")).unwrap_or_default();
        tasks.into_iter().filter_map(|task| self.record("task_struct", task)).collect()
    }

    /// The first thread of one process.
    #[must_use]
    pub fn leader(&self, pid: u32) -> Option<Record<'_>> {
        self.leaders().into_iter().find(|task| task.num("tgid") == Some(pid.into()))
    }

    /// All threads of a process.
    #[must_use]
    pub fn threads(&self, leader: &Record<'_>) -> Vec<Record<'_>> {
        let place = self.place("signal_struct", "thread_head");
        let head =
            leader.num("signal").zip(place).map(|(signal, place)| signal.wrapping_add(place.offset.into()));
        let tasks = head.map(|head| self.ring(head, "task_struct", "thread_node")).unwrap_or_default();
        tasks.into_iter().filter_map(|task| self.record("task_struct", task)).collect()
    }

    /// What is known of a process by its first thread.
    #[must_use]
    pub fn process(&self, task: &Record<'_>) -> Process {
        let number = |path| task.num(path).unwrap_or(0) as u32;
        let (signal, mm) = (task.follow("signal", "signal_struct"), task.follow("mm", "mm_struct"));
        let ids = |kind: &'static str| {
            let index = self.enumerator("pid_type", kind)?;
            self.number_of(signal.as_ref()?.nth("pids", index)?)
        };
        let tty = signal.as_ref().and_then(|signal| signal.num("tty")).filter(|tty| *tty != 0);
        let front = tty
            .and_then(|tty| self.num_at("tty_struct", tty, "ctrl.pgrp"))
            .and_then(|pid| self.number_of(pid));
        let threads = signal.as_ref().and_then(|signal| signal.num("nr_threads")).unwrap_or(1) as u32;
        let nice = task.int("static_prio").unwrap_or(DEFAULT_PRIO).saturating_sub(DEFAULT_PRIO) as i32;
        let comm = self.comm(task);
        let mut stat = String::from(letter(task));
        let marks = [
            (nice < 0, '<'),
            (nice > 0, 'N'),
            (mm.as_ref().and_then(|mm| mm.num("locked_vm")).is_some_and(|pages| pages > 0), 'L'),
            (ids("PIDTYPE_SID") == Some(number("tgid")), 's'),
            (threads > 1, 'l'),
            (front.is_some() && front == ids("PIDTYPE_PGID"), '+'),
        ];
        stat.extend(marks.iter().filter(|(is_set, _)| *is_set).map(|(_, mark)| *mark));
        let pages = |count: u64| count.saturating_mul(PAGE_BYTES / 1024);
        Process {
            pid: number("tgid"),
            ppid: task
                .num("real_parent")
                .and_then(|parent| self.num_at("task_struct", parent, "tgid"))
                .unwrap_or(0) as u32,
            uid: task.follow("real_cred", "cred").and_then(|cred| cred.num("euid")).unwrap_or(0) as u32,
            args: mm.as_ref().and_then(|mm| self.args(mm)).unwrap_or_else(|| format!("[{comm}]")),
            rss_kib: pages(mm.as_ref().map_or(0, |mm| self.resident_pages(mm))),
            vsz_kib: pages(mm.as_ref().and_then(|mm| mm.num("total_vm")).unwrap_or(0)),
            tty: tty
                .and_then(|tty| self.text(tty.checked_add(self.place("tty_struct", "name")?.offset.into())?)),
            started_ns: task.num("start_boottime").unwrap_or(0),
            cpu_ns: self.cpu_ns(task, signal.as_ref(), threads),
            task: task.addr,
            stat,
            comm,
            threads,
            nice,
        }
    }

    /// The number of a `struct pid` in the first namespace.
    fn number_of(&self, pid: u64) -> Option<u32> {
        let first = pid.checked_add(self.place("pid", "numbers")?.offset.into())?;
        self.num_at("upid", first, "nr").map(|number| number as u32)
    }

    fn cpu_ns(&self, leader: &Record<'_>, signal: Option<&Record<'_>>, threads: u32) -> u64 {
        let run = |task: &Record<'_>| task.num("se.sum_exec_runtime").unwrap_or(0);
        let living = if threads > 1 {
            self.threads(leader).iter().map(run).fold(0, u64::saturating_add)
        } else {
            run(leader)
        };
        living.saturating_add(signal.and_then(|signal| signal.num("sum_sched_runtime")).unwrap_or(0))
    }

    /// A task's name, as in `/proc`: the kernel's own have longer ones, and a worker's has what it works on behind it.
    pub(crate) fn comm(&self, task: &Record<'_>) -> String {
        let comm = task.text("comm").unwrap_or_default();
        let flags = task.num("flags").unwrap_or(0);
        let thread = task.follow("worker_private", "kthread").filter(|_| flags & PF_KTHREAD != 0);
        let Some(thread) = thread else { return comm };
        let whole = thread.num("full_name").filter(|name| *name != 0).and_then(|name| self.text(name));
        let comm = whole.unwrap_or(comm);
        let worker = thread.follow("data", "worker").filter(|_| flags & PF_WQ_WORKER != 0);
        let Some(worker) = worker.filter(|worker| worker.num("pool") != Some(0)) else { return comm };
        let is_at_work = worker.num("current_work").is_some_and(|work| work != 0);
        match worker.text("desc").filter(|desc| !desc.is_empty()) {
            Some(desc) => format!("{comm}{}{desc}", if is_at_work { '+' } else { '-' }),
            None => comm,
        }
    }

    /// The command line, from the process's own memory, which it may have changed, or which may not be in RAM.
    fn args(&self, mm: &Record<'_>) -> Option<String> {
        let bytes = self.between(mm, ["arg_start", "arg_end"], ARGS_BYTES_MAX)?;
        let words = String::from_utf8_lossy(&bytes).replace('\0', " ");
        let words = words.trim_end();
        (!words.is_empty()).then(|| words.into())
    }

    /// A process's memory between the addresses in two fields, as far as it is in RAM.
    pub(crate) fn between(
        &self,
        mm: &Record<'_>,
        [from, to]: [&'static str; 2],
        bytes_max: u64,
    ) -> Option<Vec<u8>> {
        let start = mm.num(from)?;
        let mut bytes = alloc::vec![0; mm.num(to)?.checked_sub(start)?.min(bytes_max) as usize];
        let got = self.space_of(mm)?.read_some(&self.memory, start, &mut bytes);
        bytes.truncate(got);
        Some(bytes)
    }

    pub(crate) fn space_of(&self, mm: &Record<'_>) -> Option<Space> {
        Some(self.space.with_root(self.space.translate(&self.memory, mm.num("pgd")?)?))
    }

    /// The physical address of a process's memory; `None`: there is no such process, or nothing is there.
    #[must_use]
    pub fn translate(&self, pid: u32, addr: u64) -> Option<u64> {
        let mm = self.leader(pid)?.follow("mm", "mm_struct")?;
        self.space_of(&mm)?.translate(&self.memory, addr)
    }

    pub(crate) fn resident_pages(&self, mm: &Record<'_>) -> u64 {
        let counter = |index| Some(self.sum(&mm.part("rss_stat", index, "percpu_counter")?));
        let resident = (0..mm.count("rss_stat")).filter(|index| *index != MM_SWAPENTS);
        resident.filter_map(counter).map(|count| count.max(0).cast_unsigned()).fold(0, u64::saturating_add)
    }

    /// A `percpu_counter`, with what each CPU has not added yet.
    fn sum(&self, counter: &Record<'_>) -> i64 {
        let parts = counter.num("counters").unwrap_or(0);
        let part = |offset: &u64| {
            let mut part = [0; 4];
            self.read(parts.wrapping_add(*offset), &mut part).then_some(i64::from(i32::from_le_bytes(part)))
        };
        let parts = self.per_cpu().iter().filter_map(part).fold(0, i64::saturating_add);
        counter.int("count").unwrap_or(0).saturating_add(parts)
    }
}
