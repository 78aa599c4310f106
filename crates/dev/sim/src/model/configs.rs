//! Model checker configurations.
//!
//! Each allows few enough faults for exhaustive exploration, and together they cover every kind of fault. The
//! test suite runs the `quick` ones; `cargo run --release -p pollux-sim --example model` runs all.

use super::bounds::Bounds;
use super::world::{InitialRoles, World};

/// A named configuration.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Name on the command line.
    pub name: &'static str,
    /// One-line summary.
    pub description: &'static str,
    /// Whether exploration finishes in seconds.
    pub quick: bool,
    /// Initial roles.
    pub start: InitialRoles,
    /// Exploration bounds.
    pub bounds: Bounds,
}

impl Config {
    /// Returns the initial state.
    #[must_use]
    pub fn start(&self) -> World {
        World::new(self.start, self.bounds)
    }
}

const NO_FAULTS: Bounds = Bounds {
    slices: 1,
    inputs: 0,
    ticks: [0; 3],
    long_pauses: 0,
    short_pauses: 0,
    crashes: 0,
    starts: 0,
    losses: 0,
    duplicates: 0,
    reorderings: 0,
    cuts: 0,
    link_losses: 0,
    unreachable: 0,
    leaves: 0,
    handovers: 0,
    hangs: 0,
    net_losses: 0,
    partial_deliveries: 0,
    joins: 0,
    replaces: false,
    releases: 0,
    by_checkpoints: false,
    checkpoints: 0,
    warm: false,
    global_ticks: 0,
    shared: false,
    exit_closes_links: false,
    foreign_store: false,
    link_capacity: 2,
    window_records: 0,
};

const BY_CHECKPOINTS: Bounds = Bounds { by_checkpoints: true, checkpoints: 2, ..NO_FAULTS };

