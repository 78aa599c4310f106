//! Conformance suite that every key-value store runs from its tests. [`crate::conformance`] is the equivalent for
//! primary election.
//!
//! This `no_std` crate has no threads, so each store tests concurrent writes itself.

use super::{Entry, KvStore, MAX_VALUE_BYTES, WriteOutcome};
use crate::conformance::TestStore;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::fmt::Debug;
use core::time::Duration;

/// A store under test whose clients implement [`KvStore`].
pub trait KvTestStore: TestStore<Client: KvStore<Error: Debug>> {}

impl<P: TestStore<Client: KvStore<Error: Debug>>> KvTestStore for P {}

/// Runs every check, each on an empty store that `new_store` creates.
pub fn check<P: KvTestStore>(mut new_store: impl FnMut() -> P) {
    stale_write_conflicts(&mut new_store());
    list_filters_by_prefix(&mut new_store());
    removed_entry_can_be_recreated(&mut new_store());
    wait_returns_on_change_or_timeout(&mut new_store());
    invalid_entry_is_rejected(&mut new_store());
    unacknowledged_write_commits_at_most_once(&mut new_store());
}

fn assert_committed<E: Debug>(outcome: Result<WriteOutcome, E>) {
    assert!(matches!(outcome, Ok(WriteOutcome::Committed(_))), "expected a committed write: {outcome:?}");
}

fn assert_conflict<E: Debug>(outcome: Result<WriteOutcome, E>) {
    assert!(matches!(outcome, Ok(WriteOutcome::Conflict)), "expected a conflict: {outcome:?}");
}

fn read(client: &mut impl KvStore<Error: Debug>, key: &str) -> Entry {
    client.get(key).expect("read the entry").expect("the entry exists")
}

fn list_keys(client: &mut impl KvStore<Error: Debug>, prefix: &str) -> Vec<String> {
    let (entries, _) = client.list(prefix).expect("list the entries");
    entries.into_iter().map(|entry| entry.key).collect()
}

fn stale_write_conflicts<P: KvTestStore>(store: &mut P) {
    let [mut a, mut b] = [store.connect(), store.connect()];
    assert_eq!(a.get("workloads/castor").expect("read the entry"), None, "the store starts empty");
    assert_committed(a.create("workloads/castor", b"1"));
    assert_conflict(b.create("workloads/castor", b"2"));
    let first = read(&mut b, "workloads/castor");
    assert_eq!((first.key.as_str(), &first.value[..]), ("workloads/castor", &b"1"[..]));
    let Ok(WriteOutcome::Committed(revision)) = a.replace(&first, b"3") else { panic!("expected a committed write") };
    assert_conflict(b.replace(&first, b"4"));
    assert_conflict(b.remove(&first));
    let second = read(&mut b, "workloads/castor");
    assert_eq!((&second.value[..], second.revision), (&b"3"[..], revision));
    assert_ne!(first.revision, second.revision);
    // A store restored from an old copy may reuse a revision for a different value.
    assert_conflict(b.replace(&Entry { value: b"5".to_vec(), ..second.clone() }, b"6"));
    // Writing the same value again still creates a new revision.
    assert_committed(b.replace(&second, b"3"));
    assert_conflict(a.replace(&second, b"7"));
    for n in 0..20_u8 {
        let client = if n % 2 == 0 { &mut a } else { &mut b };
        let entry = read(client, "workloads/castor");
        assert_committed(client.replace(&entry, &[n]));
        assert_eq!(read(&mut a, "workloads/castor").value, [n]);
    }
}

fn list_filters_by_prefix<P: KvTestStore>(store: &mut P) {
    let [mut a, mut b] = [store.connect(), store.connect()];
    assert_eq!(list_keys(&mut a, ""), [""; 0]);
    for key in ["workloads/b", "workloads/a", "workloads.old/a", "hosts/a", "workloads/a/events/7"] {
        assert_committed(a.create(key, key.as_bytes()));
    }
    assert_eq!(list_keys(&mut b, "workloads/"), ["workloads/a", "workloads/a/events/7", "workloads/b"]);
    assert_eq!(list_keys(&mut b, "workloads/a/"), ["workloads/a/events/7"]);
    assert_eq!(list_keys(&mut b, "vmt"), [""; 0]);
    let (all, _) = b.list("").expect("list the entries");
    assert_eq!(all.len(), 5);
    assert!(all.is_sorted_by(|x, y| x.key < y.key));
    for entry in all {
        assert_eq!(entry.value, entry.key.as_bytes());
        assert_eq!(read(&mut a, &entry.key), entry, "list and get return the same entry");
    }
}

