//! Decides how long a new primary waits for its first backup before it runs the workload.
//!
//! A backup that joins before the first instruction needs no copy of the memory, and protects the first request. A workload
//! that has run before also has clients, so its start waits only briefly.
//!
//! Invariant: the record ends the wait before the primary does. [`crate::equal_copies`] relies on that.

use crate::desired::{Event, EventKind, WorkloadState};
use crate::phase::{BackupWait, Phase};
use crate::reconciler::{Reconciler, Step, Timer, update_step};
use crate::report::ReplicaState;
use crate::view::{ClusterView, PrimaryInfo};
use alloc::format;
use core::time::Duration;

/// How long a start waits for a backup, unless it is the workload's first.
pub const MAX_BACKUP_WAIT: Duration = Duration::from_secs(5);

impl Reconciler {
    /// Returns the step that ends the wait of the local `primary` for its first backup, if that is due.
    pub(crate) fn end_backup_wait(
        &mut self,
        view: &ClusterView,
        workload: &WorkloadState,
        primary: PrimaryInfo<'_>,
    ) -> Option<Step> {
        let number = primary.replica.number;
        // A recovery has relied on this primary executing nothing.
        if primary.replica.awaits_backup
            && workload.final_disks.is_some()
            && primary.generation <= workload.recovered_generation
        {
            return Some(Step::Kill(number));
        }
        match workload.phase {
            Phase::Running { .. } if primary.replica.awaits_backup => return Some(Step::RunWithoutBackup),
            Phase::AwaitingBackup { wait: BackupWait::Limited } => {}
            _ => return None,
        }
        let join_left = match &primary.replica.state {
            ReplicaState::Primary { join: Some(join), .. } => Duration::from_secs(join.left_s.unwrap_or(0)),
            _ => Duration::ZERO,
        };
        let waited = self.elapsed(workload, Timer::BackupAwaited, number);
        let cause = if !view.is_backup_expected(workload, primary, None) {
            "no host is eligible for one"
        } else if waited.saturating_add(join_left) > MAX_BACKUP_WAIT {
            "the backup is not ready yet"
        } else {
            return None;
        };
        let text = format!("{} starts on {} without a backup: {cause}", workload.name, self.local_host);
        let updated = WorkloadState { phase: Phase::Running { has_backup: false }, ..workload.clone() };
        Some(update_step(updated, Some(Event::new(EventKind::Unprotected, text))))
    }
}
