//! Where claims and entries are kept: a folder, a witness, an etcd. One text says which, and everything behind it is the
//! same.
//!
//! To add a kind: implement `pollux_arbiter::Arbiter` and `registry::Registry` for it in a file of its own, run both
//! conformance tests on it, and add a variant to [`ArbiterPlace`] and to [`AnyArbiter`]; the compiler then names every place
//! that must know it.
//!
//! Invariant: [`ArbiterPlace::from_str`] alone says what such a text means, for the command line and for VM files.
//!
//! Everything here is synchronous and waits no longer than it says, but for a folder on a mount that hangs: whoever must
//! not hang asks from a thread of its own.
//!
//! Not here: the rules (`pollux_arbiter`); who asks, and when (`pollux_vmm::arbiter`, `pollux-daemon`).
#![forbid(unsafe_code)]

mod any;
pub mod etcd;
#[cfg(any(test, feature = "fault-injection"))]
pub mod fault;
#[cfg(not(any(test, feature = "fault-injection")))]
mod fault {
    pub(crate) fn strike() -> std::io::Result<()> {
        Ok(())
    }
}
pub mod folder;
pub mod random;
#[cfg(any(test, feature = "fault-injection"))]
pub mod trial;
pub mod witness;

pub use any::{AnyArbiter, AnyArbiterError};
pub use etcd::EtcdArbiter;
pub use folder::FileArbiter;
pub use witness::WitnessArbiter;

use etcd::EtcdPlace;
use pollux_arbiter::ArbiterId;
use pollux_trust::Policy;
use serde::Deserialize;
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

/// What the text of a witness begins with.
const WITNESS: &str = "witness:";
/// What the text of an etcd begins with.
const ETCD: &str = "etcd:";

/// Where an arbiter is, as `--store` names it.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(try_from = "String")]
pub enum ArbiterPlace {
    /// A folder on storage that all hosts reach.
    Folder(PathBuf),
    /// A witness, at `HOST:PORT`.
    Witness(String),
    /// An etcd.
    Etcd(EtcdPlace),
}

/// Why a text names no arbiter.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "{text:?} names no arbiter{why}; it is the path of a folder that all hosts reach, witness:HOST:PORT, or etcd:HOST:PORT,HOST:PORT"
)]
pub struct NoPlaceError {
    text: String,
    why: String,
}

impl FromStr for ArbiterPlace {
    type Err = NoPlaceError;

    fn from_str(text: &str) -> Result<Self, NoPlaceError> {
        let fault = |why: String| NoPlaceError { text: text.into(), why };
        if let Some(etcd) = text.strip_prefix(ETCD) {
            return etcd.parse().map(Self::Etcd).map_err(|error| fault(format!(" ({error})")));
        }
        if let Some(address) = text.strip_prefix(WITNESS) {
            let port = address.rsplit_once(':').filter(|(host, _)| !host.is_empty());
            return match port.map(|(_, port)| port.parse::<u16>()) {
                Some(Ok(1..)) => Ok(Self::Witness(address.into())),
                _ => Err(fault(String::new())),
            };
        }
        if text.is_empty() { Err(fault(String::new())) } else { Ok(Self::Folder(text.into())) }
    }
}

impl TryFrom<String> for ArbiterPlace {
    type Error = NoPlaceError;

    fn try_from(text: String) -> Result<Self, NoPlaceError> {
        text.parse()
    }
}

impl fmt::Display for ArbiterPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(path) => path.display().fmt(f),
            Self::Witness(address) => write!(f, "{WITNESS}{address}"),
            Self::Etcd(place) => write!(f, "{ETCD}{place}"),
        }
    }
}

impl ArbiterPlace {
    /// The same place, said so that it is understood wherever this host's processes are.
    #[must_use]
    pub fn absolute(&self) -> Self {
        self.clone().with_paths(|path| std::fs::canonicalize(path).unwrap_or_else(|_| path.into()))
    }

    fn with_paths(self, change: impl Fn(&Path) -> PathBuf) -> Self {
        match self {
            Self::Folder(path) => Self::Folder(change(&path)),
            Self::Witness(address) => Self::Witness(address),
            Self::Etcd(place) => Self::Etcd(place.with_files(change)),
        }
    }

    /// Makes an arbiter there, once; one that is there already stays the one that it is. A witness has made its own.
    /// `policy`: how a witness is spoken to.
    pub fn init(&self, policy: &Policy) -> Result<ArbiterId, AnyArbiterError> {
        match self {
            Self::Folder(path) => Ok(FileArbiter::init(path)?),
            Self::Witness(_) => Ok(pollux_arbiter::Arbiter::id(&self.open(policy)?)),
            Self::Etcd(place) => Ok(EtcdArbiter::init(place)?),
        }
    }

    /// Reaches the arbiter that is there; a witness as `policy` says.
    pub fn open(&self, policy: &Policy) -> Result<AnyArbiter, AnyArbiterError> {
        match self {
            Self::Folder(path) => Ok(AnyArbiter::Folder(FileArbiter::open(path)?)),
            Self::Witness(address) => {
                Ok(AnyArbiter::Witness(WitnessArbiter::open(address, Arc::new(policy.clone()))?))
            }
            Self::Etcd(place) => Ok(AnyArbiter::Etcd(Box::new(EtcdArbiter::open(place)?))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_names_an_arbiter_and_is_said_again_as_it_was() {
        let kind = |text: &str| match text.parse::<ArbiterPlace>().expect("a place") {
            ArbiterPlace::Folder(_) => "folder",
            ArbiterPlace::Witness(_) => "witness",
            ArbiterPlace::Etcd(_) => "etcd",
        };
        for (text, wanted) in [
            ("claims", "folder"),
            ("/srv/pollux", "folder"),
            ("../a b", "folder"),
            ("./witness:x", "folder"),
            ("witness:10.0.0.3:7777", "witness"),
            ("witness:[::1]:7777", "witness"),
            ("etcd:a:2379,b:2379/pollux", "etcd"),
            ("etcd:a:2379/pollux?ca=/etc/ca.pem", "etcd"),
        ] {
            assert_eq!(text.parse::<ArbiterPlace>().expect("a place").to_string(), text);
            assert_eq!(kind(text), wanted, "{text}");
        }
        for text in ["", "witness:", "witness:host", "witness::7", "witness:a:0", "etcd:", "etcd:a"] {
            let refused = text.parse::<ArbiterPlace>().expect_err("nothing").to_string();
            assert!(refused.contains("names no arbiter"), "{refused}");
        }
    }
}
