//! Runs the model checker on a configuration and summarizes the result.
//!
//! A panic in the production code is reported as a violation, with its trace.

use super::state::{Failure, ModelState};
use super::{Action, COVERAGE_GOALS, ProtocolModel, RecoveryCache};
use stateright::{Checker, HasDiscoveries, Model};
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// A trace that violates a property.
#[derive(Clone, Debug)]
pub struct Counterexample {
    /// Name of the property.
    pub property: &'static str,
    /// Details of the violation.
    pub failure: Failure,
    /// Actions from the initial state.
    pub steps: Vec<Action>,
    /// Whether the violation appears only in the fault-free continuation of the trace.
    pub is_liveness: bool,
}

/// Result of an exploration.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Distinct states visited.
    pub distinct_states: usize,
    /// States reached, including duplicates.
    pub reached_states: usize,
    /// Steps on the longest path by which a state was first reached.
    pub depth: usize,
    /// Whether the entire state space was explored.
    pub complete: bool,
    /// The shortest counterexample found.
    pub counterexample: Option<Counterexample>,
    /// Coverage goals that were not reached.
    pub missed_goals: Vec<&'static str>,
}

/// Options for an exploration.
#[derive(Clone, Copy, Debug)]
pub struct SearchOptions {
    /// Number of worker threads.
    pub threads: usize,
    /// Stop after reaching this many states. `None` means no limit.
    pub max_states: Option<usize>,
    /// Search depth-first instead of breadth-first. Uses less memory but rarely finds the shortest trace.
    pub depth_first: bool,
}

/// Explores until the state space is exhausted, a property is violated, or the state limit is reached.
#[must_use]
pub fn check(initial_state: ModelState, search: SearchOptions) -> Outcome {
    let model = ProtocolModel { initial_state, recovery_cache: RecoveryCache::default() };
    let mut builder = model.checker().threads(search.threads).finish_when(HasDiscoveries::AnyFailures);
    if let Some(max_states) = search.max_states {
        builder = builder.target_state_count(max_states);
    }
    match search.depth_first {
        true => summarize(&builder.spawn_dfs().join(), search.max_states),
        false => summarize(&builder.spawn_bfs().join(), search.max_states),
    }
}

fn summarize(checker: &impl Checker<ProtocolModel>, max_states: Option<usize>) -> Outcome {
    let mut discoveries = checker.discoveries();
    let missed = COVERAGE_GOALS.into_iter().filter(|name| discoveries.remove(name).is_none()).collect();
    let shortest = discoveries.into_values().min_by_key(|path| path.clone().into_actions().len());
    let counterexample = shortest.and_then(|path| {
        let last = path.last_state();
        let (failure, is_liveness) = match &last.failure {
            Some(failure) => (failure.clone(), false),
            None => (check_recovery(last, &RecoveryCache::default()).err()?, true),
        };
        Some(Counterexample { property: failure.property(), failure, steps: path.into_actions(), is_liveness })
    });
    let hit_limit = max_states.is_some_and(|limit| checker.state_count() >= limit);
    Outcome {
        distinct_states: checker.unique_state_count(),
        reached_states: checker.state_count(),
        depth: checker.max_depth(),
        complete: counterexample.is_none() && !hit_limit,
        counterexample,
        missed_goals: missed,
    }
}

/// Checks that the state recovers without further faults. Skips states that already have a violation.
pub(super) fn check_recovery(state: &ModelState, cache: &RecoveryCache) -> Result<(), Failure> {
    if state.failure.is_some() {
        return Ok(());
    }
    catch_unwind(AssertUnwindSafe(|| state.check_liveness(cache)))
        .unwrap_or_else(|panic| Err(panic_to_failure(panic.as_ref())))
}

/// Converts a panic payload to a violation.
pub(super) fn panic_to_failure(panic: &(dyn Any + Send)) -> Failure {
    let text = panic.downcast_ref::<String>().cloned();
    let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).into()));
    Failure::Panicked(text.unwrap_or_else(|| "no panic message".into()))
}
