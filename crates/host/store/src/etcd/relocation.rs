//! etcd as the source or the target of a move; see [`pollux_arbiter::relocation`]. Each write is one transaction.
//!
//! These requests also work on a store that was restored into a new etcd cluster, and a write accepts that cluster.

use super::gateway::{Txn, encode_bytes};
use super::{EtcdError, EtcdStore, get, get_all, has_value, put, range_end, unchanged_conditions};
use pollux_arbiter::kv::{EntryVersion, Revision, validate_entry};
use pollux_arbiter::relocation::{Change, Item, Movable};
use pollux_arbiter::{Marker, encode, encode_marker};
use serde_json::{Value, json};

const CONTENT_PREFIXES: [&str; 2] = ["claims/", "entries/"];

impl EtcdStore {
    fn read_unchecked(&self, operations: &[Value]) -> Result<Txn, EtcdError> {
        let reply = self.gateway.txn(&[], operations, &[]);
        Ok(reply.map_err(|source| self.unreachable_error(source))?.response)
    }

    fn parse_optional_marker(&self, response: &Txn) -> Result<Option<Marker>, EtcdError> {
        match self.parse_marker(response.results.first()) {
            Err(EtcdError::NotInitialized(_)) => Ok(None),
            parsed => parsed.map(Some),
        }
    }

    fn put_item(&self, item: &Item) -> Result<Value, EtcdError> {
        match item {
            Item::Claim(claim) => Ok(put(&self.claim_key(&claim.vm, claim.generation), &encode(claim))),
            Item::Entry { key, value } => {
                validate_entry(key, value)?;
                let value = Some(value.clone());
                let version = EntryVersion { key: key.clone(), revision: Revision::default(), writer: [0; 8], value };
                Ok(put(&self.key(&format!("entries/{key}")), &version.encode()))
            }
        }
    }
}

fn delete_all(prefix: &str) -> Value {
    json!({ "request_delete_range": { "key": encode_bytes(prefix), "range_end": encode_bytes(range_end(prefix)) } })
}

impl Movable for EtcdStore {
    type Error = EtcdError;

    fn marker(&mut self) -> Result<Option<Marker>, EtcdError> {
        self.parse_optional_marker(&self.read_unchecked(&[get(&self.key("arbiter"))])?)
    }

    fn write(&mut self, expected: Option<&Marker>, change: Change<'_>, new: &Marker) -> Result<bool, EtcdError> {
        let id_key = self.key("arbiter");
        let conditions = match expected {
            Some(expected) => vec![has_value(&id_key, &encode_marker(expected))],
            None => unchanged_conditions(&id_key, None),
        };
        let mut writes = match change {
            Change::None => Vec::new(),
            Change::Clear => Vec::from_iter(CONTENT_PREFIXES.map(|prefix| delete_all(&self.key(prefix)))),
            Change::Add(items) => items.iter().map(|item| self.put_item(item)).collect::<Result<_, _>>()?,
        };
        if self.cluster_id == 0 {
            self.cluster_id = self.read_unchecked(&[get(&id_key)])?.header.cluster_id;
        }
        writes.push(put(&id_key, &encode_marker(new)));
        writes.push(put(&self.key("cluster"), &self.cluster_id.to_be_bytes()));
        let reply = self.gateway.txn(&conditions, &writes, &[get(&id_key)]);
        let response = reply.map_err(|source| self.unreachable_error(source))?.response;
        // Another member may have applied the same request.
        Ok(response.succeeded || self.parse_optional_marker(&response)?.as_ref() == Some(new))
    }

    fn export(&mut self) -> Result<Vec<Item>, EtcdError> {
        let response = self.read_unchecked(&CONTENT_PREFIXES.map(|prefix| get_all(&self.key(prefix))))?;
        let [claims, entries] = &response.results[..] else { return Err(self.conflict_error("arbiter")) };
        let mut items = Vec::new();
        for found in claims {
            items.extend(self.parse_claim(Some(found))?.map(Item::Claim));
        }
        for found in entries {
            let (entry, _) = self.parse_entry(found)?;
            items.push(Item::Entry { key: entry.key, value: entry.value });
        }
        Ok(items)
    }
}
