//! [`AnyStore`]: an enum that dispatches to whichever store back end is configured.

use crate::directory::{DirectoryError, DirectoryStore};
use crate::etcd::{EtcdError, EtcdStore};
use crate::kubernetes::{KubernetesError, KubernetesStore};
use crate::witness::{WitnessClient, WitnessError};
use pollux_arbiter::kv::{Entry, KvStore, StoreHealth, StoreRevision, WriteOutcome};
use pollux_arbiter::relocation::{Change, Item, Movable};
use pollux_arbiter::{Arbiter, ArbiterId, Claim, Decision, Marker};
use pollux_types::{Generation, Hint};
use std::time::Duration;

/// A store with any back end. It implements primary election (`Arbiter`) and `KvStore`. Clones refer to the same store;
/// each thread uses its own clone.
#[derive(Clone, Debug)]
pub enum AnyStore {
    /// A directory on storage that all hosts share.
    Directory(DirectoryStore),
    Witness(WitnessClient),
    Etcd(Box<EtcdStore>),
    Kubernetes(KubernetesStore),
}

/// An error from any back end. After a failed write, the outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error(transparent)]
    Witness(#[from] WitnessError),
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    #[error(transparent)]
    Kubernetes(#[from] KubernetesError),
    /// The built-in store of another host does not respond.
    #[error("its host {host} does not respond: {source}")]
    HostUnreachable { host: String, source: std::io::Error },
    /// This host's built-in store does not decide yet.
    #[error("it waits for {hosts}, which may have replaced it while this host was off")]
    Suspended { hosts: String },
    /// The URL leads to the store of another cluster.
    #[error("the store {url} has the ID {found}, expected {expected}")]
    OtherStore { url: String, found: ArbiterId, expected: ArbiterId },
    /// The file with the store's location is invalid, or cannot be written.
    #[error("cannot use {path}: {source}")]
    LocationFile { path: std::path::PathBuf, source: std::io::Error },
    #[error(transparent)]
    Url(#[from] crate::ParseStoreUrlError),
    #[error("a store in Kubernetes cannot move")]
    Immovable,
}

impl StoreError {
    /// Returns the marker of a store that has refused a request because it is not active.
    #[must_use]
    pub fn inactive_marker(&self) -> Option<&Marker> {
        match self {
            Self::Directory(DirectoryError::Inactive { marker, .. })
            | Self::Witness(WitnessError::Inactive { marker, .. }) => Some(marker),
            Self::Etcd(EtcdError::Inactive { marker, .. }) => Some(marker),
            _ => None,
        }
    }
}

impl Hint for StoreError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Directory(error) => error.hint(),
            Self::Witness(error) => error.hint(),
            Self::Etcd(error) => error.hint(),
            Self::Kubernetes(error) => error.hint(),
            Self::HostUnreachable { host, .. } => Some(format!(
                "bring {host} back; if it is off, run `pollux cluster store move --force` on another host"
            )),
            Self::Suspended { hosts } => Some(format!(
                "bring {hosts} back; otherwise run `pollux cluster store move --force` on this host, or \
                     `pollux cluster leave --force` if this host was removed"
            )),
            Self::OtherStore { .. } => Some(format!("check that it is the right one; {}", crate::LOST_STORE_HINT)),
            Self::LocationFile { .. } | Self::Url(_) | Self::Immovable => None,
        }
    }
}

/// Forwards a call to the back end and converts its error.
macro_rules! dispatch {
    ($any:expr, $one:ident => $ask:expr) => {
        match $any {
            AnyStore::Directory($one) => Ok($ask?),
            AnyStore::Witness($one) => Ok($ask?),
            AnyStore::Etcd($one) => Ok($ask?),
            AnyStore::Kubernetes($one) => Ok($ask?),
        }
    };
}

impl AnyStore {
    /// Says that no workload waits for the requests of this clone, which then repeats them less often.
    pub fn set_background(&mut self) {
        if let Self::Etcd(store) = self {
            store.set_background();
        }
    }

    /// Returns whether the store has served its current content for `duration`; see [`pollux_arbiter::grace`].
    ///
    /// Fails if the store cannot be reached.
    pub fn has_run_for(&mut self, duration: Duration) -> Result<bool, StoreError> {
        match self {
            Self::Directory(directory) => Ok(directory.uptime()? >= duration),
            Self::Witness(witness) => Ok(witness.uptime()? >= duration),
            Self::Etcd(etcd) => Ok(etcd.has_run_for(duration)),
            // The API server does not say when its own store has started.
            Self::Kubernetes(_) => Ok(true),
        }
    }

    /// Deletes all claims (primary election records) of the workload `vm` and returns their number. The workload must
    /// not be running anywhere; the caller must get the operator's confirmation.
    ///
    /// Fails if the store cannot be reached or refuses a request. Some of the claims may then have been deleted.
    pub fn forget(&mut self, vm: &str) -> Result<usize, StoreError> {
        self.remove_claims(vm, Generation(u64::MAX))
    }

    /// Deletes the claims of `vm` that are no longer retained, and returns their number. The store must have a claim on
    /// `newest`.
    ///
    /// Fails if the store cannot be reached or refuses a request. Some of the claims may then have been deleted.
    pub fn remove_old_claims(&mut self, vm: &str, newest: Generation) -> Result<usize, StoreError> {
        self.remove_claims(vm, pollux_arbiter::oldest_retained(newest))
    }

    fn remove_claims(&mut self, vm: &str, end: Generation) -> Result<usize, StoreError> {
        dispatch!(self, one => one.remove_claims(vm, end))
    }
}

