//! The mutants of the map of changes (`crates/core/codec/src/changes.rs`), by which a host that was away gets only what differs.
//! The simulator alone judges them: the model has no disks.

use super::table::{Judge, Mutant, SIM};

pub(super) const JUDGES: [Judge; 1] = [SIM];

const CHANGES: &str = "crates/core/codec/src/changes.rs";

pub(super) const MUTANTS: [Mutant; 2] = [
    Mutant {
        name: "stamps-the-past",
        rule: "what is written counts as written since the newest point",
        file: CHANGES,
        old: "stamps.fill(self.head.era);",
        new: "stamps.fill(self.head.era.saturating_sub(1));",
    },
    Mutant {
        name: "skips-an-era",
        rule: "since a point means from the era on that it began",
        file: CHANGES,
        old: "|(_, stamp)| **stamp >= era)",
        new: "|(_, stamp)| **stamp > era)",
    },
];
