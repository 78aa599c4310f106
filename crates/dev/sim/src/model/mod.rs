//! Model-checks the production protocol and arbiter over all interleavings of steps and faults, within
//! bounds.
//!
//! The state contains the real [`Primary`](pollux_protocol::Primary), [`Backup`](pollux_protocol::Backup) and
//! [`MemoryArbiter`](pollux_arbiter::Ledger). The machine is a stub ([`toy`]), and [`step`] stands in for
//! `pollux-replica`. `stateright` enumerates the states.
//!
//! # Time
//!
//! The protocol compares a [`HostTime`](pollux_protocol::HostTime) only with earlier readings on the same
//! host and never sends it. Each host therefore has an independent clock in abstract units: the heartbeat
//! interval is one unit, the failure timeout two, and the claim retry interval one. A clock advances only
//! through an action, by one unit ([`Action::Tick`]) or by a full failure timeout that the process does not
//! notice ([`Action::LongPause`]). This covers every speed ratio, delay and pause that yields the same order
//! of timeouts and steps, keeps the state space finite, and does not assume similar clock rates. The model
//! says nothing about durations.
//!
//! Lag control (in units of 10 ms) and progress records are inactive here. They affect speed but not roles.
//!
//! With a shared disk, a lease depends on the peer's clock rate. In that case all clocks advance together,
//! but a process may read its clock late.
//!
//! [`Failure::property`] lists the invariants. [`start`] covers pair startup and shutdown. Disks, devices and
//! real timing are not modeled.

pub mod actions;
pub mod bounds;
mod checkpoints;
pub mod configs;
pub mod joining;
mod properties;
pub mod run;
pub mod start;
mod step;
pub mod toy;
pub mod world;

pub use actions::Action;
pub use bounds::Bounds;
pub use configs::{CONFIGS, Config};
pub use run::{Counterexample, Outcome, SearchOptions, check};
pub use world::{Failure, InitialRoles, World};

use pollux_protocol::{HaltReason, Role};
use stateright::{Model, Property};
use std::panic::{AssertUnwindSafe, catch_unwind};
use world::{DownReason, Host, ProcessState};

/// The model that `stateright` explores.
#[derive(Clone, Debug)]
pub struct Deployment {
    /// Initial state, including the fault bounds.
    pub start: World,
}

/// Situations that at least one configuration must reach, to show that the faults have an effect.
pub const COVERAGE_GOALS: [&str; 9] = [
    "the backup has taken over",
    "the primary has continued unprotected",
    "a replica has lost its claim",
    "the backup claims while the primary is still active",
    "a primary has handed the VM over",
    "a replica that joined has taken over",
    "the VM has survived two host crashes",
    "a former backup has lost its claim",
    "a backup has taken over from a checkpoint",
];

impl Failure {
    /// Returns the name of the violated property.
    #[must_use]
    pub fn property(&self) -> &'static str {
        match self {
            Self::TwoReleased(_) => "at most one replica releases outputs in each generation",
            Self::SplitBrain => "at most one replica runs unprotected, and only in the newest generation",
            Self::Contradicted(_) => "no two outputs contradict each other",
            Self::MissingFromMachine(_) => "the running machine has produced every released output",
            Self::Gap(_) => "released outputs have no gaps",
            Self::ReleasedWithoutLease => "output requires a lease or a won claim",
            Self::StartedTwice => "a VM that has a holder is not started again",
            Self::Panicked(_) => "no assertion fails",
            Self::Stuck(_) => "after the faults stop, the VM runs and replicas of retired generations halt",
            Self::ClaimedWithoutNetwork => "a replica without the service network delays its claim",
            Self::IneligibleWinner(_) => "only the holder or its backup wins the next generation",
            Self::SoloWaited => "an unprotected primary holds no outputs and makes no claims",
            Self::ConcurrentJoins => "one replica joins at a time",
            Self::ClaimedAfterRelease => "a released backup does not claim",
            Self::ReleasedAfterTakeover => "with a shared disk, no output leaves after a takeover",
            Self::FalsePeerFault => "a correct peer is never reported as faulty",
        }
    }
}

impl Deployment {
    fn any_solo(world: &World, predicate: fn(&Host) -> bool) -> bool {
        world.hosts.iter().any(|host_state| host_state.is_solo() && predicate(host_state))
    }

    /// Returns whether a host has halted for a reason that matches `predicate`.
    fn any_halted(world: &World, predicate: impl Fn(&HaltReason) -> bool) -> bool {
        world.hosts.iter().any(|host_state| matches!(&host_state.side, ProcessState::DownReason(DownReason::Halted(reason)) if predicate(reason)))
    }

    /// Returns whether the VM has a new backup and a former backup has lost its claim.
    fn former_backup_lost_claim(world: &World) -> bool {
        let newest = world.newest.map(|(generation, _)| generation);
        let lost = |reason: &HaltReason| matches!(reason, HaltReason::LostClaim(of) if Some(*of) == newest);
        world.protected().is_some() && Self::any_halted(world, lost)
    }
}

impl Model for Deployment {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![self.start.clone()]
    }

    fn actions(&self, state: &World, actions: &mut Vec<Action>) {
        state.actions(actions);
    }

    fn next_state(&self, last: &World, action: Action) -> Option<World> {
        let next = catch_unwind(AssertUnwindSafe(|| {
            let mut next = last.after(action)?;
            if next.failure.is_none() {
                next.failure = next.check();
            }
            Some(next)
        }));
        next.unwrap_or_else(|panic| {
            Some(World { failure: Some(run::panic_to_failure(panic.as_ref())), ..last.clone() })
        })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let [takeover, solo, lost, claims, handed, joined, outlived, earlier, checkpoint] = COVERAGE_GOALS;
        vec![
            Property::always("all safety properties hold", |_, w: &World| w.failure.is_none()),
            Property::always("the system recovers after the faults stop", |_, w| run::recovers(w).is_ok()),
            Property::sometimes(takeover, |_, w| Self::any_solo(w, |host_state| host_state.primary_holder.is_some())),
            Property::sometimes(solo, |_, w| {
                Self::any_solo(w, |host_state| host_state.primary_holder.is_none() && host_state.peer.is_some())
            }),
            Property::sometimes(lost, |_, w| Self::any_halted(w, |r| matches!(r, HaltReason::LostClaim(_)))),
            Property::sometimes(claims, |_, w: &World| {
                let is_primary = |host: usize| w.hosts[host].has_role(Role::Primary);
                w.hosts
                    .iter()
                    .any(|host_state| host_state.has_role(Role::Claiming) && host_state.peer.is_some_and(is_primary))
            }),
            Property::sometimes(handed, |_, w| Self::any_halted(w, |r| matches!(r, HaltReason::HandedOver(_)))),
            Property::sometimes(joined, |_, w| Self::any_solo(w, |host_state| host_state.joined)),
            Property::sometimes(outlived, |_, w: &World| {
                let is_lost =
                    |host_state: &&Host| matches!(host_state.side, ProcessState::DownReason(DownReason::Crashed));
                w.hosts.iter().filter(is_lost).count() > 1 && Self::any_solo(w, |_| true)
            }),
            Property::sometimes(earlier, |_, w| Self::former_backup_lost_claim(w)),
            Property::sometimes(checkpoint, |_, w| Self::any_solo(w, |host_state| host_state.from_checkpoint)),
        ]
    }
}
