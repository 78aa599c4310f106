//! Checkers for the properties that every run must satisfy, one per file.
//!
//! Checkers see only external behavior (outputs, client responses, requests to become primary) and the status that the
//! replication loop reports. They do not depend on protocol internals.

pub(crate) mod digests;
pub(crate) mod lease;
pub(crate) mod linearizability;
pub(crate) mod mutual_exclusion;
pub(crate) mod outputs;
pub(crate) mod replay;
pub(crate) mod rules;
pub(crate) mod termination;

/// A property violation and the time at which it was detected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Virtual time in nanoseconds.
    pub at_ns: u64,
    /// Stable name of the violated property.
    pub property: &'static str,
    /// Details of the violation.
    pub description: String,
}

/// A property name and a description. Becomes a [`Violation`] once it has a timestamp.
pub(crate) struct Failure(pub(crate) &'static str, pub(crate) String);
