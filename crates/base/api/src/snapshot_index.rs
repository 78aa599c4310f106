//! The file that places a snapshot in its workload's history.

use serde::{Deserialize, Serialize};

/// The first millisecond of the year 10000, which RFC 3339 cannot express.
const TIME_LIMIT_MS: u64 = 253_402_300_800_000;

/// The instant of a snapshot. It only guides the choice of one: a restore compares the machine's state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotIndex {
    pub workload: String,
    /// Identifies one execution from a start to a stop, across failovers: its boot time in nanoseconds since 1970.
    pub run: u64,
    pub icount: u64,
    /// A time shortly after the instant, in milliseconds since 1970.
    pub time_ms: u64,
}

impl SnapshotIndex {
    /// Parses the JSON form.
    ///
    /// Fails with a message if the JSON is not that of an index, or if its name or time is invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        let index: Self = serde_json::from_slice(bytes).map_err(|error| format!("the index is damaged: {error}"))?;
        if index.is_valid() { Ok(index) } else { Err("the index is damaged: invalid name or time".into()) }
    }

    /// Whether the name and the time can be printed.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.time_ms < TIME_LIMIT_MS && pollux_arbiter::validate_name(&self.workload).is_ok()
    }
}
