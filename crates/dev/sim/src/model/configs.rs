//! Configurations for the protocol model checker.
//!
//! Each allows few enough faults for exhaustive exploration, and together they cover every kind of fault. The test
//! suite runs the `quick` ones; `cargo run --release -p pollux-sim --example model` runs all.
//!
//! In the descriptions, the arbiter is the store that elects the primary, and a backup *joins* when it is added to a
//! running VM.

use super::bounds::Bounds;
use super::state::{InitialRoles, ModelState};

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
    pub initial_state: InitialRoles,
    /// Exploration bounds.
    pub bounds: Bounds,
}

impl Config {
    /// Returns the initial state.
    #[must_use]
    pub fn initial_state(&self) -> ModelState {
        ModelState::new(self.initial_state, self.bounds)
    }
}

const NO_FAULTS: Bounds = Bounds {
    slices: 1,
    inputs: 0,
    ticks: [0; 4],
    long_pauses: 0,
    short_pauses: 0,
    crashes: 0,
    starts: 0,
    message_losses: 0,
    duplicates: 0,
    reorderings: 0,
    cuts: 0,
    link_losses: 0,
    arbiter_failures: 0,
    backup_removals: 0,
    handovers: 0,
    disk_hangs: 0,
    net_losses: 0,
    partial_deliveries: 0,
    joins: 0,
    allow_replacement: false,
    wanted_backups: 1,
    allow_second_backup: false,
    dismissals: 0,
    use_checkpoints: false,
    checkpoints: 0,
    use_remus: false,
    strategy_changes: 0,
    replay_ahead: false,
    global_ticks: 0,
    shared_disk: false,
    exit_closes_links: false,
    foreign_store: false,
    link_capacity: 2,
    window_records: 0,
};

const CHECKPOINT_BOUNDS: Bounds = Bounds { use_checkpoints: true, checkpoints: 2, ..NO_FAULTS };
const REMUS_BOUNDS: Bounds = Bounds { use_remus: true, crashes: 1, exit_closes_links: true, ..NO_FAULTS };

