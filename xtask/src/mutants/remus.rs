//! The mutants of the `remus` strategy. The numbers are those of the rules in `docs/internals/protocol.md`.

use super::table::{Checker, JOINING, Mutant};

const BUILD: &[&str] = &["build", "--release", "-p", "pollux-sim", "--example", "model", "--example", "seeds"];
pub(super) const MODEL: Checker = Checker {
    name: "remus-model",
    build: BUILD,
    run: &[
        "run",
        "--release",
        "-q",
        "-p",
        "pollux-sim",
        "--example",
        "model",
        "--",
        "remus",
        "remus-join",
        "remus-switch",
    ],
    violation_status: 10,
};
pub(super) const SIM: Checker = Checker {
    name: "remus-sim",
    run: &["run", "--release", "-q", "-p", "pollux-sim", "--example", "seeds", "--", "--remus", "1000"],
    ..MODEL
};
/// Every seed has a spare host, so that backups join often enough for a primary to fail just after a join.
pub(super) const JOIN_SIM: Checker = Checker {
    name: "remus-join-sim",
    run: &["run", "--release", "-q", "-p", "pollux-sim", "--example", "seeds", "--", "--remus", "--hosts", "3", "1000"],
    ..MODEL
};

const PRIMARY: &str = "crates/core/protocol/src/primary/remus.rs";
const BACKUP: &str = "crates/core/protocol/src/backup/checkpoints.rs";
const BUILDER: &str = "crates/core/replication/src/checkpoints.rs";

pub(super) const MUTANTS: [Mutant; 3] = [
    Mutant {
        name: "remus-log-releases",
        rule: "44: an acknowledged log releases nothing",
        file: PRIMARY,
        old: "self.acked_lsn.min(self.checkpoints.committed)",
        new: "self.acked_lsn",
    },
    Mutant {
        name: "remus-no-outputs",
        rule: "46: a checkpoint carries the held outputs",
        file: PRIMARY,
        old: "take_while(|_| self.is_speculating())",
        new: "take(0)",
    },
    Mutant {
        name: "remus-backup-executes",
        rule: "47: a backup executes nothing",
        file: BACKUP,
        old: "_ if self.config.strategy.is_speculative() => self.checkpoints.pending_strategy_changes > 0,",
        new: "_ if self.config.strategy.is_speculative() => true,",
    },
];

pub(super) const JOIN_MUTANTS: [Mutant; 1] = [Mutant {
    name: "remus-joins-early",
    rule: "50: a backup joins only with the current state",
    file: JOINING,
    old: "self.is_in_last_round() && self.is_synchronized()",
    new: "self.is_in_last_round()",
}];

/// The simulator never changes the strategy, and its checkpoints are small, start at the interval too, and are
/// installed before an election ends.
pub(super) const MODEL_ONLY: [Mutant; 4] = [
    Mutant {
        name: "remus-discards-checkpoint",
        rule: "47: a takeover installs the last complete checkpoint",
        file: BACKUP,
        old: "== 0 && !is_behind",
        new: "== 0 && (!is_behind || true)",
    },
    Mutant {
        name: "remus-commits-part",
        rule: "44: a backup needs all parts",
        file: PRIMARY,
        old: "self.checkpoints.is_queued && self.peers",
        new: "self.peers",
    },
    Mutant {
        name: "remus-output-waits-for-interval",
        rule: "45: a waiting output starts a checkpoint",
        file: PRIMARY,
        old: "self.is_speculating() && self.gate.has_unassigned()",
        new: "false",
    },
    Mutant {
        name: "remus-switches-early",
        rule: "51: the strategy changes only after the last checkpoint is installed",
        file: PRIMARY,
        old: " && self.checkpoints.in_flight.is_none()",
        new: "",
    },
];

/// The model's machine has no disks and no pages, and its quick configurations have one backup.
pub(super) const SIM_ONLY: [Mutant; 5] = [
    Mutant {
        name: "remus-install-stalls",
        rule: "45: a backup whose installation stalls leaves",
        file: BACKUP,
        old: "is_awaited.then_some(",
        new: "(is_awaited && false).then_some(",
    },
    Mutant {
        name: "remus-one-backup-commits",
        rule: "44: every backup needs the checkpoint",
        file: PRIMARY,
        old: ".all(has_all)",
        new: ".any(has_all)",
    },
    Mutant {
        name: "remus-no-disk-writes",
        rule: "48: a checkpoint has the disk writes",
        file: BUILDER,
        old: "self.checkpoints.disks.push(action);",
        new: "drop(action);",
    },
    Mutant {
        name: "remus-join-lacks-disk-writes",
        rule: "49: the first round has the disk writes since the snapshot",
        file: BUILDER,
        old: "actions.push(action())",
        new: "_ = actions",
    },
    Mutant {
        name: "remus-join-lacks-pages",
        rule: "49: the first round has the pages since the snapshot",
        file: BUILDER,
        old: "tracker.rewind();",
        new: "",
    },
];
