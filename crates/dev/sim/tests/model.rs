//! Bounded breadth-first model check of the quick configurations. Full exploration, the other configurations
//! and mutation tests are separate commands (see docs/internals/testing.md).

use pollux_sim::model::{CONFIGS, COVERAGE_GOALS, SearchOptions, check};

/// State limit per configuration. Exploring all states takes half a minute.
const MAX_STATES: usize = 60_000;

#[test]
#[ignore = "too slow for CI"]
fn soak_quick_configurations_have_no_violations() {
    let mut missed_goals = COVERAGE_GOALS.to_vec();
    for config in CONFIGS.iter().filter(|config| config.quick) {
        let outcome = check(
            config.initial_state(),
            SearchOptions { threads: 2, max_states: Some(MAX_STATES), depth_first: false },
        );
        assert!(outcome.counterexample.is_none(), "{}: {:#?}", config.name, outcome.counterexample);
        assert!(outcome.complete || outcome.reached_states >= MAX_STATES);
        println!("{}: {} distinct states", config.name, outcome.distinct_states);
        missed_goals.retain(|goal| outcome.missed_goals.contains(goal));
    }
    assert!(missed_goals.is_empty(), "coverage goals not reached: {missed_goals:?}");
}
