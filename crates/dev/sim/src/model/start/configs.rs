//! Configurations of the startup model. Each allows few enough faults for exhaustive exploration, and
//! together they cover every kind of fault at every step.

use super::state::{Bounds, StartupState};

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
    pub fn initial_state(&self) -> StartupState {
        StartupState::new(self.primaries, self.backups, self.bounds, self.foreign_arbiter)
    }
}

const NO_FAULTS: Bounds = Bounds {
    crashes: 0,
    cuts: 0,
    stops: 0,
    host_failures: 0,
    arbiter_failures: 0,
    ticks: 0,
    bit_flips: 0,
    intruder_messages: 0,
    power_offs: 0,
    starts: 0,
};

const BASE_CONFIG: Config =
    Config { name: "", description: "", primaries: &[Some(0)], backups: 1, foreign_arbiter: false, bounds: NO_FAULTS };

/// All configurations.
pub const CONFIGS: [Config; 11] = [
    Config {
        name: "crash",
        description: "a process crashes between any two steps; the VM ends; it is started again",
        bounds: Bounds { crashes: 1, power_offs: 1, starts: 1, ..NO_FAULTS },
        ..BASE_CONFIG
    },
    Config {
        name: "cut",
        description: "the link fails at any step and drops messages in flight; a crash",
        bounds: Bounds { cuts: 1, crashes: 1, ticks: 1, ..NO_FAULTS },
        ..BASE_CONFIG
    },
    Config {
        name: "stop",
        description: "either replica is stopped at any step; a host operation fails",
        bounds: Bounds { stops: 1, host_failures: 1, ..NO_FAULTS },
        ..BASE_CONFIG
    },
    Config {
        name: "deadline",
        description: "deadlines expire at any step; a process crashes",
        bounds: Bounds { ticks: 2, crashes: 1, ..NO_FAULTS },
        ..BASE_CONFIG
    },
    Config {
        name: "arbiter",
        description: "the store is unreachable or its response is lost; a link fails; the VM exits",
        bounds: Bounds { arbiter_failures: 2, cuts: 1, power_offs: 1, starts: 1, ..NO_FAULTS },
        ..BASE_CONFIG
    },
    Config {
        name: "bit-flip",
        description: "a bit flips in the backup's memory; a host operation fails",
        bounds: Bounds { bit_flips: 1, host_failures: 1, ..NO_FAULTS },
        ..BASE_CONFIG
    },
    Config {
        name: "two",
        description: "two primaries race for one backup; one is stopped; the store is unreachable",
        primaries: &[Some(0), Some(0)],
        bounds: Bounds { stops: 1, arbiter_failures: 1, ..NO_FAULTS },
        ..BASE_CONFIG
    },
    Config {
        name: "two-crash",
        description: "two primaries race for one backup; one crashes or loses its link",
        primaries: &[Some(0), Some(0)],
        bounds: Bounds { crashes: 1, cuts: 1, ..NO_FAULTS },
        ..BASE_CONFIG
    },
    Config {
        name: "two-backups",
        description: "a protected and an unprotected start race; two backups; the VM exits",
        primaries: &[Some(1), None],
        backups: 2,
        bounds: Bounds { crashes: 1, arbiter_failures: 1, power_offs: 1, ..NO_FAULTS },
        ..BASE_CONFIG
    },
    Config {
        name: "intruder",
        description: "an intruder sends arbitrary messages to a backup; an unprotected VM starts; a stop request",
        primaries: &[None],
        bounds: Bounds { intruder_messages: 3, stops: 1, ticks: 1, ..NO_FAULTS },
        ..BASE_CONFIG
    },
    Config {
        name: "other-store",
        description: "the backup uses a different store",
        foreign_arbiter: true,
        bounds: Bounds { stops: 1, host_failures: 1, ticks: 1, ..NO_FAULTS },
        ..BASE_CONFIG
    },
];
