//! A lock between a disk's own thread, which goes first, and those who read the disk at their leisure.
//!
//! A plain lock is whoever's is fast enough: one who takes it again and again, as a copier does, keeps a write waiting.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Something that both need.
#[derive(Debug, Default)]
pub(super) struct Turns<T> {
    /// How many wait that go first.
    waiting: AtomicUsize,
    inner: Mutex<T>,
}

impl<T> Turns<T> {
    /// For whom the guest waits.
    pub(super) fn first(&self) -> MutexGuard<'_, T> {
        self.waiting.fetch_add(1, Ordering::SeqCst);
        let guard = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        self.waiting.fetch_sub(1, Ordering::SeqCst);
        guard
    }

    /// For everybody else.
    pub(super) fn last(&self) -> MutexGuard<'_, T> {
        while self.waiting.load(Ordering::SeqCst) > 0 {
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
    fn who_goes_first_gets_its_turn_however_often_the_others_ask() {
        let (turns, ends) = (Turns::<u64>::default(), AtomicBool::new(false));
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    while !ends.load(Ordering::SeqCst) {
                        *turns.last() += 1;
                    }
                });
            }
            (0..1000).for_each(|_| drop(turns.first()));
            ends.store(true, Ordering::SeqCst);
        });
    }
}
