//! The etcd back end of the store. It stays available while a majority of etcd's members is running.
//!
//! To become primary for a generation (failover number), a replica creates that generation's key, its *claim*, in one
//! transaction. The transaction requires that the key does not exist, that the previous claim is unchanged, and that
//! the store ID record matches. This is the equivalent of the directory back end's `link(2)`.
//!
//! Invariants:
//! - Mutual exclusion never relies on etcd leases, which depend on clocks and can all expire at once after a leader
//!   stalls.
//! - A request without a response has an *unknown* outcome. The key is read again, and the stored claim decides the
//!   winner.
//! - A cluster that was restored from a backup may have lost claims, so responses with an unexpected cluster ID are
//!   rejected.
//!
//! Keys under the prefix: `arbiter` (the store ID record), `cluster` (the cluster ID at initialization),
//! `claims/WORKLOAD/GENERATION` and `entries/KEY`. Claims and entries have the same encoding as in the directory back
//! end.
//!
//! [`gateway`] handles member selection, timeouts and TLS, and [`kv`] the entries.

mod gateway;
mod kv;
mod relocation;
mod url;
mod versions;

pub use gateway::GatewayError;
pub use url::{EtcdUrl, ParseEtcdUrlError};

use crate::random::random_bytes;
use gateway::{Gateway, Header, KeyValue, Reply, Txn, encode_bytes};
use pollux_arbiter::kv::EntryError;
use pollux_arbiter::{
    Arbiter, ArbiterId, Claim, ClaimError, Decision, Epoch, MAX_GENERATION, Marker, MarkerState, decide, decode,
    decode_marker, encode, encode_marker, has_predecessor,
};
use pollux_types::{Generation, Hint};
use serde_json::{Value, json};
use std::time::Duration;

/// More than a jumbo frame, and less than TCP's initial window (RFC 6928), so that it needs one round trip.
const PADDING_BYTES: usize = 10_000;
/// A broken link may cost etcd its leader. The second attempt outlasts that election.
const PADDED_ATTEMPTS: u32 = 2;

/// A store in etcd. It implements primary election (`Arbiter`) and `KvStore`.
#[derive(Clone, Debug)]
pub struct EtcdStore {
    url: EtcdUrl,
    gateway: Gateway,
    id: ArbiterId,
    /// The epoch in the marker that was read last.
    epoch: Epoch,
    /// The ID of the etcd cluster in which the store was last initialized.
    cluster_id: u64,
    kv: kv::ClientState,
}

/// An error of the etcd back end.
#[derive(Debug, thiserror::Error)]
pub enum EtcdError {
    /// No member responded, or the client could not be configured.
    #[error("cannot reach the store etcd:{url}: {source}")]
    Unreachable { url: EtcdUrl, source: GatewayError },
    /// The store ID record is missing.
    #[error("store etcd:{0} is not initialized")]
    NotInitialized(EtcdUrl),
    /// The store's ID has changed since it was opened.
    #[error("store etcd:{url} was replaced: its ID is {found}, expected {expected}")]
    IdMismatch {
        url: EtcdUrl,
        /// The ID that is now stored.
        found: ArbiterId,
        /// The ID when the store was opened.
        expected: ArbiterId,
    },
    /// The etcd cluster is not the one in which the store was initialized.
    #[error("store etcd:{0} was restored into a new etcd cluster and may have lost primary election records")]
    Restored(EtcdUrl),
    /// The store has moved away, or is still moving here.
    #[error("store etcd:{url} {}", marker.state)]
    Inactive { url: EtcdUrl, marker: Box<Marker> },
    /// A key has an invalid value.
    #[error("key {key} in etcd:{url} is damaged ({reason}); workloads cannot run until it is repaired")]
    Damaged { url: EtcdUrl, key: String, reason: ClaimError },
    /// A value has a format that this version does not know.
    #[error("cannot read the key {key} in etcd:{url}: it has the format {header:?}, from another version of Pollux")]
    OtherVersion { url: EtcdUrl, key: String, header: String },
    /// The key or value to write is invalid.
    #[error(transparent)]
    Entry(#[from] EntryError),
    /// A concurrent update made the outcome of a write unknown.
    #[error("{key} in etcd:{url} was updated concurrently, so the outcome of the write is unknown")]
    ConcurrentUpdate {
        url: EtcdUrl,
        /// The entry's key, or the workload's name.
        key: String,
    },
    /// The host cannot supply random bytes.
    #[error("cannot read random bytes: {0}")]
    Random(#[from] std::io::Error),
}

impl Hint for EtcdError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::NotInitialized(url) => Some(format!(
                "if it is new, run `pollux cluster store init etcd:{url}` once; {}",
                crate::LOST_STORE_HINT
            )),
            Self::IdMismatch { .. } => Some(crate::LOST_STORE_HINT.into()),
            Self::Restored(url) => Some(format!("run `pollux cluster store move --force etcd:{url}`")),
            Self::OtherVersion { .. } => Some("upgrade Pollux on this host".into()),
            Self::ConcurrentUpdate { .. } => Some("read it again".into()),
            _ => None,
        }
    }
}

