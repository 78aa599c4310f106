//! Detects deadlocks on pthread mutexes within one process.
//!
//! A glibc mutex is a futex with the owner's thread ID two words later. A thread that sleeps in `futex`
//! therefore waits for that owner, and a cycle of such waits is a deadlock.
//!
//! Source: glibc, `nptl/pthread_mutex_lock.c` and `struct __pthread_mutex_s`. musl stores the owner in the
//! first word.

use super::{Finding, GuestState};
use crate::kernel::Kernel;
use crate::record::Record;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::vec::Vec;

/// The syscall number of `futex`.
const FUTEX: u64 = 98;
/// `FUTEX_WAIT` and `FUTEX_WAIT_BITSET`.
const WAIT_OPERATIONS: [u64; 2] = [0, 9];
const LOCK_PI: u64 = 6;
const OPERATION_MASK: u64 = 0x7f;
/// `FUTEX_PRIVATE_FLAG`.
const PRIVATE: u64 = 0x80;
/// The value of a locked mutex that has waiters.
const CONTENDED: u32 = 2;
/// `FUTEX_TID_MASK`.
const TID_MASK: u32 = 0x3fff_ffff;
const MAX_THREADS: usize = 4096;

pub(super) fn find_deadlocks(state: &GuestState<'_>, findings: &mut Vec<Finding>) {
    let kernel = state.kernel;
    for leader in state.thread_group_leaders() {
        if leader.read_u64("mm").is_none_or(|mm| mm == 0) {
            continue;
        }
        let threads = kernel.threads(leader);
        let tids: BTreeSet<u32> = threads.iter().filter_map(|task| Some(task.read_u64("pid")? as u32)).collect();
        let waits = threads.iter().take(MAX_THREADS).filter_map(|task| {
            let owner = mutex_owner(kernel, task).filter(|owner| tids.contains(owner))?;
            Some((task.read_u64("pid")? as u32, owner))
        });
        let Some(cycle) = find_cycle(&waits.collect()) else { continue };
        let comm = kernel.comm(leader);
        let cycle: Vec<_> = cycle.iter().map(|(tid, owner)| format!("thread {tid} waits for {owner}")).collect();
        let message = match cycle.len() {
            1 => format!("a thread of {comm} is deadlocked on its own mutex"),
            count => format!("{count} threads of {comm} are deadlocked"),
        };
        findings.push(Finding::new("deadlock", message).with_evidence(cycle).with_process(leader.read_u64("tgid")));
    }
}

/// Returns the thread that owns the mutex on which `task` sleeps.
fn mutex_owner(kernel: &Kernel<'_>, task: &Record<'_>) -> Option<u32> {
    let user_regs = kernel.user_registers(task)?;
    let (futex, operation, expected) =
        (user_regs.read_u64("orig_a0")?, user_regs.read_u64("a1")?, user_regs.read_u64("a2")? as u32);
    let is_asleep = task.read_u64("__state").is_some_and(|state| state & 1 != 0);
    if !is_asleep || user_regs.read_u64("a7") != Some(FUTEX) {
        return None;
    }
    let mut words = [0; 12];
    let space = kernel.space_of(&task.follow("mm", "mm_struct")?)?;
    if !space.read(&kernel.memory, futex, &mut words) {
        return None;
    }
    let word = |at: usize| words[at..].first_chunk().map_or(0, |word| u32::from_le_bytes(*word));
    let is_waiting = WAIT_OPERATIONS.contains(&(operation & OPERATION_MASK)) && word(0) == expected;
    let owner = match word(0) {
        CONTENDED if is_waiting && operation & PRIVATE != 0 => word(8),
        // For `pthread_join` and priority-inheritance mutexes, the futex word is the thread ID.
        tid if is_waiting && operation & PRIVATE == 0 || operation & OPERATION_MASK == LOCK_PI => tid & TID_MASK,
        _ => 0,
    };
    (owner != 0).then_some(owner)
}

/// Returns a cycle as pairs of a waiting thread and the thread that it waits for.
fn find_cycle(waits: &BTreeMap<u32, u32>) -> Option<Vec<(u32, u32)>> {
    // Records the start of the walk that first reached each thread. Joining an earlier walk finds no new
    // cycle.
    let mut walk_origins = BTreeMap::new();
    for first in waits.keys() {
        let (mut path, mut at) = (Vec::new(), *first);
        while let Some(next) = waits.get(&at) {
            match walk_origins.insert(at, *first) {
                None => path.push((at, *next)),
                Some(origin) if origin == *first => {
                    let start = path.iter().position(|(tid, _)| *tid == at)?;
                    return Some(path.split_off(start));
                }
                Some(_) => break,
            }
            at = *next;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cycles_are_deadlocks() {
        let find_cycle =
            |waits: &[(u32, u32)]| find_cycle(&waits.iter().copied().collect()).map(|find_cycle| find_cycle.len());
        assert_eq!(find_cycle(&[(1, 2), (2, 3)]), None, "thread 3 is not waiting");
        assert_eq!(find_cycle(&[(1, 2), (2, 3), (3, 2)]), Some(2), "thread 1 is outside the cycle");
        assert_eq!(find_cycle(&[(7, 7)]), Some(1), "a thread that locks its own mutex twice");
    }
}
