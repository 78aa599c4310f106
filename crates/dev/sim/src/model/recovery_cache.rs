//! Remembers the fault-free continuations that have recovered.
//!
//! Many states differ only in which messages have been delivered, so their continuations are equal after one round. Like
//! the model checker, the cache takes states with equal 64-bit hashes for equal.

use super::state::ModelState;
use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};
use std::sync::{Mutex, PoisonError};
use xxhash_rust::xxh3::xxh3_64;

/// Everything that the result of a continuation depends on.
#[derive(Hash)]
pub(super) struct Continuation<'a> {
    pub(super) state: &'a ModelState,
    /// The round that has just ended. The same state may miss its deadline if it is reached later.
    pub(super) round: usize,
    /// The hosts that must continue the VM.
    pub(super) successors: &'a [usize],
}

impl Continuation<'_> {
    pub(super) fn key(&self) -> u64 {
        let mut hasher = BufferedHasher(Vec::with_capacity(4096));
        self.hash(&mut hasher);
        hasher.finish()
    }
}

/// Hashes all bytes at once, because a state has hundreds of short fields.
struct BufferedHasher(Vec<u8>);

impl Hasher for BufferedHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    fn finish(&self) -> u64 {
        xxh3_64(&self.0)
    }
}

/// The continuations that are known to recover. One that fails is never stored.
#[derive(Debug, Default)]
pub struct RecoveryCache {
    keys: Mutex<BTreeSet<u64>>,
}

impl RecoveryCache {
    pub(super) fn contains(&self, key: u64) -> bool {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner).contains(&key)
    }

    pub(super) fn insert(&self, keys: &[u64]) {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner).extend(keys);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Bounds, InitialRoles};
    use pollux_types::Generation;

    #[test]
    fn cached_recovery_hides_no_violation() {
        let cache = RecoveryCache::default();
        let healthy = ModelState::new(InitialRoles::Pair, Bounds::default());
        let superseded = ModelState { newest: Some((Generation(2), healthy.holder(1))), ..healthy.clone() };
        for _ in 0..2 {
            assert_eq!(healthy.check_liveness(&cache), Ok(()));
            assert!(superseded.check_liveness(&cache).is_err());
        }
    }
}
