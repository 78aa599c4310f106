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
    use std::time::{Duration, Instant};

    #[test]
    fn high_priority_is_not_starved() {
        let deadline = Instant::now() + Duration::from_secs(60);
        for _ in 0..100 {
            let low_locks = PriorityMutex::<u64>::default();
            std::thread::scope(|scope| {
                let guard = low_locks.lock_low();
                let waiter = scope.spawn(|| *low_locks.lock_high());
                while low_locks.priority_waiters.load(Ordering::SeqCst) == 0 {
                    assert!(Instant::now() < deadline, "the high-priority thread does not wait");
                    std::thread::yield_now();
                }
                // A plain mutex lets this thread lock again before the waiter has woken up.
                drop(guard);
                *low_locks.lock_low() += 1;
                assert_eq!(waiter.join().expect("join the waiter"), 0, "a low-priority lock has passed the waiter");
            });
        }
    }
}
