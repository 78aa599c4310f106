//! What the Kubernetes operator, the pods of a `ProtectedSet` and the nodes' gateways agree on.
//!
//! ```text
//!  operator ── PodConfig ──► pods of a set ── SetStatus ──► kubectl, operator, gateways
//! ```
//!
//! This crate has no client, so that `pollux` does not depend on `kube`. See docs/internals/kubernetes.md.
#![forbid(unsafe_code)]

pub mod pod;
mod quantity;
mod status;

pub use quantity::{parse_quantity, parse_thousandths};
pub use status::{Condition, ConditionKind, DataPhase, Member, SetStatus, Transfer};

/// The group and the version of the custom resources.
pub const API_VERSION: &str = "pollux.dev/v1alpha1";
/// The kind of the resource that users write.
pub const KIND: &str = "ProtectedSet";
