//! The custom resource `StoreRecord`, which holds one claim or one entry in the encoding of the other back ends.
//!
//! Its definition is `packaging/helm/pollux/crds/storerecords.yaml`.

use super::{KubernetesError, KubernetesUrl};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use pollux_arbiter::ClaimError;
use pollux_arbiter::kv::{Entry, EntryVersion, Revision};
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::{Value, json};
use std::fmt;

pub(super) const API_VERSION: &str = "pollux.dev/v1alpha1";
pub(super) const STORE_LABEL: &str = "pollux.dev/store";
pub(super) const KIND_LABEL: &str = "pollux.dev/record";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RecordKind {
    Claim,
    Entry,
}

impl fmt::Display for RecordKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Claim => "claim",
            Self::Entry => "entry",
        })
    }
}

/// An object as the API server returns it.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Record {
    pub(super) metadata: Metadata,
    /// The key of an entry, or `WORKLOAD/GENERATION`.
    pub(super) key: String,
    /// In base64.
    value: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Metadata {
    pub(super) name: String,
    pub(super) uid: String,
    /// A decimal number that increases with each change of any object of this kind (KEP-5504).
    #[serde(deserialize_with = "crate::number_from_string")]
    pub(super) resource_version: u64,
}

/// Returns the name of the object for `key`. A key may have characters that a name may not, and be longer.
pub(super) fn object_name(url: &KubernetesUrl, kind: RecordKind, key: &str) -> String {
    let hash = digest(&SHA256, format!("{} {key}", url.instance()).as_bytes());
    let hash = u128::from_be_bytes(std::array::from_fn(|index| hash.as_ref()[index]));
    format!("{}-{kind}-{hash:032x}", url.name)
}

/// Returns the body of a request that creates an object.
pub(super) fn new_object(url: &KubernetesUrl, kind: RecordKind, key: &str, value: &[u8]) -> Value {
    let owner = |uid| json!({ "apiVersion": API_VERSION, "kind": "ProtectedSet", "name": url.name, "uid": uid });
    json!({
        "apiVersion": API_VERSION,
        "kind": "StoreRecord",
        "metadata": {
            "name": object_name(url, kind, key),
            "labels": { STORE_LABEL: url.instance(), KIND_LABEL: kind.to_string() },
            "ownerReferences": Vec::from_iter(url.owner.iter().map(owner)),
        },
        "immutable": kind == RecordKind::Claim,
        "key": key,
        "value": STANDARD.encode(value),
    })
}

impl Record {
    pub(super) fn unreadable_error(&self, reason: ClaimError) -> KubernetesError {
        let name = self.metadata.name.clone();
        match reason {
            ClaimError::Version(header) => KubernetesError::OtherVersion { name, header },
            reason => KubernetesError::Damaged { name, reason },
        }
    }

    pub(super) fn bytes(&self) -> Result<Vec<u8>, KubernetesError> {
        STANDARD.decode(&self.value).map_err(|_| self.unreadable_error(ClaimError::Malformed("value is not base64")))
    }

    pub(super) fn version(&self) -> Result<EntryVersion, KubernetesError> {
        EntryVersion::decode(&self.bytes()?).map_err(|reason| self.unreadable_error(reason))
    }

    pub(super) fn entry(&self) -> Result<Entry, KubernetesError> {
        match self.version()?.entry() {
            Some(entry) if entry.key == self.key => {
                Ok(Entry { revision: Revision(self.metadata.resource_version), ..entry })
            }
            _ => Err(self.unreadable_error(ClaimError::Malformed("entry does not match its key"))),
        }
    }
}

/// Parses `json` as the API server's form of an entry and of a claim. Returns whether it is either.
#[must_use]
pub fn fuzz_record(json: &[u8]) -> bool {
    let record = serde_json::from_slice::<Record>(json);
    record.is_ok_and(|record| record.entry().is_ok() || super::parse_claim(&record).is_ok())
}
