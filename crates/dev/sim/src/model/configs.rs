//! The deployments that are explored, and how far.
//!
//! Each allows a few faults of several kinds together, so that all of its states can be visited; between them they
//! cover every kind. `quick` ones run with the tests, all of them with
//! `cargo run --release -p pollux-sim --example model`.

use super::bounds::Bounds;
use super::world::{Start, World};

/// A deployment with a name.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// As it is called on the command line.
    pub name: &'static str,
    /// What is special about it.
    pub about: &'static str,
    /// Whether it is done in seconds.
    pub quick: bool,
    /// Where it starts.
    pub start: Start,
    /// How far.
    pub bounds: Bounds,
}

impl Config {
    /// Where it starts.
    #[must_use]
    pub fn start(&self) -> World {
        World::new(self.start, self.bounds)
    }
}

const CALM: Bounds = Bounds {
    slices: 1,
    inputs: 0,
    ticks: [0; 3],
    sleeps: 0,
    naps: 0,
    crashes: 0,
    starts: 0,
    losses: 0,
    repeats: 0,
    overtakings: 0,
    cuts: 0,
    link_ends: 0,
    unreachable: 0,
    leaves: 0,
    handovers: 0,
    hangs: 0,
    net_losses: 0,
    bytes: 0,
    joins: 0,
    replaces: false,
    releases: 0,
    by_checkpoints: false,
    checkpoints: 0,
    warm: false,
    passes: 0,
    shared: false,
    closes: false,
    swapped: false,
    link_room: 2,
    window_records: 0,
};

const BY_CHECKPOINTS: Bounds = Bounds { by_checkpoints: true, checkpoints: 2, ..CALM };

