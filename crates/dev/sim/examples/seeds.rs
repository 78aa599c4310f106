//! Runs the simulator for mutation testing: `cargo run --release -p pollux-sim --example seeds --
//! [--checkpoints | --remus] [--hosts N] [SEEDS]`
//!
//! Runs seeds 1 to SEEDS (default 1000) like `pollux-lab simulate --first --seeds SEEDS`, with fewer build
//! dependencies. Exits with 0 if all pass. At the first failure, prints a line that starts with "broken" and
//! exits with 10. A seed that hangs counts as a failure, because a mutation can cause an infinite loop.
//!
//! `--hosts N` overrides the host count; with more than two hosts the running VM gets new backups.
//! `--checkpoints` and `--remus` force that strategy.

use pollux_sim::{BootedGuest, Plan, StrategyKind, run_seeds};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const EXIT_VIOLATION: u8 = 10;
/// A seed normally takes milliseconds, so one that takes this long has hung.
const SEED_TIMEOUT_S: u64 = 60;

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1).peekable();
    let flags = [("--checkpoints", StrategyKind::Checkpoint), ("--remus", StrategyKind::Remus)];
    let strategy = flags.into_iter().find(|(flag, _)| arguments.next_if(|arg| arg == flag).is_some());
    let has_hosts = arguments.next_if(|arg| arg == "--hosts").is_some();
    let hosts = has_hosts.then(|| arguments.next().map(|hosts| hosts.parse::<usize>()));
    let seeds = arguments.next().map_or(Ok(1000), |n| n.parse::<u64>());
    let (None | Some(Some(Ok(_))), Ok(seeds), None) = (&hosts, seeds, arguments.next()) else {
        eprintln!("usage: seeds [--checkpoints | --remus] [--hosts N] [SEEDS]");
        return ExitCode::FAILURE;
    };
    let hosts = hosts.flatten().and_then(Result::ok);
    let booted_guest = BootedGuest::boot();
    // Panics in the code under test are reported as violations.
    std::panic::set_hook(Box::new(|_| {}));
    std::thread::spawn(watchdog);
    let started = Instant::now();
    let totals = run_seeds(
        1,
        |seed| {
            let plan = Plan::from_seed(seed, None, hosts);
            if let Some((_, kind)) = strategy { plan.with_strategy(kind) } else { plan }
        },
        &booted_guest,
        |totals, seed| {
            CURRENT_SEED.store(seed, Ordering::Relaxed);
            totals.runs < seeds && totals.failed_seeds.is_empty()
        },
        |plan, report| {
            if let Some(violation) = &report.violation {
                println!("broken in seed {}: {}: {}", plan.seed, violation.property, violation.description);
            }
        },
    );
    print!("{}", totals.describe(1, started.elapsed()));
    if totals.failed_seeds.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_VIOLATION) }
}

static CURRENT_SEED: AtomicU64 = AtomicU64::new(0);

/// Exits the process if a seed hangs.
fn watchdog() {
    let mut seed = 0;
    let mut seconds = 0;
    loop {
        std::thread::sleep(Duration::from_secs(1));
        let current = CURRENT_SEED.load(Ordering::Relaxed);
        seconds = if current == seed { seconds + 1 } else { 0 };
        seed = current;
        if seconds >= SEED_TIMEOUT_S {
            println!("broken in seed {seed}: time advances: timed out after {SEED_TIMEOUT_S} s");
            std::process::exit(EXIT_VIOLATION.into());
        }
    }
}
