//! Model-checks pair startup and shutdown over all interleavings of steps and faults, within bounds.
//!
//! The model runs production code: [`PrimaryPairing`](pollux_protocol::pairing::PrimaryStart),
//! [`BackupPairing`](pollux_protocol::pairing::BackupStart), the shutdown logic
//! ([`generation_to_retire`](pollux_protocol::ending::to_spend)), [`Primary`](pollux_protocol::Primary),
//! [`Backup`](pollux_protocol::Backup) and the arbiter's [`MemoryArbiter`](pollux_arbiter::Ledger). A step is
//! one action, one message delivery or one fault: a crash, a link failure that drops messages in flight, an
//! unreachable arbiter or lost verdict, a failed host operation, a stop request, or a timeout. Authentication
//! tags are stubs that contain the secret.
//!
//! Each process has its own clock. A deadline can expire at any step, which covers every delay.
//!
//! The parent module models a running pair.

mod configs;
mod perform;
mod properties;
mod step;
mod world;

pub use configs::{CONFIGS, Config};
pub use step::Action;
pub use world::{Bounds, Failure, World};

use super::run::panic_to_failure;
use stateright::{Checker, HasDiscoveries, Model, Property};
use std::panic::{AssertUnwindSafe, catch_unwind};
use world::ProcessState;

/// Name of the checked property.
pub const RULES: &str = "pair startup and shutdown are correct";

/// Situations that at least one configuration must reach, to show that the faults have an effect.
pub const COVERAGE_GOALS: [&str; 5] = [
    "a pair runs",
    "a start has failed and the VM is free",
    "a backup has taken over from a primary that it paired with",
    "an intruder was disconnected",
    "a VM has ended and may be started again",
];

/// The model, defined by its initial state.
#[derive(Clone, Debug)]
struct Deployment(World);

impl Model for Deployment {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![self.0.clone()]
    }

    fn actions(&self, state: &World, actions: &mut Vec<Action>) {
        if state.failure.is_none() {
            state.actions(actions);
        }
    }

    fn next_state(&self, last: &World, action: Action) -> Option<World> {
        let next = catch_unwind(AssertUnwindSafe(|| {
            let mut next = last.clone();
            next.apply_action(action);
            next.check();
            next
        }));
        Some(next.unwrap_or_else(|panic| {
            let description = format!("{:?}", panic_to_failure(panic.as_ref()));
            World { failure: Some(Failure::Panicked(description)), ..last.clone() }
        }))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let [pair, failed, takeover, intruder, ended] = COVERAGE_GOALS;
        vec![
            Property::always(RULES, |_, world: &World| world.failure.is_none() && world.recovers().is_ok()),
            Property::sometimes(pair, |_, world: &World| {
                world.states().any(|side| matches!(side, ProcessState::Running(_)))
                    && world.states().any(|side| matches!(side, ProcessState::BackingUp(..)))
            }),
            Property::sometimes(failed, |_, world: &World| {
                world.has_given_up() && world.is_free() && world.ran.is_empty()
            }),
            Property::sometimes(takeover, |_, world: &World| {
                world.procs.iter().any(|at| at.is_backup && matches!(at.state, ProcessState::Running(_)))
            }),
            Property::sometimes(intruder, |_, world: &World| world.intruder_disconnected),
            Property::sometimes(ended, |_, world: &World| !world.ended.is_empty() && world.is_free()),
        ]
    }
}

/// Result of an exploration.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Distinct states visited.
    pub states: usize,
    /// The violation and its trace.
    pub failure: Option<(Failure, Vec<Action>)>,
    /// Coverage goals that were not reached.
    pub missed: Vec<&'static str>,
}

/// Explores until the state space is exhausted or a property is violated.
#[must_use]
pub fn check(start: World) -> Outcome {
    let checker = Deployment(start).checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let mut discoveries = checker.discoveries();
    let missed = COVERAGE_GOALS.into_iter().filter(|name| discoveries.remove(name).is_none()).collect();
    let failure = discoveries.into_values().next().and_then(|path| {
        let last = path.last_state();
        let failure = last.failure.clone().or_else(|| last.recovers().err())?;
        Some((failure, path.into_actions()))
    });
    Outcome { states: checker.unique_state_count(), failure, missed }
}
