//! Configurations of the startup model. Each allows few enough faults for exhaustive exploration, and
//! together they cover every kind of fault at every step.

use super::world::{Bounds, World};

/// A named configuration.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Name on the command line.
    pub name: &'static str,
    /// One-line summary.
    pub description: &'static str,
    /// Primaries that start concurrently, each with the index of its backup.
    primaries: &'static [Option<usize>],
    backups: usize,
    foreign_arbiter: bool,
    bounds: Bounds,
}

impl Config {
    /// Returns the initial state.
    #[must_use]
    pub fn start(&self) -> World {
        World::new(self.primaries, self.backups, self.bounds, self.foreign_arbiter)
    }
}

const NO_FAULTS: Bounds = Bounds {
    crashes: 0,
    cuts: 0,
    stops: 0,
    faults: 0,
    unreachable: 0,
    ticks: 0,
    bit_flips: 0,
    intruder_messages: 0,
    power_offs: 0,
    starts: 0,
};

const PAIR: Config =
    Config { name: "", description: "", primaries: &[Some(0)], backups: 1, foreign_arbiter: false, bounds: NO_FAULTS };

/// All configurations.
pub const CONFIGS: [Config; 11] = [
    Config {
        name: "crash",
        description: "a process crashes between any two steps; the VM ends; it is started again",
        bounds: Bounds { crashes: 1, power_offs: 1, starts: 1, ..NO_FAULTS },
        ..PAIR
    },
    Config {
        name: "cut",
        description: "the link fails at any step and drops messages in flight; a crash",
        bounds: Bounds { cuts: 1, crashes: 1, ticks: 1, ..NO_FAULTS },
        ..PAIR
    },
    Config {
        name: "stop",
        description: "either replica is stopped at any step; a host operation fails",
        bounds: Bounds { stops: 1, faults: 1, ..NO_FAULTS },
        ..PAIR
    },
    Config {
        name: "deadline",
        description: "deadlines expire at any step; a process crashes",
        bounds: Bounds { ticks: 2, crashes: 1, ..NO_FAULTS },
        ..PAIR
    },
    Config {
        name: "arbiter",
        description: "the arbiter is unreachable or its verdict is lost; a link fails; the VM exits",
        bounds: Bounds { unreachable: 2, cuts: 1, power_offs: 1, starts: 1, ..NO_FAULTS },
        ..PAIR
    },
    Config {
        name: "unequal",
        description: "the backup's memory flips a bit; a fault",
        bounds: Bounds { bit_flips: 1, faults: 1, ..NO_FAULTS },
        ..PAIR
    },
    Config {
        name: "two",
        description: "two primaries race for one backup; one is stopped; the arbiter is unreachable",
        primaries: &[Some(0), Some(0)],
        bounds: Bounds { stops: 1, unreachable: 1, ..NO_FAULTS },
        ..PAIR
    },
    Config {
        name: "two-crash",
        description: "two primaries race for one backup; one crashes or loses its link",
        primaries: &[Some(0), Some(0)],
        bounds: Bounds { crashes: 1, cuts: 1, ..NO_FAULTS },
        ..PAIR
    },
    Config {
        name: "two-backups",
        description: "a protected and an unprotected start race; two backups; the VM exits",
        primaries: &[Some(1), None],
        backups: 2,
        bounds: Bounds { crashes: 1, unreachable: 1, power_offs: 1, ..NO_FAULTS },
        ..PAIR
    },
    Config {
        name: "intruder",
        description: "an intruder sends arbitrary messages to a backup; an unprotected VM starts; a stop request",
        primaries: &[None],
        bounds: Bounds { intruder_messages: 3, stops: 1, ticks: 1, ..NO_FAULTS },
        ..PAIR
    },
    Config {
        name: "elsewhere",
        description: "the backup uses a different arbiter",
        foreign_arbiter: true,
        bounds: Bounds { stops: 1, faults: 1, ticks: 1, ..NO_FAULTS },
        ..PAIR
    },
];