/// All configurations.
pub const CONFIGS: [Config; 60] = [
    Config {
        name: "remus",
        description: "remus; a host crashes between any two steps",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { slices: 2, inputs: 1, ..REMUS_BOUNDS },
    },
    Config {
        name: "remus-timeout",
        description: "remus; time passes; a message is duplicated",
        quick: false,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { ticks: [0, 2, 0, 0], duplicates: 1, exit_closes_links: false, ..REMUS_BOUNDS },
    },
    Config {
        name: "remus-link",
        description: "remus; real or spurious link losses",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { link_losses: 2, crashes: 0, inputs: 1, ..REMUS_BOUNDS },
    },
    Config {
        name: "remus-handover",
        description: "remus; a primary hands over; a host crashes",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { handovers: 1, inputs: 1, ..REMUS_BOUNDS },
    },
    Config {
        name: "remus-join",
        description: "remus; a backup is added to a running VM; a host crashes",
        quick: true,
        initial_state: InitialRoles::Unprotected,
        bounds: Bounds { joins: 1, inputs: 1, ..REMUS_BOUNDS },
    },
    Config {
        name: "remus-switch",
        description: "remus; the strategy changes to lockstep; a host crashes",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { strategy_changes: 1, inputs: 1, ..REMUS_BOUNDS },
    },
    Config {
        name: "remus-switch-back",
        description: "remus; the strategy changes twice; a host crashes",
        quick: false,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { strategy_changes: 2, slices: 2, inputs: 1, ..REMUS_BOUNDS },
    },
    Config {
        name: "remus-two",
        description: "remus; two backups; any two hosts crash",
        quick: false,
        initial_state: InitialRoles::TwoBackups,
        bounds: Bounds { crashes: 2, ..REMUS_BOUNDS },
    },
    Config {
        name: "remus-replace",
        description: "remus; the backup is replaced; a host crashes",
        quick: false,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { joins: 1, allow_replacement: true, link_capacity: 1, ..REMUS_BOUNDS },
    },
    Config {
        name: "checkpoint",
        description: "the backup executes nothing; a host crashes between any two steps",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds {
            slices: 2,
            inputs: 1,
            crashes: 1,
            exit_closes_links: true,
            link_capacity: 4,
            ..CHECKPOINT_BOUNDS
        },
    },
    Config {
        name: "checkpoint-timeout",
        description: "checkpoints; a crash is detected only by timeout; a message is duplicated",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { crashes: 1, duplicates: 1, ticks: [0, 2, 0, 0], checkpoints: 1, ..CHECKPOINT_BOUNDS },
    },
    Config {
        name: "checkpoint-replay-ahead",
        description: "the backup replays and installs checkpoints; a host crashes",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds {
            replay_ahead: true,
            crashes: 1,
            exit_closes_links: true,
            link_capacity: 4,
            ..CHECKPOINT_BOUNDS
        },
    },
    Config {
        name: "checkpoint-join",
        description: "a checkpoint backup is added to a running VM; a host crashes",
        quick: false,
        initial_state: InitialRoles::Unprotected,
        bounds: Bounds { slices: 2, joins: 1, crashes: 1, exit_closes_links: true, ..CHECKPOINT_BOUNDS },
    },
    Config {
        name: "crash",
        description: "a host crashes between any two steps",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { slices: 2, inputs: 1, crashes: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "timeout",
        description: "a crash is detected only by timeout",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { inputs: 1, crashes: 1, ticks: [1, 2, 0, 0], ..NO_FAULTS },
    },
    Config {
        name: "start",
        description: "the pair and a spare host start the VM at once; crashed hosts return",
        quick: true,
        initial_state: InitialRoles::Unclaimed,
        bounds: Bounds { starts: 1, crashes: 1, exit_closes_links: true, ticks: [1; 4], ..NO_FAULTS },
    },
    Config {
        name: "remove-backup",
        description: "small send window; an operator removes the backup; the link fails",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds {
            slices: 2,
            backup_removals: 1,
            link_losses: 1,
            window_records: 1,
            ticks: [0, 1, 0, 0],
            ..NO_FAULTS
        },
    },
    Config {
        name: "cut",
        description: "temporary or permanent one-way partitions",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { cuts: 1, ticks: [1, 2, 0, 0], ..NO_FAULTS },
    },
    Config {
        name: "hang",
        description: "the backup's disk hangs; the send window is small",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { disk_hangs: 1, window_records: 1, ticks: [1; 4], ..NO_FAULTS },
    },
    // A small window hides a missing stall timeout: the log overflows, and the backup exits for that reason.
    Config {
        name: "hang-large-window",
        description: "the backup's disk hangs; the send window never fills",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { disk_hangs: 1, ticks: [1, 1, 0, 0], ..NO_FAULTS },
    },
    Config {
        name: "partial",
        description: "a message arrives slowly, in parts",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { partial_deliveries: 1, ticks: [1, 2, 0, 0], ..NO_FAULTS },
    },
    Config {
        name: "handover",
        description: "a primary hands the VM over; a host crashes",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { handovers: 1, crashes: 1, exit_closes_links: true, ticks: [1; 4], ..NO_FAULTS },
    },
    Config {
        name: "network",
        description: "a host loses the client network; an affected primary hands over",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { net_losses: 1, ticks: [1; 4], ..NO_FAULTS },
    },
    Config {
        name: "long-pause",
        description: "a process pauses for the failure timeout; the arbiter is unreachable",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { long_pauses: 1, arbiter_failures: 1, ticks: [1; 4], ..NO_FAULTS },
    },
    Config {
        name: "link",
        description: "messages are lost, duplicated and reordered",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { message_losses: 1, duplicates: 1, reorderings: 1, ticks: [1; 4], ..NO_FAULTS },
    },
    Config {
        name: "short-pause",
        description: "a process pauses mid-iteration for less than the failure timeout",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { short_pauses: 1, ticks: [1; 4], ..NO_FAULTS },
    },
    Config {
        name: "store",
        description: "another pair's store replaces the unreachable arbiter; the link fails",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { arbiter_failures: 1, foreign_store: true, link_losses: 1, ticks: [1; 4], ..NO_FAULTS },
    },
    Config {
        name: "empty-store",
        description: "an empty store replaces the unreachable arbiter; the link fails",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { arbiter_failures: 1, link_losses: 1, ticks: [1, 1, 0, 0], ..NO_FAULTS },
    },
    Config {
        name: "join",
        description: "a backup joins an unprotected VM; a host crashes",
        quick: true,
        initial_state: InitialRoles::Unprotected,
        bounds: Bounds { slices: 2, inputs: 1, joins: 1, crashes: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "join-time",
        description: "a backup joins an unprotected VM while time passes; a host crashes",
        quick: true,
        initial_state: InitialRoles::Unprotected,
        bounds: Bounds { joins: 1, crashes: 1, exit_closes_links: true, ticks: [1; 4], ..NO_FAULTS },
    },
    Config {
        name: "join-loss",
        description: "a backup joins an unprotected VM; messages are lost; a host crashes",
        quick: true,
        initial_state: InitialRoles::Unprotected,
        bounds: Bounds { joins: 1, message_losses: 2, crashes: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "join-twice",
        description: "two backups join in turn; real or spurious link loss",
        quick: true,
        initial_state: InitialRoles::Unprotected,
        bounds: Bounds { joins: 2, link_losses: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "two-crashes",
        description: "two hosts crash in turn; the first survivor gets a new backup",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { slices: 2, joins: 1, crashes: 2, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "link-join",
        description: "real or spurious link loss; a new backup joins; a host crashes",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { joins: 1, link_losses: 1, crashes: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "dismiss",
        description: "the backup is dismissed and a new one joins; the link fails",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { joins: 1, dismissals: 1, link_losses: 1, ..NO_FAULTS },
    },
    Config {
        name: "replace",
        description: "a new backup replaces the current one; a primary hands over; a host crashes",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds {
            joins: 1,
            allow_replacement: true,
            handovers: 1,
            crashes: 1,
            exit_closes_links: true,
            ..NO_FAULTS
        },
    },
    Config {
        name: "switchover",
        description: "a primary hands over and exits; a new backup joins; a host crashes",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { joins: 1, handovers: 1, crashes: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "network-join",
        description: "a host loses the client network; a host crashes; a new backup joins",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { joins: 1, crashes: 1, net_losses: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "network-dismiss",
        description: "a host loses the client network; the backup is dismissed",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { dismissals: 1, net_losses: 1, ticks: [0, 2, 0, 0], ..NO_FAULTS },
    },
    Config {
        name: "shared",
        description: "shared disk; real or spurious link loss",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { shared_disk: true, global_ticks: 2, link_losses: 1, ..NO_FAULTS },
    },
    Config {
        name: "crash-long",
        description: "a host crashes between any two steps, with more clock ticks",
        quick: false,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { inputs: 1, crashes: 1, ticks: [2, 2, 0, 0], ..NO_FAULTS },
    },
    Config {
        name: "cut-long",
        description: "a one-way partition and a link failure",
        quick: false,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { cuts: 1, link_losses: 1, ticks: [2, 2, 0, 0], ..NO_FAULTS },
    },
    Config {
        name: "link-long",
        description: "messages are lost, duplicated and reordered, with more clock ticks",
        quick: false,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { message_losses: 1, duplicates: 1, reorderings: 1, ticks: [2, 2, 0, 0], ..NO_FAULTS },
    },
    Config {
        name: "long-pause-long",
        description: "a long pause and an unreachable arbiter, with more clock ticks",
        quick: false,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { long_pauses: 1, arbiter_failures: 1, ticks: [2, 2, 0, 0], ..NO_FAULTS },
    },
    Config {
        name: "short-pause-long",
        description: "a short pause, with more clock ticks",
        quick: false,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { short_pauses: 1, ticks: [2, 2, 0, 0], ..NO_FAULTS },
    },
    Config {
        name: "combined",
        description: "two crashes, a link failure, an input and two joins",
        quick: false,
        initial_state: InitialRoles::Pair,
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
    Config {
        name: "two-backups",
        description: "two backups; any two hosts crash",
        quick: true,
        initial_state: InitialRoles::TwoBackups,
        bounds: Bounds { inputs: 1, crashes: 2, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "two-link",
        description: "two backups; real or spurious link losses",
        quick: true,
        initial_state: InitialRoles::TwoBackups,
        bounds: Bounds { link_losses: 2, ..NO_FAULTS },
    },
    Config {
        name: "two-lease",
        description: "two backups; time passes on the primary",
        quick: true,
        initial_state: InitialRoles::TwoBackups,
        bounds: Bounds { ticks: [2, 0, 0, 0], ..NO_FAULTS },
    },
    Config {
        name: "two-handover",
        description: "two backups; a primary hands over; a host crashes",
        quick: true,
        initial_state: InitialRoles::TwoBackups,
        bounds: Bounds { slices: 0, handovers: 1, crashes: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "two-network",
        description: "two backups; two hosts lose the client network",
        quick: true,
        initial_state: InitialRoles::TwoBackups,
        bounds: Bounds { slices: 0, net_losses: 2, ticks: [1, 0, 0, 0], ..NO_FAULTS },
    },
    Config {
        name: "two-join",
        description: "a second backup joins; a host crashes",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { joins: 1, allow_second_backup: true, crashes: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "two-join-link",
        description: "a second backup joins; real or spurious link loss",
        quick: true,
        initial_state: InitialRoles::Pair,
        bounds: Bounds { joins: 1, allow_second_backup: true, link_losses: 1, ..NO_FAULTS },
    },
    Config {
        name: "two-dismiss",
        description: "one of two backups is dismissed; a host crashes",
        quick: true,
        initial_state: InitialRoles::TwoBackups,
        bounds: Bounds { dismissals: 1, crashes: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "two-replace",
        description: "a new backup replaces one of two; a host crashes",
        quick: false,
        initial_state: InitialRoles::TwoBackups,
        bounds: Bounds {
            joins: 1,
            allow_replacement: true,
            wanted_backups: 2,
            crashes: 1,
            exit_closes_links: true,
            ..NO_FAULTS
        },
    },
    Config {
        name: "two-checkpoint",
        description: "two backups receive checkpoints; any two hosts crash",
        quick: false,
        initial_state: InitialRoles::TwoBackups,
        bounds: Bounds { checkpoints: 1, crashes: 2, exit_closes_links: true, ..CHECKPOINT_BOUNDS },
    },
    Config {
        name: "two-shared",
        description: "two backups and a shared disk; real or spurious link loss",
        quick: false,
        initial_state: InitialRoles::TwoBackups,
        bounds: Bounds { shared_disk: true, global_ticks: 1, link_losses: 1, ..NO_FAULTS },
    },
    Config {
        name: "two-loss",
        description: "two backups; the link fails; a message is lost; a host crashes",
        quick: false,
        initial_state: InitialRoles::TwoBackups,
        bounds: Bounds { link_losses: 1, message_losses: 1, crashes: 1, exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "two-store",
        description: "two backups; any two hosts crash; the arbiter is unreachable",
        quick: false,
        initial_state: InitialRoles::TwoBackups,
        bounds: Bounds { crashes: 2, arbiter_failures: 1, ticks: [0, 1, 0, 0], exit_closes_links: true, ..NO_FAULTS },
    },
    Config {
        name: "two-long",
        description: "two backups; two time slices; any two hosts crash; the link fails",
        quick: false,
        initial_state: InitialRoles::TwoBackups,
        bounds: Bounds { slices: 2, inputs: 1, crashes: 2, link_losses: 1, exit_closes_links: true, ..NO_FAULTS },
    },
];
