//! The model check that every change goes through: the states of the quick deployments that come first, breadth first. All
//! of their states, the other deployments, and the mutants that prove that the check bites, are commands of their own
//! (docs/reliability.md).

use pollux_sim::model::{CONFIGS, REACHED, Search, check};

/// States reached of a deployment that are looked at: all of them take half a minute.
const STATES_MAX: usize = 60_000;

#[test]
fn no_order_of_steps_and_faults_breaks_a_rule_within_the_quick_bounds() {
    let mut missed = REACHED.to_vec();
    for config in CONFIGS.iter().filter(|config| config.quick) {
        let outcome =
            check(config.start(), Search { threads: 2, states_max: Some(STATES_MAX), depth_first: false });
        assert!(outcome.counterexample.is_none(), "{}: {:#?}", config.name, outcome.counterexample);
        assert!(outcome.complete || outcome.reached >= STATES_MAX);
        println!("{}: {} distinct states", config.name, outcome.states);
        missed.retain(|what| outcome.missed.contains(what));
    }
    assert!(missed.is_empty(), "faults must bite, but never: {missed:?}");
}