fn format_generation(generation: Generation) -> String {
    // Zero-padded, so that the last key in sort order is the newest claim.
    format!("{:020}", generation.0)
}

/// Returns the exclusive end of the range of keys that start with `prefix`.
fn range_end(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    // Keys are ASCII, so the increment cannot overflow.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}

fn get(key: &str) -> Value {
    json!({ "request_range": { "key": encode_bytes(key) } })
}

fn get_all(prefix: &str) -> Value {
    json!({ "request_range": { "key": encode_bytes(prefix), "range_end": encode_bytes(range_end(prefix)) } })
}

fn put(key: &str, value: &[u8]) -> Value {
    json!({ "request_put": { "key": encode_bytes(key), "value": encode_bytes(value) } })
}

/// Returns the conditions that `key` still has the state `read`. `None` means that the key does not exist.
fn unchanged_conditions(key: &str, read: Option<&KeyValue>) -> Vec<Value> {
    let Some(read) = read else {
        return vec![
            json!({ "key": encode_bytes(key), "target": "CREATE", "result": "EQUAL", "create_revision": "0" }),
        ];
    };
    // Also compare the value, because a restored cluster may reuse a revision number.
    vec![
        json!({ "key": encode_bytes(key), "target": "MOD", "result": "EQUAL", "mod_revision": read.mod_revision.to_string() }),
        has_value(key, &read.value),
    ]
}

fn has_value(key: &str, value: &[u8]) -> Value {
    json!({ "key": encode_bytes(key), "target": "VALUE", "result": "EQUAL", "value": encode_bytes(value) })
}

impl EtcdStore {
    /// Initializes the store and returns its ID. An existing store keeps its ID.
    ///
    /// On a restored cluster, this call is the operator's confirmation that no primary is still running whose claim was
    /// lost.
    ///
    /// Fails with `Random` if no ID can be generated, or as [`EtcdStore::open`] does. The call can be repeated.
    pub fn init(url: &EtcdUrl) -> Result<ArbiterId, EtcdError> {
        let id = ArbiterId(random_bytes()?);
        let store = Self::with_gateway(url, id)?;
        let id_key = store.key("arbiter");
        let cluster_key = store.key("cluster");
        let absent = unchanged_conditions(&id_key, None);
        let reply = store.gateway.txn(&absent, &[put(&id_key, &encode_marker(&Marker::new(id)))], &[]);
        let header = reply.map_err(|source| store.unreachable_error(source))?.response.header;
        let reply = store.gateway.txn(&[], &[put(&cluster_key, &header.cluster_id.to_be_bytes())], &[]);
        reply.map_err(|source| store.unreachable_error(source))?;
        Ok(Self::open(url)?.id)
    }

    /// Opens a store that [`EtcdStore::init`] has initialized.
    ///
    /// Fails with `Unreachable` if no member accepts the request or a TLS file cannot be loaded, with
    /// `NotInitialized`, `Damaged` or `OtherVersion` if the ID is missing or unreadable, and with `Restored` if the
    /// data was restored into another etcd cluster.
    pub fn open(url: &EtcdUrl) -> Result<Self, EtcdError> {
        let mut store = Self::with_gateway(url, ArbiterId::default())?;
        let id_key = store.key("arbiter");
        let cluster_key = store.key("cluster");
        let reply = store.gateway.txn(&[], &[get(&id_key), get(&cluster_key)], &[]);
        let Txn { header, results, .. } = reply.map_err(|source| store.unreachable_error(source))?.response;
        let marker = store.parse_marker(results.first())?;
        store.id = marker.id;
        store.epoch = marker.epoch;
        store.cluster_id = store.verify_cluster_id(header, results.get(1))?;
        Ok(store)
    }

    /// Returns whether a member has run for `duration`. A restore starts all of them again. If no member says when it has
    /// started, they count as old.
    pub(crate) fn has_run_for(&self, duration: Duration) -> bool {
        let mut has_young_member = false;
        for uptime in self.gateway.uptimes() {
            if uptime >= duration {
                return true;
            }
            has_young_member = true;
        }
        !has_young_member
    }

    /// Returns the responding cluster's ID if it matches the stored one.
    fn verify_cluster_id(&self, header: Header, found: Option<&Vec<KeyValue>>) -> Result<u64, EtcdError> {
        let cluster_record = found.and_then(|found| found.first());
        if cluster_record.is_none_or(|cluster_record| cluster_record.value != header.cluster_id.to_be_bytes()) {
            return Err(EtcdError::Restored(self.url.clone()));
        }
        Ok(header.cluster_id)
    }

    /// Accepts a changed cluster ID only if the operator has initialized the store again.
    fn check_cluster(&mut self, header: Header) -> Result<(), EtcdError> {
        if header.cluster_id != self.cluster_id {
            let cluster_key = self.key("cluster");
            let reply = self.gateway.txn(&[], &[get(&cluster_key)], &[]);
            let Txn { header, results, .. } = reply.map_err(|source| self.unreachable_error(source))?.response;
            self.cluster_id = self.verify_cluster_id(header, results.first())?;
        }
        Ok(())
    }

    pub(crate) fn set_background(&mut self) {
        self.gateway.is_background = true;
    }

    pub(crate) fn with_gateway(url: &EtcdUrl, id: ArbiterId) -> Result<Self, EtcdError> {
        let gateway = Gateway::new(url).map_err(|source| EtcdError::Unreachable { url: url.clone(), source })?;
        Ok(Self {
            url: url.clone(),
            gateway,
            id,
            epoch: Epoch::default(),
            cluster_id: 0,
            kv: kv::ClientState::default(),
        })
    }

    fn unreachable_error(&self, source: GatewayError) -> EtcdError {
        EtcdError::Unreachable { url: self.url.clone(), source }
    }

    fn conflict_error(&self, key: &str) -> EtcdError {
        EtcdError::ConcurrentUpdate { url: self.url.clone(), key: key.into() }
    }

    fn unreadable_error(&self, key: &str, reason: ClaimError) -> EtcdError {
        let url = self.url.clone();
        match reason {
            ClaimError::Version(header) => EtcdError::OtherVersion { url, key: key.into(), header },
            reason => EtcdError::Damaged { url, key: key.into(), reason },
        }
    }

    fn key(&self, name: &str) -> String {
        format!("{}/{name}", self.url.prefix)
    }

    fn parse_marker(&self, found: Option<&Vec<KeyValue>>) -> Result<Marker, EtcdError> {
        let id_record = found.and_then(|found| found.first());
        let id_record = id_record.ok_or_else(|| EtcdError::NotInitialized(self.url.clone()))?;
        decode_marker(&id_record.value).map_err(|reason| self.unreadable_error(&self.key("arbiter"), reason))
    }

    /// Runs `then` if `compare` holds, and `otherwise` if not. Fails if the store has another ID, or is not active.
    fn transact(
        &mut self,
        compare: Vec<Value>,
        then: Vec<Value>,
        otherwise: Vec<Value>,
    ) -> Result<Reply<Txn>, EtcdError> {
        let id_key = self.key("arbiter");
        let otherwise: Vec<_> = [get(&id_key)].into_iter().chain(otherwise).collect();
        let mut maybe_applied = false;
        loop {
            let active = Marker { epoch: self.epoch, ..Marker::new(self.id) };
            let mut conditions = compare.clone();
            conditions.push(has_value(&id_key, &encode_marker(&active)));
            let reply = self.gateway.txn(&conditions, &then, &otherwise);
            let mut reply = reply.map_err(|source| self.unreachable_error(source))?;
            self.check_cluster(reply.response.header)?;
            reply.maybe_applied |= maybe_applied;
            if reply.response.succeeded {
                return Ok(reply);
            }
            let marker = self.parse_marker(reply.response.results.first())?;
            if marker.id != self.id {
                return Err(EtcdError::IdMismatch { url: self.url.clone(), found: marker.id, expected: self.id });
            }
            if marker.state != MarkerState::Active {
                return Err(EtcdError::Inactive { url: self.url.clone(), marker: Box::new(marker) });
            }
            if marker == active {
                reply.response.results.remove(0);
                return Ok(reply);
            }
            // The store has come back to this location, or was restored.
            self.epoch = marker.epoch;
            maybe_applied = reply.maybe_applied;
        }
    }

    /// Runs `operations` atomically and returns their results.
    fn read(&mut self, operations: Vec<Value>) -> Result<(Header, Vec<Vec<KeyValue>>), EtcdError> {
        let Txn { header, succeeded, results, .. } = self.transact(Vec::new(), operations, Vec::new())?.response;
        // The only condition was the store ID, so a failure means that the ID changed and changed back.
        if succeeded { Ok((header, results)) } else { Err(self.conflict_error("arbiter")) }
    }

    fn claim_key(&self, vm: &str, generation: Generation) -> String {
        self.key(&format!("claims/{vm}/{}", format_generation(generation)))
    }

    fn parse_claim(&self, found: Option<&KeyValue>) -> Result<Option<Claim>, EtcdError> {
        let Some(found) = found else { return Ok(None) };
        let key = String::from_utf8_lossy(&found.key).into_owned();
        let claim = decode(&found.value).map_err(|reason| self.unreadable_error(&key, reason))?;
        if self.claim_key(&claim.vm, claim.generation) != key {
            return Err(self.unreadable_error(&key, ClaimError::Malformed("claim does not match its key")));
        }
        Ok(Some(claim))
    }

    /// Deletes the claims of `vm` on the generations before `end`, oldest first, and returns their number.
    pub(crate) fn remove_claims(&mut self, vm: &str, end: Generation) -> Result<usize, EtcdError> {
        let [first, end] = [Generation(0), end].map(|generation| encode_bytes(self.claim_key(vm, generation)));
        let range = json!({ "key": first, "range_end": end });
        let (_, found) =
            self.read(vec![json!({ "request_range": range }), json!({ "request_delete_range": range })])?;
        Ok(found.first().map_or(0, Vec::len))
    }
}

impl EtcdStore {
    /// Passes a write of `value` through etcd's log, without changing the store. Returns the results of `reads`.
    fn try_write(&mut self, vm: &str, value: &[u8], reads: Vec<Value>) -> Result<Vec<Vec<KeyValue>>, EtcdError> {
        // No revision is negative, so the condition fails. etcd still checks the permissions and the quota.
        let key = self.claim_key(vm, Generation(0));
        let never = json!({ "key": encode_bytes(&key), "target": "CREATE", "result": "LESS", "create_revision": "0" });
        Ok(self.transact(vec![never], vec![put(&key, value)], reads)?.response.results)
    }

    /// Performs the `reads` before a claim. They take seconds on a host whose link loses full frames, so that a sound
    /// host wins. Only a write shows that, because a member on the same host serves a read with small frames alone.
    fn read_after_full_frames(&mut self, vm: &str, reads: Vec<Value>) -> Result<Vec<Vec<KeyValue>>, EtcdError> {
        for _ in 0..PADDED_ATTEMPTS {
            if let Ok(found) = self.try_write(vm, &[0; PADDING_BYTES], reads.clone()) {
                return Ok(found);
            }
        }
        Ok(self.read(reads)?.1)
    }
}

impl Arbiter for EtcdStore {
    type Error = EtcdError;

    fn id(&self) -> ArbiterId {
        self.id
    }

    fn record_claim(&mut self, requested: &Claim) -> Result<Decision, EtcdError> {
        let key = self.claim_key(&requested.vm, requested.generation);
        let predecessor = requested.generation.0.checked_sub(1).map(Generation);
        let predecessor = self.claim_key(&requested.vm, predecessor.unwrap_or(MAX_GENERATION));
        let found = self.read_after_full_frames(&requested.vm, vec![get(&predecessor), get(&key)])?;
        let first = |index: usize| found.get(index).and_then(|found| found.first());
        if !has_predecessor(self.parse_claim(first(0))?.as_ref(), requested) {
            tracing::warn!(
                "etcd:{} lacks the claim that precedes generation {} of {}; the store was replaced, \
                 restored or emptied",
                self.url,
                requested.generation,
                requested.vm
            );
            return Ok(Decision::WrongStore);
        }
        if let Some(existing) = self.parse_claim(first(1))? {
            return Ok(decide(&existing, requested));
        }
        let mut conditions = unchanged_conditions(&key, None);
        conditions.extend(unchanged_conditions(&predecessor, first(0)));
        match self.transact(conditions, vec![put(&key, &encode(requested))], vec![get(&key)]) {
            Ok(Reply { response: Txn { succeeded: true, .. }, .. }) => Ok(Decision::Won),
            Ok(Reply { response, .. }) => match self.parse_claim(response.results.first().and_then(|f| f.first()))? {
                // This may be the requested claim, if a member applied it and its response was lost.
                Some(existing) => Ok(decide(&existing, requested)),
                None => Err(self.conflict_error(&requested.vm)),
            },
            // The transaction may have been applied despite the error, so read the claim back.
            Err(error) => match self.get_claim(&requested.vm, requested.generation) {
                Ok(Some(existing)) => Ok(decide(&existing, requested)),
                _ => Err(error),
            },
        }
    }

    fn latest_claim(&mut self, vm: &str) -> Result<Option<Claim>, EtcdError> {
        let claims_prefix = self.key(&format!("claims/{vm}/"));
        let newest = json!({ "request_range": {
            "key": encode_bytes(&claims_prefix), "range_end": encode_bytes(range_end(&claims_prefix)),
            "sort_order": "DESCEND", "sort_target": "KEY", "limit": "1",
        } });
        let (_, found) = self.read(vec![newest])?;
        let newest = self.parse_claim(found.first().and_then(|found| found.first()))?;
        match &newest {
            Some(claim) if claim.generation > MAX_GENERATION => {
                let key = self.claim_key(vm, claim.generation);
                Err(self.unreadable_error(&key, ClaimError::Malformed("generation is out of range")))
            }
            _ => Ok(newest),
        }
    }

    fn get_claim(&mut self, vm: &str, generation: Generation) -> Result<Option<Claim>, EtcdError> {
        let (_, found) = self.read(vec![get(&self.claim_key(vm, generation))])?;
        self.parse_claim(found.first().and_then(|found| found.first()))
    }

    fn probe(&mut self, vm: &str) -> Result<(), EtcdError> {
        // An open connection would hide a certificate that has expired.
        self.gateway.close_connections();
        self.try_write(vm, b"probe", Vec::new()).map(drop)
    }
}

#[cfg(test)]
mod tests;
