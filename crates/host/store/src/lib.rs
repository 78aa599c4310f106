//! Back ends of the store, the storage that all hosts share: a directory, a witness (tie-breaker service), etcd, or the
//! API server of Kubernetes. A [`StoreUrl`] selects the back end. The *built-in* store is a directory on one host, which
//! that host's daemon serves as a witness. [`ClusterStore`] follows a store when it moves.
//!
//! A store has two interfaces: `pollux_arbiter::Arbiter` elects the primary, and `kv::KvStore` holds key-value entries.
//! To add a back end, implement both in a new module, run both conformance suites on it, and add a variant to
//! [`StoreUrl`] and [`AnyStore`].
//!
//! Invariant: [`StoreUrl::from_str`] is the only parser of store URLs, for both the command line and specification
//! files.
//!
//! All calls are synchronous and have timeouts, except on a directory whose mount hangs. Callers that must not block
//! use a separate thread. The election rules are in `pollux_arbiter`.
#![forbid(unsafe_code)]

mod any;
mod cluster_store;
pub mod directory;
pub mod etcd;
pub mod kubernetes;
pub mod random;
#[doc(hidden)]
pub mod test_cluster;
#[cfg(test)]
mod test_relay;
pub mod witness;

pub use any::{AnyStore, StoreError};
pub use cluster_store::{ClusterStore, LOCATION_FILE};
pub use directory::DirectoryStore;
pub use etcd::EtcdStore;
pub use kubernetes::KubernetesStore;
pub use witness::WitnessClient;

use etcd::EtcdUrl;
use kubernetes::KubernetesUrl;
use pollux_arbiter::ArbiterId;
use pollux_trust::Policy;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

/// The directory of the built-in store in a host's state directory, and its name at the daemon's port.
pub const BUILT_IN_NAME: &str = "store";

const LOST_STORE_HINT: &str = "if the store is lost for good, run `pollux cluster store move --force`";
const HOST_PREFIX: &str = "host:";
const WITNESS_PREFIX: &str = "witness:";
const ETCD_PREFIX: &str = "etcd:";
const KUBERNETES_PREFIX: &str = "kubernetes:";

/// Parses a 64-bit number that JSON has as a string.
fn number_from_string<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
}

/// The location of a store, as given to `--store`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum StoreUrl {
    /// A directory on storage that all hosts share.
    Directory(PathBuf),
    /// The built-in store of the host `name`, whose daemon listens at `address`: `host:NAME@IP:PORT`.
    Host { name: String, address: SocketAddr },
    /// A witness at `HOST:PORT`.
    Witness(String),
    /// An etcd cluster.
    Etcd(EtcdUrl),
    /// Objects in the API server of Kubernetes.
    Kubernetes(KubernetesUrl),
}

/// An invalid store URL.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "invalid store {text:?}{reason}: expected the path of a shared directory, witness:HOST:PORT, or \
     etcd:HOST:PORT,HOST:PORT"
)]
pub struct ParseStoreUrlError {
    text: String,
    reason: String,
}

impl FromStr for StoreUrl {
    type Err = ParseStoreUrlError;

    fn from_str(text: &str) -> Result<Self, ParseStoreUrlError> {
        let parse_error = |reason: String| ParseStoreUrlError { text: text.into(), reason };
        if let Some(etcd) = text.strip_prefix(ETCD_PREFIX) {
            return etcd.parse().map(Self::Etcd).map_err(|error| parse_error(format!(" ({error})")));
        }
        if let Some(url) = text.strip_prefix(KUBERNETES_PREFIX) {
            return url.parse().map(Self::Kubernetes).map_err(|error| parse_error(format!(" ({error})")));
        }
        if text.contains('\n') {
            return Err(parse_error(" (it has a line break)".into()));
        }
        if let Some(host) = text.strip_prefix(HOST_PREFIX) {
            let (name, address) = host.split_once('@').ok_or_else(|| parse_error(String::new()))?;
            pollux_arbiter::validate_name(name).map_err(|error| parse_error(format!(" ({error})")))?;
            let address = address.parse().map_err(|error| parse_error(format!(" ({error})")))?;
            return Ok(Self::Host { name: name.into(), address });
        }
        if let Some(address) = text.strip_prefix(WITNESS_PREFIX) {
            let port = address.rsplit_once(':').filter(|(host, _)| !host.is_empty());
            return match port.map(|(_, port)| port.parse::<u16>()) {
                Some(Ok(1..)) => Ok(Self::Witness(address.into())),
                _ => Err(parse_error(String::new())),
            };
        }
        if text.is_empty() { Err(parse_error(String::new())) } else { Ok(Self::Directory(text.into())) }
    }
}

impl TryFrom<String> for StoreUrl {
    type Error = ParseStoreUrlError;

    fn try_from(text: String) -> Result<Self, ParseStoreUrlError> {
        text.parse()
    }
}

