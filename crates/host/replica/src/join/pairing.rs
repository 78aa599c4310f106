//! Pairing: the handshake that connects a primary to a backup. This module performs the I/O, authentication and
//! snapshot transfer that the state machines in [`pollux_protocol::pairing`] request. The state machines decide the
//! message order, deadlines and refusals.
//!
//! Invariant: each side proves that it knows the secret in the primary's claim, its election record in the shared store
//! ([`crate::join::auth`]), before it sends anything that an unauthenticated peer could use. A stop request interrupts any
//! step.
//!
//! Both sides start from a snapshot that the primary sends. The backup therefore needs neither the kernel nor the
//! machine config, only its own images of the replicated disks.
//!
//! The caller supplies connections, claims and devices through [`PrimaryHost`] and [`BackupHost`].

mod backup;
mod primary;
mod transport;

pub(crate) use backup::{BackupHost, PairingSession, authenticate, reject_busy};
pub(crate) use pollux_protocol::pairing::{BackupRequirements, ClaimLookup, LocalDisk, PairingFailure};
pub(crate) use primary::{Offer, PrimaryHost, StateSource, start};

use pollux_io::link::LinkError;
use pollux_protocol::pairing::{PeerRole, REFUSAL_TIMEOUT};
use pollux_types::Hint;

/// A failure to pair two hosts.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PairingError {
    /// The link failed or carried invalid data.
    #[error("pairing failed: {0}")]
    Link(#[from] LinkError),
    /// The backup refused, for this reason.
    #[error("the backup refused: {0}")]
    Refused(String),
    /// This side refused, for this reason.
    #[error("pairing refused: {0}")]
    Incompatible(String),
    /// The peer does not know the claim's secret.
    #[error("{0} could not prove that it uses the same arbiter")]
    Unauthenticated(&'static str),
    /// The peer's claim does not match the store.
    #[error("{0}")]
    InvalidClaim(String),
    /// The peer sent a message out of order.
    #[error("pairing failed: expected {expected}, but the peer sent {got}")]
    UnexpectedMessage { expected: &'static str, got: &'static str },
    /// The backup's restored machine differs from the primary's.
    #[error("after restoring the primary's snapshot, the backup's state differs from the primary's ({difference})")]
    StateMismatch { difference: String },
    /// The workload cannot start.
    #[error("{0}")]
    NotStarted(PairingFailure),
}

impl Hint for PairingError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Unauthenticated(..) => Some("both replicas need the same store".into()),
            Self::StateMismatch { .. } => {
                Some("check that both hosts run the same version of Pollux, and test their memory".into())
            }
            Self::Link(error) => error.hint(),
            _ => None,
        }
    }
}

impl From<std::io::Error> for PairingError {
    fn from(error: std::io::Error) -> Self {
        Self::Link(error.into())
    }
}

impl PairingError {
    /// Converts a refusal of the state machine. `link_error` is the cause if the link has failed.
    fn from_refusal(refusal: PairingFailure, link_error: Option<LinkError>) -> Self {
        match refusal {
            PairingFailure::Refused(reason) => Self::Refused(reason),
            PairingFailure::Rejected(reason) => Self::Incompatible(reason),
            PairingFailure::Unauthenticated(_, Some(reason)) => Self::InvalidClaim(reason),
            PairingFailure::Unauthenticated(PeerRole::Backup, None) => Self::Unauthenticated("the backup"),
            PairingFailure::Unauthenticated(PeerRole::Primary, None) => Self::Unauthenticated("the peer"),
            PairingFailure::UnexpectedMessage { expected, got } => Self::UnexpectedMessage { expected, got },
            PairingFailure::DigestMismatch(difference) => Self::StateMismatch { difference },
            PairingFailure::Timeout => Self::Link(LinkError::TimedOut),
            PairingFailure::Stopped => Self::Link(LinkError::Stopped),
            PairingFailure::Failed => Self::Link(link_error.unwrap_or(LinkError::Closed)),
            PairingFailure::Unreachable | PairingFailure::ClaimLost | PairingFailure::ClaimUndecided => {
                Self::NotStarted(refusal)
            }
        }
    }
}

#[cfg(test)]
mod tests;
