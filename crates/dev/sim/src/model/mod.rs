//! The shipped protocol and arbiter under a model checker: every order of steps and faults, within bounds.
//!
//! What is explored is [`Primary`](pollux_protocol::Primary), [`Backup`](pollux_protocol::Backup) and
//! [`Ledger`](pollux_arbiter::Ledger) themselves, cloned and hashed as they are; the machine is a toy ([`toy`]), and the
//! glue between them does what `pollux-replica` does ([`step`]). `stateright` enumerates the states.
//!
//! # Time
//!
//! The protocol reads a [`HostTime`](pollux_protocol::HostTime), compares it only with what the same host read earlier,
//! and never sends it. So each host has a clock of its own, in units that are small against nothing: a heartbeat is due
//! after one unit, a side is dead after two, an arbiter is asked again after one. A clock moves only by an action,
//! one unit at a time ([`Action::Tick`]) or by a whole failure timeout unnoticed ([`Action::Sleep`]), at any moment
//! and any number of times within the bound, whatever other clocks do. That covers every ratio of speeds, every
//! delay and every pause that ends in the same order of timeouts and steps; it keeps the number of states finite; and it
//! assumes less than the deployment does, where both clocks run at nearly one rate. What it cannot say is how long
//! anything takes.
//!
//! The lag loop (units of 10 ms) and progress records stand still here; they decide how fast, never who.
//!
//! Where a disk is shared, a lease promises something about the other side's clock. There all clocks move at once, and a
//! process may be late in looking at its own.
//!
//! Invariants: see [`Broken::property`]. Not here: how a pair begins and ends ([`start`]), disks, devices, real timing.

pub mod actions;
pub mod bounds;
mod checkpoints;
pub mod configs;
pub mod joining;
mod judge;
pub mod run;
pub mod start;
mod step;
pub mod toy;
pub mod world;

pub use actions::Action;
pub use bounds::Bounds;
pub use configs::{CONFIGS, Config};
pub use run::{Counterexample, Outcome, Search, check};
pub use world::{Broken, Start, World};

use pollux_protocol::{HaltReason, Role};
use stateright::{Model, Property};
use std::panic::{AssertUnwindSafe, catch_unwind};
use world::{Down, Host, Side};

/// A deployment, where it starts, and what may happen to it.
#[derive(Clone, Debug)]
pub struct Deployment {
    /// Where it starts.
    pub start: World,
}

/// What must be reached by some deployment, or the faults do not bite.
pub const REACHED: [&str; 9] = [
    "the backup has taken over",
    "the primary has gone on alone",
    "a side has lost its claim",
    "the backup claims while the primary is still one",
    "a side has handed the VM over",
    "a replica that joined has taken over",
    "the VM has outlived two hosts",
    "a backup of an earlier membership has lost its claim",
    "a backup has taken over from a checkpoint",
];

impl Broken {
    /// The rule that does not hold then.
    #[must_use]
    pub fn property(&self) -> &'static str {
        match self {
            Self::TwoReleased(_) => "in each generation at most one side releases outputs",
            Self::TwoRun => "at most one runs alone, and only in the newest generation",
            Self::Contradicted(_) => "no two outputs contradict each other",
            Self::Forgotten(_) => "who runs has made every output that was ever released",
            Self::Gap(_) => "no output is missing from what was released",
            Self::SpokeUnasked => {
                "a primary without a lease, or that claims, releases nothing before it has won"
            }
            Self::StartedTwice => "a VM that is somebody's is not started again",
            Self::Panicked(_) => "no assertion fails",
            Self::Stuck(_) => "when the faults stop, the VM runs on, and whoever is spent halts",
            Self::ClaimedUnserved => "who does not reach the service network waits before it claims",
            Self::Uncounted(_) => "only who has the VM, or is its backup, wins the next generation",
            Self::NotAlone => "who runs alone waits for nobody, and asks for nothing",
            Self::TwoJoin => "one replica joins at a time",
            Self::ClaimedLetGo => "who is let go claims nothing",
            Self::SpokeLate => "where a disk is shared, nothing leaves once another side is live",
            Self::Blamed => "nobody leaves a peer that keeps to the protocol",
        }
    }
}

impl Deployment {
    fn one_alone(world: &World, which: fn(&Host) -> bool) -> bool {
        world.hosts.iter().any(|at| at.runs_alone() && which(at))
    }

    /// Whether a host was halted for such a reason.
    fn halted(world: &World, which: impl Fn(&HaltReason) -> bool) -> bool {
        world.hosts.iter().any(|at| matches!(&at.side, Side::Down(Down::Halted(reason)) if which(reason)))
    }

    /// Whether a VM that has a new backup has outlived the claim of an old one.
    fn an_old_backup_has_lost(world: &World) -> bool {
        let newest = world.newest.map(|(generation, _)| generation);
        let lost = |reason: &HaltReason| matches!(reason, HaltReason::LostClaim(of) if Some(*of) == newest);
        world.protected().is_some() && Self::halted(world, lost)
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
            if next.broken.is_none() {
                next.broken = next.judge();
            }
            Some(next)
        }));
        next.unwrap_or_else(|panic| {
            Some(World { broken: Some(run::panicked(panic.as_ref())), ..last.clone() })
        })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let [takeover, alone, lost, claims, handed, joined, outlived, earlier, checkpoint] = REACHED;
        vec![
            Property::always("every rule holds", |_, w: &World| w.broken.is_none()),
            Property::always("and goes on to hold when the faults stop", |_, w| run::ends_well(w).is_ok()),
            Property::sometimes(takeover, |_, w| Self::one_alone(w, |at| at.backs.is_some())),
            Property::sometimes(alone, |_, w| {
                Self::one_alone(w, |at| at.backs.is_none() && at.peer.is_some())
            }),
            Property::sometimes(lost, |_, w| Self::halted(w, |r| matches!(r, HaltReason::LostClaim(_)))),
            Property::sometimes(claims, |_, w: &World| {
                let is_primary = |host: usize| w.hosts[host].is(Role::Primary);
                w.hosts.iter().any(|at| at.is(Role::Claiming) && at.peer.is_some_and(is_primary))
            }),
            Property::sometimes(handed, |_, w| Self::halted(w, |r| matches!(r, HaltReason::HandedOver(_)))),
            Property::sometimes(joined, |_, w| Self::one_alone(w, |at| at.joined)),
            Property::sometimes(outlived, |_, w: &World| {
                let is_lost = |at: &&Host| matches!(at.side, Side::Down(Down::Crashed));
                w.hosts.iter().filter(is_lost).count() > 1 && Self::one_alone(w, |_| true)
            }),
            Property::sometimes(earlier, |_, w| Self::an_old_backup_has_lost(w)),
            Property::sometimes(checkpoint, |_, w| Self::one_alone(w, |at| at.passed_over)),
        ]
    }
}
