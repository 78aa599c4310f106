//! A mutex that gives the disk thread priority over background readers.
//!
//! A plain mutex is unfair: a resync that locks it in a loop could starve a guest write.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// A mutex with two priority levels.
#[derive(Debug, Default)]
pub(super) struct PriorityMutex<T> {
    /// Number of high-priority threads that are waiting.
    priority_waiters: AtomicUsize,
    inner: Mutex<T>,
}

impl<T> PriorityMutex<T> {
    /// Locks with high priority. For the disk thread, which the guest waits for.
    pub(super) fn lock_high(&self) -> MutexGuard<'_, T> {
        self.priority_waiters.fetch_add(1, Ordering::SeqCst);
        let guard = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        self.priority_waiters.fetch_sub(1, Ordering::SeqCst);
        guard
    }

    /// Locks with low priority: yields while a high-priority thread is waiting.
    pub(super) fn lock_low(&self) -> MutexGuard<'_, T> {
        while self.priority_waiters.load(Ordering::SeqCst) > 0 {
            std::thread::yield_now();
        }
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicBool;

    #[test]
    fn high_priority_is_not_starved() {
        let mutex = PriorityMutex::<u64>::default();
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    while !stop.load(Ordering::SeqCst) {
                        *mutex.lock_low() += 1;
                    }
                });
            }
            for _ in 0..1000 {
                drop(mutex.lock_high());
            }
            stop.store(true, Ordering::SeqCst);
        });
    }
}
