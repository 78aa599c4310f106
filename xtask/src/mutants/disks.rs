//! The mutants of the dirty map, which lets a former backup's host receive only the changed disk blocks. The map
//! records the interval between two resyncs (era) in which each extent was last written. Only the simulator checks
//! these mutants, because the model has no disks.

use super::table::{Checker, Mutant, SIM};

pub(super) const CHECKERS: [Checker; 1] = [SIM];

const DIRTY_MAP: &str = "crates/core/codec/src/dirty_map.rs";

pub(super) const MUTANTS: [Mutant; 2] = [
    Mutant {
        name: "stamps-previous-era",
        rule: "a write is stamped with the current era",
        file: DIRTY_MAP,
        old: "eras.fill(self.header.era);",
        new: "eras.fill(self.header.era.saturating_sub(1));",
    },
    Mutant {
        name: "skips-an-era",
        rule: "the changes since a sync point include the era that it started",
        file: DIRTY_MAP,
        old: "|(_, era)| **era >= first_era)",
        new: "|(_, era)| **era > first_era)",
    },
];
