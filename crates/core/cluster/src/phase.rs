//! Where a workload is between a request to start and the end of its run.
//!
//! ```text
//!  New or Idle ──► Starting or Restarting ──► AwaitingBackup ──► Running ──► Idle
//!                       ▲           └────────────────────────────▲  │
//!                       └────── exit, failed check, `restart` ──────┘
//! ```

use crate::numbers::OperationNumber;
use serde::{Deserialize, Serialize};

/// Whether a new primary waits for its first backup before it runs the workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackupWait {
    None,
    /// While a backup is on its way, and at most for [`crate::MAX_BACKUP_WAIT`].
    Limited,
    /// For a workload that has never executed.
    Unlimited,
}

/// The part of a workload's record that follows its runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "kebab-case")]
pub enum Phase {
    /// The workload has never executed, and no start is pending.
    #[default]
    New,
    /// The last run has ended, and no start is pending.
    Idle,
    /// The reconciler has found no primary, and the host `home` must execute the start `number`. A primary that is
    /// reported meanwhile cancels the start.
    Starting { number: OperationNumber, wait: BackupWait },
    /// Like `Starting`, but a primary that is older than `number` must shut down.
    Restarting {
        number: OperationNumber,
        wait: BackupWait,
        /// Whether that primary had a backup when the record was written.
        has_backup: bool,
    },
    /// The primary exists, and does not run the workload before its first backup does.
    AwaitingBackup { wait: BackupWait },
    Running {
        /// Whether the primary had a backup when the record was written.
        has_backup: bool,
    },
}

impl Phase {
    /// Returns the number of the pending start.
    #[must_use]
    pub fn start(self) -> Option<OperationNumber> {
        match self {
            Self::Starting { number, .. } | Self::Restarting { number, .. } => Some(number),
            Self::New | Self::Idle | Self::AwaitingBackup { .. } | Self::Running { .. } => None,
        }
    }

    /// Returns whether a primary that is older than the pending start must shut down.
    #[must_use]
    pub fn is_restarting(self) -> bool {
        matches!(self, Self::Restarting { .. })
    }

    /// Returns whether the primary with this number must shut down for a restart.
    #[must_use]
    pub fn replaces(self, primary_number: OperationNumber) -> bool {
        matches!(self, Self::Restarting { number, .. } if number > primary_number)
    }

    /// Returns how the present or the next primary waits for its first backup.
    #[must_use]
    pub fn backup_wait(self) -> BackupWait {
        match self {
            Self::Starting { wait, .. } | Self::Restarting { wait, .. } | Self::AwaitingBackup { wait } => wait,
            Self::New | Self::Idle | Self::Running { .. } => BackupWait::None,
        }
    }

    /// Returns whether the present or the next primary waits for its first backup.
    #[must_use]
    pub fn awaits_backup(self) -> bool {
        self.backup_wait() != BackupWait::None
    }

    /// Returns whether the primary had a backup when the record was written.
    #[must_use]
    pub fn has_backup(self) -> bool {
        matches!(self, Self::Running { has_backup: true } | Self::Restarting { has_backup: true, .. })
    }

    /// Returns the phase in which the start `number` is pending, instead of any earlier one.
    #[must_use]
    pub(crate) fn with_start(self, number: OperationNumber) -> Self {
        match self {
            Self::Restarting { wait, has_backup, .. } => Self::Restarting { number, wait, has_backup },
            _ => Self::Starting { number, wait: self.backup_wait() },
        }
    }

    /// Returns the phase without a pending start.
    #[must_use]
    pub(crate) fn without_start(self) -> Self {
        match self.start() {
            Some(_) if self.awaits_backup() => Self::AwaitingBackup { wait: self.backup_wait() },
            Some(_) => Self::Idle,
            None => self,
        }
    }

    /// Returns whether the workload has never executed.
    pub(crate) fn is_new(self) -> bool {
        self == Self::New || self.backup_wait() == BackupWait::Unlimited
    }

    /// Returns the phase of a workload that is stopped.
    #[must_use]
    pub(crate) fn stopped(self) -> Self {
        if self.is_new() { Self::New } else { Self::Idle }
    }

    /// Returns the phase in which the pending start does not wait for a backup.
    #[must_use]
    pub(crate) fn without_backup_wait(mut self) -> Self {
        if let Self::Starting { wait, .. } | Self::Restarting { wait, .. } = &mut self {
            *wait = BackupWait::None;
        }
        self
    }

    /// Returns the phase after a run has ended.
    #[must_use]
    pub(crate) fn after_run(self) -> Self {
        match self {
            Self::Restarting { number, wait, .. } => Self::Restarting { number, wait, has_backup: false },
            Self::Running { .. } => Self::Idle,
            Self::New | Self::Idle | Self::Starting { .. } | Self::AwaitingBackup { .. } => self,
        }
    }

    /// Returns the phase once the primary `primary_number` is reported with `backups` backups of the `wanted` ones.
    #[must_use]
    pub(crate) fn with_primary(self, primary_number: OperationNumber, backups: usize, wanted: usize) -> Self {
        let has_backup = backups > 0;
        match self {
            Self::Restarting { number, wait, .. } if number > primary_number => {
                Self::Restarting { number, wait, has_backup }
            }
            _ if self.awaits_backup() && !has_backup && wanted > 0 => Self::AwaitingBackup { wait: self.backup_wait() },
            _ => Self::Running { has_backup },
        }
    }
}
