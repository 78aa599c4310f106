//! Detects deadlocks on glibc's mutexes and read-write locks, within a process and between processes.
//!
//! A lock stores its owner's thread ID near its futex. A thread that sleeps there without a timeout waits for that owner,
//! and a cycle of such waits is a deadlock. A lock does not store its readers, so a wait for them counts only if every
//! thread of the process waits for another.
//!
//! Source: glibc, `struct __pthread_mutex_s`, `struct __pthread_rwlock_arch_t`, and `nptl/pthread_rwlock_common.c`.

use super::Finding;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_view::{FutexWait, GuestView, Program, Thread, Wait};

/// The operations of futex(2).
const WAIT: u32 = 0;
const LOCK_PI: u32 = 6;
const WAIT_BITSET: u32 = 9;
const LOCK_PI2: u32 = 13;
const OPERATION_MASK: u32 = 0x7f;
const PRIVATE: u32 = 0x80;
/// `FUTEX_TID_MASK` and `FUTEX_WAITERS`, in robust and priority-inheritance mutexes.
const TID_MASK: u32 = 0x3fff_ffff;
const WAITERS: u32 = 1 << 31;
/// The two lowest bits of `__readers`: a writer has the lock, or has claimed it and waits for the readers.
const PHASE_MASK: u32 = 3;
const WRITE_LOCKED: u32 = 3;
const WRITE_CLAIMED: u32 = 2;
const MAX_EVIDENCE_LINES: usize = 16;

/// What must happen before a thread continues. Thread IDs are those of its PID namespace.
#[derive(Clone, Copy)]
enum Blocker {
    Mutex(u32),
    Writer(u32),
    Readers,
    Exit(u32),
}

/// Recognises a lock by the words around its futex, which is the fourth.
fn find_lock(wait: &FutexWait) -> Option<Blocker> {
    Some(match (wait.operation & OPERATION_MASK, wait.words) {
        (LOCK_PI | LOCK_PI2, [_, _, _, word, ..]) => Blocker::Mutex(word & TID_MASK),
        (_, [_, _, _, word, ..]) if word != wait.expected => return None,
        // `__lock`, `__count`, `__owner`, `__nusers` and `__kind`.
        (WAIT, [.., 2, _, owner, 1..=u32::MAX, 0..0x400]) => Blocker::Mutex(owner),
        (WAIT, [.., word, _, owner, _, _]) if word == owner | WAITERS => Blocker::Mutex(owner),
        // `__readers`, `__writers`, `__wrphase_futex`, `__writers_futex`, two words of padding, and `__cur_writer`.
        (WAIT_BITSET, [_, readers, _, 3, 1 | 3, 0, 0, owner] | [readers, _, 1 | 3, 3, 0, 0, owner, _])
            if readers & PHASE_MASK == WRITE_LOCKED =>
        {
            Blocker::Writer(owner)
        }
        (WAIT_BITSET, [_, readers, _, 2, 1 | 3, 0, 0, 0] | [readers, _, 2, 3, 0, 0, 0, _])
            if readers & PHASE_MASK == WRITE_CLAIMED && wait.operation & PRIVATE != 0 =>
        {
            Blocker::Readers
        }
        _ => return None,
    })
}

/// A thread that waits for others.
struct Waiter<'a> {
    program: &'a Program,
    thread: &'a Thread,
    futex: &'a FutexWait,
    blocker: Blocker,
}

impl Waiter<'_> {
    fn describe(&self) -> String {
        let tid = self.thread.local_tid;
        let pid = self.program.process.pid;
        let at = self.futex.address;
        let target = match self.blocker {
            Blocker::Mutex(owner) => format!("a mutex that thread {owner} holds"),
            Blocker::Writer(owner) => format!("a read-write lock that thread {owner} holds"),
            Blocker::Readers => "the readers of a read-write lock".into(),
            Blocker::Exit(other) => format!("the exit of thread {other}"),
        };
        format!("thread {tid} of process {pid} waits at {at:#x} for {target}")
    }
}