/// All configurations.
pub const CONFIGS: [Config; 35] = [
    Config {
        name: "checkpoint",
        description: "the backup executes nothing; a host crashes between any two steps",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds {
            slices: 2,
            inputs: 1,
            crashes: 1,
            exit_closes_links: true,
            link_capacity: 4,
            ..BY_CHECKPOINTS
        },
    },
    Config {
        name: "checkpoint-silence",
        description: "checkpoints; a crash is detected only by timeout; a message is duplicated",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { crashes: 1, duplicates: 1, ticks: [0, 2, 0], checkpoints: 1, ..BY_CHECKPOINTS },
    },
    Config {
        name: "checkpoint-warm",
        description: "the backup replays and installs checkpoints; a host crashes",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { warm: true, crashes: 1, exit_closes_links: true, link_capacity: 4, ..BY_CHECKPOINTS },
    },
    Config {
        name: "checkpoint-join",
        description: "a checkpoint backup joins a running VM; a host crashes",
        quick: false,
        start: InitialRoles::Solo,
        bounds: Bounds { slices: 2, joins: 1, crashes: 1, exit_closes_links: true, ..BY_CHECKPOINTS },
    },
    Config {
        name: "crash",
        description: "a host crashes between any two steps",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { slices: 2, inputs: 1, crashes: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "silence",
        description: "a crash is detected only by timeout",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { inputs: 1, crashes: 1, ticks: [1, 2, 0], ..NO_FAULTS },
    },
    Config {
        name: "start",
        description: "the pair and a spare host start the VM at once; crashed hosts return",
        quick: true,
        start: InitialRoles::Unclaimed,
        bounds: Bounds { starts: 1, crashes: 1, exit_closes_links: true, ticks: [1; 3], ..NO_FAULTS },
    },
    Config {
        name: "leave",
        description: "small window; an operator removes the backup; the link fails",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { slices: 2, leaves: 1, link_losses: 1, window_records: 1, ticks: [0, 1, 0], ..NO_FAULTS },
    },
    Config {
        name: "cut",
        description: "temporary or permanent one-way partitions",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { cuts: 1, ticks: [1, 2, 0], ..NO_FAULTS },
    },
    Config {
        name: "hang",
        description: "the backup's disk hangs; the window is small",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { hangs: 1, window_records: 1, ticks: [1; 3], ..NO_FAULTS },
    },
    Config {
        name: "bytes",
        description: "a message arrives slowly, in parts",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { partial_deliveries: 1, ticks: [1, 2, 0], ..NO_FAULTS },
    },
    Config {
        name: "handover",
        description: "a primary hands the VM over; a host crashes",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { handovers: 1, crashes: 1, exit_closes_links: true, ticks: [1; 3], ..NO_FAULTS },
    },
    Config {
        name: "network",
        description: "a host loses the service network; an affected primary hands over",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { net_losses: 1, ticks: [1; 3], ..NO_FAULTS },
    },
    Config {
        name: "sleep",
        description: "a process pauses for the failure timeout; the arbiter is unreachable",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { long_pauses: 1, unreachable: 1, ticks: [1; 3], ..NO_FAULTS },
    },
    Config {
        name: "link",
        description: "messages are lost, duplicated and reordered",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { losses: 1, duplicates: 1, reorderings: 1, ticks: [1; 3], ..NO_FAULTS },
    },
    Config {
        name: "nap",
        description: "a process pauses mid-iteration for less than the failure timeout",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { short_pauses: 1, ticks: [1; 3], ..NO_FAULTS },
    },
    Config {
        name: "store",
        description: "another pair's store replaces the unreachable arbiter; the link fails",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { unreachable: 1, foreign_store: true, link_losses: 1, ticks: [1; 3], ..NO_FAULTS },
    },
    Config {
        name: "join",
        description: "a backup joins an unprotected VM; a host crashes",
        quick: true,
        start: InitialRoles::Solo,
        bounds: Bounds { slices: 2, inputs: 1, joins: 1, crashes: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "join-time",
        description: "a backup joins an unprotected VM while time passes; a host crashes",
        quick: true,
        start: InitialRoles::Solo,
        bounds: Bounds { joins: 1, crashes: 1, exit_closes_links: true, ticks: [1; 3], ..NO_FAULTS },
    },
    Config {
        name: "join-loss",
        description: "a backup joins an unprotected VM; messages are lost; a host crashes",
        quick: true,
        start: InitialRoles::Solo,
        bounds: Bounds { joins: 1, losses: 2, crashes: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "join-twice",
        description: "two backups join in turn; real or spurious link loss",
        quick: true,
        start: InitialRoles::Solo,
        bounds: Bounds { joins: 2, link_losses: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "again",
        description: "two hosts crash in turn; the first survivor gets a new backup",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { slices: 2, joins: 1, crashes: 2, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "member",
        description: "real or spurious link loss; a new backup joins; a host crashes",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { joins: 1, link_losses: 1, crashes: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "release",
        description: "the backup is released and a new one joins; the link fails",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { joins: 1, releases: 1, link_losses: 1, ..NO_FAULTS },
    },
    Config {
        name: "replace",
        description: "a new backup replaces the current one; a primary hands over; a host crashes",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { joins: 1, replaces: true, handovers: 1, crashes: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "switchover",
        description: "a primary hands over and rejoins as the backup; a host crashes",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { joins: 1, handovers: 1, crashes: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "unserved",
        description: "a host loses the service network; a host crashes; a new backup joins",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { joins: 1, crashes: 1, net_losses: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "unwanted",
        description: "a host loses the service network; the backup is released",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { releases: 1, net_losses: 1, ticks: [0, 2, 0], ..NO_FAULTS },
    },
    Config {
        name: "shared",
        description: "shared disk; real or spurious link loss",
        quick: true,
        start: InitialRoles::Pair,
        bounds: Bounds { shared: true, global_ticks: 2, link_losses: 1, ..NO_FAULTS },
    },
    Config {
        name: "crash-long",
        description: "a host crashes between any two steps, with more clock ticks",
        quick: false,
        start: InitialRoles::Pair,
        bounds: Bounds { inputs: 1, crashes: 1, ticks: [2, 2, 0], ..NO_FAULTS },
    },
    Config {
        name: "cut-long",
        description: "a one-way partition and a link failure",
        quick: false,
        start: InitialRoles::Pair,
        bounds: Bounds { cuts: 1, link_losses: 1, ticks: [2, 2, 0], ..NO_FAULTS },
    },
    Config {
        name: "link-long",
        description: "messages are lost, duplicated and reordered, with more clock ticks",
        quick: false,
        start: InitialRoles::Pair,
        bounds: Bounds { losses: 1, duplicates: 1, reorderings: 1, ticks: [2, 2, 0], ..NO_FAULTS },
    },
    Config {
        name: "sleep-long",
        description: "a long pause and an unreachable arbiter, with more clock ticks",
        quick: false,
        start: InitialRoles::Pair,
        bounds: Bounds { long_pauses: 1, unreachable: 1, ticks: [2, 2, 0], ..NO_FAULTS },
    },
    Config {
        name: "nap-long",
        description: "a short pause, with more clock ticks",
        quick: false,
        start: InitialRoles::Pair,
        bounds: Bounds { short_pauses: 1, ticks: [2, 2, 0], ..NO_FAULTS },
    },
    Config {
        name: "repair",
        description: "two crashes, a link failure, an input and two joins",
        quick: false,
        start: InitialRoles::Pair,
        bounds: Bounds {
            slices: 2,
            inputs: 1,
            joins: 2,
            crashes: 2,
            link_losses: 1,
            exit_closes_links: true,
            ..NO_FAULTS
        },
    },
];
