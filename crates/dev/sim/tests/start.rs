//! Exhaustive model check of pair startup and shutdown, in all configurations.

use pollux_sim::model::start::{CONFIGS, COVERAGE_GOALS, check};

#[test]
fn startup_and_shutdown_have_no_violations() {
    let mut missed = COVERAGE_GOALS.to_vec();
    for config in &CONFIGS {
        let outcome = check(config.start());
        assert!(outcome.failure.is_none(), "{}: {:#?}", config.name, outcome.failure);
        println!("{}: {} distinct states", config.name, outcome.states);
        missed.retain(|goal| outcome.missed.contains(goal));
    }
    assert!(missed.is_empty(), "coverage goals not reached: {missed:?}");
}