/// All of them, the quick ones first.
pub const CONFIGS: [Config; 35] = [
    Config {
        name: "checkpoint",
        about: "the backup executes nothing; a host crashes between any two steps",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { slices: 2, inputs: 1, crashes: 1, closes: true, link_room: 4, ..BY_CHECKPOINTS },
    },
    Config {
        name: "checkpoint-silence",
        about: "the same, and only silence tells; a message comes twice",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { crashes: 1, repeats: 1, ticks: [0, 2, 0], checkpoints: 1, ..BY_CHECKPOINTS },
    },
    Config {
        name: "checkpoint-warm",
        about: "the backup executes as far as it comes, and takes checkpoints; a host crashes",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { warm: true, crashes: 1, closes: true, link_room: 4, ..BY_CHECKPOINTS },
    },
    Config {
        name: "checkpoint-join",
        about: "a VM that runs is given a backup, which lives on checkpoints; hosts crash",
        quick: false,
        start: Start::Alone,
        bounds: Bounds { slices: 2, joins: 1, crashes: 1, closes: true, ..BY_CHECKPOINTS },
    },
    Config {
        name: "crash",
        about: "a host crashes between any two steps",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { slices: 2, inputs: 1, crashes: 1, closes: true, ..CALM },
    },
    Config {
        name: "silence",
        about: "a host crashes, and only silence tells",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { inputs: 1, crashes: 1, ticks: [1, 2, 0], ..CALM },
    },
    Config {
        name: "start",
        about: "the pair and a spare host start the VM at once; crashed hosts return",
        quick: true,
        start: Start::Unclaimed,
        bounds: Bounds { starts: 1, crashes: 1, closes: true, ticks: [1; 3], ..CALM },
    },
    Config {
        name: "leave",
        about: "the window is small; an operator takes the backup out; the link ends",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { slices: 2, leaves: 1, link_ends: 1, window_records: 1, ticks: [0, 1, 0], ..CALM },
    },
    Config {
        name: "cut",
        about: "one-way partitions that end, or do not",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { cuts: 1, ticks: [1, 2, 0], ..CALM },
    },
    Config {
        name: "hang",
        about: "the backup's disk hangs; the window is small",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { hangs: 1, window_records: 1, ticks: [1; 3], ..CALM },
    },
    Config {
        name: "bytes",
        about: "bytes of a message arrive long before it is whole",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { bytes: 1, ticks: [1, 2, 0], ..CALM },
    },
    Config {
        name: "handover",
        about: "a primary hands the VM over; a host crashes",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { handovers: 1, crashes: 1, closes: true, ticks: [1; 3], ..CALM },
    },
    Config {
        name: "network",
        about: "a host loses the service network; a primary that does hands over",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { net_losses: 1, ticks: [1; 3], ..CALM },
    },
    Config {
        name: "sleep",
        about: "a process sleeps through the failure timeout; the arbiter cannot be reached",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { sleeps: 1, unreachable: 1, ticks: [1; 3], ..CALM },
    },
    Config {
        name: "link",
        about: "messages are lost, doubled, overtaken",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { losses: 1, repeats: 1, overtakings: 1, ticks: [1; 3], ..CALM },
    },
    Config {
        name: "nap",
        about: "a process naps, for less than the failure timeout, in the middle of what it does",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { naps: 1, ticks: [1; 3], ..CALM },
    },
    Config {
        name: "store",
        about: "where the arbiter is not reached another pair's store stands; the link ends",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { unreachable: 1, swapped: true, link_ends: 1, ticks: [1; 3], ..CALM },
    },
    Config {
        name: "join",
        about: "a VM that runs alone takes a backup; a host crashes",
        quick: true,
        start: Start::Alone,
        bounds: Bounds { slices: 2, inputs: 1, joins: 1, crashes: 1, closes: true, ..CALM },
    },
    Config {
        name: "join-time",
        about: "the same while time passes",
        quick: true,
        start: Start::Alone,
        bounds: Bounds { joins: 1, crashes: 1, closes: true, ticks: [1; 3], ..CALM },
    },
    Config {
        name: "join-loss",
        about: "a VM that runs alone takes a backup; messages are lost; a host crashes",
        quick: true,
        start: Start::Alone,
        bounds: Bounds { joins: 1, losses: 2, crashes: 1, closes: true, ..CALM },
    },
    Config {
        name: "join-twice",
        about: "a VM that runs alone takes a backup, and another one; the link ends, true or not",
        quick: true,
        start: Start::Alone,
        bounds: Bounds { joins: 2, link_ends: 1, closes: true, ..CALM },
    },
    Config {
        name: "again",
        about: "two hosts crash, one after the other; who survives the first takes a new backup",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { slices: 2, joins: 1, crashes: 2, closes: true, ..CALM },
    },
    Config {
        name: "member",
        about: "the link to the backup ends, true or not, and a new one is taken; a host crashes",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { joins: 1, link_ends: 1, crashes: 1, closes: true, ..CALM },
    },
    Config {
        name: "release",
        about: "the backup is let go, and a new one is taken; the link ends",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { joins: 1, releases: 1, link_ends: 1, ..CALM },
    },
    Config {
        name: "replace",
        about: "another backup takes the place of the one that the VM has; a primary hands over; a host crashes",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { joins: 1, replaces: true, handovers: 1, crashes: 1, closes: true, ..CALM },
    },
    Config {
        name: "switchover",
        about: "a primary hands over, and its host backs the VM up; a host crashes",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { joins: 1, handovers: 1, crashes: 1, closes: true, ..CALM },
    },
    Config {
        name: "unserved",
        about: "a host loses the service network, and one crashes; a new backup is taken",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { joins: 1, crashes: 1, net_losses: 1, closes: true, ..CALM },
    },
    Config {
        name: "unwanted",
        about: "a host loses the service network, and the backup is let go",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { releases: 1, net_losses: 1, ticks: [0, 2, 0], ..CALM },
    },
    Config {
        name: "shared",
        about: "both sides reach one disk; the link ends, true or not",
        quick: true,
        start: Start::Pair,
        bounds: Bounds { shared: true, passes: 2, link_ends: 1, ..CALM },
    },
    Config {
        name: "crash-long",
        about: "a host crashes between any two steps, whatever the clocks say",
        quick: false,
        start: Start::Pair,
        bounds: Bounds { inputs: 1, crashes: 1, ticks: [2, 2, 0], ..CALM },
    },
    Config {
        name: "cut-long",
        about: "a one-way partition, an end of the link",
        quick: false,
        start: Start::Pair,
        bounds: Bounds { cuts: 1, link_ends: 1, ticks: [2, 2, 0], ..CALM },
    },
    Config {
        name: "link-long",
        about: "lost, doubled, overtaken messages",
        quick: false,
        start: Start::Pair,
        bounds: Bounds { losses: 1, repeats: 1, overtakings: 1, ticks: [2, 2, 0], ..CALM },
    },
    Config {
        name: "sleep-long",
        about: "a process sleeps; the arbiter cannot be reached",
        quick: false,
        start: Start::Pair,
        bounds: Bounds { sleeps: 1, unreachable: 1, ticks: [2, 2, 0], ..CALM },
    },
    Config {
        name: "nap-long",
        about: "a process naps",
        quick: false,
        start: Start::Pair,
        bounds: Bounds { naps: 1, ticks: [2, 2, 0], ..CALM },
    },
    Config {
        name: "repair",
        about: "two hosts crash, a link ends, an input comes; a new backup is taken twice",
        quick: false,
        start: Start::Pair,
        bounds: Bounds { slices: 2, inputs: 1, joins: 2, crashes: 2, link_ends: 1, closes: true, ..CALM },
    },
];