fn removed_entry_can_be_recreated<P: KvTestStore>(store: &mut P) {
    let [mut a, mut b] = [store.connect(), store.connect()];
    assert_committed(a.create("x", b"1"));
    let first = read(&mut b, "x");
    assert_committed(a.remove(&first));
    assert_eq!(b.get("x").expect("read the entry"), None);
    assert_eq!(list_keys(&mut b, ""), [""; 0]);
    assert_conflict(b.replace(&first, b"2"));
    assert_conflict(b.remove(&first));
    assert_committed(b.create("x", b"1"));
    assert_conflict(a.replace(&first, b"3"));
    assert_eq!(read(&mut a, "x").value, b"1");
}

fn wait_returns_on_change_or_timeout<P: KvTestStore>(store: &mut P) {
    let [mut a, mut b] = [store.connect(), store.connect()];
    assert_committed(a.create("workloads/a", b"1"));
    let (_, first_revision) = b.list("workloads/").expect("list the entries");
    assert_eq!(
        b.wait("workloads/", first_revision, Duration::from_millis(20)).expect("wait for a change"),
        first_revision
    );
    assert_committed(a.create("workloads/b", b"2"));
    // An earlier change must end the wait immediately. A store that misses it hangs here.
    let second_revision = b.wait("workloads/", first_revision, Duration::from_secs(3600)).expect("wait for a change");
    assert_ne!(second_revision, first_revision);
    let (entries, _) = b.list("workloads/").expect("list the entries");
    assert_eq!(entries.len(), 2);
    assert_committed(a.remove(&entries[0]));
    let third_revision = b.wait("workloads/", second_revision, Duration::from_secs(3600)).expect("wait for a change");
    assert_ne!(third_revision, second_revision);
    assert_eq!(b.list("workloads/").expect("list the entries").0, entries[1..]);
}

fn invalid_entry_is_rejected<P: KvTestStore>(store: &mut P) {
    let mut a = store.connect();
    for key in ["", "a b", "../a", "a/"] {
        assert!(a.create(key, b"1").is_err(), "{key:?}");
    }
    assert!(a.create("a", &vec![0; MAX_VALUE_BYTES + 1]).is_err());
    assert_eq!(list_keys(&mut a, ""), [""; 0]);
    let max_value: Vec<u8> = (0..MAX_VALUE_BYTES).map(|n| n as u8).collect();
    assert_committed(a.create("a", &max_value));
    assert_eq!(read(&mut a, "a").value, max_value);
}

fn unacknowledged_write_commits_at_most_once<P: KvTestStore>(store: &mut P) {
    let [mut a, mut b] = [store.connect(), store.connect()];
    assert_committed(a.create("x", b"1"));
    let first = read(&mut a, "x");
    store.set_reachable(false);
    let outcomes = [a.replace(&first, b"2"), a.create("y", b"2"), a.replace(&first, b"2")];
    assert!(outcomes.iter().all(Result::is_err), "unreachable store returned an outcome: {outcomes:?}");
    store.set_reachable(true);
    let current = read(&mut b, "x");
    assert!(current == first || current.value == b"2", "{current:?}");
    assert_committed(a.replace(&current, b"3"));
    assert_eq!(read(&mut b, "x").value, b"3");
}

#[cfg(test)]
mod tests {
    use super::super::{EntryError, MemoryKvStore, StoreRevision};
    use super::{Duration, Entry, KvStore, Vec, WriteOutcome, check};
    use crate::conformance::fake::{FakeClient, FakeStore, MessageLoss};

    impl KvStore for FakeClient<MemoryKvStore> {
        type Error = Option<EntryError>;

        fn get(&mut self, key: &str) -> Result<Option<Entry>, Self::Error> {
            self.request(|entries| entries.get(key))
        }

        fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, StoreRevision), Self::Error> {
            self.request(|entries| entries.list(prefix))
        }

        fn compare_and_swap(
            &mut self,
            key: &str,
            expected: Option<&Entry>,
            new_value: Option<&[u8]>,
        ) -> Result<WriteOutcome, Self::Error> {
            self.request(|entries| entries.compare_and_swap(key, expected, new_value))
        }

        fn wait(
            &mut self,
            prefix: &str,
            first_revision: StoreRevision,
            timeout: Duration,
        ) -> Result<StoreRevision, Self::Error> {
            self.request(|entries| entries.wait(prefix, first_revision, timeout))
        }
    }

    #[test]
    fn memory_store_conforms_under_message_loss() {
        for loss in [MessageLoss::Request, MessageLoss::Response] {
            check(|| FakeStore::new(MemoryKvStore::default(), loss));
        }
    }
}
