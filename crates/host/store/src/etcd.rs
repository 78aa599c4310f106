//! An etcd as arbiter and registry: a cluster of its own that goes on while most of its members do.
//!
//! A claim is one transaction that makes the generation's key if there is none, if the claim before it is the one that was
//! read, and if the arbiter's marker is. That is the folder's `link(2)`, decided by etcd's consensus.
//!
//! Invariant: no exclusion by lease. A lease ends by clocks, and a leader that was stuck ends them all at once; here one
//! only clears away what somebody said long ago. And a question without an answer is *unknown*: the key is read again, and
//! whose claim stands there has won. An etcd that was restored from a copy may have forgotten who has won: every answer
//! says which cluster has given it, and one of another cluster is none.
//!
//! Keys, under the prefix: `arbiter` (the marker), `cluster` (the etcd in which it was made), `claims/VM/GENERATION`,
//! `entries/KEY`, `beats/WHO`. Claims and entries are the same bytes as a folder's files.
//!
//! Not here: members, time limits, TLS ([`gateway`]).

mod gateway;
mod place;
mod versions;

pub use gateway::GatewayError;
pub use place::{EtcdPlace, EtcdPlaceError};

use crate::random::random_bytes;
use gateway::{Gateway, Header, KeyValue, Told, Txn, text};
use pollux_arbiter::registry::{
    Change, Entry, EntryError, Mark, Registry, Revision, Version, validate_entry,
};
use pollux_arbiter::{
    Arbiter, ArbiterId, Claim, ClaimError, Decision, GENERATION_MAX, decide, decode, decode_marker, encode,
    encode_marker, follows, validate_name,
};
use pollux_types::Generation;
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// How long etcd keeps what somebody said last.
const BEAT_KEPT: Duration = Duration::from_secs(600);

/// An etcd that holds an arbiter.
#[derive(Clone, Debug)]
pub struct EtcdArbiter {
    place: EtcdPlace,
    gateway: Gateway,
    id: ArbiterId,
    /// The etcd in which it was made, or in which a person has said that it lives on.
    cluster: u64,
    /// What clears beats away, and since when there is one.
    lease: Option<(u64, Instant)>,
}

/// Why nothing is known of an etcd's claims or entries.
#[derive(Debug, thiserror::Error)]
pub enum EtcdError {
    /// No member has answered, or none could be asked.
    #[error("cannot reach the arbiter etcd:{place}: {source}")]
    Reach {
        /// The etcd.
        place: EtcdPlace,
        /// What each member did.
        source: GatewayError,
    },
    /// It is no arbiter.
    #[error(
        "etcd:{0} is no arbiter: it has no marker. If it is new, run \"pollux cluster store init etcd:{0}\", once"
    )]
    NoMarker(EtcdPlace),
    /// It has become another one.
    #[error("etcd:{place} is no longer the arbiter that it was: its marker says {found}, not {wanted}")]
    AnotherArbiter {
        /// The etcd.
        place: EtcdPlace,
        /// What the marker says.
        found: ArbiterId,
        /// What it said.
        wanted: ArbiterId,
    },
    /// The store lives in another cluster than the one that it was made in.
    #[error(
        "etcd:{0} was restored from a copy into a new cluster, and may not know who runs what. Stop every VM that uses it (`pollux cluster store show` names the holders it knows), then run \"pollux cluster store init etcd:{0}\""
    )]
    Restored(EtcdPlace),
    /// A key holds something else than Pollux writes.
    #[error("the key {key} in etcd:{place} is damaged ({what}); nothing will run while it is")]
    Damaged {
        /// The etcd.
        place: EtcdPlace,
        /// The key.
        key: String,
        /// What is wrong.
        what: ClaimError,
    },
    /// What is to be written will not do.
    #[error(transparent)]
    Entry(#[from] EntryError),
    /// Others were at it at the same time.
    #[error(
        "{key} in etcd:{place} was changed while it was written; whether it was is not known: read it again"
    )]
    Overtaken {
        /// The etcd.
        place: EtcdPlace,
        /// The entry, or the VM.
        key: String,
    },
    /// The host gives no random bytes.
    #[error("cannot get random bytes: {0}")]
    Random(#[from] std::io::Error),
}

