//! The Kubernetes back end of the store: custom resources of the kind `StoreRecord`, in one namespace.
//!
//! A claim is the creation of an object whose name follows from the store, the workload and the generation. The API
//! server creates each name once, and the resource's schema forbids a change of a claim. An entry changes only with the
//! `resourceVersion` that was read.
//!
//! Invariants:
//! - Mutual exclusion never relies on a Lease or a clock.
//! - No cache decides which claim is the newest. The server's cache only suggests one, which reads by name confirm.
//! - Claims are deleted oldest first. Only the garbage collection of a deleted set has no order.
//! - A request without a response has an *unknown* outcome. The stored claim decides the winner.
//!
//! Source: Kubernetes, "Kubernetes API Concepts": resource versions, dry-run, efficient detection of changes.

mod cache;
mod client;
mod kv;
mod record;
#[cfg(test)]
mod tests;
mod transport;
mod url;

pub use client::{ApiClient, ApiError, ApiResponse, Method, ObjectList, WatchEvent};
#[doc(hidden)]
pub use record::fuzz_record;
pub use url::KubernetesUrl;

use cache::EntryCache;
use pollux_arbiter::kv::EntryError;
use pollux_arbiter::{Arbiter, ArbiterId, Claim, ClaimError, Decision, decide, decode, encode, has_predecessor};
use pollux_types::{Generation, Hint};
use record::{Record, RecordKind};
use std::sync::Arc;

/// A failed operation on the store. Its outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum KubernetesError {
    #[error(transparent)]
    Api(#[from] ApiError),
    /// An object does not have the content that its name and its labels promise.
    #[error("the StoreRecord {name} is damaged: {reason}")]
    Damaged { name: String, reason: ClaimError },
    /// An object has a format that this version does not know.
    #[error("cannot read the StoreRecord {name}: it has the format {header:?}, from another version of Pollux")]
    OtherVersion { name: String, header: String },
    /// Another client has changed an object, and an earlier attempt of this write may have come first.
    #[error("cannot tell whether the write of {0} was applied")]
    Contention(String),
    #[error(transparent)]
    Entry(#[from] EntryError),
    /// The system has no random numbers.
    #[error("cannot create the ID of a write: {0}")]
    Random(#[from] std::io::Error),
}

impl Hint for KubernetesError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::OtherVersion { .. } => Some("upgrade Pollux".into()),
            _ => None,
        }
    }
}

/// A client of the store. Clones share their connections and their cache.
#[derive(Clone, Debug)]
pub struct KubernetesStore {
    url: Arc<KubernetesUrl>,
    client: ApiClient,
    cache: Arc<EntryCache>,
}

fn claim_key(vm: &str, generation: Generation) -> String {
    format!("{vm}/{generation}")
}

fn parse_claim(record: &Record) -> Result<Claim, KubernetesError> {
    let claim = decode(&record.bytes()?).map_err(|reason| record.unreadable_error(reason))?;
    if claim_key(&claim.vm, claim.generation) != record.key || claim.generation > pollux_arbiter::MAX_GENERATION {
        return Err(record.unreadable_error(ClaimError::Malformed("claim does not match its key")));
    }
    Ok(claim)
}

fn is_claim_of(record: &Record, vm: &str) -> bool {
    record.key.split_once('/').is_some_and(|(name, _)| name == vm)
}

fn newest_claim<'a>(records: &'a [Record], vm: &str) -> Option<&'a Record> {
    // A longer number is a larger one.
    records.iter().filter(|record| is_claim_of(record, vm)).max_by_key(|record| (record.key.len(), &record.key))
}

impl KubernetesStore {
    /// Opens the store without a request. It needs no initialization, because its ID follows from its name.
    ///
    /// Fails with `Api` if `ca.crt` in the directory of the credentials cannot be read or has no certificate.
    pub fn open(url: &KubernetesUrl) -> Result<Self, KubernetesError> {
        let client = ApiClient::new(&url.server, &url.credentials)?;
        Ok(Self { url: Arc::new(url.clone()), client, cache: Arc::default() })
    }

    /// Deletes the claims of `vm` on the generations before `end`, oldest first, and returns their number.
    pub(crate) fn remove_claims(&mut self, vm: &str, end: Generation) -> Result<usize, KubernetesError> {
        let generation_of = |record: &Record| record.key.rsplit('/').next()?.parse().ok().map(Generation);
        let mut claims = self.claim_records(vm)?;
        claims.retain(|record| generation_of(record).is_none_or(|generation| generation < end));
        claims.sort_by_key(generation_of);
        for record in &claims {
            self.client.request(Method::Delete, &self.url.object_path(&record.metadata.name), None)?.check()?;
        }
        Ok(claims.len())
    }

