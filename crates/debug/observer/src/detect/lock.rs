//! Who has the lock that a task of the kernel waits for.
//!
//! Who waits for a mutex or a semaphore stands in its list by an entry on its own stack, which names the task. So the stack
//! is searched for the task's address, and the entry's list leads to the lock. Source: Linux, `kernel/locking/mutex.c`,
//! `kernel/locking/rwsem.c`.

use super::Sight;
use crate::record::Record;
use alloc::vec::Vec;

/// The largest stack.
const STACK_BYTES_MAX: u64 = 64 << 10;
/// Who waits for one lock, at most.
const WAITERS_MAX: usize = 1024;
/// Bits below an owner's address, which say more of the lock.
const OWNER_FLAGS: u64 = 7;
/// `RWSEM_READER_OWNED`: the owner was the last of several readers.
const READERS: u64 = 1;

/// The task that has the lock, if this one waits for one that has an owner.
pub(super) fn owner<'k>(sight: &Sight<'k>, task: &Record<'_>) -> Option<Record<'k>> {
    let kernel = sight.kernel;
    let sp = task.num("thread.sp")?;
    let top = kernel.stack_top(task)?;
    let mut stack = alloc::vec![0; top.checked_sub(sp).filter(|len| *len <= STACK_BYTES_MAX)? as usize];
    if !kernel.read(sp, &mut stack) {
        return None;
    }
    let words: Vec<u64> = stack
        .chunks_exact(8)
        .map(|word| word.first_chunk().map_or(0, |word| u64::from_le_bytes(*word)))
        .collect();
    let named = (0u64..).step_by(8).zip(&words).filter(|(_, word)| **word == task.addr);
    named.filter_map(|(offset, _)| owner_by(sight, sp + offset)).next()
}

/// By the place where an entry names its task.
fn owner_by<'k>(sight: &Sight<'k>, names: u64) -> Option<Record<'k>> {
    let kernel = sight.kernel;
    for (entry, lock) in [("mutex_waiter", "mutex"), ("rwsem_waiter", "rw_semaphore")] {
        let place = |of, path| kernel.place(of, path).map(|place| u64::from(place.offset));
        let (Some(task), Some(list)) = (place(entry, "task"), place(lock, "wait_list")) else { continue };
        let own = names.wrapping_sub(task);
        let mut node = kernel.word(own)?;
        for _ in 0..WAITERS_MAX {
            if node == own {
                break;
            }
            // The one on the list that is no entry is in the lock.
            let found = kernel.num_at(lock, node.wrapping_sub(list), "owner");
            let has = found.filter(|owner| lock == "mutex" || owner & READERS == 0);
            let has = has.map(|owner| owner & !OWNER_FLAGS).filter(|owner| sight.tasks().contains(owner));
            if let Some(task) = has.filter(|owner| Some(*owner) != kernel.word(names)) {
                return kernel.record("task_struct", task);
            }
            node = kernel.word(node)?;
        }
    }
    None
}
