//! Places for callers that are served at one time, so that many of them cost no more than some.
//!
//! Invariant: a place comes back however its holder ends, by a panic or for want of a thread, too.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// See the head of this file.
#[derive(Clone, Debug)]
pub struct Places {
    taken: Arc<AtomicUsize>,
    all: usize,
}

/// One of them; dropping it gives it back.
#[derive(Debug)]
pub struct Place(Arc<AtomicUsize>);

impl Places {
    /// So many.
    #[must_use]
    pub fn new(all: usize) -> Self {
        Self { taken: Arc::default(), all }
    }

    /// A place, if one is free.
    #[must_use]
    pub fn take(&self) -> Option<Place> {
        let place = Place(Arc::clone(&self.taken));
        (self.taken.fetch_add(1, Ordering::Relaxed) < self.all).then_some(place)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_comes_back_however_its_holder_ends() {
        let places = Places::new(2);
        let [first, second] = [places.take(), places.take()];
        assert!(first.is_some() && second.is_some() && places.take().is_none() && places.take().is_none());
        let panics = std::thread::spawn(move || {
            let _first = first;
            std::panic::resume_unwind(Box::new(()));
        });
        assert!(panics.join().is_err());
        let third = places.take();
        assert!(third.is_some() && places.take().is_none());
    }
}
