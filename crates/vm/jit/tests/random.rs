//! Checks that random programs reach identical states when interpreted and when translated.
//!
//! `POLLUX_JIT_SEEDS=N` runs N seeds per test, and `POLLUX_JIT_SEED=S` runs only seed S. `POLLUX_JIT_STEPS` sets the
//! instructions per seed. `POLLUX_JIT_COLD=1` clears the interpreter's caches after every instruction.

use crate::fuzz::boot::PrivilegeMode;
use crate::fuzz::duel::{RunConfig, RunStats, run_seed};

/// Default number of instructions per seed.
const STEPS: u64 = 30_000;
/// Default number of seeds per test.
const SEEDS: u64 = 60;

fn env_number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect("parse the environment variable as a number"))
}

fn run_seeds(privilege: PrivilegeMode, harts: u32) {
    let seeds = match env_number("POLLUX_JIT_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..env_number("POLLUX_JIT_SEEDS").unwrap_or(SEEDS),
    };
    let clear_caches = env_number("POLLUX_JIT_COLD").is_some_and(|clear_caches| clear_caches != 0);
    let run_config =
        RunConfig { privilege, harts, steps: env_number("POLLUX_JIT_STEPS").unwrap_or(STEPS), clear_caches };
    let mut stats = RunStats::default();
    for seed in seeds {
        match run_seed(seed, run_config) {
            Ok(seed_stats) => stats.add(&seed_stats),
            Err(report) => {
                panic!(
                    "{report}\nTo reproduce: POLLUX_JIT_SEED={seed} POLLUX_JIT_COLD={} cargo test -p \
                     pollux-jit random::",
                    u64::from(clear_caches)
                )
            }
        }
    }
    println!("{run_config:?}: {stats:?}");
}

#[test]
fn jit_matches_interpreter_in_machine_mode() {
    run_seeds(PrivilegeMode::Machine, 1);
}

#[test]
fn jit_matches_interpreter_in_supervisor_mode() {
    run_seeds(PrivilegeMode::Supervisor, 1);
}

#[test]
fn jit_matches_interpreter_in_user_mode() {
    run_seeds(PrivilegeMode::User, 1);
}

#[test]
fn jit_matches_interpreter_with_three_harts() {
    run_seeds(PrivilegeMode::Machine, 3);
}

#[test]
fn jit_matches_interpreter_with_three_paged_harts() {
    run_seeds(PrivilegeMode::Supervisor, 3);
}
