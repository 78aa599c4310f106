//! Model-checks the startup and shutdown of a primary/backup pair: `cargo run --release -p pollux-sim --example start
//! -- [NAME]...`
//!
//! Prints one line per configuration. Exits with 0 if all properties hold, with 10 (and a trace) on a violation, and
//! with 1 on a missed coverage goal or a usage error.

use pollux_sim::model::start::{CONFIGS, COVERAGE_GOALS, check};
use std::process::ExitCode;
use std::time::Instant;

const EXIT_VIOLATION: u8 = 10;

fn main() -> ExitCode {
    let names: Vec<String> = std::env::args().skip(1).collect();
    if let Some(unknown) = names.iter().find(|name| CONFIGS.iter().all(|config| config.name != **name)) {
        eprintln!("unknown configuration {unknown:?}");
        return ExitCode::FAILURE;
    }
    // Panics in the checked code are reported as violations.
    std::panic::set_hook(Box::new(|_| {}));
    let mut missed_goals = COVERAGE_GOALS.to_vec();
    for config in CONFIGS.iter().filter(|config| names.is_empty() || names.iter().any(|n| n == config.name)) {
        let started = Instant::now();
        let outcome = check(config.initial_state());
        let name = config.name;
        let states = outcome.distinct_states;
        println!("{name:12} {states:>9} distinct states, {:>4} s: {}", started.elapsed().as_secs(), config.description);
        if let Some((failure, steps)) = outcome.failure {
            println!("broken in {name}, step {}: {failure:?}", steps.len());
            for (index, step) in steps.iter().enumerate() {
                println!("  {:>2} {step:?}", index + 1);
            }
            return ExitCode::from(EXIT_VIOLATION);
        }
        missed_goals.retain(|goal| outcome.missed_goals.contains(goal));
    }
    for goal in missed_goals.iter() {
        println!("not reached: {goal}");
    }
    if missed_goals.is_empty() || !names.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
