//! Authenticates the cluster's records, so that write access to the store cannot forge a command.
//!
//! A stored value is the record, a newline, and an HMAC-SHA256 (RFC 2104) of the entry's key and the record in base64.
//! The HMAC's key is the cluster's [`RecordKey`], which the store never has. Claims pass through.
//!
//! Invariant: an entry with a wrong tag is never decoded. It reads as a value that is not JSON, and can be replaced.

use crate::store::record_key::RecordKey;
use pollux_arbiter::kv::{Entry, KvStore, StoreHealth, StoreRevision, WriteOutcome};
use pollux_arbiter::{Arbiter, ArbiterId, Claim, Decision};
use pollux_types::Generation;
use std::time::Duration;

/// Precedes the stored bytes of an entry with a wrong tag. No UTF-8 text starts with it.
const FORGED: &[u8] = b"\xff";

/// A store whose entries carry a tag.
#[derive(Clone, Debug)]
pub struct Authenticated<S> {
    store: S,
    key: RecordKey,
}

/// Returns whether `entry`, which an [`Authenticated`] store has returned, was not written by a member.
pub(crate) fn is_forged(entry: &Entry) -> bool {
    entry.value.starts_with(FORGED)
}

/// Returns the record in a stored value, without checking its tag.
pub(crate) fn strip_tag(stored: &[u8]) -> &[u8] {
    let end = stored.iter().rposition(|byte| *byte == b'\n');
    &stored[..end.unwrap_or(stored.len())]
}

impl<S> Authenticated<S> {
    #[must_use]
    pub fn new(store: S, key: RecordKey) -> Self {
        Self { store, key }
    }

    /// Returns the bytes that the store has, or is to get, for `value`.
    pub(crate) fn to_stored(&self, key: &str, value: &[u8]) -> Vec<u8> {
        match value.strip_prefix(FORGED) {
            Some(stored) => stored.to_vec(),
            None => [value, b"\n", self.key.sign(key, value).as_bytes()].concat(),
        }
    }

    fn verify(&self, mut entry: Entry) -> Entry {
        let value = strip_tag(&entry.value);
        let tag = entry.value.get(value.len() + 1..).unwrap_or_default();
        entry.value = match self.key.verify(&entry.key, value, tag) {
            true => value.to_vec(),
            false => [FORGED, &entry.value].concat(),
        };
        entry
    }
}

impl<S: KvStore> KvStore for Authenticated<S> {
    type Error = S::Error;

    fn get(&mut self, key: &str) -> Result<Option<Entry>, S::Error> {
        Ok(self.store.get(key)?.map(|entry| self.verify(entry)))
    }

    fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, StoreRevision), S::Error> {
        let (entries, revision) = self.store.list(prefix)?;
        Ok((entries.into_iter().map(|entry| self.verify(entry)).collect(), revision))
    }

    fn compare_and_swap(
        &mut self,
        key: &str,
        expected: Option<&Entry>,
        new_value: Option<&[u8]>,
    ) -> Result<WriteOutcome, S::Error> {
        let expected = expected.map(|entry| Entry { value: self.to_stored(key, &entry.value), ..entry.clone() });
        let new_value = new_value.map(|value| self.to_stored(key, value));
        self.store.compare_and_swap(key, expected.as_ref(), new_value.as_deref())
    }

    fn wait(&mut self, prefix: &str, revision: StoreRevision, timeout: Duration) -> Result<StoreRevision, S::Error> {
        self.store.wait(prefix, revision, timeout)
    }

    fn has_costly_entries(&self) -> bool {
        self.store.has_costly_entries()
    }

    fn compact(&mut self) -> Result<(), S::Error> {
        self.store.compact()
    }

    fn health(&mut self) -> StoreHealth {
        self.store.health()
    }
}

impl<S: Arbiter> Arbiter for Authenticated<S> {
    type Error = S::Error;

    fn id(&self) -> ArbiterId {
        self.store.id()
    }

    fn record_claim(&mut self, requested: &Claim) -> Result<Decision, S::Error> {
        self.store.record_claim(requested)
    }

    fn latest_claim(&mut self, vm: &str) -> Result<Option<Claim>, S::Error> {
        self.store.latest_claim(vm)
    }

    fn get_claim(&mut self, vm: &str, generation: Generation) -> Result<Option<Claim>, S::Error> {
        self.store.get_claim(vm, generation)
    }

    fn probe(&mut self, vm: &str) -> Result<(), S::Error> {
        self.store.probe(vm)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_arbiter::kv::MemoryKvStore;

    #[test]
    fn changed_moved_and_foreign_values_are_forged_and_can_be_replaced() {
        let mut store = Authenticated::new(MemoryKvStore::default(), RecordKey([1; 32]));
        store.create("a", b"{\n}").unwrap();
        assert_eq!(store.get("a").unwrap().unwrap().value, b"{\n}");
        let stored = store.store.get("a").unwrap().unwrap().value;
        let foreign = Authenticated::new((), RecordKey([2; 32])).to_stored("c", b"{}");
        let changed = [b" ", &store.to_stored("d", b"{}")[..]].concat();
        for (key, value) in [("b", &stored[..]), ("c", &foreign), ("d", &changed), ("e", b"{}"), ("f", b"")] {
            store.store.create(key, value).unwrap();
            let entry = store.get(key).unwrap().unwrap();
            assert!(is_forged(&entry), "{key}");
            assert!(matches!(store.replace(&entry, b"1"), Ok(WriteOutcome::Committed(_))), "{key}");
        }
        assert!(!store.list("").unwrap().0.iter().any(is_forged));
    }
}