impl From<StoreUrl> for String {
    fn from(url: StoreUrl) -> Self {
        url.to_string()
    }
}

impl fmt::Display for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(f),
            Self::Host { name, address } => write!(f, "{HOST_PREFIX}{name}@{address}"),
            Self::Witness(address) => write!(f, "{WITNESS_PREFIX}{address}"),
            Self::Etcd(url) => write!(f, "{ETCD_PREFIX}{url}"),
            Self::Kubernetes(url) => write!(f, "{KUBERNETES_PREFIX}{url}"),
        }
    }
}

impl StoreUrl {
    /// Returns the URL with canonical paths, so that it is valid in any working directory.
    #[must_use]
    pub fn absolute(&self) -> Self {
        self.clone().map_paths(|path| std::fs::canonicalize(path).unwrap_or_else(|_| path.into()))
    }

    fn map_paths(self, map: impl Fn(&Path) -> PathBuf) -> Self {
        match self {
            Self::Directory(path) => Self::Directory(map(&path)),
            Self::Host { .. } | Self::Witness(_) => self,
            Self::Etcd(url) => Self::Etcd(url.map_files(map)),
            Self::Kubernetes(url) => Self::Kubernetes(KubernetesUrl { credentials: map(&url.credentials), ..url }),
        }
    }

    /// Initializes the store and returns its ID. An existing store keeps its ID, and a witness initializes
    /// itself. `policy` authenticates the connection to a witness.
    ///
    /// Fails as [`DirectoryStore::init`] or [`EtcdStore::init`] does, and for other stores as [`StoreUrl::open`] does.
    pub fn init(&self, policy: &Policy) -> Result<ArbiterId, StoreError> {
        match self {
            Self::Directory(path) => Ok(DirectoryStore::init(path)?),
            Self::Host { .. } | Self::Witness(_) | Self::Kubernetes(_) => {
                Ok(pollux_arbiter::Arbiter::id(&self.open(policy)?))
            }
            Self::Etcd(url) => Ok(EtcdStore::init(url)?),
        }
    }

    /// Returns the host whose built-in store this is.
    #[must_use]
    pub fn host(&self) -> Option<&str> {
        match self {
            Self::Host { name, .. } => Some(name),
            _ => None,
        }
    }

    /// Opens an initialized store. `policy` authenticates the connection to a witness.
    ///
    /// Fails as [`DirectoryStore::open`], [`WitnessClient::open`], [`EtcdStore::open`] or [`KubernetesStore::open`]
    /// does.
    pub fn open(&self, policy: &Policy) -> Result<AnyStore, StoreError> {
        match self {
            Self::Directory(path) => Ok(AnyStore::Directory(DirectoryStore::open(path)?)),
            Self::Host { address, .. } => Self::Witness(format!("{address}/{BUILT_IN_NAME}")).open(policy),
            Self::Witness(address) => Ok(AnyStore::Witness(WitnessClient::open(address, Arc::new(policy.clone()))?)),
            Self::Etcd(url) => Ok(AnyStore::Etcd(Box::new(EtcdStore::open(url)?))),
            Self::Kubernetes(url) => Ok(AnyStore::Kubernetes(KubernetesStore::open(url)?)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_url_round_trips() {
        let kind = |text: &str| match text.parse::<StoreUrl>().expect("parse the store URL") {
            StoreUrl::Directory(_) => "directory",
            StoreUrl::Host { .. } => "host",
            StoreUrl::Witness(_) => "witness",
            StoreUrl::Etcd(_) => "etcd",
            StoreUrl::Kubernetes(_) => "kubernetes",
        };
        for (text, expected) in [
            ("claims", "directory"),
            ("/srv/pollux", "directory"),
            ("../a b", "directory"),
            ("./witness:x", "directory"),
            ("witness:10.0.0.3:7777", "witness"),
            ("witness:[::1]:7777", "witness"),
            ("host:m1@10.0.0.1:7877", "host"),
            ("etcd:a:2379,b:2379/pollux", "etcd"),
            ("etcd:a:2379/pollux?ca=/etc/ca.pem", "etcd"),
            ("kubernetes:10.96.0.1:443/app/redis?credentials=/a&owner=0-1", "kubernetes"),
        ] {
            assert_eq!(text.parse::<StoreUrl>().expect("parse the store URL").to_string(), text);
            assert_eq!(kind(text), expected, "{text}");
        }
        for text in [
            "",
            "a\nb",
            "host:m1",
            "host:../a@10.0.0.1:7877",
            "witness:",
            "witness:host",
            "witness::7",
            "witness:a:0",
            "etcd:",
            "etcd:a",
            "kubernetes:a:1/b/C?credentials=/",
        ] {
            let error = text.parse::<StoreUrl>().expect_err("an invalid URL must be rejected").to_string();
            assert!(error.contains("invalid store"), "{error}");
        }
    }
}
