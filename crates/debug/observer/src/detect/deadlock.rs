//! Threads of one process that wait for each other's mutexes, and will for ever.
//!
//! A mutex of the C library's is a futex with the owner's thread id two words on. So a thread that sleeps in `futex` waits
//! for the thread that is named there; if that leads back to the first, nobody will ever run. Source: glibc,
//! `nptl/pthread_mutex_lock.c` and `struct __pthread_mutex_s`; musl has its owner in the first word.

use super::{Finding, Sight};
use crate::kernel::Kernel;
use crate::record::Record;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::vec::Vec;

/// `futex`, as the kernel numbers it.
const FUTEX: u64 = 98;
/// `FUTEX_WAIT`, `FUTEX_WAIT_BITSET` and `FUTEX_LOCK_PI`, below the flags.
const WAITS: [u64; 2] = [0, 9];
const LOCK_PI: u64 = 6;
const OPERATIONS: u64 = 0x7f;
/// `FUTEX_PRIVATE_FLAG`: only threads of this process wake it.
const PRIVATE: u64 = 0x80;
/// What a mutex's first word holds while somebody waits for it.
const CONTENDED: u32 = 2;
/// `FUTEX_TID_MASK`.
const TID: u32 = 0x3fff_ffff;
/// Threads that are looked at of one process.
const THREADS_MAX: usize = 4096;

pub(super) fn find(sight: &Sight<'_>, found: &mut Vec<Finding>) {
    let kernel = sight.kernel;
    for leader in sight.leaders() {
        if leader.num("mm").is_none_or(|mm| mm == 0) {
            continue;
        }
        let threads = kernel.threads(leader);
        let tids: BTreeSet<u32> = threads.iter().filter_map(|task| Some(task.num("pid")? as u32)).collect();
        let waits = threads.iter().take(THREADS_MAX).filter_map(|task| {
            let owner = waits_for(kernel, task).filter(|owner| tids.contains(owner))?;
            Some((task.num("pid")? as u32, owner))
        });
        let Some(ring) = ring(&waits.collect()) else { continue };
        let comm = kernel.comm(leader);
        let ring: Vec<_> =
            ring.iter().map(|(tid, owner)| format!("thread {tid} waits for {owner}")).collect();
        let what = match ring.len() {
            1 => format!("a thread of {comm} waits for itself, and will for ever"),
            count => format!("{count} threads of {comm} wait for each other, and will for ever"),
        };
        found.push(Finding::of("deadlock", what).by(ring).process(leader.num("tgid")));
    }
}

/// The thread that has the mutex which this one sleeps for.
fn waits_for(kernel: &Kernel<'_>, task: &Record<'_>) -> Option<u32> {
    let user = kernel.user_registers(task)?;
    let (futex, operation, expected) = (user.num("orig_a0")?, user.num("a1")?, user.num("a2")? as u32);
    let is_asleep = task.num("__state").is_some_and(|state| state & 1 != 0);
    if !is_asleep || user.num("a7") != Some(FUTEX) {
        return None;
    }
    let mut words = [0; 12];
    let space = kernel.space_of(&task.follow("mm", "mm_struct")?)?;
    if !space.read(&kernel.memory, futex, &mut words) {
        return None;
    }
    let word = |at: usize| words[at..].first_chunk().map_or(0, |word| u32::from_le_bytes(*word));
    let waits = WAITS.contains(&(operation & OPERATIONS)) && word(0) == expected;
    let owner = match word(0) {
        CONTENDED if waits && operation & PRIVATE != 0 => word(8),
        // Who joins a thread waits for the kernel to clear its id, and for a mutex with priorities the word is the owner.
        tid if waits && operation & PRIVATE == 0 || operation & OPERATIONS == LOCK_PI => tid & TID,
        _ => 0,
    };
    (owner != 0).then_some(owner)
}

/// A ring of threads, each with the one that it waits for.
fn ring(waits: &BTreeMap<u32, u32>) -> Option<Vec<(u32, u32)>> {
    // From where each was come to first: who leads to one of another way leads into no new ring.
    let mut seen = BTreeMap::new();
    for first in waits.keys() {
        let (mut way, mut at) = (Vec::new(), *first);
        while let Some(next) = waits.get(&at) {
            match seen.insert(at, *first) {
                None => way.push((at, *next)),
                Some(begun) if begun == *first => {
                    let start = way.iter().position(|(tid, _)| *tid == at)?;
                    return Some(way.split_off(start));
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
    fn only_who_waits_in_a_ring_waits_for_ever() {
        let ring = |waits: &[(u32, u32)]| ring(&waits.iter().copied().collect()).map(|ring| ring.len());
        assert_eq!(ring(&[(1, 2), (2, 3)]), None, "the third runs");
        assert_eq!(ring(&[(1, 2), (2, 3), (3, 2)]), Some(2), "the first only waits for them");
        assert_eq!(ring(&[(7, 7)]), Some(1), "a thread that takes its own mutex twice");
    }
}
