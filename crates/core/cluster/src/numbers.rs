//! The numbers in the cluster's records. Each has a type, so that none can be compared with another kind.

#[cfg(feature = "openapi")]
use alloc::{string::String, vec::Vec};
use core::fmt;
use serde::{Deserialize, Serialize};

/// Identifies a start, a backup, a task or a rollout of one workload, and a process by the operation that has started it.
///
/// The numbers increase, and are never reused. 0 precedes the first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OperationNumber(pub u64);

impl OperationNumber {
    /// Returns the following number. The largest one has none, and stays.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for OperationNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A random number that distinguishes a workload from an earlier one with its name.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct RecordId(pub u64);
