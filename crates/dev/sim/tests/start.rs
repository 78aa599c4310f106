//! Exhaustive model check of the startup and shutdown of a primary/backup pair, in all configurations.

use pollux_sim::model::start::{CONFIGS, COVERAGE_GOALS, check};

#[test]
fn startup_and_shutdown_have_no_violations() {
    let mut missed_goals = COVERAGE_GOALS.to_vec();
    for config in &CONFIGS {
        let outcome = check(config.initial_state());
        assert!(outcome.failure.is_none(), "{}: {:#?}", config.name, outcome.failure);
        println!("{}: {} distinct states", config.name, outcome.distinct_states);
        missed_goals.retain(|goal| outcome.missed_goals.contains(goal));
    }
    assert!(missed_goals.is_empty(), "coverage goals not reached: {missed_goals:?}");
}
