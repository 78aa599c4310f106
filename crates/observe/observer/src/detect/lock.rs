//! Finds the owner of the kernel lock that a task waits for.
//!
//! A task that waits for a mutex or rw-semaphore has a waiter entry on its stack, which points to the task.
//! The stack is searched for that pointer, and the entry's list leads to the lock.
//!
//! Source: Linux, `kernel/locking/mutex.c`, `kernel/locking/rwsem.c`.

use super::GuestState;
use crate::record::Record;
use alloc::vec::Vec;

const MAX_STACK_BYTES: u64 = 64 << 10;
const MAX_WAITERS: usize = 1024;
/// The flag bits in a lock's `owner` field.
const OWNER_FLAGS: u64 = 7;
/// `RWSEM_READER_OWNED`: `owner` is only the most recent reader.
const READER_OWNED: u64 = 1;

/// Returns the owner of the lock that `task` waits for, if it has one.
pub(super) fn owner<'k>(state: &GuestState<'k>, task: &Record<'_>) -> Option<Record<'k>> {
    let kernel = state.kernel;
    let sp = task.read_u64("thread.sp")?;
    let top = kernel.stack_top(task)?;
    let mut stack = alloc::vec![0; top.checked_sub(sp).filter(|len| *len <= MAX_STACK_BYTES)? as usize];
    if !kernel.read(sp, &mut stack) {
        return None;
    }
    let words: Vec<u64> =
        stack.chunks_exact(8).map(|word| word.first_chunk().map_or(0, |word| u64::from_le_bytes(*word))).collect();
    let candidates = (0u64..).step_by(8).zip(&words).filter(|(_, word)| **word == task.addr);
    candidates.filter_map(|(offset, _)| owner_from_waiter(state, sp + offset)).next()
}

/// Returns the lock's owner if `task_field` is the address of the `task` field of a waiter entry.
fn owner_from_waiter<'k>(state: &GuestState<'k>, task_field: u64) -> Option<Record<'k>> {
    let kernel = state.kernel;
    for (entry, lock) in [("mutex_waiter", "mutex"), ("rwsem_waiter", "rw_semaphore")] {
        let offset_of = |type_name, path| kernel.field(type_name, path).map(|offset_of| u64::from(offset_of.offset));
        let (Some(task), Some(list)) = (offset_of(entry, "task"), offset_of(lock, "wait_list")) else { continue };
        let waiter = task_field.wrapping_sub(task);
        let mut node = kernel.read_u64(waiter)?;
        for _ in 0..MAX_WAITERS {
            if node == waiter {
                break;
            }
            // One node of the list is the head inside the lock.
            let owner_field = kernel.read_field_u64(lock, node.wrapping_sub(list), "owner");
            let holder = owner_field.filter(|owner| lock == "mutex" || owner & READER_OWNED == 0);
            let holder = holder.map(|owner| owner & !OWNER_FLAGS).filter(|owner| state.tasks().contains(owner));
            if let Some(task) = holder.filter(|owner| Some(*owner) != kernel.read_u64(task_field)) {
                return kernel.read_record("task_struct", task);
            }
            node = kernel.read_u64(node)?;
        }
    }
    None
}