    fn claim_records(&self, vm: &str) -> Result<Vec<Record>, KubernetesError> {
        let mut records = self.client.scan::<Record>(&self.url.selection(RecordKind::Claim))?.items;
        records.retain(|record| is_claim_of(record, vm));
        Ok(records)
    }

    /// Returns the newest claim, given the one that was the newest at some earlier time. Returns `None` if that one has
    /// been deleted since, or is damaged.
    fn follow_claims(&mut self, earlier: &Record) -> Result<Option<Claim>, KubernetesError> {
        let Ok(mut newest) = parse_claim(earlier) else { return Ok(None) };
        while let Some(next) = self.get_claim(&newest.vm, newest.generation.next())? {
            newest = next;
        }
        // While `earlier` exists, no later claim has been deleted, so the missing one had not been created yet. A
        // suspended replica can create a deleted claim again, but not with the same UID.
        let current = self.read(RecordKind::Claim, &earlier.key)?;
        let still_exists = current.is_some_and(|current| current.metadata.uid == earlier.metadata.uid);
        Ok(still_exists.then_some(newest))
    }

    fn read(&self, kind: RecordKind, key: &str) -> Result<Option<Record>, KubernetesError> {
        let path = self.url.object_path(&record::object_name(&self.url, kind, key));
        let Some(record) = self.client.get::<Record>(&path)? else { return Ok(None) };
        if record.key != key {
            return Err(record.unreadable_error(ClaimError::Malformed("key does not match the name")));
        }
        Ok(Some(record))
    }
}

impl Arbiter for KubernetesStore {
    type Error = KubernetesError;

    fn id(&self) -> ArbiterId {
        self.url.store_id()
    }

    fn record_claim(&mut self, requested: &Claim) -> Result<Decision, KubernetesError> {
        let Claim { vm, generation, .. } = requested;
        let previous = self.get_claim(vm, Generation(generation.0.saturating_sub(1)))?;
        if !has_predecessor(previous.as_ref(), requested) {
            return Ok(Decision::WrongStore);
        }
        let key = claim_key(vm, *generation);
        let object = record::new_object(&self.url, RecordKind::Claim, &key, &encode(requested));
        let response = self.client.request(Method::Post, &self.url.collection_path(), Some(&object))?;
        if !response.is_conflict() {
            response.check()?;
            return Ok(Decision::Won);
        }
        // This may be the requested claim, if the response to an earlier attempt was lost.
        match self.get_claim(vm, *generation)? {
            Some(existing) => Ok(decide(&existing, requested)),
            None => Err(KubernetesError::Contention(key)),
        }
    }

    fn latest_claim(&mut self, vm: &str) -> Result<Option<Claim>, KubernetesError> {
        // A takeover waits for this, and a current list can take time for each record of every set in the namespace.
        let cached = match self.client.list_cached::<Record>(&self.url.selection(RecordKind::Claim)) {
            Ok(list) => list.items,
            // A server that has just started refuses this until it has filled its cache.
            Err(ApiError::Refused { .. }) => Vec::new(),
            Err(error) => return Err(error.into()),
        };
        if let Some(earlier) = newest_claim(&cached, vm)
            && let Some(newest) = self.follow_claims(earlier)?
        {
            return Ok(Some(newest));
        }
        newest_claim(&self.claim_records(vm)?, vm).map(parse_claim).transpose()
    }

    fn get_claim(&mut self, vm: &str, generation: Generation) -> Result<Option<Claim>, KubernetesError> {
        self.read(RecordKind::Claim, &claim_key(vm, generation))?.as_ref().map(parse_claim).transpose()
    }

    fn probe(&mut self, vm: &str) -> Result<(), KubernetesError> {
        // An open connection would hide a certificate that has expired.
        self.client.close_connections()?;
        // A dry run passes authorization, admission, quotas and validation, and stores nothing.
        let object = record::new_object(&self.url, RecordKind::Claim, &claim_key(vm, Generation(0)), b"probe");
        let path = format!("{}?dryRun=All", self.url.collection_path());
        Ok(self.client.request(Method::Post, &path, Some(&object))?.check()?)
    }
}
