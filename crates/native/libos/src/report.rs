//! Counts the unsupported syscalls and options that the guest uses, so that none fails silently.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

const MAX_ENTRIES: usize = 256;

/// An unsupported syscall or option that the guest has used.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct UnsupportedFeature {
    /// The syscall and option, such as `prctl(37)` or `socket(family 16)`.
    pub feature: String,
    /// The first program that used it.
    pub program: String,
    /// The syscall arguments of the first use.
    pub args: [u64; 6],
    /// Number of uses.
    pub count: u64,
}

impl core::fmt::Display for UnsupportedFeature {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        // The guest controls the program name, so escape it.
        let program = self.program.escape_debug();
        let feature = self.feature.escape_debug();
        let args = self.args.map(|arg| alloc::format!("{arg:#x}")).join(", ");
        write!(f, "{program} used unsupported {feature} (count: {}, first arguments: {args})", self.count)
    }
}

/// All unsupported features that the guest has used.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UnsupportedReport {
    entries: BTreeMap<String, UnsupportedFeature>,
}

impl UnsupportedReport {
    pub(crate) fn record(&mut self, feature: String, program: &[u8], args: [u64; 6]) {
        if let Some(entry) = self.entries.get_mut(&feature) {
            entry.count += 1;
        } else if self.entries.len() < MAX_ENTRIES {
            let program = String::from_utf8_lossy(program).into_owned();
            self.entries.insert(feature.clone(), UnsupportedFeature { feature, program, args, count: 1 });
        }
    }

    /// Returns the features sorted by name.
    #[must_use]
    pub fn features(&self) -> Vec<UnsupportedFeature> {
        self.entries.values().cloned().collect()
    }
}
