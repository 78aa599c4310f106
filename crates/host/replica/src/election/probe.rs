//! Proves continuously that this replica could win its next claim.
//!
//! A healthy replica never needs the store, so an expired certificate, a lost permission or a full store would show only
//! in a failover. A probe therefore takes the claim's path with this process's own client: a new connection, a write,
//! and reads of the newest claim and of the one that its own would follow.
//!
//! A probe also deletes the workload's old claims. Every replica does that, because a primary may not live for long.
//!
//! Invariant: a probe never delays a claim, which has its own thread. A store that times out gets hardly more requests
//! than a healthy one, or the probes of many replicas would keep it from recovering.

use crate::election::arbiter::Claimant;
use crate::election::store::ReplicaStore;
use crate::errors::error_line;
use pollux_api::{Role, StoreFault};
use pollux_arbiter::{Arbiter, Decision};
use pollux_types::Generation;
use std::io;
use std::mem::discriminant;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The shortest pause after a failed probe. The pause is as long as the probe has taken.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How often the thread checks whether a starting replica has its role.
const START_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A probe that takes longer counts as failed. A call to a file server may never return.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
struct ProbeResult {
    /// The fault that the replica reports.
    fault: Option<StoreFault>,
    /// What the last probe has found.
    last_found: Option<StoreFault>,
    /// When the probe in progress has started.
    running_since: Option<Instant>,
}

impl ProbeResult {
    /// Records what a probe has found.
    fn record(&mut self, found: Option<StoreFault>) {
        self.running_since = None;
        let is_other_kind = self.fault.as_ref().map(discriminant) != found.as_ref().map(discriminant);
        // An error's text may vary, and each change makes the host write a report. A new text must therefore repeat.
        let has_new_cause = found != self.fault && found == self.last_found;
        if is_other_kind || has_new_cause {
            match &found {
                Some(fault) => tracing::warn!(?fault, "this replica could not write a claim now"),
                None => tracing::info!("this replica can write a claim again"),
            }
            self.fault.clone_from(&found);
        }
        self.last_found = found;
    }
}

/// A handle to the probe of one replica. Clones share the results.
#[derive(Clone, Debug)]
pub(crate) struct StoreProbe {
    store: ReplicaStore,
    claimant: Claimant,
    result: Arc<Mutex<ProbeResult>>,
}

impl StoreProbe {
    /// Starts to probe. `state` returns the replica's role and generation.
    pub(crate) fn spawn(
        store: ReplicaStore,
        claimant: Claimant,
        state: impl Fn() -> (Role, Generation) + Send + 'static,
    ) -> io::Result<Self> {
        let handle = Self { store, claimant, result: Arc::default() };
        let mut probe = handle.clone();
        probe.store.set_background();
        std::thread::Builder::new().name("store-probe".into()).spawn(move || {
            let mut removed_in = Generation(0);
            while Arc::strong_count(&probe.result) > 1 {
                let (role, generation) = state();
                let pause = if role == Role::Starting { START_POLL_INTERVAL } else { probe.run_once(generation) };
                if role != Role::Starting && generation != removed_in && probe.remove_old_claims(generation) {
                    removed_in = generation;
                }
                probe.claimant.grace.sleep(pause);
            }
        })?;
        Ok(handle)
    }

    fn result(&self) -> MutexGuard<'_, ProbeResult> {
        self.result.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Probes, and records the result. Returns the pause before the next probe.
    fn run_once(&mut self, generation: Generation) -> Duration {
        let started_at = Instant::now();
        self.result().running_since = Some(started_at);
        // A claim is repeated after an error, so one error does not prevent a failover.
        let fault = self.probe(generation).or_else(|_| self.probe(generation)).err();
        let mut result = self.result();
        result.record(fault);
        let interval = self.store.probe_interval();
        if result.fault.is_some() { started_at.elapsed().clamp(RETRY_INTERVAL, interval) } else { interval }
    }

    fn probe(&mut self, generation: Generation) -> Result<(), StoreFault> {
        let unusable = |error| StoreFault::Unusable(pollux_api::Error::without_hint(&error).message);
        let current = self.claimant.current_claim(generation);
        self.store.probe(&current.vm).map_err(unusable)?;
        self.store.latest_claim(&current.vm).map_err(unusable)?;
        let stored = self.store.get_claim(&current.vm, current.generation).map_err(unusable)?;
        if stored.is_some_and(|stored| stored.holder == current.holder) {
            Ok(())
        } else {
            Err(StoreFault::ClaimMissing)
        }
    }

    /// Returns whether that is done. The last probe must have looked for the claim on `generation`.
    fn remove_old_claims(&mut self, generation: Generation) -> bool {
        let current = self.claimant.current_claim(generation);
        if current.generation.0 <= pollux_arbiter::RETAINED_CLAIMS || self.fault().is_some() {
            return false;
        }
        let result = self.store.remove_old_claims(&current.vm, current.generation);
        result.inspect_err(|error| tracing::warn!(error = %error_line(error), "cannot delete old claims")).is_ok()
    }

    /// Returns why the last probe has failed, that the current one hangs, or that a claim is deferred.
    pub(crate) fn fault(&self) -> Option<StoreFault> {
        let result = self.result();
        if result.fault != Some(StoreFault::ClaimMissing) && self.claimant.grace.is_deferred() {
            return Some(StoreFault::ClaimDeferred);
        }
        let is_hung = result.running_since.is_some_and(|since| since.elapsed() > PROBE_TIMEOUT);
        let timeout = || StoreFault::Unusable(format!("it has not responded for {PROBE_TIMEOUT:?}"));
        result.fault.clone().or_else(|| is_hung.then(timeout))
    }

    /// Checks now that the store accepts a write, before an operation that would hold the workload's output if it does
    /// not. Fails if that takes longer than `timeout`; a hung call still blocks the caller.
    pub(crate) fn check(mut self, timeout: Duration) -> Result<(), String> {
        let started = Instant::now();
        let result = self.store.probe(&self.claimant.vm).map_err(|error| error_line(&error));
        if started.elapsed() > timeout { Err(format!("response took longer than {timeout:?}")) } else { result }
    }

    /// Writes the claim of this replica's `generation` into a store that has lost it; see [`Arbiter::restore`].
    /// A deferred claim may then follow it.
    pub(crate) fn restore_claim(mut self, generation: Generation, placeholder: &str) -> Result<(), String> {
        pollux_arbiter::validate_name(placeholder).map_err(|error| error.to_string())?;
        let lost = self.claimant.current_claim(generation);
        match self.store.restore(&lost, placeholder).map_err(|error| error_line(&error))? {
            Decision::Won => {
                tracing::warn!(generation = %lost.generation, "the store has the claim, and no host a later one");
                self.claimant.grace.confirm(lost.generation);
                self.result().fault.take_if(|fault| *fault == StoreFault::ClaimMissing);
                Ok(())
            }
            Decision::Lost { holder } => Err(format!("the store has granted generation {generation} to {holder}")),
            Decision::WrongStore => Err("the store has changed meanwhile".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lasting_error_replaces_the_first_one_and_varying_texts_do_not() {
        let unusable = |text: &str| Some(StoreFault::Unusable(text.into()));
        let mut result = ProbeResult::default();
        for text in ["connection refused", "timeout after 1.1 s", "timeout after 1.2 s", "invalid certificate"] {
            result.record(unusable(text));
            assert_eq!(result.fault, unusable("connection refused"));
        }
        result.record(unusable("invalid certificate"));
        assert_eq!(result.fault, unusable("invalid certificate"));
        result.record(None);
        assert_eq!(result.fault, None);
    }
}
