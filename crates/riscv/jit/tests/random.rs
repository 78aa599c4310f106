//! Checks that random programs reach identical states when interpreted and when translated.
//!
//! `POLLUX_JIT_SEEDS=N` runs N seeds per test, and `POLLUX_JIT_SEED=S` runs only seed S. `POLLUX_JIT_STEPS`
//! sets the steps per seed. `POLLUX_JIT_COLD=1` clears the interpreter's caches after every step.

use crate::fuzz::boot::World;
use crate::fuzz::duel::{Plan, Tally, duel};

/// Steps of one seed.
const STEPS: u64 = 30_000;
/// Seeds of each kind.
const SEEDS: u64 = 160;

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect("a number"))
}

fn run(world: World, harts: u32) {
    let seeds = match number("POLLUX_JIT_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("POLLUX_JIT_SEEDS").unwrap_or(SEEDS),
    };
    let cold = number("POLLUX_JIT_COLD").is_some_and(|cold| cold != 0);
    let plan = Plan { world, harts, steps: number("POLLUX_JIT_STEPS").unwrap_or(STEPS), cold };
    let mut tally = Tally::default();
    for seed in seeds {
        match duel(seed, plan) {
            Ok(more) => tally.add(&more),
            Err(report) => {
                panic!(
                    "{report}\nAgain: POLLUX_JIT_SEED={seed} POLLUX_JIT_COLD={} cargo test -p pollux-jit random::",
                    u64::from(cold)
                )
            }
        }
    }
    println!("{plan:?}: {tally:?}");
}

#[test]
fn jit_matches_interpreter_in_machine_mode() {
    run(World::Machine, 1);
}

#[test]
fn jit_matches_interpreter_in_supervisor_mode() {
    run(World::Supervisor, 1);
}

#[test]
fn jit_matches_interpreter_in_user_mode() {
    run(World::User, 1);
}

#[test]
fn jit_matches_interpreter_with_three_harts() {
    run(World::Machine, 3);
}

#[test]
fn jit_matches_interpreter_with_three_paged_harts() {
    run(World::Supervisor, 3);
}
