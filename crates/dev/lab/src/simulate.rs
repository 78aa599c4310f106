//! `pollux-lab simulate`: command-line interface of `pollux-sim`. Runs either one seed and prints its event timeline,
//! or many seeds and prints only the failures and totals.
//!
//! The wall clock is used only to report speed and to end a soak test; no run depends on it.

use clap::{Args, ValueEnum};
use pollux_sim::{BootedGuest, MachineKind, Plan, StrategyKind, Totals, run as simulate, run_seeds, shrink};
use std::time::{Duration, Instant};

#[derive(Args, Debug)]
pub struct SimulateArgs {
    /// Run this seed and print its timeline, which is reproducible byte for byte
    #[arg(long, conflicts_with_all = ["seeds", "hours"])]
    seed: Option<u64>,
    /// With --seed: inject only these faults, by index, such as 0,3 ('' for none)
    #[arg(long, requires = "seed", value_name = "NUMBERS")]
    only: Option<String>,
    /// Number of seeds to run; failing seeds are printed
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// First seed
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Run consecutive seeds for this many hours instead
    #[arg(long, conflicts_with = "seeds")]
    hours: Option<f64>,
    /// Machine for all runs [default: from the seed; one in eight uses the RISC-V emulator]
    #[arg(long, value_enum)]
    machine: Option<Machine>,
    /// Number of hosts, 2 to 8 [default: from the seed; one in three has a spare]. With more than two, the VM
    /// gets new backups and is restarted as needed
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(2..=8))]
    hosts: Option<u8>,
    /// Replication strategy for all runs [default: from the seed]
    #[arg(long, value_enum)]
    strategy: Option<Strategy>,
    /// Stop at the first failing seed
    #[arg(long)]
    first: bool,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum Machine {
    /// A fast model in which each output includes a hash of all earlier events
    Model,
    /// The RISC-V emulator with the embedded test guest
    Guest,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum Strategy {
    Lockstep,
    /// Both the original and the revised epoch protocol
    Epoch,
    Checkpoint,
    /// Outputs wait for checkpoints, and the model machine is not deterministic
    Remus,
}

/// Returns whether every seed passed.
pub fn run(args: &SimulateArgs) -> bool {
    let booted_guest = BootedGuest::boot();
    // Panics in the code under test are reported as violations.
    std::panic::set_hook(Box::new(|_| {}));
    let failed = match args.seed {
        Some(seed) => run_single(args, seed, &booted_guest),
        None => run_many(args, &booted_guest),
    };
    !failed
}

impl SimulateArgs {
    fn machine(&self) -> Option<MachineKind> {
        self.machine.map(|machine| match machine {
            Machine::Model => MachineKind::Model,
            Machine::Guest => MachineKind::Guest,
        })
    }

    /// Returns the plan for `seed`, with the command-line overrides applied.
    fn plan(&self, seed: u64) -> Plan {
        let plan = Plan::from_seed(seed, self.machine(), self.hosts.map(usize::from));
        let kind = self.strategy.map(|strategy| match strategy {
            Strategy::Lockstep => StrategyKind::Lockstep,
            Strategy::Epoch => StrategyKind::Epoch,
            Strategy::Checkpoint => StrategyKind::Checkpoint,
            Strategy::Remus => StrategyKind::Remus,
        });
        kind.map_or(plan.clone(), |kind| plan.with_strategy(kind))
    }

    /// Returns the options needed to reproduce these runs.
    fn flags(&self) -> String {
        let machine = match self.machine {
            None => "",
            Some(Machine::Model) => " --machine model",
            Some(Machine::Guest) => " --machine guest",
        };
        let hosts = self.hosts.map_or(String::new(), |hosts| format!(" --hosts {hosts}"));
        let strategy = match self.strategy {
            None => "",
            Some(Strategy::Lockstep) => " --strategy lockstep",
            Some(Strategy::Epoch) => " --strategy epoch",
            Some(Strategy::Checkpoint) => " --strategy checkpoint",
            Some(Strategy::Remus) => " --strategy remus",
        };
        format!("{hosts}{machine}{strategy}")
    }
}

fn run_single(args: &SimulateArgs, seed: u64, booted_guest: &BootedGuest) -> bool {
    let mut plan = args.plan(seed);
    if let Some(only) = &args.only {
        let numbers: Vec<usize> = only.split(',').filter_map(|index| index.trim().parse().ok()).collect();
        plan = plan.with_only_faults(&numbers);
    }
    let report = simulate(&plan, booted_guest, true);
    print!("{plan}{}", report.timeline);
    if report.violation.is_some() && args.only.is_none() {
        print_minimized_faults(args, &plan, booted_guest);
    }
    report.violation.is_some()
}

fn run_many(args: &SimulateArgs, booted_guest: &BootedGuest) -> bool {
    let started = Instant::now();
    let time_limit = args.hours.map(|hours| Duration::from_secs_f64(hours.max(0.0) * 3600.0));
    let should_continue = |totals: &Totals, _| {
        let is_done = match time_limit {
            Some(time_limit) => started.elapsed() >= time_limit,
            None => totals.runs >= args.seeds,
        };
        !is_done && (!args.first || totals.failed_seeds.is_empty())
    };
    let totals = run_seeds(
        args.from,
        |seed| args.plan(seed),
        booted_guest,
        should_continue,
        |plan, report| {
            if let Some(violation) = &report.violation {
                println!("seed {} FAILS: {}: {}", plan.seed, violation.property, violation.description);
                println!("  replay: pollux-lab simulate --seed {}{}", plan.seed, args.flags());
                print_minimized_faults(args, plan, booted_guest);
            }
        },
    );
    print!("{}", totals.describe(args.from, started.elapsed()));
    !totals.failed_seeds.is_empty()
}

fn print_minimized_faults(args: &SimulateArgs, plan: &Plan, booted_guest: &BootedGuest) {
    let fault_indexes = shrink(plan, booted_guest);
    let minimized = plan.with_only_faults(&fault_indexes);
    let numbers = fault_indexes.iter().map(usize::to_string).collect::<Vec<_>>().join(",");
    println!("  fails with {} of {} faults:", fault_indexes.len(), plan.faults.len());
    for fault in &minimized.faults {
        println!("    {fault}");
    }
    println!("  replay: pollux-lab simulate --seed {} --only '{numbers}'{}", plan.seed, args.flags());
}
