//! An arbiter and registry of any kind.

use crate::etcd::{EtcdArbiter, EtcdError};
use crate::folder::{ArbiterError, FileArbiter};
use crate::witness::{WitnessArbiter, WitnessError};
use pollux_arbiter::registry::{Change, Entry, Mark, Registry};
use pollux_arbiter::{Arbiter, ArbiterId, Claim, Decision};
use pollux_types::Generation;
use std::time::Duration;

/// An arbiter of any kind, and the registry beside its claims. Clones ask the same one; each thread has its own.
#[derive(Clone, Debug)]
pub enum AnyArbiter {
    /// A folder on storage that all hosts reach.
    Folder(FileArbiter),
    /// A witness.
    Witness(WitnessArbiter),
    /// An etcd.
    Etcd(Box<EtcdArbiter>),
}

/// Why nothing is known of a claim or an entry, or an arbiter cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AnyArbiterError {
    /// The folder's reason.
    #[error(transparent)]
    Folder(#[from] ArbiterError),
    /// The witness's reason.
    #[error(transparent)]
    Witness(#[from] WitnessError),
    /// The etcd's reason.
    #[error(transparent)]
    Etcd(#[from] EtcdError),
}

/// Asks whichever it is.
macro_rules! ask {
    ($any:expr, $one:ident => $ask:expr) => {
        match $any {
            AnyArbiter::Folder($one) => Ok($ask?),
            AnyArbiter::Witness($one) => Ok($ask?),
            AnyArbiter::Etcd($one) => Ok($ask?),
        }
    };
}

impl AnyArbiter {
    /// Forgets every generation of `vm`, and says how many there were. Only for a VM that runs nowhere: the caller asks
    /// a person first.
    pub fn forget(&mut self, vm: &str) -> Result<usize, AnyArbiterError> {
        ask!(self, one => one.forget(vm))
    }

    /// Removes what dead claimants left, where they leave anything. Safe at any time.
    pub fn sweep(&mut self) -> Result<usize, AnyArbiterError> {
        match self {
            Self::Folder(folder) => Ok(folder.sweep()?),
            // A witness sweeps its own folder; nothing is left in an etcd.
            Self::Witness(_) | Self::Etcd(_) => Ok(0),
        }
    }
}

impl Arbiter for AnyArbiter {
    type Error = AnyArbiterError;

    fn id(&self) -> ArbiterId {
        match self {
            Self::Folder(folder) => folder.id(),
            Self::Witness(witness) => witness.id(),
            Self::Etcd(etcd) => etcd.id(),
        }
    }

    fn claim(&mut self, wanted: &Claim) -> Result<Decision, AnyArbiterError> {
        ask!(self, one => one.claim(wanted))
    }

    fn newest(&mut self, vm: &str) -> Result<Option<Claim>, AnyArbiterError> {
        ask!(self, one => one.newest(vm))
    }

    fn standing(&mut self, vm: &str, generation: Generation) -> Result<Option<Claim>, AnyArbiterError> {
        ask!(self, one => one.standing(vm, generation))
    }
}

impl Registry for AnyArbiter {
    type Error = AnyArbiterError;

    fn get(&mut self, key: &str) -> Result<Option<Entry>, AnyArbiterError> {
        ask!(self, one => one.get(key))
    }

    fn list(&mut self, prefix: &str) -> Result<(Vec<Entry>, Mark), AnyArbiterError> {
        ask!(self, one => one.list(prefix))
    }

    fn change(
        &mut self,
        key: &str,
        before: Option<&Entry>,
        after: Option<&[u8]>,
    ) -> Result<Change, AnyArbiterError> {
        ask!(self, one => one.change(key, before, after))
    }

    fn wait(&mut self, prefix: &str, seen: Mark, patience: Duration) -> Result<(), AnyArbiterError> {
        ask!(self, one => one.wait(prefix, seen, patience))
    }

    fn beat(&mut self, who: &str, says: &[u8]) -> Result<(), AnyArbiterError> {
        ask!(self, one => one.beat(who, says))
    }

    fn beats(&mut self) -> Result<Vec<(String, Vec<u8>)>, AnyArbiterError> {
        ask!(self, one => one.beats())
    }
}
