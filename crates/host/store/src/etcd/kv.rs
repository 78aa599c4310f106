//! The entries of the etcd back end.
//!
//! Invariant: an idle cluster creates no revision. [`KvStore::compact`] discards the history that changes leave.

use super::gateway::{KeyValue, Reply, Txn, encode_bytes};
use super::{EtcdError, EtcdStore, get, get_all, put, range_end, unchanged_conditions};
use crate::random::random_bytes;
use pollux_arbiter::ClaimError;
use pollux_arbiter::kv::{
    Entry, EntryVersion, KvStore, Revision, StoreHealth, StoreRevision, WriteOutcome, validate_entry,
};
use pollux_types::Hint;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// What a client remembers between requests.
#[derive(Clone, Debug, Default)]
pub(super) struct ClientState {
    /// The last listing of each prefix, so that the next one transfers only what has changed.
    listings: BTreeMap<String, Listing>,
    /// The revision at the last call of `compact`.
    compaction_revision: Option<u64>,
    quota_bytes: Option<u64>,
}

#[derive(Clone, Debug, Default)]
struct Listing {
    revision: u64,
    /// Each key's revision, and its entry unless that is damaged.
    keys: BTreeMap<Vec<u8>, (u64, Option<Entry>)>,
}

impl EtcdStore {
    pub(super) fn parse_entry(&self, found: &KeyValue) -> Result<(Entry, EntryVersion), EtcdError> {
        let key = String::from_utf8_lossy(&found.key).into_owned();
        let version = EntryVersion::decode(&found.value).map_err(|reason| self.unreadable_error(&key, reason))?;
        let entry = version.entry().filter(|entry| self.key(&format!("entries/{}", entry.key)) == key);
        let entry =
            entry.ok_or_else(|| self.unreadable_error(&key, ClaimError::Malformed("entry does not match its key")))?;
        Ok((Entry { revision: Revision(found.mod_revision), ..entry }, version))
    }

    /// Updates `listing` with the keys that have changed. Returns false if the result is incomplete, because keys were
    /// deleted or the store was rolled back.
    fn update_listing(&mut self, prefix: &str, listing: &mut Listing) -> Result<bool, EtcdError> {
        let range = |option: &str, value: Value| {
            let mut range = get_all(prefix);
            range["request_range"][option] = value;
            range
        };
        // The newest key that is known must come back too. After a rollback it does not, or has another value.
        let newest = listing.keys.iter().max_by_key(|(_, (revision, _))| *revision);
        let newest = newest.map(|(key, known)| (key.clone(), known.clone()));
        let since = newest.as_ref().map_or(0, |(_, (revision, _))| *revision);
        let operations = vec![range("min_mod_revision", since.to_string().into()), range("count_only", true.into())];
        let Txn { header, succeeded, results, counts } = self.transact(Vec::new(), operations, Vec::new())?.response;
        let (true, Some(changed), Some(count)) = (succeeded, results.first(), counts.get(1)) else {
            return Err(self.conflict_error("arbiter"));
        };
        let mut is_continuous = newest.is_none();
        for found in changed {
            // One damaged entry must not hide the others.
            let entry = self
                .parse_entry(found)
                .inspect_err(|error| tracing::warn!(error = %error.to_line(), "skipping an entry"));
            let current = (found.mod_revision, entry.ok().map(|(entry, _)| entry));
            is_continuous |= newest.as_ref().is_some_and(|(key, known)| {
                *key == found.key && (current == *known || found.mod_revision > listing.revision)
            });
            listing.keys.insert(found.key.clone(), current);
        }
        let previous_revision = std::mem::replace(&mut listing.revision, header.revision);
        Ok(is_continuous && header.revision >= previous_revision && listing.keys.len() as u64 == *count)
    }
}

impl KvStore for EtcdStore {
    type Error = EtcdError;

    fn get(&mut self, key: &str) -> Result<Option<Entry>, EtcdError> {
        let (_, found) = self.read(vec![get(&self.key(&format!("entries/{key}")))])?;
        let found = found.first().and_then(|found| found.first());
        found.map(|found| Ok(self.parse_entry(found)?.0)).transpose()
    }

    fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, StoreRevision), EtcdError> {
        // An error discards the listing, because the store may be restored before it responds again.
        let full_prefix = self.key(&format!("entries/{prefix}"));
        let cached = self.kv.listings.remove(prefix);
        let mut listing = cached.unwrap_or_default();
        if !self.update_listing(&full_prefix, &mut listing)? {
            listing = Listing::default();
            self.update_listing(&full_prefix, &mut listing)?;
        }
        let entries = listing.keys.values().filter_map(|(_, entry)| entry.clone()).collect();
        let revision = StoreRevision(listing.revision);
        self.kv.listings.insert(prefix.into(), listing);
        Ok((entries, revision))
    }

    fn compare_and_swap(
        &mut self,
        key: &str,
        expected: Option<&Entry>,
        new_value: Option<&[u8]>,
    ) -> Result<WriteOutcome, EtcdError> {
        validate_entry(key, new_value.unwrap_or_default())?;
        let writer = random_bytes()?;
        let full_key = self.key(&format!("entries/{key}"));
        let (_, found) = self.read(vec![get(&full_key)])?;
        let found = found.first().and_then(|found| found.first());
        if found.map(|found| Ok::<_, EtcdError>(self.parse_entry(found)?.0)).transpose()?.as_ref() != expected {
            return Ok(WriteOutcome::Conflict);
        }
        let value = new_value.map(Into::into);
        let version = EntryVersion { key: key.into(), revision: Revision::default(), writer, value };
        let write = match new_value {
            Some(_) => put(&full_key, &version.encode()),
            None => json!({ "request_delete_range": { "key": encode_bytes(&full_key) } }),
        };
        let Reply { response, maybe_applied } =
            self.transact(unchanged_conditions(&full_key, found), vec![write], vec![get(&full_key)])?;
        if response.succeeded {
            return Ok(WriteOutcome::Committed(Revision(response.header.revision)));
        }
        let current = response.results.first().and_then(|found| found.first());
        match current.map(|current| self.parse_entry(current)).transpose()? {
            // A member applied this write, and its response was lost.
            Some((entry, current)) if current == version => Ok(WriteOutcome::Committed(entry.revision)),
            _ if maybe_applied => Err(self.conflict_error(key)),
            _ => Ok(WriteOutcome::Conflict),
        }
    }

    fn wait(&mut self, prefix: &str, revision: StoreRevision, timeout: Duration) -> Result<StoreRevision, EtcdError> {
        let prefix = self.key(&format!("entries/{prefix}"));
        let range = (prefix.as_bytes(), &range_end(&prefix)[..]);
        self.gateway
            .wait(range, revision.0, timeout)
            .map(StoreRevision)
            .map_err(|source| self.unreachable_error(source))
    }

    /// Compacts to the revision of the previous call, so that other clients of etcd keep that much history.
    fn compact(&mut self) -> Result<(), EtcdError> {
        let revision = self.read(Vec::new())?.0.revision;
        let Some(previous) = self.kv.compaction_revision.replace(revision).filter(|previous| *previous <= revision)
        else {
            return Ok(());
        };
        match self.gateway.call::<Value>("kv/compaction", &json!({ "revision": previous.to_string() }), false) {
            Err(source) if !source.to_string().contains("has been compacted") => Err(self.unreachable_error(source)),
            _ => Ok(()),
        }
    }

    fn health(&mut self) -> StoreHealth {
        let statuses = self.gateway.statuses();
        let responding = || statuses.iter().filter_map(|(_, status)| status.as_ref());
        let alarm = responding().flat_map(|status| &status.errors).find(|error| error.contains("alarm:"));
        let fault = match alarm {
            Some(alarm) if alarm.contains("NOSPACE") => {
                Some("etcd has reached its space quota, and refuses writes".into())
            }
            Some(alarm) => Some(format!("etcd has raised an alarm: {}", alarm.trim())),
            None => None,
        };
        let reported_quota = responding().map(|status| status.quota_bytes).find(|bytes| *bytes > 0);
        let from_metrics = || self.gateway.quota_bytes(statuses.iter().position(|(_, status)| status.is_some())?);
        self.kv.quota_bytes = reported_quota.or(self.kv.quota_bytes).or_else(from_metrics);
        let usage = responding().map(|status| status.db_bytes).max().zip(self.kv.quota_bytes);
        // A member without a leader is cut off from the majority.
        let has_leader = |errors: &[String]| errors.iter().all(|error| !error.contains("no leader"));
        let members = statuses.iter().map(|(endpoint, status)| {
            (endpoint.clone(), status.as_ref().is_some_and(|status| has_leader(&status.errors)))
        });
        StoreHealth { members: members.collect(), fault, usage }
    }
}