fn generation_name(generation: Generation) -> String {
    // As long as every other one, so that the last key is the newest claim.
    format!("{:020}", generation.0)
}

/// What a range of all keys that begin like this ends with.
fn end_of(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    // No key has a last byte of 255: they are ASCII.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}

fn get(key: &str) -> Value {
    json!({ "request_range": { "key": text(key) } })
}

fn get_all(prefix: &str) -> Value {
    json!({ "request_range": { "key": text(prefix), "range_end": text(end_of(prefix)) } })
}

fn put(key: &str, value: &[u8]) -> Value {
    json!({ "request_put": { "key": text(key), "value": text(value) } })
}

fn delete_all(prefix: &str) -> Value {
    json!({ "request_delete_range": { "key": text(prefix), "range_end": text(end_of(prefix)) } })
}

/// A condition: `key` is as it was read, `None`: not there.
fn unchanged(key: &str, read: Option<&KeyValue>) -> Vec<Value> {
    let Some(read) = read else {
        return vec![
            json!({ "key": text(key), "target": "CREATE", "result": "EQUAL", "create_revision": "0" }),
        ];
    };
    // By its value, too: a store that was restored may count the same revision again.
    vec![
        json!({ "key": text(key), "target": "MOD", "result": "EQUAL", "mod_revision": read.mod_revision.to_string() }),
        json!({ "key": text(key), "target": "VALUE", "result": "EQUAL", "value": text(&read.value) }),
    ]
}

impl EtcdArbiter {
    /// Makes an arbiter there, once; one that is one already stays the one that it is. A person who calls this on an
    /// etcd that was restored says that no VM runs of which it does not know.
    pub fn init(place: &EtcdPlace) -> Result<ArbiterId, EtcdError> {
        let id = ArbiterId(random_bytes()?);
        let mut new = Self::reach(place, id)?;
        let (marker, cluster) = (new.key("arbiter"), new.key("cluster"));
        let absent = unchanged(&marker, None);
        let told = new.gateway.txn(&absent, &[put(&marker, &encode_marker(id))], &[]);
        let header = told.map_err(|source| new.unreached(source))?.answer.header;
        let told = new.gateway.txn(&[], &[put(&cluster, &header.cluster_id.to_be_bytes())], &[]);
        told.map_err(|source| new.unreached(source))?;
        Ok(Self::open(place)?.id)
    }

    /// Uses what [`EtcdArbiter::init`] has made an arbiter.
    pub fn open(place: &EtcdPlace) -> Result<Self, EtcdError> {
        let mut arbiter = Self::reach(place, ArbiterId::default())?;
        let (marker, cluster) = (arbiter.key("arbiter"), arbiter.key("cluster"));
        let told = arbiter.gateway.txn(&[], &[get(&marker), get(&cluster)], &[]);
        let Txn { header, found, .. } = told.map_err(|source| arbiter.unreached(source))?.answer;
        arbiter.id = arbiter.marker_in(found.first())?;
        arbiter.cluster = arbiter.cluster_in(header, found.get(1))?;
        Ok(arbiter)
    }

    /// Which etcd answers, if it is the one in which the arbiter lives.
    fn cluster_in(&self, header: Header, found: Option<&Vec<KeyValue>>) -> Result<u64, EtcdError> {
        let cluster = found.and_then(|found| found.first());
        if cluster.is_none_or(|cluster| cluster.value != header.cluster_id.to_be_bytes()) {
            return Err(EtcdError::Restored(self.place.clone()));
        }
        Ok(header.cluster_id)
    }

    /// What another etcd says than the one that was opened counts only if a person has said so since.
    fn check_cluster(&mut self, header: Header) -> Result<(), EtcdError> {
        if header.cluster_id != self.cluster {
            let cluster = self.key("cluster");
            let told = self.gateway.txn(&[], &[get(&cluster)], &[]);
            let Txn { header, found, .. } = told.map_err(|source| self.unreached(source))?.answer;
            self.cluster = self.cluster_in(header, found.first())?;
        }
        Ok(())
    }

    fn reach(place: &EtcdPlace, id: ArbiterId) -> Result<Self, EtcdError> {
        let gateway =
            Gateway::new(place).map_err(|source| EtcdError::Reach { place: place.clone(), source })?;
        Ok(Self { place: place.clone(), gateway, id, cluster: 0, lease: None })
    }

    fn unreached(&self, source: GatewayError) -> EtcdError {
        EtcdError::Reach { place: self.place.clone(), source }
    }

    fn overtaken(&self, key: &str) -> EtcdError {
        EtcdError::Overtaken { place: self.place.clone(), key: key.into() }
    }

    fn damaged(&self, key: &str, what: ClaimError) -> EtcdError {
        EtcdError::Damaged { place: self.place.clone(), key: key.into(), what }
    }

    fn key(&self, name: &str) -> String {
        format!("{}/{name}", self.place.prefix)
    }

    fn marker_in(&self, found: Option<&Vec<KeyValue>>) -> Result<ArbiterId, EtcdError> {
        let marker = found.and_then(|found| found.first());
        let marker = marker.ok_or_else(|| EtcdError::NoMarker(self.place.clone()))?;
        decode_marker(&marker.value).map_err(|what| self.damaged(&self.key("arbiter"), what))
    }

    /// Does `then` where `compare` holds and the marker is this arbiter's, and reads `otherwise` where not.
    fn ask(
        &mut self,
        compare: Vec<Value>,
        then: Vec<Value>,
        otherwise: Vec<Value>,
    ) -> Result<Told<Txn>, EtcdError> {
        crate::fault::strike().map_err(|error| self.unreached(GatewayError::Silent(error.to_string())))?;
        let marker = self.key("arbiter");
        let mut conditions = compare;
        conditions.push(json!({
            "key": text(&marker), "target": "VALUE", "result": "EQUAL", "value": text(encode_marker(self.id))
        }));
        let otherwise: Vec<_> = [get(&marker)].into_iter().chain(otherwise).collect();
        let told = self.gateway.txn(&conditions, &then, &otherwise);
        let mut told = told.map_err(|source| self.unreached(source))?;
        self.check_cluster(told.answer.header)?;
        if !told.answer.succeeded {
            let found = self.marker_in(told.answer.found.first())?;
            if found != self.id {
                let (place, wanted) = (self.place.clone(), self.id);
                return Err(EtcdError::AnotherArbiter { place, found, wanted });
            }
            told.answer.found.remove(0);
        }
        Ok(told)
    }

    /// Reads several things at one instant.
    fn read(&mut self, what: Vec<Value>) -> Result<(Header, Vec<Vec<KeyValue>>), EtcdError> {
        let Txn { header, succeeded, found } = self.ask(Vec::new(), what, Vec::new())?.answer;
        // Nothing but the marker was compared: it came back between the two halves of the answer.
        if succeeded { Ok((header, found)) } else { Err(self.overtaken("arbiter")) }
    }

    fn claim_key(&self, vm: &str, generation: Generation) -> String {
        self.key(&format!("claims/{vm}/{}", generation_name(generation)))
    }

    fn claim_in(&self, found: Option<&KeyValue>) -> Result<Option<Claim>, EtcdError> {
        let Some(found) = found else { return Ok(None) };
        let key = String::from_utf8_lossy(&found.key).into_owned();
        let claim = decode(&found.value).map_err(|what| self.damaged(&key, what))?;
        if self.claim_key(&claim.vm, claim.generation) != key {
            return Err(self.damaged(&key, ClaimError::NotAClaim("it is another one's")));
        }
        Ok(Some(claim))
    }

    /// Forgets every generation of `vm`. Only for a VM that runs nowhere: the caller asks a person first.
    pub fn forget(&mut self, vm: &str) -> Result<usize, EtcdError> {
        let claims = self.key(&format!("claims/{vm}/"));
        let (_, found) = self.read(vec![get_all(&claims), delete_all(&claims)])?;
        Ok(found.first().map_or(0, Vec::len))
    }

    fn entry_in(&self, found: &KeyValue) -> Result<(Entry, Version), EtcdError> {
        let key = String::from_utf8_lossy(&found.key).into_owned();
        let version = Version::decode(&found.value).map_err(|what| self.damaged(&key, what))?;
        let entry = version.entry().filter(|entry| self.key(&format!("entries/{}", entry.key)) == key);
        let entry = entry.ok_or_else(|| self.damaged(&key, ClaimError::NotAClaim("it is another one's")))?;
        Ok((Entry { revision: Revision(found.mod_revision), ..entry }, version))
    }

    fn grant(&mut self) -> Result<u64, EtcdError> {
        #[derive(Deserialize)]
        struct Lease {
            #[serde(rename = "ID")]
            id: String,
        }
        let usable = self.lease.filter(|(_, since)| since.elapsed() < BEAT_KEPT / 2);
        if let Some((lease, _)) = usable {
            return Ok(lease);
        }
        let question = json!({ "TTL": BEAT_KEPT.as_secs().to_string() });
        let told = self.gateway.ask::<Lease>("lease/grant", &question);
        let lease = told.map_err(|source| self.unreached(source))?.answer;
        let nonsense = |_| self.unreached(GatewayError::Silent("it grants a lease without a number".into()));
        let lease = lease.id.parse().map_err(nonsense)?;
        self.lease = Some((lease, Instant::now()));
        Ok(lease)
    }
}

impl Arbiter for EtcdArbiter {
    type Error = EtcdError;

    fn id(&self) -> ArbiterId {
        self.id
    }

    fn claim(&mut self, wanted: &Claim) -> Result<Decision, EtcdError> {
        let key = self.claim_key(&wanted.vm, wanted.generation);
        let before = wanted.generation.0.checked_sub(1).map(Generation);
        let before = self.claim_key(&wanted.vm, before.unwrap_or(GENERATION_MAX));
        let (_, found) = self.read(vec![get(&before), get(&key)])?;
        let first = |at: usize| found.get(at).and_then(|found| found.first());
        if !follows(self.claim_in(first(0))?.as_ref(), wanted) {
            tracing::warn!(
                "etcd:{} does not hold the claim that generation {} of {} stands on: it is another one, or an old copy, or was emptied",
                self.place,
                wanted.generation,
                wanted.vm
            );
            return Ok(Decision::Elsewhere);
        }
        if let Some(standing) = self.claim_in(first(1))? {
            return Ok(decide(&standing, wanted));
        }
        let mut conditions = unchanged(&key, None);
        conditions.extend(unchanged(&before, first(0)));
        match self.ask(conditions, vec![put(&key, &encode(wanted))], vec![get(&key)]) {
            Ok(Told { answer: Txn { succeeded: true, .. }, .. }) => Ok(Decision::Won),
            Ok(Told { answer, .. }) => match self.claim_in(answer.found.first().and_then(|f| f.first()))? {
                // Perhaps this very claim: a member may have made it and not said so.
                Some(standing) => Ok(decide(&standing, wanted)),
                None => Err(self.overtaken(&wanted.vm)),
            },
            // It may have been made all the same: then it stands there.
            Err(error) => match self.standing(&wanted.vm, wanted.generation) {
                Ok(Some(standing)) => Ok(decide(&standing, wanted)),
                _ => Err(error),
            },
        }
    }

    fn newest(&mut self, vm: &str) -> Result<Option<Claim>, EtcdError> {
        let claims = self.key(&format!("claims/{vm}/"));
        let newest = json!({ "request_range": {
            "key": text(&claims), "range_end": text(end_of(&claims)),
            "sort_order": "DESCEND", "sort_target": "KEY", "limit": "1",
        } });
        let (_, found) = self.read(vec![newest])?;
        let newest = self.claim_in(found.first().and_then(|found| found.first()))?;
        match &newest {
            Some(claim) if claim.generation > GENERATION_MAX => {
                let key = self.claim_key(vm, claim.generation);
                Err(self.damaged(&key, ClaimError::NotAClaim("no VM has come to that generation")))
            }
            _ => Ok(newest),
        }
    }

    fn standing(&mut self, vm: &str, generation: Generation) -> Result<Option<Claim>, EtcdError> {
        let (_, found) = self.read(vec![get(&self.claim_key(vm, generation))])?;
        self.claim_in(found.first().and_then(|found| found.first()))
    }
}

impl Registry for EtcdArbiter {
    type Error = EtcdError;

    fn get(&mut self, key: &str) -> Result<Option<Entry>, EtcdError> {
        let (_, found) = self.read(vec![get(&self.key(&format!("entries/{key}")))])?;
        let found = found.first().and_then(|found| found.first());
        found.map(|found| Ok(self.entry_in(found)?.0)).transpose()
    }

    fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, Mark), EtcdError> {
        let (header, found) = self.read(vec![get_all(&self.key(&format!("entries/{prefix}")))])?;
        let entries = found.iter().flatten().filter_map(|found| match self.entry_in(found) {
            Ok((entry, _)) => Some(entry),
            // The others are as good as they were.
            Err(error) => {
                tracing::warn!(%error, "an entry is left out");
                None
            }
        });
        Ok((entries.collect(), Mark(header.revision)))
    }

    fn change(
        &mut self,
        key: &str,
        before: Option<&Entry>,
        after: Option<&[u8]>,
    ) -> Result<Change, EtcdError> {
        validate_entry(key, after.unwrap_or_default())?;
        let writer = random_bytes()?;
        let name = self.key(&format!("entries/{key}"));
        let (_, found) = self.read(vec![get(&name)])?;
        let found = found.first().and_then(|found| found.first());
        if found.map(|found| Ok::<_, EtcdError>(self.entry_in(found)?.0)).transpose()?.as_ref() != before {
            return Ok(Change::Refused);
        }
        let value = after.map(Into::into);
        let version = Version { key: key.into(), revision: Revision::default(), writer, value };
        let write = match after {
            Some(_) => put(&name, &version.encode()),
            None => json!({ "request_delete_range": { "key": text(&name) } }),
        };
        let Told { answer, in_doubt } = self.ask(unchanged(&name, found), vec![write], vec![get(&name)])?;
        if answer.succeeded {
            return Ok(Change::Made(Revision(answer.header.revision)));
        }
        let now = answer.found.first().and_then(|found| found.first());
        match now.map(|now| self.entry_in(now)).transpose()? {
            // A member has made it and not said so.
            Some((entry, now)) if now == version => Ok(Change::Made(entry.revision)),
            _ if in_doubt => Err(self.overtaken(key)),
            _ => Ok(Change::Refused),
        }
    }

    fn wait(&mut self, prefix: &str, seen: Mark, patience: Duration) -> Result<(), EtcdError> {
        crate::fault::strike().map_err(|error| self.unreached(GatewayError::Silent(error.to_string())))?;
        let prefix = self.key(&format!("entries/{prefix}"));
        let range = (prefix.as_bytes(), &end_of(&prefix)[..]);
        self.gateway.wait(range, seen.0, patience).map_err(|source| self.unreached(source))
    }

    fn beat(&mut self, who: &str, says: &[u8]) -> Result<(), EtcdError> {
        validate_name(who).map_err(EntryError::from)?;
        validate_entry(who, says)?;
        let lease = self.grant()?;
        let key = self.key(&format!("beats/{who}"));
        let put = json!({ "request_put": {
            "key": text(key), "value": text(says), "lease": lease.to_string(),
        } });
        // A lease may be gone for many reasons, none of which is that somebody is dead: the next beat gets another.
        let told = self.ask(Vec::new(), vec![put], Vec::new()).inspect_err(|_| self.lease = None)?;
        if told.answer.succeeded { Ok(()) } else { Err(self.overtaken(who)) }
    }

    fn beats(&mut self) -> Result<Vec<(String, Vec<u8>)>, EtcdError> {
        let beats = self.key("beats/");
        let (_, found) = self.read(vec![get_all(&beats)])?;
        let name =
            |key: &[u8]| String::from_utf8_lossy(key.get(beats.len()..).unwrap_or_default()).into_owned();
        Ok(found.into_iter().flatten().map(|beat| (name(&beat.key), beat.value)).collect())
    }
}

#[cfg(test)]
mod tests;
