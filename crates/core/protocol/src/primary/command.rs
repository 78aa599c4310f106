//! What the primary's state machine asks the replication loop to do.

use crate::peer::PeerId;
use crate::types::{HaltReason, JoinFailure};
use pollux_types::{Generation, PrimaryIdentity};

/// Upper bound on queued commands. Between two polls, each variant of [`PrimaryCommand`] is queued at most once
/// for each backup.
pub(super) const MAX_COMMANDS: usize = 8 * super::MAX_BACKUPS;

/// An action or notification for the replication loop.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum PrimaryCommand {
    /// Claim this generation from the arbiter.
    Claim(Generation),
    /// The backup is alive, but has made no progress or kept the window full for too long.
    BackupStalled,
    /// A backup is lost or dismissed.
    BackupLost,
    /// This peer is the workload's new backup.
    Joined(PeerId),
    /// The joining backup was dropped. The caller can free the remaining snapshot.
    JoinFailed(JoinFailure),
    /// The workload continues without a backup.
    BecameUnprotected {
        /// The generation that was won.
        generation: Generation,
    },
    /// The workload continues with the backups that [`super::Primary::backups`] lists.
    KeptBackups {
        /// The generation that was won.
        generation: Generation,
    },
    /// A claim that this replica loses to this one must result in [`crate::ClaimResult::LostToSuccessor`].
    ExpectSuccessor(PrimaryIdentity),
    /// Stop running.
    Halt(HaltReason),
}
