//! Model-checks the production replication protocol and primary election over all interleavings of steps and faults,
//! within bounds.
//!
//! The state contains the real [`Primary`](pollux_protocol::Primary), [`Backup`](pollux_protocol::Backup) and
//! `MemoryArbiter`. The arbiter is the store's primary-election interface: a replica submits a *claim* to become the
//! primary (the *holder*) for a *generation* (failover number). The machine is a stub ([`stub_machine`]), and [`step`]
//! stands in for `pollux-replication`. `stateright` enumerates the states.
//!
//! # Time
//!
//! The protocol compares a [`HostTime`](pollux_protocol::HostTime) only with earlier readings on the same host and
//! never sends it. Each host therefore has an independent clock in abstract units: the heartbeat interval is one unit,
//! the failure timeout two, and the claim retry interval one. A clock advances only through an action, by one unit
//! ([`Action::Tick`]) or by a full failure timeout that the process does not notice ([`Action::LongPause`]). This
//! covers every speed ratio, delay and pause that yields the same order of timeouts and steps, keeps the state space
//! finite, and does not assume similar clock rates. The model says nothing about durations.
//!
//! Throttling the primary when the backup lags (which works in units of 10 ms) and progress records are inactive here.
//! They affect speed but not roles.
//!
//! With a shared disk, the primary's lease (the time during which the backup cannot have taken over) depends on the
//! peer's clock rate. In that case all clocks advance together, but a process may read its clock late.
//!
//! [`Failure::property`] lists the invariants. The `start` module covers pair startup and shutdown. Disks, devices and
//! real timing are not modeled.

pub mod actions;
pub mod backups;
pub mod bounds;
mod checkpoints;
pub mod configs;
pub mod joining;
mod properties;
mod recovery_cache;
pub mod run;
pub mod start;
pub mod state;
mod step;
pub mod stub_machine;

pub use actions::Action;
pub use bounds::Bounds;
pub use configs::{CONFIGS, Config};
pub use recovery_cache::RecoveryCache;
pub use run::{Counterexample, Outcome, SearchOptions, check};
pub use state::{Failure, InitialRoles, ModelState};

use pollux_protocol::{HaltReason, Role};
use pollux_types::Generation;
use state::{DownReason, Host, ProcessState};
use stateright::{Model, Property};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The model that `stateright` explores.
#[derive(Debug)]
pub struct ProtocolModel {
    /// Initial state, including the fault bounds.
    pub initial_state: ModelState,
    recovery_cache: RecoveryCache,
}

/// Situations that at least one configuration must reach, to show that the faults have an effect.
pub const COVERAGE_GOALS: [&str; 11] = [
    "the backup has taken over",
    "the primary has continued unprotected",
    "a replica has lost its claim",
    "the backup claims while the primary is still active",
    "a primary has handed the VM over",
    "a backup that was added to a running VM has taken over",
    "the VM has survived two host crashes",
    "a former backup has lost its claim",
    "a backup has taken over from a checkpoint",
    "a primary has kept one of two backups across a claim",
    "a backup has taken over from a primary that crashed just after winning",
];

impl Failure {
    /// Returns the name of the violated property.
    #[must_use]
    pub fn property(&self) -> &'static str {
        match self {
            Self::TwoPrimariesReleased(_) => "at most one replica releases outputs in each generation",
            Self::SplitBrain => "at most one replica runs unprotected, and only in the newest generation",
            Self::InconsistentOutput(_) => "outputs are consistent across failover",
            Self::MissingFromMachine(_) => "the running machine has produced every released output",
            Self::Gap(_) => "released outputs have no gaps",
            Self::ReleasedWithoutLease => "output requires a lease or a won claim",
            Self::StartedTwice => "a VM that has a primary is not started again",
            Self::Panicked(_) => "no assertion fails",
            Self::Stuck(_) => "after the faults stop, the VM runs and replicas of older generations halt",
            Self::ClaimedWithoutNetwork => "a replica that clients cannot reach delays its claim",
            Self::IneligibleWinner(_) => "only the primary or its backup wins the next generation",
            Self::UnprotectedPrimaryWaited => "an unprotected primary holds no outputs and makes no claims",
            Self::ConcurrentJoins => "only one backup syncs at a time",
            Self::ClaimedAfterDismissal => "a dismissed backup does not try to become primary",
            Self::ReleasedAfterTakeover => "with a shared disk, no output leaves after a takeover",
            Self::MissingFromBackup(_) => "every backup has the log of every released output",
            Self::WrongSuccessor => "a handover goes to one backup, which clients can reach if possible",
            Self::FalsePeerFault => "a correct peer is never reported as faulty",
        }
    }
}

