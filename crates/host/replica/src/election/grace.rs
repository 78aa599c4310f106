//! Defers a claim while the store may have forgotten a takeover. [`pollux_arbiter::grace`] has the rule.

use crate::election::store::ReplicaStore;
use pollux_api::Error;
use pollux_arbiter::{Arbiter, Claim, Epoch, grace};
use pollux_types::Generation;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How often the probe's thread shows that the process runs.
const TICK: Duration = Duration::from_secs(1);
/// With a longer time between two ticks, the process was suspended.
const MAX_TICK: Duration = Duration::from_secs(2);
/// A claim that is first requested this soon after a suspension counts from the start of that.
const MAX_RESUME_TIME: Duration = Duration::from_secs(10);

/// The claim that is being requested.
#[derive(Clone, Copy, Debug)]
struct Wait {
    generation: Generation,
    /// From when the peer may have continued without this replica.
    since: Instant,
    /// The store's epoch at that time.
    epoch: Epoch,
    is_deferred: bool,
    /// The daemon has found that no host has a later generation.
    is_confirmed: bool,
}

#[derive(Clone, Copy, Debug)]
struct Suspension {
    start: Instant,
    end: Instant,
}

#[derive(Debug, Default)]
struct State {
    wait: Option<Wait>,
    /// The last tick, while the probe's thread sleeps.
    ticked_at: Option<Instant>,
    suspension: Option<Suspension>,
}

impl State {
    /// Records a suspension that has ended before `now`.
    fn check_tick(&mut self, now: Instant) {
        if let Some(start) = self.ticked_at.filter(|at| now.saturating_duration_since(*at) > MAX_TICK) {
            self.suspension = Some(Suspension { start, end: now });
        }
    }
}

/// The wait of one replica. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Grace(Arc<Mutex<State>>);

impl Grace {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sleeps, and notices if the process is suspended meanwhile. Its peer may then have taken over long before the claim.
    pub(crate) fn sleep(&self, duration: Duration) {
        let end = Instant::now() + duration;
        while let Some(remaining) = end.checked_duration_since(Instant::now()) {
            self.lock().ticked_at = Some(Instant::now());
            std::thread::sleep(remaining.min(TICK));
            let mut state = self.lock();
            state.check_tick(Instant::now());
            state.ticked_at = None;
        }
    }

    fn wait_for(&self, generation: Generation, epoch: Epoch) -> Wait {
        let now = Instant::now();
        let mut state = self.lock();
        state.check_tick(now);
        let suspension = state.suspension.filter(|suspension| now - suspension.end < MAX_RESUME_TIME);
        let since = suspension.map_or(now, |suspension| suspension.start);
        state.wait.take_if(|wait| wait.generation != generation);
        *state.wait.get_or_insert(Wait { generation, since, epoch, is_deferred: false, is_confirmed: false })
    }

    /// Returns whether `claim` must be repeated later. Blocks until the store responds.
    pub(crate) fn defers(&self, store: &mut ReplicaStore, claim: &Claim) -> Result<bool, Error> {
        let wait = self.wait_for(claim.generation, store.epoch());
        let is_decided = store.get_claim(&claim.vm, claim.generation)?.is_some();
        // A move copies all claims, and a forced one keeps none.
        let has_moved = store.epoch() != wait.epoch;
        let mut is_deferred = false;
        if !is_decided
            && !has_moved
            && !wait.is_confirmed
            && let Some(uptime) = grace::required_uptime(wait.since.elapsed())
        {
            is_deferred = !store.has_run_for(&claim.vm, uptime)?;
        }
        if is_deferred && !wait.is_deferred {
            tracing::warn!("the store has just started, and may have been restored; waiting for the hosts' reports");
        }
        if let Some(wait) = &mut self.lock().wait {
            wait.is_deferred = is_deferred;
        }
        Ok(is_deferred)
    }

    /// Returns whether the last attempt was deferred.
    pub(crate) fn is_deferred(&self) -> bool {
        self.lock().wait.is_some_and(|wait| wait.is_deferred && !wait.is_confirmed)
    }

    /// Ends the wait, because no host has a generation after `generation`.
    pub(crate) fn confirm(&self, generation: Generation) {
        if let Some(wait) = self.lock().wait.as_mut().filter(|wait| wait.generation == generation.next()) {
            wait.is_confirmed = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_arbiter::Secret;

    #[test]
    fn suspended_replica_defers_to_a_store_that_is_younger_until_its_daemon_confirms() {
        let directory = tempfile::tempdir().unwrap();
        let mut store = ReplicaStore::for_test(directory.path(), "db");
        let secret = Secret::default();
        let claim = Claim { vm: "db".into(), generation: Generation(1), holder: "a".into(), predecessor: None, secret };
        let suspended = || {
            let grace = Grace::default();
            grace.lock().ticked_at = Instant::now().checked_sub(grace::GRACE_PERIOD);
            grace
        };
        let grace = suspended();
        assert!(grace.defers(&mut store, &claim).unwrap() && grace.is_deferred());
        grace.confirm(Generation(0));
        assert!(!grace.is_deferred() && !grace.defers(&mut store, &claim).unwrap());
        store.claim(&claim).unwrap();
        assert!(!suspended().defers(&mut store, &claim).unwrap(), "the store has decided it");
    }
}
