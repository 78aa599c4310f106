//! Counts how often each compared instruction completed and how often it trapped.
//!
//! An instruction counts only if control certainly reached it, in a case that ran to its regular end with
//! equal results on both machines.

use crate::record::{Case, END, MEPC, traps, word};
use pollux_isa::OPCODES;
use pollux_isa::compressed::{COMPRESSED, expand};
use std::collections::BTreeMap;
use std::fmt::Write;

/// Completion and trap counts by mnemonic.
#[derive(Default)]
pub(crate) struct Coverage {
    counts: BTreeMap<&'static str, (u64, u64)>,
}

impl Coverage {
    /// Counts the instructions of a case that control certainly reached.
    pub(crate) fn count(&mut self, case: &Case, result: &[u8]) {
        // A case that stopped early did not execute all of its code.
        if word(result, MEPC) != word(&case.bytes, END) {
            return;
        }
        let traps = traps(result);
        for inst in case.code.iter().filter(|inst| inst.always_reached) {
            let address = case.code_base + inst.offset as u64;
            let Some(decoded) = inst.decode() else { continue };
            let trapped = traps.iter().any(|trap| trap[2] == address);
            let mut count_one = |name| {
                let count = self.counts.entry(name).or_default();
                if trapped { count.1 += 1 } else { count.0 += 1 }
            };
            count_one(decoded.opcode.name());
            if inst.len == 2
                && let Some((row, _)) = expand(inst.word as u16)
            {
                count_one(row.name);
            }
        }
    }

    /// Returns the names in `expected` that never completed or, for instructions that always trap, never
    /// trapped.
    pub(crate) fn missing(&self, expected: impl Iterator<Item = &'static str>) -> Vec<&'static str> {
        let always_trap = ["ecall", "ebreak", "c.ebreak"];
        let is_covered = |name: &&str| {
            let (executed, trapped) = self.counts.get(name).copied().unwrap_or_default();
            executed > 0 || (always_trap.contains(name) && trapped > 0)
        };
        expected.filter(|name| !is_covered(name)).collect()
    }

    /// Formats the counts in four columns of "name executed/trapped".
    pub(crate) fn format_table(&self) -> String {
        let mut order: Vec<&str> = OPCODES.iter().map(|info| info.name).collect();
        order.extend(COMPRESSED.iter().map(|info| info.name));
        let mut text = String::new();
        for chunk in order.chunks(4) {
            for name in chunk {
                let (executed, trapped) = self.counts.get(name).copied().unwrap_or_default();
                let _ = write!(text, "{name:<13}{executed:>8}/{trapped:<7}");
            }
            text.push('\n');
        }
        text
    }
}
