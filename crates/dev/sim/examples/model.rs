//! Explores the model:
//! `cargo run --release -p pollux-sim --example model -- [--quick] [--threads N] [--at-most STATES] [--depth-first] [NAME]...`
//!
//! Prints a line a deployment. Ends with 0 if all rules hold, with 10 and the steps if one is broken, with 1 if the
//! faults did not bite or the command makes no sense.

use pollux_sim::model::{CONFIGS, Config, Counterexample, Outcome, REACHED, Search, check};
use std::process::ExitCode;
use std::time::Instant;

/// A rule is broken.
const BROKEN: u8 = 10;
/// States of each deployment that are looked at before all of any: a rule that is missing mostly shows early, somewhere.
const FIRST_STATES: usize = 10_000;

fn main() -> ExitCode {
    let (mut quick, mut names) = (false, Vec::new());
    let mut search = Search { threads: 1, states_max: None, depth_first: false };
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--quick" => quick = true,
            "--depth-first" => search.depth_first = true,
            "--threads" => match arguments.next().and_then(|n| n.parse().ok()) {
                Some(n) if n > 0 => search.threads = n,
                _ => return usage("--threads wants a number"),
            },
            "--at-most" => match arguments.next().and_then(|n| n.parse().ok()) {
                Some(n) => search.states_max = Some(n),
                None => return usage("--at-most wants a number"),
            },
            name if CONFIGS.iter().any(|config| config.name == name) => names.push(argument),
            other => return usage(&format!("there is no deployment {other:?}")),
        }
    }
    // A panic of the code that is checked is a finding, and is told as one.
    std::panic::set_hook(Box::new(|_| {}));
    let wanted = |config: &&Config| {
        names.contains(&config.name.to_string()) || names.is_empty() && (config.quick || !quick)
    };
    let wanted: Vec<_> = CONFIGS.iter().filter(wanted).collect();
    if quick {
        let first = Search { states_max: Some(FIRST_STATES), ..search };
        for config in &wanted {
            if let Some(found) = check(config.start(), first).counterexample {
                return tell(config, &found);
            }
        }
    }
    let mut total = 0;
    let mut missed = REACHED.to_vec();
    for config in wanted {
        let began = Instant::now();
        let outcome = check(config.start(), search);
        total += outcome.states;
        print(config, &outcome, began.elapsed().as_secs());
        if let Some(found) = outcome.counterexample {
            return tell(config, &found);
        }
        missed.retain(|what| outcome.missed.contains(what));
    }
    println!("{total} distinct states, no rule broken");
    for what in &missed {
        println!("never: {what}");
    }
    if missed.is_empty() || !names.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print(config: &Config, outcome: &Outcome, seconds: u64) {
    let (name, about) = (config.name, config.about);
    let Outcome { states, reached, depth, .. } = outcome;
    println!(
        "{name:13} {states:>9} distinct states, {reached:>9} reached, at most {depth:>2} steps deep, {seconds:>4} s: {about}"
    );
}

fn tell(config: &Config, found: &Counterexample) -> ExitCode {
    println!("broken in {}, step {}: {}", config.name, found.steps.len(), found.property);
    println!("  {:?}", found.broken);
    for (index, step) in found.steps.iter().enumerate() {
        println!("  {:>2} {step:?}", index + 1);
    }
    if found.later {
        println!("     and then no more faults");
    }
    ExitCode::from(BROKEN)
}

fn usage(problem: &str) -> ExitCode {
    eprintln!("{problem}; usage: model [--quick] [--threads N] [--at-most STATES] [--depth-first] [NAME]...");
    for config in &CONFIGS {
        eprintln!("  {:13} {}", config.name, config.about);
    }
    ExitCode::FAILURE
}
