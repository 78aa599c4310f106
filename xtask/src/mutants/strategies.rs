//! The mutants of epochs, by the rules of Bressoud and Schneider, and of a warm journal. The node's own tests judge them: most
//! leave a VM that is kept one all the same, only not in the way that was asked for, and no client could tell.

use super::table::{Judge, Mutant};

pub(super) const JUDGES: [Judge; 1] = [Judge {
    name: "replica",
    build: &["test", "-p", "pollux-replica", "--test", "all", "--no-run"],
    run: &["test", "-p", "pollux-replica", "--test", "all"],
    found: 101,
}];

const EPOCH: &str = "crates/core/protocol/src/strategy/epoch.rs";
const STANDBY: &str = "crates/core/replica/src/standby.rs";

pub(super) const MUTANTS: [Mutant; 8] = [
    Mutant {
        name: "epoch-delivers-at-once",
        rule: "P0, P1: what comes in an epoch is kept for its end",
        file: EPOCH,
        old: "icount.0.is_multiple_of(u64::from(epochs.steps.get()))",
        new: "icount.0.is_multiple_of(u64::from(epochs.steps.get())) || !epochs.wait",
    },
    Mutant {
        name: "epoch-never-waits",
        rule: "P2: at the end the primary waits for acknowledgements",
        file: EPOCH,
        old: "epochs.wait && delivers_at(epochs, icount)",
        new: "epochs.wait && delivers_at(epochs, icount) && false",
    },
    Mutant {
        name: "epoch-forgets-interrupts",
        rule: "P3: a backup delivers what it was told of",
        file: STANDBY,
        old: "self.machine.apply(input);",
        new: "let _ = input;",
    },
    Mutant {
        name: "epoch-own-interrupts",
        rule: "P4: a backup takes no interrupts of its own",
        file: STANDBY,
        old: "Event::Network { reached } =>",
        new: "Event::Packet { slot, frame } => self.machine.apply(&pollux_types::Input::Packet { slot, frame }), \
              Event::Network { reached } =>",
    },
    Mutant {
        name: "epoch-runs-ahead",
        rule: "P5: a backup goes as far as it has heard that the primary has",
        file: STANDBY,
        old: "at.min(limit)",
        new: "limit",
    },
    Mutant {
        name: "epoch-cut-short",
        rule: "P6: a survivor completes the epoch in which its primary died",
        file: STANDBY,
        old: "ports.announce();",
        new: "ports.announce(); live.protocol.set_strategy(pollux_protocol::Strategy::Lockstep);",
    },
    Mutant {
        name: "epoch-no-retry",
        rule: "P7, P8: what the devices were asked and did not answer is asked again",
        file: STANDBY,
        old: "live.reissue(ports, &begun);",
        new: "drop(begun);",
    },
    Mutant {
        name: "warm-writes-twice",
        rule: "a checkpoint's requests that a warm backup has made itself are not made again",
        file: "crates/core/replica/src/installing.rs",
        old: ".map_or(0, |last| last + 1)",
        new: ".map_or(0, |_| 0)",
    },
];