impl ProtocolModel {
    fn any_unprotected(state: &ModelState, predicate: fn(&Host) -> bool) -> bool {
        state.hosts.iter().any(|host_state| host_state.runs_unprotected() && predicate(host_state))
    }

    /// Returns whether a host has halted for a reason that matches `predicate`.
    fn any_halted(state: &ModelState, predicate: impl Fn(&HaltReason) -> bool) -> bool {
        state.hosts.iter().any(|host_state| matches!(&host_state.process, ProcessState::Down(DownReason::Halted(reason)) if predicate(reason)))
    }

    /// Returns whether one of the initial two backups is still a backup in a later generation.
    fn has_kept_backup(state: &ModelState) -> bool {
        let is_kept = |backup: &Host| !backup.joined && backup.role() == Some((Role::Backup, Generation(2)));
        state.hosts.iter().any(is_kept)
    }

    /// Returns whether a backup runs the VM in the third generation, after its primary crashed during a claim.
    fn has_skipped_generation(state: &ModelState) -> bool {
        let is_successor = |backup: &Host| !backup.joined && backup.is_active_after(Generation(2));
        state.hosts[0].kept.is_some() && !state.hosts[0].is_up() && state.hosts.iter().any(is_successor)
    }

    /// Returns whether the VM has a new backup and a former backup has lost its claim.
    fn former_backup_lost_claim(state: &ModelState) -> bool {
        let newest = state.newest.map(|(generation, _)| generation);
        let is_lost_claim =
            |reason: &HaltReason| matches!(reason, HaltReason::LostClaim(generation) if Some(*generation) == newest);
        state.protected_pair().is_some() && Self::any_halted(state, is_lost_claim)
    }
}

impl Model for ProtocolModel {
    type State = ModelState;
    type Action = Action;

    fn init_states(&self) -> Vec<ModelState> {
        vec![self.initial_state.clone()]
    }

    fn actions(&self, state: &ModelState, actions: &mut Vec<Action>) {
        state.actions(actions);
    }

    fn next_state(&self, previous: &ModelState, action: Action) -> Option<ModelState> {
        let next = catch_unwind(AssertUnwindSafe(|| {
            let mut next = previous.next_state(action)?;
            if next.failure.is_none() {
                next.failure = next.check_safety();
            }
            Some(next)
        }));
        next.unwrap_or_else(|panic| {
            Some(ModelState { failure: Some(run::panic_to_failure(panic.as_ref())), ..previous.clone() })
        })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let [
            takeover,
            unprotected,
            lost_claim,
            early_claim,
            handover,
            new_backup_takeover,
            two_crashes,
            former_backup,
            checkpoint,
            kept_backup,
            skipped_generation,
        ] = COVERAGE_GOALS;
        vec![
            Property::always("all safety properties hold", |_, state: &ModelState| state.failure.is_none()),
            Property::always("the system recovers after the faults stop", |model: &Self, state| {
                run::check_recovery(state, &model.recovery_cache).is_ok()
            }),
            Property::sometimes(takeover, |_, state| {
                Self::any_unprotected(state, |host_state| host_state.primary_holder.is_some())
            }),
            Property::sometimes(unprotected, |_, state| {
                Self::any_unprotected(state, |host_state| {
                    host_state.primary_holder.is_none() && host_state.peer.is_some()
                })
            }),
            Property::sometimes(lost_claim, |_, state| {
                Self::any_halted(state, |r| matches!(r, HaltReason::LostClaim(_)))
            }),
            Property::sometimes(early_claim, |_, state: &ModelState| {
                let is_primary = |host: usize| state.hosts[host].has_role(Role::Primary);
                state
                    .hosts
                    .iter()
                    .any(|host_state| host_state.has_role(Role::Claiming) && host_state.peer.is_some_and(is_primary))
            }),
            Property::sometimes(handover, |_, state| {
                Self::any_halted(state, |r| matches!(r, HaltReason::HandedOver(_)))
            }),
            Property::sometimes(new_backup_takeover, |_, state| {
                Self::any_unprotected(state, |host_state| host_state.joined)
            }),
            Property::sometimes(two_crashes, |_, state: &ModelState| {
                let has_crashed =
                    |host_state: &&Host| matches!(host_state.process, ProcessState::Down(DownReason::Crashed));
                state.hosts.iter().filter(has_crashed).count() > 1 && Self::any_unprotected(state, |_| true)
            }),
            Property::sometimes(former_backup, |_, state| Self::former_backup_lost_claim(state)),
            Property::sometimes(checkpoint, |_, state| {
                Self::any_unprotected(state, |host_state| host_state.from_checkpoint)
            }),
            Property::sometimes(kept_backup, |_, state| Self::has_kept_backup(state)),
            Property::sometimes(skipped_generation, |_, state| Self::has_skipped_generation(state)),
        ]
    }
}
