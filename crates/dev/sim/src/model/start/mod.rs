//! Model-checks the startup and shutdown of a primary/backup pair over all interleavings of steps and faults, within
//! bounds.
//!
//! The model runs production code: `PrimaryPairing` and `BackupPairing` (the two sides of the handshake), the shutdown
//! logic (`generation_to_retire`), [`Primary`](pollux_protocol::Primary), [`Backup`](pollux_protocol::Backup) and
//! `MemoryArbiter` (the store's primary election). A step is one action, one message delivery or one fault: a crash, a
//! link failure that drops messages in flight, an unreachable store or a lost response from it, a failed host
//! operation, a stop request, or a timeout. Authentication tags are stubs that contain the secret.
//!
//! Each process has its own clock. A deadline can expire at any step, which covers every delay.
//!
//! The parent module models a running pair.

mod configs;
mod perform;
mod properties;
mod state;
mod step;

pub use configs::{CONFIGS, Config};
pub use state::{Bounds, Failure, StartupState};
pub use step::Action;

use super::run::panic_to_failure;
use state::ProcessState;
use stateright::{Checker, HasDiscoveries, Model, Property};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Name of the checked property.
pub const PROPERTY: &str = "pair startup and shutdown are correct";

/// Situations that at least one configuration must reach, to show that the faults have an effect.
pub const COVERAGE_GOALS: [&str; 5] = [
    "a pair runs",
    "a start has failed and the VM may be started again",
    "a backup has taken over from a primary that it paired with",
    "an intruder was disconnected",
    "a VM has ended and may be started again",
];

/// The model, defined by its initial state.
#[derive(Clone, Debug)]
struct StartupModel(StartupState);

impl Model for StartupModel {
    type State = StartupState;
    type Action = Action;

    fn init_states(&self) -> Vec<StartupState> {
        vec![self.0.clone()]
    }

    fn actions(&self, state: &StartupState, actions: &mut Vec<Action>) {
        if state.failure.is_none() {
            state.actions(actions);
        }
    }

    fn next_state(&self, previous: &StartupState, action: Action) -> Option<StartupState> {
        let next = catch_unwind(AssertUnwindSafe(|| {
            let mut next = previous.clone();
            next.apply_action(action);
            next.check_safety();
            next
        }));
        Some(next.unwrap_or_else(|panic| {
            let description = format!("{:?}", panic_to_failure(panic.as_ref()));
            StartupState { failure: Some(Failure::Panicked(description)), ..previous.clone() }
        }))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let [pair, failed, takeover, intruder, ended] = COVERAGE_GOALS;
        vec![
            Property::always(PROPERTY, |_, state: &StartupState| {
                state.failure.is_none() && state.check_recovery().is_ok()
            }),
            Property::sometimes(pair, |_, state: &StartupState| {
                state.process_states().any(|process_state| matches!(process_state, ProcessState::Running(_)))
                    && state.process_states().any(|process_state| matches!(process_state, ProcessState::BackingUp(..)))
            }),
            Property::sometimes(failed, |_, state: &StartupState| {
                state.has_failed_start() && state.may_start() && state.ran_generations.is_empty()
            }),
            Property::sometimes(takeover, |_, state: &StartupState| {
                state
                    .processes
                    .iter()
                    .any(|process| process.is_backup && matches!(process.state, ProcessState::Running(_)))
            }),
            Property::sometimes(intruder, |_, state: &StartupState| state.intruder_disconnected),
            Property::sometimes(ended, |_, state: &StartupState| {
                !state.ended_generations.is_empty() && state.may_start()
            }),
        ]
    }
}

/// Result of an exploration.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Distinct states visited.
    pub distinct_states: usize,
    /// The violation and its trace.
    pub failure: Option<(Failure, Vec<Action>)>,
    /// Coverage goals that were not reached.
    pub missed_goals: Vec<&'static str>,
}

/// Explores until the state space is exhausted or a property is violated.
#[must_use]
pub fn check(initial_state: StartupState) -> Outcome {
    let checker = StartupModel(initial_state).checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let mut discoveries = checker.discoveries();
    let missed = COVERAGE_GOALS.into_iter().filter(|name| discoveries.remove(name).is_none()).collect();
    let failure = discoveries.into_values().next().and_then(|path| {
        let last = path.last_state();
        let failure = last.failure.clone().or_else(|| last.check_recovery().err())?;
        Some((failure, path.into_actions()))
    });
    Outcome { distinct_states: checker.unique_state_count(), failure, missed_goals: missed }
}
