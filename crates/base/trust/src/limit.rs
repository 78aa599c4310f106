//! A limit on concurrent connections.
//!
//! Permits are released on drop, so a panic or a failed thread spawn cannot leak one.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A non-blocking counting semaphore for connections.
#[derive(Clone, Debug)]
pub struct ConnectionLimit {
    active: Arc<AtomicUsize>,
    max: usize,
}

/// A slot in a [`ConnectionLimit`], released on drop.
#[derive(Debug)]
pub struct ConnectionPermit(Arc<AtomicUsize>);

impl ConnectionLimit {
    /// Creates a limit of `max` concurrent connections.
    #[must_use]
    pub fn new(max: usize) -> Self {
        Self { active: Arc::default(), max }
    }

    /// Returns a permit, or `None` at the limit.
    #[must_use]
    pub fn try_acquire(&self) -> Option<ConnectionPermit> {
        let permit = ConnectionPermit(Arc::clone(&self.active));
        (self.active.fetch_add(1, Ordering::Relaxed) < self.max).then_some(permit)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permit_is_released_on_panic() {
        let limit = ConnectionLimit::new(2);
        let [first, second] = [limit.try_acquire(), limit.try_acquire()];
        assert!(first.is_some() && second.is_some() && limit.try_acquire().is_none() && limit.try_acquire().is_none());
        let panics = std::thread::spawn(move || {
            let _first = first;
            std::panic::resume_unwind(Box::new(()));
        });
        assert!(panics.join().is_err());
        let third = limit.try_acquire();
        assert!(third.is_some() && limit.try_acquire().is_none());
    }
}