fn waiters(program: &Program) -> impl Iterator<Item = Waiter<'_>> {
    let exits: BTreeMap<u64, u32> = program.threads.iter().map(|it| (it.exit_futex, it.local_tid)).collect();
    program.threads.iter().filter_map(move |thread| {
        let Some(Wait::Futex(futex @ FutexWait { has_timeout: false, .. })) = &thread.wait else { return None };
        // In musl, all threads have the same exit futex, and its value is not the ID of the thread that is awaited.
        let exit =
            exits.get(&futex.address).filter(|tid| exits.len() == program.threads.len() && **tid != thread.local_tid);
        let blocker = exit.map(|tid| Blocker::Exit(*tid)).or_else(|| find_lock(futex))?;
        Some(Waiter { program, thread, futex, blocker })
    })
}

pub(super) fn find_deadlocks(view: &GuestView, findings: &mut Vec<Finding>) {
    let all: Vec<Waiter<'_>> = view.programs.iter().flat_map(waiters).collect();
    let indices: BTreeMap<_, usize> =
        all.iter().map(|it| (it.program.pid_namespace, it.thread.local_tid)).zip(0..).collect();
    let next = |waiter: &Waiter<'_>| {
        let (Blocker::Mutex(tid) | Blocker::Writer(tid) | Blocker::Exit(tid)) = waiter.blocker else { return None };
        let index = *indices.get(&(waiter.program.pid_namespace, tid))?;
        (waiter.futex.operation & PRIVATE == 0 || core::ptr::eq(all[index].program, waiter.program)).then_some(index)
    };
    let cycles = find_cycles(&all.iter().map(next).collect::<Vec<_>>());
    findings.extend(cycles.iter().filter_map(|cycle| report(cycle.iter().map(|index| &all[*index]).collect())));
    for group in all.chunk_by(|a, b| core::ptr::eq(a.program, b.program)) {
        let awaits_readers = |waiter: &Waiter<'_>| matches!(waiter.blocker, Blocker::Readers);
        let awaits_sibling =
            |waiter: &Waiter<'_>| next(waiter).is_some_and(|index| core::ptr::eq(all[index].program, waiter.program));
        if group.len() == group[0].program.threads.len()
            && group.iter().any(awaits_readers)
            && group.iter().all(|waiter| awaits_readers(waiter) || awaits_sibling(waiter))
        {
            findings.extend(report(group.iter().collect()));
        }
    }
}

fn report(waiters: Vec<&Waiter<'_>>) -> Option<Finding> {
    let first = waiters.iter().min_by_key(|waiter| waiter.thread.tid)?;
    let comm = &first.program.process.comm;
    let pid = first.program.process.pid;
    let message = match waiters.iter().map(|waiter| &waiter.program.process).find(|other| other.pid != pid) {
        Some(other) => format!("{comm} is deadlocked with the process {} ({})", other.comm, other.pid),
        None if waiters.len() == 1 => format!("a thread of {comm} is deadlocked on its own lock"),
        None => format!("{} threads of {comm} are deadlocked", waiters.len()),
    };
    let evidence = waiters.iter().take(MAX_EVIDENCE_LINES).map(|waiter| waiter.describe()).collect();
    let finding = Finding::new("deadlock", message).with_evidence(evidence).with_pid(pid);
    Some(finding.with_dedup_key(first.thread.tid.into()).suggest_command(format!("stack {pid}")))
}

/// Returns the cycles of the graph that has an edge from each index to its entry in `next`.
fn find_cycles(next: &[Option<usize>]) -> Vec<Vec<usize>> {
    let mut is_visited = alloc::vec![false; next.len()];
    let mut cycles = Vec::new();
    for first in 0..next.len() {
        let mut path = Vec::new();
        let mut at = Some(first);
        while let Some(index) = at.filter(|index| !core::mem::replace(&mut is_visited[*index], true)) {
            path.push(index);
            at = next[index];
        }
        cycles.extend(path.iter().position(|index| Some(*index) == at).map(|start| path.split_off(start)));
    }
    cycles
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cycles_are_deadlocks() {
        assert!(find_cycles(&[Some(1), None]).is_empty(), "the last thread is not waiting");
        assert_eq!(find_cycles(&[Some(1), Some(2), Some(1), Some(1), Some(4)]), [&[1, 2][..], &[4]]);
    }
}
