//! The mutants of the `epoch` strategy (the rules P0 to P8 of Bressoud and Schneider) and of replay-ahead between
//! checkpoints. The tests of `pollux-replication` check them, because most of them change the strategy's
//! behaviour without any effect that a client could see.

use super::table::{Checker, Mutant};

pub(super) const CHECKERS: [Checker; 1] = [Checker {
    name: "replication",
    build: &["test", "-p", "pollux-replication", "--test", "all", "--no-run"],
    run: &["test", "-p", "pollux-replication", "--test", "all"],
    violation_status: 101,
}];

const EPOCH: &str = "crates/core/protocol/src/strategy/epoch.rs";
const BACKUP_LOOP: &str = "crates/core/replication/src/backup_loop.rs";

pub(super) const MUTANTS: [Mutant; 8] = [
    Mutant {
        name: "epoch-delivers-at-once",
        rule: "P0, P1: inputs are buffered until the end of the epoch",
        file: EPOCH,
        old: "icount.0.is_multiple_of(u64::from(epochs.steps.get()))",
        new: "icount.0.is_multiple_of(u64::from(epochs.steps.get())) || !epochs.wait",
    },
    Mutant {
        name: "epoch-never-waits",
        rule: "P2: at the end the primary waits for acknowledgements",
        file: EPOCH,
        old: "epochs.wait && can_deliver_at(epochs, icount)",
        new: "epochs.wait && can_deliver_at(epochs, icount) && false",
    },
    Mutant {
        name: "epoch-forgets-interrupts",
        rule: "P3: a backup delivers the interrupts that the primary has logged",
        file: BACKUP_LOOP,
        old: "self.machine.apply_owned(input);",
        new: "let _ = input;",
    },
    Mutant {
        name: "epoch-own-interrupts",
        rule: "P4: a backup takes no interrupts of its own",
        file: BACKUP_LOOP,
        old: "Event::Network { reachable } =>",
        new: "Event::Packet { slot, frame } => self.machine.apply(&pollux_types::Input::Packet { slot, frame }), Event::Network { reachable } =>",
    },
    Mutant {
        name: "epoch-runs-ahead",
        rule: "P5: a backup executes only as far as the primary's log reaches",
        file: BACKUP_LOOP,
        old: "at.min(limit)",
        new: "limit",
    },
    Mutant {
        name: "epoch-cut-short",
        rule: "P6: a survivor completes the epoch in which its primary died",
        file: BACKUP_LOOP,
        old: "io.announce_addresses();",
        new: "io.announce_addresses(); primary_loop.protocol.set_strategy(pollux_protocol::Strategy::Lockstep);",
    },
    Mutant {
        name: "epoch-no-retry",
        rule: "P7, P8: device requests without a response are reissued",
        file: BACKUP_LOOP,
        old: "primary_loop.reissue(io, &in_flight);",
        new: "drop(in_flight);",
    },
    Mutant {
        name: "replay-ahead-repeats-disk-writes",
        rule: "a backup that has replayed ahead does not repeat the checkpoint's disk requests that it has already made",
        file: "crates/core/replication/src/checkpoint_install.rs",
        old: ".map_or(0, |last| last + 1)",
        new: ".map_or(0, |_| 0)",
    },
];
