//! A copy of the store's entries that a watch keeps current, so that an idle daemon sends no requests.
//!
//! The first `wait` of a process starts it. Until then, and after a failure, reads go to the API server.
//!
//! Invariant: the copy includes everything that this process has written or read from the API server.

use super::record::Record;
use super::{ApiClient, ApiError, KubernetesError, ObjectList, WatchEvent};
use pollux_arbiter::kv::{Entry, Revision, StoreRevision};
use pollux_types::Hint;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How long the watch may take to report a change that is known to have happened.
const LAG_TIMEOUT: Duration = Duration::from_secs(1);

/// The entries as of one resource version.
#[derive(Debug)]
pub(super) struct Entries {
    records: BTreeMap<String, Record>,
    resource_version: u64,
}

impl Entries {
    pub(super) fn new(list: ObjectList<Record>) -> Self {
        let records = list.items.into_iter().map(|record| (record.key.clone(), record)).collect();
        Self { records, resource_version: list.resource_version }
    }

    fn with_prefix(&self, prefix: &str) -> impl Iterator<Item = &Record> {
        let tail = self.records.range(prefix.to_owned()..);
        tail.take_while(move |(key, _)| key.starts_with(prefix)).map(|(_, record)| record)
    }

    pub(super) fn get(&self, key: &str) -> Result<Option<Entry>, KubernetesError> {
        self.records.get(key).map(Record::entry).transpose()
    }

    pub(super) fn list(&self, prefix: &str) -> Vec<Entry> {
        let mut entries = Vec::new();
        for record in self.with_prefix(prefix) {
            match record.entry() {
                Ok(entry) => entries.push(entry),
                // One damaged entry must not hide the others.
                Err(error) => tracing::warn!(error = %error.to_line(), "skipping an entry"),
            }
        }
        entries
    }

    /// Returns a value that changes with the entries under `prefix`, and not with other objects of the cluster.
    pub(super) fn fingerprint(&self, prefix: &str) -> StoreRevision {
        let mut hasher = DefaultHasher::new();
        for record in self.with_prefix(prefix) {
            record.metadata.resource_version.hash(&mut hasher);
        }
        StoreRevision(hasher.finish())
    }

    fn revision_of(&self, key: &str) -> Option<Revision> {
        self.records.get(key).map(|record| Revision(record.metadata.resource_version))
    }

    fn apply(&mut self, event: WatchEvent<Record>) {
        self.resource_version = event.resource_version;
        match event.object {
            Some(record) if event.is_deleted => _ = self.records.remove(&record.key),
            Some(record) => _ = self.records.insert(record.key.clone(), record),
            None => {}
        }
    }
}

#[derive(Debug, Default)]
struct State {
    /// `None` while no watch works.
    entries: Option<Entries>,
    /// The number of the current watch. An earlier one ends at its next event.
    watch: u64,
}

#[derive(Debug, Default)]
pub(super) struct EntryCache {
    state: Mutex<State>,
    changed: Condvar,
    /// Keeps a listing that started before a write from becoming the copy after that write has returned.
    starting: Mutex<()>,
}

impl EntryCache {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait_until_started(&self) -> MutexGuard<'_, ()> {
        self.starting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `None` if there is no copy.
    pub(super) fn read<T>(&self, read: impl FnOnce(&Entries) -> T) -> Option<T> {
        self.lock().entries.as_ref().map(read)
    }

    pub(super) fn revision_of(&self, key: &str) -> Option<Revision> {
        self.read(|entries| entries.revision_of(key)).flatten()
    }

    pub(super) fn discard(&self) {
        let mut state = self.lock();
        state.entries = None;
        state.watch += 1;
        self.changed.notify_all();
    }

    /// Lists the objects of `selection` and starts to watch them, unless a watch works.
    pub(super) fn start(self: &Arc<Self>, client: &ApiClient, selection: String) -> Result<(), ApiError> {
        let _starting = self.wait_until_started();
        if self.lock().entries.is_some() {
            return Ok(());
        }
        let entries = Entries::new(client.scan(&selection)?);
        let resource_version = entries.resource_version;
        let mut state = self.lock();
        let number = state.watch;
        let client = client.clone();
        let cache = Arc::downgrade(self);
        let watch = move || {
            let apply = |event| cache.upgrade().is_some_and(|cache| cache.apply(number, event));
            if let Err(error) = client.watch(&selection, resource_version, apply)
                && let Some(cache) = cache.upgrade()
                && cache.lock().watch == number
            {
                tracing::debug!(%error, "cannot watch the store");
                cache.discard();
            }
        };
        let spawned = std::thread::Builder::new().name("api-watch".into()).spawn(watch);
        spawned.map_err(|error| ApiError::NoResponse(error.to_string()))?;
        state.entries = Some(entries);
        Ok(())
    }

    /// Returns whether the watch with this number is still wanted.
    fn apply(&self, number: u64, event: WatchEvent<Record>) -> bool {
        let mut state = self.lock();
        let is_current = state.watch == number;
        if !is_current {
            return false;
        }
        let Some(entries) = state.entries.as_mut() else { return false };
        entries.apply(event);
        self.changed.notify_all();
        true
    }

    /// Waits until the copy meets `condition`, or there is none. Returns the state then, or after `timeout`.
    fn wait_until(&self, timeout: Duration, condition: impl Fn(&Entries) -> bool) -> MutexGuard<'_, State> {
        let must_wait = |state: &mut State| state.entries.as_ref().is_some_and(|entries| !condition(entries));
        self.changed.wait_timeout_while(self.lock(), timeout, must_wait).unwrap_or_else(PoisonError::into_inner).0
    }

    /// Discards the copy unless it soon meets `condition`.
    fn catch_up(&self, condition: impl Fn(&Entries) -> bool) {
        drop(self.wait_until_started());
        let is_behind =
            self.wait_until(LAG_TIMEOUT, &condition).entries.as_ref().is_some_and(|entries| !condition(entries));
        if is_behind {
            self.discard();
        }
    }

    /// Waits until the copy includes the write of an entry with this resource version.
    pub(super) fn wait_for_write(&self, resource_version: u64) {
        self.catch_up(|entries| entries.resource_version >= resource_version);
    }

    /// Waits until the copy includes the removal of `key`, whose revision was at least `removed`.
    pub(super) fn wait_for_removal(&self, key: &str, removed: Option<Revision>) {
        self.catch_up(|entries| entries.revision_of(key).is_none_or(|revision| Some(revision) > removed));
    }

    pub(super) fn wait_for_change(
        &self,
        prefix: &str,
        known: StoreRevision,
        timeout: Duration,
    ) -> Result<StoreRevision, ApiError> {
        let state = self.wait_until(timeout, |entries| entries.fingerprint(prefix) != known);
        let entries = state.entries.as_ref().ok_or_else(|| ApiError::NoResponse("the watch has ended".into()))?;
        Ok(entries.fingerprint(prefix))
    }
}
