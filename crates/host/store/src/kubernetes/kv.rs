//! The entries of the Kubernetes back end.

use super::cache::Entries;
use super::record::{self, Record, RecordKind};
use super::{ApiResponse, KubernetesError, KubernetesStore, Method};
use crate::random::random_bytes;
use pollux_arbiter::kv::{Entry, EntryVersion, KvStore, Revision, StoreRevision, WriteOutcome, validate_entry};
use serde_json::json;
use std::time::Duration;

impl KubernetesStore {
    /// Sends `version`, on the condition that the object is still `found`.
    fn write(&self, version: &EntryVersion, found: Option<&Record>) -> Result<ApiResponse, KubernetesError> {
        let mut object = record::new_object(&self.url, RecordKind::Entry, &version.key, &version.encode());
        let Some(Record { metadata, .. }) = found else {
            return Ok(self.client.request(Method::Post, &self.url.collection_path(), Some(&object))?);
        };
        let path = self.url.object_path(&metadata.name);
        let resource_version = metadata.resource_version.to_string();
        if version.value.is_none() {
            let options = json!({ "preconditions": { "uid": metadata.uid, "resourceVersion": resource_version } });
            return Ok(self.client.request(Method::Delete, &path, Some(&options))?);
        }
        object["metadata"]["resourceVersion"] = resource_version.into();
        Ok(self.client.request(Method::Put, &path, Some(&object))?)
    }

    /// Reads an entry from the API server, and makes sure that the cache is no older.
    fn read_entry(&self, key: &str) -> Result<Option<Record>, KubernetesError> {
        let cached = self.cache.revision_of(key);
        let found = self.read(RecordKind::Entry, key)?;
        match &found {
            Some(record) => self.cache.wait_for_write(record.metadata.resource_version),
            None => self.cache.wait_for_removal(key, cached),
        }
        Ok(found)
    }

    fn try_compare_and_swap(
        &self,
        expected: Option<&Entry>,
        version: &EntryVersion,
    ) -> Result<WriteOutcome, KubernetesError> {
        let key = &version.key;
        let found = self.read_entry(key)?;
        if found.as_ref().map(Record::entry).transpose()?.as_ref() != expected {
            return Ok(WriteOutcome::Conflict);
        }
        let old_revision = expected.map(|entry| entry.revision);
        if found.is_none() && version.value.is_none() {
            return Ok(WriteOutcome::Committed(Revision::default()));
        }
        let response = self.write(version, found.as_ref())?;
        let was_deleted = response.is_not_found() && found.is_some();
        if response.is_conflict() || was_deleted {
            return match self.read_entry(key)? {
                // An earlier attempt has applied this write.
                Some(current) if current.version()? == *version => {
                    Ok(WriteOutcome::Committed(Revision(current.metadata.resource_version)))
                }
                _ if response.is_repeated => Err(KubernetesError::Contention(key.clone())),
                _ => Ok(WriteOutcome::Conflict),
            };
        }
        if version.value.is_none() {
            response.check()?;
            self.cache.wait_for_removal(key, old_revision);
            // The response to a deletion has no revision.
            return Ok(WriteOutcome::Committed(old_revision.unwrap_or_default()));
        }
        let revision = response.parse::<Record>()?.metadata.resource_version;
        self.cache.wait_for_write(revision);
        Ok(WriteOutcome::Committed(Revision(revision)))
    }
}

impl KvStore for KubernetesStore {
    type Error = KubernetesError;

    fn get(&mut self, key: &str) -> Result<Option<Entry>, KubernetesError> {
        match self.cache.read(|entries| entries.get(key)) {
            Some(cached) => cached,
            None => self.read(RecordKind::Entry, key)?.as_ref().map(Record::entry).transpose(),
        }
    }

    fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, StoreRevision), KubernetesError> {
        let list = |entries: &Entries| (entries.list(prefix), entries.fingerprint(prefix));
        match self.cache.read(list) {
            Some(cached) => Ok(cached),
            None => Ok(list(&Entries::new(self.client.scan(&self.url.selection(RecordKind::Entry))?))),
        }
    }

    fn compare_and_swap(
        &mut self,
        key: &str,
        expected: Option<&Entry>,
        new_value: Option<&[u8]>,
    ) -> Result<WriteOutcome, KubernetesError> {
        validate_entry(key, new_value.unwrap_or_default())?;
        let value = new_value.map(Into::into);
        let version = EntryVersion { key: key.into(), revision: Revision::default(), writer: random_bytes()?, value };
        let outcome = self.try_compare_and_swap(expected, &version);
        if outcome.is_err() {
            // The caller reads again to learn the outcome.
            self.cache.discard();
        }
        outcome
    }

    fn has_costly_entries(&self) -> bool {
        true
    }

    fn wait(
        &mut self,
        prefix: &str,
        revision: StoreRevision,
        timeout: Duration,
    ) -> Result<StoreRevision, KubernetesError> {
        self.cache.start(&self.client, self.url.selection(RecordKind::Entry))?;
        Ok(self.cache.wait_for_change(prefix, revision, timeout)?)
    }
}
