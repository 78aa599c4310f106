//! Runs the protocol model checker: `cargo run --release -p pollux-sim --example model -- [--quick]
//! [--threads N] [--at-most STATES] [--depth-first] [NAME]...`
//!
//! Prints one line per configuration. Exits with 0 if all properties hold, with 10 (and a trace) on a
//! violation, and with 1 on a missed coverage goal or a usage error.

use pollux_sim::model::{CONFIGS, COVERAGE_GOALS, Config, Counterexample, Outcome, SearchOptions, check};
use std::process::ExitCode;
use std::time::Instant;

const EXIT_VIOLATION: u8 = 10;
/// States per configuration in a shallow first pass. Most bugs show up early in at least one configuration.
const FIRST_PASS_STATES: usize = 10_000;

fn main() -> ExitCode {
    let mut quick = false;
    let mut names = Vec::new();
    let mut search = SearchOptions { threads: 1, max_states: None, depth_first: false };
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--quick" => quick = true,
            "--depth-first" => search.depth_first = true,
            "--threads" => match arguments.next().and_then(|n| n.parse().ok()) {
                Some(n) if n > 0 => search.threads = n,
                _ => return usage("--threads requires a positive number"),
            },
            "--at-most" => match arguments.next().and_then(|n| n.parse().ok()) {
                Some(n) => search.max_states = Some(n),
                None => return usage("--at-most requires a number"),
            },
            name if CONFIGS.iter().any(|config| config.name == name) => names.push(argument),
            other => return usage(&format!("unknown configuration {other:?}")),
        }
    }
    // Panics in the checked code are reported as violations.
    std::panic::set_hook(Box::new(|_| {}));
    let selected =
        |config: &&Config| names.contains(&config.name.to_string()) || (names.is_empty() && (config.quick || !quick));
    let selected: Vec<_> = CONFIGS.iter().filter(selected).collect();
    if quick {
        let first_pass = SearchOptions { max_states: Some(FIRST_PASS_STATES), ..search };
        for config in &selected {
            if let Some(counterexample) = check(config.initial_state(), first_pass).counterexample {
                return report_counterexample(config, &counterexample);
            }
        }
    }
    let mut total = 0;
    let mut missed_goals = COVERAGE_GOALS.to_vec();
    for config in selected {
        let started = Instant::now();
        let outcome = check(config.initial_state(), search);
        total += outcome.distinct_states;
        print_outcome(config, &outcome, started.elapsed().as_secs());
        if let Some(counterexample) = outcome.counterexample {
            return report_counterexample(config, &counterexample);
        }
        missed_goals.retain(|goal| outcome.missed_goals.contains(goal));
    }
    println!("{total} distinct states, no violations");
    for goal in &missed_goals {
        println!("not reached: {goal}");
    }
    if missed_goals.is_empty() || !names.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print_outcome(config: &Config, outcome: &Outcome, seconds: u64) {
    let name = config.name;
    let description = config.description;
    let Outcome { distinct_states, reached_states, depth, .. } = outcome;
    println!(
        "{name:13} {distinct_states:>9} distinct states, {reached_states:>9} reached, at most {depth:>2} steps deep, {seconds:>4} s: {description}"
    );
}

fn report_counterexample(config: &Config, counterexample: &Counterexample) -> ExitCode {
    println!("broken in {}, step {}: {}", config.name, counterexample.steps.len(), counterexample.property);
    println!("  {:?}", counterexample.failure);
    for (index, step) in counterexample.steps.iter().enumerate() {
        println!("  {:>2} {step:?}", index + 1);
    }
    if counterexample.is_liveness {
        println!("     followed by fault-free execution");
    }
    ExitCode::from(EXIT_VIOLATION)
}

fn usage(problem: &str) -> ExitCode {
    eprintln!("{problem}; usage: model [--quick] [--threads N] [--at-most STATES] [--depth-first] [NAME]...");
    for config in &CONFIGS {
        eprintln!("  {:13} {}", config.name, config.description);
    }
    ExitCode::FAILURE
}