impl Arbiter for AnyStore {
    type Error = StoreError;

    fn id(&self) -> ArbiterId {
        match self {
            Self::Directory(directory) => directory.id(),
            Self::Witness(witness) => witness.id(),
            Self::Etcd(etcd) => etcd.id(),
            Self::Kubernetes(kubernetes) => kubernetes.id(),
        }
    }

    fn record_claim(&mut self, requested: &Claim) -> Result<Decision, StoreError> {
        dispatch!(self, one => one.record_claim(requested))
    }

    fn latest_claim(&mut self, vm: &str) -> Result<Option<Claim>, StoreError> {
        dispatch!(self, one => one.latest_claim(vm))
    }

    fn get_claim(&mut self, vm: &str, generation: Generation) -> Result<Option<Claim>, StoreError> {
        dispatch!(self, one => one.get_claim(vm, generation))
    }

    fn probe(&mut self, vm: &str) -> Result<(), StoreError> {
        dispatch!(self, one => one.probe(vm))
    }
}

impl Movable for AnyStore {
    type Error = StoreError;

    fn marker(&mut self) -> Result<Option<Marker>, StoreError> {
        match self {
            Self::Directory(directory) => Ok(directory.marker()?),
            Self::Witness(witness) => Ok(witness.marker()?),
            Self::Etcd(etcd) => Ok(etcd.marker()?),
            Self::Kubernetes(_) => Err(StoreError::Immovable),
        }
    }

    fn write(&mut self, expected: Option<&Marker>, change: Change<'_>, new: &Marker) -> Result<bool, StoreError> {
        match self {
            Self::Directory(directory) => Ok(directory.write(expected, change, new)?),
            Self::Witness(witness) => Ok(witness.write(expected, change, new)?),
            Self::Etcd(etcd) => Ok(etcd.write(expected, change, new)?),
            Self::Kubernetes(_) => Err(StoreError::Immovable),
        }
    }

    fn export(&mut self) -> Result<Vec<Item>, StoreError> {
        match self {
            Self::Directory(directory) => Ok(directory.export()?),
            Self::Witness(witness) => Ok(witness.export()?),
            Self::Etcd(etcd) => Ok(etcd.export()?),
            Self::Kubernetes(_) => Err(StoreError::Immovable),
        }
    }
}

impl KvStore for AnyStore {
    type Error = StoreError;

    fn get(&mut self, key: &str) -> Result<Option<Entry>, StoreError> {
        dispatch!(self, one => one.get(key))
    }

    fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, StoreRevision), StoreError> {
        dispatch!(self, one => one.list(prefix))
    }

    fn compare_and_swap(
        &mut self,
        key: &str,
        before: Option<&Entry>,
        after: Option<&[u8]>,
    ) -> Result<WriteOutcome, StoreError> {
        dispatch!(self, one => one.compare_and_swap(key, before, after))
    }

    fn wait(&mut self, prefix: &str, revision: StoreRevision, timeout: Duration) -> Result<StoreRevision, StoreError> {
        dispatch!(self, one => one.wait(prefix, revision, timeout))
    }

    fn has_costly_entries(&self) -> bool {
        matches!(self, Self::Kubernetes(store) if store.has_costly_entries())
    }

    fn compact(&mut self) -> Result<(), StoreError> {
        dispatch!(self, one => one.compact())
    }

    fn health(&mut self) -> StoreHealth {
        match self {
            Self::Directory(directory) => directory.health(),
            Self::Witness(witness) => witness.health(),
            Self::Etcd(etcd) => etcd.health(),
            Self::Kubernetes(kubernetes) => kubernetes.health(),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use pollux_arbiter::{RETAINED_CLAIMS, Secret};

    /// Each back end calls this with an empty store.
    pub(crate) fn check_removal_of_old_claims(mut store: AnyStore) {
        let claim = |vm: &str, generation: u64, holder: &str| Claim {
            vm: vm.into(),
            generation: Generation(generation),
            holder: holder.into(),
            predecessor: (generation > 1).then(|| "a".into()),
            secret: Secret::default(),
        };
        let newest = RETAINED_CLAIMS + 11;
        for generation in 1..=newest {
            assert_eq!(store.record_claim(&claim("old", generation, "a")).expect("claim"), Decision::Won);
        }
        assert_eq!(store.claim(&claim("old.2", 1, "a")).expect("claim"), Decision::Won);
        assert_eq!(store.remove_old_claims("old", Generation(newest)).expect("remove the claims"), 10);
        for (generation, is_stored) in [(1, false), (10, false), (11, true), (newest, true)] {
            assert_eq!(store.get_claim("old", Generation(generation)).expect("read").is_some(), is_stored);
        }
        // The first two are recorded again, as is that of a claimant that was suspended after it had read its predecessor.
        for (generation, holder) in [(1, "a"), (2, "late"), (5, "late"), (11, "late"), (12, "late")] {
            let decision = store.claim(&claim("old", generation, holder)).expect("claim");
            assert_eq!(decision, Decision::Lost { holder: "a".into() }, "generation {generation}");
        }
        assert_eq!(store.claim(&claim("old", newest + 1, "b")).expect("claim"), Decision::Won);
        assert_eq!(store.forget("old.2").expect("forget the other workload"), 1);
    }

    #[test]
    fn deleted_generation_is_not_granted_again() {
        let directory = tempfile::tempdir().expect("create a directory");
        DirectoryStore::init(directory.path()).expect("initialize the store");
        check_removal_of_old_claims(AnyStore::Directory(
            DirectoryStore::open(directory.path()).expect("open the store"),
        ));
    }
}
