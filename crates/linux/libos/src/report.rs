//! What programs have asked for that is not there: each once, with how often, so that nothing is missing silently.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

/// Most different entries that are kept.
const ENTRIES_MAX: usize = 256;

/// Something that is not there.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct Missing {
    /// The call, and which part of it: `prctl(37)`, `socket(family 16)`.
    pub what: String,
    /// The program that asked first.
    pub program: String,
    /// The call's arguments, that time.
    pub args: [u64; 6],
    /// How often it was asked for.
    pub count: u64,
}

impl core::fmt::Display for Missing {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        // A program chooses its own name.
        let (program, what) = (self.program.escape_debug(), self.what.escape_debug());
        let args = self.args.map(|arg| alloc::format!("{arg:#x}")).join(", ");
        write!(
            f,
            "{program} has asked for {what}, which is not there ({} times, first with {args})",
            self.count
        )
    }
}

/// All that is missing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    entries: BTreeMap<String, Missing>,
}

impl Report {
    pub(crate) fn note(&mut self, what: String, program: &[u8], args: [u64; 6]) {
        if let Some(entry) = self.entries.get_mut(&what) {
            entry.count += 1;
        } else if self.entries.len() < ENTRIES_MAX {
            let program = String::from_utf8_lossy(program).into_owned();
            self.entries.insert(what.clone(), Missing { what, program, args, count: 1 });
        }
    }

    /// What is missing, by name.
    #[must_use]
    pub fn missing(&self) -> Vec<Missing> {
        self.entries.values().cloned().collect()
    }
}
