//! The thread that runs primary elections while a workload runs.
//!
//! A claim is this replica's attempt to become primary for a generation (failover number); the winner is the
//! generation's holder. The arbiter, the primary-election interface of the shared store, decides each claim. Any call
//! may hang on a dead server, so the thread reports results as events. The protocol treats a missing result as
//! "unreachable", and waits.

use crate::election::grace::Grace;
use crate::election::store::ReplicaStore;
use crate::errors::error_line;
use pollux_arbiter::{Arbiter, Claim, Decision, Secret};
use pollux_io::events::EventSender;
use pollux_protocol::ClaimResult;
use pollux_replication::Event;
use pollux_types::Generation;
use std::io;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The identity with which this replica claims generations, and the earlier holders that it knows.
#[derive(Clone, Debug)]
pub(crate) struct Claimant {
    /// The name of the workload.
    pub vm: String,
    /// The name of this process.
    pub holder: String,
    /// The secret that is stored in each claim.
    pub secret: Secret,
    /// Generations and their holders, in ascending order. Never empty, and shared between clones.
    pub known_holders: Arc<Mutex<Vec<(Generation, String)>>>,
    /// See [`Claimant::set_successor`]. Shared between clones.
    pub successor: Arc<Mutex<Option<String>>>,
    pub(super) grace: Grace,
}

impl Claimant {
    fn known_holders(&self) -> MutexGuard<'_, Vec<(Generation, String)>> {
        self.known_holders.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that `holder` has won `generation`.
    pub(crate) fn add_holder(&self, generation: Generation, holder: &str) {
        let mut known = self.known_holders();
        // The store also confirms a repeated claim, which may be older.
        if known.last().is_none_or(|(last, _)| *last < generation) {
            known.push((generation, holder.into()));
        }
    }

    /// Records the holder that has offered to count this replica as its backup.
    pub(crate) fn set_successor(&self, holder: &str) {
        *self.successor() = Some(holder.into());
    }

    fn successor(&self) -> MutexGuard<'_, Option<String>> {
        self.successor.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the claim that this replica's next one would follow, without its predecessor. `generation` is the last one
    /// that the replica has learned from its primary.
    pub(crate) fn current_claim(&self, generation: Generation) -> Claim {
        let (known, holder) = self.known_holders().last().cloned().expect("a replica knows its first primary");
        // A backup does not keep its primary's secret.
        let secret = if holder == self.holder { self.secret } else { Secret::default() };
        Claim { vm: self.vm.clone(), generation: generation.max(known), holder, predecessor: None, secret }
    }

    /// Builds the claim on `generation`, or returns `None` if no earlier holder is known. The last known
    /// holder is named as the predecessor, because it may have won later generations too; the arbiter
    /// verifies this.
    fn build_claim(&self, generation: Generation) -> Option<Claim> {
        let known_holders = self.known_holders();
        let (_, predecessor) = known_holders.iter().rfind(|(known_generation, _)| *known_generation < generation)?;
        let vm = self.vm.clone();
        let holder = self.holder.clone();
        let predecessor_name = Some(predecessor.clone());
        Some(Claim { vm, generation, holder, predecessor: predecessor_name, secret: self.secret })
    }

    /// Spawns a thread that claims each generation sent to the returned channel, and reports the result to `events`.
    pub(crate) fn spawn(self, mut arbiter: ReplicaStore, events: EventSender) -> io::Result<Sender<Generation>> {
        let (claims, inbox) = channel::<Generation>();
        std::thread::Builder::new().name("arbiter".into()).spawn(move || {
            while let Ok(generation) = inbox.recv() {
                let result = self.try_claim(&mut arbiter, generation);
                if result == ClaimResult::Won {
                    self.add_holder(generation, &self.holder);
                }
                tracing::info!(%generation, ?result, "the store decided the primary election");
                if events.send(Event::ClaimResult(generation, result)).is_err() {
                    return;
                }
            }
        })?;
        Ok(claims)
    }

    fn try_claim(&self, arbiter: &mut ReplicaStore, generation: Generation) -> ClaimResult {
        let Some(claim) = self.build_claim(generation) else {
            tracing::error!(%generation, "cannot claim the generation: the previous primary is unknown");
            return ClaimResult::Unreachable;
        };
        let decision = match self.grace.defers(arbiter, &claim) {
            Ok(true) => return ClaimResult::Unreachable,
            Ok(false) => arbiter.claim(&claim),
            Err(error) => Err(error),
        };
        match decision {
            Ok(Decision::Won) => ClaimResult::Won,
            Ok(Decision::Lost { holder }) => {
                ClaimResult::lost_to(&holder, claim.predecessor.as_deref(), self.successor().as_deref())
            }
            Ok(Decision::WrongStore) => ClaimResult::Unreachable,
            Err(error) => {
                tracing::warn!(error = %error_line(&error), "the store is unreachable; waiting");
                ClaimResult::Unreachable
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn claimant_wins_only_consecutive_generations() {
        let directory = tempfile::tempdir().unwrap();
        let mut arbiter = ReplicaStore::for_test(directory.path(), "vm");
        let vm = "vm".to_owned();
        let holder = "a".to_owned();
        let secret = Secret([1; 32]);
        let first =
            Claim { vm: vm.clone(), generation: Generation(1), holder: holder.clone(), predecessor: None, secret };
        assert_eq!(arbiter.claim(&first).unwrap(), Decision::Won);
        let known_holders = Arc::new(Mutex::new(vec![(Generation(1), holder.clone())]));
        let (events, results) = pollux_io::events::inbox();
        let claims = Claimant { vm, holder, secret, known_holders, successor: Arc::default(), grace: Grace::default() }
            .spawn(arbiter, events)
            .expect("spawn the thread");
        let request = |generation| {
            claims.send(Generation(generation)).expect("send the message");
            results.wait(Duration::from_secs(60)).expect("receive from the channel")
        };
        assert!(matches!(request(2), Event::ClaimResult(Generation(2), ClaimResult::Won)));
        assert!(
            matches!(request(3), Event::ClaimResult(Generation(3), ClaimResult::Won)),
            "the holder of generation 2 is known"
        );
        assert!(
            matches!(request(7), Event::ClaimResult(Generation(7), ClaimResult::Unreachable)),
            "generation 6 was never claimed"
        );
    }
}
