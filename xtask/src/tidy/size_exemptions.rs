//! The exemptions from the size limits, in `xtask/ratchet.toml`. Each has a reason, and its limit may only
//! decrease.

use anyhow::{Context, Result};
use serde::Deserialize;

/// An entry must be lowered when it exceeds the actual size by more than this.
const SLACK_LINES: usize = 20;

/// The content of the exemptions file.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SizeExemptions {
    /// Exempt functions.
    #[serde(default)]
    pub(crate) function: Vec<Exemption>,
    /// Exempt files.
    #[serde(default)]
    pub(crate) file: Vec<Exemption>,
}

/// A function or a file that may exceed the limit.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Exemption {
    /// The file.
    pub(crate) path: String,
    /// The function's name, or empty for a file.
    #[serde(default)]
    pub(crate) name: String,
    /// The allowed number of lines.
    pub(crate) lines: usize,
    /// Why it should not be split.
    pub(crate) reason: String,
}

/// A list of exemptions, and which of them were needed.
pub(crate) struct ExemptionTracker<'a> {
    entries: &'a [Exemption],
    used: Vec<bool>,
    limit: usize,
}

impl SizeExemptions {
    /// Parses the file.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        toml::from_str(text).context("xtask/ratchet.toml")
    }
}

impl<'a> ExemptionTracker<'a> {
    /// Creates the exemptions from a limit of `limit` lines.
    pub(crate) fn new(entries: &'a [Exemption], limit: usize) -> Self {
        Self { entries, used: vec![false; entries.len()], limit }
    }

    /// Returns the problem with an item of `lines` lines, if any.
    pub(crate) fn check(&mut self, path: &str, name: &str, lines: usize) -> Option<String> {
        if lines <= self.limit {
            return None;
        }
        let Some(index) = self.entries.iter().position(|e| e.path == path && e.name == name) else {
            return Some(format!("has {lines} lines, more than {}; split it", self.limit));
        };
        self.used[index] = true;
        let allowed = self.entries[index].lines;
        if lines > allowed {
            Some(format!("grew to {lines} lines; xtask/ratchet.toml allows {allowed}; split it"))
        } else if lines + SLACK_LINES < allowed {
            Some(format!("shrank to {lines} lines; lower its {allowed} in xtask/ratchet.toml"))
        } else {
            None
        }
    }

    /// Returns a problem for each entry that is unused or has no reason.
    pub(crate) fn stale_entries(self) -> Vec<String> {
        let entry = |e: &Exemption| format!("{} {}", e.path, e.name).trim_end().to_owned();
        let unused = self.entries.iter().zip(&self.used).filter(|&(_, used)| !used);
        let unused = unused
            .map(|(e, _)| format!("xtask/ratchet.toml: {} is no longer over the limit; remove its entry", entry(e)));
        let without_reason = self.entries.iter().filter(|e| e.reason.trim().len() < 10);
        let without_reason =
            without_reason.map(|e| format!("xtask/ratchet.toml: {} is exempt without a reason", entry(e)));
        unused.chain(without_reason).collect()
    }
}
